/**
 * The virtual clock and deterministic scheduler of a simulation. Fibers run one at a time, in an order that does not
 * depend on the machine. When all fibers are waiting, the clock jumps to the next timer.
 *
 * Owner: one simulation, which is driven by a single fiber outside the simulation.
 *
 * 1. Tasks run in the order in which they were scheduled. The simulation never uses the real clock, timers or
 *    scheduler.
 * 2. A killed process runs nothing more: its tasks and timers are dropped. The tasks and timers of a frozen process are
 *    deferred until it resumes.
 * 3. Each process's clock differs from the simulation's clock by a constant skew.
 * 4. Each process has its own time slices (`base/scheduling/scheduler.ts`). The seed decides how much computing time passes
 *    between two checks of a slice. Computing does not advance the virtual clock.
 */
import type * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import type * as Scheduler from "effect/Scheduler"
import { countBefore } from "../../../base/collections/binarySearch.ts"
import { opCountOf } from "../../../base/platform/effectInternals.ts"
import { addEventLoop } from "../../../base/scheduling/scheduler.ts"
import { asVirtual, makeClock } from "../../../base/time/clock.ts"
import type { SeededRandom } from "./random.ts"

/** The start time of every simulation. The value is arbitrary. */
const EPOCH_MILLIS = 1_700_000_000_000

/** Number of fiber operations after which a running fiber yields. */
const MAX_OPS_BEFORE_YIELD = 2048

/** Maximum computing time between two checks of a time slice. A slice then ends after a few checks. */
const MAX_COMPUTE_MILLIS = 6

interface Timer {
  readonly atMillis: number
  readonly owner: ProcessRuntime | undefined
  readonly run: () => void
  cancelled: boolean
}

/** The scheduler, clock and run state of one simulated process. */
export class ProcessRuntime {
  state: "running" | "frozen" | "dead" = "running"
  readonly clock: Clock.Clock
  readonly #deferredTasks: Array<() => void> = []
  readonly #time: VirtualTime

  constructor(time: VirtualTime, skewMillis: number, random: SeededRandom) {
    this.#time = time
    this.clock = asVirtual(makeClock(
      // Sleeps can be fractional, but the clock reports whole milliseconds.
      () => Math.floor(time.nowMillis + skewMillis),
      () => BigInt(Math.round((time.nowMillis - EPOCH_MILLIS) * 1_000)) * 1_000n,
      (duration) => time.sleep(Duration.toMillis(duration), this)
    ))
    let computeMillis = 0
    addEventLoop({
      clock: this.clock,
      nowMillis: () => time.nowMillis - EPOCH_MILLIS,
      computeMillis: () => {
        computeMillis += random.next() * MAX_COMPUTE_MILLIS
        return computeMillis
      },
      schedule: this.schedule,
      scheduleAfterDelay: this.schedule
    })
  }

  /** Dispatches a task in the next round. */
  readonly schedule = (task: () => void): void => this.#time.schedule(() => this.dispatch(task))

  /** Runs a task now, defers it if the process is frozen, or drops it if the process was killed. */
  dispatch(run: () => void): void {
    if (this.state === "running") run()
    else if (this.state === "frozen") this.#deferredTasks.push(run)
  }

  kill(): void {
    this.state = "dead"
    this.#deferredTasks.length = 0
  }

  freeze(): void {
    if (this.state === "running") this.state = "frozen"
  }

  resume(): void {
    if (this.state !== "frozen") return
    this.state = "running"
    for (const run of this.#deferredTasks.splice(0)) this.schedule(run)
  }

  get scheduler(): Scheduler.Scheduler {
    return {
      executionMode: "async",
      shouldYield: (fiber: Fiber.Fiber<unknown, unknown>) => opCountOf(fiber) >= MAX_OPS_BEFORE_YIELD,
      makeDispatcher: () => ({ scheduleTask: this.schedule, flush: () => {} })
    }
  }
}

export class VirtualTime {
  nowMillis = EPOCH_MILLIS
  #tasks: Array<() => void> = []
  #timers: Array<Timer> = []

  schedule(task: () => void): void {
    this.#tasks.push(task)
  }

  /**
   * Schedules `run` after `millis` and returns a function that cancels it. A timer without an `owner` survives the end
   * of any process.
   */
  setTimer(millis: number, run: () => void, owner?: ProcessRuntime): () => void {
    const timer: Timer = { atMillis: this.nowMillis + Math.max(0, millis), owner, run, cancelled: false }
    // Timers with the same due time keep their creation order.
    const index = countBefore(this.#timers, ({ atMillis }) => atMillis <= timer.atMillis)
    this.#timers.splice(index, 0, timer)
    return () => {
      timer.cancelled = true
    }
  }

  sleep(millis: number, owner: ProcessRuntime): Effect.Effect<void> {
    return Effect.callback<void>((resume) => {
      if (!Number.isFinite(millis)) return
      const cancel = this.setTimer(millis, () => owner.dispatch(() => resume(Effect.void)), owner)
      return Effect.sync(cancel)
    })
  }

  /**
   * Runs all queued tasks, or the next timer if there are none. Returns false if there was nothing to run. The caller
   * must let microtasks finish before the next round.
   */
  runRound(): boolean {
    if (this.#tasks.length > 0) {
      for (const task of this.#tasks.splice(0)) task()
      return true
    }
    for (;;) {
      const timer = this.#timers.shift()
      if (timer === undefined) return false
      if (timer.cancelled || timer.owner?.state === "dead") continue
      this.nowMillis = Math.max(this.nowMillis, timer.atMillis)
      timer.run()
      return true
    }
  }
}
