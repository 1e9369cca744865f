/**
 * Pins every assumption that `src/internal/base/runtime` makes about how Effect runs fibers. If a test fails after
 * an upgrade of Effect, its `describe` block names the module to revise.
 */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Context, Deferred, Effect, Exit, Fiber, Latch, Scheduler } from "effect"
import { TestClock } from "effect/testing"
import { awaitEager, evaluateEager, isResolved, suspendEager } from "../../../src/internal/base/runtime/eager.ts"
import { isStackDeep, trackStackDepth } from "../../../src/internal/base/runtime/stackDepth.ts"
import { withFinalizer } from "../../../src/internal/base/runtime/withFinalizer.ts"
import { CountingScheduler } from "../../../src/internal/base/scheduling/countingScheduler.ts"
import { isManualClock } from "../../../src/internal/base/scheduling/scheduler.ts"
import { sleepUntil } from "../../../src/internal/base/time/clock.ts"
import { setSharedTimeout } from "../../../src/internal/base/time/sharedTimers.ts"
import { getTestTime } from "../../../src/internal/base/time/testTime.ts"
import { interruptAtEveryStep } from "../../support/interrupting.ts"
import { offsetClock } from "../../support/setClock.ts"

describe("eager.ts", () => {
  it("Effect.succeed and mapEager of it return a successful Exit, and no pending effect looks like one", () => {
    for (
      const effect of [Effect.succeed(1), Effect.void, Effect.undefined, Effect.mapEager(Effect.succeed(1), String)]
    ) {
      assert.isTrue(Exit.isExit(effect) && isResolved<unknown, never>(effect))
    }
    for (const effect of [Effect.sync(() => 1), Effect.fail(1), Effect.never, suspendEager(() => Effect.void)]) {
      assert.isFalse(isResolved<unknown, unknown>(effect))
    }
  })

  it("a Deferred exposes its result once it is complete, and not before", () => {
    const deferred = Deferred.makeUnsafe<number>()
    assert.isFalse(isResolved(awaitEager(deferred)))
    Deferred.doneUnsafe(deferred, Exit.succeed(1))
    assert.deepStrictEqual(awaitEager(deferred), Exit.succeed(1))
  })

  it("an eager effect runs its thunk once per evaluation, with or without a fiber", () => {
    let runs = 0
    const eager = suspendEager(() => Effect.succeed(++runs))
    assert.strictEqual(Effect.runSync(Effect.map(eager, (run) => run)), 1)
    assert.deepStrictEqual(evaluateEager(eager), Exit.succeed(2))
  })
})

describe("stackDepth.ts", () => {
  it("a forked fiber runs on the caller's stack until it suspends", () => {
    assert.deepStrictEqual(Effect.runForkWith(Context.empty())(Effect.sync(() => 1)).pollUnsafe(), Exit.succeed(1))
  })

  it("completing a Deferred resumes its waiter on the caller's stack, where the depth is counted", () => {
    const deferreds = Array.from({ length: 150 }, () => Deferred.makeUnsafe<void>())
    const complete = (index: number) => trackStackDepth(() => Deferred.doneUnsafe(deferreds[index]!, Exit.void))
    const isDeep: Array<boolean> = []
    for (const [index, deferred] of deferreds.slice(0, -1).entries()) {
      Effect.runFork(Effect.map(Deferred.await(deferred), () => {
        isDeep.push(isStackDeep())
        complete(index + 1)
      }))
    }
    complete(0)
    assert.deepStrictEqual([isDeep[0], isDeep.at(-1), isStackDeep()], [false, true, false])
  })
})

describe("countingScheduler.ts", () => {
  const start = (effect: Effect.Effect<unknown>) => {
    const scheduler = new CountingScheduler(new Scheduler.MixedScheduler())
    const fiber = Effect.runForkWith(Context.make(Scheduler.Scheduler, scheduler))(effect)
    return { scheduler, fiber }
  }

  const computations = {
    "yields": Effect.yieldNow,
    "exceeds its operation budget": Effect.forEach(Array.from({ length: 10_000 }), () => Effect.sync(() => 1)),
    "joins a child fiber": Effect.flatMap(Effect.forkChild(Effect.yieldNow), Fiber.join),
    "runs effects concurrently": Effect.all([Effect.yieldNow, Effect.yieldNow], { concurrency: 2 }),
    "is woken by a latch": Effect.flatMap(
      Latch.make(),
      (latch) => Effect.andThen(Effect.forkChild(latch.open), latch.await)
    )
  }

  for (const [behaviour, effect] of Object.entries(computations)) {
    it.live(`a fiber that ${behaviour} always has a pending task until it ends`, () =>
      Effect.gen(function*() {
        const { fiber, scheduler } = start(effect)
        const isRunnable = [scheduler.pending > 0]
        scheduler.onTask = () => isRunnable.push(scheduler.pending > 0 || fiber.pollUnsafe() !== undefined)
        yield* Fiber.join(fiber)
        assert.notInclude(isRunnable, false)
      }))
  }

  it("a fiber that awaits a promise has no pending task, even if the promise is resolved", () => {
    const { fiber, scheduler } = start(Effect.promise(() => Promise.resolve()))
    assert.deepStrictEqual([fiber.pollUnsafe(), scheduler.pending], [undefined, 0])
  })
})

describe("withFinalizer.ts", () => {
  it.live("the finalizer runs wherever the fiber is interrupted", () => {
    let held = 0
    const use = withFinalizer((setFinalizer) => {
      held++
      setFinalizer(() => void held--)
      return Effect.yieldNow
    })
    return interruptAtEveryStep(use, () => Effect.sync(() => assert.strictEqual(held, 0)))
  })
})

describe("sharedTimers.ts", () => {
  it.effect("a timeout that is rounded down to the current time fires, although a sleep of zero does not suspend", () =>
    Effect.gen(function*() {
      let hasFired = false
      setSharedTimeout(yield* Clock.Clock, yield* Effect.context<never>(), 300, 1_000, () => hasFired = true)
      yield* TestClock.adjust(300)
      assert.isTrue(hasFired)
    }))
})

describe("testTime.ts", () => {
  it.effect("only a TestClock and its unchanged copies have a TestTime", () =>
    Effect.gen(function*() {
      const clock = yield* Clock.Clock
      assert.isDefined(getTestTime(clock))
      assert.strictEqual(getTestTime({ ...clock }), getTestTime(clock))
      assert.isUndefined(getTestTime(yield* offsetClock(1_000_000n)))
      assert.isUndefined(getTestTime(yield* TestClock.withLive(Clock.Clock)))
    }))

  it.effect("a sleep that begins at a fraction of a millisecond ends exactly at its due time under TestClock", () =>
    Effect.gen(function*() {
      const [clock, context] = [yield* Clock.Clock, yield* Effect.context<never>()]
      for (let due = 1_000; due <= 6_000; due += 1_000) {
        yield* TestClock.setTime(due - 1_000 + due / 7_001)
        const times: Array<number> = []
        const record = () => void times.push(clock.currentTimeMillisUnsafe())
        setSharedTimeout(clock, context, due - clock.currentTimeMillisUnsafe(), 1, record)
        yield* Effect.forkChild(Effect.map(sleepUntil(due), record), { startImmediately: true })
        yield* TestClock.setTime(due)
        assert.deepStrictEqual(times, [due, due])
      }
    }))

  it.effect("TestClock.adjust waits for the tasks of a sleeper that is due now, and leaves no such sleeper", () =>
    Effect.gen(function*() {
      const clock = yield* TestClock.testClockWith(Effect.succeed)
      const attempt = Effect.andThen(TestClock.withLive(Effect.sleep(5)), Clock.currentTimeMillis)
      const fiber = yield* Effect.forkChild(getTestTime(clock)!.holdFor(attempt, { hasIo: true }))
      yield* TestClock.adjust(1_000)
      assert.strictEqual(yield* Fiber.join(fiber), 0)
      assert.deepStrictEqual(clock.stateUnsafe(), { timestamp: 1_000, sleeps: [] })
    }))
})

describe("scheduler.ts", () => {
  it.effect("a TestClock is a manual clock and the default clock is not, whether or not they are wrapped", () =>
    Effect.gen(function*() {
      const clocks = Effect.all([Clock.Clock, offsetClock(), offsetClock(1_000_000n)])
      assert.deepStrictEqual((yield* clocks).map(isManualClock), [true, true, true])
      assert.deepStrictEqual((yield* TestClock.withLive(clocks)).map(isManualClock), [false, false, false])
    }))
})
