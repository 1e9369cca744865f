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
import { closedError, isLost, overTime, toBackendError } from "./errors.ts"
import * as Literals from "./literals.ts"
import type { Lane } from "./partitions.ts"
import type { Pool } from "./pool.ts"
import { Floors, type Moment } from "./scanHints.ts"
import type { Versions } from "./versionCache.ts"

const BEGIN = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"

/** So many tries share a snapshot at the most: each waits for the reads of all. */
const SHARING_TRIES = 32

/** So long nothing is shared (4): as long as a transaction is tried again. */
const APART_MILLIS = 30_000

/** A read of a key, of a range, or of the version alone. */
export interface Ask {
  readonly key: Uint8Array | undefined
  readonly range: KeyRange | undefined
  readonly limit: number
  readonly reverse: boolean
  readonly done: (rows: ReadonlyArray<KeyValue>) => void
  readonly failed: (error: BackendError) => void
}

type Row = readonly [index: number, key: Uint8Array | null, value: Uint8Array]

const plain = (bytes: Uint8Array): Uint8Array => new Uint8Array(bytes)

const toVersion = (bytes: Uint8Array): bigint => new DataView(bytes.buffer, bytes.byteOffset).getBigInt64(0)

/** Any number must do: a statement that is refused fails all who share it. */
const toLimit = (limit: number): bigint | undefined =>
  limit <= Number.MAX_SAFE_INTEGER ? BigInt(Math.ceil(limit)) : undefined

/** Where the ranges begin that have floors. */
type Fronts = ReadonlyMap<Ask, string | undefined>

/** The call that reads all that was asked for, and the version of a lane. */
const readText = (schema: string, asks: ReadonlyArray<Ask>, fronts: Fronts, lane: Lane | undefined): string => {
  const keys = asks.flatMap(({ key }) => key === undefined ? [] : [key])
  const ranges = asks.filter((ask): ask is Ask & { readonly range: KeyRange } => ask.range !== undefined)
  const args = [
    Literals.byteas(keys),
    fronts.size === 0
      ? Literals.byteas(ranges.map(({ range }) => range.begin))
      : `ARRAY[${ranges.map((ask) => fronts.get(ask) ?? Literals.bytea(ask.range.begin)).join(",")}]`,
    Literals.byteas(ranges.map(({ range }) => range.end)),
    Literals.bigints(ranges.map(({ limit }) => toLimit(limit))),
    Literals.booleans(ranges.map(({ reverse }) => reverse)),
    lane === undefined ? "NULL::bytea" : Literals.bytea(Bytes.fromText(lane))
  ]
  return `SELECT i, k, v FROM ${schema}.read(${args.join(",")})`
}

/** The snapshots of a layer. */
export class Snapshots {
  readonly schema: string
  readonly readers: Pool
  readonly versions: Versions
  readonly floors: Floors
  /** Those that can be joined (1). */
  readonly open = new Map<Lane, Snapshot>()
  apartUntilMillis = 0

  constructor(schema: string, readers: Pool, versions: Versions) {
    this.schema = schema
    this.readers = readers
    this.versions = versions
    this.floors = new Floors(schema)
  }

  /** A snapshot that is not taken yet. Who joins asks for something at once, and leaves once. */
  join(lane: Lane): Snapshot {
    let snapshot = this.open.get(lane)
    if (snapshot === undefined || snapshot.joined >= SHARING_TRIES || performance.now() < this.apartUntilMillis) {
      this.open.set(lane, snapshot = new Snapshot(this, lane))
    }
    snapshot.joined++
    return snapshot
  }
}

export class Snapshot {
  /** Known with the first answer (3). */
  version: bigint | undefined
  joined = 0
  readonly #all: Snapshots
  readonly #lane: Lane
  #left = 0
  /** Absent where the lane has no commit. */
  #moment: Moment | undefined
  #connection: Connection | undefined
  #asks: Array<Ask> = []
  #isReading = false
  #startedMillis = Infinity
  #timer: NodeJS.Timeout | undefined
  #failure: BackendError | undefined

  constructor(all: Snapshots, lane: Lane) {
    this.#all = all
    this.#lane = lane
  }

  /** Why nothing more can be read from it, or rely on it. */
  failure(): BackendError | undefined {
    if (performance.now() - this.#startedMillis > TRANSACTION_LIMIT_MILLIS) this.#expire()
    return this.#failure
  }

  /** Reads; asks are answered in their order, each once. */
  ask(ask: Ask): void {
    if (this.#failure !== undefined) return ask.failed(this.#failure)
    this.#asks.push(ask)
    if (this.#isReading) return
    this.#isReading = true
    setImmediate(() => void this.#read())
  }

  leave(): void {
    this.#left++
    this.#rest()
  }

  /** Sends what is asked for until there is no more (2). */
  async #read(): Promise<void> {
    let asks: ReadonlyArray<Ask> = []
    try {
      let first = this.#connection === undefined ? await this.#connect() : ""
      while (this.#asks.length > 0) {
        if (this.#failure !== undefined || this.#left === this.joined) throw this.#failure ?? closedError()
        asks = this.#asks.splice(0)
        const fronts = this.#frontsOf(asks)
        const text = readText(this.#all.schema, asks, fronts, this.version === undefined ? this.#lane : undefined)
        const [rows] = await this.#connection!.query(first + text)
        first = ""
        this.#answer(asks, fronts, rows as unknown as ReadonlyArray<Row>)
        asks = []
      }
    } catch (cause) {
      if (!isLost(cause)) this.#setApart()
      this.#failure ??= toBackendError(cause, "read")
      for (const ask of [...asks, ...this.#asks.splice(0)]) ask.failed(this.#failure)
    }
    this.#isReading = false
    this.#rest()
  }

  /** Takes a connection, and succeeds with what comes first on it. */
  async #connect(): Promise<string> {
    const { open, readers } = this.#all
    try {
      const { connection, first } = await readers.take()
      this.#connection = connection
      this.#startedMillis = performance.now()
      this.#timer = setTimeout(() => this.#expire(), TRANSACTION_LIMIT_MILLIS)
      return `${first}${BEGIN}; `
    } finally {
      if (open.get(this.#lane) === this) open.delete(this.#lane)
    }
  }

  #frontsOf(asks: ReadonlyArray<Ask>): Fronts {
    const { floors } = this.#all
    return new Map(
      asks.filter(({ range }) => range && floors.has(range)).map((ask) => [ask, floors.frontOf(ask.range!)])
    )
  }

  #answer(asks: ReadonlyArray<Ask>, fronts: Fronts, rows: ReadonlyArray<Row>): void {
    const order = [...asks.filter(({ key }) => key !== undefined), ...asks.filter(({ range }) => range !== undefined)]
    const found = new Map<Ask, Array<KeyValue>>(order.map((ask) => [ask, []]))
    const slow = new Set<Ask>()
    for (const [index, key, value] of rows) {
      if (index === 0) this.#moment = { version: toVersion(value), time: plain(key!) }
      else if (index < 0) slow.add(order[-index - 1]!)
      else {
        const ask = order[index - 1]!
        found.get(ask)!.push({ key: key === null ? ask.key! : plain(key), value: plain(value) })
      }
    }
    if (this.version === undefined) {
      this.version = this.#moment?.version ?? 0n
      this.#all.versions.reached(this.#lane, this.version)
    }
    for (const ask of new Set([...slow, ...fronts.keys()])) {
      if (ask.reverse || ask.limit === 0 || this.#moment === undefined) continue
      const read = { first: found.get(ask)![0]?.key, hadFloor: fronts.get(ask) !== undefined, isSlow: slow.has(ask) }
      this.#all.floors.found(this.#lane, this.#moment, ask.range!, read)
    }
    for (const ask of asks) ask.done(found.get(ask) ?? [])
  }

  #expire(): void {
    if (this.#failure !== undefined) return
    this.#failure = overTime()
    this.#setApart()
    this.#rest()
  }

  /** See (4). */
  #setApart(): void {
    if (this.joined > 1) this.#all.apartUntilMillis = performance.now() + APART_MILLIS
  }

  /** Gives the connection back when no read is under way, and none can come. */
  #rest(): void {
    if (this.#isReading || (this.#failure === undefined && this.#left < this.joined)) return
    clearTimeout(this.#timer)
    const connection = this.#connection
    this.#connection = undefined
    if (connection !== undefined) this.#all.readers.give(connection, true)
  }
}
