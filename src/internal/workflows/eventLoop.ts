/**
 * The deterministic event loop of a workflow's function (rules W9 to W11). It knows events only by their keys, and knows
 * nothing of storage: it takes the marks of earlier runs, and returns new ones.
 *
 * Owner: one run, whose driver (`driver.ts`) calls `run`, `deliver` and `record`.
 *
 * 1. The function's fibers run in one queue of tasks. An event is delivered only when that queue is empty, so the same
 *    events in the same order have the same effect.
 * 2. Only recorded events are delivered: the earliest one that a fiber awaits. A first run and a replay thus take one path.
 * 3. A timer or a call that loses its last waiter is marked as cancelled, and never fires or starts afterwards. A later
 *    wait for its key belongs to the next generation, which has its own marks.
 * 4. Unchanged code awaits the recorded events in their order. A recorded event that is next, and is not awaited, is a
 *    gap. A call that is recorded at a gap is new code, so it is ordered before the gap. It does not advance the time,
 *    because the code that follows has already read that time in an earlier run.
 * 5. The waits of activities are unordered. They are only noted, and change nothing that the function can see.
 * 6. After `drop`, every wait ends with interruption, and no mark is added. A loop that catches the interruption would
 *    spin, so waits block for good once there have been far more of them than the finalizers of the run can need.
 */
import * as Effect from "effect/Effect"
import type * as Scheduler from "effect/Scheduler"
import { countBefore } from "../runtime/binarySearch.ts"
import { opCountOf } from "../runtime/effectInternals.ts"
import { EVENT, FiberStates } from "./fiberStates.ts"

/** Number of operations after which the function yields to the process. */
const SLICE_OPS = 20_000

/** Number of operations without an event after which the function counts as never waiting. */
export const MAX_OPS = 5_000_000

/** What it costs to read a delivered event again. A loop that does so is unlikely ever to end. */
const REPEAT_OPS = 100

/** Number of waits that a dropped run may begin, for each event that it has received or awaited (invariant 6). */
const DROPPED_WAITS_PER_EVENT = 20

/**
 * A fact about an event, in the order of recording: its delivery time and its position, if that is not the mark's own
 * (invariant 4), or that it was cancelled, or that its earlier marks no longer count. A _note_ only gives something its
 * place in the order, for a retry (`retry.ts`). `within` is the key of the activity in which it has happened.
 */
export type Mark =
  | readonly [id: string, fact: number | "cancelled" | "discarded", position?: number]
  | readonly [key: string, fact: "noted", within?: string]

/** Follows the events of a run that has waited after them. No fiber awaits it. */
export const SEAL: Mark = ["", "discarded"]

/** Orders unrecorded events. `ordinal` orders those of one millisecond. */
export interface Arrival {
  readonly at: number
  readonly ordinal?: number | undefined
}

export const compareArrivals = (a: Arrival, b: Arrival): number =>
  a.at - b.at || (a.ordinal ?? Number.MAX_SAFE_INTEGER) - (b.ordinal ?? Number.MAX_SAFE_INTEGER)

export interface Source {
  /** A `signal` arrives, a `timer` also has a deadline, and a `call` is started. Only the driver records a `manual` one. */
  readonly kind: "signal" | "timer" | "call" | "manual"
  readonly isOrdered: boolean
  /** The key of the activity that waits. */
  readonly within?: string | undefined
  /** Whether starting the call has no effect before the next commit. */
  readonly isStaged?: boolean
  /** The deadline of a timer that is not stored. */
  readonly deadline?: number
  readonly start?: (wait: Wait) => void
  onRecord?: ((arrival: Arrival) => void) | undefined
  onCancel?: (() => void) | undefined
}

/** The fibers that await one event. */
export interface Wait extends Source {
  readonly key: string
  readonly generation: number
  readonly id: string
  readonly waiters: Set<(effect: Effect.Effect<void>) => void>
  isRecorded: boolean
}

export interface Candidate extends Arrival {
  readonly wait: Wait
}

interface Recorded {
  readonly position: number
  readonly index: number
  readonly at: number
}

const compareRecorded = (a: Recorded, b: Recorded): number => a.position - b.position || a.index - b.index

/** A queue in the order of `compare`, and then of insertion. Items that are no longer open leave it at its head. */
class SortedQueue<A> {
  readonly #items: Array<A> = []
  readonly #compare: (a: A, b: A) => number
  readonly #isOpen: (item: A) => boolean

  constructor(compare: (a: A, b: A) => number, isOpen: (item: A) => boolean) {
    this.#compare = compare
    this.#isOpen = isOpen
  }

  add(item: A): void {
    this.#items.splice(countBefore(this.#items, (other) => this.#compare(other, item) <= 0), 0, item)
  }

  takeAll(): ReadonlyArray<A> {
    return this.#items.splice(0).filter(this.#isOpen)
  }

  get first(): A | undefined {
    while (this.#items.length > 0 && !this.#isOpen(this.#items[0]!)) this.#items.shift()
    return this.#items[0]
  }
}

const isUndecided = ({ wait }: Candidate): boolean => wait.waiters.size > 0 && !wait.isRecorded

const toSlot = (key: string, isOrdered: boolean): string => isOrdered ? key : `~${key}`

export class EventLoop {
  /** The time of the latest event (rule W10). */
  timeMillis = 0
  isDropped = false
  /** Whether an event has been recorded since `takeMarks`. Cancellations follow from events, so they can wait. */
  hasNewEvents = false
  /** Whether the previous run had run up to its waits. */
  readonly wasSealed: boolean
  readonly fibers: FiberStates
  readonly scheduler: Scheduler.Scheduler
  /** The open waits, and the calls among them that have not started. */
  readonly waits = new Map<string, Wait>()
  readonly unstarted = new Set<Wait>()
  /** Number of open waits of each kind. One that an earlier run has cancelled counts only as that. */
  readonly counts = { signal: 0, timer: 0, call: 0, manual: 0, cancelled: 0 }
  readonly #onChange: () => void
  readonly #tasks: Array<() => void> = []
  #ops = 0
  #droppedWaitsLeft = 0
  #newMarks: Array<Mark> = []
  #markCount = 0
  readonly #loadedCount: number
  #isSealed: boolean
  /** The latest event that was delivered, and the highest position among those. */
  #current: Recorded = { position: -1, index: -1, at: 0 }
  #furthest = this.#current
  /** The recorded events that are neither delivered nor cancelled, by id. */
  readonly #pending = new Map<string, Recorded>()
  readonly #ahead = new SortedQueue<Recorded & { readonly id: string }>(
    compareRecorded,
    (event) => this.#pending.has(event.id) && compareRecorded(event, this.#furthest) > 0
  )
  readonly #cancelled = new Set<string>()
  readonly #noted = new Set<string>()
  readonly #delivered = new Set<string>()
  readonly #generations = new Map<string, number>()
  readonly #ordinals = new Map<string, number>()
  readonly #arrivals = new Map<string, Arrival>()
  readonly #deadlines = new Map<string, number>()
  readonly #deliverable = new SortedQueue<Recorded & { readonly wait: Wait }>(
    compareRecorded,
    ({ wait }) => wait.waiters.size > 0
  )
  readonly #signals = new SortedQueue<Candidate>(compareArrivals, isUndecided)
  readonly #timers = new SortedQueue<Candidate>(compareArrivals, isUndecided)
  readonly #ended = new SortedQueue<Candidate>(compareArrivals, isUndecided)

  /** `onChange` reports that the driver may have work. `afterDrop` runs the tasks of a loop that has no driver. */
  constructor(marks: ReadonlyArray<Mark>, onChange: () => void, afterDrop: Scheduler.SchedulerDispatcher) {
    this.#onChange = onChange
    this.fibers = new FiberStates(onChange)
    for (const mark of marks) this.#apply(mark)
    for (const [id, event] of this.#pending) this.#ahead.add({ ...event, id })
    this.#loadedCount = marks.length
    this.wasSealed = this.#isSealed = marks.at(-1)?.[0] === SEAL[0]
    const dispatcher: Scheduler.SchedulerDispatcher = {
      scheduleTask: (task) => {
        if (!this.isDropped) return void (this.#tasks.push(task), onChange())
        if (this.#ops < MAX_OPS) afterDrop.scheduleTask(task, 0)
      },
      flush: () => {}
    }
    this.scheduler = {
      executionMode: "async",
      // A fiber's own count restarts at each promise, so a loop of promises yields by the total.
      shouldYield: (fiber) =>
        ++this.#ops % (MAX_OPS / 20) === 0 || this.#ops >= MAX_OPS || opCountOf(fiber) >= SLICE_OPS,
      makeDispatcher: () => dispatcher
    }
  }

  // --- the function's side ---

  /** Whether an earlier run has already run the code that follows the latest event. */
  get isReplaying(): boolean {
    return this.#current.index < this.#loadedCount - 1
  }

  /** Counts the uses of a name, from 1. */
  nextOrdinal(name: string): number {
    const ordinal = (this.#ordinals.get(name) ?? 0) + 1
    this.#ordinals.set(name, ordinal)
    return ordinal
  }

  /** Whether the function has received an event, or awaits it. */
  isKnown(key: string): boolean {
    return this.#delivered.has(key) || this.waits.has(key)
  }

  /** Adds a note, unless this run or an earlier one has. */
  note(key: string, within?: string): void {
    if (!this.#noted.has(key) && !this.isDropped) this.#add(within ? [key, "noted", within] : [key, "noted"])
  }

  /** Blocks the current fiber until an event is delivered. Fibers that await the same key share the first one's source. */
  wait(key: string, source: Source): Effect.Effect<void> {
    return Effect.callback((resume) => {
      if (this.isDropped) return this.#droppedWaitsLeft-- > 0 ? resume(Effect.interrupt) : undefined
      if (source.isOrdered && this.#delivered.has(key)) return (this.#ops += REPEAT_OPS, resume(Effect.void))
      const wait = this.waits.get(toSlot(key, source.isOrdered)) ?? this.#open(key, source)
      wait.waiters.add(resume)
      this.#onChange()
      return Effect.sync(() => void (wait.waiters.delete(resume) && wait.waiters.size === 0 && this.#cancel(wait)))
    }, { blockedOn: EVENT })
  }

  // --- the world's side ---

  /** Reports that a signal is complete, whether or not a fiber awaits it. */
  arrive(key: string, arrival: Arrival): void {
    this.#arrivals.set(key, arrival)
    for (const wait of this.#waitsFor(key)) this.#signals.add({ at: arrival.at, ordinal: arrival.ordinal, wait })
  }

  setDeadline(key: string, at: number): void {
    if (this.#deadlines.has(key)) return
    this.#deadlines.set(key, at)
    for (const wait of this.#waitsFor(key)) this.#timers.add({ at, wait })
  }

  /** Reports that a call has ended. */
  complete(wait: Wait, at: number): void {
    this.#ended.add({ at, wait })
    this.#onChange()
  }

  // --- the driver's side ---

  /** Runs the function's tasks (invariant 1). After `yielded`, more of them remain. */
  run(): "idle" | "yielded" | "spinning" {
    for (const end = this.#ops + SLICE_OPS; this.#tasks.length > 0; this.#ops++) {
      if (this.#ops >= MAX_OPS) return "spinning"
      if (this.#ops >= end) return "yielded"
      this.#tasks.shift()!()
    }
    return "idle"
  }

  /** The first recorded event that follows those that were delivered. */
  get nextAhead(): object | undefined {
    return this.#ahead.first
  }

  /** Invariant 4. */
  get hasGap(): boolean {
    const [ahead, next] = [this.#ahead.first, this.#deliverable.first]
    return ahead !== undefined && (next === undefined || compareRecorded(next, ahead) > 0)
  }

  /** Returns a cancelled wait, if the function awaits nothing else. */
  get deadEnd(): Wait | undefined {
    const { call, cancelled, signal, timer } = this.counts
    if (cancelled === 0 || call + signal + timer > 0) return undefined
    return [...this.waits.values()].find(({ id }) => this.#cancelled.has(id))
  }

  get nextDeadline(): number {
    return this.#timers.first?.at ?? Infinity
  }

  get nextEnded(): Candidate | undefined {
    return this.#ended.first
  }

  /** Returns the earliest awaited signal, or timer that is due by `dueBy`, that is not recorded. */
  nextArrival(dueBy: number): Candidate | undefined {
    const [signal, timer] = [this.#signals.first, this.#timers.first]
    return timer === undefined || timer.at > dueBy || (signal && compareArrivals(signal, timer) <= 0) ? signal : timer
  }

  /** Returns the mark that `record` would add, for an event that is stored before it is recorded. */
  markOf(wait: Wait, nowMillis: number): Mark {
    if (wait.within !== undefined) return [wait.key, "noted", wait.within]
    return wait.kind === "call" && this.hasGap
      ? [wait.id, this.timeMillis, this.#ahead.first!.position - 0.5]
      : [wait.id, Math.max(nowMillis, this.timeMillis)]
  }

  /** Gives events the next positions in the order. `stored` is the mark of a single event, if it is already durable. */
  record(candidates: ReadonlyArray<Candidate>, nowMillis: number, stored?: Mark): void {
    const marks = candidates.map(({ wait }) => stored ?? this.markOf(wait, nowMillis))
    for (const [index, candidate] of candidates.entries()) {
      const { wait } = candidate
      if (wait.isRecorded) continue
      wait.isRecorded = true
      wait.onRecord?.(candidate)
      if (stored !== undefined) this.#apply(stored)
      else if (wait.isOrdered) this.#add(marks[index]!)
      else if (wait.within !== undefined) this.note(wait.key, wait.within)
      this.hasNewEvents ||= wait.isOrdered && stored === undefined
      this.#deliverable.add({ ...this.#pending.get(wait.id) ?? { position: -1, index: -1, at: 0 }, wait })
    }
  }

  /** Returns the calls that have ended, and leaves them to the caller to record. */
  takeEnded(): ReadonlyArray<Candidate> {
    return this.#ended.takeAll()
  }

  /** Delivers the earliest recorded event that a fiber awaits (invariant 2). Returns `false` if there is none. */
  deliver(): boolean {
    const event = this.#deliverable.first
    if (event === undefined) return false
    const { wait } = event
    if (wait.isOrdered) {
      this.#pending.delete(wait.id)
      this.#delivered.add(wait.key)
      this.#current = { position: event.position, index: event.index, at: event.at }
      if (compareRecorded(event, this.#furthest) > 0) this.#furthest = this.#current
      this.timeMillis = Math.max(this.timeMillis, event.at)
      this.#ops = 0
    }
    for (const resume of this.#close(wait)) resume(Effect.void)
    return true
  }

  /** Marks that the function has run up to its waits, so that a replay knows that none of that code is new. */
  seal(): void {
    if (!this.#isSealed) this.#add(SEAL)
  }

  /** Lets the next run start the cancelled timers and calls again, and the delivered calls that `isRepeated` selects. */
  discard(isRepeated: (key: string) => boolean = () => false): void {
    const ids = [...this.#delivered].filter(isRepeated).map((key) => `${key}${this.#generations.get(key) ?? 0}`)
    for (const id of [...this.#cancelled, ...ids]) this.#add([id, "discarded"])
  }

  /** Returns the marks that were added since the last call. */
  takeMarks(): ReadonlyArray<Mark> {
    this.hasNewEvents = false
    return this.#newMarks.splice(0)
  }

  /** Invariant 6. `interrupt` interrupts the function, and the waits that it leaves are then ended. */
  drop(interrupt: () => void): void {
    if (this.isDropped) return
    this.isDropped = true
    this.#droppedWaitsLeft = DROPPED_WAITS_PER_EVENT * (1 + this.#delivered.size + this.waits.size)
    this.#ops = 0
    for (const task of this.#tasks.splice(0)) this.scheduler.makeDispatcher().scheduleTask(task, 0)
    interrupt()
    for (const wait of this.waits.values()) {
      wait.onCancel?.()
      for (const resume of this.#close(wait)) resume(Effect.interrupt)
    }
  }

  // --- internal ---

  #apply([id, fact, position]: Mark): void {
    const index = this.#markCount++
    this.#isSealed = id === SEAL[0]
    if (fact === "noted") return void this.#noted.add(id)
    if (typeof fact === "number") return void this.#pending.set(id, { position: position ?? index, index, at: fact })
    this.#pending.delete(id)
    if (fact === "cancelled") this.#cancelled.add(id)
    else this.#cancelled.delete(id)
  }

  #add(mark: Mark): void {
    this.#apply(mark)
    this.#newMarks.push(mark)
  }

  #countOf({ id, kind }: Wait): keyof EventLoop["counts"] {
    return this.#cancelled.has(id) ? "cancelled" : kind
  }

  #waitsFor(key: string): ReadonlyArray<Wait> {
    return [true, false].flatMap((isOrdered) => this.waits.get(toSlot(key, isOrdered)) ?? [])
      .filter(({ id }) => !this.#cancelled.has(id))
  }

  #open(key: string, source: Source): Wait {
    const slot = toSlot(key, source.isOrdered)
    const generation = this.#generations.get(slot) ?? 0
    const id = `${slot}${generation}`
    const recorded = this.#pending.get(id)
    const wait: Wait = { ...source, key, generation, id, waiters: new Set(), isRecorded: recorded !== undefined }
    this.waits.set(slot, wait)
    this.counts[this.#countOf(wait)]++
    if (this.#cancelled.has(id)) return wait
    const [arrival, deadline] = [this.#arrivals.get(key), source.deadline ?? this.#deadlines.get(key)]
    if (recorded !== undefined) this.#deliverable.add({ ...recorded, wait })
    else if (wait.kind === "call") this.unstarted.add(wait)
    else if (arrival !== undefined) this.#signals.add({ at: arrival.at, ordinal: arrival.ordinal, wait })
    if (recorded === undefined && deadline !== undefined) this.#timers.add({ at: deadline, wait })
    return wait
  }

  /** Returns the waiters. */
  #close(wait: Wait): ReadonlyArray<(effect: Effect.Effect<void>) => void> {
    const waiters = [...wait.waiters]
    wait.waiters.clear()
    this.waits.delete(toSlot(wait.key, wait.isOrdered))
    this.unstarted.delete(wait)
    this.counts[this.#countOf(wait)]--
    return waiters
  }

  /** Invariant 3. */
  #cancel(wait: Wait): void {
    this.#close(wait)
    const isCancellable = wait.isOrdered && (wait.kind === "timer" || wait.kind === "call")
    if (isCancellable) this.#generations.set(wait.key, wait.generation + 1)
    if (this.#cancelled.has(wait.id)) return
    if (isCancellable && !this.isDropped) this.#add([wait.id, "cancelled"])
    wait.onCancel?.()
  }
}
