/**
 * How long the queue is and how old, as a worker sees it: for the gauges of its type. It looks after turns and beats, so
 * a worker that rests costs nothing, and one whose handlers all take long still shows what piles up.
 *
 * Owner: one a worker.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Tuple from "../../../Tuple.ts"
import { recordMetricSync } from "../../telemetry/metrics.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { JobScope, JobTypeModel } from "../definition/model.ts"
import type { Hub } from "../maintenance/typeRuntime.ts"
import { counts } from "../operations/list.ts"
import { metricsOf } from "../storage/metrics.ts"

/** Looks are apart by so much at the least. */
const REST_MILLIS = 1_000

/** When the job that is due the longest was due: one read a priority in use. */
const oldestOf = Effect.fnUntraced(function*({ keys, tx }: JobScope, prefix: Uint8Array) {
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

const oldestDue = (jobScope: JobScope) =>
  Effect.zipWith(oldestOf(jobScope, jobScope.keys.immediate), oldestOf(jobScope, jobScope.keys.pending), Math.min)

export class Depth {
  readonly #stirred = Latch.makeUnsafe(false)
  readonly #look: Effect.Effect<void>

  constructor(hub: Hub, model: JobTypeModel) {
    const metrics = metricsOf(model.type)
    const read = Effect.flatMap(
      CurrentAttempt,
      (tx) => Effect.zip(counts(model), oldestDue({ model, tx, keys: hub.keys }))
    )
    const look = Effect.flatMap(
      Effect.zip(transact(hub.tenant, read), Clock.currentTimeMillis),
      ([[{ pending }, oldest], now]) =>
        Effect.withFiber(({ context }) => {
          recordMetricSync(metrics.pending, pending, context)
          recordMetricSync(metrics.oldestMillis, Math.max(0, oldest === Infinity ? 0 : now - oldest), context)
          return Effect.void
        })
    )
    // what the store fails with, the worker tells itself
    this.#look = Effect.ignore(look)
  }

  /** There may be something else to see. */
  stir(): void {
    this.#stirred.openUnsafe()
  }

  /** Looks, for ever. */
  get looks(): Effect.Effect<never> {
    const step = Effect.andThen(
      Effect.andThen(this.#stirred.await, Effect.sync(() => this.#stirred.closeUnsafe())),
      Effect.andThen(this.#look, Effect.sleep(REST_MILLIS))
    )
    return Effect.forever(step)
  }
}
