/**
 * The scheduler shares the event loop among the work classes, such as calls and background work (`workClass.ts`), in
 * cooperative time slices. Transactions on an in-process store need not wait for I/O, so busy fibers could otherwise
 * starve timers and sockets indefinitely.
 *
 * Owner: one scheduler per event loop, that is, one per real or simulated process. A time slice starts with the first
 * check in an event loop iteration.
 *
 * 1. After `TIME_SLICE_MILLIS`, a fiber that is about to start a transaction or a handler waits for a later iteration.
 *    Timers, sockets and heartbeats are therefore delayed by at most one time slice plus one handler.
 * 2. In each iteration, as many waiters resume as fit in one time slice. The classes get computing time in proportion
 *    to their shares. Within a class, waiters resume in order, and new arrivals queue behind them.
 * 3. A transaction on a remote store takes several iterations, and a long task in each would multiply its latency.
 *    After a long task of background work, a retry or cleanup, these classes therefore _rest_ (get no time slice) for as
 *    long as the task took. The rest ends early if no transaction of another (_foreground_) class is in progress.
 * 4. Cleanup yields to all other work. Shares alone would not do: jobs often wait for a commit, and cleanup would fill
 *    each such gap with a batch that takes far longer. After an attempt of cleanup, no transaction of that class starts
 *    for `CLEANUP_DELAY_FACTOR` times as long as the attempt took. The delay ends early if no other transaction is in
 *    progress, and none has done work (`recordWork`) for as long as the attempt took. Cleanup thus gets a third of a busy
 *    process, and all of an idle one.
 * 5. A manual clock, such as `TestClock`, has no scheduler, because a test must not depend on the machine's speed. A
 *    clock is recognised as manual by its behaviour, so wrapping a clock changes nothing.
 */
import * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import { sharedValue } from "../platform/acrossCopies.ts"
import { systemClock } from "../platform/effectInternals.ts"
import { scheduleAfterAccepts } from "./connections.ts"
import { FairQueue } from "./fairQueue.ts"
import { CurrentWorkClass, isForeground, type SharedClass, type WorkClass } from "./workClass.ts"

/**
 * Length of a time slice. The event loop should never stall for 50 ms, and a slice can overrun by one handler, its
 * commits and a garbage collection.
 */
const TIME_SLICE_MILLIS = 10

/** Time for which `advancesByItself` observes a clock. It exceeds the resolution of a clock that counts whole milliseconds. */
const PROBE_MILLIS = 1.5

/** Limits the observation if `performance.now` stands still too, as it does under fake timers. */
const MAX_PROBE_READS = 100_000

/**
 * Maximum length of a rest. A longer task is more likely a freeze of the process, after which there is no reason to
 * rest.
 */
const MAX_REST_MILLIS = 500

const CLEANUP_DELAY_FACTOR = 2

/** A longer attempt of cleanup counts as this long, because its cause is more likely an outage than its work. */
const MAX_CLEANUP_ATTEMPT_MILLIS = 2_000

/** Interval at which cleanup checks whether the other transactions have ended. */
const CLEANUP_CHECK_MILLIS = 2

interface EventLoop {
  readonly clock: Clock.Clock
  /** Returns the clock's monotonic time in milliseconds. */
  readonly nowMillis: () => number
  /** Returns a time in milliseconds that advances while the process computes. */
  readonly computeMillis: () => number
  /** Runs a task in the next iteration. */
  readonly schedule: (task: () => void) => void
  /** Runs a task soon, but lets the event loop wait for I/O first. */
  readonly scheduleAfterDelay: (task: () => void) => void
}

interface Waiter {
  readonly workClass: SharedClass
  readonly sinceMillis: number
  readonly resume: (effect: Effect.Effect<void>) => void
}

export class WorkScheduler {
  readonly clock: Clock.Clock
  /** Returns monotonic time in milliseconds. */
  readonly now: () => number
  readonly #eventLoop: EventLoop
  readonly #waiters = new FairQueue<Waiter>()
  #sliceStartMillis: number | undefined
  #restEndMillis: number | undefined
  #foregroundTransactions = 0
  /** The transactions in progress to which cleanup yields. */
  #otherTransactions = 0
  #lastWorkMillis = -Infinity
  /** The latest end of the delay of cleanup, and the duration of the attempt that has caused it. */
  #cleanupDelay = { endMillis: -Infinity, attemptMillis: 0 }
  /**
   * The global functions with which the pending tasks were scheduled. A test can discard fake timers with their tasks, and
   * a flag would then stay set and block every later transaction of the process.
   */
  #scheduledWith: unknown = null
  #sleepingWith: unknown = null

  constructor(eventLoop: EventLoop) {
    this.#eventLoop = eventLoop
    this.clock = eventLoop.clock
    this.now = eventLoop.nowMillis
  }

  /** Returns the time for which the oldest waiter of a class has waited, or 0. */
  delayMillis(workClass: SharedClass): number {
    const first = this.#waiters.firstOf(workClass)
    return first === undefined ? 0 : this.now() - first.sinceMillis
  }

  /** Completes when the caller may run in a time slice, after the earlier waiters of its class. */
  next(workClass: SharedClass): Effect.Effect<void> {
    return Effect.callback((resume) => {
      const node = this.#waiters.append({ workClass, sinceMillis: this.now(), resume })
      this.#schedule()
      return Effect.sync(() => this.#waiters.remove(node))
    })
  }

  /** Returns whether new work must wait for `next`. */
  mustWaitToStart(workClass: SharedClass): boolean {
    return this.mustWaitToContinue(workClass) || this.#waiters.size > 0
  }

  /** Like `mustWaitToStart`, for work that has started and may use the rest of the slice ahead of the waiters. */
  mustWaitToContinue(workClass: SharedClass): boolean {
    const now = this.#eventLoop.computeMillis()
    this.#sliceStartMillis ??= now
    this.#schedule()
    return now - this.#sliceStartMillis > TIME_SLICE_MILLIS || !this.#mayRun(workClass)
  }

  /** Records that a transaction begins or ends, because a rest or a delay lasts only while other transactions run. */
  countTransactions(workClass: WorkClass, change: 1 | -1): void {
    if (isForeground(workClass)) this.#foregroundTransactions += change
    if (workClass !== "cleanup" && workClass !== "liveness") this.#otherTransactions += change
  }

  /** Records the end of an attempt that has written or has served the application. After a mere poll, no more work is likely. */
  recordWork(): void {
    this.#lastWorkMillis = this.now()
  }

  /** Records that an attempt of cleanup has ended, which starts or extends the delay of that class (4). */
  recordCleanup(startMillis: number): void {
    const now = this.now()
    const attemptMillis = Math.min(now - startMillis, MAX_CLEANUP_ATTEMPT_MILLIS)
    const endMillis = now + CLEANUP_DELAY_FACTOR * attemptMillis
    if (endMillis > this.#cleanupDelay.endMillis) this.#cleanupDelay = { endMillis, attemptMillis }
  }

  /** Completes when a transaction of cleanup may start. */
  readonly awaitCleanupTurn: Effect.Effect<void> = Effect.suspend(() => {
    const now = this.now()
    const { attemptMillis, endMillis } = this.#cleanupDelay
    const checkMillis = this.#otherTransactions > 0 ? now + CLEANUP_CHECK_MILLIS : now
    const millis = Math.min(endMillis, Math.max(checkMillis, this.#lastWorkMillis + attemptMillis)) - now
    if (millis <= 0) return Effect.void
    return Effect.andThen(this.clock.sleep(Duration.millis(Math.ceil(millis))), this.awaitCleanupTurn)
  })

  readonly #mayRun = (workClass: SharedClass): boolean => this.#restEndMillis === undefined || isForeground(workClass)

  #schedule(): void {
    if (this.#scheduledWith === globalThis.setImmediate) return
    this.#scheduledWith = globalThis.setImmediate
    this.#eventLoop.schedule(() => this.#onLoopIteration())
  }

  #onLoopIteration(): void {
    const startMillis = this.#eventLoop.computeMillis()
    this.#scheduledWith = null
    this.#sliceStartMillis = undefined
    if (this.#foregroundTransactions === 0 || startMillis >= (this.#restEndMillis ?? 0)) this.#restEndMillis = undefined
    let now = startMillis
    while (now - startMillis <= TIME_SLICE_MILLIS) {
      const waiter = this.#waiters.take(this.#mayRun)
      if (waiter === undefined) return this.#sleepIfResting()
      this.#sliceStartMillis = startMillis
      this.#schedule()
      waiter.resume(Effect.void)
      const taskMillis = this.#eventLoop.computeMillis() - now
      now += taskMillis
      const chargedMillis = Math.min(taskMillis, MAX_REST_MILLIS)
      this.#waiters.charge(waiter.workClass, chargedMillis)
      if (taskMillis > TIME_SLICE_MILLIS && !isForeground(waiter.workClass)) this.#restEndMillis = now + chargedMillis
    }
  }

  #sleepIfResting(): void {
    if (this.#waiters.size === 0 || this.#sleepingWith === globalThis.setTimeout) return
    this.#sleepingWith = globalThis.setTimeout
    this.#eventLoop.scheduleAfterDelay(() => {
      this.#sleepingWith = null
      this.#schedule()
    })
  }
}

const processScheduler = sharedValue("processScheduler", () =>
  new WorkScheduler({
    clock: systemClock,
    nowMillis: () => performance.now(),
    computeMillis: () => performance.now(),
    schedule: scheduleAfterAccepts,
    // @effect-diagnostics-next-line globalTimers:off
    scheduleAfterDelay: (task) => setTimeout(task, 1)
  }))

/** The scheduler of each clock that has been used, or `undefined` for a manual clock. */
const schedulers = sharedValue(
  "schedulers",
  () => new WeakMap<Clock.Clock, WorkScheduler | undefined>([[systemClock, processScheduler]])
)

/** Returns whether a clock advances while no other code runs. */
const advancesByItself = (clock: Clock.Clock): boolean => {
  const monotonic = clock.monotonicTimeNanosUnsafe()
  const wall = clock.currentTimeMillisUnsafe()
  const endMillis = performance.now() + PROBE_MILLIS
  for (let reads = 0; reads <= MAX_PROBE_READS; reads++) {
    // The clock is read once more after the time is up, in case the process was frozen.
    const isTimeUp = performance.now() > endMillis
    if (clock.monotonicTimeNanosUnsafe() !== monotonic || clock.currentTimeMillisUnsafe() !== wall) return true
    if (isTimeUp) break
  }
  return false
}

/** Returns the scheduler of the process to which a clock belongs, or `undefined` for a manual clock. */
export const getScheduler = (clock: Clock.Clock): WorkScheduler | undefined => {
  const scheduler = schedulers.get(clock)
  if (scheduler !== undefined || schedulers.has(clock)) return scheduler
  schedulers.set(clock, advancesByItself(clock) ? processScheduler : undefined)
  return schedulers.get(clock)
}

/** Gives a simulated process its own scheduler. */
export const addEventLoop = (eventLoop: EventLoop): void => {
  schedulers.set(eventLoop.clock, new WorkScheduler(eventLoop))
}

/** Returns whether only a test advances the clock, so that even a short sleep may never end. */
export const isManualClock = (clock: Clock.Clock): boolean => getScheduler(clock) === undefined

/** Returns the wait that must precede new work, or `undefined` if the work can start at once. */
export const waitToStart = (clock: Clock.Clock, workClass: WorkClass): Effect.Effect<void> | undefined => {
  const scheduler = getScheduler(clock)
  return workClass !== "liveness" && scheduler?.mustWaitToStart(workClass) ? scheduler.next(workClass) : undefined
}

/** Like `waitToStart`, for work that has started and may use the rest of the slice ahead of the waiters. */
export const waitToContinue = (clock: Clock.Clock, workClass: WorkClass): Effect.Effect<void> | undefined => {
  const scheduler = getScheduler(clock)
  return workClass !== "liveness" && scheduler?.mustWaitToContinue(workClass) ? scheduler.next(workClass) : undefined
}

/** Waits until the current fiber's class may start more work. */
export const yieldToScheduler: Effect.Effect<void> = Effect.withFiber((fiber) =>
  waitToStart(fiber.getRef(Clock.Clock), fiber.getRef(CurrentWorkClass)) ?? Effect.void
)
