/**
 * Maps PostgreSQL errors and connection errors to `BackendError` reasons.
 *
 * The reason tells the retry loop whether it may run a transaction again. If a connection breaks after the COMMIT and
 * that were reported as a plain failure, the retry would apply the transaction twice. An _incarnation_ is a period
 * without a restart, a failover or a restore, and each query of a transaction names the one in which it began.
 *
 * 1. A statement error means that the commit was rolled back, unless it can also occur just after the procedure
 *    `commit` has ended its transaction. Such an error maps to `CommitUnknown`, and so does every error that the
 *    connection has not survived.
 * 2. An unrecognised error maps to `Unavailable`. Retrying it is safe, and the retry time limit bounds the retries.
 * 3. PostgreSQL translates the text and the severity of its errors under `lc_messages`, so neither decides a reason.
 */
import * as Effect from "effect/Effect"
import { TRANSACTION_LIMIT_MILLIS } from "../../../../Backend.ts"
import * as BackendError from "../../../../BackendError.ts"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { backendError, type ReasonTag, removedError } from "../../shared/errors.ts"

/** The kind of operation that failed. */
export type PostgresOperation = "connect" | "read" | "commit"

/** The connection is closed or in an unknown state. */
export class ConnectionLost extends Error {
  override readonly name = "ConnectionLost"
}

/** The connection ended after an error of the server, whose message and fields this error repeats. */
export const endedAfter = (error: Error): ConnectionLost => {
  const { code, routine, severity } = error as Error & Partial<Record<"code" | "routine" | "severity", string>>
  return Object.assign(new ConnectionLost(error.message, { cause: error }), { code, routine, severity })
}

interface ServerError {
  readonly code: string
}

export const toServerError = (cause: unknown): ServerError | undefined => {
  const { code, severity } = Object(cause) as { readonly code?: unknown; readonly severity?: unknown }
  const isSqlState = typeof code === "string" && /^[0-9A-Z]{5}$/.test(code)
  return isSqlState && typeof severity === "string" ? { code } : undefined
}

/** Returns whether the error leaves the connection unusable. */
export const isConnectionLost = (cause: unknown): boolean => {
  const serverError = toServerError(cause)
  if (serverError === undefined || cause instanceof ConnectionLost) return true
  // An operator's action (57P01 to 57P05), a connection exception (class 08), and a timeout of the transaction.
  return /^(?:57P|08|25P0[34])/.test(serverError.code)
}

/** An unknown schema, table, function, type or column. */
const MISSING_OBJECT_CODES = new Set(["3F000", "42P01", "42883", "42704", "42703"])

export const isMissingObject = (cause: unknown): boolean => MISSING_OBJECT_CODES.has(toServerError(cause)?.code ?? "")

/**
 * Returns whether an error of the driver's own query means that the connection may no longer lead to the incarnation
 * that the query named. 40001 comes from `verify_incarnation`, and 0A000 from a standby.
 */
export const isWrongServer = (cause: unknown): boolean =>
  isMissingObject(cause) || ["40001", "0A000"].includes(toServerError(cause)?.code ?? "")

/**
 * A cancellation or statement timeout, lack of memory, and an internal error can occur at any point of a statement.
 * The procedure `commit` raises 40003 for any error that follows its first COMMIT.
 */
const ASYNCHRONOUS_ERROR_CODES = new Set(["57014", "53200", "XX000", "40003"])

/** Returns whether a commit that failed with the error may have been applied. */
export const mayHaveCommitted = (cause: unknown): boolean =>
  isConnectionLost(cause) || ASYNCHRONOUS_ERROR_CODES.has(toServerError(cause)!.code)

const HINTS: Readonly<Record<string, string>> = {
  "25006": "the server or the role is read-only. Connect to the primary (after a failover, to the new primary). " +
    "On a managed service, also check the storage limit",
  "53100": "the server's disk is full. Free some space or raise the storage limit, and retry",
  "53300": "the server has no free connection slots. Lower maxConnections, or raise the connection limit of " +
    "the role, the server or the pooler",
  "55P03": "another session has locked a table of the store. Look for it in pg_locks",
  "28P01": "check the user name and password",
  "28000": "check the user name, the database, sslmode, and that the server's access rules allow this client's address",
  "3D000": "the database does not exist. Create it or correct its name",
  "42501": "the role lacks a privilege. It needs USAGE on the schema, ALL on its tables and sequence, and EXECUTE " +
    "on its functions. To create these objects, it needs CREATE on the database",
  "42P01": "a table of the store is missing. Restore the store, or wait for its restore",
  "42883": "a function of the store is missing. Restore the store, or wait for its restore",
  "42P07": "the schema already has a table with a name that the store needs. Choose another schema",
  "25001": "the connection did not use the requested isolation level"
}

/** Wrong credentials or privileges, a missing or clashing object, a syntax error and an invalid setting. */
const INVALID_ARGUMENT_CODE = /^(?:28P01|28000|3D000|42501|42P01|42P07|42703|42883|3F000|42601|22023)$/

const CHECK_CERTIFICATE =
  "give the certificate of the server's CA as ssl.ca or sslrootcert, and connect to a host name " +
  "that the server's certificate lists. RDS and Supabase offer their CA for download. If there is none, as for some " +
  "Heroku databases, sslmode=no-verify encrypts the connection without verifying the server"

const USE_TLS = "the server refuses this connection without TLS. Add sslmode=verify-full to the URL, or set " +
  "PGSSLMODE=verify-full"

const WRONG_PASSWORD = /^28P01 |^(?:28000|08P01|XX000) .*(?:authentication failed|\(auth_failed\)$)/

const TOO_MANY_CONNECTIONS =
  /^53300 |^(?:08P01|XX000) .*(?:(?:no more|too many) connections|connections exceeded|max client.* reached)/i

type Refusals = ReadonlyArray<readonly [pattern: RegExp, hint: string]>

/**
 * The errors of a connection attempt that only another configuration resolves, with their hints. Each pattern is matched
 * against the error's code and message, because `pg` gives its own errors no code, and a proxy uses one code for most of its
 * errors: 08P01 in PgBouncer, XX000 in Supabase's pooler, and XX000 or 28000 in Neon. PostgreSQL's own errors end with the
 * name of the function that raised them, in parentheses, which is not translated.
 */
const CONFIGURATION_ERRORS: Refusals = [
  [
    /^ERR_SSL_\w*ALERT_(?!INTERNAL)/,
    "the server refused the TLS handshake. Check ssl.cert, ssl.key and the TLS version"
  ],
  [/^(?:\w*CERT\w*|UNABLE_TO_VERIFY_LEAF_SIGNATURE|INVALID_(?:CA|PURPOSE)|HOSTNAME_MISMATCH) /, CHECK_CERTIFICATE],
  [/^ERR_O?SSL_/, "check the option ssl, and that the port is that of a PostgreSQL server"],
  [/does not support SSL/, "enable TLS on the server, or remove ssl and sslmode"],
  [/(?:SSL|TLS) (?:connection is )?required|requires TLS|only with SSL|connection is insecure/, USE_TLS],
  // The host "[local]" is a Unix socket, which has no TLS.
  [/^28000 (?!.*\[local\]).*(?:no encryption|SSL off)/, `${USE_TLS}. If the server has no TLS, check its access rules`],
  [/password must be a/, "the server requires a password. Set password, or add it to url"],
  [WRONG_PASSWORD, HINTS["28P01"]!],
  [
    /tenant.*user .*not found|no tenant identifier|invalid format for user/i,
    "Supabase's pooler needs the user name ROLE.PROJECT_REF and the project's own pooler host. Copy both from " +
    "the dashboard, and check that the project is not paused"
  ],
  [/^(?:08P01|XX000) .*(?:no such user|user not found|login rejected)|SASL: /i, HINTS["28P01"]!],
  [/no credentials for the role/, "check the user name, and give RDS Proxy a secret for this role"],
  [
    /endpoint .*(?:not specified|not (?:be )?found|disabled)/i,
    "copy the host name from the service's console, and check there that the endpoint is enabled"
  ],
  [/allow_list|not allowed to connect/, "add this client's address to the access rules in the service's console"],
  [/^08P01 no such database/, "the pooler does not know the database. Add it there or correct its name"],
  [
    /unsupported startup parameter|^(?:0A000 .*command-line options|42704|55P02)/,
    "check the parameter options (or PGOPTIONS)"
  ],
  [/^55000 /, "the database does not accept connections. Allow them or choose another database"],
  [
    /^42501 (?:permission denied for database|.*\(CheckMyDatabase\)$)/,
    "the role needs CONNECT on the database, and CREATE to create the store"
  ]
]

/** The errors of a connection attempt that can end while the configuration stays the same, whatever their code. */
const TEMPORARY_ERRORS: Refusals = [
  [TOO_MANY_CONNECTIONS, HINTS["53300"]!],
  [
    /exceeded .*(?:quota|limit)|check your quotas/i,
    "a limit of the service's plan is reached. Raise it, or wait for its reset"
  ],
  [/too many authentication/i, "look for a client with a wrong or outdated password, and wait for the block to end"],
  [
    /^(?:57P03|08000|XX000) |connect to compute node/,
    "the database may be starting or busy. If this lasts, check its status and its log. If it starts slowly, raise " +
    "connectTimeout"
  ],
  [/^ENETUNREACH .* \w+:\w*:/, "this network does not reach the IPv6 address. Use a host with IPv4, such as a pooler"]
]

const codeAndMessage = (cause: unknown): string => {
  const { code, routine } = Object(cause) as { readonly code?: unknown; readonly routine?: unknown }
  return `${String(code)} ${formatThrownMessage(cause)}${typeof routine === "string" ? ` (${routine})` : ""}`
}

/** Returns the reason and the hint for a known error of a connection attempt. */
const diagnoseRefusal = (cause: unknown) => {
  const find = (refusals: Refusals, tag: ReasonTag) => {
    const match = refusals.find(([pattern]) => pattern.test(codeAndMessage(cause)))
    return match && { tag, hint: match[1] }
  }
  return find(CONFIGURATION_ERRORS, "InvalidArgument") ?? find(TEMPORARY_ERRORS, "Unavailable")
}

const causeOf = (error: unknown): unknown => BackendError.isBackendError(error) ? error.reason.cause : error

/** Returns whether the server or the pooler refused a connection because a limit on their number is reached. */
export const isTooManyConnections = (error: unknown): boolean =>
  TOO_MANY_CONNECTIONS.test(codeAndMessage(causeOf(error)))

export const isWrongPassword = (error: unknown): boolean => WRONG_PASSWORD.test(codeAndMessage(causeOf(error)))

/** The SQLSTATE of a commit in a removed directory (`maintenance/removedPartitions.ts`). */
export const REMOVED_CODE = "DG001"

/** Converts any thrown value to a `BackendError`. */
export const toBackendError = (cause: unknown, operation: PostgresOperation): BackendError.BackendError => {
  if (BackendError.isBackendError(cause)) return cause
  const serverError = toServerError(cause)
  const text = formatThrownMessage(cause)
  if (operation === "commit" && mayHaveCommitted(cause)) {
    return backendError("CommitUnknown", `${text}: the commit may have been applied. Check before you retry it`, {
      cause
    })
  }
  const code = serverError?.code ?? ""
  const refusal = operation === "connect" ? diagnoseRefusal(cause) : undefined
  const hint = refusal?.hint ?? HINTS[code]
  let message = `PostgreSQL: ${text}`
  if (code !== "") message += ` (${code})`
  if (hint !== undefined) message += `: ${hint}`
  if (code === REMOVED_CODE) return removedError()
  if (code === "25006") return backendError("ReadOnly", message, { cause })
  if (code === "53100") return backendError("DiskFull", message, { cause })
  if (refusal !== undefined) return backendError(refusal.tag, message, { cause })
  if (INVALID_ARGUMENT_CODE.test(code)) return backendError("InvalidArgument", message, { cause })
  if (code === "XX001" || code === "XX002") return backendError("Corrupt", message, { cause })
  const advice = serverError === undefined ? "the address, the network and the server" : "the PostgreSQL server log"
  return backendError("Unavailable", hint === undefined ? `${message}: check ${advice}` : message, { cause })
}

/** Runs a query outside a transaction attempt. */
export const tryRead = <A>(run: () => Promise<A>): Effect.Effect<A, BackendError.BackendError> =>
  Effect.tryPromise({ try: run, catch: (cause) => toBackendError(cause, "read") })

/**
 * Converts the error of a query that named an incarnation. After a refusal, the retry runs on a new connection, whose
 * check finds the cause.
 */
export const toAttemptError = (cause: unknown, operation: PostgresOperation): BackendError.BackendError => {
  if (cause instanceof ConnectionLost) return toBackendError(cause, operation)
  if (isMissingObject(cause)) {
    return unavailable(
      `a part of the store is missing: ${formatThrownMessage(cause)}. Restore the store, or wait for its restore`,
      cause
    )
  }
  return isWrongServer(cause) ? incarnationEndedError() : toBackendError(cause, operation)
}

/** Creates a retryable error for an operation that had no effect. */
export const unavailable = (message: string, cause?: unknown): BackendError.BackendError =>
  backendError("Unavailable", message, { cause })

/** Creates the error for a transaction attempt that began in an earlier incarnation. */
export const incarnationEndedError = (): BackendError.BackendError =>
  unavailable("the PostgreSQL server or the store changed during the transaction, which was not applied. Retry it")

/** Creates the error for a transaction attempt that exceeded the time limit. */
export const transactionTimeoutError = (): BackendError.BackendError =>
  backendError(
    "TransactionTooOld",
    `the transaction exceeded its limit of ${TRANSACTION_LIMIT_MILLIS} ms. Retry it or make it shorter`
  )

/** Creates the error for a transaction attempt whose reads, including speculative reads, are out of date. */
export const conflictError = (): BackendError.BackendError =>
  backendError("Conflict", "another transaction changed a key that this transaction read. Retry it")

export const invalidArgumentError = (message: string): BackendError.BackendError =>
  backendError("InvalidArgument", message)

/** Throws the error for an invalid option. */
export const rejectOption = (problem: string): never => {
  throw invalidArgumentError(`PostgresBackend.layer: ${problem}`)
}

export const multipleDirectoriesError = (): BackendError.BackendError =>
  invalidArgumentError("the transaction reads keys from several directories. Use one transaction per directory")

export const readOnlyLayerError = (): BackendError.BackendError =>
  backendError("ReadOnly", "the store was opened only for reading. Connect to the primary, as a role that may write")
