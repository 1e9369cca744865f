/**
 * One transaction attempt. Implements read-your-writes, size limits, read conflict ranges and commit hooks.
 *
 * Owner: the retry loop (`retryLoop.ts`) creates one `Attempt` per attempt and discards it afterwards. The body's fiber
 * and any fibers it forks call its methods.
 *
 * 1. The first failure is recorded in `failure`. From then on the attempt cannot commit, even if the body catches the
 *    error: reads die, and the retry loop checks `failure` before anything else.
 * 2. A non-snapshot read adds a read conflict for exactly the keys that it read from the snapshot, also if
 *    they came from the cache (`readCache.ts`).
 * 3. A versionstamped key or value cannot be read in the attempt that writes it.
 * 4. `size` counts keys (with a fixed allowance for the tenant prefix), values and both ends of every conflict range.
 *    The limit is checked on every write, so no store receives an oversized transaction.
 * 5. A read takes place when its method is called, not when the returned effect runs. On an in-process store the effect
 *    is already an `Exit`. The exception is a range that overlaps this attempt's writes: it is read when the effect
 *    runs, and includes all writes made until then.
 */
import type * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { constVoid } from "effect/Function"
import {
  type Backend,
  type CommitRequest,
  type DriverTransaction,
  KEY_LIMIT_BYTES,
  KEY_PREFIX_ALLOWANCE_BYTES,
  type KeyRange,
  type KeyValue,
  TRANSACTION_LIMIT_BYTES,
  VALUE_LIMIT_BYTES,
  type WatchRequest
} from "../../../Backend.ts"
import * as BackendError from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { addBytes } from "../../base/encoding/counters.ts"
import type { IdentitySource } from "../../base/encoding/identity.ts"
import type { CountingScheduler } from "../../base/runtime/countingScheduler.ts"
import { isResolved } from "../../base/runtime/eager.ts"
import { isBytes } from "../../base/runtime/realms.ts"
import type { WorkClass } from "../../base/runtime/workClass.ts"
import { AttemptCommitRequest } from "./commitRequest.ts"
import { rejection, SPLIT_ADVICE } from "./failures.ts"
import { Overlay } from "./overlay.ts"
import { ReadCache } from "./readCache.ts"
import type { Read } from "./reads.ts"
import { nearestBound, StampedKeys, unreadableError } from "./unreadableRanges.ts"

/** Maximum number of user versions in one transaction. The user version of a versionstamp has two bytes. */
const MAX_USER_VERSIONS = 65_535

/**
 * Length in bytes of the id prefix that all attempts of a transaction share. The last two bytes are the attempt number.
 */
export const TRANSACTION_ID_BYTES = 20

/** FoundationDB appends the versionstamp's offset to the value, and these bytes count towards the value limit. */
const STAMP_POSITION_BYTES = 4

/**
 * A module that buffers writes outside the overlay. Calling it captures the buffer and returns a function that restores
 * the buffer.
 */
type SavepointParticipant = () => () => void

/** Whether a read adds a read conflict, or is a snapshot read, which the commit does not check. */
export type ReadMode = "conflict" | "snapshot"

/** The keys that a transaction operates on: a tenant, or the root that contains the tenant directory. */
export interface Keyspace {
  readonly backend: Backend["Service"]
  readonly prefix: Uint8Array
  /** Prefix of the application's own keys. */
  readonly userPrefix: Uint8Array
  /** Services of the tenant layer, for use by higher-level modules inside a transaction. */
  readonly services: Context.Context<never>
  /** Whether the application commits the writes, as part of its own SQL transaction. */
  readonly isCallerManaged?: true
}

/** Something that many transactions may change at the same time, such as a server (`reservation.ts`). */
export interface ContendedObject {
  /** Identifies the object within its tenant layer. */
  readonly prefixString: string
  /** The key that holds the request that the object's writers pause. */
  readonly backoff: Uint8Array
}

export interface ObjectUse {
  readonly object: ContendedObject
  readonly isWritten: boolean
}

/** What a transaction keeps from one attempt to the next. */
export interface AttemptHistory {
  /** Expensive results that a retry can reuse. Each key must identify the data from which its result was computed. */
  retained: Map<string, unknown> | undefined
  /** Number of attempts that have run out of time. */
  timeouts: number
  /** The part of the time limit for retries that has been used. */
  spentMillis: number
}

/** The defect that unwinds a body whose attempt can no longer commit. It never escapes the retry loop. */
export class Aborted extends Error {
  override readonly name = "TransactionAborted"
  readonly error: BackendError.BackendError
  constructor(error: BackendError.BackendError) {
    super(error.message)
    this.error = error
  }
}

export class Attempt {
  failure: BackendError.BackendError | undefined
  size = 0
  /** Number of writes that have not been rolled back. */
  writeCount = 0
  /** Number of reads, including those that the cache has answered. */
  readCount = 0
  /** Number of store reads in flight. A body may suspend while this is above zero. */
  pendingReads = 0
  /** Called whenever an in-flight read completes. */
  readListeners: Set<() => void> | undefined
  workClass: WorkClass = "interactive"
  /** The scheduler of the body's fibers. */
  scheduler: CountingScheduler | undefined
  /** Gives identities to the work that the running handler, or else the transaction, creates (`identities.ts`). */
  identities: IdentitySource | undefined
  contendedObjects: Map<string, ObjectUse> | undefined
  /** Whether the attempt has run a handler for a caller. Such attempts take turns even before their first conflict. */
  hasTransactionalCalls = false
  /** Whether the attempt may use speculative reads, and whether it has used one (`speculation.ts`). */
  maySpeculate = false
  hasSpeculated = false
  /** Whether the attempt only finds out what another will read, and may get guesses for an answer (`lookAhead.ts`). */
  isLookAhead = false
  /** Called before a read waits for the store. The read first waits for the result, which can fill the cache. */
  onMiss: (() => Effect.Effect<unknown> | undefined) | undefined
  /** Whether another process is likely to be watching a written key (`signalKey` in `watch.ts`). */
  isAwaited = false
  /** Whether a written key can have subscriptions (`recordChange` in `store/tenant/keyWatcher.ts`). */
  mayHaveSubscribers = false
  /** Whether the body may run again after its commit was applied, so that the commit need not write its marker. */
  isIdempotent = false
  /** The versionstamp of the commit, for `onCommit` hooks. It is unknown if the commit's response was lost. */
  versionstamp: Uint8Array | undefined
  /**
   * Hooks that run after the body succeeds. Used to defer versionstamped writes, which the body could not read back.
   */
  readonly beforeCommit: Array<() => void> = []
  /** Hooks that run when the writes become visible to this process. Used to wake waiters. The commit can still fail. */
  readonly onPreCommitted: Array<() => void> = []
  /** Hooks that run when the commit is known to be durable. Used to deliver replies. */
  readonly onCommit: Array<() => void> = []
  /**
   * Hooks that run if a transaction with a commit marker ends with an unknown result. A transaction that they start sees the
   * writes if those are ever applied. They must not throw, and a rollback to a savepoint does not remove them.
   */
  readonly onUnknownResult: Array<() => void> = []
  /**
   * Hooks that run when the attempt ends, regardless of the outcome. A rollback to a savepoint does not remove them.
   */
  readonly onEnd: Array<() => void> = []
  /**
   * Hooks that run if this attempt is the transaction's last, whether its body succeeded or failed. A rollback to a
   * savepoint does not remove them.
   */
  readonly onResult: Array<() => void> = []
  readonly #overlay = new Overlay()
  #stampedKeys: StampedKeys | undefined
  readonly #readKeys = new Map<string, Uint8Array>()
  #readRanges: Map<string, KeyRange> | undefined
  readonly watches: Array<WatchRequest> = []
  #locals: Map<symbol, unknown> | undefined
  readonly #participants: Array<SavepointParticipant> = []
  /** Functions that restore each participant to the state in which it was registered. */
  readonly #participantResets: Array<() => void> = []
  #userVersion = 0
  #closed = false
  readonly driver: DriverTransaction
  readonly reads: ReadCache
  readonly prefix: Uint8Array
  readonly attemptId: Uint8Array
  readonly attemptNumber: number
  readonly timeMillis: number
  readonly keyspace: Keyspace
  /** The epoch of the store's timeline in which the attempt began (`recovery.ts`). */
  readonly epoch: number
  /** Absent if the attempt cannot be retried. */
  readonly history: AttemptHistory | undefined
  /** The attempt that precedes this one in a shared commit (`sharedCommit.ts`). */
  readonly earlier: Attempt | undefined

  constructor(
    driver: DriverTransaction,
    options: {
      readonly keyspace: Keyspace
      readonly attemptId: Uint8Array
      readonly attemptNumber: number
      readonly timeMillis: number
      readonly history?: AttemptHistory | undefined
      /** The cache of another attempt with the same driver transaction. */
      readonly reads?: ReadCache | undefined
      readonly earlier?: Attempt | undefined
    }
  ) {
    this.history = options.history
    this.earlier = options.earlier
    if (options.earlier !== undefined) this.#userVersion = options.earlier.#userVersion
    this.driver = driver
    this.reads = options.reads ?? new ReadCache(driver, options.timeMillis)
    this.keyspace = options.keyspace
    this.prefix = options.keyspace.prefix
    this.epoch = options.keyspace.backend.timeline.epoch
    this.attemptId = options.attemptId
    this.attemptNumber = options.attemptNumber
    this.timeMillis = options.timeMillis
  }

  /** Unique id of the transaction, in hexadecimal. It is the same for all attempts. */
  get transactionId(): string {
    return Bytes.toHex(this.attemptId, TRANSACTION_ID_BYTES)
  }

  get isCallerManaged(): boolean {
    return this.keyspace.isCallerManaged === true
  }

  /** Records a failure unless one is already recorded. The attempt can no longer commit. */
  fail(reason: BackendError.Reason): void {
    this.failure ??= rejection(reason)
  }

  /** Ends the attempt. Later calls from fibers that outlive it fail with `Closed`. */
  close(): void {
    this.#closed = true
    this.reads.close()
    this.driver.close()
    if (this.onEnd.length > 0) {
      for (const hook of this.onEnd.splice(0)) hook()
    }
  }

  /**
   * Returns an attempt-local value of another module. This is cheaper to garbage-collect than a `WeakMap` keyed by
   * attempt.
   */
  getLocal<A>(name: symbol): A | undefined {
    return this.#locals?.get(name) as A | undefined
  }

  setLocal(name: symbol, value: unknown): void {
    this.#locals ??= new Map()
    this.#locals.set(name, value)
  }

  /** Registers a module that buffers writes until the commit, so that a rollback also restores its buffer. */
  addSavepointParticipant(participant: SavepointParticipant): void {
    this.#participants.push(participant)
    this.#participantResets.push(participant())
  }

  /** Records that the attempt uses a contended object, so that its transaction takes turns with the object's others. */
  contendFor(object: ContendedObject, access: "read" | "write"): void {
    const isWritten = access === "write"
    this.contendedObjects ??= new Map()
    const known = this.contendedObjects.get(object.prefixString)
    if (known === undefined || (isWritten && !known.isWritten)) {
      this.contendedObjects.set(object.prefixString, { object, isWritten })
    }
  }

  /**
   * Creates a savepoint, which can be nested in another. The returned function rolls back the writes, commit hooks and
   * watches added since.
   */
  savepoint(): () => void {
    const overlaySavepoint = this.#overlay.savepoint()
    const stampedCount = this.#stampedKeys?.mutations.length ?? 0
    const preCommittedHookCount = this.onPreCommitted.length
    const commitHookCount = this.onCommit.length
    const watchCount = this.watches.length
    const { writeCount } = this
    const rollbacks = this.#participants.map((participant) => participant())
    return () => {
      // A participant that was registered after the savepoint returns to its initial state.
      this.#participantResets.forEach((reset, index) => (rollbacks[index] ?? reset)())
      this.#overlay.rollbackTo(overlaySavepoint)
      this.#stampedKeys?.truncate(stampedCount)
      this.onPreCommitted.length = preCommittedHookCount
      this.onCommit.length = commitHookCount
      this.writeCount = writeCount
      for (const watch of this.watches.splice(watchCount)) watch.onCancel?.()
    }
  }

  get(key: Uint8Array, mode: ReadMode = "conflict"): Effect.Effect<Uint8Array | undefined> {
    if (this.isAborted()) return this.#die()
    const keyString = Bytes.toLatin1(key)
    const entry = this.#overlay.entries.get(keyString)
    if (entry !== undefined && entry.op !== "add") {
      if (entry.op === "set") return Effect.succeed(entry.value)
      if (entry.op === "clear") return Effect.undefined
      return this.#abortUnreadable()
    }
    if (this.#stampedKeys?.covers(keyString) === true) return this.#abortUnreadable()
    if (entry === undefined && this.#overlay.isCleared(keyString)) return Effect.undefined
    if (!this.#checkKey(key)) return this.#die()
    if (mode !== "snapshot") this.#addReadKey(keyString, key)
    const read = this.#read(() => this.reads.get(key, keyString))
    return entry === undefined ? read : Effect.mapEager(read, (value) => addBytes(value, entry.operand))
  }

  /** Reads a key from the snapshot, without a read conflict and regardless of this attempt's writes. */
  getCommitted(key: Uint8Array): Effect.Effect<Uint8Array | undefined> {
    return this.isAborted() || !this.#checkKey(key) ? this.#die() : this.#read(() => this.reads.get(key))
  }

  /** Returns the current value of a key without a versionstamp, given the result of `getCommitted`. */
  applyWrites(key: Uint8Array, committed: Uint8Array | undefined): Uint8Array | undefined {
    const keyString = Bytes.toLatin1(key)
    const entry = this.#overlay.entries.get(keyString)
    if (entry === undefined) return this.#overlay.isCleared(keyString) ? undefined : committed
    if (entry.op === "add") return addBytes(committed, entry.operand)
    return entry.op === "clear" ? undefined : entry.value
  }

  /**
   * Returns how many rows or bytes to read at once, instead of `size`. Each attempt that has run out of time divides it
   * by ten, until a slow link can deliver it.
   */
  pageSize(size: number): number {
    return Math.ceil(size / 10 ** Math.min(this.history?.timeouts ?? 0, 10))
  }

  /**
   * Reads keys and ranges concurrently, so that later reads find them in the cache and save round trips. Does nothing
   * on an in-process store. The later reads add the read conflicts.
   */
  prefetch(reads: () => ReadonlyArray<Read>): Effect.Effect<void> {
    if (!this.keyspace.backend.isRemote) return Effect.void
    if (this.isAborted()) return this.#die()
    const all = reads()
    for (const read of all) if (isBytes(read) && !this.#checkKey(read)) return this.#die()
    const paged = this.history?.timeouts
      ? all.map((read) => isBytes(read) ? read : { ...read, limit: this.pageSize(read.limit) })
      : all
    return Effect.mapEager(this.#read(() => this.reads.fetchAll(paged)), constVoid)
  }

  getRange(
    begin: Uint8Array,
    end: Uint8Array,
    options: {
      readonly limit?: number | undefined
      readonly reverse?: boolean | undefined
      readonly snapshot?: boolean | undefined
    } = {}
  ): Effect.Effect<ReadonlyArray<KeyValue>> {
    if (this.isAborted()) return this.#die()
    const limit = options.limit ?? Infinity
    const reverse = options.reverse ?? false
    const low = Bytes.toLatin1(begin)
    const high = Bytes.toLatin1(end)
    if (limit <= 0 || low >= high) return Effect.succeed([])
    const snapshot = options.snapshot ?? false
    const overlapsWrites = this.#overlay.touches(low, high) ||
      this.#stampedKeys?.ranges.some((range) => range.begin < high && low < range.end) === true
    if (!overlapsWrites) {
      const read = this.#read(() => this.reads.getRange({ begin, end, limit, reverse }, low, high))
      return Effect.mapEager(read, (rows) => {
        if (!snapshot) this.#addRangeConflict(begin, end, rows, limit, reverse)
        return rows
      })
    }
    return Effect.gen(() => this.#mergedRange(low, high, limit, reverse, snapshot))
  }

  set(key: Uint8Array, value: Uint8Array): void {
    if (!this.#checkWrite(key, value)) return
    this.#overlay.set({ op: "set", key, value, text: Bytes.toLatin1(key) })
    this.#addSize(writeSize(this, key, value))
  }

  clear(key: Uint8Array): void {
    if (!this.#checkWrite(key, undefined)) return
    this.#overlay.set({ op: "clear", key, text: Bytes.toLatin1(key) })
    // The key's range counts as the cleared range and as a write conflict.
    this.#addSize(2 * keyRangeSize(this, key))
  }

  clearRange(begin: Uint8Array, end: Uint8Array): void {
    if (!this.#checkWrite(begin, undefined) || !this.#checkWrite(end, undefined)) return
    this.#overlay.clearRange(Bytes.toLatin1(begin), Bytes.toLatin1(end))
    this.#addSize(2 * (keySize(this, begin) + keySize(this, end)))
  }

  add(key: Uint8Array, operand: Uint8Array): void {
    if (!this.#checkWrite(key, operand)) return
    const keyString = Bytes.toLatin1(key)
    if (this.#overlay.entries.get(keyString)?.op === "versionstampedValue") {
      return this.fail(unreadableError("add to"))
    }
    this.#overlay.add(keyString, key, operand)
    this.#addSize(writeSize(this, key, operand))
  }

  setVersionstampedKey(key: Uint8Array, position: number, value: Uint8Array): void {
    if (!this.#checkWrite(key, value)) return
    this.#stampedKeys ??= new StampedKeys()
    this.#stampedKeys.add({ op: "versionstampedKey", key, position, value })
    this.#addSize(writeSize(this, key, value))
  }

  /** Turns the write of a key that has a placeholder at `position` into that of a versionstamped key. For `beforeCommit` hooks. */
  stampKey(key: Uint8Array, position: number): void {
    const value = this.applyWrites(key, undefined)!
    this.#overlay.delete(Bytes.toLatin1(key))
    this.size -= writeSize(this, key, value)
    this.setVersionstampedKey(key, position, value)
  }

  setVersionstampedValue(key: Uint8Array, value: Uint8Array, position: number): void {
    if (!this.#checkWrite(key, value, STAMP_POSITION_BYTES)) return
    this.#overlay.set({ op: "versionstampedValue", key, value, position, text: Bytes.toLatin1(key) })
    this.#addSize(writeSize(this, key, value))
  }

  /** Returns the next user version, which orders the versionstamped writes within this transaction. */
  nextUserVersion(): number {
    if (this.#userVersion >= MAX_USER_VERSIONS) {
      const message = `a transaction can enqueue at most ${MAX_USER_VERSIONS} messages or jobs. ${SPLIT_ADVICE}`
      this.fail(new BackendError.TransactionTooLarge({ message }))
    }
    return this.#userVersion++
  }

  watch(request: WatchRequest): void {
    if (this.isAborted() || !this.#checkKey(request.key)) return
    this.watches.push(request)
  }

  addReadConflict(range: KeyRange): void {
    if (range instanceof Bytes.SingleKeyRange) return this.#addReadKey(range.latin1, range.begin)
    const begin = Bytes.toLatin1(range.begin)
    const end = Bytes.toLatin1(range.end)
    if (end === `${begin}\0`) return this.#addReadKey(begin, range.begin)
    const rangeId = `${begin} ${end}`
    this.#readRanges ??= new Map()
    if (this.#readRanges.has(rangeId)) return
    this.#readRanges.set(rangeId, range)
    this.#addSize(keySize(this, range.begin) + keySize(this, range.end))
  }

  /** Drops all read conflicts but the one on `key`, for an attempt whose writes depend on no other read. */
  keepReadConflict(key: Uint8Array): void {
    this.#readRanges = undefined
    this.#readKeys.clear()
    this.#readKeys.set(Bytes.toLatin1(key), key)
  }

  #addReadKey(keyString: string, key: Uint8Array): void {
    if (this.#readKeys.has(keyString)) return
    this.#readKeys.set(keyString, key)
    this.#addSize(keyRangeSize(this, key))
  }

  /** Returns whether this attempt's latest write to `key` sets a value. */
  hasSet(key: Uint8Array): boolean {
    return this.#overlay.entries.get(Bytes.toLatin1(key))?.op === "set"
  }

  /** Returns whether this attempt has cleared a whole range, so that its stored rows no longer matter. */
  hasCleared({ begin, end }: KeyRange): boolean {
    return this.#overlay.uncleared(Bytes.toLatin1(begin), Bytes.toLatin1(end)).length === 0
  }

  get hasWrites(): boolean {
    return !this.#overlay.isEmpty || (this.#stampedKeys?.mutations.length ?? 0) > 0
  }

  toCommitRequest(): CommitRequest {
    const mutations = this.#overlay.mutations()
    for (const mutation of this.#stampedKeys?.mutations ?? []) mutations.push(mutation)
    const readConflicts = this.#readRanges === undefined ? [] : [...this.#readRanges.values()]
    this.#readKeys.forEach((key, keyString) => readConflicts.push(new Bytes.SingleKeyRange(key, keyString)))
    return new AttemptCommitRequest(mutations, readConflicts, this.watches, this.isAwaited, this.mayHaveSubscribers)
  }

  /** The version of the snapshot, which is the version of the newest commit visible to this attempt. */
  get readVersion(): Effect.Effect<bigint> {
    return this.isAborted() ? this.#die() : this.#trackRead(this.reads.version)
  }

  // --- internal ---

  /** Returns whether the attempt has failed or ended. Records a `Closed` failure if it has ended. */
  isAborted(): boolean {
    if (this.#closed) {
      this.fail(new BackendError.Closed({ message: "the transaction has ended and can no longer be used" }))
    }
    return this.failure !== undefined
  }

  #die(): Effect.Effect<never> {
    return Effect.die(new Aborted(this.failure!))
  }

  #read<A>(lookUp: () => Effect.Effect<A, BackendError.BackendError>): Effect.Effect<A> {
    this.readCount++
    const read = lookUp()
    if (isResolved(read) || this.onMiss === undefined) return this.#trackRead(read)
    return this.#trackRead(Effect.suspend(() => {
      const wait = this.onMiss!()
      return wait === undefined ? read : Effect.flatMap(wait, lookUp)
    }))
  }

  #trackRead<A>(read: Effect.Effect<A, BackendError.BackendError>): Effect.Effect<A> {
    if (isResolved(read)) return read
    return Effect.suspend(() => {
      this.pendingReads++
      return Effect.matchCauseEffect(read, {
        onSuccess: (value) => {
          this.#endRead()
          return Effect.succeed(value)
        },
        onFailure: (cause) => {
          this.#endRead()
          const error = cause.reasons.find((reason) => reason._tag === "Fail")?.error
          if (error === undefined) return Effect.failCause(cause as Cause.Cause<never>)
          this.failure ??= error
          return this.#die()
        }
      })
    })
  }

  #endRead(): void {
    this.pendingReads--
    this.readListeners?.forEach((listener) => listener())
  }

  #abortUnreadable(): Effect.Effect<never> {
    this.fail(unreadableError("read"))
    return this.#die()
  }

  #checkKey(key: Uint8Array): boolean {
    const length = keySize(this, key)
    if (length <= KEY_LIMIT_BYTES) return true
    const bytes = length - KEY_PREFIX_ALLOWANCE_BYTES
    const limit = KEY_LIMIT_BYTES - KEY_PREFIX_ALLOWANCE_BYTES
    const message = `a key of ${bytes} bytes exceeds the limit of ${limit} bytes. Shorten its elements`
    this.fail(new BackendError.EntryTooLarge({ message }))
    return false
  }

  #checkWrite(key: Uint8Array, value: Uint8Array | undefined, reservedBytes = 0): boolean {
    if (this.isAborted() || !this.#checkKey(key)) return false
    this.writeCount++
    const limit = VALUE_LIMIT_BYTES - reservedBytes
    if (value === undefined || value.length <= limit) return true
    const message = `a value of ${value.length} bytes exceeds the limit of ${limit} bytes. Split it over several keys`
    this.fail(new BackendError.EntryTooLarge({ message }))
    return false
  }

  #addSize(bytes: number): void {
    this.size += bytes
    if (this.size <= TRANSACTION_LIMIT_BYTES) return
    const problem = `the transaction exceeds the limit of ${TRANSACTION_LIMIT_BYTES} bytes`
    this.fail(new BackendError.TransactionTooLarge({ message: `${problem}. ${SPLIT_ADVICE}` }))
  }

  #addRangeConflict(
    begin: Uint8Array,
    end: Uint8Array,
    rows: ReadonlyArray<KeyValue>,
    limit: number,
    reverse: boolean
  ): void {
    if (rows.length < limit) return this.addReadConflict({ begin, end })
    const last = rows[rows.length - 1]!.key
    this.addReadConflict(reverse ? { begin: last, end } : { begin, end: Bytes.keyAfter(last) })
  }

  /** Reads the uncleared parts of a range from the store and applies the overlay's entries, in either direction. */
  *#mergedRange(
    low: string,
    high: string,
    limit: number,
    reverse: boolean,
    snapshot: boolean
  ): Effect.fn.Return<ReadonlyArray<KeyValue>> {
    const overlay = this.#overlay
    const bound = yield* this.#readableBound(low, high, reverse)
    const from = reverse ? bound : low
    const to = reverse ? high : bound
    const keys = overlay.keysBetween(from, to)
    // Each written key can hide at most one stored row, so fetch one extra row per written key.
    const fetchLimit = limit + keys.length
    const rows = new Map<string, Uint8Array>()
    const parts = overlay.uncleared(from, to)
    if (reverse) parts.reverse()
    let complete = true
    let lastKey = reverse ? from : to
    for (const part of parts) {
      const remaining = fetchLimit - rows.size
      const begin = Bytes.fromLatin1(part.begin)
      const end = Bytes.fromLatin1(part.end)
      const storeRows = yield* this.#read(() => this.reads.getRange({ begin, end, limit: remaining, reverse }))
      if (!snapshot) this.#addRangeConflict(begin, end, storeRows, remaining, reverse)
      for (const row of storeRows) rows.set(Bytes.toLatin1(row.key), row.value)
      if (storeRows.length >= remaining) {
        complete = false
        lastKey = Bytes.toLatin1(storeRows[storeRows.length - 1]!.key)
        break
      }
    }
    for (const key of keys) {
      const isBeyondFetched = reverse ? key < lastKey : key > lastKey
      if (!complete && isBeyondFetched) continue
      const entry = overlay.entries.get(key)!
      if (entry.op === "versionstampedValue") return yield* this.#abortUnreadable()
      if (entry.op === "clear") rows.delete(key)
      else rows.set(key, entry.op === "set" ? entry.value : addBytes(rows.get(key), entry.operand))
    }
    const resultKeys = [...rows.keys()].sort()
    if (reverse) resultKeys.reverse()
    if (resultKeys.length > limit) resultKeys.length = limit
    const endsAtVersionstamp = reverse ? bound !== low : bound !== high
    if (resultKeys.length < limit && endsAtVersionstamp) return yield* this.#abortUnreadable()
    return resultKeys.map((key): KeyValue => ({ key: Bytes.fromLatin1(key), value: rows.get(key)! }))
  }

  /** Returns the key up to which a range can be read without reaching a versionstamped write. */
  #readableBound(low: string, high: string, reverse: boolean): Effect.Effect<string> {
    const overlapping = this.#stampedKeys?.ranges.filter(({ begin, end }) => begin < high && end > low) ?? []
    if (overlapping.length === 0) return Effect.succeed(reverse ? low : high)
    return Effect.map(
      this.#trackRead(this.reads.version),
      (version) => nearestBound(overlapping, version, low, high, reverse)
    )
  }
}

const keySize = (tx: Attempt, key: Uint8Array): number =>
  Math.max(0, key.length - tx.prefix.length) + KEY_PREFIX_ALLOWANCE_BYTES

/** The size of both ends of the range that contains only `key`. Its end is one byte longer than the key. */
const keyRangeSize = (tx: Attempt, key: Uint8Array): number => 2 * keySize(tx, key) + 1

/** The size of a write, including its write conflict. */
const writeSize = (tx: Attempt, key: Uint8Array, value: Uint8Array): number =>
  keySize(tx, key) + value.length + keyRangeSize(tx, key)
