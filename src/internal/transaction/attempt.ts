/**
 * One try of one transaction: reads through its own writes, limits, conflict ranges, and what happens on the commit.
 *
 * Owner: the loop in `retryLoop.ts` makes one a try and drops it afterwards; the body's fiber, and fibers it forks,
 * call it.
 *
 * 1. The first failure is kept in `failure`. From then on nothing of this try can commit, whatever the body catches
 *    (rule R3): reads die, and the loop looks at `failure` before anything else.
 * 2. A read that is not a snapshot read adds to the read conflicts exactly what it saw of the store.
 * 3. What is written with a versionstamp cannot be read in the same try (rule R4).
 * 4. `size` counts keys with their allowance, values and both ends of every conflict range (rule R5), and the limit
 *    is checked at each write, so before any store sees it.
 * 5. A read is of the moment at which it is asked for, not run: of a store in this process it is an exit already.
 *    Only a range in which the try has written before is read when it is run, with what was written until then.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import {
  type Backend,
  type CommitRequest,
  type DriverTransaction,
  KEY_LIMIT_BYTES,
  KEY_PREFIX_ALLOWANCE_BYTES,
  type KeyRange,
  type KeyValue,
  type Mutation,
  TRANSACTION_LIMIT_BYTES,
  VALUE_LIMIT_BYTES,
  type WatchRequest
} from "../../Backend.ts"
import * as BackendError from "../../BackendError.ts"
import * as Bytes from "../encoding/bytes.ts"
import { addBytes } from "../encoding/counters.ts"
import { allReads, isResolved, evaluateEager } from "../runtime/eager.ts"
import { AttemptCommitRequest } from "./commitRequest.ts"
import { Overlay } from "./overlay.ts"

/** Versionstamps have room for this many distinct keys in one transaction: two bytes. */
const MAX_USER_VERSIONS = 65_535

/** What all tries of an operation share of their ids: the last two bytes tell them apart. */
export const TRANSACTION_ID_BYTES = 20

const STAMP_BYTES = 10
const MIN_STAMP = "\0".repeat(STAMP_BYTES)
const MAX_STAMP = "\xff".repeat(STAMP_BYTES)

/** FoundationDB takes the stamp's place in the last bytes of a value, and counts them. */
const STAMP_POSITION_BYTES = 4

/** Remembers what it holds at this moment: the function that it returns brings that back. */
type SavepointParticipant = () => () => void

/** Where a key with a versionstamp may come to lie, as texts: every read is held against all of these. */
interface UnreadableRange {
  readonly begin: string
  readonly end: string
  /** Where the versionstamp begins. */
  readonly position: number
}

const error = (reason: BackendError.Reason) => new BackendError.BackendError({ reason })

/** Where transactions run: a tenant, or the root that holds the directories. */
export interface Keyspace {
  readonly backend: Backend["Service"]
  readonly prefix: Uint8Array
  /** The prefix of a user's own keys. */
  readonly userPrefix: Uint8Array
  /** What rooms above find here by their own keys: what a tenant's layer keeps for its transactions. */
  readonly services: Context.Context<never>
}

/** Thrown through a body whose try can no longer commit. Never seen outside the loop. */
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
  /** Reads of the store that have not answered yet: why a body may suspend. */
  pendingReads = 0
  /** Called after each of them. */
  onReadSettled: (() => void) | undefined
  /** Whether it may guess, and whether it has (`speculation.ts`). */
  maySpeculate = false
  hasSpeculated = false
  /** Run once the body has succeeded: for writes with a versionstamp, which the body itself could not read again. */
  readonly beforeCommit: Array<() => void> = []
  /** Run when later transactions of this process read the writes: for wake-ups. The commit may still fail. */
  readonly onPreCommitted: Array<() => void> = []
  /** Run when the commit is known to be durable: for answers. */
  readonly onCommit: Array<() => void> = []
  /** Run when the try has ended, however it did, and whatever was taken back. */
  readonly onEnd: Array<() => void> = []
  readonly #overlay = new Overlay()
  readonly #versionstampedKeys: Array<Mutation> = []
  readonly #unreadableRanges: Array<UnreadableRange> = []
  readonly #readKeys = new Map<string, Uint8Array>()
  #readRanges: Map<string, KeyRange> | undefined
  readonly #watches: Array<WatchRequest> = []
  #prefetched: Map<string, Uint8Array | undefined> | undefined
  #locals: Map<symbol, unknown> | undefined
  readonly #participants: Array<SavepointParticipant> = []
  /** What takes participants back to the last mark. */
  #participantRollbacks: Array<() => void> = []
  #userVersion = 0
  #closed = false
  readonly driver: DriverTransaction
  readonly prefix: Uint8Array
  readonly attemptId: Uint8Array
  readonly attemptNumber: number
  readonly timeMillis: number
  readonly keyspace: Keyspace

  constructor(
    driver: DriverTransaction,
    options: {
      readonly keyspace: Keyspace
      readonly attemptId: Uint8Array
      readonly attemptNumber: number
      readonly timeMillis: number
    }
  ) {
    this.driver = driver
    this.keyspace = options.keyspace
    this.prefix = options.keyspace.prefix
    this.attemptId = options.attemptId
    this.attemptNumber = options.attemptNumber
    this.timeMillis = options.timeMillis
  }

  /** A name that every try of this operation has, and no other. */
  get transactionId(): string {
    return Bytes.toHex(this.attemptId, TRANSACTION_ID_BYTES)
  }

  /** Keeps the first failure; nothing of this try can commit any more (1). */
  fail(reason: BackendError.Reason): void {
    this.failure ??= error(reason)
  }

  /** Ends the try: later calls, from fibers that outlived it, are refused. */
  close(): void {
    this.#closed = true
    this.driver.close()
    if (this.onEnd.length > 0) { for (const hook of this.onEnd.splice(0)) hook() }
  }

  /** What another module keeps for the length of this try. Weak maps beside the tries cost the collector more. */
  getLocal<A>(name: symbol): A | undefined {
    return this.#locals?.get(name) as A | undefined
  }

  setLocal(name: symbol, value: unknown): void {
    this.#locals ??= new Map()
    this.#locals.set(name, value)
  }

  /** Whoever keeps what it will write until the end takes part in what is taken back. */
  addSavepointParticipant(participant: SavepointParticipant): void {
    this.#participants.push(participant)
    this.#participantRollbacks.push(participant())
  }

  /** Remembers this moment: the function that it returns takes back all that was written, and asked for, since then. */
  savepoint(): () => void {
    const overlaySavepoint = this.#overlay.savepoint()
    const [versionstampedCount, preCommittedHookCount, commitHookCount] = [this.#versionstampedKeys.length, this.onPreCommitted.length, this.onCommit.length]
    const watchCount = this.#watches.length
    const rollbacks = this.#participantRollbacks = this.#participants.map((participant) => participant())
    return () => {
      for (const rollback of rollbacks) rollback()
      this.#overlay.rollbackTo(overlaySavepoint)
      this.#versionstampedKeys.length = this.#unreadableRanges.length = versionstampedCount
      this.onPreCommitted.length = preCommittedHookCount
      this.onCommit.length = commitHookCount
      for (const watch of this.#watches.splice(watchCount)) watch.onCancel?.()
    }
  }

  get(key: Uint8Array, snapshot = false): Effect.Effect<Uint8Array | undefined> {
    if (this.isAborted()) return this.#die()
    const keyString = Bytes.toText(key)
    const entry = this.#overlay.entries.get(keyString)
    if (entry !== undefined && entry.op !== "add") {
      if (entry.op === "set") return Effect.succeed(entry.value)
      if (entry.op === "clear") return Effect.undefined
      return this.#abortUnreadable(key)
    }
    if (this.#unreadableRanges.some((range) => covers(range, keyString))) return this.#abortUnreadable(key)
    if (entry === undefined && this.#overlay.isCleared(keyString)) return Effect.undefined
    if (!this.#checkKey(key)) return this.#die()
    if (!snapshot) this.#addReadKey(keyString, key)
    const read = this.#prefetched?.has(keyString) ?
      Effect.succeed(this.#prefetched.get(keyString))
      : this.#trackRead(this.driver.get(key))
    return entry === undefined ? read : Effect.mapEager(read, (value) => addBytes(value, entry.operand))
  }

  /**
   * Reads keys together, so that a `get` of one asks the store no more: of a store at the end of a connection, many reads
   * one after another cost as many round trips. A store in this process, whose commits are never unknown, answers at
   * once. Conflicts come with the `get` alone.
   */
  prefetch(keys: () => ReadonlyArray<Uint8Array>): Effect.Effect<void> {
    if (!this.keyspace.backend.commitCanBeUnknown) return Effect.void
    if (this.isAborted()) return this.#die()
    const prefetched = this.#prefetched ??= new Map()
    const missing = keys().filter((key) => !prefetched.has(Bytes.toText(key)))
    if (missing.length === 0) return Effect.void
    if (!missing.every((key) => this.#checkKey(key))) return this.#die()
    return Effect.asVoid(allReads(
      missing.map((key) =>
        Effect.mapEager(this.#trackRead(this.driver.get(key)), (value) => prefetched.set(Bytes.toText(key), value))
      )
    ))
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
    const low = Bytes.toText(begin)
    const high = Bytes.toText(end)
    if (limit <= 0 || low >= high) return Effect.succeed([])
    const snapshot = options.snapshot ?? false
    if (!this.#overlay.touches(low, high) && !this.#unreadableRanges.some((range) => range.begin < high && low < range.end)) {
      return Effect.mapEager(this.#trackRead(this.driver.getRange(begin, end, { limit, reverse })), (rows) => {
        if (!snapshot) this.#addRangeConflict(begin, end, rows, limit, reverse)
        return rows
      })
    }
    return Effect.gen(() => this.#mergedRange(low, high, limit, reverse, snapshot))
  }

  set(key: Uint8Array, value: Uint8Array): void {
    if (!this.#checkWrite(key, value)) return
    this.#overlay.set({ op: "set", key, value, text: Bytes.toText(key) })
    this.#addSize(3 * keySize(this, key) + 1 + value.length)
  }

  clear(key: Uint8Array): void {
    if (!this.#checkWrite(key, undefined)) return
    this.#overlay.set({ op: "clear", key, text: Bytes.toText(key) })
    this.#addSize(4 * keySize(this, key) + 2)
  }

  clearRange(begin: Uint8Array, end: Uint8Array): void {
    if (!this.#checkWrite(begin, undefined) || !this.#checkWrite(end, undefined)) return
    this.#overlay.clearRange(Bytes.toText(begin), Bytes.toText(end))
    this.#addSize(2 * (keySize(this, begin) + keySize(this, end)))
  }

  add(key: Uint8Array, operand: Uint8Array): void {
    if (!this.#checkWrite(key, operand)) return
    const keyString = Bytes.toText(key)
    if (this.#overlay.entries.get(keyString)?.op === "versionstampedValue") {
      return this.fail(unreadableError("adding to"))
    }
    this.#overlay.add(keyString, key, operand)
    this.#addSize(3 * keySize(this, key) + 1 + operand.length)
  }

  setVersionstampedKey(key: Uint8Array, position: number, value: Uint8Array): void {
    if (!this.#checkWrite(key, value)) return
    const keyString = Bytes.toText(key)
    const before = keyString.slice(0, position)
    const after = keyString.slice(position + STAMP_BYTES)
    this.#unreadableRanges.push({
      begin: before + MIN_STAMP + after,
      end: `${before}${MAX_STAMP}${after}\0`,
      position
    })
    this.#versionstampedKeys.push({ op: "versionstampedKey", key, position, value })
    this.#addSize(3 * keySize(this, key) + 1 + value.length)
  }

  setVersionstampedValue(key: Uint8Array, value: Uint8Array, position: number): void {
    if (!this.#checkWrite(key, value, STAMP_POSITION_BYTES)) return
    this.#overlay.set({ op: "versionstampedValue", key, value, position, text: Bytes.toText(key) })
    this.#addSize(3 * keySize(this, key) + 1 + value.length)
  }

  /** The next number that tells apart what this transaction writes with its versionstamp, in order. */
  nextUserVersion(): number {
    if (this.#userVersion >= MAX_USER_VERSIONS) {
      this.fail(
        new BackendError.TransactionTooLarge({
          message: `a transaction can push ${MAX_USER_VERSIONS} messages at the most: split them`
        })
      )
    }
    return this.#userVersion++
  }

  watch(request: WatchRequest): void {
    if (this.isAborted() || !this.#checkKey(request.key)) return
    this.#watches.push(request)
  }

  addReadConflict(range: KeyRange): void {
    if (range instanceof Bytes.Single) return this.#addReadKey(range.text, range.begin)
    const begin = Bytes.toText(range.begin)
    const end = Bytes.toText(range.end)
    if (end === `${begin}\0`) return this.#addReadKey(begin, range.begin)
    const rangeId = `${begin} ${end}`
    this.#readRanges ??= new Map()
    if (this.#readRanges.has(rangeId)) return
    this.#readRanges.set(rangeId, range)
    this.#addSize(keySize(this, range.begin) + keySize(this, range.end))
  }

  #addReadKey(keyString: string, key: Uint8Array): void {
    if (this.#readKeys.has(keyString)) return
    this.#readKeys.set(keyString, key)
    this.#addSize(2 * keySize(this, key) + 1)
  }

  get hasWrites(): boolean {
    return !this.#overlay.isEmpty || this.#versionstampedKeys.length > 0
  }

  cancelWatches(): void {
    for (const watch of this.#watches) watch.onCancel?.()
  }

  toCommitRequest(): CommitRequest {
    const mutations = this.#overlay.mutations()
    for (const mutation of this.#versionstampedKeys) mutations.push(mutation)
    const readConflicts = this.#readRanges === undefined ? [] : [...this.#readRanges.values()]
    this.#readKeys.forEach((key, keyString) => readConflicts.push(new Bytes.Single(key, keyString)))
    return new AttemptCommitRequest(mutations, readConflicts, this.#watches)
  }

  /** The version of the snapshot: that of the newest commit that this try sees. */
  get readVersion(): Effect.Effect<bigint> {
    return this.isAborted() ? this.#die() : this.#trackRead(this.driver.readVersion)
  }

  // --- internal ---

  /** Whether nothing can be done with this try any more. */
  isAborted(): boolean {
    if (this.#closed) this.fail(new BackendError.Closed({ message: "this transaction has ended: nothing may use it" }))
    return this.failure !== undefined
  }

  #die(): Effect.Effect<never> {
    return Effect.die(new Aborted(this.failure!))
  }

  #trackRead<A>(driverRead: Effect.Effect<A, BackendError.BackendError>): Effect.Effect<A> {
    const read = evaluateEager(driverRead)
    if (isResolved(read)) return read
    return Effect.suspend(() => {
      this.pendingReads++
      return Effect.matchCauseEffect(read, {
        onSuccess: (value) => {
          this.pendingReads--
          this.onReadSettled?.()
          return Effect.succeed(value)
        },
        onFailure: (cause) => {
          this.pendingReads--
          this.onReadSettled?.()
          for (const reason of cause.reasons) {
            if (reason._tag === "Fail") {
              this.failure ??= reason.error
              return this.#die()
            }
          }
          return Effect.failCause(cause as any)
        }
      })
    })
  }

  #abortUnreadable(_key: Uint8Array): Effect.Effect<never> {
    this.fail(unreadableError("reading"))
    return this.#die()
  }

  #checkKey(key: Uint8Array): boolean {
    const length = keySize(this, key)
    if (length <= KEY_LIMIT_BYTES) return true
    this.fail(
      new BackendError.KeyTooLarge({
        message: `a key has ${length - KEY_PREFIX_ALLOWANCE_BYTES} bytes, and at most ${
          KEY_LIMIT_BYTES - KEY_PREFIX_ALLOWANCE_BYTES
        } fit: shorten its elements`
      })
    )
    return false
  }

  #checkWrite(key: Uint8Array, value: Uint8Array | undefined, reservedBytes = 0): boolean {
    if (this.isAborted() || !this.#checkKey(key)) return false
    const limit = VALUE_LIMIT_BYTES - reservedBytes
    if (value === undefined || value.length <= limit) return true
    this.fail(
      new BackendError.ValueTooLarge({
        message: `a value has ${value.length} bytes, and at most ${limit} fit: split it over several keys`
      })
    )
    return false
  }

  #addSize(bytes: number): void {
    this.size += bytes
    if (this.size > TRANSACTION_LIMIT_BYTES) {
      this.fail(
        new BackendError.TransactionTooLarge({
          message: `the transaction has over ${TRANSACTION_LIMIT_BYTES} bytes: do the work in several transactions`
        })
      )
    }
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
    this.addReadConflict(reverse ? { begin: last, end } : { begin, end: Bytes.next(last) })
  }

  /** Forward and reverse: the store's rows of the uncleared parts, with the entries laid over them. */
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
    // every written key can hide one row of the store at the most
    const fetchLimit = limit === Infinity ? Infinity : limit + keys.length
    const rows = new Map<string, Uint8Array>()
    const parts = overlay.uncleared(from, to)
    if (reverse) parts.reverse()
    let complete = true
    let lastKey = reverse ? from : to
    for (const part of parts) {
      const remaining = fetchLimit - rows.size
      const begin = Bytes.fromText(part.begin)
      const end = Bytes.fromText(part.end)
      const storeRows = yield* this.#trackRead(this.driver.getRange(begin, end, { limit: remaining, reverse }))
      if (!snapshot) this.#addRangeConflict(begin, end, storeRows, remaining, reverse)
      for (const row of storeRows) rows.set(Bytes.toText(row.key), row.value)
      if (storeRows.length >= remaining) {
        complete = false
        lastKey = Bytes.toText(storeRows[storeRows.length - 1]!.key)
        break
      }
    }
    for (const key of keys) {
      if (!complete && (reverse ? key < lastKey : key > lastKey)) continue
      const entry = overlay.entries.get(key)!
      if (entry.op === "versionstampedValue") return yield* this.#abortUnreadable(Bytes.fromText(key))
      if (entry.op === "clear") rows.delete(key)
      else rows.set(key, entry.op === "set" ? entry.value : addBytes(rows.get(key), entry.operand))
    }
    const resultKeys = [...rows.keys()].sort()
    if (reverse) resultKeys.reverse()
    if (resultKeys.length > limit) resultKeys.length = limit
    if (resultKeys.length < limit && (reverse ? bound !== low : bound !== high)) {
      return yield* this.#abortUnreadable(Bytes.fromText(bound))
    }
    return resultKeys.map((key): KeyValue => ({ key: Bytes.fromText(key), value: rows.get(key)! }))
  }

  /** How far a range can be read before it meets what this transaction writes with a versionstamp (3). */
  #readableBound(low: string, high: string, reverse: boolean): Effect.Effect<string> {
    const overlapping = this.#unreadableRanges.filter(({ begin, end }) => begin < high && end > low)
    if (overlapping.length === 0) return Effect.succeed(reverse ? low : high)
    return Effect.map(this.#trackRead(this.driver.readVersion), (version) => {
      let bound = reverse ? low : high
      for (const range of overlapping) {
        const begin = Bytes.fromText(range.begin)
        new DataView(begin.buffer, begin.byteOffset).setBigUint64(range.position, version + 1n)
        const from = Bytes.toText(begin)
        const to = range.end
        if (reverse) {
          if (to > bound) bound = to < high ? to : high
        } else if (from < bound) bound = from > low ? from : low
      }
      return bound
    })
  }
}

const covers = ({ begin, end }: UnreadableRange, keyString: string): boolean => begin <= keyString && keyString < end

const keySize = (tx: Attempt, key: Uint8Array): number =>
  Math.max(0, key.length - tx.prefix.length) + KEY_PREFIX_ALLOWANCE_BYTES

const unreadableError = (operation: string) =>
  new BackendError.AccessedUnreadable({
    message: `${operation} a key that this transaction writes with a versionstamp: it is known only after the commit`
  })
