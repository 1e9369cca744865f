/**
 * The reads of one `transactWith` call, which runs inside the application's own PostgreSQL transaction and on its
 * connection. That transaction can stay open for any time, so its reads are validated by value: the call keeps a
 * _digest_ (a hash of the rows) of each range that it depends on, and the COMMIT fails if the range no longer matches.
 *
 * The stored rows lack two kinds of writes. _Staged_ writes come from earlier calls in this same transaction, and are
 * not committed. A _pending commit_ is another such transaction that has committed, but whose writes are not yet
 * applied to the rows.
 *
 * Owner: the call. The fibers of its effect read concurrently.
 *
 * 1. At most one statement is in flight. Reads that wait for it are sent together. A read leaves the queue only when it
 *    has a result, so interrupting the fiber that sends it loses nothing.
 * 2. A read sees the stored rows, then the writes of pending commits, then those of the transaction's earlier calls.
 *    Only the writes to the range that is read are transferred. An `Attempt` applies them, as it applies its own
 *    writes.
 */
import * as Effect from "effect/Effect"
import * as Semaphore from "effect/Semaphore"
import type { DriverTransaction, KeyRange, KeyValue } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import type { PendingCommits } from "../../backend/postgres/commits/pendingCommits.ts"
import { conflictError } from "../../backend/postgres/common/errors.ts"
import { type Partition, partitionOf } from "../../backend/postgres/common/partitions.ts"
import type { ReadWriteSet } from "../../backend/postgres/common/writeSet.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { AttemptSlices } from "../../base/scheduling/scheduler.ts"
import { Attempt, type Keyspace } from "../transaction/attempt/attempt.ts"
import type { RangeRead } from "../transaction/cache/reads.ts"
import { overlappingWrites } from "./overlappingWrites.ts"
import type { EncodedMutation, ReadDigest, ReadResults, UserCall } from "./userCall.ts"

type Reads = Pick<DriverTransaction, "readVersion" | "get" | "getRange">

const keyRead = (key: Uint8Array): RangeRead => ({ begin: key, end: keyAfter(key), limit: 1, reverse: false })

interface RangeResult {
  readonly rows: ReadonlyArray<KeyValue>
  /** The writes of pending commits and earlier calls to the range, which `rows` does not include. */
  readonly writes: ReadonlyArray<EncodedMutation>
  /** Whether a pending commit writes to the range. */
  readonly isPending: boolean
  /** `null` if the read has no digest, or if an earlier call has overwritten its one key, and so hides what is stored. */
  readonly digest: string | null
}

const toRangeResults = (reads: ReadonlyArray<RangeRead>, results: ReadResults): ReadonlyArray<RangeResult> => {
  const rows = reads.map((): Array<KeyValue> => [])
  for (const [read, key, value] of results.rows) {
    rows[read - 1]!.push({ key: Bytes.fromHex(key), value: Bytes.fromHex(value) })
  }
  const pending = overlappingWrites(reads, results.pending)
  const staged = overlappingWrites(reads, results.staged)
  return reads.map(({ begin, end }, i) => {
    const isOverwritten = staged[i]!.some(([op]) => op !== "add") && equalsBytes(end, keyAfter(begin))
    return {
      rows: rows[i]!,
      writes: [...pending[i]!, ...staged[i]!],
      isPending: pending[i]!.length > 0,
      digest: isOverwritten ? null : results.digests[i]!
    }
  })
}

const replay = (tx: Attempt, { writes }: RangeResult): void => {
  for (const [op, keyHex, valueHex, stamp] of writes) {
    const key = Bytes.fromHex(keyHex)
    const value = Bytes.fromHex(valueHex ?? "")
    if (op === "versionstampedKey") tx.setVersionstampedKey(key, stamp, value)
    else if (op === "versionstampedValue") tx.setVersionstampedValue(key, value, stamp)
    else tx[op](key, value)
  }
}

export class CallReader implements Reads {
  readonly readVersion: Effect.Effect<bigint>
  /** Whether a read may have seen a commit that is visible but not yet known to be durable. */
  hasUnconfirmedReads = false
  /** The time slices of the call's effect. A statement waits for the fibers that wait there, so that it has their reads too. */
  timeSlices: AttemptSlices | undefined
  readonly #call: UserCall
  readonly #keyspace: Keyspace
  readonly #partition: Partition
  readonly #pendingCommits: PendingCommits
  readonly #sending = Semaphore.makeUnsafe(1)
  readonly #queue: Array<{ readonly read: RangeRead; result?: RangeResult }> = []
  /** The digests of the keys that were read, by key. */
  readonly #digests = new Map<string, string | null>()

  constructor(call: UserCall, keyspace: Keyspace, pendingCommits: PendingCommits, version: bigint) {
    this.#call = call
    this.#keyspace = keyspace
    this.#partition = partitionOf(keyspace.prefix)
    this.#pendingCommits = pendingCommits
    this.readVersion = Effect.succeed(version)
  }

  readonly get: Reads["get"] = (key) =>
    Effect.flatMap(this.#fetch(keyRead(key)), (result) => {
      const keyString = Bytes.toLatin1(key)
      // The first digest is kept, so that a later read cannot hide a change.
      if (!this.#digests.has(keyString)) this.#digests.set(keyString, result.digest)
      return this.#applyWrites(result, result.rows[0]?.value, (tx) => tx.get(key))
    })

  readonly getRange: Reads["getRange"] = (begin, end, options) =>
    Effect.flatMap(
      this.#fetch({ begin, end, ...options }),
      (result) => this.#applyWrites(result, result.rows, (tx) => tx.getRange(begin, end, options))
    )

  /**
   * Returns the digests that the commit must check for the read conflicts of the call. If the call depends only on a
   * row's existence, its conflict is on a stand-in key, which `foundRows` maps to the row's key (`existence.ts`). A
   * read with the limit 0 fetches only a digest.
   */
  digests(
    { readKeys, readRanges }: ReadWriteSet,
    foundRows: ReadonlyMap<string, string>
  ): Effect.Effect<ReadonlyArray<ReadDigest>, BackendError> {
    const withDigest = ({ begin, end }: KeyRange, isExistence = false, known?: string | null) =>
      Effect.map(
        known !== undefined
          ? Effect.succeed({ digest: known })
          : this.#fetch({ begin, end, limit: 0, reverse: false }),
        ({ digest }) => digest === null ? [] : [{ begin, end, digest, isExistence }]
      )
    const all = [
      ...readKeys.map((conflictKey) => {
        const key = foundRows.get(conflictKey) ?? conflictKey
        return withDigest(keyRead(Bytes.fromLatin1(key)), key !== conflictKey, this.#digests.get(key))
      }),
      ...readRanges.map((range) => withDigest(range))
    ]
    return Effect.map(allReads(all), (digests) => digests.flat())
  }

  /** Queues a read. Only one statement can be in flight, so the reads that wait for it are sent together. */
  #fetch(read: RangeRead): Effect.Effect<RangeResult, BackendError> {
    return Effect.suspend(() => {
      const entry: { readonly read: RangeRead; result?: RangeResult } = { read }
      this.#queue.push(entry)
      const send = Effect.suspend(() => {
        const reads = this.#queue.map((queued) => queued.read)
        return Effect.map(this.#call.read(this.#partition, reads), (results) => {
          this.hasUnconfirmedReads ||= results.isUnconfirmed
          const answered = this.#queue.splice(0, reads.length)
          toRangeResults(reads, results).forEach((result, index) => {
            answered[index]!.result = result
          })
        })
      })
      // The previous holder of the mutex may have sent this read with its own.
      const sendInTurn = Effect.suspend(() =>
        entry.result === undefined ? Effect.andThen(this.timeSlices?.afterWaiters ?? Effect.void, send) : Effect.void
      )
      return Effect.map(Effect.andThen(Effect.yieldNow, this.#sending.withPermit(sendInTurn)), () => entry.result!)
    })
  }

  /** Returns `stored` if nothing has written to the range, and otherwise reads it again under those writes. */
  #applyWrites<A>(
    result: RangeResult,
    stored: A,
    read: (tx: Attempt) => Effect.Effect<A>
  ): Effect.Effect<A, BackendError> {
    if (result.writes.length === 0) return Effect.succeed(stored)
    const driver: DriverTransaction = {
      readVersion: this.readVersion,
      get: () => Effect.succeed(result.rows[0]?.value),
      getRange: (begin, end, options) => Effect.map(this.#fetch({ begin, end, ...options }), ({ rows }) => rows),
      commit: () => Effect.never,
      close: () => {}
    }
    const options = { keyspace: this.#keyspace, attemptId: new Uint8Array(), attemptNumber: 1, timeMillis: 0 }
    const tx = new Attempt(driver, options)
    replay(tx, result)
    return Effect.catchDefect(read(tx), (defect) => {
      if (tx.failure === undefined) return Effect.die(defect)
      if (!result.isPending || tx.failure.reason._tag !== "AccessedUnreadable") return Effect.fail(tx.failure)
      // A pending commit gets its versionstamp when it is applied. This starts applying all of them, so that a retry of
      // the transaction can read the key.
      this.#pendingCommits.limitBacklog(this.#partition, 0)
      return Effect.fail(conflictError())
    })
  }
}
