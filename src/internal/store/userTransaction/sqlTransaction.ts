/**
 * Makes the application's SQL take effect once, for `activitySql` and `layerProjectionSql`. Suppose that the SQL
 * commits, and the process crashes before the library has recorded that. The retry would run the SQL again.
 *
 * So one transaction of Effect's `SqlClient` contains both the application's `code` and the library's `record` that the
 * code has run, such as an activity's result (`docs/decisions/0041-caller-managed-transactions.md`).
 *
 * Owner: the calling fiber. The transaction has its own fiber, because its COMMIT or ROLLBACK cannot be interrupted and
 * can wait forever on a connection that is lost.
 *
 * 1. The record is written after the code, so a transaction that the code has aborted commits neither.
 * 2. Each transaction holds the advisory lock of its record. A session that holds it when the next attempt begins
 *    belongs to a frozen process or a lost connection. It is terminated, because its row locks would block the code.
 * 3. PostgreSQL aborts a transaction at its first error. If the code catches an error and goes on, it runs again in a
 *    new transaction, with a savepoint around each statement (`statementGuard.ts`).
 * 4. A failure is blamed on the code only if the connection still works afterwards. Otherwise it is a `BackendError`.
 * 5. While the code runs, PostgreSQL refuses to commit the transaction, whichever way a COMMIT reaches it. If the
 *    transaction has ended when the code returns, that is the code's failure, and nothing is recorded.
 * 6. The library's statements qualify every name, because other roles may create objects in the code's `search_path`.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type { SqlClient } from "effect/sql/SqlClient"
import type { SqlError } from "effect/sql/SqlError"
import { type BackendError, isBackendError } from "../../../BackendError.ts"
import { invalidArgumentError, toBackendError, unavailable } from "../../backend/postgres/common/errors.ts"
import { hmac } from "../../backend/postgres/common/hmac.ts"
import { internalsByBackend } from "../../backend/postgres/driver/internals.ts"
import { EQUALS, settingIs } from "../../backend/postgres/sql/searchPath.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { completesWithin } from "../../base/time/clock.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import { isCausedByTransaction } from "../transaction/failures/failures.ts"
import { ABORTED, abortedError, CONFLICTS, sqlStateOf, unwrapServerError } from "./clientAdapter.ts"
import { guardStatements } from "./statementGuard.ts"
import { runInUserTransaction } from "./transactWith.ts"

/** Maximum wait for the ROLLBACK of an interrupted transaction, and for the end of a terminated session. */
const CLEANUP_MILLIS = 1_000

/**
 * The SQLSTATEs for which the code is not to blame: an empty one (a lost connection), a connection exception, a
 * conflict, a lack of resources, an operator's action or a timeout, a system error, and a read-only server.
 */
const SERVER_FAULTS = /^(?:$|08|40|53|55P03|57|58|XX|25P0[34]|25006)/

/**
 * Prepares the transaction for the record. It restores the PostgreSQL role (`$1`), which the code may have changed. The
 * commit is as durable as the library's own, and a deferred constraint waits for a lock only a little longer than
 * deadlock detection needs by default. The first column tells whether the code has made the transaction read-only on a
 * server that accepts writes.
 */
const PREPARE_FOR_RECORD = `SELECT ${settingIs("transaction_read_only", "on")}
    AND ${settingIs("default_transaction_read_only", "off")} AND NOT pg_catalog.pg_is_in_recovery(),
  pg_catalog.set_config('role', $1, true), pg_catalog.set_config('lock_timeout', '2s', true),
  CASE WHEN ${settingIs("synchronous_commit", "off", "local")}
    THEN pg_catalog.set_config('synchronous_commit', 'on', true) END`

/**
 * PostgreSQL evaluates a cursor WITH HOLD when its transaction commits, so this one, whose cast fails, turns a COMMIT into a
 * rollback. `concat` keeps the planner from evaluating the cast. The cursor also prevents PREPARE TRANSACTION.
 */
const FORBID_COMMIT = `DECLARE effect_dgen_uncommitted NO SCROLL CURSOR WITH HOLD
  FOR SELECT pg_catalog.concat('effect-dgen: only the library may commit this transaction')::int`

/** Fails with `NO_SUCH_CURSOR` if the transaction that declared the cursor has ended. */
const ALLOW_COMMIT = "CLOSE effect_dgen_uncommitted"
const NO_SUCH_CURSOR = "34000"

const ENDED_BY_CODE =
  "a statement has ended the library's transaction, or has closed its cursors. The statements before " +
  "it were rolled back, but later statements may have committed on their own. Remove that statement, which may be a " +
  "COMMIT, a ROLLBACK or a CLOSE ALL. To roll back, fail the effect instead"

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

/** Reads the first column by its position, because a client may rename the columns of a result. */
const firstValue = (rows: ReadonlyArray<object>): unknown => Object.values(rows[0]!)[0]

/**
 * Takes the advisory lock of the record, forbids a commit, and returns the current PostgreSQL role. A session of an
 * earlier attempt that holds the lock is terminated, unless it is running a statement.
 */
const beforeCode = Effect.fnUntraced(function*({ key, sql, tenant }: SqlTransaction) {
  const id = hmac(internalsByBackend.get(tenant.backend)!.storeId, "record lock", key).readBigUint64BE() >> 1n
  const tryLock = sql.unsafe(
    "SELECT pg_catalog.current_setting('role') WHERE pg_catalog.pg_try_advisory_xact_lock($1)",
    [String(id)]
  )
  const terminate = sql.unsafe(
    `SELECT pg_catalog.pg_terminate_backend(a.pid, ${CLEANUP_MILLIS})
    FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_stat_activity a ON a.pid ${EQUALS} l.pid
    WHERE (l.locktype, l.classid, l.objid, l.objsubid) ${EQUALS} ('advisory', $1, $2, 1) AND l.granted
      AND a.datname ${EQUALS} pg_catalog.current_database() AND a.wait_event_type ${EQUALS} 'Client'`,
    [String(id >> 32n), String(id & 0xffff_ffffn)]
  )
  let [rows] = yield* sql.batch([tryLock, sql.unsafe(FORBID_COMMIT)])
  if (rows.length === 0) rows = yield* Effect.andThen(terminate.unprepared, tryLock.unprepared)
  if (rows.length > 0) return firstValue(rows)
  return yield* unavailable("the SQL transaction of an earlier attempt is still running, or belongs to another role")
})

/** Allows a commit again. Returns the mistake by which the code has made the record impossible, if there is one. */
const afterCode = (sql: SqlClient, role: unknown): Effect.Effect<string | undefined, SqlError> =>
  sql.batch([sql.unsafe(PREPARE_FOR_RECORD, [role]), sql.unsafe(ALLOW_COMMIT)]).pipe(
    Effect.map(([rows]) =>
      firstValue(rows) === true ? "a statement must not make the library's transaction READ ONLY" : undefined
    ),
    Effect.catchIf((error) => sqlStateOf(error) === NO_SUCH_CURSOR, () => Effect.succeed(ENDED_BY_CODE))
  )

const toStoreError = (error: unknown): BackendError =>
  CONFLICTS.includes(sqlStateOf(error))
    ? backendError("Conflict", "the SQL transaction conflicts with another", { cause: error })
    : toBackendError(isBackendError(error) ? error : unwrapServerError(error), "read")

/** Whether the code has caused an error of the library's statements or of the COMMIT, such as a deferred constraint. */
const isCausedByCode = (error: unknown): boolean =>
  isBackendError(error) ? isCausedByTransaction(error) : !SERVER_FAULTS.test(sqlStateOf(error))

/** Fails with `InvalidArgument` unless `sql` is connected to the tenant's store. `subject` is what needs that. */
export const checkClient = (
  tenant: TenantRuntime,
  sql: SqlClient,
  subject: string,
  alternative: string
): Effect.Effect<void, BackendError> => {
  const mismatch = (problem: string) =>
    invalidArgumentError(
      `${subject} needs the store and the SqlClient in one PostgreSQL database, but ${problem}. For any other ` +
        `database, use ${alternative}`
    )
  if (internalsByBackend.get(tenant.backend) === undefined) {
    return Effect.fail(mismatch(`the store is ${tenant.backend.name}`))
  }
  if (!sql.onDialectOrElse({ pg: () => true, orElse: () => false })) {
    return Effect.fail(mismatch("the SqlClient is not for PostgreSQL"))
  }
  return Effect.catchCause(withTransaction(sql, runInUserTransaction(tenant, sql, Effect.void)), (cause) => {
    const error = toStoreError(Cause.squash(cause))
    return Effect.fail(error.reason._tag === "InvalidArgument" ? mismatch(error.reason.message) : error)
  })
}

interface SqlTransaction {
  readonly tenant: TenantRuntime
  readonly sql: SqlClient
  /** Is the same in every attempt to write one record, and selects the advisory lock (2). */
  readonly key: Uint8Array
  /** The time limit from the end of the code to the end of the COMMIT. */
  readonly commitMillis?: number
}

/**
 * Runs `code` and then `record` in one transaction, and commits it. A failure of the code, or one that it has caused,
 * rolls back and is returned. After a `BackendError`, only the record tells whether the transaction has committed.
 */
export const runSqlTransaction = <A, E, B>(
  options: SqlTransaction,
  code: Effect.Effect<A, E>,
  record: (value: A) => Effect.Effect<B, BackendError>,
  { hasSavepoints } = { hasSavepoints: false }
): Effect.Effect<Exit.Exit<B, E | SqlError | BackendError>, BackendError> =>
  Effect.suspend(() => {
    const { commitMillis = Infinity, sql } = options
    const codeEnded = Latch.makeUnsafe(false)
    let failure: Cause.Cause<E> | undefined
    const body = Effect.gen(function*() {
      const role = yield* beforeCode(options)
      const exit = yield* guardStatements(sql, hasSavepoints, code)
      yield* codeEnded.open
      // A failure is the application's only if the connection has survived, which these statements test.
      const mistake = yield* Effect.catchIf(
        afterCode(sql, role),
        (error) => Exit.isFailure(exit) && sqlStateOf(error) === ABORTED,
        () => Effect.undefined
      )
      const result: Exit.Exit<A, E> = mistake === undefined ? exit : Exit.die(new Error(mistake))
      if (Exit.isSuccess(result)) return yield* record(result.value)
      failure = result.cause
      return yield* Effect.failCause(failure)
    })
    const tooSlow = Effect.suspend(() => unavailable(`the SQL transaction did not commit within ${commitMillis} ms`))
    const commitTimeout = Effect.andThen(codeEnded.await, Effect.delay(tooSlow, commitMillis))
    return Effect.matchCauseEffect(Effect.raceFirst(withTransaction(sql, body), commitTimeout), {
      onSuccess: (value) => Effect.succeed(Exit.succeed(value)),
      onFailure: (cause) => {
        if (failure !== undefined) return Effect.succeed(Exit.failCause(failure))
        const error = Cause.squash(cause)
        if (sqlStateOf(error) === ABORTED) {
          return hasSavepoints
            ? Effect.succeed(Exit.die(abortedError(error)))
            : runSqlTransaction(options, code, record, { hasSavepoints: true })
        }
        return codeEnded.isOpen() && isCausedByCode(error)
          ? Effect.succeed(Exit.fail(error as SqlError | BackendError))
          : toStoreError(error)
      }
    })
  })
