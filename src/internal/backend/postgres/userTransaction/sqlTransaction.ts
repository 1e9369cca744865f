/**
 * A transaction of Effect's `SqlClient` that the library begins and commits: application code, and then the library's
 * record that it has run (`docs/decisions/0072-sql-transactions.md`).
 *
 * Owner: the calling fiber. The transaction has its own fiber, because its COMMIT or ROLLBACK cannot be interrupted and
 * can wait forever on a connection that is lost.
 *
 * 1. The record follows the code, so a transaction that the code has aborted commits neither.
 * 2. Each transaction holds the advisory lock of its record. A session that holds it when the next attempt begins
 *    belongs to a paused process or a lost connection. It is terminated, because its row locks would block the code.
 * 3. PostgreSQL aborts a transaction at its first error. If the code catches an error and goes on, it runs again in a
 *    new transaction, with a savepoint around each statement (`statementGuard.ts`).
 * 4. A failure is the code's only if the connection has survived it. Any other one is a `BackendError`.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import type { SqlClient } from "effect/sql/SqlClient"
import { createHash } from "node:crypto"
import { BackendError, Conflict, isBackendError } from "../../../../BackendError.ts"
import { formatThrownMessage } from "../../../diagnostics/formatError.ts"
import { completesWithin } from "../../../runtime/clock.ts"
import type { TenantRuntime } from "../../../tenant/service.ts"
import { isCausedByTransaction } from "../../../transaction/failures.ts"
import { invalidArgumentError, unavailable } from "../errors.ts"
import { getInternals } from "../layer.ts"
import { ABORTED, sqlStateOf } from "./clientAdapter.ts"
import { CONFLICTS, guardStatements } from "./statementGuard.ts"
import { runInUserTransaction } from "./transactWith.ts"

/** Maximum wait for the ROLLBACK of an interrupted transaction, and for the end of a terminated session. */
const CLEANUP_MILLIS = 1_000

/**
 * The SQLSTATEs that report the state of the server, and no fault of a transaction: none (a lost connection), a connection
 * exception, a lack of resources, an operator's action or a timeout, a system error, and a read-only server.
 */
const SERVER_STATES = /^(?:$|08|53|55P03|57|58|XX|25P0[34]|25006)/

/** A missing privilege. The role had all that it needs before the code ran, so the code has changed the role. */
const NO_PRIVILEGE = "42501"

const withTransaction = <A, E>(sql: SqlClient, effect: Effect.Effect<A, E>) =>
  Effect.acquireUseRelease(
    Effect.forkDetach(Effect.interruptible(sql.withTransaction(effect))),
    Fiber.join,
    (fiber) =>
      fiber.pollUnsafe() !== undefined ? Effect.void : Effect.andThen(
        Effect.sync(() => fiber.interruptUnsafe()),
        completesWithin(Fiber.await(fiber), CLEANUP_MILLIS)
      )
  )

/** Invariant 2. A session that is running a statement, such as its COMMIT, is left to finish it. */
const lock = Effect.fnUntraced(function*(tenant: TenantRuntime, sql: SqlClient, key: Uint8Array) {
  const hash = createHash("sha256").update(getInternals(tenant.backend)!.storeId).update(key).digest()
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
  return yield* unavailable("the SQL transaction of an earlier attempt is still running, or belongs to another role")
})

const toStoreError = (error: unknown): BackendError => {
  const message = `the SQL transaction failed: ${formatThrownMessage(error)}`
  if (CONFLICTS.includes(sqlStateOf(error))) {
    return new BackendError({ reason: new Conflict({ message, cause: error }) })
  }
  return isBackendError(error) ? error : unavailable(message, error)
}

/** Whether the code has caused an error of the library's statements or of the COMMIT, such as a deferred constraint. */
const isCausedByCode = (error: unknown): boolean => {
  const state = sqlStateOf(error)
  if (isBackendError(error)) return isCausedByTransaction(error) || state === NO_PRIVILEGE
  return !CONFLICTS.includes(state) && !SERVER_STATES.test(state)
}

/** Fails with `InvalidArgument` if `sql` is not connected to the tenant's store. `subject` is what needs that. */
export const checkClient = (
  tenant: TenantRuntime,
  sql: SqlClient,
  subject: string
): Effect.Effect<void, BackendError> => {
  const mismatch = (problem: string) =>
    invalidArgumentError(`${subject} needs the store and the SqlClient in one PostgreSQL database, but ${problem}`)
  if (getInternals(tenant.backend) === undefined) return Effect.fail(mismatch(`the store is ${tenant.backend.name}`))
  if (!sql.onDialectOrElse({ pg: () => true, orElse: () => false })) {
    return Effect.fail(mismatch("the SqlClient is not for PostgreSQL"))
  }
  return Effect.mapError(
    withTransaction(sql, runInUserTransaction(tenant, sql, Effect.void)),
    (error) =>
      isBackendError(error) && error.reason._tag === "InvalidArgument"
        ? mismatch(error.reason.message)
        : toStoreError(error)
  )
}

/**
 * Runs `code` and then `record` in one transaction, and commits it. `key` identifies the record. A failure of the code,
 * or one that it has caused, rolls back and is returned. After a `BackendError`, only the record tells whether the
 * transaction has committed.
 */
export const runSqlTransaction = <A, B>(
  { key, sql, tenant }: { readonly tenant: TenantRuntime; readonly sql: SqlClient; readonly key: Uint8Array },
  code: Effect.Effect<A, unknown>,
  record: (value: A) => Effect.Effect<B, BackendError>
): Effect.Effect<Exit.Exit<B, unknown>, BackendError> => {
  const attempt = (hasSavepoints: boolean): Effect.Effect<Exit.Exit<B, unknown>, BackendError> => {
    let [hasRun, failure] = [false, undefined as Cause.Cause<unknown> | undefined]
    const body = Effect.gen(function*() {
      yield* lock(tenant, sql, key)
      const exit = yield* guardStatements(sql, hasSavepoints, code)
      hasRun = true
      if (Exit.isSuccess(exit)) return yield* record(exit.value)
      // Invariant 4.
      yield* Effect.catchIf(sql.unsafe("SELECT").valuesUnprepared, (e) => sqlStateOf(e) === ABORTED, () => Effect.void)
      return yield* Effect.failCause(failure = exit.cause)
    })
    return Effect.matchCauseEffect(withTransaction(sql, body), {
      onSuccess: (value) => Effect.succeed(Exit.succeed(value)),
      onFailure: (cause) => {
        if (failure !== undefined) return Effect.succeed(Exit.failCause(failure))
        const error = Cause.squash(cause)
        const isAborted = sqlStateOf(error) === ABORTED
        if (isAborted && !hasSavepoints) return attempt(true)
        if (!isAborted && !(hasRun && isCausedByCode(error))) return Effect.fail(toStoreError(error))
        // The code's fault must not look like a failure of the store.
        return Effect.succeed(
          Exit.fail(isBackendError(error) ? new Error(error.reason.message, { cause: error }) : error)
        )
      }
    })
  }
  return Effect.suspend(() => attempt(false))
}
