/**
 * In-process optimistic transactions on top of a base store that has only the current value of each key.
 * `MemoryBackend` and `SqliteBackend` share this module.
 *
 * Owner: one instance per store, used by all fibers of the process. Every method is synchronous, so no locks are
 * needed. `BaseStore` contains the applied commits. `#versionStore` contains the pending writes and the old values that
 * active transactions may read. `#conflictLog` contains the commits that active transactions may conflict with.
 *
 * 1. A commit is checked for conflicts immediately. It is rejected if a commit after its snapshot wrote to one of its
 *    read conflict ranges. Otherwise it is pre-committed: later transactions see its writes, although they are not
 *    durable yet.
 * 2. A transaction reads from its snapshot, regardless of later commits.
 * 3. A pre-committed transaction is acknowledged when it is durable, or it fails. A read-only transaction is
 *    acknowledged when its snapshot is durable. If pending commits are dropped, every transaction that could have read
 *    them becomes stale, and its next operation fails with `TransactionTooOld`.
 * 4. Even when other processes write to the base store, a transaction sees only one state of it, and never a state from
 *    before the transaction began. A check for external commits runs before the first read, and again after any read
 *    that may have seen a newer state (`BaseStore.hasUnconfirmedReads`). If the check finds an external commit, all
 *    transactions that have already read become stale.
 * 5. A large range is cleared as a whole, without reading or retaining its rows. Older snapshots therefore cannot be
 *    served: a read in that range fails with `TransactionTooOld` if its transaction began before the clear was durable.
 * 6. A transaction expires `TRANSACTION_LIMIT_MILLIS` after its first read. Old values and commits are retained only
 *    while an active transaction may need them.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import {
  type CommitRequest,
  type DriverTransaction,
  type KeyValue,
  TRANSACTION_LIMIT_MILLIS
} from "../../../Backend.ts"
import { BackendError, Closed, Conflict, type Reason } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { suspendEager } from "../../runtime/eager.ts"
import { LinkedList, type ListNode } from "../../runtime/linkedList.ts"
import { trackStackDepth } from "../../runtime/stackDepth.ts"
import type { ChangeSummary } from "./changeSummary.ts"
import { ConflictLog, toStringRange } from "./conflictLog.ts"
import {
  containsKey,
  type ObservedRange,
  type OptionalValue,
  type PendingCommit,
  type ResolvedWrites,
  resolveMutations,
  scannedRange,
  type StringRange,
  toVersionstamp
} from "./pendingCommit.ts"
import { type CurrentReader, tooOldError, VersionStore } from "./versionStore.ts"
import { fireWatch, WatchRegistry } from "./watches.ts"

/** The underlying storage. Its reads are synchronous and may throw `BackendError` or `BaseStoreBusy`. */
export interface BaseStore extends CurrentReader {
  /**
   * Returns whether a read since the last `checkExternal` is unconfirmed: it may have seen an external commit that
   * earlier reads did not see.
   */
  readonly hasUnconfirmedReads: () => boolean
  /** Returns the external changes since the last call, or `undefined` if there were none. */
  readonly checkExternal: () => ExternalChanges | undefined
  /** Returns an effect that waits until `version` is durable, or `undefined` if it already is. */
  readonly awaitDurable: (version: number) => Effect.Effect<void, BackendError> | undefined
}

/** The changes that other processes made to the base store. */
export interface ExternalChanges {
  readonly version: number
  /** `undefined` if the changes are unknown, in which case any key may have changed. */
  readonly changes: ChangeSummary | undefined
}

/** Thrown when the base store is temporarily unreadable. The caller runs `wait` and retries. */
export class BaseStoreBusy {
  readonly error: BackendError
  readonly wait: Effect.Effect<void>
  constructor(error: BackendError, wait: Effect.Effect<void>) {
    this.error = error
    this.wait = wait
  }
}

/** Maximum number of retries before the error of a busy base store is returned. */
const MAX_BUSY_RETRIES = 50

/**
 * Maximum number of times that a transaction's first read is tried. The read is repeated if another process commits
 * while it runs.
 */
const MAX_FIRST_READ_ATTEMPTS = 10

/** One backend layer's access to a store. */
export interface StoreSession {
  readonly begin: Effect.Effect<DriverTransaction, BackendError>
  readonly close: () => void
}

const error = (reason: Reason) => new BackendError({ reason })

/** Returns the error for operations on a closed store. */
export const closedError = (): BackendError =>
  error(new Closed({ message: "the store is closed because its scope has ended" }))

/** The store's record of an open transaction. */
class ActiveTransaction {
  readVersion: number | undefined
  startedMillis = 0
  stale = false
  /** The transaction's node in `#readers`. */
  readerNode: ListNode<ActiveTransaction> | undefined
  readonly observed: Array<ObservedRange> = []
  readonly clock: Clock.Clock
  constructor(clock: Clock.Clock) {
    this.clock = clock
  }

  get isExpired(): boolean {
    return this.readVersion !== undefined &&
      this.clock.currentTimeMillisUnsafe() - this.startedMillis > TRANSACTION_LIMIT_MILLIS
  }
}

export class OptimisticStore {
  /** The version of the latest pre-committed transaction. */
  version: number
  readonly #base: BaseStore
  readonly #versionStore: VersionStore
  readonly #conflictLog = new ConflictLog()
  /** The transactions that have a snapshot, oldest first. */
  readonly #readers = new LinkedList<ActiveTransaction>()
  readonly #watches: WatchRegistry
  readonly #shared: boolean
  readonly #onPreCommit: (commit: PendingCommit) => void
  #sessions = 0
  closed = false

  constructor(options: {
    readonly base: BaseStore
    readonly version: number
    /** Whether other processes write to the base store. If so, read results are recorded for revalidation. */
    readonly shared: boolean
    /** Receives each pending commit, and must call its `done` when the commit is durable or has failed. */
    readonly onPreCommit: (commit: PendingCommit) => void
    /** Called with true when the first watch is added, and with false when the last one is removed. */
    readonly onWatchingChange?: (hasWatches: boolean) => void
  }) {
    this.#base = options.base
    this.version = options.version
    this.#versionStore = new VersionStore(options.base, options.version)
    this.#shared = options.shared
    this.#onPreCommit = options.onPreCommit
    this.#watches = new WatchRegistry(
      (key) => this.#versionStore.get(key, this.version),
      options.onWatchingChange ?? (() => {})
    )
  }

  /** Number of old values and commits retained for active transactions. */
  get retainedCount(): number {
    return this.#versionStore.retainedCount + this.#conflictLog.size
  }

  /**
   * Opens a session for one backend layer. A closed session cannot begin transactions. Closing the last session fails
   * all watches.
   */
  open(): StoreSession {
    let open = true
    this.#sessions++
    return {
      begin: this.#begin(() => open),
      close: () => {
        if (!open) return
        open = false
        if (--this.#sessions === 0) this.#watches.failAll(closedError())
      }
    }
  }

  #begin(isOpen: () => boolean): Effect.Effect<DriverTransaction, BackendError> {
    return Clock.clockWith((clock) => {
      if (this.closed || !isOpen()) return Effect.fail(closedError())
      const transaction = new ActiveTransaction(clock)
      const runRead = <A>(read: (version: number) => A) =>
        retryBusy(() => Effect.succeed(this.#read(transaction, read)))
      return Effect.succeed<DriverTransaction>({
        readVersion: runRead((version) => BigInt(version)),
        get: (key) =>
          runRead((version) => {
            const keyString = Bytes.toLatin1(key)
            const value = this.#versionStore.get(keyString, version)
            if (this.#shared) {
              transaction.observed.push({
                begin: keyString,
                end: `${keyString}\0`,
                rows: value === undefined ? [] : [[keyString, value]]
              })
            }
            return value
          }),
        getRange: (begin, end, { limit, reverse }) =>
          runRead((version) => {
            const range = { begin: Bytes.toLatin1(begin), end: Bytes.toLatin1(end) }
            const rows = this.#versionStore.range(range.begin, range.end, limit, reverse, version)
            if (this.#shared) transaction.observed.push({ ...scannedRange(range, rows, limit, reverse), rows })
            return rows.map(([key, value]): KeyValue => ({ key: Bytes.intern(Bytes.fromLatin1(key), key), value }))
          }),
        commit: (request, onPreCommitted) => retryBusy(() => this.#commit(transaction, request, onPreCommitted)),
        close: () => {
          if (this.#readers.remove(transaction.readerNode)) this.#trim()
        }
      })
    })
  }

  /**
   * Saves the old values that active transactions may read (invariant 2). Must be called before pending writes are
   * applied.
   */
  retainOldVersions(): void {
    const oldest = this.#oldestReadVersion()
    if (oldest < this.version) this.#versionStore.retainOldVersions(oldest)
  }

  /** Records that all pending writes have been applied to the base store. */
  markApplied(): void {
    this.#versionStore.markApplied(this.version)
    this.#trim()
  }

  /**
   * Discards the pending writes (invariant 3) and handles any external changes. Called when the backend failed to write
   * the pending commits, or wrote them with new versions after revalidation.
   */
  reset({ changes, version }: ExternalChanges): void {
    const dropped = this.#versionStore.dropPending()
    this.version = Math.max(this.version, version)
    this.#versionStore.appliedVersion = this.version
    this.#expireReaders()
    this.#watches.recheck(dropped)
    this.#recheck(changes)
  }

  /**
   * Ensures that later commits get versions greater than `version`. The change becomes durable with the next commit.
   */
  advance(version: number): void {
    this.version = Math.max(this.version, version)
  }

  // --- reads ---

  #read<A>(transaction: ActiveTransaction, read: (version: number) => A): A {
    for (let attempts = 0; attempts < MAX_FIRST_READ_ATTEMPTS; attempts++) {
      this.#assertActive(transaction)
      const isFirst = transaction.readVersion === undefined
      const externalBefore = isFirst ? this.#base.checkExternal() : undefined
      if (externalBefore !== undefined) this.#handleExternal(externalBefore)
      const version = transaction.readVersion ?? this.version
      const value = read(version)
      const external = this.#base.hasUnconfirmedReads() ? this.#base.checkExternal() : undefined
      if (external === undefined) {
        if (isFirst) this.#start(transaction, version)
        return value
      }
      this.#handleExternal(external)
      transaction.observed.length = 0
    }
    throw tooOldError("was repeatedly invalidated by commits of other processes")
  }

  #start(transaction: ActiveTransaction, version: number): void {
    transaction.readVersion = version
    transaction.startedMillis = transaction.clock.currentTimeMillisUnsafe()
    transaction.readerNode = this.#readers.append(transaction)
  }

  #assertActive(transaction: ActiveTransaction): void {
    if (this.closed) throw closedError()
    if (transaction.isExpired) throw tooOldError(`took longer than ${TRANSACTION_LIMIT_MILLIS} ms`)
    if (transaction.stale) throw tooOldError("read a snapshot that is no longer valid")
  }

  /** Checks for external commits and updates the watches. Returns true if it found any or if the check failed. */
  pollExternal(): boolean {
    let external: ExternalChanges | undefined
    try {
      external = this.#base.checkExternal()
    } catch {
      // The changes are unknown, so re-read all watched keys. If a key cannot be read, its watch fires, and the woken
      // fiber gets the error from its own read.
      this.#watches.recheckAll()
      return true
    }
    if (external !== undefined) this.#handleExternal(external)
    return external !== undefined
  }

  /**
   * Marks all current readers stale after an external commit (invariant 4). Pending commits stay pending, because the
   * backend revalidates their reads before it writes them.
   */
  #handleExternal({ changes, version }: ExternalChanges): void {
    this.version = Math.max(this.version, version)
    if (this.#versionStore.isApplied) this.#versionStore.appliedVersion = this.version
    this.#expireReaders()
    this.#recheck(changes)
  }

  #recheck(changes: ChangeSummary | undefined): void {
    if (changes === undefined) this.#watches.recheckAll()
    else this.#watches.recheck(changes)
  }

  #expireReaders(): void {
    for (const transaction of this.#readers.values) this.#expire(transaction)
    this.#trim()
  }

  #expire(transaction: ActiveTransaction): void {
    transaction.stale = true
    this.#readers.remove(transaction.readerNode)
  }

  // --- commits ---

  #commit(
    transaction: ActiveTransaction,
    request: CommitRequest,
    onPreCommitted: () => void
  ): Effect.Effect<Uint8Array, BackendError> {
    this.#assertActive(transaction)
    const version = transaction.readVersion ?? this.version
    if (request.mutations.length === 0) return this.#commitReadOnly(transaction, request, version)
    const reads = request.readConflicts.map(toStringRange)
    if (this.#conflictLog.conflicts(reads, version)) {
      throw error(
        new Conflict({ message: "another transaction changed a key that this transaction read. Retry the transaction" })
      )
    }
    return this.#commitWrite(transaction, request, reads, onPreCommitted)
  }

  /** Completes a read-only transaction once its snapshot is durable (invariant 3). */
  #commitReadOnly(
    transaction: ActiveTransaction,
    request: CommitRequest,
    version: number
  ): Effect.Effect<Uint8Array, BackendError> {
    this.#armWatches(request, this.#readWatchedValues(request, version))
    this.#readers.remove(transaction.readerNode)
    if (version <= this.#versionStore.appliedVersion) {
      this.#trim()
      const durable = this.#base.awaitDurable(version)
      return durable === undefined
        ? Effect.succeed(toVersionstamp(version))
        : Effect.as(durable, toVersionstamp(version))
    }
    const observed = transaction.observed
    return this.#submit(
      { version, request, writes: new Map(), clears: [], reads: observed, observed, isReadOnly: true },
      () => {}
    )
  }

  #commitWrite(
    transaction: ActiveTransaction,
    request: CommitRequest,
    reads: ReadonlyArray<StringRange>,
    onPreCommitted: () => void
  ): Effect.Effect<Uint8Array, BackendError> {
    const version = this.version + 1
    const readLatest = (key: string) => this.#versionStore.get(key, this.version)
    const writeSet = resolveMutations(
      request,
      version,
      readLatest,
      (begin, end, limit) => this.#versionStore.range(begin, end, limit, false, this.version)
    )
    const expected = this.#readWatchedValues(request, transaction.readVersion ?? this.version)
    // Nothing below throws, so the pre-commit is atomic.
    this.version = version
    this.#versionStore.addPending(version, writeSet)
    this.#readers.remove(transaction.readerNode)
    // Only current readers can conflict with this commit, because later transactions see its writes.
    if (this.#readers.first !== undefined) this.#conflictLog.add(version, request, writeSet.writes)
    this.#armWatches(request, expected, writeSet)
    const { clears, writes } = writeSet
    return this.#submit(
      { version, request, writes, clears, reads, observed: transaction.observed, isReadOnly: false },
      onPreCommitted
    )
  }

  /** Passes a pending commit to the backend, and waits until it is durable or has failed. */
  #submit(fields: Omit<PendingCommit, "done">, onPreCommitted: () => void): Effect.Effect<Uint8Array, BackendError> {
    let exit: Effect.Effect<Uint8Array, BackendError> | undefined
    let resume: ((effect: Effect.Effect<Uint8Array, BackendError>) => void) | undefined
    const commit: PendingCommit = {
      version: fields.version,
      request: fields.request,
      writes: fields.writes,
      clears: fields.clears,
      reads: fields.reads,
      observed: fields.observed,
      isReadOnly: fields.isReadOnly,
      done: (failure) => {
        // A failed transaction's watches are cancelled.
        if (failure !== undefined) { for (const watch of fields.request.watches) watch.onCancel?.() }
        exit = failure === undefined ? Effect.succeed(toVersionstamp(commit.version)) : Effect.fail(failure)
        resume?.(exit)
      }
    }
    this.#onPreCommit(commit)
    // The callbacks below run synchronously and may commit other transactions. This commit was passed to the backend
    // first, so that the backend receives commits in version order.
    onPreCommitted()
    trackStackDepth(() => {
      for (const range of fields.clears) this.#watches.notifyClear(range, fields.writes)
      this.#watches.notifyWrites(fields.writes)
    })
    return exit ?? Effect.callback((register) => {
      if (exit === undefined) resume = register
      else register(exit)
    })
  }

  // --- watches ---

  #readWatchedValues(request: CommitRequest, version: number): ReadonlyArray<OptionalValue> {
    return request.watches.map((watch) => this.#versionStore.get(Bytes.toLatin1(watch.key), version))
  }

  /** Arms the watches of a commit, each with the value that the transaction read or wrote. */
  #armWatches(request: CommitRequest, expected: ReadonlyArray<OptionalValue>, writeSet?: ResolvedWrites): void {
    if (request.watches.length === 0) return
    request.watches.forEach((watch, index) => {
      const key = Bytes.toLatin1(watch.key)
      const isCleared = writeSet?.clears.some((range) => containsKey(range, key)) ?? false
      const found = isCleared ? undefined : expected[index]
      this.#watches.arm(watch, writeSet?.writes.has(key) ? writeSet.writes.get(key) : found)
    })
    // If another process has just committed, `expected` may contain its values and hide the change. Fire the watches.
    if (!this.pollExternal()) return
    for (const watch of request.watches) fireWatch(watch)
  }

  // --- garbage collection ---

  /** Returns the oldest snapshot version still in use, and expires overdue transactions (invariant 6). */
  #oldestReadVersion(): number {
    for (let transaction = this.#readers.first; transaction !== undefined; transaction = this.#readers.first) {
      if (!transaction.isExpired) return transaction.readVersion!
      this.#expire(transaction)
    }
    return this.version
  }

  #trim(): void {
    const oldest = Math.min(this.#oldestReadVersion(), this.#versionStore.appliedVersion)
    if (oldest === this.version) {
      this.#conflictLog.clear()
      this.#versionStore.pruneAll()
    } else this.#versionStore.prune(oldest, this.#conflictLog.removeUpTo(oldest))
  }
}

/** Runs `step`, converts a thrown `BackendError` to a failure, and retries while the base store is busy. */
const retryBusy = <A>(
  step: () => Effect.Effect<A, BackendError>,
  retries = MAX_BUSY_RETRIES
): Effect.Effect<A, BackendError> =>
  suspendEager(() => {
    try {
      return step()
    } catch (cause) {
      if (cause instanceof BackendError) return Effect.fail(cause)
      if (!(cause instanceof BaseStoreBusy)) throw cause
      return retries === 0 ? Effect.fail(cause.error) : Effect.andThen(cause.wait, retryBusy(step, retries - 1))
    }
  })
