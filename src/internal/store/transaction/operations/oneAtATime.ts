/**
 * Keeps the fibers of one transaction from interleaving operations that read a row and then write it. For example, two
 * fibers add a job with the same id, both read that it does not exist, and both create it. Conflicts do not prevent
 * that, because they arise only between transactions.
 *
 * So all other fibers of the transaction are paused while such an operation runs. A semaphore would deadlock, because
 * `callTx` pauses the other fibers too, and one of them could be holding the permit.
 *
 * On a remote store, 100 operations in a row would take 100 round trips. The first read that goes to the store
 * therefore also fetches the keys of the waiting operations. A _look-ahead_, a trial run that never commits, finds
 * those keys.
 *
 * Owner: the calling fiber. The operations must validate before they write, because nothing is rolled back.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Scheduler from "effect/Scheduler"
import { CountingScheduler } from "../../../base/scheduling/countingScheduler.ts"
import type { Attempt } from "../attempt/attempt.ts"
import { exclusiveSection } from "../attempt/exclusiveSection.ts"
import { type Transaction, withAttempt } from "../attempt/service.ts"
import { lookAheadOnMiss } from "../reads/lookAhead.ts"

/** The operations of an attempt that wait for the running one. */
const waitingOperations = memoize((_tx: Attempt) => new Set<Effect.Effect<unknown, never, Transaction>>())

/** Lets the first read that misses the cache also fetch what the waiting operations will read. */
const fetchForWaiting = (tx: Attempt): void =>
  lookAheadOnMiss(tx, waitingOperations, () => {
    const waiting = [...waitingOperations(tx)]
    return waiting.length === 0 ? undefined : () => Effect.all(waiting, { discard: true })
  })

/** The default `prefetch`. It only yields, so that concurrent operations are already waiting at the first read. */
const letOthersArrive = () => Effect.yieldNow

/**
 * Runs an operation while the other fibers of its transaction are paused. On a remote store, `prefetch` runs before
 * that pause, so that concurrent operations can fetch their keys together.
 */
export const oneAtATime = <A, E>(
  operation: Effect.Effect<A, E, Transaction>,
  prefetch: (tx: Attempt) => Effect.Effect<void> = letOthersArrive
): Effect.Effect<A, E, Transaction> =>
  withAttempt((tx, context): Effect.Effect<A, E, Transaction> => {
    const scheduler = Context.get(context, Scheduler.Scheduler)
    // The fibers of a transaction are paused through their `CountingScheduler`. A fiber with another scheduler already
    // runs while they are paused, and the writes of a look-ahead are discarded.
    if (!(scheduler instanceof CountingScheduler) || tx.isLookAhead) return operation
    // With "keep", the writes of an operation that fails are not rolled back.
    const runAlone = exclusiveSection(tx, scheduler, context as Context.Context<Transaction>, operation, "keep")
    if (!tx.keyspace.backend.isRemote) return runAlone

    const trial = Effect.exit(operation)
    const waiting = waitingOperations(tx)
    waiting.add(trial)
    return Effect.flatMap(prefetch(tx), () => {
      waiting.delete(trial)
      if (waiting.size > 0 && tx.onMiss === undefined) fetchForWaiting(tx)
      return runAlone
    })
  })
