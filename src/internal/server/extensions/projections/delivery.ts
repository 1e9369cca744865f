/**
 * Delivers a batch of events to a projection, which is a handler that receives the events of all servers of a
 * definition, for example to fill a read model. A stored cursor says how far it has come. The cursor must never pass an
 * event that was not handled, and there are two ways to ensure that:
 *
 * - `deliverAtLeastOnce`, for `layerProjection`, runs the handler and then advances the cursor. A crash between the two
 *   repeats the batch.
 * - `deliverInTransaction`, for `layerProjectionTx`, does both in one transaction. The handler's writes take effect
 *   exactly once, but it must be pure.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { type BackendError, isBackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { retryUntilSuccess } from "../../../base/background/backgroundLoop.ts"
import type { BatchSize } from "../../../base/runtime/batchSize.ts"
import { yieldIfSliceIsOver } from "../../../base/scheduling/resumption.ts"
import { runInChildFiber, suspendUserEffect } from "../../../base/telemetry/defects.ts"
import { warnWhileRunning } from "../../../base/telemetry/slowWarnings.ts"
import { traced } from "../../../base/telemetry/tracing.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { isConflict } from "../../../store/transaction/failures/failures.ts"
import { runTransaction, transact } from "../../../store/transaction/retries/retryLoop.ts"
import { HandlerInvoker } from "../../core/handlers/purity.ts"
import { HandlerTimeout, PROJECTION_TUID } from "../../definition/errors/errors.ts"
import type { Batch, NoBatch, ProjectionCursor } from "./cursor.ts"
import { conflictWithKills } from "./log.ts"

/** Passes a batch to the application's handler, or to its `onDelete`. */
export type Handler<R> = (batch: Batch) => Effect.Effect<unknown, unknown, R>

/**
 * The result of one delivery attempt. `NoBatch` is a string that says why there was nothing to deliver. `Stale` means
 * that the batch must be read again, and is not a failure.
 */
export type Outcome =
  | NoBatch
  | { readonly _tag: "Committed" | "Stale"; readonly batch: Batch }
  | { readonly _tag: "Failed"; readonly batch: Batch; readonly cause: Cause.Cause<unknown> }

/** Reads the next batch and delivers it. `onRead` is called before the handler. */
export type Delivery = (
  cursor: ProjectionCursor,
  size: BatchSize,
  onRead: (batch: Batch) => void
) => Effect.Effect<Outcome, BackendError>

/** Number of attempts after which conflicts split the batch, because a smaller transaction reads fewer keys. */
const MAX_UNSPLIT_ATTEMPTS = 3

const inSpan = <A, E>({ keys }: ProjectionCursor, { items }: Batch, effect: Effect.Effect<A, E>) =>
  traced(effect, () => ({
    name: `projection ${keys.events.name}.${keys.name}`,
    attributes: { server: keys.events.name, projection: keys.name, events: items.length }
  }))

/** Calls a handler that is not a transaction effect, in its own fiber and scope, and in a time slice. */
export const callHandler = (handler: Handler<Scope.Scope>, batch: Batch): Effect.Effect<unknown, unknown> =>
  runInChildFiber(Effect.andThen(yieldIfSliceIsOver, Effect.scoped(suspendUserEffect(() => handler(batch)))))

/** Advances the cursor in its own transaction. Waiting for the store is better than delivering the batch again. */
const advance = (cursor: ProjectionCursor, batch: Batch): Effect.Effect<boolean> =>
  retryUntilSuccess(
    { component: "projections", name: `${cursor.label}: storing the cursor` },
    runTransaction(cursor.tenant, (tx) => cursor.advance(tx, batch))
  )

/** Reads a batch in its own transaction. `handleAndAdvance` returns whether it has advanced the cursor. */
export const deliverAfterRead =
  (handleAndAdvance: (cursor: ProjectionCursor, batch: Batch) => Effect.Effect<boolean, unknown>): Delivery =>
  (cursor, size, onRead) =>
    Effect.flatMap(runTransaction(cursor.tenant, (tx) => cursor.read(tx, size.limit)), (batch) => {
      if (typeof batch === "string") return Effect.succeed(batch)
      onRead(batch)
      const deliver = (): Effect.Effect<boolean, unknown> => {
        if (batch.error !== undefined) return Effect.fail(batch.error)
        if (batch.items.length === 0) return advance(cursor, batch)
        const warn = warnWhileRunning(`${cursor.label}: a batch`)
        return inSpan(cursor, batch, Effect.raceFirst(handleAndAdvance(cursor, batch), warn))
      }
      return Effect.matchCause(deliver(), {
        onSuccess: (isCommitted): Outcome => ({ _tag: isCommitted ? "Committed" : "Stale", batch }),
        onFailure: (cause): Outcome => ({ _tag: "Failed", batch, cause })
      })
    })

export const deliverAtLeastOnce = (handler: Handler<Scope.Scope>): Delivery =>
  deliverAfterRead((cursor, batch) => Effect.andThen(callHandler(handler, batch), advance(cursor, batch)))

const exceedsLimits = (error: unknown): boolean =>
  error instanceof HandlerTimeout ||
  (isBackendError(error) && ["TransactionTooLarge", "TransactionTooOld"].includes(error.reason._tag))

/** Reads the batch, runs the handler and advances the cursor in one transaction. */
export const deliverInTransaction = (handler: Handler<Transaction>): Delivery => (cursor, size, onRead) =>
  Effect.suspend(() => {
    const { keys, tenant } = cursor
    const subject = { definition: keys.events, keys: { tuid: [], tuidText: PROJECTION_TUID } }
    /** From the latest attempt that has read a batch. `invoker` keeps the handler pure, and holds its logs back. */
    let latest: { readonly batch: Batch; readonly invoker: HandlerInvoker } | undefined
    const body = withAttempt(Effect.fnUntraced(function*(tx, context) {
      const batch = yield* cursor.read(tx, size.limit)
      if (typeof batch === "string") return batch
      onRead(batch)
      const invoker = new HandlerInvoker(subject, tx, context)
      latest = { batch, invoker }
      if (batch.error !== undefined) return yield* Effect.fail(batch.error)
      // The batch comes from this transaction's snapshot, so the cursor can always be advanced.
      yield* cursor.advance(tx, batch)
      if (batch.items.length > 0) {
        // Killing a server erases its events, so nothing that is derived from them may commit after a kill.
        conflictWithKills(tx, batch)
        yield* inSpan(cursor, batch, invoker.run(keys.name, suspendUserEffect(() => handler(batch))))
        tx.onCommit.push(() => invoker.logs.flush())
      }
      return { _tag: "Committed", batch } satisfies Outcome
    }))
    const onRetry = (error: BackendError, attempts: number) => {
      const isContended = error.reason._tag === "Conflict" && attempts >= MAX_UNSPLIT_ATTEMPTS
      if (latest !== undefined && (isContended || exceedsLimits(error))) size.shrink(latest.batch.items.length)
    }
    return Effect.catchCause(
      transact(tenant, body, { onRetry, runsUserCode: true }),
      (cause): Effect.Effect<Outcome, BackendError> => {
        // The handler has not run, so only the store can have failed.
        if (latest === undefined) return Effect.failCause(cause as Cause.Cause<BackendError>)
        const { batch, invoker } = latest
        const error = Cause.squash(cause)
        if (isConflict(error) || (batch.items.length > 1 && exceedsLimits(error))) {
          size.shrink(batch.items.length)
          return Effect.succeed({ _tag: "Stale", batch })
        }
        invoker.logs.flush()
        return Effect.succeed({ _tag: "Failed", batch, cause })
      }
    )
  })
