/**
 * Group commit for one backend layer.
 *
 * Owner: the backend layer. Each partition has at most one group in flight. Requests that arrive in the meantime form
 * the next group.
 *
 * 1. A group is sent as one query that contains BEGIN, the sub-batches and COMMIT. A client therefore cannot stall
 *    while it holds a partition's lock.
 * 2. Each request completes exactly once. After the group's COMMIT, it gets its version or a conflict. If the
 *    connection is lost, it fails with `CommitUnknown`. If a PostgreSQL error rolls back the group, each request is
 *    retried alone, so that only the request that caused the error fails with it.
 * 3. A request with read conflicts gets its read version before it is sent, even if its transaction read nothing. The
 *    network can delay the request until after its transaction was retried. The early read version makes the delayed
 *    request conflict with the commits made in the meantime.
 * 4. After a group has committed, or may have committed, other processes are notified (`notifier.ts`).
 */
import { randomBytes } from "node:crypto"
import type { BackendError } from "../../../BackendError.ts"
import { TransactionTooOld } from "../../../BackendError.ts"
import * as Errors from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { type CommitInput, commitSql, splitIntoSubBatches } from "./commitBatches.ts"
import type { TextColumn } from "./connection.ts"
import { conflictError, isConnectionLost, toBackendError } from "./errors.ts"
import { CommitNotifier } from "./notifier.ts"
import { type Partition, partitionLockId } from "./partitions.ts"
import type { Checkout, Pool } from "./pool.ts"
import type { VersionCache } from "./versionCache.ts"
import type { ReadWriteSet } from "./writeSet.ts"

/** Maximum number of requests in a group. Their conflicts are checked in a single statement. */
const MAX_GROUP_REQUESTS = 256

/** Estimated SQL size in bytes at which a group accepts no more requests. */
const MAX_GROUP_BYTES = 4_000_000

/** A writer id that matches no backend layer, so that every backend layer acts on the notification. */
const NO_WRITER_ID = 0n

export interface CommitResult {
  readonly version: bigint
  readonly versionstamp: Uint8Array
}

interface QueuedCommit extends CommitInput {
  readonly onSuccess: (result: CommitResult) => void
  readonly onFailure: (error: BackendError) => void
}

type SubBatches = ReadonlyArray<ReadonlyArray<QueuedCommit>>

interface CommitQueue {
  readonly waiting: Array<QueuedCommit>
  isBusy: boolean
  /** Number of requests at the head of `waiting` that must be committed one at a time (invariant 2). */
  unbatchedCount: number
  readonly partitions: ReadonlyArray<Partition>
  /** Advisory lock ids of the partitions, sorted. */
  readonly lockIds: ReadonlyArray<bigint>
}

/** Callbacks through which the backend layer observes its own commits. */
export interface CommitListeners {
  readonly onCommit: (partition: Partition, version: bigint, rwSets: ReadonlyArray<ReadWriteSet>) => void
}

const VERSIONSTAMP_BYTES = 10

const toVersionstamp = (version: bigint, index: number): Uint8Array => {
  const stamp = new Uint8Array(VERSIONSTAMP_BYTES)
  Bytes.writeUint32(stamp, 0, Number(version >> 32n))
  Bytes.writeUint32(stamp, 4, Number(BigInt.asUintN(32, version)))
  Bytes.writeUint16(stamp, 8, index)
  return stamp
}

const snapshotTooOldError = (): BackendError =>
  new Errors.BackendError({
    reason: new TransactionTooOld({
      message: "the transaction's snapshot is older than the conflict log. Retry the transaction"
    })
  })

export class GroupCommitter {
  readonly #pool: Pool
  readonly #schema: string
  readonly #storeId: string
  readonly #listeners: CommitListeners
  readonly #queues = new Map<string, CommitQueue>()
  readonly #versionCache: VersionCache
  readonly #notifier: CommitNotifier
  #inFlight = 0
  /** Set while the backend layer is closing. Called when no request is in flight. */
  #onIdle: (() => void) | undefined
  #writerId = randomBytes(8).readBigInt64BE(0)

  constructor(pool: Pool, schema: string, storeId: string, versionCache: VersionCache, listeners: CommitListeners) {
    this.#versionCache = versionCache
    this.#notifier = new CommitNotifier(pool)
    this.#pool = pool
    this.#schema = schema
    this.#storeId = storeId
    this.#listeners = listeners
  }

  /**
   * Identifies this backend layer's rows in the conflict log, which the backend layer skips when it polls for external
   * commits. A commit with an unknown result is not reported to local watches, so polling must find it. The id
   * therefore changes after each such commit.
   */
  get writerId(): bigint {
    return this.#writerId
  }

  /** Enqueues a commit. Exactly one of `onSuccess` and `onFailure` is called, once. */
  submit(request: QueuedCommit): void {
    // There is one queue per partition, and one per combination of partitions that a commit spans.
    const { partitions } = request.rwSet
    const queueKey = partitions.length === 1 ? partitions[0]! : partitions.join("\n")
    let queue = this.#queues.get(queueKey)
    if (queue === undefined) {
      const lockIds = partitions.map((partition) => partitionLockId(this.#storeId, partition)).sort((a, b) =>
        a < b ? -1 : a > b ? 1 : 0
      )
      queue = { waiting: [], isBusy: false, unbatchedCount: 0, partitions, lockIds }
      this.#queues.set(queueKey, queue)
    }
    this.#inFlight++
    queue.waiting.push(request)
    this.#schedule(queue)
  }

  /** Resolves when no request is in flight and all notifications have been sent. */
  async drain(): Promise<void> {
    if (this.#inFlight > 0) await new Promise<void>((resolve) => this.#onIdle = resolve)
    await this.#notifier.flush()
  }

  #schedule(queue: CommitQueue): void {
    if (queue.isBusy || queue.waiting.length === 0) return
    queue.isBusy = true
    // Wait so that the other requests submitted in this macrotask join the group.
    setImmediate(() => void this.#commit(queue))
  }

  #takeGroup(queue: CommitQueue): ReadonlyArray<QueuedCommit> {
    if (queue.unbatchedCount > 0) {
      queue.unbatchedCount--
      return queue.waiting.splice(0, 1)
    }
    let size = 0
    let count = 0
    while (count < queue.waiting.length && count < MAX_GROUP_REQUESTS && size < MAX_GROUP_BYTES) {
      size += queue.waiting[count++]!.rwSet.estimatedSqlBytes
    }
    return queue.waiting.splice(0, count)
  }

  async #commit(queue: CommitQueue): Promise<void> {
    const group = this.#takeGroup(queue)
    const subBatches = splitIntoSubBatches(group)
    const target = {
      schema: this.#schema,
      writerId: this.#writerId,
      partitions: queue.partitions,
      lockIds: queue.lockIds
    }
    const calls = subBatches.map((subBatch) => commitSql(target, subBatch))
    const sql = `BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE; ${calls.join("; ")}; COMMIT`
    let checkout: Checkout | undefined
    let results: TextColumn | undefined
    try {
      checkout = await this.#pool.acquire()
      results = await checkout.connection.queryColumn(checkout.preamble + sql)
      this.#pool.release(checkout.connection, false)
    } catch (cause) {
      if (checkout === undefined) this.#fail(group, toBackendError(cause, "connect"))
      else {
        this.#pool.release(checkout.connection, true)
        if (isConnectionLost(cause)) this.#onConnectionLost(queue)
        if (isConnectionLost(cause) || group.length === 1) this.#fail(group, toBackendError(cause, "commit"))
        else this.#retryUnbatched(queue, group)
      }
    }
    // Reset the flag first, because a completion callback may submit a new request synchronously.
    queue.isBusy = false
    if (results !== undefined) this.#completeGroup(queue, subBatches, results)
    this.#schedule(queue)
  }

  #onConnectionLost({ lockIds }: CommitQueue): void {
    this.#writerId = randomBytes(8).readBigInt64BE(0)
    for (const lockId of lockIds) this.#notifier.notify(lockId, NO_WRITER_ID)
  }

  /** Requeues the requests of a rolled-back group, to be committed one at a time (invariant 2). */
  #retryUnbatched(queue: CommitQueue, group: ReadonlyArray<QueuedCommit>): void {
    queue.waiting.unshift(...group)
    queue.unbatchedCount += group.length
  }

  #completeGroup({ partitions, lockIds }: CommitQueue, subBatches: SubBatches, results: TextColumn): void {
    subBatches.forEach((subBatch, index) => {
      const numbers = results[index]!.slice(1, -1).split(",")
      const version = BigInt(numbers[0]!)
      const statuses = numbers.slice(1)
      const applied = subBatch.filter((_, i) => statuses[i] === "0")
      const changed = applied.length > 0 ? partitions : []
      for (const partition of changed) this.#versionCache.update(partition, version)
      if (changed.length > 0) { for (const lockId of lockIds) this.#notifier.notify(lockId, this.#writerId) }
      subBatch.forEach((request, i) => {
        this.#decrementInFlight()
        if (statuses[i] === "2") this.#versionCache.invalidate(partitions[0]!)
        if (statuses[i] === "0") request.onSuccess({ version, versionstamp: toVersionstamp(version, i) })
        else request.onFailure(statuses[i] === "1" ? conflictError() : snapshotTooOldError())
      })
      // Listeners run after the completion callbacks, so that they do not delay the next commit.
      for (const partition of changed) {
        this.#listeners.onCommit(partition, version, applied.map(({ rwSet }) => rwSet))
      }
    })
  }

  #fail(group: ReadonlyArray<QueuedCommit>, error: BackendError): void {
    for (const request of group) {
      this.#decrementInFlight()
      request.onFailure(error)
    }
  }

  #decrementInFlight(): void {
    if (--this.#inFlight === 0) this.#onIdle?.()
  }
}
