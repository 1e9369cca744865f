/**
 * Delivers events exactly once to the handler of `layerProjectionSql`, which writes them to the application's SQL
 * tables. Such a _projection_ receives the events of a definition's servers in batches, and a stored _cursor_ says how
 * far it has come. If the handler and the cursor committed separately, a crash between them would repeat a batch.
 *
 * The cursor is therefore advanced in the handler's SQL transaction, whose COMMIT checks the cursor's row. After any
 * failure, including a COMMIT with an unknown result, the stored cursor says whether the batch has committed.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { SqlClient } from "effect/sql/SqlClient"
import type { BackendError } from "../../../../BackendError.ts"
import { conflictError, unavailable } from "../../../backend/postgres/common/errors.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { isConflict } from "../../../store/transaction/failures/failures.ts"
import { checkClient, runSqlTransaction } from "../../../store/userTransaction/sqlTransaction.ts"
import { runInUserTransaction } from "../../../store/userTransaction/transactWith.ts"
import type { Batch, ProjectionCursor } from "./cursor.ts"
import { callHandler, deliverAfterRead, type Delivery, type Handler } from "./delivery.ts"
import { hasKilledServer } from "./log.ts"

/** Number of consecutive conflicts that are retried at once. Further ones are reported and delayed. */
const MAX_IMMEDIATE_RETRIES = 5

/**
 * Rolls back a batch that is out of date: its cursor cannot be advanced, or one of its servers was killed since it was
 * read. A kill erases the server's events, so nothing that is derived from them may commit afterwards.
 */
const STALE = conflictError()

export const makeSqlDelivery = (
  tenant: TenantRuntime,
  label: string,
  sql: SqlClient,
  handler: Handler<Scope.Scope>,
  timeoutMillis: number
): Effect.Effect<Delivery, BackendError> => {
  const tooSlow = `the SQL transaction exceeded the option "timeout" of ${timeoutMillis} ms`
  const tryAdvanceCursor = Effect.fnUntraced(function*(cursor: ProjectionCursor, batch: Batch) {
    const tx = yield* CurrentAttempt
    return !(yield* hasKilledServer(tx, cursor.keys.events, batch)) && (yield* cursor.advance(tx, batch))
  })
  let consecutiveConflicts = 0
  // The callback returns whether the batch has committed. After `false`, the batch is read and delivered again.
  const delivery = deliverAfterRead((cursor, batch) =>
    runSqlTransaction(
      { tenant, sql, key: cursor.keys.row },
      callHandler(handler, batch),
      () =>
        Effect.filterOrFail(runInUserTransaction(tenant, sql, tryAdvanceCursor(cursor, batch)), Boolean, () => STALE)
    ).pipe(
      Effect.matchEffect({
        onSuccess: (exit) => {
          consecutiveConflicts = 0
          return exit
        },
        onFailure: (error) => {
          if (error === STALE) return Effect.succeed(false)
          if (!isConflict(error)) return Effect.fail(error)
          consecutiveConflicts++
          return consecutiveConflicts <= MAX_IMMEDIATE_RETRIES ? Effect.succeed(false) : Effect.fail(error)
        }
      }),
      Effect.timeoutOrElse({ duration: timeoutMillis, orElse: () => Effect.fail(new Cause.TimeoutError(tooSlow)) })
    )
  )
  const subject = `${label} uses layerProjectionSql, which`
  return checkClient(tenant, sql, subject, "layerProjection with an idempotent handler").pipe(
    Effect.timeoutOrElse({ duration: timeoutMillis, orElse: () => Effect.fail(unavailable(`${label}: ${tooSlow}`)) }),
    Effect.as(delivery)
  )
}
