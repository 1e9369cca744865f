/**
 * Cooperative time slicing of the event loop. Transactions on an in-process store need not wait for I/O, so busy fibers
 * could starve timers and sockets indefinitely.
 *
 * Owner: one slicer per event loop, that is, one per real or simulated process. A time slice starts with the first
 * check in an event loop iteration.
 *
 * 1. After `TIME_SLICE_MILLIS`, a fiber that is about to start a transaction, or the next message of a batch, waits for
 *    the next iteration. Timers and sockets are therefore delayed by at most one time slice plus one handler.
 * 2. Waiters resume in FIFO order: as many as fit in one time slice, and at least one. New arrivals queue behind them.
 * 3. Time slicing is disabled under a manual clock, such as `TestClock`, because a test must not depend on the
 *    machine's speed. A clock is recognised as manual by its behaviour, so wrapping a clock changes nothing.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { systemClock } from "./effectInternals.ts"

/**
 * Length of a time slice. The event loop should never stall for 50 ms, and a slice can overrun by one handler, its
 * commits and a garbage collection.
 */
const TIME_SLICE_MILLIS = 10

/** Time for which a clock is observed, once. It exceeds the resolution of a clock that counts whole milliseconds. */
const PROBE_MILLIS = 1.5

/** Limits the observation if `performance.now` stands still too, as it does under fake timers. */
const MAX_PROBE_READS = 100_000

interface EventLoop {
  /** Returns a time in milliseconds that advances while the process computes. */
  readonly nowMillis: () => number
  /** Runs a task in the next iteration. */
  readonly schedule: (task: () => void) => void
}

export class TimeSlicer {
  readonly #eventLoop: EventLoop
  #startMillis: number | undefined
  readonly #waiters = new Set<() => void>()
  #isScheduled = false

  constructor(eventLoop: EventLoop) {
    this.#eventLoop = eventLoop
  }

  readonly next: Effect.Effect<void> = Effect.callback((resume) => {
    const waiter = () => resume(Effect.void)
    this.#waiters.add(waiter)
    this.#schedule()
    return Effect.sync(() => this.#waiters.delete(waiter))
  })

  /** Returns whether the time slice is used up or other fibers are waiting (invariants 1 and 2). */
  isOver(): boolean {
    return this.isUsedUp() || this.#waiters.size > 0
  }

  isUsedUp(): boolean {
    const now = this.#eventLoop.nowMillis()
    if (this.#startMillis === undefined) {
      this.#startMillis = now
      this.#schedule()
    }
    return now - this.#startMillis > TIME_SLICE_MILLIS
  }

  #schedule(): void {
    if (this.#isScheduled) return
    this.#isScheduled = true
    this.#eventLoop.schedule(() => this.#onLoopIteration())
  }

  #onLoopIteration(): void {
    this.#isScheduled = false
    if (this.#waiters.size === 0) {
      this.#startMillis = undefined
      return
    }
    this.#startMillis = this.#eventLoop.nowMillis()
    this.#schedule()
    for (const waiter of this.#waiters) {
      this.#waiters.delete(waiter)
      waiter()
      if (this.#eventLoop.nowMillis() - this.#startMillis > TIME_SLICE_MILLIS) return
    }
  }
}

const processSlicer = new TimeSlicer({ nowMillis: () => performance.now(), schedule: (task) => setImmediate(task) })

/** The slicer of each clock that has been used, or `undefined` for a manual clock. */
const slicers = new WeakMap<Clock.Clock, TimeSlicer | undefined>([[systemClock, processSlicer]])

/** Returns whether a clock advances while no other code runs (invariant 3). */
const advancesByItself = (clock: Clock.Clock): boolean => {
  const [monotonic, wall] = [clock.monotonicTimeNanosUnsafe(), clock.currentTimeMillisUnsafe()]
  const endMillis = performance.now() + PROBE_MILLIS
  for (let reads = 0, isLast = false; !isLast; reads++) {
    isLast = performance.now() > endMillis || reads === MAX_PROBE_READS
    if (clock.monotonicTimeNanosUnsafe() !== monotonic || clock.currentTimeMillisUnsafe() !== wall) return true
  }
  return false
}

const getSlicer = (clock: Clock.Clock): TimeSlicer | undefined => {
  const slicer = slicers.get(clock)
  if (slicer !== undefined || slicers.has(clock)) return slicer
  slicers.set(clock, advancesByItself(clock) ? processSlicer : undefined)
  return slicers.get(clock)
}

/** Declares that `clock` belongs to a simulated process with its own event loop. */
export const setTimeSlicer = (clock: Clock.Clock, slicer: TimeSlicer): void => {
  slicers.set(clock, slicer)
}

/** Returns whether only a test advances the clock, so that even a short sleep may never end. */
export const isManualClock = (clock: Clock.Clock): boolean => getSlicer(clock) === undefined

/** Returns whether the caller should wait for `nextTimeSlice` before it does more work. */
export const isTimeSliceOver = (clock: Clock.Clock): boolean => getSlicer(clock)?.isOver() === true

/** Like `isTimeSliceOver`, for work that has already started and may use the rest of the slice ahead of the waiters. */
export const isTimeSliceUsedUp = (clock: Clock.Clock): boolean => getSlicer(clock)?.isUsedUp() === true

/** Completes in a later event loop iteration, after all earlier waiters have resumed. */
export const nextTimeSlice: Effect.Effect<void> = Clock.clockWith((clock) => getSlicer(clock)?.next ?? Effect.void)

export const yieldIfTimeSliceOver: Effect.Effect<void> = Clock.clockWith((clock) =>
  isTimeSliceOver(clock) ? nextTimeSlice : Effect.void
)
