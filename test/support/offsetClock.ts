import { Clock, Effect } from "effect"

/** Wraps the current clock as an application might: one second ahead, and with the given monotonic resolution. */
export const offsetClock = (resolutionNanos = 1n): Effect.Effect<Clock.Clock> =>
  Clock.clockWith((inner) => {
    const millis = () => inner.currentTimeMillisUnsafe() + 1_000
    const nanos = () => inner.currentTimeNanosUnsafe() + 1_000_000_000n
    const monotonic = () => inner.monotonicTimeNanosUnsafe() / resolutionNanos * resolutionNanos
    return Effect.succeed({
      currentTimeMillisUnsafe: millis,
      currentTimeMillis: Effect.sync(millis),
      currentTimeNanosUnsafe: nanos,
      currentTimeNanos: Effect.sync(nanos),
      monotonicTimeNanosUnsafe: monotonic,
      monotonicTimeNanos: Effect.sync(monotonic),
      sleep: (duration) => inner.sleep(duration)
    })
  })
