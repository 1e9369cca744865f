/**
 * Runs one transaction attempt (`DriverTransaction`) on PostgreSQL. It is not one SQL transaction: it reads from a
 * read-only snapshot, and then sends its writes to a procedure that checks them for conflicts. Its body therefore locks
 * no rows. It reads in one _partition_, normally a tenant.
 *
 * A _speculative read_ returns a value that the library has predicted, which saves a round trip. For example, the
 * library predicts an empty queue, although another process has just sent a message. The next real read or the commit
 * then fails with `Conflict`, so nothing that rests on the wrong value is stored.
 *
 * A commit's _read conflicts_ are the keys that must not have changed since its _read version_. A commit can also _arm_
 * (register) _watches_, each of which wakes a waiter when its key is written later.
 *
 * Owner: one transaction attempt.
 *
 * 1. All reads use one snapshot (`reads/snapshots.ts`). The transaction joins the snapshot on its first read and leaves it
 *    before the commit or on close. The first read or speculative read determines the transaction's partition.
 * 2. Speculative reads are accepted until the transaction has a snapshot. The first real read validates them, and no
 *    real read succeeds unless all of them were correct. A transaction body therefore never sees a wrong speculative
 *    value together with real data.
 * 3. Speculative reads that are still unvalidated are sent with the commit, and PostgreSQL validates them. The commit's
 *    read version is chosen before the commit is sent. A commit that writes nothing or arms a watch
 *    instead validates the speculative reads with a separate read first.
 * 4. A commit that has read conflicts but no snapshot uses the cached version of the partition, or reads the version
 *    first.
 * 5. A commit without writes is not sent. If the transaction read data that may not be durable, the commit waits until it
 *    is (`commits/durability.ts`). A commit with writes needs no such wait, because it follows that data in the WAL.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { constVoid, identity } from "effect/Function"
import type { CommitRequest, DriverTransaction, KeyRange, KeyValue, SpeculativeReads } from "../../../../Backend.ts"
import { TRANSACTION_LIMIT_MILLIS } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { SingleKeyRange } from "../../../base/encoding/singleKey.ts"
import { CallbackRead, suspendEager } from "../../../base/runtime/eager.ts"
import type { DriverLog } from "../../shared/driverLog.ts"
import { closedError, removedError } from "../../shared/errors.ts"
import { findSpeculativeRead, isAssumedEmpty, type SpeculativeRead } from "../../shared/speculation.ts"
import { sameValue, VERSIONSTAMP_BYTES } from "../../shared/values.ts"
import type { CommitInput } from "../commits/commitGroup.ts"
import type { DurabilityWaits } from "../commits/durability.ts"
import type { GroupCommitter } from "../commits/groupCommit.ts"
import type { PendingCommits } from "../commits/pendingCommits.ts"
import {
  conflictError,
  incarnationEndedError,
  multipleDirectoriesError,
  readOnlyLayerError,
  toAttemptError,
  toBackendError,
  transactionTimeoutError
} from "../common/errors.ts"
import { isWithinPartition, MAX_INDEXED_KEY_BYTES, type Partition, partitionOf } from "../common/partitions.ts"
import { type ReadWriteSet, toReadWriteSet } from "../common/writeSet.ts"
import type { Pool } from "../connections/pool.ts"
import type { WatchRegistry } from "../notifications/watches.ts"
import type { SummaryCodec } from "../notifications/writeSummary.ts"
import type { Snapshot, SnapshotManager } from "../reads/snapshots.ts"
import type { IncarnationTracker } from "../timeline/incarnation.ts"
import type { VersionCache } from "../timeline/versionCache.ts"

/** The state that all transactions of a backend layer share. */
export interface PostgresContext {
  /** Schema name, quoted as a SQL identifier. */
  readonly schema: string
  readonly readPool: Pool
  readonly snapshots: SnapshotManager
  readonly incarnations: IncarnationTracker
  readonly versionCache: VersionCache
  readonly summaries: SummaryCodec
  readonly committer: GroupCommitter
  readonly pendingCommits: PendingCommits
  readonly durability: DurabilityWaits
  readonly watches: WatchRegistry
  readonly log: DriverLog
  isClosed: boolean
}

class PostgresTransaction implements DriverTransaction, SpeculativeReads {
  /** The id of the period between restarts, failovers or restores in which the attempt began, and must also end. */
  readonly incarnation: string
  readonly #context: PostgresContext
  #snapshot: Snapshot | undefined
  #partition: Partition | undefined
  /** Unvalidated speculative reads, keyed by the begin key of their range. */
  #speculativeReads: Map<string, SpeculativeRead> | undefined
  /** Time of the first speculative read, or `Infinity` if there was none. It starts the transaction time limit. */
  #speculationStartMillis = Infinity
  #hasReadVersion = false
  /** Number of speculative reads whose validation is in flight. */
  #pendingValidations = 0
  #speculationFailed = false
  /** Whether a read has returned data that may not be durable yet. */
  #hasUnconfirmedReads = false
  #isUrgent = false
  #ended = false

  constructor(context: PostgresContext) {
    this.#context = context
    this.incarnation = context.incarnations.current
  }

  get speculativeReads(): SpeculativeReads {
    return this
  }

  markUrgent(): void {
    this.#isUrgent = true
  }

  assume(range: KeyRange, value: Uint8Array | undefined): boolean {
    // Do not speculate on a range that is slow because it starts with many deleted rows. A real read skips them
    // (`reads/scanHints.ts`), but the validation in the SQL procedure `commit` would scan them all.
    if (this.#context.snapshots.scanHints.isSlow(range)) return false
    const keyString = Bytes.toLatin1(range.begin)
    if (keyString.length >= MAX_INDEXED_KEY_BYTES || this.#speculativeReads?.has(keyString)) return false
    const partition = partitionOf(range.begin)
    // The commit knows only of its own partition in which tables the keys are.
    if (!(range instanceof SingleKeyRange || isWithinPartition(partition, range))) return false
    if (!this.#trySpeculate(partition)) return false
    this.#speculativeReads ??= new Map()
    this.#speculativeReads.set(keyString, { range, value })
    return true
  }

  /**
   * Returns whether a speculative read in the partition is allowed, and starts speculation if so. Speculation needs a
   * cached version. Without one, the commit must read the version anyway, which saves nothing.
   */
  #trySpeculate(partition: Partition): boolean {
    if (this.#snapshot !== undefined || this.#hasReadVersion) return false
    if (this.#partition !== undefined && this.#partition !== partition) return false
    if (this.#speculationStartMillis !== Infinity) return true
    if (this.#cachedVersion(partition) === undefined) return false
    this.#partition = partition
    this.#speculationStartMillis = performance.now()
    return true
  }

  /** Returns a recent version of the partition that is at least that of every acknowledged commit of this layer. */
  #cachedVersion(partition: Partition): bigint | undefined {
    const { versionCache, watches } = this.#context
    const notified = watches.of(partition)?.currentVersion
    return notified !== undefined && notified >= versionCache.highest(partition)
      ? notified
      : versionCache.get(partition)
  }

  get #version(): bigint | undefined {
    return this.#snapshot?.version
  }

  get readVersion(): Effect.Effect<bigint, BackendError> {
    return suspendEager(() => {
      if (this.#version !== undefined) return Effect.succeed(this.#version)
      // The version arrives with the response to the snapshot's first read.
      if (this.#partition !== undefined) return Effect.map(this.#awaitSnapshot(), () => this.#version!)
      if (this.#context.incarnations.isReadOnly) return Effect.succeed(0n)
      this.#hasReadVersion = true
      return Effect.tryPromise({
        try: () => this.#readGlobalVersion(),
        catch: (cause) => toAttemptError(cause, "read")
      })
    })
  }

  get(key: Uint8Array): Effect.Effect<Uint8Array | undefined, BackendError> {
    const speculativeRead = findSpeculativeRead(this.#speculativeReads, key)
    if (speculativeRead !== undefined) return Effect.succeed(speculativeRead.value)
    return this.#read(key, undefined, (rows) => rows[0]?.value)
  }

  getRange(
    begin: Uint8Array,
    end: Uint8Array,
    { limit, reverse }: { readonly limit: number; readonly reverse: boolean }
  ): Effect.Effect<ReadonlyArray<KeyValue>, BackendError> {
    if (isAssumedEmpty(this.#speculativeReads, { begin, end })) return Effect.succeed([])
    return this.#read(undefined, { begin, end }, identity, limit, reverse)
  }

  commit(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    return suspendEager(() => {
      const failure = this.#failure()
      if (failure !== undefined) return Effect.fail(failure)
      if (this.#context.incarnations.isReadOnly && request.mutations.length + request.watches.length > 0) {
        return Effect.fail(readOnlyLayerError())
      }
      if (this.#needsValidation(request)) {
        return Effect.flatMap(this.#awaitSnapshot(), () => this.commit(request))
      }
      if (this.#snapshot?.isRemoved === true) return Effect.fail(removedError())
      if (request.mutations.length > 0) return this.#commitWrite(request)
      return Effect.flatMapEager(this.#confirmReads(), () => this.#commitReadOnly(request))
    })
  }

  /** Waits until everything that the transaction has read is durable. No read may follow. */
  #confirmReads(): Effect.Effect<void, BackendError> {
    if (!this.#hasUnconfirmedReads) return Effect.void
    return Effect.tryPromise({
      try: () => {
        this.close()
        return this.#context.durability.confirm(this.incarnation, this.#partition!, this.#version!)
      },
      catch: (cause) => toAttemptError(cause, "read")
    })
  }

  close(): void {
    if (!this.#ended) this.#snapshot?.leave()
    this.#ended = true
  }

  /**
   * Returns whether the commit must wait for speculative reads to be validated. A validation can also still be in
   * flight, if the body started a real read and did not wait for its result.
   */
  #needsValidation({ mutations, watches }: CommitRequest): boolean {
    if (this.#speculativeReads === undefined) return this.#pendingValidations > 0
    return mutations.length === 0 || watches.length > 0
  }

  /** Returns the error that prevents the transaction from continuing, if there is one. */
  #failure(): BackendError | undefined {
    if (this.#context.isClosed) return closedError()
    if (this.incarnation !== this.#context.incarnations.current) return incarnationEndedError()
    if (this.#speculationFailed) return conflictError()
    if (performance.now() - this.#speculationStartMillis > TRANSACTION_LIMIT_MILLIS) return transactionTimeoutError()
    return this.#snapshot?.failure()
  }

  /** Sends a read without keys, after which the version is known and the speculative reads are validated. */
  #awaitSnapshot(): Effect.Effect<unknown, BackendError> {
    return this.#read(undefined, undefined, constVoid)
  }

  #read<A>(
    key: Uint8Array | undefined,
    range: KeyRange | undefined,
    toResult: (rows: ReadonlyArray<KeyValue>) => A,
    limit = Infinity,
    reverse = false
  ): Effect.Effect<A, BackendError> {
    return new CallbackRead<A, BackendError>((respond) => {
      const onFailure = (error: BackendError) => respond(Exit.fail(error))
      const failure = this.#failure()
      if (failure !== undefined) return onFailure(failure)
      if (this.#ended) return onFailure(closedError())
      this.#partition ??= partitionOf(key ?? range!.begin)
      this.#snapshot ??= this.#join(this.#partition)
      const onSuccess = (rows: ReadonlyArray<KeyValue>, isUnconfirmed: boolean) => {
        this.#hasUnconfirmedReads ||= isUnconfirmed
        respond(this.#speculationFailed ? Exit.fail(conflictError()) : Exit.succeed(toResult(rows)))
      }
      this.#snapshot.read({ key, range, limit, reverse, onSuccess, onFailure })
    })
  }

  /** Joins a snapshot and enqueues the validation of all speculative reads ahead of any other read. */
  #join(partition: Partition): Snapshot {
    const snapshot = this.#context.snapshots.join(partition, this.#isUrgent)
    for (const { range, value } of this.#speculativeReads?.values() ?? []) {
      const onSuccess = (rows: ReadonlyArray<KeyValue>, isUnconfirmed: boolean) => {
        this.#pendingValidations--
        this.#hasUnconfirmedReads ||= isUnconfirmed
        if (!sameValue(rows[0]?.value, value)) this.#speculationFailed = true
      }
      this.#pendingValidations++
      snapshot.read({ key: undefined, range, limit: 1, reverse: false, onSuccess, onFailure: () => {} })
    }
    this.#speculativeReads = undefined
    return snapshot
  }

  /**
   * Reads a lower bound for the version of every later commit in any partition. Used when the attempt has not read
   * anything.
   */
  async #readGlobalVersion(): Promise<bigint> {
    const { readPool, schema } = this.#context
    const text = `SELECT GREATEST(last_value, ${schema}.verify_incarnation($1::uuid)) FROM ${schema}.version`
    const [row] = await readPool.execute([{ text, values: [this.incarnation] }])
    return BigInt(row![0]!)
  }

  /**
   * Completes a commit without writes. A watch fires on commits after a base version, so the snapshot's version is read
   * if the request has watches.
   */
  #commitReadOnly({ watches }: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    const emptyVersionstamp = new Uint8Array(VERSIONSTAMP_BYTES)
    if (watches.length === 0) return Effect.succeed(emptyVersionstamp)
    const partition = partitionOf(watches[0]!.key)
    this.#partition ??= partition
    const version = this.#version === undefined
      ? Effect.map(this.#awaitSnapshot(), () => this.#version!)
      : Effect.succeed(this.#version)
    return Effect.flatMap(version, (baseVersion) => {
      if (this.incarnation !== this.#context.incarnations.current) return Effect.fail(incarnationEndedError())
      if (this.#snapshot!.isRemoved) return Effect.fail(removedError())
      for (const watch of watches) this.#context.watches.arm(watch, baseVersion)
      return Effect.succeed(emptyVersionstamp)
    })
  }

  #commitWrite(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    return Effect.flatMapEager(this.#toCommitInput(request), (input) => this.#submit(request, input))
  }

  /**
   * Converts a commit request to a `CommitInput`. If the request has read conflicts, this also determines its read
   * version.
   */
  #toCommitInput(request: CommitRequest): Effect.Effect<CommitInput, BackendError> {
    let rwSet: ReadWriteSet
    try {
      rwSet = toReadWriteSet(request)
    } catch (cause) {
      return Effect.fail(toBackendError(cause, "read"))
    }
    const failure = this.#failure()
    if (failure !== undefined) return Effect.fail(failure)
    if (this.#speculationStartMillis !== Infinity && rwSet.partitions[0] !== this.#partition) {
      return Effect.fail(multipleDirectoriesError())
    }
    if (rwSet.readKeys.length + rwSet.readRanges.length === 0) {
      return Effect.succeed({ rwSet, readVersion: undefined })
    }
    const partition = rwSet.partitions[0]!
    if (this.#version !== undefined) {
      return partition === this.#partition
        ? Effect.succeed({ rwSet, readVersion: this.#version })
        : Effect.fail(multipleDirectoriesError())
    }
    const cachedVersion = this.#cachedVersion(partition)
    if (cachedVersion !== undefined) return Effect.succeed({ rwSet, readVersion: cachedVersion })
    this.#partition = partition
    return Effect.map(this.#awaitSnapshot(), () => ({ rwSet, readVersion: this.#version }))
  }

  #submit(
    request: CommitRequest,
    { rwSet, readVersion }: CommitInput
  ): Effect.Effect<Uint8Array, BackendError> {
    return Effect.callback((resume) => {
      this.close()
      const keys = request.watches.map(({ key }) => Bytes.toLatin1(key))
      const startsAtCommit = keys.map((key) => this.#startsAtCommit(key, rwSet))
      // The committer adds the watched keys that an earlier transaction with the same commit version has written.
      const changedKeys: Array<string> = []
      const arm = (version: bigint) =>
        request.watches.forEach((watch, i) => {
          const { watches } = this.#context
          if (changedKeys.includes(keys[i]!)) return watch.fire()
          if (!startsAtCommit[i]) return watches.arm(watch, this.#version!)
          // The result of an add includes changes that the transaction has not seen, and these must fire the watch.
          const isAdd = rwSet.points.get(keys[i]!)?.op === "add"
          if (isAdd) watches.arm(watch, this.#version ?? version, version)
          else watches.arm(watch, version)
        })
      // `isAwaited` makes the commit notify other processes at once. Those that stream a key's changes ask for that,
      // but this layer hears them only in partitions in which it has watches (`notifications/listener.ts`).
      const mayHaveUnknownSubscribers = request.mayHaveSubscribers === true &&
        this.#context.watches.of(rwSet.partitions[0]!) === undefined
      this.#context.committer.submit({
        incarnation: this.incarnation,
        rwSet,
        readVersion,
        isAwaited: request.isAwaited === true || mayHaveUnknownSubscribers,
        speculativeReads: this.#speculativeReads === undefined ? undefined : [...this.#speculativeReads.values()],
        watchedKeys: keys.filter((_, i) => startsAtCommit[i]),
        changedKeys,
        onSuccess: ({ version, versionstamp }) => {
          arm(version)
          resume(Effect.succeed(versionstamp))
        },
        onFailure: (error) => resume(Effect.fail(error))
      })
    })
  }

  /**
   * Returns whether a watch on a key ignores the writes of the commit version, because this commit writes the key or
   * the transaction has no snapshot.
   */
  #startsAtCommit(key: string, { clears, points }: ReadWriteSet): boolean {
    return this.#version === undefined || points.has(key) ||
      clears.some(({ begin, end }) => Bytes.toLatin1(begin) <= key && key < Bytes.toLatin1(end))
  }
}

export const begin = (context: PostgresContext): Effect.Effect<DriverTransaction, BackendError> =>
  suspendEager(() => context.isClosed ? Effect.fail(closedError()) : Effect.succeed(new PostgresTransaction(context)))
