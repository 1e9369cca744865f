/**
 * The interface between this library and a store.
 *
 * A backend is an ordered key-value store with optimistic transactions. All reads of a transaction see one snapshot. A
 * commit is rejected if another transaction has written a key that this transaction read, and a successful commit is
 * durable. A driver implements only snapshots, reads, commits with conflict ranges, and watches. `Transaction` and
 * `Tenant` implement the rest once for all stores: read-your-writes, size limits, the retry loop and idempotent
 * commits.
 *
 * Applications do not call a backend directly. They provide `SqliteBackend.layer`, `PostgresBackend.layer`,
 * `FoundationDbBackend.layer` or `MemoryBackend.layer`. A new driver must implement the contract that is documented on
 * each operation here. `effect-dgen/driver` has helpers for that, and the conformance tests.
 *
 * @stability unstable
 * @since 0.1.0
 */
import * as Context from "effect/Context"
import type * as Effect from "effect/Effect"
import type { BackendError } from "./BackendError.ts"

/**
 * Maximum size of a key in bytes, including `KEY_PREFIX_ALLOWANCE_BYTES` for the tenant's prefix. This is
 * FoundationDB's limit.
 *
 * @stability unstable
 * @since 0.1.0
 * @category limits
 */
export const KEY_LIMIT_BYTES = 10_000

/**
 * Number of bytes of every key that are reserved for the tenant's prefix. The actual prefix length varies between
 * stores, but the allowance is fixed. A key that fits in one store therefore fits in all.
 *
 * @stability unstable
 * @since 0.1.0
 * @category limits
 */
export const KEY_PREFIX_ALLOWANCE_BYTES = 64

/**
 * Maximum size of a value in bytes. This is FoundationDB's limit.
 *
 * @stability unstable
 * @since 0.1.0
 * @category limits
 */
export const VALUE_LIMIT_BYTES = 100_000

/**
 * Maximum size of a transaction in bytes. The size counts the keys and values of its mutations and both bounds of each
 * conflict range. This is FoundationDB's limit.
 *
 * @stability unstable
 * @since 0.1.0
 * @category limits
 */
export const TRANSACTION_LIMIT_BYTES = 10_000_000

/**
 * Maximum duration of a transaction in milliseconds, from its first read to its commit. This is FoundationDB's limit.
 *
 * @stability unstable
 * @since 0.1.0
 * @category limits
 */
export const TRANSACTION_LIMIT_MILLIS = 5_000

/**
 * A stored key and its value.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface KeyValue {
  readonly key: Uint8Array
  readonly value: Uint8Array
}

/**
 * The keys from `begin` (inclusive) to `end` (exclusive).
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface KeyRange {
  readonly begin: Uint8Array
  readonly end: Uint8Array
}

/**
 * One write of a commit. Mutations are applied in order.
 *
 * `add` is a little-endian addition that wraps on overflow. A missing value counts as zero, and the result has the
 * length of the operand.
 *
 * `versionstampedKey` and `versionstampedValue` replace the 10 bytes at `position` with the commit's versionstamp. The
 * versionstamp is an 8-byte commit version followed by 2 bytes that order the commits of one version, both big-endian.
 * It is greater than every earlier versionstamp and every earlier read version.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type Mutation =
  | { readonly op: "set"; readonly key: Uint8Array; readonly value: Uint8Array }
  | { readonly op: "clear"; readonly key: Uint8Array }
  | { readonly op: "clearRange"; readonly begin: Uint8Array; readonly end: Uint8Array }
  | { readonly op: "add"; readonly key: Uint8Array; readonly operand: Uint8Array }
  | {
    readonly op: "versionstampedKey"
    readonly key: Uint8Array
    readonly position: number
    readonly value: Uint8Array
  }
  | {
    readonly op: "versionstampedValue"
    readonly key: Uint8Array
    readonly value: Uint8Array
    readonly position: number
  }

/**
 * A watch that becomes active when its transaction commits. If the transaction does not commit, the watch is discarded.
 *
 * The driver's duties are:
 *
 * - Call `fire` once, when the key's value differs from the value that the transaction read or wrote. Spurious calls
 *   are allowed, but not for every commit to another key. A change may be missed only if the connection is lost.
 * - Call `fail` if it can no longer watch the key.
 * - Set `onCancel` to a function that releases its resources for the watch.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface WatchRequest {
  readonly key: Uint8Array
  readonly fire: () => void
  readonly fail: (error: BackendError) => void
  onCancel: (() => void) | undefined
  /**
   * The driver sets this to `true` if the watch cannot be lost unless the whole store fails. The library also polls a
   * watched key in case its watch is lost, and polls less often if the watch is reliable.
   */
  isReliable?: boolean
  /**
   * The driver sets this to `true` if its client registers the watch again after a lost connection. A poll of the key then
   * keeps the watch. Otherwise it replaces it.
   */
  survivesReconnects?: boolean
  /**
   * A hint that the watch serves a subscription, whose key is written without `CommitRequest.isAwaited`. While such
   * watches fire, a driver that coalesces its notifications should stop doing so. Default: `false`.
   */
  readonly isSubscription?: boolean | undefined
}

/**
 * The writes, conflict ranges and watches of a commit. `writeConflicts` covers all mutations except `versionstampedKey`
 * mutations, whose final keys only the driver knows. `readConflicts` can omit keys that the transaction read, and include
 * keys that it did not read. The properties of a request and of its ranges may be getters, so object spread does not
 * copy them.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface CommitRequest {
  readonly mutations: ReadonlyArray<Mutation>
  readonly readConflicts: ReadonlyArray<KeyRange>
  readonly writeConflicts: ReadonlyArray<KeyRange>
  readonly watches: ReadonlyArray<WatchRequest>
  /**
   * A hint that another process is likely to be watching a written key. A driver that coalesces its notifications to
   * other processes must not delay the notification of such a commit. Default: `false`.
   */
  readonly isAwaited?: boolean | undefined
  /**
   * A hint that a written key can have subscriptions (`WatchRequest.isSubscription`). A driver that would not learn of
   * those in other processes must treat the commit as awaited. Default: `false`.
   */
  readonly mayHaveSubscribers?: boolean | undefined
}

/**
 * An optional capability of networked drivers. When the library can predict the result of a read, the driver assumes
 * that result and validates it later, which saves a round trip.
 *
 * If an assumption is wrong, the transaction fails with `Conflict` at its first read from the store or at its commit,
 * even if it is read-only.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface SpeculativeReads {
  /**
   * Assumes that `range` is empty (`value` is `undefined`), or that the single key in `range` has `value`. Reads of
   * exactly that range then return the assumed result. Returns whether the driver accepted the assumption.
   */
  readonly assume: (range: KeyRange, value: Uint8Array | undefined) => boolean
}

/**
 * One transaction of a driver. Its snapshot is taken at the first read, or at the commit if it reads nothing.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface DriverTransaction {
  /** The version of the snapshot. It is a lower bound for the commit version of this transaction. */
  readonly readVersion: Effect.Effect<bigint, BackendError>
  readonly get: (key: Uint8Array) => Effect.Effect<Uint8Array | undefined, BackendError>
  /**
   * Reads the keys from `begin` (inclusive) to `end` (exclusive), which sort as unsigned bytes. It returns fewer than
   * `limit` rows only if the range has no more. `limit` can be `Infinity`.
   */
  readonly getRange: (
    begin: Uint8Array,
    end: Uint8Array,
    options: { readonly limit: number; readonly reverse: boolean }
  ) => Effect.Effect<ReadonlyArray<KeyValue>, BackendError>
  /**
   * Commits the transaction and returns the 10-byte versionstamp once the commit is durable.
   *
   * Some drivers make a commit's writes visible to later transactions of this process before the commit is durable.
   * Such a driver calls `onPreCommit` as soon as the writes are visible. The commit can still fail after that, and the
   * transactions that read its writes then fail too.
   *
   * A read-only commit never conflicts. It succeeds once everything that the transaction read is durable, which is
   * usually immediately.
   */
  readonly commit: (request: CommitRequest, onPreCommit: () => void) => Effect.Effect<Uint8Array, BackendError>
  /** Ends the transaction. The library calls it exactly once, whether or not the transaction committed. */
  readonly close: () => void
  /**
   * Called before the first read of a short transaction, such as a heartbeat, that must not wait for resources held by
   * other transactions. Absent if reads never wait for such resources.
   */
  readonly markUrgent?: (() => void) | undefined
  /** Absent if the driver does not support speculative reads. */
  readonly speculativeReads?: SpeculativeReads | undefined
}

/**
 * Opens and removes directories. A directory is a path of names that maps to a short, unique key prefix.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Directory {
  /**
   * Returns the key prefix of a path, and creates the directory if it does not exist. A prefix is never given to another
   * path, even after the store has lost commits, nor to a directory that is removed and created again.
   *
   * `expected` is the prefix that the path had before the store changed. If it is given, a missing directory is created
   * only if it gets that prefix again. Otherwise nothing is written, and the result is some other prefix.
   */
  readonly open: (path: ReadonlyArray<string>, expected?: Uint8Array) => Effect.Effect<Uint8Array, BackendError>
  /** Like `open`, but writes nothing, and returns `undefined` unless `open` has created the directory. */
  readonly find: (path: ReadonlyArray<string>) => Effect.Effect<Uint8Array | undefined, BackendError>
  /**
   * Removes a directory, its subdirectories and all their keys. Returns whether the directory existed. A later transaction
   * on their keys fails with `Closed`. `Driver.make` adds that check to any driver.
   */
  readonly remove: (path: ReadonlyArray<string>) => Effect.Effect<boolean, BackendError>
  /**
   * Returns whether a directory exists, without creating it. A driver may omit `exists` and `list`, but admin tools use
   * both, and `Tenant.makeMap` needs `list`.
   */
  readonly exists?: ((path: ReadonlyArray<string>) => Effect.Effect<boolean, BackendError>) | undefined
  /** Returns the names of a path's direct subdirectories. An empty path lists the top level. */
  readonly list?: ((path: ReadonlyArray<string>) => Effect.Effect<ReadonlyArray<string>, BackendError>) | undefined
}

/**
 * Delivers notifications within one process. A notification carries no data; it tells a waiter to read the store again.
 * Every `notify` calls all listeners that are registered for its key at that time.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Notifier {
  readonly notify: (key: string) => void
  /** Registers a listener and returns a function that removes it. */
  readonly listen: (key: string, listener: () => void) => () => void
}

/**
 * A driver's comparison of the system's clock with that of the store. While it has a `problem`, the process starts no work.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface ClockCheck {
  /** Describes the difference between the clocks, while it is too large. */
  readonly problem: string | undefined
  /** How far the system's clock is ahead while there is a problem, and otherwise 0. */
  readonly offsetMillis: number
  /** Returns an effect that compares the clocks again, if the system's has jumped. The driver's `begin` must wait for it. */
  readonly confirm: () => Effect.Effect<void, BackendError> | undefined
  /** Calls `listener` when a problem begins or ends, until the returned function is called. */
  readonly listen: (listener: () => void) => () => void
}

/**
 * Tells the library that the store may have lost commits, as after a restore or a failover to an asynchronous standby,
 * or that it is a different store. The library then drops everything that it remembers about the store.
 *
 * A driver that detects such a change starts a new epoch before it delivers any data of the changed store. From then
 * on:
 *
 * - A transaction that began in an earlier epoch fails with a retryable error, or with `CommitUnknown` if its commit
 *   may have been applied.
 * - All watches fire.
 * - Versions and versionstamps are greater than all earlier ones, including those of the lost commits.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Timeline {
  /** The number of changes that the driver has detected. */
  readonly epoch: number
  /**
   * Registers a listener that is called synchronously at the start of each new epoch, and returns a function that
   * removes it. The listener must not throw.
   */
  readonly listen: (listener: () => void) => () => void
}

/**
 * Something outside the library that keeps the store from reclaiming space.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface StoreProblem {
  readonly description: string
  readonly remedy: string
  /** For how many milliseconds the problem has existed, if the store knows. */
  readonly ageMillis: number | undefined
}

/**
 * An optional capability of drivers, for the admin tools. Neither operation belongs to a transaction, and both read a
 * bounded amount.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Inspection {
  /** Whether the store was opened only for reading. The dashboard then offers no repairs. */
  readonly isReadOnly: boolean
  /** Returns the bytes of the keys and values in each range. The size of a large range may be an estimate. */
  readonly sizes: (ranges: ReadonlyArray<KeyRange>) => Effect.Effect<ReadonlyArray<number>, BackendError>
  readonly problems: (olderThanMillis: number) => Effect.Effect<ReadonlyArray<StoreProblem>, BackendError>
}

/**
 * An optional capability of drivers whose watches fire on every write of a key, even on the clear of a key that does not
 * exist. The library then signals waiters by such a clear, which stores no row. Otherwise it increments a counter. Either
 * all backends that write or watch a store have this capability, or none has.
 *
 * `readVersion` is the version of a snapshot of the current epoch that has read in the directory of `key`. Both functions
 * may report a write that did not happen.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Signals {
  /** Arms a watch that fires on the first write of its key after `readVersion`. It cannot be lost. */
  readonly watch: (request: WatchRequest, readVersion: bigint) => void
  /** Returns whether `key` has been written after `readVersion`. */
  readonly wasWritten: (key: Uint8Array, readVersion: bigint) => Effect.Effect<boolean, BackendError>
}

/**
 * The service through which the library accesses a store.
 *
 * @stability unstable
 * @since 0.1.0
 * @category services
 */
export class Backend extends Context.Service<Backend, {
  /** The name of the store in errors, spans and metrics, such as `"sqlite"` or `"postgres"`. */
  readonly name: string
  /** 16 random bytes, generated when the layer is built. They identify the layer among all layers in all processes. */
  readonly processId: Uint8Array
  /**
   * Whether a commit can fail with `CommitUnknown` while the store remains usable. If so, `transact` writes commit
   * markers to make its retries idempotent.
   */
  readonly commitCanBeUnknown: boolean
  /** Whether every read is a round trip to another process. If so, the library reads ahead to save round trips. */
  readonly isRemote: boolean
  /**
   * Whether keys are spread over machines. If so, the library does not read ahead a key that many servers share, because
   * one machine would serve all those reads. Default: `false`.
   */
  readonly isSharded?: boolean | undefined
  /**
   * The maximum number of watches that can be armed at once, or absent if there is no limit. With a limit, subscriptions
   * share watches, and each commit that changes a state increments a counter for them. Either all backends of a store
   * have a limit, or none has.
   */
  readonly maxWatches?: number | undefined
  readonly signals?: Signals | undefined
  readonly begin: Effect.Effect<DriverTransaction, BackendError>
  readonly directory: Directory
  /**
   * Returns a number that changes when the driver learns of a commit to the directory with this prefix, or `undefined` if
   * it might not learn of one. It must not contact the store. The library does not poll a tenant whose number is unchanged.
   */
  readonly directoryVersion?: ((prefix: Uint8Array) => bigint | number | undefined) | undefined
  /** The in-process notifier, shared by all layers on the same store. */
  readonly notifier: Notifier
  /** An object that all layers of a process on the same store share, by which equal tenants are recognized. Default: `notifier`. */
  readonly storeIdentity?: object | undefined
  readonly timeline: Timeline
  /**
   * Ensures that all later commits have a versionstamp greater than `version`. It is used when data with versionstamps
   * is copied from another store, and is repeated after a retryable error. Absent if the store does not allow its versions to be set.
   */
  readonly advanceVersion?: ((version: bigint) => Effect.Effect<void, BackendError>) | undefined
  /**
   * Calls `listener` for each query that times out or loses its connection, even if its caller has stopped waiting, until
   * the returned function is called. `Tenant.ping` fails while that keeps happening. Without this member, the library counts
   * the attempts that fail with `Unavailable` or `CommitUnknown` and without a `code`.
   */
  readonly onLostQuery?: ((listener: (error: BackendError) => void) => () => void) | undefined
  readonly inspection?: Inspection | undefined
  /** Absent if the store has no clock of its own. */
  readonly clockCheck?: ClockCheck | undefined
}>()("effect-dgen/Backend") {}
