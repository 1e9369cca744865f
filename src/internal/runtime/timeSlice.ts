/**
 * Cooperative time slicing of the event loop. Transactions on an in-process store need not wait for I/O, so busy fibers
 * could starve timers and sockets indefinitely.
 *
 * Owner: one instance per process, like the event loop. A time slice starts with the first check in an event loop
 * iteration.
 *
 * 1. After `TIME_SLICE_MILLIS`, a fiber that is about to start a transaction, or the next message of a batch, waits for
 *    the next iteration. Timers and sockets are therefore delayed by at most one time slice plus one handler.
 * 2. Waiters resume in FIFO order: as many as fit in one time slice, and at least one. New arrivals queue behind them.
 * 3. Time slicing is disabled under a test or simulation clock, because those runs must not depend on the machine's
 *    speed.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"

/**
 * Length of a time slice. The event loop should never stall for 50 ms, and a slice can overrun by one handler, its
 * commits and a garbage collection.
 */
const TIME_SLICE_MILLIS = 10

/** Effect's default clock. Tests and simulations provide a different one. */
export const systemClock = Context.get(Context.empty(), Clock.Clock)

/** Returns the clock's monotonic time in fractional milliseconds. */
export const monotonicMillis = (clock: Clock.Clock): number =>
  clock === systemClock ? performance.now() : Number(clock.monotonicTimeNanosUnsafe()) / 1_000_000

class TimeSlicer {
  #startMillis: number | undefined
  readonly #waiters = new Set<() => void>()
  #isScheduled = false

  /** Completes in a later event loop iteration, after all earlier waiters have resumed. */
  readonly next: Effect.Effect<void> = Effect.callback((resume) => {
    const waiter = () => resume(Effect.void)
    this.#waiters.add(waiter)
    this.#schedule()
    return Effect.sync(() => this.#waiters.delete(waiter))
  })

  /** Returns whether the time slice is used up or other fibers are waiting (invariants 1 and 2). */
  isOver(): boolean {
    const now = performance.now()
    if (this.#startMillis === undefined) {
      this.#startMillis = now
      this.#schedule()
    }
    return this.#waiters.size > 0 || now - this.#startMillis > TIME_SLICE_MILLIS
  }

  #schedule(): void {
    if (this.#isScheduled) return
    this.#isScheduled = true
    setImmediate(() => this.#onLoopIteration())
  }

  #onLoopIteration(): void {
    this.#isScheduled = false
    if (this.#waiters.size === 0) {
      this.#startMillis = undefined
      return
    }
    this.#startMillis = performance.now()
    this.#schedule()
    for (const waiter of this.#waiters) {
      this.#waiters.delete(waiter)
      waiter()
      if (performance.now() - this.#startMillis > TIME_SLICE_MILLIS) return
    }
  }
}

const slicer = new TimeSlicer()

/** Returns whether the caller should wait for `nextTimeSlice` before it does more work. */
export const isTimeSliceOver = (clock: Clock.Clock): boolean => clock === systemClock && slicer.isOver()

/** Completes in a later event loop iteration, after all earlier waiters have resumed. */
export const nextTimeSlice: Effect.Effect<void> = slicer.next

export const yieldIfTimeSliceOver: Effect.Effect<void> = Clock.clockWith((clock) =>
  isTimeSliceOver(clock) ? slicer.next : Effect.void
)
