/**
 * Cooperation with Effect's `TestClock` (`docs/decisions/0037-loops-and-runtime.md`). `TestClock.adjust` waits only for
 * the fibers that it has woken, and only until they first wait for I/O. It would otherwise move the time past work that
 * is in progress. For example, a test advances by an hour, a worker wakes and waits for the store, and the rest of the
 * hour passes before its transaction has committed.
 *
 * Owner: each `TestClock` has one `TestTime` for its lifetime. No other clock has one.
 *
 * 1. A transaction attempt adds a _barrier_ to the clock: an artificial sleeper that is due at the current time, and
 *    keeps scheduling tasks so that the time cannot move. The next step of `adjust` wakes the barrier, and then waits
 *    for its tasks like those of any sleeper.
 * 2. The barrier ends after `QUIET_TASKS` scheduler tasks without a write and without an attempt that waits for I/O.
 * 3. Work that has not ended after `MAX_HOLD_MILLIS` of real time may never end, or may itself wait for the clock. No
 *    barrier is then set until the transactions cease.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type * as Scheduler from "effect/Scheduler"
import { getOrCreate } from "../collections/getOrCreate.ts"
import { memoizeAcrossCopies } from "../platform/acrossCopies.ts"
import {
  addSleeper,
  addSleeperDueNow,
  findTestClock,
  makeSleeperDispatcher,
  type TestClockInternals
} from "../platform/effectInternals.ts"

/** More than the number of yields between two commits of one chain of work. */
const QUIET_TASKS = 32

/** Real time after which a barrier is replaced, because `TestClock` waits for one sleeper for only a second. */
const ROUND_MILLIS = 200

/** Real time after which barriers are suspended, because the work may itself be waiting for the clock. */
const MAX_HOLD_MILLIS = 2_000

/** Real time without transactions after which suspended barriers are set again. */
const IDLE_MILLIS = 100

/** More than the resolution of a floating-point time. */
const ROUNDING_ERROR_MILLIS = 0.001

/** Selects the keys in which a poll looks for what background work has written (`polling.ts`). */
export type Concern = (key: Uint8Array) => boolean

/** The concern of a poll that only repairs faults, and so is resumed by the test alone. */
export const NO_KEY: Concern = () => false

/** The concern of a poll that every write resumes. */
export const ANY_KEY: Concern = () => true

/** The time of the latest write of a concern, and the polls that wait for the next one. */
interface Writes {
  lastNanos: bigint
  readonly listeners: Set<() => void>
}

export class TestTime {
  readonly #clock: TestClockInternals
  readonly #dispatcher: Scheduler.SchedulerDispatcher
  readonly #writesByConcern = new Map<Concern, Writes>()
  #lastWriteNanos: bigint
  #hasBarrier = false
  #quietTasks = 0
  #attemptsWithIo = 0
  /** The real time of the latest attempt while barriers are suspended. */
  #suspendedMillis: number | undefined

  constructor(clock: TestClockInternals) {
    this.#clock = clock
    this.#dispatcher = makeSleeperDispatcher(clock)
    this.#lastWriteNanos = clock.monotonicTimeNanosUnsafe()
  }

  /** Keeps the time from moving until `attempt` and the work that it causes have ended. */
  holdFor<A, E>(attempt: Effect.Effect<A, E>, { hasIo }: { readonly hasIo: boolean }): Effect.Effect<A, E> {
    return Effect.suspend(() => {
      if (this.#suspendedMillis !== undefined) {
        const now = performance.now()
        const wasIdle = this.#attemptsWithIo === 0 && now - this.#suspendedMillis > IDLE_MILLIS
        this.#suspendedMillis = wasIdle ? undefined : now
      }
      if (!this.#hasBarrier && this.#suspendedMillis === undefined) this.#addBarrier(undefined)
      return hasIo
        ? Effect.acquireUseRelease(
          Effect.sync(() => this.#attemptsWithIo++),
          () => attempt,
          () => Effect.sync(() => this.#attemptsWithIo--)
        )
        : attempt
    })
  }

  /**
   * Sleeps from a time with a fraction, such as the end of a jittered delay, and ends exactly on a whole millisecond if
   * it is meant to. A `Duration` is rounded to nanoseconds, so a plain sleep would end just before or after a due time.
   */
  sleepFromFraction(millis: number): Effect.Effect<void> {
    return Effect.callback((resume) => {
      const end = this.#clock.currentTimeMillisUnsafe() + millis
      const timestamp = Math.abs(end - Math.round(end)) < ROUNDING_ERROR_MILLIS ? Math.round(end) : end
      const removeSleeper = addSleeper(this.#clock, timestamp, () => resume(Effect.void))
      return Effect.sync(removeSleeper)
    })
  }

  /** Records a commit. `isConcerned` selects the polls that it resumes. */
  recordWrite(isConcerned: (concern: Concern) => boolean): void {
    this.#quietTasks = 0
    this.#lastWriteNanos = this.#clock.monotonicTimeNanosUnsafe()
    const listeners: Array<() => void> = []
    for (const [concern, writes] of this.#writesByConcern) {
      if (!isConcerned(concern)) continue
      writes.lastNanos = this.#lastWriteNanos
      for (const listener of writes.listeners) listeners.push(listener)
      writes.listeners.clear()
    }
    for (const listener of listeners) listener()
  }

  /** Returns whether a concern has had a write in the last `millis` of the clock's time, or at the current time. */
  hasWrittenWithin(concern: Concern, millis: number): boolean {
    return Number(this.#clock.monotonicTimeNanosUnsafe() - this.#writesOf(concern).lastNanos) <= millis * 1_000_000
  }

  /** Calls `listener` once, after the next write of a concern. Returns a function that removes it. */
  onNextWrite(concern: Concern, listener: () => void): () => void {
    const { listeners } = this.#writesOf(concern)
    listeners.add(listener)
    return () => {
      listeners.delete(listener)
    }
  }

  /** Stops recording the writes of a concern whose poll has ended, unless it is shared. */
  forget(concern: Concern): void {
    if (concern !== NO_KEY && concern !== ANY_KEY) this.#writesByConcern.delete(concern)
  }

  /** The keys of earlier writes are not kept, so a new concern counts the latest write as its own. */
  #writesOf(concern: Concern): Writes {
    return getOrCreate(this.#writesByConcern, concern, () => ({
      lastNanos: this.#lastWriteNanos,
      listeners: new Set()
    }))
  }

  /** `heldSinceMillis` is the real time at which the barrier that this one replaces began to hold the clock. */
  #addBarrier(heldSinceMillis: number | undefined): void {
    this.#hasBarrier = true
    addSleeperDueNow(this.#clock, () => this.#runBarrier(heldSinceMillis ?? performance.now()))
  }

  /** Keeps a task scheduled until the transactions have ended. */
  #runBarrier(heldSinceMillis: number): void {
    const roundEndMillis = performance.now() + ROUND_MILLIS
    this.#quietTasks = 0
    const task = () => {
      const now = performance.now()
      this.#quietTasks = this.#attemptsWithIo > 0 ? 0 : this.#quietTasks + 1
      const isQuiet = this.#quietTasks >= QUIET_TASKS
      if (isQuiet || now - heldSinceMillis > MAX_HOLD_MILLIS) {
        this.#hasBarrier = false
        if (!isQuiet) this.#suspendedMillis = now
      } else if (now > roundEndMillis) this.#addBarrier(heldSinceMillis)
      else this.#dispatcher.scheduleTask(task, 0)
    }
    task()
  }
}

const testTimeOf = memoizeAcrossCopies("testTime", (clock: TestClockInternals) => new TestTime(clock))

/** Returns the `TestTime` of a `TestClock`, or of a copy that tells the same time. Returns `undefined` for other clocks. */
export const getTestTime = (clock: Clock.Clock): TestTime | undefined => {
  const original = findTestClock(clock)
  return original === undefined ? undefined : testTimeOf(original)
}
