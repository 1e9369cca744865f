/**
 * Queue gauges, aggregated over all servers of a definition that this process runs. Without aggregation, each server
 * would overwrite the previous server's value. Aggregates are computed when metrics are collected, so recording a
 * sample only updates a map entry.
 *
 * Owner: one aggregate per metric registry and definition name, for the lifetime of the registry. A handle's sample is
 * removed when the handle stops.
 */
import * as Context from "effect/Context"
import { memoize } from "effect/Function"
import * as Metric from "effect/Metric"
import { tryOr } from "../../base/diagnostics/formatValue.ts"
import { recordActivity } from "../../store/tenant/activityRecorder.ts"
import type { Keyspace } from "../../store/transaction/attempt.ts"

export interface QueueSample {
  readonly queueLength: number
  readonly oldestMillis: number
}

/**
 * The server that a sample belongs to. Handles of the same server in the same store share a queue, which is counted
 * once.
 */
interface GaugeSource {
  readonly context: Context.Context<never>
  readonly definition: { readonly name: string }
  readonly keys: { readonly prefixString: string }
  readonly tenant: Keyspace
}

const queueLength = Metric.gauge("effect_dgen_queue_length", {
  description:
    "Total number of queued messages of this definition's servers in this process, as of each server's last poll"
})

const oldestMillis = Metric.gauge("effect_dgen_oldest_message_age_millis", {
  description:
    "Longest queue wait, in milliseconds, of the messages most recently dequeued by this definition's servers; 0 when idle"
})

class GaugeAggregate {
  readonly #samples = new Map<GaugeSource, QueueSample>()

  set(server: GaugeSource, sample: Partial<QueueSample>): void {
    const previous = this.#samples.get(server)
    const next = {
      queueLength: sample.queueLength ?? previous?.queueLength ?? 0,
      oldestMillis: sample.oldestMillis ?? previous?.oldestMillis ?? 0
    }
    // Idle servers are numerous and contribute nothing, so they are not stored.
    if (next.queueLength === 0 && next.oldestMillis === 0) this.#samples.delete(server)
    else this.#samples.set(server, next)
  }

  get queueLength(): number {
    const lengths = new Map<object, Map<string, number>>()
    for (const [{ keys, tenant }, { queueLength }] of this.#samples) {
      const byServer = lengths.get(tenant.backend) ?? new Map<string, number>()
      lengths.set(tenant.backend, byServer.set(keys.prefixString, queueLength))
    }
    let sum = 0
    for (const byServer of lengths.values()) for (const length of byServer.values()) sum += length
    return sum
  }

  get oldestMillis(): number {
    let oldest = 0
    for (const sample of this.#samples.values()) oldest = Math.max(oldest, sample.oldestMillis)
    return oldest
  }
}

const aggregates = memoize((_registry: object) => new Map<string, GaugeAggregate>())

/** Returns the aggregate that a server contributes to, and registers its gauges on first use. */
const getAggregate = ({ context, definition: { name } }: GaugeSource): GaugeAggregate => {
  const byName = aggregates(Context.get(context, Metric.MetricRegistry))
  if (byName.has(name)) return byName.get(name)!
  const aggregate = new GaugeAggregate()
  byName.set(name, aggregate)
  for (const [field, gauge] of [["queueLength", queueLength], ["oldestMillis", oldestMillis]] as const) {
    const hooks = { get: () => ({ value: aggregate[field] }), update: () => {}, modify: () => {} }
    Metric.registerUnsafe(Metric.withAttributes(gauge, { server: name }), context, hooks)
  }
  return aggregate
}

/** Records a server's queue sample. Exceptions from the metric registry are ignored. */
export const recordGauges = (server: GaugeSource, sample: Partial<QueueSample>): void => {
  tryOr(() => getAggregate(server).set(server, sample), undefined)
  const { definition: { name }, tenant } = server
  recordActivity(tenant, "server", name, "maxQueueLength", sample.queueLength ?? 0)
  recordActivity(tenant, "server", name, "maxQueueWaitMillis", sample.oldestMillis ?? 0)
}

/** Removes a server's sample when the server becomes idle or its handle stops. */
export const resetGauges = (server: GaugeSource): void => recordGauges(server, { queueLength: 0, oldestMillis: 0 })
