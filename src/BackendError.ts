/**
 * The error type of all stores. A `BackendError` has a `reason` that identifies the failure. `isRetryable` is true if
 * running the transaction again can succeed, and `isMaybeCommitted` is true if the transaction may have been applied
 * despite the error.
 *
 * `Tenant.transact` retries retryable errors automatically, so an error that reaches the application is final for that
 * call. The `message` of each reason says what to do. To handle a single reason, use
 * `Effect.catchReason("BackendError", ...)`.
 *
 * @since 0.1.0
 */
import * as Schema from "effect/Schema"
import { tryOr } from "./internal/diagnostics/formatValue.ts"

const TypeId = "~effect-dgen/BackendError"

/** The fields of every reason. `code` is the store's own error code, if any, and `cause` is the original error. */
const fields = {
  message: Schema.String,
  code: Schema.optionalKey(Schema.Union([Schema.String, Schema.Number])),
  cause: Schema.optionalKey(Schema.Defect())
}

/**
 * Another transaction wrote a key that this transaction read. `transact` retries automatically, so applications see
 * this error only after the retry time limit has passed.
 *
 * @since 0.1.0
 * @category errors
 */
export class Conflict extends Schema.TaggedError<Conflict>("effect-dgen/BackendError/Conflict")("Conflict", fields) {
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return true
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The transaction ran for more than 5 seconds, or its snapshot is no longer readable. `transact` retries automatically.
 *
 * @since 0.1.0
 * @category errors
 */
export class TransactionTooOld
  extends Schema.TaggedError<TransactionTooOld>("effect-dgen/BackendError/TransactionTooOld")(
    "TransactionTooOld",
    fields
  )
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return true
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The store did not report whether the commit was applied, and the outcome can no longer be determined.
 *
 * @since 0.1.0
 * @category errors
 */
export class CommitUnknown
  extends Schema.TaggedError<CommitUnknown>("effect-dgen/BackendError/CommitUnknown")("CommitUnknown", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return true
  }
}

/**
 * The store is not responding. For example, the cluster is unreachable, the connection was lost, or another process has
 * held a lock for too long.
 *
 * @since 0.1.0
 * @category errors
 */
export class Unavailable
  extends Schema.TaggedError<Unavailable>("effect-dgen/BackendError/Unavailable")("Unavailable", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return true
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * A key exceeds the limit of 10,000 bytes, of which 64 are reserved for the tenant's prefix.
 *
 * @since 0.1.0
 * @category errors
 */
export class KeyTooLarge
  extends Schema.TaggedError<KeyTooLarge>("effect-dgen/BackendError/KeyTooLarge")("KeyTooLarge", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * A value exceeds the limit of 100,000 bytes.
 *
 * @since 0.1.0
 * @category errors
 */
export class ValueTooLarge
  extends Schema.TaggedError<ValueTooLarge>("effect-dgen/BackendError/ValueTooLarge")("ValueTooLarge", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The mutations and conflict ranges of a transaction exceed the limit of 10,000,000 bytes.
 *
 * @since 0.1.0
 * @category errors
 */
export class TransactionTooLarge
  extends Schema.TaggedError<TransactionTooLarge>("effect-dgen/BackendError/TransactionTooLarge")(
    "TransactionTooLarge",
    fields
  )
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * A transaction read a versionstamped key or value that it had written itself. The versionstamp is not known until the
 * commit.
 *
 * @since 0.1.0
 * @category errors
 */
export class AccessedUnreadable
  extends Schema.TaggedError<AccessedUnreadable>("effect-dgen/BackendError/AccessedUnreadable")(
    "AccessedUnreadable",
    fields
  )
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * An argument is invalid, such as an empty tenant path, a key element that the tuple encoding does not support, or a
 * value that is not a `Uint8Array`.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidArgument
  extends Schema.TaggedError<InvalidArgument>("effect-dgen/BackendError/InvalidArgument")("InvalidArgument", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The file or database was not created by this library, or no longer contains the store that the backend layer opened.
 * It was not modified.
 *
 * @since 0.1.0
 * @category errors
 */
export class ForeignDatabase
  extends Schema.TaggedError<ForeignDatabase>("effect-dgen/BackendError/ForeignDatabase")("ForeignDatabase", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The store has an older or newer format version than this library uses. It was not modified. SQLite and PostgreSQL
 * report this when the backend layer is built, and FoundationDB when a tenant is opened. They also report it if
 * such a store replaces the one that is open.
 *
 * @since 0.1.0
 * @category errors
 */
export class FormatMismatch
  extends Schema.TaggedError<FormatMismatch>("effect-dgen/BackendError/FormatMismatch")("FormatMismatch", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The store is not writable, for example because its file, directory or file system is read-only.
 *
 * @since 0.1.0
 * @category errors
 */
export class ReadOnly extends Schema.TaggedError<ReadOnly>("effect-dgen/BackendError/ReadOnly")("ReadOnly", fields) {
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The disk is full or the quota is exhausted. No part of the commit was written.
 *
 * @since 0.1.0
 * @category errors
 */
export class DiskFull extends Schema.TaggedError<DiskFull>("effect-dgen/BackendError/DiskFull")("DiskFull", fields) {
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The store's file is damaged, has lost its latest commits, or was removed while it was open.
 *
 * @since 0.1.0
 * @category errors
 */
export class Corrupt extends Schema.TaggedError<Corrupt>("effect-dgen/BackendError/Corrupt")("Corrupt", fields) {
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * A client library or package that the backend requires is missing or too old.
 *
 * @since 0.1.0
 * @category errors
 */
export class ClientMissing
  extends Schema.TaggedError<ClientMissing>("effect-dgen/BackendError/ClientMissing")("ClientMissing", fields)
{
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The backend was used after its scope was closed, or a tenant layer has stopped because a restored store no longer
 * contains its tenant.
 *
 * @since 0.1.0
 * @category errors
 */
export class Closed extends Schema.TaggedError<Closed>("effect-dgen/BackendError/Closed")("Closed", fields) {
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return false
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return false
  }
}

/**
 * The union of all reasons for a `BackendError`.
 *
 * @since 0.1.0
 * @category models
 */
export type Reason =
  | Conflict
  | TransactionTooOld
  | CommitUnknown
  | Unavailable
  | KeyTooLarge
  | ValueTooLarge
  | TransactionTooLarge
  | AccessedUnreadable
  | InvalidArgument
  | ForeignDatabase
  | FormatMismatch
  | ReadOnly
  | DiskFull
  | Corrupt
  | ClientMissing
  | Closed

/**
 * The schema of `Reason`.
 *
 * @since 0.1.0
 * @category models
 */
export const Reason: Schema.Codec<Reason, unknown> = Schema.Union([
  Conflict,
  TransactionTooOld,
  CommitUnknown,
  Unavailable,
  KeyTooLarge,
  ValueTooLarge,
  TransactionTooLarge,
  AccessedUnreadable,
  InvalidArgument,
  ForeignDatabase,
  FormatMismatch,
  ReadOnly,
  DiskFull,
  Corrupt,
  ClientMissing,
  Closed
]) as any

/**
 * A store operation failed. `reason` identifies the failure, and `message` contains the reason's tag and message.
 *
 * @since 0.1.0
 * @category errors
 */
export class BackendError extends Schema.TaggedError<BackendError>("effect-dgen/BackendError")("BackendError", {
  reason: Reason
}) {
  readonly [TypeId] = TypeId
  override get message(): string {
    return `${this.reason._tag}: ${this.reason.message}`
  }
  /** Whether running the transaction again can succeed. */
  get isRetryable(): boolean {
    return this.reason.isRetryable
  }
  /** Whether the transaction may have been applied despite the error. */
  get isMaybeCommitted(): boolean {
    return this.reason.isMaybeCommitted
  }
}

/**
 * Returns whether a value is a `BackendError`.
 *
 * **Example** (Catching one reason by its tag)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { BackendError, SqliteBackend, Tenant, Transaction } from "effect-dgen"
 *
 * // SqliteBackend rejects ":memory:" with the reason InvalidArgument.
 * const program = Tenant.transact(Transaction.get(["k"])).pipe(
 *   Effect.provide(Tenant.layer(["docs"]).pipe(Layer.provide(SqliteBackend.layer({ filename: ":memory:" })))),
 *   Effect.catchReason("BackendError", "InvalidArgument", (reason) => Effect.succeed(reason._tag))
 * )
 *
 * await Effect.runPromise(program)
 * // => "InvalidArgument"
 * BackendError.isBackendError(new Error("unrelated"))
 * // => false
 * ```
 *
 * @since 0.1.0
 * @category guards
 */
export const isBackendError = (u: unknown): u is BackendError =>
  typeof u === "object" && u !== null && tryOr(() => (u as any)[TypeId] === TypeId, false)
