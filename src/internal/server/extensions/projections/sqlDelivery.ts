/**
 * The delivery of one batch to the handler of `layerProjectionSql`. The cursor is advanced in the handler's SQL
 * transaction, and its COMMIT checks the cursor's row. After any failure, including a COMMIT with an unknown result, the
 * stored cursor therefore says whether the batch has committed.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { SqlClient } from "effect/sql/SqlClient"
import type { BackendError } from "../../../../BackendError.ts"
import { conflictError, unavailable } from "../../../backend/postgres/errors.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { isConflict } from "../../../store/transaction/failures.ts"
import { CurrentAttempt } from "../../../store/transaction/service.ts"
import { checkClient, runSqlTransaction } from "../../../store/userTransaction/sqlTransaction.ts"
import { runInUserTransaction } from "../../../store/userTransaction/transactWith.ts"
import type { Batch, ProjectionCursor } from "./cursor.ts"
import { callHandler, deliverAfterRead, type Delivery, type Handler } from "./delivery.ts"
import { hasKilledServer } from "./log.ts"

/** Number of consecutive conflicts that are retried at once. Further ones are reported and delayed. */
const MAX_IMMEDIATE_RETRIES = 5

/** The error that rolls back a batch whose cursor cannot be advanced, or that has events of a killed server. */
const STALE = conflictError()

export const makeSqlDelivery = (
  tenant: TenantRuntime,
  label: string,
  sql: SqlClient,
  handler: Handler<Scope.Scope>,
  timeoutMillis: number
): Effect.Effect<Delivery, BackendError> => {
  const tooSlow = `the SQL transaction exceeded the option "timeout" of ${timeoutMillis} ms`
  const advance = Effect.fnUntraced(function*(cursor: ProjectionCursor, batch: Batch) {
    const tx = yield* CurrentAttempt
    return !(yield* hasKilledServer(tx, cursor.keys.events, batch)) && (yield* cursor.advance(tx, batch))
  })
  let conflicts = 0
  const delivery = deliverAfterRead((cursor, batch) =>
    runSqlTransaction(
      { tenant, sql, key: cursor.keys.row },
      callHandler(handler, batch),
      () => Effect.filterOrFail(runInUserTransaction(tenant, sql, advance(cursor, batch)), Boolean, () => STALE)
    ).pipe(
      Effect.matchEffect({
        onSuccess: (exit) => {
          conflicts = 0
          return exit
        },
        onFailure: (error) => {
          if (error === STALE) return Effect.succeed(false)
          if (!isConflict(error)) return Effect.fail(error)
          conflicts++
          return conflicts <= MAX_IMMEDIATE_RETRIES ? Effect.succeed(false) : Effect.fail(error)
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
