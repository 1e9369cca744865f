/**
 * The commits of a layer.
 *
 * Owner: the layer. A lane has one group under way; what comes meanwhile makes up the next one.
 *
 * 1. A group is one message: begin, its steps, commit. So no client can hold a lane's lock while it does something else.
 * 2. Each request is answered once: after the group's COMMIT, with its version or as a conflict; as unknown when the
 *    connection was lost on the way; or with the server's error, that rolled the group back. Of such a group each request is
 *    committed again by itself, so that one's fault is not another's.
 * 3. A request that relies on something has a read version from before it is sent, even if its transaction read nothing: a
 *    message that arrives late, after the request was made again, must find what came between.
 * 4. A group that was committed, or may have been, is told of to other processes afterwards (`notifier.ts`).
 */
import { randomBytes } from "node:crypto"
import type { BackendError } from "../../../BackendError.ts"
import { TransactionTooOld } from "../../../BackendError.ts"
import * as Errors from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { type CommitInput, splitIntoSubBatches, commitSql } from "./commitBatches.ts"
import type { TextColumn } from "./connection.ts"
import { conflictError, isConnectionLost, toBackendError } from "./errors.ts"
import { CommitNotifier } from "./notifier.ts"
import { type Partition, partitionLockId } from "./partitions.ts"
import type { Checkout, Pool } from "./pool.ts"
import type { VersionCache } from "./versionCache.ts"
import type { ReadWriteSet } from "./writeSet.ts"

/** Requests of a group at the most: their conflicts are looked for in one statement. */
const MAX_GROUP_REQUESTS = 256

/** Text of a group, from which on no request is added. */
const MAX_GROUP_BYTES = 4_000_000

/** An origin that no layer has. */
const NO_WRITER_ID = 0n

/** What a commit became. */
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
  /** These are committed one by one (2). */
  unbatchedCount: number
  readonly partitions: ReadonlyArray<Partition>
  /** Those of its lanes, sorted. */
  readonly lockIds: ReadonlyArray<bigint>
}

/** What the layer hears of commits. */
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
      message: "the store no longer knows what was written since this transaction's snapshot: run it again"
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
  /** The layer closes: it waits for what is under way. */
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
   * Tells this layer's rows of the log from those of others. A new one comes after each commit without an answer, so that the
   * lost one's row is met like that of another.
   */
  get writerId(): bigint {
    return this.#writerId
  }

  /** Commits; `done` or `failed` is called once. */
  submit(request: QueuedCommit): void {
    // commits of one lane go together; those of several lanes have a queue for each combination
    const { partitions } = request.rwSet
    const queueKey = partitions.length === 1 ? partitions[0]! : partitions.join("\n")
    let queue = this.#queues.get(queueKey)
    if (queue === undefined) {
      const lockIds = partitions.map((partition) => partitionLockId(this.#storeId, partition)).sort((a, b) => a < b ? -1 : a > b ? 1 : 0)
      queue = { waiting: [], isBusy: false, unbatchedCount: 0, partitions, lockIds }
      this.#queues.set(queueKey, queue)
    }
    this.#inFlight++
    queue.waiting.push(request)
    this.#schedule(queue)
  }

  /** Resolves when nothing is under way, and all is told of. */
  async drain(): Promise<void> {
    if (this.#inFlight > 0) await new Promise<void>((resolve) => this.#onIdle = resolve)
    await this.#notifier.flush()
  }

  #schedule(queue: CommitQueue): void {
    if (queue.isBusy || queue.waiting.length === 0) return
    queue.isBusy = true
    // what is asked for in this macrotask goes along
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
    const target = { schema: this.#schema, writerId: this.#writerId, partitions: queue.partitions, lockIds: queue.lockIds }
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
    // who is answered may come again at once
    queue.isBusy = false
    if (results !== undefined) this.#completeGroup(queue, subBatches, results)
    this.#schedule(queue)
  }

  #onConnectionLost({ lockIds }: CommitQueue): void {
    this.#writerId = randomBytes(8).readBigInt64BE(0)
    for (const lockId of lockIds) this.#notifier.notify(lockId, NO_WRITER_ID)
  }

  /** Nothing of a group was done: each is sent by itself (2). */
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
      // after the answers: the next commit is on its way meanwhile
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
