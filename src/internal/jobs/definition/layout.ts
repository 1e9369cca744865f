/**
 * Declares where a job type's indexes, counters and watch keys lie in the store, for all modules that use them. A table
 * that only one module writes is declared in that module, beside its codec. The type and the id are each a single tuple
 * element, so the prefix of one type or job never contains the keys of another.
 *
 * Each _concurrency key_, such as a customer's id, has its own _queue_ of pending jobs, and the jobs without one share
 * a queue. A _watch key_ is a store key that is written only to wake those who wait on it, such as idle workers.
 */
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { type Lane, LANES } from "./lanes.ts"

/** Size of a versionstamp in bytes: 10 for the commit and 2 for the order within the commit. */
export const STAMP_BYTES = 12

/** The job states. A row stores its state as an index into this array. */
export const STATES = ["pending", "running", "finished", "dead"] as const

/**
 * The state of a job. A `dead` job is not retried, usually because it has used all its attempts. It stays dead until it
 * is requeued, resubmitted or removed.
 *
 * @since 0.1.0
 * @category models
 */
export type State = (typeof STATES)[number]

/**
 * A priority within a _lane_, which is a part of a queue such as its new or its retried jobs. The queues that have jobs
 * in the same level share a worker's capacity.
 */
export interface Level {
  readonly lane: Lane
  readonly priority: number
}

/** Returns the key columns of a level. The priority is negated, so that higher priorities sort first. */
export const levelColumns = ({ lane, priority }: Level) => [LANES.indexOf(lane), -priority] as const

/** Reverses `levelColumns`. An unknown lane reads as `"new"`. No job's row matches such an entry. */
export const toLevel = (lane: number, negatedPriority: number): Level => ({
  lane: LANES[lane] ?? "new",
  priority: 0 - negatedPriority
})

export const isSameLevel = (a: Level, b: Level): boolean => a.lane === b.lane && a.priority === b.priority

/** Returns the key columns of the queue of a concurrency key, or of the queue of the jobs without one. */
export const queueColumns = (concurrencyKey: Tuple.Element | undefined): readonly [number, Tuple.Element] =>
  concurrencyKey === undefined ? [0, null] : [1, concurrencyKey]

/** A job's position in a queue. Each lane is sorted by priority, and then by due time. */
export interface Position extends Level {
  readonly scheduledAt: number
  readonly id: Tuple.Element
}

/**
 * Returns the position in a key of `Immediate` or `Scheduled`. Both begin with
 * `[has key, concurrency key, lane, -priority]`, and end with `[due time, sequence, id]`.
 */
export const toPosition = (key: Tuple.Tuple): Position => ({
  ...toLevel(key[2] as number, key[3] as number),
  scheduledAt: key.at(-3) as number,
  id: key.at(-1)!
})

/**
 * Identifies the set of jobs that wait for one job. If that job is removed and added again with the same id, it gets a
 * new `DependentsId`. The two parts are the read version of the transaction that registered the first dependent, and a
 * nonce that is unique for that version.
 */
export type DependentsId = readonly [version: number, nonce: number]

export const JobType = Table.space(Table.Library, "j", [Key.element("type")], "A job type")

export const ID = Key.element("id")
export const CONCURRENCY_KEY = Key.element("concurrency key")

const index = <const C extends Key.Columns>(name: string, key: C, about: string) =>
  Table.make(JobType, name, { key, value: Value.empty, about })

export const LEVEL = [Key.integer("lane"), Key.integer("-priority")] as const

const QUEUE = [Key.integer("has key"), CONCURRENCY_KEY, ...LEVEL] as const
const DUE = [Key.number("due time"), Key.integer("sequence"), ID] as const

// `list` pages through the three indexes of pending jobs in key order, so their names must sort in this order.

export const Immediate = index(
  "now",
  [...QUEUE, Key.versionstamp, ...DUE],
  "Pending jobs that were due at once, by queue. A versionstamp of the transaction that added a job orders them without a clock."
)
export const Scheduled = index("pending", [...QUEUE, ...DUE], "Other pending jobs, by queue and in order of due time.")
export const Waiting = index("pending-waits", [ID], "Jobs that wait for their parents.")

export const Ended = index(
  "ended",
  [Key.oneOf("state", ["finished", "dead"]), Key.number("end time"), ID],
  "Finished and dead jobs, in order of end time."
)
export const Requesters = index(
  "requester",
  [Key.tuid, ID],
  "The jobs of durable actions, by the server that requested them."
)
export const DeadActions = index("requester-dead", [Key.tuid, ID], "The dead ones among those jobs.")

export const RunningCounts = Table.make(JobType, "concurrency", {
  key: [CONCURRENCY_KEY],
  value: Value.counter,
  about: "The number of running jobs with a concurrency key. Maintenance clears the zeros."
})

export const KeyedRunningCount = Table.make(JobType, "concurrency", {
  key: [],
  value: Value.counter,
  about: "The number of running jobs with any concurrency key.",
  isHot: true
})

/** `"none"` means that the job does not exist. */
type StateOrNone = State | "none"

export const Transitions = Table.make(JobType, "count", {
  key: [
    Key.oneOf("group", ["run", "other"]),
    Key.oneOf("from", [...STATES, "none"]),
    Key.oneOf("to", [...STATES, "none"])
  ],
  value: Value.counter,
  about: "The number of transitions between two states. The group `run` has those into and out of running.",
  isHot: true
})

const watchKey = (name: string, about: string) =>
  Table.make(JobType, ["watch", name], { key: [], value: Value.bytes, about, isHot: true })

export const PendingWatch = watchKey("pending", "Changes when a job becomes claimable.")
export const ChangedWatch = watchKey("changed", "Changes when a job's state or data changes.")
export const RevokedWatch = watchKey("revoked", "Changes when a lease is revoked or a running job is cancelled.")
export const SchedulesWatch = watchKey("schedules", "Changes when an admin operation changes a schedule.")

/** The names of the tables `JobRows` and `Leases`, which `storage/row.ts` and `storage/leaseRecords.ts` declare. */
export const JOB_ROWS = "job"
export const LEASES = "lease"

/** One job type in one tenant. It caches the keys that every operation on a job needs. */
export class JobKeys extends Table.Instance<typeof JobType> {
  readonly pendingWatchKey = PendingWatch.prefixOf(this)
  readonly changedWatchKey = ChangedWatch.prefixOf(this)
  readonly revokedWatchKey = RevokedWatch.prefixOf(this)
  readonly #jobs = Tuple.pack([JOB_ROWS], this.prefix)
  readonly #ownLeases = Tuple.pack([LEASES, "job"], this.prefix)
  readonly #transitionKeys: Record<string, Record<string, Uint8Array>> = {}
  /**
   * The counters that usually change when a job starts or stops running. Where listeners can watch these too, a
   * transaction that adds to one need not write the "changed" watch key.
   */
  readonly watchedCounters = [
    this.transition("none", "running"),
    this.transition("pending", "running"),
    this.transition("running", "finished"),
    this.transition("running", "none")
  ]
  #lastId: Tuple.Element | undefined
  #lastJob: Uint8Array | undefined
  #lastLease: Uint8Array | undefined

  job(id: Tuple.Element): Uint8Array {
    this.#select(id)
    this.#lastJob ??= Bytes.intern(Tuple.pack([id], this.#jobs))
    return this.#lastJob
  }

  /** Returns the key of the lease record that a job has for itself. */
  ownLease(id: Tuple.Element): Uint8Array {
    this.#select(id)
    this.#lastLease ??= Bytes.intern(Tuple.pack([id], this.#ownLeases))
    return this.#lastLease
  }

  /**
   * Keeps the keys of the latest job, because an operation requests them repeatedly. An id that is an object is never
   * reused in this way, because it may have been mutated.
   */
  #select(id: Tuple.Element): void {
    if (typeof id !== "object" && id === this.#lastId) return
    this.#lastId = id
    this.#lastJob = undefined
    this.#lastLease = undefined
  }

  transition(from: StateOrNone, to: StateOrNone): Uint8Array {
    const group = from === "running" || to === "running" ? "run" : "other"
    this.#transitionKeys[from] ??= {}
    const byTarget = this.#transitionKeys[from]
    byTarget[to] ??= Transitions.of(this).pack([group, from, to])
    return byTarget[to]
  }
}
