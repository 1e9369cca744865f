/**
 * Times that very many wait for: those of one moment share a timer, so that ten thousand idle servers cost some dozens of
 * them, and nothing of a fiber each.
 *
 * Owner: one set of alarms a clock, as long as the clock lives. A moment's timer ends with the last one who waits for it.
 *
 * 1. Who set an alarm and did not cancel it is called once, no earlier than the moment that was asked for.
 * 2. A moment without waiters keeps no timer, so an idle process can end.
 */
import type * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import { tryOr } from "../diagnostics/formatValue.ts"
import { systemClock } from "./timeSlice.ts"

interface SharedTimer {
  readonly callbacks: Set<() => void>
  readonly cancel: () => void
}

/** The spread of an alarm that shares its timer with those of the same millisecond alone. */
export const EXACT = 1

/** Node's timers take no more. */
const MAX_TIMEOUT_MILLIS = 2 ** 31 - 1

const NANOS_PER_MILLI = 1_000_000n

/** Moments by the millisecond of the clock that never jumps. */
type TimersByDeadline = Map<number, SharedTimer>

const timersByClock = new WeakMap<Clock.Clock, TimersByDeadline>()

/** The moment in `delayMillis`, or up to `spreadMillis` earlier, where others may wait already. */
const toDeadline = (nowMillis: number, delayMillis: number, resolutionMillis: number): number =>
  resolutionMillis <= EXACT
    ? nowMillis + delayMillis
    : Math.max(nowMillis, Math.floor((nowMillis + delayMillis) / resolutionMillis) * resolutionMillis)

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
    // nobody waits in vain because another's call throws
    for (const callback of callbacks) tryOr(callback, undefined)
  }
  // most are cancelled at once, and a fiber would cost more than the call that it is for
  if (clock === systemClock && millis <= MAX_TIMEOUT_MILLIS) {
    // @effect-diagnostics-next-line globalTimers:off
    const timer = setTimeout(fire, millis)
    // Node keeps its list of such timers when the last one held nothing alive, and the next call needs it
    return { callbacks, cancel: () => clearTimeout(timer.unref()) }
  }
  const fiber = Effect.runForkWith(context)(Effect.map(clock.sleep(Duration.millis(millis)), fire))
  return { callbacks, cancel: () => fiber.interruptUnsafe() }
}

/** Calls back in `delayMillis`, or up to `spreadMillis` earlier together with others; what it returns cancels that. */
export const setSharedTimeout = (
  clock: Clock.Clock,
  context: Context.Context<never>,
  delayMillis: number,
  resolutionMillis: number,
  callback: () => void
): () => void => {
  let timers = timersByClock.get(clock)
  if (timers === undefined) timersByClock.set(clock, timers = new Map())
  const nowMillis = Number(clock.monotonicTimeNanosUnsafe() / NANOS_PER_MILLI)
  const deadlineMillis = toDeadline(nowMillis, delayMillis, resolutionMillis)
  let timer = timers.get(deadlineMillis)
  if (timer === undefined) {
    timer = startTimer(timers, deadlineMillis, deadlineMillis - nowMillis, clock, context)
    timers.set(deadlineMillis, timer)
  }
  const { cancel, callbacks } = timer
  callbacks.add(callback)
  return () => {
    if (!callbacks.delete(callback) || callbacks.size > 0 || timers.get(deadlineMillis)?.callbacks !== callbacks) return
    timers.delete(deadlineMillis)
    cancel()
  }
}
