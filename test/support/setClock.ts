import { Clock, Effect } from "effect"

/**
 * Wraps a clock so that its wall time can be shifted while its monotonic time is unaffected. This models a manual clock
 * change or a suspended machine.
 */
export const setClock = (clock: Clock.Clock, set = { aheadMillis: 0 }) => {
  const millis = () => clock.currentTimeMillisUnsafe() + set.aheadMillis
  const nanos = () => clock.currentTimeNanosUnsafe() + BigInt(set.aheadMillis) * 1_000_000n
  const offsetClock: Clock.Clock = {
    ...clock,
    currentTimeMillisUnsafe: millis,
    currentTimeMillis: Effect.sync(millis),
    currentTimeNanosUnsafe: nanos,
    currentTimeNanos: Effect.sync(nanos)
  }
  return { set, offsetClock }
}

/** Runs a program with a wall clock that is ahead by the current value of `offset.aheadMillis`. */
export const withClockOffset = <A, E, R>(offset: { aheadMillis: number }, program: Effect.Effect<A, E, R>) =>
  Effect.flatMap(
    Clock.Clock,
    (clock) => Effect.provideService(program, Clock.Clock, setClock(clock, offset).offsetClock)
  )
