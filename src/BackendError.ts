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
import type { YieldableError } from "effect/Cause"
import * as Schema from "effect/Schema"
import { tryOr } from "./internal/base/diagnostics/safeInspection.ts"

const TypeId = "~effect-dgen/BackendError"

/** The fields of every reason. `code` is the store's own error code, if any, and `cause` is the original error. */
const fields = {
  message: Schema.String,
  code: Schema.optionalKey(Schema.Union([Schema.String, Schema.Number])),
  cause: Schema.optionalKey(Schema.Defect())
}

/** What a reason says about the transaction that failed. */
interface Consequences {
  /** Whether running the transaction again can succeed. */
  readonly isRetryable: boolean
  /** Whether the transaction may have been applied despite the error. */
  readonly isMaybeCommitted: boolean
}

/** Creates the base class of a reason. Its `Consequences` are on the prototype, so they are never encoded. */
const reason = <Self>() => <Tag extends string>(tag: Tag, kind?: "retryable" | "maybeCommitted") => {
  const Base = Schema.TaggedError<Self, Consequences>(`effect-dgen/BackendError/${tag}`)(tag, fields)
  Object.defineProperties((Base as { readonly prototype: object }).prototype, {
    isRetryable: { value: kind === "retryable" },
    isMaybeCommitted: { value: kind === "maybeCommitted" }
  })
  return Base as Schema.Class<Self, Schema.TaggedStruct<Tag, typeof fields>, YieldableError & Consequences>
}

/**
 * Another transaction wrote a key that this transaction read. `transact` retries automatically, so applications see
 * this error only after the retry time limit has passed.
 *
 * @since 0.1.0
 * @category errors
 */
export class Conflict extends reason<Conflict>()("Conflict", "retryable") {}

/**
 * The transaction ran for more than 5 seconds, or its snapshot is no longer readable. `transact` retries automatically.
 *
 * @since 0.1.0
 * @category errors
 */
export class TransactionTooOld extends reason<TransactionTooOld>()("TransactionTooOld", "retryable") {}

/**
 * The store did not report whether the commit was applied, and the transaction could not find out. A later
 * transaction of the same tenant layer can check for its writes, because the commit cannot be applied after that one.
 *
 * @since 0.1.0
 * @category errors
 */
export class CommitUnknown extends reason<CommitUnknown>()("CommitUnknown", "maybeCommitted") {}

/**
 * The store is not responding. For example, the cluster is unreachable, the connection was lost, or another process has
 * held a lock for too long. With the `code` `"WorkStopped"`, the store is healthy, but the tenant is paused or the process's
 * clock is wrong.
 *
 * @since 0.1.0
 * @category errors
 */
export class Unavailable extends reason<Unavailable>()("Unavailable", "retryable") {}

/**
 * A key exceeds the limit of 10,000 bytes, of which 64 are reserved for the tenant's prefix, or a value exceeds the
 * limit of 100,000 bytes. `message` says which.
 *
 * @since 0.1.0
 * @category errors
 */
export class EntryTooLarge extends reason<EntryTooLarge>()("EntryTooLarge") {}

/**
 * The mutations and conflict ranges of a transaction exceed the limit of 10,000,000 bytes.
 *
 * @since 0.1.0
 * @category errors
 */
export class TransactionTooLarge extends reason<TransactionTooLarge>()("TransactionTooLarge") {}

/**
 * A transaction read a versionstamped key or value that it had written itself. The versionstamp is not known until the
 * commit.
 *
 * @since 0.1.0
 * @category errors
 */
export class AccessedUnreadable extends reason<AccessedUnreadable>()("AccessedUnreadable") {}

/**
 * An argument is invalid, such as an empty tenant path, a key element that the tuple encoding does not support, or a
 * value that is not a `Uint8Array`.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidArgument extends reason<InvalidArgument>()("InvalidArgument") {}

/**
 * The file or database was not created by this library, or no longer contains the store that the backend layer opened.
 * It was not modified.
 *
 * @since 0.1.0
 * @category errors
 */
export class ForeignDatabase extends reason<ForeignDatabase>()("ForeignDatabase") {}

/**
 * The store has an older or newer format version than this library uses, or a newer library is migrating it. It was not
 * modified.
 *
 * - SQLite and PostgreSQL report this when the backend layer is built, and FoundationDB when a tenant is opened.
 * - A running tenant layer that finds such a store stops, and all of its operations fail with this reason.
 *
 * @since 0.1.0
 * @category errors
 */
export class FormatMismatch extends reason<FormatMismatch>()("FormatMismatch") {}

/**
 * The store is not writable, for example because its file, directory or file system is read-only.
 *
 * @since 0.1.0
 * @category errors
 */
export class ReadOnly extends reason<ReadOnly>()("ReadOnly") {}

/**
 * The disk is full or the quota is exhausted. No part of the commit was written.
 *
 * @since 0.1.0
 * @category errors
 */
export class DiskFull extends reason<DiskFull>()("DiskFull") {}

/**
 * The store's file is damaged, has lost its latest commits, or was removed while it was open.
 *
 * @since 0.1.0
 * @category errors
 */
export class Corrupt extends reason<Corrupt>()("Corrupt") {}

/**
 * A client library or package that the backend requires is missing or too old.
 *
 * @since 0.1.0
 * @category errors
 */
export class ClientMissing extends reason<ClientMissing>()("ClientMissing") {}

/**
 * The backend was used after its scope was closed, or a tenant layer has stopped because its tenant was removed, or is
 * missing from a restored store. The `code` is `"TenantRemoved"` for a removed tenant.
 *
 * @since 0.1.0
 * @category errors
 */
export class Closed extends reason<Closed>()("Closed") {}

/**
 * The process has rejected a transaction, a read or a cast, because those that wait for the store take about a quarter
 * of its heap. The request had no effect, so it is safe to send again after a delay. `Tenant.transact` does not retry
 * it.
 *
 * Job handlers, activities, projections, actions and locked handlers never get this error. Code in a fiber of your own
 * can, even if it finishes a job from `accept` or an element of a `PersistedQueue`.
 *
 * @since 0.1.0
 * @category errors
 */
export class TooManyRequests extends reason<TooManyRequests>()("TooManyRequests") {}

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
  | EntryTooLarge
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
  | TooManyRequests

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
  EntryTooLarge,
  TransactionTooLarge,
  AccessedUnreadable,
  InvalidArgument,
  ForeignDatabase,
  FormatMismatch,
  ReadOnly,
  DiskFull,
  Corrupt,
  ClientMissing,
  Closed,
  TooManyRequests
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
