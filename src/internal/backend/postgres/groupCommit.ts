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
import { type Asked, stepsOf, stepText } from "./commitBatches.ts"
import type { Texts } from "./connection.ts"
import { conflict, isLost, toBackendError } from "./errors.ts"
import { Telling } from "./notifier.ts"
import { type Lane, lockOf } from "./partitions.ts"
import type { Lease, Pool } from "./pool.ts"
import type { Versions } from "./versionCache.ts"
import type { Effects } from "./writeSet.ts"

/** Requests of a group at the most: their conflicts are looked for in one statement. */
const GROUP_REQUESTS = 256

/** Text of a group, from which on no request is added. */
const GROUP_BYTES = 4_000_000

/** An origin that no layer has. */
const NOBODY = 0n

/** What a commit became. */
export interface Committed {
  readonly version: bigint
  readonly stamp: Uint8Array
}

interface Request extends Asked {
  readonly done: (committed: Committed) => void
  readonly failed: (error: BackendError) => void
}

type Steps = ReadonlyArray<ReadonlyArray<Request>>

interface Queue {
  readonly waiting: Array<Request>
  isBusy: boolean
  /** These are committed one by one (2). */
  alone: number
  readonly lanes: ReadonlyArray<Lane>
  /** Those of its lanes, sorted. */
  readonly locks: ReadonlyArray<bigint>
}

/** What the layer hears of commits. */
export interface Listeners {
  readonly committed: (lane: Lane, version: bigint, effects: ReadonlyArray<Effects>) => void
}

const STAMP_BYTES = 10

const stampOf = (version: bigint, place: number): Uint8Array => {
  const stamp = new Uint8Array(STAMP_BYTES)
  Bytes.writeUint32(stamp, 0, Number(version >> 32n))
  Bytes.writeUint32(stamp, 4, Number(BigInt.asUintN(32, version)))
  Bytes.writeUint16(stamp, 8, place)
  return stamp
}

const tooOld = (): BackendError =>
  new Errors.BackendError({
    reason: new TransactionTooOld({
      message: "the store no longer knows what was written since this transaction's snapshot: run it again"
    })
  })

export class Commits {
  readonly #pool: Pool
  readonly #schema: string
  readonly #store: string
  readonly #listeners: Listeners
  readonly #queues = new Map<string, Queue>()
  readonly #versions: Versions
  readonly #telling: Telling
  #underWay = 0
  /** The layer closes: it waits for what is under way. */
  #onIdle: (() => void) | undefined
  #origin = randomBytes(8).readBigInt64BE(0)

  constructor(pool: Pool, schema: string, store: string, versions: Versions, listeners: Listeners) {
    this.#versions = versions
    this.#telling = new Telling(pool)
    this.#pool = pool
    this.#schema = schema
    this.#store = store
    this.#listeners = listeners
  }

  /**
   * Tells this layer's rows of the log from those of others. A new one comes after each commit without an answer, so that the
   * lost one's row is met like that of another.
   */
  get origin(): bigint {
    return this.#origin
  }

  /** Commits; `done` or `failed` is called once. */
  submit(request: Request): void {
    // commits of one lane go together; those of several lanes have a queue for each combination
    const { lanes } = request.effects
    const name = lanes.length === 1 ? lanes[0]! : lanes.join("\n")
    let queue = this.#queues.get(name)
    if (queue === undefined) {
      const locks = lanes.map((lane) => lockOf(this.#store, lane)).sort((a, b) => a < b ? -1 : a > b ? 1 : 0)
      queue = { waiting: [], isBusy: false, alone: 0, lanes, locks }
      this.#queues.set(name, queue)
    }
    this.#underWay++
    queue.waiting.push(request)
    this.#run(queue)
  }

  /** Resolves when nothing is under way, and all is told of. */
  async idle(): Promise<void> {
    if (this.#underWay > 0) await new Promise<void>((resolve) => this.#onIdle = resolve)
    await this.#telling.finish()
  }

  #run(queue: Queue): void {
    if (queue.isBusy || queue.waiting.length === 0) return
    queue.isBusy = true
    // what is asked for in this macrotask goes along
    setImmediate(() => void this.#commit(queue))
  }

  #next(queue: Queue): ReadonlyArray<Request> {
    if (queue.alone > 0) {
      queue.alone--
      return queue.waiting.splice(0, 1)
    }
    let size = 0
    let count = 0
    while (count < queue.waiting.length && count < GROUP_REQUESTS && size < GROUP_BYTES) {
      size += queue.waiting[count++]!.effects.size
    }
    return queue.waiting.splice(0, count)
  }

  async #commit(queue: Queue): Promise<void> {
    const group = this.#next(queue)
    const steps = stepsOf(group)
    const place = { schema: this.#schema, origin: this.#origin, lanes: queue.lanes, locks: queue.locks }
    const calls = steps.map((step) => stepText(place, step))
    const text = `BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE; ${calls.join("; ")}; COMMIT`
    let lease: Lease | undefined
    let answers: Texts | undefined
    try {
      lease = await this.#pool.take()
      answers = await lease.connection.texts(lease.first + text)
      this.#pool.give(lease.connection, false)
    } catch (cause) {
      if (lease === undefined) this.#fail(group, toBackendError(cause, "connect"))
      else {
        this.#pool.give(lease.connection, true)
        if (isLost(cause)) this.#lost(queue)
        if (isLost(cause) || group.length === 1) this.#fail(group, toBackendError(cause, "commit"))
        else this.#again(queue, group)
      }
    }
    // who is answered may come again at once
    queue.isBusy = false
    if (answers !== undefined) this.#settle(queue, steps, answers)
    this.#run(queue)
  }

  #lost({ locks }: Queue): void {
    this.#origin = randomBytes(8).readBigInt64BE(0)
    for (const lock of locks) this.#telling.tell(lock, NOBODY)
  }

  /** Nothing of a group was done: each is sent by itself (2). */
  #again(queue: Queue, group: ReadonlyArray<Request>): void {
    queue.waiting.unshift(...group)
    queue.alone += group.length
  }

  #settle({ lanes, locks }: Queue, steps: Steps, answers: Texts): void {
    steps.forEach((step, at) => {
      const numbers = answers[at]!.slice(1, -1).split(",")
      const version = BigInt(numbers[0]!)
      const fates = numbers.slice(1)
      const applied = step.filter((_, i) => fates[i] === "0")
      const changed = applied.length > 0 ? lanes : []
      for (const lane of changed) this.#versions.reached(lane, version)
      if (changed.length > 0) { for (const lock of locks) this.#telling.tell(lock, this.#origin) }
      step.forEach((request, i) => {
        this.#settled()
        if (fates[i] === "2") this.#versions.doubt(lanes[0]!)
        if (fates[i] === "0") request.done({ version, stamp: stampOf(version, i) })
        else request.failed(fates[i] === "1" ? conflict() : tooOld())
      })
      // after the answers: the next commit is on its way meanwhile
      for (const lane of changed) {
        this.#listeners.committed(lane, version, applied.map(({ effects }) => effects))
      }
    })
  }

  #fail(group: ReadonlyArray<Request>, error: BackendError): void {
    for (const request of group) {
      this.#settled()
      request.failed(error)
    }
  }

  #settled(): void {
    if (--this.#underWay === 0) this.#onIdle?.()
  }
}
