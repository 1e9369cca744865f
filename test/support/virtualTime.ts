/**
 * Clocks that move with the progress of the test and never with the machine's time, so that a slow machine cannot expire a
 * lease or a timeout. Both rely on the idle barrier: wrap a backend that does I/O in `tracked`. Neither sees sockets,
 * child processes or native timers; a test that waits for those runs on the live clock.
 */
import { Clock, Context, Duration, Effect } from "effect"
import { WebCrypto } from "effect/crypto/WebCrypto"
import { TestClock } from "effect/testing"
import { asVirtual, makeClock } from "../../src/internal/base/time/clock.ts"
import { makeWebCrypto } from "../../src/internal/base/time/webCrypto.ts"
import { currentOperations, idle, isRetrying, observeIterations } from "./idle.ts"

/** Virtual time does not wait for the real digest, with which Effect computes the id of a workflow execution. */
export const withLocalDigest = Effect.provideService(WebCrypto, makeWebCrypto(setImmediate))

/** Virtual time after which a test is considered hung. */
const HUNG_AFTER = "2 minutes"

/** Number of event-loop iterations per virtual millisecond while the process is busy. */
const ITERATIONS_PER_MILLI = 20

const liveClock = Context.get(Context.empty(), Clock.Clock)

interface Sleeper {
  readonly atMillis: number
  readonly wake: () => void
}

class Timeline {
  nowMillis: number
  #elapsedMillis = 0
  /** Sorted by wake time, latest first. */
  readonly #sleepers: Array<Sleeper> = []

  constructor(startMillis: number) {
    this.nowMillis = startMillis
  }

  get nextMillis(): number {
    return this.#sleepers.at(-1)?.atMillis ?? Infinity
  }

  /** Sets the time and wakes the sleepers that are due. Monotonic time does not follow a step back. */
  moveTo(millis: number): void {
    this.#elapsedMillis += Math.max(0, millis - this.nowMillis)
    this.nowMillis = millis
    while (this.nextMillis <= millis) this.#sleepers.pop()!.wake()
  }

  sleep(duration: Duration.Duration): Effect.Effect<void> {
    const millis = Math.ceil(Duration.toMillis(duration))
    return millis <= 0 ? Effect.yieldNow : Effect.callback((resume) => {
      const sleeper = { atMillis: this.nowMillis + millis, wake: () => resume(Effect.void) }
      this.#sleepers.splice(this.#sleepers.findLastIndex((other) => other.atMillis > sleeper.atMillis) + 1, 0, sleeper)
      return Effect.sync(() => {
        const index = this.#sleepers.lastIndexOf(sleeper)
        if (index >= 0) this.#sleepers.splice(index, 1)
      })
    })
  }

  toClock(): Clock.Clock {
    const monotonic = () => BigInt(Math.floor(this.#elapsedMillis)) * 1_000_000n
    return makeClock(() => this.nowMillis, monotonic, (duration) => this.sleep(duration))
  }
}

/** Start of virtual time. The date is fixed, so that no result depends on when the test runs. */
const START_MILLIS = Date.UTC(2030, 0, 15, 12, 0, 30)

/**
 * Runs a test on a clock that jumps to the next timer whenever the process is idle. Sleeps cost no real time, and a
 * timeout fires only if nothing else could happen first. Under continuous load the clock advances with the count of
 * event-loop iterations, by at most two milliseconds during any one backend operation.
 */
export const withVirtualTime = <A, E, R>(
  test: Effect.Effect<A, E, R>,
  hungAfter: `${number} minutes` = HUNG_AFTER
): Effect.Effect<A, E, R> =>
  Effect.suspend(() => {
    const timeline = new Timeline(START_MILLIS)
    let iterations = 0
    let haveEnded = currentOperations()
    const stop = observeIterations((isIdle) => {
      if (!isIdle && (++iterations < ITERATIONS_PER_MILLI || !haveEnded())) return
      iterations = 0
      haveEnded = currentOperations()
      const next = isIdle ? timeline.nextMillis : timeline.nowMillis + 1
      if (next < Infinity) timeline.moveTo(next)
    })
    return test.pipe(
      Effect.timeoutOrElse({
        duration: hungAfter,
        orElse: () => Effect.die(new Error(`The test did not end within ${hungAfter} of virtual time.`))
      }),
      Effect.provideService(Clock.Clock, asVirtual(Object.assign(timeline.toClock(), { timeline }))),
      withLocalDigest,
      Effect.ensuring(Effect.sync(stop))
    )
  })

interface ManualClock extends Clock.Clock, Pick<TestClock.TestClock, "adjust" | "setTime" | "withLive"> {
  readonly timeline: Timeline
}

/** The longest backoff of the transaction retry loop. */
const BACKOFF_LIMIT_MILLIS = 200

/**
 * Runs a test on a clock that only `TestClock.adjust` and `TestClock.setTime` move. Unlike Effect's `TestClock`, they wait
 * for the process to be idle before each step and after the last, so backend I/O cannot fall behind the clock. A
 * transaction that conflicted retries without its backoff, which would never end while the clock stands still.
 */
export const withManualTime = (startMillis: number) => <A, E, R>(test: Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    const timeline = new Timeline(startMillis)
    const setTime = Effect.fnUntraced(function*(millis: number) {
      yield* idle
      do {
        timeline.moveTo(Math.min(millis, timeline.nextMillis))
        yield* idle
      } while (timeline.nowMillis < millis)
    })
    const clock: ManualClock = {
      ...timeline.toClock(),
      timeline,
      sleep: (duration) =>
        Effect.withFiber((fiber) =>
          isRetrying(fiber) && Duration.toMillis(duration) <= BACKOFF_LIMIT_MILLIS
            ? Effect.yieldNow
            : timeline.sleep(duration)
        ),
      setTime,
      adjust: (duration) =>
        Effect.suspend(() => setTime(timeline.nowMillis + Duration.toMillis(Duration.fromInputUnsafe(duration)))),
      withLive: (effect) => Effect.provideService(effect, Clock.Clock, liveClock)
    }
    return Effect.provideService(test, Clock.Clock, clock)
  })

/**
 * Advances the test clock, and waits for the process to be idle before and after. Also works with Effect's `TestClock`
 * on the memory backend.
 */
export const pass = (duration: Duration.Input): Effect.Effect<void> =>
  idle.pipe(Effect.andThen(TestClock.adjust(duration)), Effect.andThen(idle))

/**
 * Sets the clock of `withManualTime` or `withVirtualTime` in one step, as after a downtime. An open tenant layer would poll
 * through all of it.
 */
export const jumpTo = (millis: number): Effect.Effect<void> => {
  const jump = Clock.clockWith((clock) => Effect.sync(() => (clock as ManualClock).timeline.moveTo(millis)))
  return idle.pipe(Effect.andThen(jump), Effect.andThen(idle))
}
