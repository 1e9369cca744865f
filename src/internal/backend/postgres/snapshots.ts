/**
 * The snapshots that tries read from, each a REPEATABLE READ READ ONLY transaction of PostgreSQL.
 *
 * Owner: the tries that have joined it; it ends when the last one has left, or when its time is over.
 *
 * 1. Tries of one lane that begin to read together share a snapshot, and its connection. Nobody joins once its first message is
 *    sent: so it is taken after each of them began, and holds all that was committed before that.
 * 2. Reads that are asked for in one macrotask, or while others are under way, travel in one message.
 * 3. Its version is that of the newest commit of the lane that it sees.
 * 4. Its life begins when it has a connection. Who shares it shares its time, and its failure: after one was too short, or a
 *    statement of it was refused, each try has its own for a while, so that none fails again and again for another.
 */
import { type KeyRange, type KeyValue, TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import type { Connection } from "./connection.ts"
import { closedError, isConnectionLost, transactionTimeoutError, toBackendError } from "./errors.ts"
import * as Literals from "./literals.ts"
import type { Partition } from "./partitions.ts"
import type { Pool } from "./pool.ts"
import { ScanHints, type CommitId } from "./scanHints.ts"
import type { VersionCache } from "./versionCache.ts"

const BEGIN = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"

/** So many tries share a snapshot at the most: each waits for the reads of all. */
const MAX_ATTEMPTS_PER_SNAPSHOT = 32

/** So long nothing is shared (4): as long as a transaction is tried again. */
const SHARING_SUSPENSION_MILLIS = 30_000

/** A read of a key, of a range, or of the version alone. */
export interface SnapshotReadRequest {
  readonly key: Uint8Array | undefined
  readonly range: KeyRange | undefined
  readonly limit: number
  readonly reverse: boolean
  readonly onSuccess: (rows: ReadonlyArray<KeyValue>) => void
  readonly onFailure: (error: BackendError) => void
}

type ReadRow = readonly [index: number, key: Uint8Array | null, value: Uint8Array]

const copyBytes = (bytes: Uint8Array): Uint8Array => new Uint8Array(bytes)

const toVersion = (bytes: Uint8Array): bigint => new DataView(bytes.buffer, bytes.byteOffset).getBigInt64(0)

/** Any number must do: a statement that is refused fails all who share it. */
const toLimit = (limit: number): bigint | undefined =>
  limit <= Number.MAX_SAFE_INTEGER ? BigInt(Math.ceil(limit)) : undefined

/** Where the ranges begin that have floors. */
type ScanStarts = ReadonlyMap<SnapshotReadRequest, string | undefined>

/** The call that reads all that was asked for, and the version of a lane. */
const readSql = (schema: string, requests: ReadonlyArray<SnapshotReadRequest>, scanStarts: ScanStarts, partition: Partition | undefined): string => {
  const keys = requests.flatMap(({ key }) => key === undefined ? [] : [key])
  const ranges = requests.filter((request): request is SnapshotReadRequest & { readonly range: KeyRange } => request.range !== undefined)
  const args = [
    Literals.byteas(keys),
    scanStarts.size === 0
      ? Literals.byteas(ranges.map(({ range }) => range.begin))
      : `ARRAY[${ranges.map((request) => scanStarts.get(request) ?? Literals.bytea(request.range.begin)).join(",")}]`,
    Literals.byteas(ranges.map(({ range }) => range.end)),
    Literals.bigints(ranges.map(({ limit }) => toLimit(limit))),
    Literals.booleans(ranges.map(({ reverse }) => reverse)),
    partition === undefined ? "NULL::bytea" : Literals.bytea(Bytes.fromText(partition))
  ]
  return `SELECT i, k, v FROM ${schema}.read(${args.join(",")})`
}

/** The snapshots of a layer. */
export class SnapshotManager {
  readonly schema: string
  readonly readPool: Pool
  readonly versionCache: VersionCache
  readonly scanHints: ScanHints
  /** Those that can be joined (1). */
  readonly joinable = new Map<Partition, Snapshot>()
  sharingResumesAtMillis = 0

  constructor(schema: string, readers: Pool, versions: VersionCache) {
    this.schema = schema
    this.readPool = readers
    this.versionCache = versions
    this.scanHints = new ScanHints(schema)
  }

  /** A snapshot that is not taken yet. Who joins asks for something at once, and leaves once. */
  join(partition: Partition): Snapshot {
    let snapshot = this.joinable.get(partition)
    if (snapshot === undefined || snapshot.joinedCount >= MAX_ATTEMPTS_PER_SNAPSHOT || performance.now() < this.sharingResumesAtMillis) {
      this.joinable.set(partition, snapshot = new Snapshot(this, partition))
    }
    snapshot.joinedCount++
    return snapshot
  }
}

export class Snapshot {
  /** Known with the first answer (3). */
  version: bigint | undefined
  joinedCount = 0
  readonly #manager: SnapshotManager
  readonly #partition: Partition
  #leftCount = 0
  /** Absent where the lane has no commit. */
  #commitId: CommitId | undefined
  #connection: Connection | undefined
  #pendingReads: Array<SnapshotReadRequest> = []
  #isReading = false
  #startedMillis = Infinity
  #timer: NodeJS.Timeout | undefined
  #failure: BackendError | undefined

  constructor(manager: SnapshotManager, partition: Partition) {
    this.#manager = manager
    this.#partition = partition
  }

  /** Why nothing more can be read from it, or rely on it. */
  failure(): BackendError | undefined {
    if (performance.now() - this.#startedMillis > TRANSACTION_LIMIT_MILLIS) this.#expire()
    return this.#failure
  }

  /** Reads; asks are answered in their order, each once. */
  read(request: SnapshotReadRequest): void {
    if (this.#failure !== undefined) return request.onFailure(this.#failure)
    this.#pendingReads.push(request)
    if (this.#isReading) return
    this.#isReading = true
    setImmediate(() => void this.#sendReads())
  }

  leave(): void {
    this.#leftCount++
    this.#releaseIfDone()
  }

  /** Sends what is asked for until there is no more (2). */
  async #sendReads(): Promise<void> {
    let requests: ReadonlyArray<SnapshotReadRequest> = []
    try {
      let preamble = this.#connection === undefined ? await this.#connect() : ""
      while (this.#pendingReads.length > 0) {
        if (this.#failure !== undefined || this.#leftCount === this.joinedCount) throw this.#failure ?? closedError()
        requests = this.#pendingReads.splice(0)
        const scanStarts = this.#scanStarts(requests)
        const sql = readSql(this.#manager.schema, requests, scanStarts, this.version === undefined ? this.#partition : undefined)
        const [rows] = await this.#connection!.query(preamble + sql)
        preamble = ""
        this.#deliverRows(requests, scanStarts, rows as unknown as ReadonlyArray<ReadRow>)
        requests = []
      }
    } catch (cause) {
      if (!isConnectionLost(cause)) this.#suspendSharing()
      this.#failure ??= toBackendError(cause, "read")
      for (const request of [...requests, ...this.#pendingReads.splice(0)]) request.onFailure(this.#failure)
    }
    this.#isReading = false
    this.#releaseIfDone()
  }

  /** Takes a connection, and succeeds with what comes first on it. */
  async #connect(): Promise<string> {
    const { joinable, readPool } = this.#manager
    try {
      const { connection, preamble } = await readPool.acquire()
      this.#connection = connection
      this.#startedMillis = performance.now()
      this.#timer = setTimeout(() => this.#expire(), TRANSACTION_LIMIT_MILLIS)
      return `${preamble}${BEGIN}; `
    } finally {
      if (joinable.get(this.#partition) === this) joinable.delete(this.#partition)
    }
  }

  #scanStarts(requests: ReadonlyArray<SnapshotReadRequest>): ScanStarts {
    const { scanHints } = this.#manager
    return new Map(
      requests.filter(({ range }) => range && scanHints.has(range)).map((request) => [request, scanHints.scanStartSql(request.range!)])
    )
  }

  #deliverRows(requests: ReadonlyArray<SnapshotReadRequest>, scanStarts: ScanStarts, rows: ReadonlyArray<ReadRow>): void {
    const order = [...requests.filter(({ key }) => key !== undefined), ...requests.filter(({ range }) => range !== undefined)]
    const rowsByRequest = new Map<SnapshotReadRequest, Array<KeyValue>>(order.map((request) => [request, []]))
    const slow = new Set<SnapshotReadRequest>()
    for (const [index, key, value] of rows) {
      if (index === 0) this.#commitId = { version: toVersion(value), time: copyBytes(key!) }
      else if (index < 0) slow.add(order[-index - 1]!)
      else {
        const request = order[index - 1]!
        rowsByRequest.get(request)!.push({ key: key === null ? request.key! : copyBytes(key), value: copyBytes(value) })
      }
    }
    if (this.version === undefined) {
      this.version = this.#commitId?.version ?? 0n
      this.#manager.versionCache.update(this.#partition, this.version)
    }
    for (const request of new Set([...slow, ...scanStarts.keys()])) {
      if (request.reverse || request.limit === 0 || this.#commitId === undefined) continue
      const outcome = { firstKey: rowsByRequest.get(request)![0]?.key, usedHint: scanStarts.get(request) !== undefined, isSlow: slow.has(request) }
      this.#manager.scanHints.recordRead(this.#partition, this.#commitId, request.range!, outcome)
    }
    for (const request of requests) request.onSuccess(rowsByRequest.get(request) ?? [])
  }

  #expire(): void {
    if (this.#failure !== undefined) return
    this.#failure = transactionTimeoutError()
    this.#suspendSharing()
    this.#releaseIfDone()
  }

  /** See (4). */
  #suspendSharing(): void {
    if (this.joinedCount > 1) this.#manager.sharingResumesAtMillis = performance.now() + SHARING_SUSPENSION_MILLIS
  }

  /** Gives the connection back when no read is under way, and none can come. */
  #releaseIfDone(): void {
    if (this.#isReading || (this.#failure === undefined && this.#leftCount < this.joinedCount)) return
    clearTimeout(this.#timer)
    const connection = this.#connection
    this.#connection = undefined
    if (connection !== undefined) this.#manager.readPool.release(connection, true)
  }
}
