/**
 * Optimistic transactions of one process over a base that knows only the present: what `MemoryBackend` and
 * `SqliteBackend` share.
 *
 * Owner: one store a backend, used by all fibers of the process; every method runs without interruption, so nothing
 * here is locked. `Base` holds what was written, `#history` what was accepted since and what a running transaction may
 * still ask for, `#log` the commits that a running transaction may conflict with.
 *
 * 1. A commit is accepted at once or refused: refused, when a commit that was accepted after the transaction's snapshot
 *    wrote into one of its read-conflict ranges. Transactions that begin later read what was accepted.
 * 2. A transaction reads the values of its snapshot however many commits are accepted meanwhile.
 * 3. An accepted commit is answered when it is durable, or fails, and one that only read when what it read is. When accepted commits are dropped, every transaction
 *    that could have read them is stale: its next step fails as too old.
 * 4. A transaction never sees two states of a base that others change, nor one older than its beginning: a look
 *    whether they did comes before its first read, and after every read of what the base does not know to be as it was.
 *    If they did, whoever had read before is stale.
 * 5. A range of very many keys is cleared as a range: nothing is read or kept for its rows. A transaction that began before
 *    such a commit was durable, and then reads in the range, is too old: what was there is not kept for it.
 * 6. A transaction lives for `TRANSACTION_LIMIT_MILLIS` from its first read. Nothing is kept for longer than the oldest
 *    living one needs it.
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
  type PendingCommit,
  type ResolvedWrites,
  containsKey,
  type StringRange,
  scannedRange,
  resolveMutations,
  type ObservedRange,
  toVersionstamp,
  type OptionalValue
} from "./pendingCommit.ts"
import { VersionStore, type CurrentReader, tooOldError } from "./versionStore.ts"
import { fireWatch, WatchRegistry } from "./watches.ts"

/** What is durable: reads of the present, without waiting. They may throw a `BackendError`, or `Busy`. */
export interface BaseStore extends CurrentReader {
  /** Whether something that was read since the last look may be of another state than what was read before it. */
  readonly hasUnconfirmedReads: () => boolean
  /** What others did to the base since the last look, or `undefined` when they did nothing. */
  readonly checkExternal: () => ExternalChanges | undefined
  /** What whoever read up to a version waits for before it tells; `undefined` when the base will keep all of that. */
  readonly awaitDurable: (version: number) => Effect.Effect<void, BackendError> | undefined
}

/** What others did to the base. */
export interface ExternalChanges {
  readonly version: number
  /** `undefined` when nobody knows: anything may be different. */
  readonly changes: ChangeSummary | undefined
}

/** Thrown by a base that cannot be read at this moment: `wait`, and try again. */
export class BaseStoreBusy {
  readonly error: BackendError
  readonly wait: Effect.Effect<void>
  constructor(error: BackendError, wait: Effect.Effect<void>) {
    this.error = error
    this.wait = wait
  }
}

/** How often a busy base is tried before its error is given on. */
const MAX_BUSY_RETRIES = 50

/** How often a first read starts over because others commit at that moment. */
const MAX_FIRST_READ_ATTEMPTS = 10

/** A layer's use of a store. */
export interface StoreSession {
  readonly begin: Effect.Effect<DriverTransaction, BackendError>
  readonly close: () => void
}

const error = (reason: Reason) => new BackendError({ reason })

/** What everything of a store fails with after its end. */
export const closedError = (): BackendError => error(new Closed({ message: "the store's scope is closed" }))

/** One running transaction, as the store knows it. */
class ActiveTransaction {
  readVersion: number | undefined
  startedMillis = 0
  stale = false
  /** Its place among the readers. */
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
  /** The version of the newest accepted commit. */
  version: number
  readonly #base: BaseStore
  readonly #versionStore: VersionStore
  readonly #conflictLog = new ConflictLog()
  /** The transactions that have read, oldest snapshot first. */
  readonly #readers = new LinkedList<ActiveTransaction>()
  readonly #watches: WatchRegistry
  readonly #shared: boolean
  readonly #onPreCommit: (commit: PendingCommit) => void
  #sessions = 0
  closed = false

  constructor(options: {
    readonly base: BaseStore
    readonly version: number
    /** Whether others change the base, so that what was seen must be kept. */
    readonly shared: boolean
    /** Takes an accepted commit; calls its `done` when it is durable or failed. */
    readonly onPreCommit: (commit: PendingCommit) => void
    /** Told when the first watch comes and when the last one goes. */
    readonly onWatchingChange?: (hasWatches: boolean) => void
  }) {
    this.#base = options.base
    this.version = options.version
    this.#versionStore = new VersionStore(options.base, options.version)
    this.#shared = options.shared
    this.#onPreCommit = options.onPreCommit
    this.#watches = new WatchRegistry((key) => this.#versionStore.get(key, this.version), options.onWatchingChange ?? (() => {}))
  }

  /** How many old values and commits are kept for running transactions. */
  get retainedCount(): number {
    return this.#versionStore.retainedCount + this.#conflictLog.size
  }

  /** What one layer uses of the store: no transaction begins after its end, and watches end with the last one. */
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
      const runRead = <A>(read: (version: number) => A) => retryBusy(() => Effect.succeed(this.#read(transaction, read)))
      return Effect.succeed<DriverTransaction>({
        readVersion: runRead((version) => BigInt(version)),
        get: (key) =>
          runRead((version) => {
            const keyString = Bytes.toText(key)
            const value = this.#versionStore.get(keyString, version)
            if (this.#shared) {
              transaction.observed.push({ begin: keyString, end: `${keyString}\0`, rows: value === undefined ? [] : [[keyString, value]] })
            }
            return value
          }),
        getRange: (begin, end, { limit, reverse }) =>
          runRead((version) => {
            const range = { begin: Bytes.toText(begin), end: Bytes.toText(end) }
            const rows = this.#versionStore.range(range.begin, range.end, limit, reverse, version)
            if (this.#shared) transaction.observed.push({ ...scannedRange(range, rows, limit, reverse), rows })
            return rows.map(([key, value]): KeyValue => ({ key: Bytes.lasting(Bytes.fromText(key), key), value }))
          }),
        commit: (request, onPreCommitted) => retryBusy(() => this.#commit(transaction, request, onPreCommitted)),
        close: () => {
          if (this.#readers.remove(transaction.readerNode)) this.#trim()
        }
      })
    })
  }

  /** Called before what is pending goes into the base: keeps what running transactions may ask for (2). */
  retainOldVersions(): void {
    const oldest = this.#oldestReadVersion()
    if (oldest < this.version) this.#versionStore.retainOldVersions(oldest)
  }

  /** The base holds all that was accepted. */
  markApplied(): void {
    this.#versionStore.markApplied(this.version)
    this.#trim()
  }

  /** What was pending is gone, or became something else (3); others may have changed the base meanwhile. */
  reset({ changes, version }: ExternalChanges): void {
    const dropped = this.#versionStore.dropPending()
    this.version = Math.max(this.version, version)
    this.#versionStore.appliedVersion = this.version
    this.#expireReaders()
    this.#watches.recheck(dropped)
    this.#recheck(changes)
  }

  /** Later commits get greater versions than this one. The next commit makes it durable. */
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
    throw tooOldError("met commits of other processes again and again")
  }

  #start(transaction: ActiveTransaction, version: number): void {
    transaction.readVersion = version
    transaction.startedMillis = transaction.clock.currentTimeMillisUnsafe()
    transaction.readerNode = this.#readers.append(transaction)
  }

  #assertActive(transaction: ActiveTransaction): void {
    if (this.closed) throw closedError()
    if (transaction.isExpired) throw tooOldError(`took longer than ${TRANSACTION_LIMIT_MILLIS} ms`)
    if (transaction.stale) throw tooOldError("read a state that is gone")
  }

  /** Looks whether others changed the base, for the sake of the watches, and says so. */
  pollExternal(): boolean {
    let external: ExternalChanges | undefined
    try {
      external = this.#base.checkExternal()
    } catch {
      // nobody knows: whoever watches looks for himself, and meets the error
      this.#watches.recheckAll()
      return true
    }
    if (external !== undefined) this.#handleExternal(external)
    return external !== undefined
  }

  /** Others changed the base: who has read before reads no more (4); what is pending is checked when it is written. */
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
      throw error(new Conflict({ message: "another transaction wrote what this one read: run it again" }))
    }
    return this.#commitWrite(transaction, request, reads, onPreCommitted)
  }

  /** A commit that writes nothing waits for what it read to be durable (3). */
  #commitReadOnly(transaction: ActiveTransaction, request: CommitRequest, version: number): Effect.Effect<Uint8Array, BackendError> {
    this.#armWatches(request, this.#readWatchedValues(request, version))
    this.#readers.remove(transaction.readerNode)
    if (version <= this.#versionStore.appliedVersion) {
      this.#trim()
      const durable = this.#base.awaitDurable(version)
      return durable === undefined ? Effect.succeed(toVersionstamp(version)) : Effect.as(durable, toVersionstamp(version))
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
    // nothing below throws: the commit is accepted whole
    this.version = version
    this.#versionStore.addPending(version, writeSet)
    this.#readers.remove(transaction.readerNode)
    // who begins later reads what this commit wrote
    if (this.#readers.first !== undefined) this.#conflictLog.add(version, request, writeSet.writes)
    this.#armWatches(request, expected, writeSet)
    const { clears, writes } = writeSet
    return this.#submit({ version, request, writes, clears, reads, observed: transaction.observed, isReadOnly: false }, onPreCommitted)
  }

  /** Hands an accepted commit on, and waits until it is durable or dropped. */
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
        // watches of a transaction that does not commit are dropped
        if (failure !== undefined) { for (const watch of fields.request.watches) watch.onCancel?.() }
        exit = failure === undefined ? Effect.succeed(toVersionstamp(commit.version)) : Effect.fail(failure)
        resume?.(exit)
      }
    }
    this.#onPreCommit(commit)
    // whoever is woken runs at once, and may commit: the commit before it must be in its place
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
    return request.watches.map((watch) => this.#versionStore.get(Bytes.toText(watch.key), version))
  }

  /** Arms the watches of a commit. */
  #armWatches(request: CommitRequest, expected: ReadonlyArray<OptionalValue>, writeSet?: ResolvedWrites): void {
    if (request.watches.length === 0) return
    request.watches.forEach((watch, index) => {
      const key = Bytes.toText(watch.key)
      const isCleared = writeSet?.clears.some((range) => containsKey(range, key)) ?? false
      const found = isCleared ? undefined : expected[index]
      this.#watches.arm(watch, writeSet?.writes.has(key) ? writeSet.writes.get(key) : found)
    })
    // what others changed while the watches were armed may already be in what they expect
    if (!this.pollExternal()) return
    for (const watch of request.watches) fireWatch(watch)
  }

  // --- memory ---

  /** The oldest snapshot that may still be asked for (6). */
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

/** Runs a step; what it throws is its failure, and a busy base is tried again. */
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
