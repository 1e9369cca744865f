/**
 * Where the jobs of a type lie in their tenant. Type and id are each one element of a tuple, so that no type's prefix
 * contains another's, and no job's another's (rule R6).
 *
 * ```
 * <library> "j" <type> "job" <id>                        the row, see kept/row.ts
 *                      "chunk" <id> <n>                  data that does not fit the row
 *                      "now" <-priority> <order> <ms> <id>
 *                                                        jobs that wait and were due at once, in the order of commits;
 *                                                        pages of pending jobs begin here, so it sorts before the queue
 *                      "pending" <-priority> <ms> <id>   jobs that wait for a time, in the order they are due
 *                      "pending-parked" <key> <-priority> <ms> <id>
 *                                                        jobs that wait for a place of their key; pages of pending
 *                                                        jobs go on here, so it sorts behind the queue
 *                      "pending-parked-now" <key> <-priority> <order> <ms> <id>
 *                                                        the same of jobs that were due at once
 *                      "pending-waits" <id>              jobs that wait for the end of others; the last part of such pages
 *                      "parent" <id> <n>                 the jobs that a job waits for, or waited for, and how they ended
 *                      "parent-data" <id> <n>            what they left, if it is short
 *                      "dependents-id" <id>                     the name of those who wait for a job in this life of it
 *                      "dependents" <family> <type> <id>   they, with the number that the job has among what they wait for
 *                      "outcome" <family>                   how a job ended of which not all children have been told
 *                      "concurrency" <key>                      how many jobs of a key run
 *                      "rate"                            when runs of the type began lately, see kept/rates.ts
 *                      "rate" <key>                      when runs of a key did, and which slots were given
 *                      "rate-expiry" <ms> <key>             when that may be cleared
 *                      "lease" <id>                        a running job's entry below: 12 bytes
 *                      "heartbeat" <12 bytes>             running jobs by their last sign of life: versionstamp and number
 *                      "ended" <state> <ms> <id>         finished and dead jobs by the time they ended
 *                      "count" "run" <from> <to>         counters of the changes into and out of running
 *                      "count" "other" <from> <to>        counters of all other changes
 *                      "watch" "pending"                  changes when a job may be taken that could not before
 *                      "watch" "changed"                  changes when a job's state or data does
 *                      "watch" "revoked"                  changes when somebody takes a running job from its holder
 *                      "settings"                        stored timeout, pause
 *                      "timeout-changed"                 the versionstamp of the last change of the stored timeout
 *                      "watch" "schedules"                changes when somebody changes a schedule from outside
 *                      "manifest"                          what of the data is redacted, see kept/record.ts
 *                      "cron" <name>                     what a schedule has seen to, see schedules/row.ts
 * ```
 *
 * The activity entry carries the versionstamp of the commit that wrote it, so that how long a holder has been silent is
 * seen without comparing the clocks of two machines.
 */
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { libraryPrefix } from "../../tenant/layout.ts"

/** Ten bytes of the commit, two of the place within it. */
export const STAMP_BYTES = 12

/** The states as the store holds them: their place in this list. */
export const STATES = ["pending", "running", "finished", "dead"] as const

export type State = (typeof STATES)[number]

export const isState = (value: unknown): value is State => STATES.includes(value as State)

/**
 * A position in the pending queue: the order in which jobs are taken. The priority is negated by a subtraction: `-0` is
 * another element than `0`.
 */
export interface Position {
  readonly priority: number
  readonly scheduledAt: number
  readonly id: Tuple.Element
}

/** The position of a job that was due at once when it came: the version that its commit began with, instead of a clock. */
export interface ImmediatePosition extends Position {
  readonly order: number
}

/**
 * Names those who wait for a job, in one life of it: a job that is added again under the same id has another family. The
 * version that its transaction began with, and a mark that no other family of that version has.
 */
export type DependentsId = readonly [version: number, mark: number]

/** The keys of one type in one tenant. */
export class JobKeys {
  readonly prefix: Uint8Array
  readonly jobs: Uint8Array
  readonly chunks: Uint8Array
  readonly immediate: Uint8Array
  readonly pending: Uint8Array
  readonly parked: Uint8Array
  readonly rate: Uint8Array
  readonly rateExpiries: Uint8Array
  readonly leases: Uint8Array
  readonly heartbeats: Uint8Array
  readonly ended: Uint8Array
  readonly transitions: Uint8Array
  readonly runTransitions: Uint8Array
  readonly pendingWatchKey: Uint8Array
  readonly changedWatchKey: Uint8Array
  readonly revokedWatchKey: Uint8Array
  readonly settings: Uint8Array
  readonly #transitionKeys: Record<string, Record<string, Uint8Array>> = {}
  #lastId: Tuple.Element | undefined
  #lastJob: Uint8Array | undefined
  #lastLease: Uint8Array | undefined

  /** Throws a `TupleError` when the type cannot be a key. */
  constructor(tenantPrefix: Uint8Array, type: Tuple.Element) {
    const pack = (...elements: Tuple.Tuple) => Tuple.pack(elements, this.prefix)
    this.prefix = Tuple.pack(["j", type], libraryPrefix(tenantPrefix))
    this.jobs = pack("job")
    this.chunks = pack("chunk")
    this.immediate = pack("now")
    this.pending = pack("pending")
    this.parked = pack("pending-parked")
    this.rate = pack("rate")
    this.rateExpiries = pack("rate-expiry")
    this.leases = pack("lease")
    this.heartbeats = pack("heartbeat")
    this.ended = pack("ended")
    this.transitions = pack("count")
    this.runTransitions = pack("count", "run")
    this.pendingWatchKey = Bytes.lasting(pack("watch", "pending"))
    this.changedWatchKey = Bytes.lasting(pack("watch", "changed"))
    this.revokedWatchKey = Bytes.lasting(pack("watch", "revoked"))
    this.settings = pack("settings")
  }

  // keys are kept for every type that was used: those that few types need are made when they are

  get schedulesWatchKey(): Uint8Array {
    return Tuple.pack(["watch", "schedules"], this.prefix)
  }

  get schedules(): Uint8Array {
    return Tuple.pack(["cron"], this.prefix)
  }

  get waiting(): Uint8Array {
    return Tuple.pack(["pending-waits"], this.prefix)
  }

  get outcomes(): Uint8Array {
    return Tuple.pack(["outcome"], this.prefix)
  }

  get timeoutChanged(): Uint8Array {
    return Tuple.pack(["timeout-changed"], this.prefix)
  }

  /** An id as the value of an activity entry. */
  packId(id: Tuple.Element): Uint8Array {
    return Tuple.pack([id])
  }

  /** `undefined` for a value that is no id. */
  unpackId(value: Uint8Array): Tuple.Element | undefined {
    return Result.getOrElse(Tuple.unpackResult(value), () => [])[0]
  }

  job(id: Tuple.Element): Uint8Array {
    this.#selectId(id)
    return this.#lastJob ??= Bytes.lasting(Tuple.pack([id], this.jobs))
  }

  /** What happens to a job asks for its keys again and again. An id that its owner can change is another one each time. */
  #selectId(id: Tuple.Element): void {
    if (typeof id !== "object" && Object.is(id, this.#lastId)) return
    this.#lastId = id
    this.#lastJob = this.#lastLease = undefined
  }

  chunk(id: Tuple.Element, index: number): Uint8Array {
    return Tuple.pack([id, index], this.chunks)
  }

  chunkRange(id: Tuple.Element): Tuple.KeyRange {
    return Tuple.range([id], this.chunks)
  }

  pendingJob({ id, priority, scheduledAt }: Position): Uint8Array {
    return Tuple.pack([0 - priority, scheduledAt, id], this.pending)
  }

  immediateJob({ id, order, priority, scheduledAt }: ImmediatePosition): Uint8Array {
    return Tuple.pack([0 - priority, order, scheduledAt, id], this.immediate)
  }

  /** Where the next lower priority begins, among jobs of `now` or of `pending`. */
  nextPriorityStart(prefix: Uint8Array, priority: number): Uint8Array {
    return Tuple.pack([1 - priority], prefix)
  }

  /** `undefined` for a key that is no position. */
  decodePendingKey(pendingKey: Uint8Array): Position | undefined {
    const unpacked = Tuple.unpackResult(pendingKey, this.pending.length)
    if (Result.isFailure(unpacked) || unpacked.success.length !== 3) return undefined
    const [negatedPriority, scheduledAt, id] = unpacked.success
    return Number.isSafeInteger(negatedPriority) && typeof scheduledAt === "number"
      ? { priority: 0 - (negatedPriority as number), scheduledAt, id: id! }
      : undefined
  }

  /** The same of a job that was due at once. */
  decodeImmediateKey(immediateKey: Uint8Array): Position | undefined {
    const unpacked = Tuple.unpackResult(immediateKey, this.immediate.length)
    if (Result.isFailure(unpacked) || unpacked.success.length !== 4) return undefined
    const [negatedPriority, , scheduledAt, id] = unpacked.success
    return Number.isSafeInteger(negatedPriority) && typeof scheduledAt === "number"
      ? { priority: 0 - (negatedPriority as number), scheduledAt, id: id! }
      : undefined
  }

  parkedJob(key: Tuple.Element, { id, priority, scheduledAt }: Position): Uint8Array {
    return Tuple.pack([key, 0 - priority, scheduledAt, id], this.parked)
  }

  parkedRange(key: Tuple.Element): Tuple.KeyRange {
    return Tuple.range([key], this.parked)
  }

  get parkedImmediate(): Uint8Array {
    return Tuple.pack(["pending-parked-now"], this.prefix)
  }

  parkedImmediateJob(key: Tuple.Element, { id, order, priority, scheduledAt }: ImmediatePosition): Uint8Array {
    return Tuple.pack(["pending-parked-now", key, 0 - priority, order, scheduledAt, id], this.prefix)
  }

  parkedImmediateRange(key: Tuple.Element): Tuple.KeyRange {
    return Tuple.range(["pending-parked-now", key], this.prefix)
  }

  /** `undefined` for a key that is no position of a parked job, of either kind. */
  decodeParkedKey(key: Uint8Array): Position | undefined {
    const elements = Result.getOrElse(Tuple.unpackResult(key, this.prefix.length), () => [])
    const [scheduledAt, id] = elements.slice(-2)
    const negatedPriority = elements[2]
    return elements.length >= 5 && Number.isSafeInteger(negatedPriority) && typeof scheduledAt === "number"
      ? { priority: 0 - (negatedPriority as number), scheduledAt, id: id! }
      : undefined
  }

  /**
   * The id of a parked job, or of one in `pending`, or of one in `ended`: always the last element. `undefined` for a key
   * that is no tuple.
   */
  lastElement(key: Uint8Array, prefix: Uint8Array): Tuple.Element | undefined {
    return Result.getOrElse(Tuple.unpackResult(key, prefix.length), () => []).at(-1)
  }

  waitingJob(id: Tuple.Element): Uint8Array {
    return Tuple.pack(["pending-waits", id], this.prefix)
  }

  parent(id: Tuple.Element, index: number): Uint8Array {
    return Tuple.pack(["parent", id, index], this.prefix)
  }

  parentRange(id: Tuple.Element): Tuple.KeyRange {
    return Tuple.range(["parent", id], this.prefix)
  }

  parentData(id: Tuple.Element, index: number): Uint8Array {
    return Tuple.pack(["parent-data", id, index], this.prefix)
  }

  parentDataRange(id: Tuple.Element): Tuple.KeyRange {
    return Tuple.range(["parent-data", id], this.prefix)
  }

  dependentsId(id: Tuple.Element): Uint8Array {
    return Tuple.pack(["dependents-id", id], this.prefix)
  }

  dependent(dependentsId: DependentsId, type: Tuple.Element, id: Tuple.Element): Uint8Array {
    return Tuple.pack(["dependents", ...dependentsId, type, id], this.prefix)
  }

  dependentRange(dependentsId: DependentsId): Tuple.KeyRange {
    return Tuple.range(["dependents", ...dependentsId], this.prefix)
  }

  outcome(dependentsId: DependentsId): Uint8Array {
    return Tuple.pack(["outcome", ...dependentsId], this.prefix)
  }

  runningCount(key: Tuple.Element): Uint8Array {
    return Tuple.pack(["concurrency", key], this.prefix)
  }

  rateLog(key: Tuple.Element): Uint8Array {
    return Tuple.pack([key], this.rate)
  }

  rateExpiry(millis: number, key: Tuple.Element): Uint8Array {
    return Tuple.pack([millis, key], this.rateExpiries)
  }

  lease(id: Tuple.Element): Uint8Array {
    this.#selectId(id)
    return this.#lastLease ??= Bytes.lasting(Tuple.pack([id], this.leases))
  }

  heartbeat(stamp: Uint8Array): Uint8Array {
    return Bytes.concat(this.heartbeats, stamp)
  }

  endedJob(state: State, endedAt: number, id: Tuple.Element): Uint8Array {
    return Tuple.pack([state, endedAt, id], this.ended)
  }

  /** When the job of such a key ended; 0 for a key that does not say so. */
  endedAt(endedKey: Uint8Array): number {
    const time = Result.getOrElse(Tuple.unpackResult(endedKey, this.ended.length), () => [])[1]
    return typeof time === "number" ? time : 0
  }

  endedRange(state: State): Tuple.KeyRange {
    return Tuple.range([state], this.ended)
  }

  /** The end of the range of those that ended before a time. */
  endedBefore(state: State, millis: number): Uint8Array {
    return Tuple.pack([state, millis], this.ended)
  }

  /** The counter of one change of state; `none` is no job at all. */
  transition(from: State | "none", to: State | "none"): Uint8Array {
    const group = from === "running" || to === "running" ? "run" : "other"
    return (this.#transitionKeys[from] ??= {})[to] ??= Bytes.lasting(Tuple.pack([group, from, to], this.transitions))
  }

  schedule(name: string): Uint8Array {
    return Tuple.pack([name], this.schedules)
  }
}
