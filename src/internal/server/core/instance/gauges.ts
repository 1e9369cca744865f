/**
 * The metrics that show a backlog: the length of a definition's queues, the age of their oldest message, and the
 * lateness of timers. Each server or host sets its own value, and a gauge shows their sum or their maximum.
 *
 * A consumer reports what its batch has read anyway (`recordGauges`). A queue that no batch reads would then look
 * empty, so background samplers measure such queues (`measureQueues`).
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { CombinedGauge } from "../../../base/telemetry/combinedGauge.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import { recordActivity } from "../../../store/monitoring/activityRecorder.ts"
import type { Attempt, Keyspace } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"

export interface QueueSample {
  readonly queueLength: number
  readonly oldestMillis: number
}

/** Whoever reports a value: one server, or a host for all its servers. Only a server has `keys`. */
export interface GaugeSource {
  readonly context: Context.Context<never>
  readonly definition: { readonly name: string }
  readonly keys?: { readonly prefixString: string }
  readonly tenant: Keyspace
}

const lengthGauge = new CombinedGauge(
  "effect_dgen_queue_length",
  "Queued messages of this definition's servers that are started in this process or placed on it",
  "sum"
)

const ageGauge = new CombinedGauge(
  "effect_dgen_oldest_message_age_millis",
  "Longest known wait of a queued message of this definition's servers, in milliseconds; 0 when idle",
  "max"
)

/** A host reports the timers that it knows from the alarm index, and the sampler those of busy started servers. */
export const timerLatenessGauge = new CombinedGauge(
  "effect_dgen_timer_lateness_millis",
  "Time for which the oldest due timer of this definition's servers has waited to fire, in milliseconds; 0 if none is due",
  "max"
)

/** Replaces the values that `source` contributes to the gauges. */
export const setGauges = (source: GaugeSource, { oldestMillis, queueLength }: Partial<QueueSample>): void => {
  const { definition, keys, tenant } = source
  const labels = { server: definition.name }
  if (queueLength !== undefined) {
    lengthGauge.set(source, labels, queueLength, keys && [tenant.backend, keys.prefixString])
  }
  if (oldestMillis !== undefined) ageGauge.set(source, labels, oldestMillis)
}

/**
 * Sets the gauges to what a batch has read, and adds that to the tenant's activity charts. A hosted server reports the
 * length 0 to the gauge, because its host's sampler already counts its queue.
 */
export const recordGauges = (
  server: GaugeSource & { readonly runsOnHostOrGuest: boolean },
  sample: Partial<QueueSample>
): void => {
  setGauges(server, server.runsOnHostOrGuest ? { ...sample, queueLength: 0 } : sample)
  const { definition: { name }, tenant } = server
  recordActivity(tenant, "server", name, "maxQueueLength", sample.queueLength ?? 0)
  recordActivity(tenant, "server", name, "maxQueueWaitMillis", sample.oldestMillis ?? 0)
}

/** Removes a source's sample when it becomes idle or stops. */
export const resetGauges = (source: GaugeSource): void => {
  const labels = { server: source.definition.name }
  lengthGauge.set(source, labels, 0)
  ageGauge.set(source, labels, 0)
  timerLatenessGauge.set(source, labels, 0)
}

/** Number of queues whose length one sample reads, and of those whose first message it also reads. */
export const SAMPLED_QUEUES = 256
const SAMPLED_HEADS = 32

/** A length is computed from two counters and the header. */
const READS_PER_QUEUE = 3

/** Returns the age of the first message. It reads one row, so a message of several chunks has the age 0. */
const readHeadAge = (tx: Attempt, { allItems }: ServerKeys): Effect.Effect<number> =>
  Effect.map(tx.getRange(allItems.begin, allItems.end, { limit: 1, snapshot: true }), (rows) => {
    const [head] = Chunks.assemble(rows, "partial")
    const sentMillis = head && Envelopes.tryDecode(Queue.stripHeader(head.bytes))?.millis
    return sentMillis ? Math.max(0, tx.timeMillis - sentMillis) : 0
  })

/**
 * Measures queues with snapshot reads, and also returns an estimate of the number of those reads. Only the first
 * `SAMPLED_HEADS` queues that have messages get an age.
 */
export const measureQueues = Effect.fnUntraced(function*(tx: Attempt, queues: ReadonlyArray<ServerKeys>) {
  const lengths = yield* allReads(queues.map((keys) => Queue.length(tx, keys)))
  const aged = new Set(queues.filter((_, index) => lengths[index]! > 0).slice(0, SAMPLED_HEADS))
  const ages = yield* allReads(queues.map((keys) => aged.has(keys) ? readHeadAge(tx, keys) : Effect.succeed(0)))
  const samples = lengths.map((length, index): QueueSample => ({
    queueLength: Math.max(0, length),
    oldestMillis: ages[index]!
  }))
  return { samples, reads: READS_PER_QUEUE * queues.length }
})
