/**
 * Turns of the event loop. A transaction on a store of this process waits for nothing outside, so fibers that run one after
 * the other would keep timers and sockets waiting for as long as there is work.
 *
 * Owner: one a process, like the event loop. A turn begins with the first transaction that asks after the loop went round.
 *
 * 1. When a turn has lasted `TURN_MILLIS`, whoever begins a transaction, or the next message of a batch, waits until the
 *    loop has gone round. So timers and sockets are late by a turn and one handler at the most.
 * 2. Who waits goes on in the order in which he came, as many as one turn has room for, and one at least. Whoever comes
 *    while others wait stands behind them.
 * 3. Under a clock that is not the machine's (a test's, a simulation's) nobody waits: what a run does must not depend on
 *    the machine.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"

/** With a handler, the writing of its commits and a collection of garbage behind it, below the 50 that nobody notices. */
const TIME_SLICE_MILLIS = 10

/** The clock that programs have unless a test or a simulation gives them another. */
export const systemClock = Context.get(Context.empty(), Clock.Clock)

/** Milliseconds, with their fractions, by which a clock measures how long something takes. */
export const monotonicMillis = (clock: Clock.Clock): number =>
  clock === systemClock ? performance.now() : Number(clock.monotonicTimeNanosUnsafe()) / 1_000_000

class TimeSlicer {
  #startMillis: number | undefined
  readonly #waiters = new Set<() => void>()
  #isScheduled = false

  /** Ends when the loop has gone round, and those who came earlier have had their turn. */
  readonly next: Effect.Effect<void> = Effect.callback((resume) => {
    const waiter = () => resume(Effect.void)
    this.#waiters.add(waiter)
    this.#schedule()
    return Effect.sync(() => this.#waiters.delete(waiter))
  })

  /** Whether the turn has lasted too long, or others wait (1, 2). */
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

/** Whether whoever has more to do should wait for `nextTurn` first. */
export const isTimeSliceOver = (clock: Clock.Clock): boolean => clock === systemClock && slicer.isOver()

/** Ends when the event loop has gone round, and those who came earlier have had their turn. */
export const nextTimeSlice: Effect.Effect<void> = slicer.next

/** Lets the event loop go round, if this turn has lasted long enough. */
export const yieldIfTimeSliceOver: Effect.Effect<void> = Clock.clockWith((clock) => isTimeSliceOver(clock) ? slicer.next : Effect.void)
