/**
 * The delivery of one batch to the handler of `layerProjectionSql`, in a caller-managed transaction
 * (`docs/decisions/0041-caller-managed-transactions.md`).
 *
 * Owner: the runner's fiber. The SQL transaction has its own fiber, because its COMMIT or ROLLBACK cannot be
 * interrupted and can wait forever on a connection that is lost.
 *
 * 1. The cursor is advanced in the handler's SQL transaction, and its COMMIT checks the cursor's row. After any failure,
 *    including a COMMIT with an unknown result, the stored cursor says whether the batch has committed.
 * 2. The cursor is advanced after the handler, so a transaction that the handler has aborted or ended fails the batch.
 * 3. Each transaction holds the projection's advisory lock. A session that holds it when the next batch begins belongs
 *    to a paused process or a lost connection. It is terminated, because its row locks would block the handler.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type * as Scope from "effect/Scope"
import type { SqlClient } from "effect/sql/SqlClient"
import { isSqlError } from "effect/sql/SqlError"
import { createHash } from "node:crypto"
import { BackendError, InvalidArgument, isBackendError, Unavailable } from "../../../BackendError.ts"
import { getInternals } from "../../backend/postgres/layer.ts"
import { runInUserTransaction } from "../../backend/postgres/userTransaction/transactWith.ts"
import { formatThrownMessage } from "../../diagnostics/formatError.ts"
import { completesWithin } from "../../runtime/clock.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { withAttempt } from "../../transaction/service.ts"
import type { Batch, ProjectionCursor } from "./cursor.ts"
import { callHandler, deliverAfterRead, type Delivery, type Handler } from "./delivery.ts"
import { hasKilledServer } from "./log.ts"

/** Maximum wait for the ROLLBACK of an interrupted transaction, and for the end of a terminated session. */
const CLEANUP_MILLIS = 1_000

/** Number of consecutive serialization failures that are retried at once. Further ones are reported and delayed. */
const MAX_IMMEDIATE_RETRIES = 5

/** The error that rolls back a batch whose cursor cannot be advanced, or that has events of a killed server. */
const STALE = Symbol("effect-dgen/projections/stale")

const unavailable = (message: string, cause?: unknown): BackendError =>
  new BackendError({ reason: new Unavailable({ message, cause }) })

/** Runs `effect` in a SQL transaction that is abandoned after `timeoutMillis`. */
const withTransaction = <A, E>(sql: SqlClient, timeoutMillis: number, effect: Effect.Effect<A, E>) =>
  Effect.acquireUseRelease(
    Effect.forkDetach(Effect.interruptible(sql.withTransaction(effect))),
    (fiber) =>
      Effect.timeoutOrElse(Fiber.join(fiber), {
        duration: timeoutMillis,
        orElse: () =>
          Effect.fail(
            new Cause.TimeoutError(`the SQL transaction exceeded the option "timeout" of ${timeoutMillis} ms`)
          )
      }),
    (fiber) =>
      fiber.pollUnsafe() !== undefined ? Effect.void : Effect.andThen(
        Effect.sync(() => fiber.interruptUnsafe()),
        completesWithin(Fiber.await(fiber), CLEANUP_MILLIS)
      )
  )

/** Invariant 3. A session that is running a statement, such as its COMMIT, is left to finish it. */
const lockProjection = Effect.fnUntraced(function*(sql: SqlClient, { keys, tenant }: ProjectionCursor) {
  const hash = createHash("sha256").update(getInternals(tenant.backend)!.storeId).update(keys.row).digest()
  const id = hash.readBigUint64BE() >> 1n
  const tryLock = Effect.map(
    sql.unsafe(`SELECT 1 WHERE pg_try_advisory_xact_lock(${id})`).valuesUnprepared,
    (rows) => rows.length > 0
  )
  if (yield* tryLock) return
  yield* sql.unsafe(
    `SELECT pg_terminate_backend(a.pid, ${CLEANUP_MILLIS}) FROM pg_locks l JOIN pg_stat_activity a USING (pid)
    WHERE l.locktype = 'advisory' AND l.classid = ${id >> 32n} AND l.objid = ${id & 0xffff_ffffn} AND l.objsubid = 1
      AND l.granted AND a.datname = current_database() AND a.wait_event_type = 'Client'`
  ).valuesUnprepared
  if (yield* tryLock) return
  return yield* unavailable("the SQL transaction of an earlier batch is still running, or belongs to another role")
})

/** Fails unless `sql` can commit to the tenant's store. */
const checkClient = (tenant: TenantRuntime, label: string, sql: SqlClient, timeoutMillis: number) => {
  const mismatch = (problem: string) =>
    new BackendError({
      reason: new InvalidArgument({
        message: `${label} uses layerProjectionSql, which needs the store and the SqlClient in one PostgreSQL ` +
          `database, but ${problem}. For any other database, use layerProjection with an idempotent handler`
      })
    })
  if (getInternals(tenant.backend) === undefined) return Effect.fail(mismatch(`the store is ${tenant.backend.name}`))
  if (!sql.onDialectOrElse({ pg: () => true, orElse: () => false })) {
    return Effect.fail(mismatch("the SqlClient is not for PostgreSQL"))
  }
  return Effect.mapError(
    withTransaction(sql, timeoutMillis, runInUserTransaction(tenant, sql, Effect.void)),
    (error) => {
      if (isBackendError(error)) return error.reason._tag === "InvalidArgument" ? mismatch(error.reason.message) : error
      return unavailable(`${label} cannot use its SqlClient: ${formatThrownMessage(error)}`, error)
    }
  )
}

export const makeSqlDelivery = (
  tenant: TenantRuntime,
  label: string,
  sql: SqlClient,
  handler: Handler<Scope.Scope>,
  timeoutMillis: number
): Effect.Effect<Delivery, BackendError> => {
  const run = Effect.fnUntraced(function*(cursor: ProjectionCursor, batch: Batch) {
    yield* lockProjection(sql, cursor)
    yield* callHandler(handler, batch)
    const advance = withAttempt((tx) =>
      Effect.flatMap(
        hasKilledServer(tx, cursor.keys.events, batch),
        (isErased) => isErased ? Effect.succeed(false) : cursor.advance(tx, batch)
      )
    )
    if (!(yield* runInUserTransaction(tenant, sql, advance))) return yield* Effect.fail(STALE)
  })
  let conflicts = 0
  const onFailure = (error: unknown) => {
    const tag = isSqlError(error) ? error.reason._tag : undefined
    const isConflict = tag === "SerializationError"
    if (error === STALE || isConflict && ++conflicts <= MAX_IMMEDIATE_RETRIES) return Effect.succeed(false)
    // The client's database is the store, whose failures use no step of the retry schedule.
    return Effect.fail(
      isConflict || tag === "ConnectionError" ? unavailable("the SQL transaction failed", error) : error
    )
  }
  const delivery = deliverAfterRead((cursor, batch) =>
    Effect.matchEffect(withTransaction(sql, timeoutMillis, run(cursor, batch)), {
      onFailure,
      onSuccess: () => {
        conflicts = 0
        return Effect.succeed(true)
      }
    })
  )
  return Effect.as(checkClient(tenant, label, sql, timeoutMillis), delivery)
}
