/**
 * Keeps the fibers of one transaction from interleaving operations that read a row and then write it. Conflicts protect
 * such an operation only from other transactions. A semaphore would deadlock with `callTx`, which can park its holder.
 *
 * It prevents this sequence: two fibers add a job with the same id, both read that it does not exist, and both create
 * it.
 *
 * Owner: the calling fiber. The operations must validate before they write, because nothing is rolled back.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Scheduler from "effect/Scheduler"
import { CountingScheduler } from "../../../base/scheduling/countingScheduler.ts"
import { lookAheadOnMiss } from "../reads/lookAhead.ts"
import { type Transaction, withAttempt } from "../service.ts"
import type { Attempt } from "./attempt.ts"
import { exclusiveSection } from "./exclusiveSection.ts"

/** The operations of an attempt that wait for the running one. */
const waitingOperations = memoize((_tx: Attempt) => new Set<Effect.Effect<unknown, never, Transaction>>())

/** Lets the first read that misses the cache also fetch what the waiting operations will read. */
const fetchForWaiting = (tx: Attempt): void =>
  lookAheadOnMiss(tx, waitingOperations, () => {
    const waiting = [...waitingOperations(tx)]
    return waiting.length === 0 ? undefined : () => Effect.all(waiting, { discard: true })
  })

/** An operation that cannot name its keys only yields, so that concurrent ones are waiting when it first reads. */
const letOthersArrive = () => Effect.yieldNow

/**
 * Runs an operation while the other fibers of its transaction are parked. On a remote store, `prefetch` runs before
 * that, so that concurrent operations still share their round trips.
 */
export const oneAtATime = <A, E>(
  operation: Effect.Effect<A, E, Transaction>,
  prefetch: (tx: Attempt) => Effect.Effect<void> = letOthersArrive
): Effect.Effect<A, E, Transaction> =>
  withAttempt((tx, context): Effect.Effect<A, E, Transaction> => {
    const scheduler = Context.get(context, Scheduler.Scheduler)
    // A fiber with another scheduler is already in an exclusive section. A look-ahead is a trial run that never
    // commits.
    if (!(scheduler instanceof CountingScheduler) || tx.isLookAhead) return operation
    const section = exclusiveSection(tx, scheduler, context as Context.Context<Transaction>, operation, "keep")
    if (!tx.keyspace.backend.isRemote) return section

    const trial = Effect.exit(operation)
    const waiting = waitingOperations(tx)
    waiting.add(trial)
    return Effect.flatMap(prefetch(tx), () => {
      waiting.delete(trial)
      if (waiting.size > 0 && tx.onMiss === undefined) fetchForWaiting(tx)
      return section
    })
  })
