import { Clock, Effect } from "effect"

/** The test's clock, whose date is set without that time passes: as by a person, or by the sleep of a machine. */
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
  return { set, shown: offsetClock }
}

/** Runs by a clock that is as far ahead as `set` says at each moment. */
export const withClockOffset = <A, E, R>(offset: { aheadMillis: number }, program: Effect.Effect<A, E, R>) =>
  Effect.flatMap(Clock.Clock, (clock) => Effect.provideService(program, Clock.Clock, setClock(clock, offset).shown))
