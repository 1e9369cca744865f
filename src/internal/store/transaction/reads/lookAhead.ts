/**
 * A look-ahead finds out which reads some work will need, and fetches them in one round trip. It runs the work in an
 * attempt of its own, in which every key that the real attempt has not read yet appears to be absent. Each such answer
 * is a _guess_, and the keys that were guessed are the ones to fetch. On a remote store, a batch of 100 messages that
 * each read one key would otherwise take 100 round trips.
 *
 * Owner: the real attempt, whose reads wait for the look-ahead, and which interrupts it when it ends.
 *
 * 1. The only effect of a look-ahead is that the real attempt's cache holds more of its snapshot. The real attempt
 *    never sees a guess, so a wrong one costs only time.
 * 2. The look-ahead's attempt never commits and runs no hook but `onEnd`. Its context has no logger, tracer or span,
 *    and a metric registry of its own. Code that changes the state of the process outside a hook must check
 *    `isLookAhead`.
 * 3. The work never waits for the store. What it asks for is bounded, because a guess can make it ask for anything.
 * 4. A read that depends on the value of another needs another look-ahead. After `MAX_LOOK_AHEADS`, or after one that
 *    was aborted, the attempt reads one key after the other.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as ErrorReporter from "effect/ErrorReporter"
import * as Fiber from "effect/Fiber"
import { memoize } from "effect/Function"
import * as Logger from "effect/Logger"
import * as Metric from "effect/Metric"
import * as Struct from "effect/Struct"
import * as Tracer from "effect/Tracer"
import type { DriverTransaction } from "../../../../Backend.ts"
import { defaultTracer } from "../../../base/platform/effectInternals.ts"
import { allReads, deriveRead, isResolved } from "../../../base/runtime/eager.ts"
import { Attempt } from "../attempt/attempt.ts"
import { provideAttempt, type Transaction } from "../attempt/service.ts"
import type { ReadCache } from "../cache/readCache.ts"
import type { RangeRead } from "../cache/reads.ts"

const MAX_LOOK_AHEADS = 8

/** Range of the limit on the reads that one look-ahead fetches. It doubles after each one that stays within `MAX_BYTES`. */
const MIN_READS = 16
const MAX_READS = 2_000

/**
 * The real attempt may not use all that was fetched, and the size of a value is not known before it arrives. After a
 * look-ahead has fetched more than this, the next one of its kind makes only as many reads as would have fitted.
 */
const MAX_BYTES = 1_000_000

const limitOf = memoize((_kind: object) => ({ reads: MAX_READS }))

/** Only this many rows of a range are fetched at first, because a wrong guess may have caused the read. */
const FIRST_ROWS = 128

/** The work of a look-ahead. `guesses` grows with each read that the cache could not answer. */
export type Work = (guesses: ReadonlyArray<unknown>) => Effect.Effect<unknown, never, Transaction>

/** Returns a driver that answers from the cache, or else guesses and adds the read to `guesses`. */
const guessingDriver = (reads: ReadCache, guesses: Array<Effect.Effect<unknown>>, limit: number): DriverTransaction => {
  const orGuess = <A, E>(read: Effect.Effect<A, E>, guess: A): Effect.Effect<A> => {
    if (isResolved(read)) return read
    // If the real attempt needs a read that has failed, the cache gives it the same failure.
    if (guesses.length < limit) guesses.push(deriveRead(read, Effect.ignore(read)))
    return Effect.succeed(guess)
  }
  const getRange = (range: RangeRead) => {
    const first = reads.getRange({ ...range, limit: Math.min(range.limit, FIRST_ROWS) })
    return isResolved(first) && first.value.length === FIRST_ROWS ? reads.getRange(range) : first
  }
  return {
    readVersion: Effect.succeed(0n),
    get: (key) => orGuess(reads.get(key), undefined),
    getRange: (begin, end, options) => orGuess(getRange({ begin, end, ...options }), []),
    commit: () => Effect.interrupt,
    close: () => {}
  }
}

/** Runs a look-ahead, and returns whether a further one can help. */
const lookAhead = Effect.fnUntraced(function*(tx: Attempt, work: Work, limit: { reads: number }) {
  const guesses: Array<Effect.Effect<unknown>> = []
  const options = Struct.pick(tx, ["attemptId", "attemptNumber", "earlier", "keyspace", "timeMillis"])
  const attempt = new Attempt(guessingDriver(tx.reads, guesses, limit.reads), options)
  attempt.isLookAhead = true
  attempt.realAttempt = tx
  attempt.workClass = tx.workClass
  yield* Effect.exit(provideAttempt(work(guesses), attempt))
  attempt.close()
  const bytesBefore = tx.reads.fetchedBytes
  yield* allReads(guesses)
  const budgetUsed = (tx.reads.fetchedBytes - bytesBefore) / MAX_BYTES
  const nextReads = budgetUsed > 1 ? guesses.length / budgetUsed : 2 * limit.reads
  limit.reads = Math.max(MIN_READS, Math.min(MAX_READS, nextReads))
  return attempt.failure === undefined && !tx.reads.hasOverflowed
})

/**
 * From now on, a read of `tx` that misses the cache first waits for a look-ahead, if `plan` returns work for one.
 * Look-aheads with the same `kind` are expected to read values of similar sizes.
 */
export const lookAheadOnMiss = (tx: Attempt, kind: object, plan: () => Work | undefined): void => {
  // What a look-ahead fetched may be the reason why an earlier attempt has run out of time.
  if (!tx.keyspace.backend.isRemote || (tx.history?.timeouts ?? 0) > 0) return
  let remaining = MAX_LOOK_AHEADS
  let fiber: Fiber.Fiber<unknown> | undefined
  const onMiss = () => {
    if (fiber !== undefined && fiber.pollUnsafe() === undefined) return Fiber.await(fiber)
    const work = remaining > 0 ? plan() : undefined
    if (work === undefined) return undefined
    const context = tx.reads.context!.pipe(
      Context.add(Logger.CurrentLoggers, new Set()),
      Context.add(Tracer.Tracer, defaultTracer),
      Context.omit(Tracer.ParentSpan, ErrorReporter.CurrentErrorReporters),
      Context.add(Metric.MetricRegistry, new Map())
    )
    fiber = Effect.runForkWith(context)(
      Effect.map(lookAhead(tx, work, limitOf(kind)), (helps) => {
        remaining = helps ? remaining - 1 : 0
      })
    )
    tx.onEnd.push(() => fiber!.interruptUnsafe())
    return Fiber.await(fiber)
  }
  // A function literal here would be allocated in V8's old generation, and keep each attempt until a full collection.
  tx.onMiss = onMiss
}
