/**
 * The deterministic event loop of a workflow's function (rules W9 to W11). It knows events only by their keys, and knows
 * nothing of storage: it takes the marks of earlier runs, and returns new ones.
 *
 * Owner: one run, whose driver (`driver.ts`) calls `run`, `deliver` and `record`.
 *
 * 1. The function's fibers run in one queue of tasks. An event is delivered only when that queue is empty, so the same
 *    events in the same order have the same effect.
 * 2. Only recorded events are delivered: the earliest one that a fiber awaits. A first run and a replay thus take one path.
 * 3. A wait that loses its last waiter is marked as cancelled, and is never started or delivered afterwards. A later wait
 *    for its key belongs to the next generation, which has its own marks.
 * 4. Unchanged code awaits the recorded events in their order. A recorded event that is next, and is not awaited, is a
 *    gap. Its step was removed, or it follows a _new_ wait: one of which the history has no mark. A new call that is recorded
 *    at a gap is ordered before the gap. It does not advance the time, because the code that follows has already read
 *    that time in an earlier run.
 * 5. The waits of activities are unordered. They are only noted, and change nothing that the function can see.
 * 6. After `drop`, every wait ends with interruption, and no mark is added. A loop that catches the interruption would
 *    spin, so waits block for good once there have been far more of them than the finalizers of the run can need.
 * 7. A wait that is open beside another, or when a run ends, is marked as awaited. A wait that an earlier run had open is
 *    therefore new only if that run was lost after its latest event.
 * 8. A branch that is cancelled before it has received one of its recorded events has diverged from the history. Either
 *    it awaits that event, or it may have been about to: it has a new wait, and another branch has overtaken the gap.
 */
import * as Effect from "effect/Effect"
import type * as Scheduler from "effect/Scheduler"
import { countBefore } from "../base/runtime/binarySearch.ts"
import { opCountOf } from "../base/runtime/effectInternals.ts"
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
 * A fact about an event, in the order of recording: its delivery time, or that it was awaited or cancelled, or that its
 * earlier marks no longer count. An event has a position unless it was the next to be delivered when it was recorded. A _note_ only gives something its
 * place in the order, for a retry (`retry.ts`). It can name the key of the activity in which it has happened, or the
 * position of the event that has caused it.
 */
export type Mark =
  | readonly [id: string, fact: number | "awaited" | "cancelled" | "discarded", position?: number]
  | readonly [key: string, fact: "noted", place?: string | number]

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
  /** The id of an overtaken event that may follow this wait (invariant 8). */
  precedes?: string
}

export interface Candidate extends Arrival {
  readonly wait: Wait
}

interface Recorded {
  readonly position: number
  readonly index: number
  readonly at: number
  /** Whether other events may have been delivered between its recording and its delivery. */
  readonly isQueued?: boolean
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
  /** The open waits that are new (invariant 4). */
  readonly newWaits = new Set<Wait>()
  /** The keys of a recorded event that a cancelled branch has not received, and of that branch's new wait (invariant 8). */
  divergence: { readonly key: string; readonly after?: string } | undefined
  /** Number of open waits of each kind. One that an earlier run has cancelled counts only as that. */
  readonly counts = { signal: 0, timer: 0, call: 0, manual: 0, cancelled: 0 }
  readonly #onChange: () => void
  readonly #tasks: Array<() => void> = []
  #ops = 0
  #droppedWaitsLeft = 0
  #newMarks: Array<Mark> = []
  #markCount = 0
  readonly #loadedCount: number
  /** The index of the first loaded mark of each wait. */
  readonly #firstIndexes = new Map<string, number>()
  /** The index up to which an earlier run has delivered each event, unless a mark has cancelled it. */
  readonly #deliveredUntil: number
  #isSealed: boolean
  /** Whether the latest event was that of a wait which an overtaken event may follow. */
  #isInOvertakenBranch = false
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
    for (const [index, [id]] of marks.entries()) if (!this.#firstIndexes.has(id)) this.#firstIndexes.set(id, index)
    this.#deliveredUntil = marks.findLastIndex(([, fact, position]) =>
      typeof fact === "number" && position === undefined
    )
    this.wasSealed = this.#isSealed = marks.at(-1)?.[0] === SEAL[0]
    const dispatcher: Scheduler.SchedulerDispatcher = {
      scheduleTask: (task) => {
        if (!this.isDropped) {
          this.#tasks.push(task)
          onChange()
          return
        }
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

  /** Whether this run has recorded the latest event, and no event of an earlier run follows it. */
  get isPastHistory(): boolean {
    return this.#current.index >= this.#loadedCount && this.#ahead.first === undefined
  }

  /** The highest position of an event that has been delivered. */
  get position(): number {
    return this.#furthest.position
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
  note(key: string, place?: string | number): void {
    if (this.#noted.has(key) || this.isDropped) return
    this.#add(place === undefined ? [key, "noted"] : [key, "noted", place])
  }

  /** Blocks the current fiber until an event is delivered. Fibers that await the same key share the first one's source. */
  wait(key: string, source: Source): Effect.Effect<void> {
    return Effect.callback((resume) => {
      if (this.isDropped) return this.#droppedWaitsLeft-- > 0 ? resume(Effect.interrupt) : undefined
      if (source.isOrdered && this.#delivered.has(key)) {
        this.#ops += REPEAT_OPS
        return resume(Effect.void)
      }
      const wait = this.waits.get(toSlot(key, source.isOrdered)) ?? this.#open(key, source)
      wait.waiters.add(resume)
      this.#onChange()
      return Effect.sync(() => {
        const wasWaiting = wait.waiters.delete(resume)
        if (wasWaiting && wait.waiters.size === 0) this.#cancel(wait)
      })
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

  /** Whether the next recorded event is not awaited: its step was removed, or a new wait precedes it. */
  get hasGap(): boolean {
    const [ahead, next] = [this.#ahead.first, this.#deliverable.first]
    return ahead !== undefined && (next === undefined || compareRecorded(next, ahead) > 0)
  }

  /** Number of open waits that an event can end, apart from the manual ones. */
  get openCount(): number {
    return this.counts.call + this.counts.signal + this.counts.timer
  }

  /** Returns a cancelled wait, if the function awaits nothing else, or if its signal has arrived and would be ignored. */
  get deadEnd(): Wait | undefined {
    if (this.counts.cancelled === 0) return undefined
    const isAlone = this.openCount === 0
    return [...this.waits.values()].find(({ id, key }) =>
      this.#cancelled.has(id) && (isAlone || this.#arrivals.has(key))
    )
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

  /** Returns the mark that `record` would add after `earlier` others, for an event that is stored before it is recorded. */
  markOf(wait: Wait, nowMillis: number, earlier = 0): Mark {
    if (wait.within !== undefined) return [wait.key, "noted", wait.within]
    const { async, running, semaphore, shared } = this.fibers.counts
    const [hasGap, at] = [this.hasGap, Math.max(nowMillis, this.timeMillis)]
    // A call that is not new can hold the permit for which the step at the gap waits.
    if (wait.kind === "call" && hasGap && (this.newWaits.has(wait) || semaphore + shared > 0)) {
      return [wait.id, this.timeMillis, this.#ahead.first!.position - 0.5]
    }
    const isNext = earlier + async + running === 0 && !hasGap && this.#deliverable.first === undefined
    return isNext ? [wait.id, at] : [wait.id, at, this.#markCount + earlier]
  }

  /** Gives events the next positions in the order. `stored` is the mark of a single event, if it is already durable. */
  record(candidates: ReadonlyArray<Candidate>, nowMillis: number, stored?: Mark): void {
    if (stored === undefined && this.openCount > 1) this.markAwaited()
    const marks = candidates.map(({ wait }, index) => stored ?? this.markOf(wait, nowMillis, index))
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
      if (this.#overtakes(wait)) { for (const other of this.newWaits) other.precedes ??= this.#ahead.first!.id }
      this.#isInOvertakenBranch = wait.precedes !== undefined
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

  /** Invariant 7. A wait that may precede a recorded event stays new, also for later runs. */
  markAwaited(): void {
    for (const wait of this.#ahead.first === undefined ? this.newWaits : []) {
      if (wait.precedes !== undefined) continue
      this.newWaits.delete(wait)
      if (!wait.isRecorded) this.#add([wait.id, "awaited"])
    }
  }

  /** Marks that the function has run up to its waits, so that a replay knows that none of that code is new. */
  seal(): void {
    this.markAwaited()
    if (!this.#isSealed) this.#add(SEAL)
  }

  /** Lets the next run begin the cancelled waits again, and the delivered calls that `isRepeated` selects. */
  discard(isRepeated: (key: string) => boolean = () => false): void {
    const ids = [...this.#delivered].filter(isRepeated).map((key) => `${key}${this.#generations.get(key) ?? 0}`)
    for (const id of [...this.#cancelled, ...ids]) this.#add([id, "discarded"])
  }

  /** Returns the marks that were added since the last call. */
  takeMarks(): ReadonlyArray<Mark> {
    if (this.openCount > 1) this.markAwaited()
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
    if (fact === "noted") {
      this.#noted.add(id)
      return
    }
    const isQueued = position !== undefined
    if (typeof fact === "number") {
      this.#pending.set(id, { position: position ?? index, index, at: fact, isQueued })
      return
    }
    this.#pending.delete(id)
    if (fact === "cancelled") this.#cancelled.add(id)
    else this.#cancelled.delete(id)
  }

  #add(mark: Mark): void {
    this.#apply(mark)
    this.#newMarks.push(mark)
  }

  /** Whether a wait was open beside the event at a gap. One that began after its delivery follows a removed step instead. */
  #overtakes(wait: Wait): boolean {
    if (!this.hasGap || this.newWaits.has(wait)) return false
    const { index, isQueued } = this.#ahead.first!
    return wait.kind === "manual" || isQueued === true || (this.#firstIndexes.get(wait.id) ?? Infinity) < index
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
    if (wait.isOrdered && wait.kind !== "manual" && !this.#firstIndexes.has(id)) this.newWaits.add(wait)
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
    this.newWaits.delete(wait)
    this.counts[this.#countOf(wait)]--
    return waiters
  }

  /** Cancels a wait that has lost its last waiter, and detects whether its branch has diverged from the history. */
  #cancel(wait: Wait): void {
    this.#close(wait)
    const { id, key, precedes } = wait
    if ((this.#pending.get(id)?.index ?? Infinity) <= this.#deliveredUntil) this.divergence ??= { key }
    if (precedes !== undefined && this.#pending.has(precedes) && !this.#isInOvertakenBranch) {
      this.divergence ??= { key: precedes.replace(/\d+$/, ""), after: key }
    }
    const isCancellable = wait.isOrdered && wait.kind !== "manual"
    if (isCancellable) this.#generations.set(wait.key, wait.generation + 1)
    if (this.#cancelled.has(wait.id)) return
    if (isCancellable && !this.isDropped) this.#add([wait.id, "cancelled"])
    wait.onCancel?.()
  }
}
