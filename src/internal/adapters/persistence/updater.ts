/**
 * Atomic updates of stored values that many fibers change at the same time. Separate transactions would conflict with
 * each other, so the waiting updates of one value share a transaction.
 *
 * Owner: each value with waiting updates has one coalescer, which ends with the last of them.
 *
 * 1. The updates of a value are applied in the order of their arrival, and each sees the result of the previous one.
 * 2. A caller gets its result when the transaction is durable. If its step throws, only that caller dies.
 * 3. The update of an interrupted caller is dropped, unless its transaction has started.
 * 4. A transaction leaves its remaining updates to the next one after `MAX_BATCH_MILLIS`, so slow steps do not make it
 *    exceed its time limit.
 * 5. A failure of the store fails all updates that have waited since the transaction began. During an outage, an update
 *    therefore waits for at most two transactions.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { BackendError } from "../../../BackendError.ts"
import { monotonicTimeMillis } from "../../base/runtime/clock.ts"
import { Coalescer } from "../../base/runtime/coalescer.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { Contention } from "../../store/transaction/contention.ts"
import { isStoreFailure } from "../../store/transaction/failures.ts"
import { forbidInHandler } from "../../store/transaction/handlerGuard.ts"
import { runTransaction } from "../../store/transaction/retryLoop.ts"

/** Maximum number of updates in one transaction. */
const MAX_BATCH_UPDATES = 100

const MAX_BATCH_MILLIS = 100

/** Reads and writes the value of a key. */
export interface Storage<S> {
  readonly read: (tx: Attempt, key: string) => Effect.Effect<S>
  readonly write: (tx: Attempt, key: string, before: S, after: S) => void
}

/** Returns a result and the new value. Returning the same value writes nothing. A step can run more than once. */
export type Step<S, A> = (value: S, nowMillis: number) => readonly [result: A, value: S]

export type Updater<S> = <A>(key: string, step: Step<S, A>) => Effect.Effect<A, BackendError>

interface Update<S> {
  readonly arrival: number
  readonly step: Step<S, unknown>
  readonly result: Deferred.Deferred<any, BackendError>
}

const end = <S>(coalescer: Coalescer<Update<S>>, update: Update<S>, exit: Exit.Exit<unknown, BackendError>): void => {
  coalescer.delete(update)
  Deferred.doneUnsafe(update.result, exit)
}

export const makeUpdater = <S>(tenant: TenantRuntime, storage: Storage<S>): Updater<S> => {
  const coalescers = new Map<string, Coalescer<Update<S>>>()
  let arrivals = 0

  const apply = Effect.fnUntraced(function*(tx: Attempt, key: string, batch: ReadonlyArray<Update<S>>) {
    const before = yield* storage.read(tx, key)
    // The time follows the read, so that it is not earlier than a time in the value.
    const nowMillis = yield* Clock.currentTimeMillis
    const endMillis = (yield* monotonicTimeMillis) + MAX_BATCH_MILLIS
    let value = before
    const exits: Array<Exit.Exit<unknown>> = []
    for (const { step } of batch) {
      const exit = yield* Effect.exit(Effect.sync(() => step(value, nowMillis)))
      if (Exit.isSuccess(exit)) value = exit.value[1]
      exits.push(Exit.map(exit, ([result]) => result))
      if ((yield* monotonicTimeMillis) > endMillis) break
    }
    if (value !== before) storage.write(tx, key, before, value)
    return exits
  })

  const start = (key: string, context: Context.Context<never>) => {
    const contention = new Contention()
    const run = Effect.fnUntraced(function*(batch: ReadonlyArray<Update<S>>) {
      const lastArrival = arrivals
      const exit = yield* Effect.exit(runTransaction(tenant, (tx) => apply(tx, key, batch), { contention }))
      if (Exit.isSuccess(exit)) {
        coalescer.putBack(batch.slice(exit.value.length).filter(({ result }) => !Deferred.isDoneUnsafe(result)))
        return exit.value.forEach((result, index) => end(coalescer, batch[index]!, result))
      }
      const failed = isStoreFailure(Cause.squash(exit.cause)) ? [...batch, ...coalescer.waiting] : batch
      for (const update of failed) if (update.arrival <= lastArrival) end(coalescer, update, exit)
    })
    const coalescer: Coalescer<Update<S>> = new Coalescer({
      component: "persistence",
      name: "an update of a stored value",
      context,
      batchSize: MAX_BATCH_UPDATES,
      run,
      onIdle: () => coalescers.delete(key)
    })
    coalescers.set(key, coalescer)
    return coalescer
  }

  return <A>(key: string, step: Step<S, A>) =>
    forbidInHandler(
      "a separate transaction",
      Effect.withFiber(({ context }) => {
        const update = { arrival: ++arrivals, step, result: Deferred.makeUnsafe<A, BackendError>() }
        const coalescer = coalescers.get(key) ?? start(key, context)
        coalescer.add(update)
        const drop = () => Effect.sync(() => end(coalescer, update, Exit.interrupt()))
        return Effect.onInterrupt(Deferred.await(update.result), drop)
      })
    )
}
