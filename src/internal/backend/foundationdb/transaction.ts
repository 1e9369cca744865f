/**
 * Runs one transaction attempt (`DriverTransaction`) on FoundationDB's client. The library buffers its writes and
 * tracks its reads itself, so this module passes both to the client only at the commit.
 *
 * It also makes three checks that FoundationDB does not make:
 *
 * - The tenant must still exist in this format. Otherwise a commit that follows the tenant's removal would leave keys
 *   that belong to no tenant. The key with the tenant's format version, its _format marker_, shows that (invariant 9).
 * - The store must not have been restored from a backup since the attempt began (invariant 8).
 * - To save a round trip, the library can predict a value instead of reading it. Such a _speculative read_ must turn
 *   out to be right (invariants 6 and 7).
 *
 * Owner: one transaction attempt.
 *
 * 1. All reads are snapshot reads. Read conflict ranges come only from the commit request.
 * 2. Read conflict ranges are added before the mutations. The client removes already written keys from a new read
 *    conflict range, so a key that is both read and written would otherwise lose its read conflict.
 * 3. FoundationDB adds the write conflict range of every mutation itself. For a versionstamped key it uses the final
 *    key.
 * 4. Watches are armed after the mutations, so they compare against the written values. A watch's callbacks run only
 *    after the commit has succeeded, and never if the commit fails.
 * 5. A commit without writes is not sent unless it arms watches. The data that it read is already durable.
 * 6. Speculative reads are accepted until the first real read. They are validated concurrently with that read, or
 *    before the commit. No real read or commit succeeds unless all of them were correct.
 * 7. A transaction that writes, arms no watch and has not read saves a round trip by using the version of this layer's
 *    latest commit as its read version (`readVersionCache.ts`). Its speculative reads are then validated at a past
 *    version, and the keys may have changed since. The commit therefore adds a read conflict for every speculative
 *    read, even for a snapshot read.
 * 8. A transaction belongs to the epoch in which it began. Each detected restore starts a new epoch
 *    (`restoreDetector.ts`). If the commit is acknowledged in a later one, the result is unknown.
 * 9. A transaction cannot commit, even if it is read-only, unless its tenant has a format marker of this version. That
 *    key is checked together with the first read (`formatMarkerCache.ts`), and a commit has a read conflict on it. So
 *    no commit follows the tenant's removal, or the start of a migration, which changes the marker first.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type {
  CommitRequest,
  DriverTransaction,
  KeyRange,
  KeyValue,
  Mutation,
  SpeculativeReads,
  WatchRequest
} from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { firstKeyOf } from "../shared/directory.ts"
import {
  findSpeculativeRead,
  isAssumedEmpty,
  speculationConflictError,
  type SpeculativeRead
} from "../shared/speculation.ts"
import { lateCommitError } from "../shared/timeline.ts"
import { sameValue, VERSIONSTAMP_BYTES } from "../shared/values.ts"
import { toBackendError } from "./errors.ts"
import { allAfterSettled, type FdbModule, type FdbRows, type FdbTransaction } from "./fdbModule.ts"
import { type FoundationDbSession, toVersion } from "./session.ts"
import { TransactionLoan } from "./transactionLoan.ts"

/** Largest row limit that the client accepts. A transaction cannot read more rows than this within its time limit. */
const MAX_ROW_LIMIT = 2 ** 31 - 1

type Direction = "forward" | "reverse"

/** Converts a `Buffer` from the package to a plain `Uint8Array`, without copying. */
const toUint8Array = (bytes: Uint8Array): Uint8Array => new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.byteLength)

/** Appends the versionstamp's offset as four little-endian bytes, as FoundationDB expects. */
const withPosition = (bytes: Uint8Array, position: number): Uint8Array => {
  const out = new Uint8Array(bytes.length + 4)
  out.set(bytes)
  new DataView(out.buffer).setUint32(bytes.length, position, true)
  return out
}

const applyMutation = (fdb: FdbModule, transaction: FdbTransaction, mutation: Mutation): void => {
  const { Add, SetVersionstampedKey, SetVersionstampedValue } = fdb.MutationType
  switch (mutation.op) {
    case "set":
      return transaction.set(mutation.key, mutation.value)
    case "clear":
      return transaction.clear(mutation.key)
    case "clearRange":
      return transaction.clearRange(mutation.begin, mutation.end)
    case "add":
      return transaction.atomicOpNative(Add, mutation.key, mutation.operand)
    case "versionstampedKey": {
      const key = withPosition(mutation.key, mutation.position)
      return transaction.atomicOpNative(SetVersionstampedKey, key, mutation.value)
    }
    case "versionstampedValue": {
      const value = withPosition(mutation.value, mutation.position)
      return transaction.atomicOpNative(SetVersionstampedValue, mutation.key, value)
    }
  }
}

/** A watch whose commit has not finished yet. Its callbacks wait for `activate`. */
interface PendingWatch {
  readonly activate: () => void
  readonly drop: () => void
}

const armWatch = (session: FoundationDbSession, loan: TransactionLoan, request: WatchRequest): PendingWatch => {
  let phase: "committing" | "armed" | "finished" = "committing"
  let deferredCallback: (() => void) | undefined
  const settle = (callback: () => void) => {
    if (phase === "armed") {
      phase = "finished"
      callback()
    } else if (phase === "committing") deferredCallback = callback
  }
  const cancel = session.trackWatch(
    loan.watch(request.key),
    () => settle(request.fire),
    (error) => settle(() => request.fail(error))
  )
  const drop = () => {
    phase = "finished"
    cancel()
  }
  request.onCancel = drop
  return {
    activate: () => {
      if (phase !== "committing") return
      request.survivesReconnects = true
      phase = deferredCallback === undefined ? "armed" : "finished"
      deferredCallback?.()
    },
    drop
  }
}

class FoundationDbTransaction implements DriverTransaction, SpeculativeReads {
  readonly #session: FoundationDbSession
  /** The client's native transaction, which is borrowed from a pool until `close`. */
  readonly #loan: TransactionLoan
  readonly #epoch: number
  /** When the first real read began. */
  #startedMillis: number | undefined
  /** The tenant's prefix, which is the key of its format marker. It is derived from the first key that is used. */
  #formatMarkerKey: Uint8Array | undefined
  #speculativeReads: Map<string, SpeculativeRead> | undefined
  /** The validation of the speculative reads, once it has started. */
  #validation: Promise<unknown> | undefined
  #formatMarkerCheck: Promise<unknown> | undefined
  #isFormatMarkerChecked = false
  #isUrgent = false
  /** Why the format marker forbids a commit, if it does. */
  #formatMarkerError: BackendError | undefined
  readonly #elapsedMillis = () => this.#startedMillis === undefined ? 0 : performance.now() - this.#startedMillis

  constructor(session: FoundationDbSession, transaction: FdbTransaction) {
    this.#session = session
    this.#epoch = session.restoreDetector.timeline.epoch
    this.#loan = new TransactionLoan(session, transaction)
  }

  get speculativeReads(): SpeculativeReads {
    return this
  }

  markUrgent(): void {
    this.#isUrgent = true
    if (!this.#loan.isEnded) this.#session.prioritize(this.#loan.transaction)
  }

  assume(range: KeyRange, value: Uint8Array | undefined): boolean {
    if (this.#startedMillis !== undefined || this.#session.readVersionCache.version === undefined) return false
    if (findSpeculativeRead(this.#speculativeReads, range.begin) !== undefined) return false
    this.#speculativeReads ??= new Map()
    this.#speculativeReads.set(Bytes.toLatin1(range.begin), { range, value })
    return true
  }

  get readVersion(): Effect.Effect<bigint, BackendError> {
    return Effect.map(this.#read(() => this.#loan.transaction.getReadVersion()), toVersion)
  }

  get(key: Uint8Array): Effect.Effect<Uint8Array | undefined, BackendError> {
    this.#formatMarkerKey ??= this.#session.formatMarkerOf(key)
    const speculativeRead = findSpeculativeRead(this.#speculativeReads, key)
    if (speculativeRead !== undefined) return Effect.succeed(speculativeRead.value)
    return Effect.map(this.#read(() => this.#loan.snapshot.get(key)), (value) => value && toUint8Array(value))
  }

  getRange(
    begin: Uint8Array,
    end: Uint8Array,
    options: { readonly limit: number; readonly reverse: boolean }
  ): Effect.Effect<ReadonlyArray<KeyValue>, BackendError> {
    this.#formatMarkerKey ??= this.#session.formatMarkerOf(begin)
    if (isAssumedEmpty(this.#speculativeReads, { begin, end })) return Effect.succeed([])
    return this.#readRange(begin, end, options.limit, options.reverse ? "reverse" : "forward", 1, [])
  }

  commit(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    this.#formatMarkerKey ??= this.#session.formatMarkerOf(firstKeyOf(request))
    return Effect.flatMap(Effect.suspend(() => this.#failIfRestored(request.mutations.length > 0)), (hasWrites) => {
      const usesCachedVersion = hasWrites && request.watches.length === 0 && this.#tryUseCachedVersion()
      const commit = () => {
        if (this.#formatMarkerError !== undefined) return Effect.fail(this.#formatMarkerError)
        return hasWrites ? this.#commitWrite(request, usesCachedVersion) : this.#commitReadOnly(request)
      }
      const needsFormatMarkerCheck = this.#formatMarkerKey !== undefined && !this.#isFormatMarkerChecked
      if (!needsFormatMarkerCheck && this.#speculativeReads === undefined) return commit()
      // A read of nothing runs the checks that accompany every read.
      return Effect.flatMap(this.#read(() => Promise.resolve()), commit)
    })
  }

  close(): void {
    this.#loan.end()
  }

  /** Returns `value` only if the store is still in the epoch in which this transaction began. */
  #failIfRestored<A>(value: A): Effect.Effect<A, BackendError> {
    return this.#session.restoreDetector.confirm(this.#epoch, value)
  }

  #read<A>(operation: () => Promise<A>): Effect.Effect<A, BackendError> {
    return Effect.flatMap(this.#validateAndRead(operation), (value) => this.#failIfRestored(value))
  }

  #validateAndRead<A>(operation: () => Promise<A>): Effect.Effect<A, BackendError> {
    return Effect.suspend(() => {
      this.#startedMillis ??= performance.now()
      const validateAndRead = () => {
        if (this.#formatMarkerKey !== undefined) {
          this.#formatMarkerCheck ??= this.#checkFormatMarker(this.#formatMarkerKey)
        }
        this.#validation ??= allAfterSettled(
          Array.from(this.#speculativeReads?.values() ?? [], (read) => this.#validate(read))
        )
        const result = Promise.resolve().then(operation)
        return allAfterSettled<unknown>([this.#formatMarkerCheck, this.#validation, result]).then(([, , value]) =>
          value as A
        )
      }
      return this.#loan.run(validateAndRead, "read", this.#elapsedMillis)
    })
  }

  #checkFormatMarker(formatMarker: Uint8Array): Promise<void> {
    return this.#session.formatMarkerCache.check(this.#loan.snapshot, formatMarker).then((refusal) => {
      this.#isFormatMarkerChecked = true
      this.#formatMarkerError = refusal
    })
  }

  // @effect-diagnostics-next-line asyncFunction:off
  async #validate({ range: { begin, end }, value }: SpeculativeRead): Promise<void> {
    const isValid = value === undefined
      ? await this.#readRangeBatch(begin, end, 1, "forward", 1).then(({ more, results }) =>
        results.length === 0 && !more
      )
      : sameValue(await this.#loan.snapshot.get(begin), value)
    if (!isValid) throw speculationConflictError()
  }

  /**
   * Uses the cached read version as the transaction's read version, unless the transaction has already read.
   * Returns whether the cached version was used.
   */
  #tryUseCachedVersion(): boolean {
    if (this.#startedMillis !== undefined || this.#loan.isEnded) return false
    const { version } = this.#session.readVersionCache
    if (version !== undefined) this.#loan.transaction.setReadVersion(version)
    return version !== undefined
  }

  #readRangeBatch(
    begin: Uint8Array,
    end: Uint8Array,
    limit: number,
    direction: Direction,
    iteration: number
  ): Promise<FdbRows> {
    const { StreamingMode, keySelector } = this.#session.fdb
    return this.#loan.snapshot.getRangeNative(
      keySelector.firstGreaterOrEqual(begin),
      keySelector.firstGreaterOrEqual(end),
      // The client treats 0 as no limit.
      limit > MAX_ROW_LIMIT ? 0 : limit,
      0,
      StreamingMode.WantAll,
      iteration,
      direction === "reverse"
    )
  }

  /** Reads a range in batches and appends the results to `rows`. */
  #readRange(
    begin: Uint8Array,
    end: Uint8Array,
    limit: number,
    direction: Direction,
    iteration: number,
    rows: Array<KeyValue>
  ): Effect.Effect<ReadonlyArray<KeyValue>, BackendError> {
    const read = this.#read(() => this.#readRangeBatch(begin, end, limit, direction, iteration))
    return Effect.flatMap(read, ({ more, results }) => {
      for (const [key, value] of results) rows.push({ key: toUint8Array(key), value: toUint8Array(value) })
      const remaining = limit - results.length
      const last = results.at(-1)?.[0]
      if (!more || remaining <= 0 || last === undefined) return Effect.succeed(rows)
      return direction === "reverse"
        ? this.#readRange(begin, last, remaining, direction, iteration + 1, rows)
        : this.#readRange(keyAfter(last), end, remaining, direction, iteration + 1, rows)
    })
  }

  /** Completes a commit without writes. Such a commit gets no versionstamp. */
  #commitReadOnly(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    const emptyVersionstamp = new Uint8Array(VERSIONSTAMP_BYTES)
    if (request.watches.length === 0) return Effect.succeed(emptyVersionstamp)
    const commit = this.#loan.run(() => this.#loan.transaction.rawCommit(), "read", this.#elapsedMillis)
    return this.#commitWithWatches(request, () => Effect.as(commit, emptyVersionstamp))
  }

  #commitWrite(request: CommitRequest, usesCachedVersion: boolean): Effect.Effect<Uint8Array, BackendError> {
    const { readVersionCache, restoreDetector } = this.#session
    const speculatedRanges = usesCachedVersion
      ? Array.from(this.#speculativeReads?.values() ?? [], ({ range }) => range)
      : []
    try {
      const { transaction } = this.#loan
      for (const { begin, end } of [...request.readConflicts, ...speculatedRanges]) {
        transaction.addReadConflictRange(begin, end)
      }
      if (this.#formatMarkerKey !== undefined) {
        transaction.addReadConflictRange(this.#formatMarkerKey, keyAfter(this.#formatMarkerKey))
      }
      for (const mutation of request.mutations) applyMutation(this.#session.fdb, transaction, mutation)
    } catch (cause) {
      return Effect.fail(toBackendError(cause, "read", this.#elapsedMillis()))
    }
    return this.#commitWithWatches(request, () => {
      const commit = () => {
        const { transaction } = this.#loan
        this.#session.markCommitting(transaction)
        const highestBefore = restoreDetector.highestVersion
        const stamp = transaction.getVersionstamp()
        // Await the commit first. If it fails, the versionstamp promise may reject earlier, with an error that hides
        // the cause.
        return transaction.rawCommit().then(() => stamp.promise).then((versionstamp) => {
          restoreDetector.recordVersion(toVersion(versionstamp), highestBefore)
          return this.#epoch === restoreDetector.timeline.epoch ? versionstamp : Promise.reject(lateCommitError())
        })
      }
      return Effect.onExitPrimitive(
        Effect.map(this.#loan.run(commit, "commit", this.#elapsedMillis), toUint8Array),
        (exit) => {
          if (Exit.isSuccess(exit)) {
            readVersionCache.advance(exit.value)
            // A cached version bypasses the cluster's throttling, so only a commit that has passed the throttling
            // extends the cache's life. An urgent transaction, such as a heartbeat, may have been exempt.
            if (!usesCachedVersion && !this.#isUrgent) readVersionCache.renew()
          } else {
            readVersionCache.invalidate()
          }
        }
      )
    })
  }

  /** Arms the request's watches and then runs the commit. */
  #commitWithWatches(
    request: CommitRequest,
    commit: () => Effect.Effect<Uint8Array, BackendError>
  ): Effect.Effect<Uint8Array, BackendError> {
    const watches: Array<PendingWatch> = []
    try {
      for (const watch of request.watches) watches.push(armWatch(this.#session, this.#loan, watch))
    } catch (cause) {
      for (const watch of watches) watch.drop()
      return Effect.fail(toBackendError(cause, "read", this.#elapsedMillis()))
    }
    return Effect.onExit(commit(), (exit) =>
      Effect.sync(() => {
        if (Exit.isFailure(exit)) return watches.forEach((watch) => watch.drop())
        // Cancelling a read-only transaction when it ends would cancel its watches too.
        if (!this.#loan.isEnded) this.#session.markCommitting(this.#loan.transaction)
        for (const watch of watches) watch.activate()
      }))
  }
}

export const begin = (session: FoundationDbSession): Effect.Effect<DriverTransaction, BackendError> =>
  Effect.map(session.begin, (transaction) => new FoundationDbTransaction(session, transaction))
