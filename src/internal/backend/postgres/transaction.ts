/**
 * A driver's transaction on a server.
 *
 * Owner: one try of one transaction.
 *
 * 1. All its reads are from one snapshot (`snapshots.ts`), which it joins with the first of them, and leaves before its commit or
 *    at its end. Its lane is that of its first read or guess.
 * 2. It takes guesses until it has a snapshot. They are read with the first read, and no read is answered unless all were right:
 *    a body never sees a wrong guess beside what the store holds.
 * 3. Guesses that no read has checked travel with the commit, whose version is one from before it is sent. A commit that writes
 *    nothing, or arms a watch, reads them.
 * 4. A commit that relies on something and has read nothing takes a version that the layer knows, or reads one first.
 * 5. A commit that writes nothing commits nothing: PostgreSQL shows a commit to others when it is durable.
 */
import * as Effect from "effect/Effect"
import type { CommitRequest, DriverTransaction, SpeculativeReads, KeyRange, KeyValue, WatchRequest } from "../../../Backend.ts"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import { BackendError, InvalidArgument } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { suspendEager } from "../../runtime/eager.ts"
import { sameValue } from "../embedded/pendingCommit.ts"
import { type SpeculativeRead, findSpeculativeRead, isAssumedEmpty } from "../shared/speculation.ts"
import type { CommitInput } from "./commitBatches.ts"
import { closedError, conflictError, transactionTimeoutError, toBackendError } from "./errors.ts"
import type { GroupCommitter, CommitResult } from "./groupCommit.ts"
import { MAX_INDEXED_KEY_BYTES, type Partition, partitionOf } from "./partitions.ts"
import type { Pool } from "./pool.ts"
import type { Snapshot, SnapshotManager } from "./snapshots.ts"
import type { VersionCache } from "./versionCache.ts"
import type { WatchRegistry } from "./watches.ts"
import { type ReadWriteSet, toReadWriteSet } from "./writeSet.ts"

const VERSIONSTAMP_BYTES = 10

/** What transactions of a layer share. */
export interface PostgresContext {
  /** The schema's name as it stands in SQL. */
  readonly schema: string
  readonly readPool: Pool
  readonly snapshots: SnapshotManager
  readonly versionCache: VersionCache
  readonly committer: GroupCommitter
  readonly watches: WatchRegistry
  isClosed: boolean
}

const multipleDirectoriesError = (): BackendError =>
  new BackendError({
    reason: new InvalidArgument({ message: "a transaction relies on keys of several directories" })
  })

export class PostgresTransaction implements DriverTransaction, SpeculativeReads {
  readonly #context: PostgresContext
  #snapshot: Snapshot | undefined
  #partition: Partition | undefined
  /** Those that no read has checked, by the texts of their first keys. */
  #speculativeReads: Map<string, SpeculativeRead> | undefined
  /** Its life begins with its first guess, as with a read. */
  #speculationStartMillis = Infinity
  #hasReadVersion = false
  /** So many guesses are being read. */
  #pendingValidations = 0
  #speculationFailed = false
  #ended = false

  constructor(context: PostgresContext) {
    this.#context = context
  }

  get speculativeReads(): SpeculativeReads {
    return this
  }

  assume(range: KeyRange, value: Uint8Array | undefined): boolean {
    // the commit would walk through what a read steps over
    if (this.#context.snapshots.scanHints.isSlow(range)) return false
    const keyString = Bytes.toText(range.begin)
    if (keyString.length >= MAX_INDEXED_KEY_BYTES || this.#speculativeReads?.has(keyString) || !this.#trySpeculate(partitionOf(range.begin))) return false
    this.#speculativeReads ??= new Map()
    this.#speculativeReads.set(keyString, { range, value })
    return true
  }

  /** See (2). Without a known version it would have to read all the same (4). */
  #trySpeculate(partition: Partition): boolean {
    if (this.#snapshot !== undefined || this.#hasReadVersion || (this.#partition ?? partition) !== partition) return false
    if (this.#speculationStartMillis !== Infinity) return true
    if (this.#context.versionCache.get(partition) === undefined) return false
    this.#partition = partition
    this.#speculationStartMillis = performance.now()
    return true
  }

  get #version(): bigint | undefined {
    return this.#snapshot?.version
  }

  get readVersion(): Effect.Effect<bigint, BackendError> {
    return Effect.suspend(() => {
      if (this.#version !== undefined) return Effect.succeed(this.#version)
      // the reads under way bring it
      if (this.#partition !== undefined) return Effect.map(this.#read(undefined, undefined), () => this.#version!)
      this.#hasReadVersion = true
      return Effect.callback<bigint, BackendError>((resume) => {
        this.#readGlobalVersion().then(
          (version) => resume(Effect.succeed(version)),
          (cause) => resume(Effect.fail(toBackendError(cause, "read")))
        )
      })
    })
  }

  get(key: Uint8Array): Effect.Effect<Uint8Array | undefined, BackendError> {
    const speculativeRead = findSpeculativeRead(this.#speculativeReads, key)
    if (speculativeRead !== undefined) return Effect.succeed(speculativeRead.value)
    return Effect.map(this.#read(key, undefined), (rows) => rows[0]?.value)
  }

  getRange(
    begin: Uint8Array,
    end: Uint8Array,
    { limit, reverse }: { readonly limit: number; readonly reverse: boolean }
  ): Effect.Effect<ReadonlyArray<KeyValue>, BackendError> {
    if (isAssumedEmpty(this.#speculativeReads, { begin, end })) return Effect.succeed([])
    return this.#read(undefined, { begin, end }, limit, reverse)
  }

  commit(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    return suspendEager(() => {
      const failure = this.#failure()
      if (failure !== undefined) return Effect.fail(failure)
      if (this.#needsValidation(request)) return Effect.flatMap(this.#read(undefined, undefined), () => this.commit(request))
      return request.mutations.length === 0 ? this.#commitReadOnly(request) : this.#commitWrite(request)
    })
  }

  close(): void {
    if (!this.#ended) this.#snapshot?.leave()
    this.#ended = true
  }

  /** Whether a commit waits for a read of the guesses (3), also for one that is under way, and that the body has given up. */
  #needsValidation({ mutations, watches }: CommitRequest): boolean {
    return this.#speculativeReads === undefined
      ? this.#pendingValidations > 0
      : mutations.length === 0 || watches.length > 0
  }

  /** Why it cannot go on. */
  #failure(): BackendError | undefined {
    if (this.#context.isClosed) return closedError()
    if (this.#speculationFailed) return conflictError()
    return performance.now() - this.#speculationStartMillis > TRANSACTION_LIMIT_MILLIS ? transactionTimeoutError() : this.#snapshot?.failure()
  }

  #read(
    key: Uint8Array | undefined,
    range: KeyRange | undefined,
    limit = Infinity,
    reverse = false
  ): Effect.Effect<ReadonlyArray<KeyValue>, BackendError> {
    return Effect.callback((resume) => {
      const onFailure = (error: BackendError) => resume(Effect.fail(error))
      const failure = this.#failure() ?? (this.#ended ? closedError() : undefined)
      if (failure !== undefined) return onFailure(failure)
      this.#partition ??= partitionOf(key ?? range!.begin)
      this.#snapshot ??= this.#join(this.#partition)
      const onSuccess = (rows: ReadonlyArray<KeyValue>) => this.#speculationFailed ? onFailure(conflictError()) : resume(Effect.succeed(rows))
      this.#snapshot.read({ key, range, limit, reverse, onSuccess, onFailure })
    })
  }

  /** Joins a snapshot, and asks it of the guesses before all else (2). */
  #join(partition: Partition): Snapshot {
    const snapshot = this.#context.snapshots.join(partition)
    for (const { range, value } of this.#speculativeReads?.values() ?? []) {
      const onSuccess = (rows: ReadonlyArray<KeyValue>) => {
        this.#pendingValidations--
        this.#speculationFailed ||= !sameValue(rows[0]?.value, value)
      }
      this.#pendingValidations++
      snapshot.read({ key: undefined, range, limit: 1, reverse: false, onSuccess, onFailure: () => {} })
    }
    this.#speculativeReads = undefined
    return snapshot
  }

  /** Of a try that has read nothing: a version that every later commit of every lane is above. */
  async #readGlobalVersion(): Promise<bigint> {
    const { connection, preamble } = await this.#context.readPool.acquire()
    try {
      const results = await connection.query(`${preamble}SELECT last_value FROM ${this.#context.schema}.version`)
      return BigInt(results[0]![0]![0] as string)
    } finally {
      this.#context.readPool.release(connection, false)
    }
  }

  /** See (5). A watch needs to know which version it is about. */
  #commitReadOnly({ watches }: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    const emptyVersionstamp = new Uint8Array(VERSIONSTAMP_BYTES)
    if (watches.length === 0) return Effect.succeed(emptyVersionstamp)
    const partition = partitionOf(watches[0]!.key)
    this.#partition ??= partition
    const version = this.#version === undefined
      ? Effect.map(this.#read(undefined, undefined), () => this.#version!)
      : Effect.succeed(this.#version)
    return Effect.map(version, (baseVersion) => {
      for (const watch of watches) this.#context.watches.arm(watch, baseVersion)
      return emptyVersionstamp
    })
  }

  #commitWrite(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    return Effect.flatMapEager(this.toCommitInput(request), (input) => this.#submit(request, input))
  }

  /** What a commit of it asks for, and the version of the snapshot that it relies on, if it does (4). */
  toCommitInput(request: CommitRequest): Effect.Effect<CommitInput, BackendError> {
    let rwSet: ReadWriteSet
    try {
      rwSet = toReadWriteSet(request)
    } catch (cause) {
      return Effect.fail(toBackendError(cause, "read"))
    }
    const failure = this.#failure()
    if (failure !== undefined) return Effect.fail(failure)
    if (this.#speculationStartMillis !== Infinity && rwSet.partitions[0] !== this.#partition) return Effect.fail(multipleDirectoriesError())
    if (rwSet.readKeys.length + rwSet.readRanges.length === 0) {
      return Effect.succeed({ rwSet, readVersion: undefined })
    }
    const partition = rwSet.partitions[0]!
    if (this.#version !== undefined) {
      return partition === this.#partition
        ? Effect.succeed({ rwSet, readVersion: this.#version })
        : Effect.fail(multipleDirectoriesError())
    }
    const cachedVersion = this.#context.versionCache.get(partition)
    if (cachedVersion !== undefined) return Effect.succeed({ rwSet, readVersion: cachedVersion })
    this.#partition = partition
    return Effect.map(this.#read(undefined, undefined), () => ({ rwSet, readVersion: this.#version }))
  }

  #submit(
    request: CommitRequest,
    { rwSet, readVersion }: CommitInput
  ): Effect.Effect<Uint8Array, BackendError> {
    return Effect.callback((resume) => {
      this.close()
      this.#context.committer.submit({
        rwSet,
        readVersion,
        speculativeReads: this.#speculativeReads && [...this.#speculativeReads.values()],
        onSuccess: (result) => {
          for (const watch of request.watches) this.#arm(watch, rwSet, result)
          resume(Effect.succeed(result.versionstamp))
        },
        onFailure: (error) => resume(Effect.fail(error))
      })
    })
  }

  /** A watch is about what was written, or else about what was seen. */
  #arm(watch: WatchRequest, rwSet: ReadWriteSet, { version }: CommitResult): void {
    const keyString = Bytes.toText(watch.key)
    const isWritten = rwSet.points.has(keyString) ||
      rwSet.clears.some(({ begin, end }) => Bytes.toText(begin) <= keyString && keyString < Bytes.toText(end)) ||
      rwSet.versionstamped.some((mutation) => mutation.op === "versionstampedValue" && Bytes.toText(mutation.key) === keyString)
    this.#context.watches.arm(watch, isWritten ? version : this.#version ?? version)
  }
}

/** Begins a transaction. */
export const begin = (context: PostgresContext): Effect.Effect<DriverTransaction, BackendError> =>
  suspendEager(() => context.isClosed ? Effect.fail(closedError()) : Effect.succeed(new PostgresTransaction(context)))
