/**
 * Gauges of all servers of a name that this process runs, taken together: a gauge of one server would be overwritten by
 * the next. They are computed when somebody collects metrics, so that a measurement costs a map's entry.
 *
 * Owner: one a registry and name, as long as the registry. A handle's measurements go when it ends.
 */
import * as Context from "effect/Context"
import * as Metric from "effect/Metric"
import { tryOr } from "../../diagnostics/formatValue.ts"

/** What is measured of a server. */
export interface QueueSample {
  readonly queueLength: number
  readonly oldestMillis: number
}

/** Whose measurements: handles of one server in one store show the same queue. */
interface GaugeSource {
  readonly context: Context.Context<never>
  readonly definition: { readonly name: string }
  readonly keys: { readonly prefixString: string }
  readonly tenant: { readonly backend: object }
}

const queueLength = Metric.gauge("effect_dgen_queue_length", {
  description: "Messages that wait for the servers of a name that this process runs, in sum, as of their last looks"
})

const oldestMillis = Metric.gauge("effect_dgen_oldest_message_age_millis", {
  description: "Milliseconds that the oldest of the messages had waited which servers of a name last took; 0 when idle"
})

class GaugeAggregate {
  readonly #samples = new Map<GaugeSource, QueueSample>()

  set(server: GaugeSource, sample: Partial<QueueSample>): void {
    const previous = this.#samples.get(server)
    const next = {
      queueLength: sample.queueLength ?? previous?.queueLength ?? 0,
      oldestMillis: sample.oldestMillis ?? previous?.oldestMillis ?? 0
    }
    // idle servers are many, and add nothing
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

const registries = new WeakMap<object, Map<string, GaugeAggregate>>()

/** The gauges that a server belongs to, registered at their first use. */
const getAggregate = ({ context, definition: { name } }: GaugeSource): GaugeAggregate => {
  const registry = Context.get(context, Metric.MetricRegistry)
  let byName = registries.get(registry)
  if (byName === undefined) registries.set(registry, byName = new Map())
  let aggregate = byName.get(name)
  if (aggregate === undefined) {
    const created = aggregate = new GaugeAggregate()
    byName.set(name, created)
    register(queueLength, name, context, () => created.queueLength)
    register(oldestMillis, name, context, () => created.oldestMillis)
  }
  return aggregate
}

const register = (
  gauge: Metric.Gauge<number>,
  server: string,
  context: Context.Context<never>,
  value: () => number
): void => {
  Metric.registerUnsafe(Metric.withAttributes(gauge, { server }), context, {
    get: () => ({ value: value() }),
    update: () => {},
    modify: () => {}
  })
}

/** Notes what was seen of a server; whatever a registry throws is its own. */
export const recordGauges = (server: GaugeSource, sample: Partial<QueueSample>): void =>
  tryOr(() => getAggregate(server).set(server, sample), undefined)

/** A server has nothing to do, or its handle has ended. */
export const resetGauges = (server: GaugeSource): void => recordGauges(server, { queueLength: 0, oldestMillis: 0 })
