/**
 * Samples the length and the age of the pending queue for the type's gauges. Worker iterations and heartbeats trigger
 * the samples. An idle worker therefore reads nothing, and a worker whose handlers are all slow still reports a growing
 * backlog.
 *
 * Owner: one sampler per worker.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Tuple from "../../../Tuple.ts"
import { whenRequested } from "../../runtime/backgroundLoop.ts"
import { recordMetricSync } from "../../telemetry/metrics.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { JobScope, JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { counts } from "../operations/list.ts"
import { getJobMetrics } from "../storage/metrics.ts"

/** Minimum interval between samples, in milliseconds. */
const MIN_SAMPLE_INTERVAL_MILLIS = 1_000

/** Returns the earliest due time in one index, at the cost of one read per priority in use. */
const earliestDueTimeIn = Effect.fnUntraced(function*({ keys, tx }: JobScope, prefix: Uint8Array) {
  const { begin, end } = Tuple.range([], prefix)
  let oldest = Infinity
  let from = begin
  for (;;) {
    const [first] = yield* tx.getRange(from, end, { limit: 1, snapshot: true })
    const position = first === undefined
      ? undefined
      : prefix === keys.immediate
      ? keys.decodeImmediateKey(first.key)
      : keys.decodePendingKey(first.key)
    if (position === undefined) return oldest
    oldest = Math.min(oldest, position.scheduledAt)
    from = keys.nextPriorityStart(prefix, position.priority)
  }
})

const earliestDueTime = (jobScope: JobScope) =>
  Effect.zipWith(
    earliestDueTimeIn(jobScope, jobScope.keys.immediate),
    earliestDueTimeIn(jobScope, jobScope.keys.pending),
    Math.min
  )

export class QueueGauges {
  readonly #sampleRequested = Latch.makeUnsafe(false)
  readonly #sample: Effect.Effect<void>

  constructor(runtime: JobTypeRuntime, model: JobTypeModel) {
    const metrics = getJobMetrics(model.type)
    const read = Effect.flatMap(
      CurrentAttempt,
      (tx) => Effect.zip(counts(model), earliestDueTime({ model, tx, keys: runtime.keys }))
    )
    const sample = Effect.flatMap(
      Effect.zip(transact(runtime.tenant, read), Clock.currentTimeMillis),
      ([[{ pending }, oldest], now]) =>
        Effect.withFiber(({ context }) => {
          recordMetricSync(metrics.pending, pending, context)
          recordMetricSync(metrics.oldestAgeMillis, Math.max(0, oldest === Infinity ? 0 : now - oldest), context)
          return Effect.void
        })
    )
    // The worker's own loops already log store failures.
    this.#sample = Effect.ignore(sample)
  }

  /** Requests a sample because the queue may have changed. */
  requestSample(): void {
    this.#sampleRequested.openUnsafe()
  }

  /** Waits for a request, takes one sample and pauses. */
  get sampleOnRequest(): Effect.Effect<void> {
    return whenRequested(this.#sampleRequested, Effect.andThen(this.#sample, Effect.sleep(MIN_SAMPLE_INTERVAL_MILLIS)))
  }
}
