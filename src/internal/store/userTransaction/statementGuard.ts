/**
 * Watches the statements that application code runs in a SQL transaction of the library (`sqlTransaction.ts`). The
 * code's writes must commit together with the library's record that the code has run. After a `ROLLBACK` of the code,
 * for example, its next `INSERT` would commit without that record, and a retry would repeat it.
 *
 * Owner: the fiber of that transaction. The code's fibers may run statements concurrently.
 *
 * 1. The code never sees an error that calls for a new transaction, because it could catch it or report it as its own.
 *    The statement is interrupted instead, and the error replaces whatever the code returns.
 * 2. With savepoints, one statement runs at a time, and a statement that fails or is interrupted undoes only itself.
 * 3. A statement that would end the transaction is not sent, because the code's later statements would each commit on
 *    their own. Its first words show that, as `@effect/sql-pg` sends one statement per query. `sqlTransaction.ts`
 *    handles the rest.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Option from "effect/Option"
import * as Semaphore from "effect/Semaphore"
import type { SqlClient } from "effect/sql/SqlClient"
import type { Connection } from "effect/sql/SqlConnection"
import type { SqlError } from "effect/sql/SqlError"
import * as Stream from "effect/Stream"
import { replaceConnection } from "../../base/platform/effectInternals.ts"
import { ABORTED, CONFLICTS, sqlStateOf } from "./clientAdapter.ts"

/** The errors that application code must not see, because it could catch them. 53100 is a full disk. */
const NEEDS_NEW_TRANSACTION = new Set([ABORTED, ...CONFLICTS, "53100"])

/** Returns the first three words of a statement, without its comments, which can be nested, and without empty statements. */
const firstWords = (text: string): string => {
  const tokens = /\/\*|\*\/|--|\w+|[^\s;]|[\n\r]/g
  const words: Array<string> = []
  let depth = 0
  let isLineComment = false
  for (const [token] of text.matchAll(tokens)) {
    if (token === "\n" || token === "\r") isLineComment = false
    else if (isLineComment) continue
    else if (token === "/*") depth++
    else if (depth > 0) depth -= token === "*/" ? 1 : 0
    else if (token === "--") isLineComment = true
    else if (words.push(token) === 3) break
  }
  return words.join(" ")
}

const ENDS_TRANSACTION = /^(?:COMMIT|END|ABORT|PREPARE TRANSACTION|ROLLBACK(?! (?:\w+ )?TO\b))\b/i

/** A savepoint around one of these statements would release the code's own savepoint, or be released by it. */
const USES_SAVEPOINT = /^(?:SAVEPOINT|RELEASE|ROLLBACK)\b/i

const refusal = () => new Error("a statement must not end the library's transaction. Fail the effect to roll back")

const METHODS = [
  "execute",
  "executeRaw",
  "executeValues",
  "executeValuesUnprepared",
  "executeUnprepared",
  "executeBatch"
]

type Statement = Effect.Effect<unknown, SqlError>
type Method = (query: string | ReadonlyArray<readonly [text: string]>, ...args: Array<unknown>) => Statement

/** Runs statements one at a time in savepoints, so that one that fails or is interrupted undoes only itself. */
const makeSavepoints = (connection: Connection) => {
  const mutex = Semaphore.makeUnsafe(1)
  const control = (verb: string) => connection.executeUnprepared(`${verb} effect_dgen_statement`, [], undefined)
  const release = (_: unknown, exit: Exit.Exit<unknown, SqlError>) =>
    Effect.andThen(Exit.isSuccess(exit) ? Effect.void : control("ROLLBACK TO"), control("RELEASE"))
  return (statement: Statement, isBare: boolean): Statement =>
    mutex.withPermit(isBare ? statement : Effect.acquireUseRelease(control("SAVEPOINT"), () => statement, release))
}

/** Runs `code` in the transaction that is open on `sql`, and returns its exit. Fails if a new transaction is needed. */
export const guardStatements = Effect.fnUntraced(function*<A, E>(
  sql: SqlClient,
  hasSavepoints: boolean,
  code: Effect.Effect<A, E>
): Effect.fn.Return<Exit.Exit<A, E>, SqlError> {
  const transaction = Option.getOrThrow(yield* Effect.serviceOption(sql.transactionService))
  const [connection] = transaction
  const isolate = hasSavepoints ? makeSavepoints(connection) : (statement: Statement) => statement
  let problem: SqlError | undefined
  const guard = (method: Method): Method => (query, ...args) => {
    const starts = typeof query === "string" ? [firstWords(query)] : query.map(([text]) => firstWords(text))
    if (starts.some((words) => ENDS_TRANSACTION.test(words))) return Effect.die(refusal())
    return Effect.catchIf(
      isolate(method.call(connection, query, ...args), starts.some((words) => USES_SAVEPOINT.test(words))),
      (error) => NEEDS_NEW_TRANSACTION.has(sqlStateOf(error)),
      (error) => {
        problem ??= error
        return Effect.interrupt
      }
    )
  }
  const methods = connection as unknown as Record<string, Method | undefined>
  const guarded: Connection = Object.create(connection)
  for (const name of METHODS) Object.assign(guarded, { [name]: methods[name] && guard(methods[name]) })
  const executeStream: Connection["executeStream"] = (text, ...args) =>
    ENDS_TRANSACTION.test(firstWords(text)) ? Stream.die(refusal()) : connection.executeStream(text, ...args)
  replaceConnection(transaction, Object.assign(guarded, { executeStream }))
  const exit = yield* Effect.exit(code)
  replaceConnection(transaction, connection)
  return problem === undefined ? exit : yield* problem
})
