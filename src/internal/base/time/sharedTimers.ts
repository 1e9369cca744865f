/**
 * Coalesces timeouts that have the same deadline into one timer. Ten thousand idle servers then need a few dozen timers
 * and no fibers.
 *
 * Owner: each `Clock` has one map of timers for its lifetime. A timer is cancelled when its last callback is removed.
 *
 * 1. A callback that is not cancelled is called once, and not before its rounded deadline.
 * 2. A deadline without callbacks has no timer, so an idle process can exit.
 */
import type * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { runForkClean } from "../platform/asyncContext.ts"
import { systemClock } from "../platform/effectInternals.ts"
import { monotonicMillis, sleepTowards } from "./clock.ts"

interface SharedTimer {
  readonly callbacks: Set<() => void>
  readonly cancel: () => void
}

/** The resolution that disables rounding: only timeouts that are due in the same millisecond share a timer. */
export const EXACT_RESOLUTION = 1

/** Maximum delay that Node's `setTimeout` accepts. */
const MAX_TIMEOUT_MILLIS = 2 ** 31 - 1

/** Timers by deadline, in milliseconds of monotonic time. */
type TimersByDeadline = Map<number, SharedTimer>

const timersOf = memoize((_clock: Clock.Clock): TimersByDeadline => new Map())

/**
 * Returns the deadline, rounded down to a multiple of `resolutionMillis`. It is always in the future, because a clock
 * may complete a sleep of zero synchronously, before the callback is registered.
 */
const toDeadline = (nowMillis: number, delayMillis: number, resolutionMillis: number): number => {
  const dueMillis = nowMillis + delayMillis
  return Math.max(
    nowMillis + 1,
    resolutionMillis <= EXACT_RESOLUTION ? dueMillis : dueMillis - dueMillis % resolutionMillis
  )
}

const startTimer = (
  timers: TimersByDeadline,
  deadlineMillis: number,
  millis: number,
  clock: Clock.Clock,
  context: Context.Context<never>
): SharedTimer => {
  const callbacks = new Set<() => void>()
  const fire = () => {
    timers.delete(deadlineMillis)
    // A callback that throws must not prevent the others from running.
    for (const callback of callbacks) tryOr(callback, undefined)
  }
  // Under the system clock, use a plain timer. Most timeouts are cancelled almost immediately, and a fiber would cost
  // more than the operation that the timeout limits.
  if (clock === systemClock && millis <= MAX_TIMEOUT_MILLIS) {
    // @effect-diagnostics-next-line globalTimers:off
    const timer = setTimeout(fire, millis)
    // `unref` is an optimization. Node keeps one list of timers per duration, and deletes the list when its last timer
    // is cleared, unless that timer is unreferenced. The next timeout can then reuse the list.
    return { callbacks, cancel: () => clearTimeout(timer.unref()) }
  }
  const fiber = runForkClean(context)(Effect.map(sleepTowards(clock, millis), fire))
  return { callbacks, cancel: () => fiber.interruptUnsafe() }
}

/**
 * Calls `callback` after `delayMillis`, or up to `resolutionMillis` earlier. Returns a function that cancels the
 * timeout.
 */
export const setSharedTimeout = (
  clock: Clock.Clock,
  context: Context.Context<never>,
  delayMillis: number,
  resolutionMillis: number,
  callback: () => void
): () => void => {
  const timers = timersOf(clock)
  const nowMillis = monotonicMillis(clock)
  const deadlineMillis = toDeadline(nowMillis, delayMillis, resolutionMillis)
  let timer = timers.get(deadlineMillis)
  if (timer === undefined) {
    timer = startTimer(timers, deadlineMillis, deadlineMillis - nowMillis, clock, context)
    timers.set(deadlineMillis, timer)
  }
  const { cancel, callbacks } = timer
  callbacks.add(callback)
  return () => {
    const wasPending = callbacks.delete(callback)
    if (!wasPending || callbacks.size > 0 || timers.get(deadlineMillis)?.callbacks !== callbacks) return
    timers.delete(deadlineMillis)
    cancel()
  }
}

/** Like `setSharedTimeout`, but keeps no process alive. On the system clock, it ends after 24 days at the latest. */
export const setUnreferencedTimeout = (clock: Clock.Clock, millis: number, callback: () => void): () => void => {
  if (clock !== systemClock) return setSharedTimeout(clock, Context.empty(), millis, EXACT_RESOLUTION, callback)
  // @effect-diagnostics-next-line globalTimers:off
  const timer = setTimeout(callback, Math.min(millis, MAX_TIMEOUT_MILLIS)).unref()
  return () => clearTimeout(timer)
}
