/** Tests the clock, the timers and the random numbers of a workflow's function (rule W10). */
import { assert } from "@effect/vitest"
import { Clock, DateTime, Duration, Effect, Random, Schedule, Schema } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { Activity, DurableClock } from "effect/workflow"
import { setClock } from "../support/setClock.ts"
import { hasRemoteWatches } from "../support/suiteTime.ts"
import { within } from "../support/within.ts"
import {
  awaitGate,
  awaitSignal,
  concurrently,
  detailOf,
  finish,
  Flow,
  inOrder,
  note,
  replayAtGate,
  signal,
  start,
  startFlow,
  storedSleep,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import { type Body, openGate, step, untilResult, workflowSuite } from "./support.ts"

const sleep = (millis: number) => Effect.as(Effect.sleep(millis), "slept")

const realTime = (name: string) => Activity.make({ name, success: Schema.Number, execute: Clock.currentTimeMillis })

/** Deploys a renewal while it sleeps. Its duration was three seconds, and is `millis` in the replay, as with `at - Date.now()`. */
const renewAfterDeploy = Effect.fnUntraced(function*(millis: number) {
  const renewal = (duration: number) => Effect.as(DurableClock.sleep({ name: "renewal", duration }), "renewed")
  const old = yield* startFlow(renewal(3_000))
  yield* Effect.all([start(), untilWaiting("renewal"), old.stop, startFlow(renewal(millis))])
})

workflowSuite("time and chance", (test) => {
  test(
    "a named sleep whose duration is negative in a replay waits for its stored timer",
    Effect.gen(function*() {
      yield* renewAfterDeploy(-5)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "renewed")
    })
  )

  test(
    "a named sleep whose duration is zero in a replay stops the execution, with an error that names Date.now()",
    Effect.gen(function*() {
      yield* renewAfterDeploy(0)
      assert.include((yield* untilStatus("stopped")).problem?.message, "likely cause is Date.now()")
    })
  )

  test(
    "the function reads the same times and random numbers in a replay, and another execution reads other numbers",
    Effect.gen(function*() {
      const runs: Array<Array<number>> = []
      const read = Effect.all([Clock.currentTimeMillis, Random.next, Effect.map(DateTime.now, DateTime.toEpochMillis)])
      const body = Effect.gen(function*() {
        const seen = [...yield* read]
        // A replay skips the activity, so its draws must not shift those of the function.
        yield* step([], "work", Effect.andThen(Random.next, Effect.sleep(300)))
        seen.push(...yield* read)
        yield* Effect.sleep(1_500)
        runs.push([...seen, ...yield* read])
        return yield* awaitGate
      })
      yield* replayAtGate(body)
      yield* Effect.all([Effect.sleep(500), finish(), finish(2)])
      const [first, replayed, other] = runs as [Array<number>, Array<number>, Array<number>]
      assert.deepStrictEqual(replayed, first)
      assert.isAtLeast(first[3]! - first[0]!, 299)
      assert.isAtLeast(first[6]! - first[3]!, 1_500)
      assert.strictEqual(new Set([first, other].flatMap((seen) => [seen[1], seen[4], seen[7]])).size, 6)
    })
  )

  test(
    "a signal has the time of its delivery, and an activity reads the real clock",
    Effect.gen(function*() {
      const times: Array<number> = []
      yield* Effect.all([openGate(Flow, 1), start(), Effect.sleep(1_000)])
      const startedAt = yield* Clock.currentTimeMillis
      const measure = Effect.map(Effect.timed(Effect.sleep(200)), ([duration]) => Duration.toMillis(duration))
      yield* startFlow(Effect.gen(function*() {
        yield* awaitGate
        times.push(yield* Clock.currentTimeMillis)
        times.push(yield* Activity.make({ name: "measure", success: Schema.Number, execute: measure }))
        times.push(yield* realTime("now"))
        return "done"
      }))
      yield* Flow.execute({ n: 1 })
      assert.isAtLeast(times[0]!, startedAt)
      assert.isAtLeast(times[1]!, 199)
      assert.isAtLeast(times[2]!, times[0]! + 199)
    })
  )

  test(
    "the function's time does not decrease in a process whose clock is behind",
    Effect.gen(function*() {
      const now = Effect.map(Clock.currentTimeMillis, String)
      const body = Effect.map(Effect.all([step([], "a"), now, awaitGate, now, step([], "b"), now]), String)
      const { offsetClock, set } = setClock(yield* Clock.Clock)
      set.aheadMillis = 2_000
      const ahead = yield* Effect.provideService(startFlow(body), Clock.Clock, offsetClock)
      yield* Effect.all([start(), untilWaiting("gate"), ahead.stop, startFlow(body)])
      const times = (yield* finish()).split(",").map(Number).filter(Number.isFinite)
      assert.deepStrictEqual([times.length, times], [3, times.toSorted((a, b) => a - b)])
    })
  )

  test(
    "the time that an execution waits for a worker uses up none of its timeouts, and causes no burst of rounds",
    Effect.gen(function*() {
      const log: Array<string> = []
      const rounds = inOrder(...[1, 2, 3].map((n) => inOrder(step(log, `poll ${n}`), sleep(1_200))))
      const body = inOrder(Effect.orDie(Effect.timeout(step([], "quick", Effect.sleep(100)), 2_500)), rounds)
      yield* Effect.andThen(start(), Effect.sleep(3_000))
      const old = yield* startFlow(body)
      yield* Effect.all([untilResult(Flow, 1, "Suspended"), old.stop, Effect.sleep(4_000)])
      const [duration] = yield* Effect.timed(Effect.andThen(startFlow(body), Flow.execute({ n: 1 })))
      assert.isAtLeast(Duration.toMillis(duration), 2_399)
      assert.deepStrictEqual(log, ["poll 1", "poll 2", "poll 3"])
    })
  )

  withAndWithoutCache(
    test,
    "sleeps with a random or a computed duration keep their deadlines in a replay",
    (options) =>
      Effect.gen(function*() {
        const schedules = [Schedule.jittered(Schedule.spaced(1_500)), Schedule.fixed(1_500)]
        const repeat = (schedule: Schedule.Schedule<unknown>, index: number) =>
          Effect.suspend(() => {
            let round = 0
            const work = Effect.suspend(() => step([], `${index} ${round++}`, Effect.sleep(50)))
            return Effect.as(Effect.repeat(work, { schedule, times: 3 }), "done")
          })
        yield* startFlow(concurrently(...schedules.map(repeat)), options)
        assert.strictEqual(yield* within(6_000, Flow.execute({ n: 1 })), "done,done")
        const sleeps = (yield* detailOf()).steps.items.filter(({ kind }) => kind === "sleep")
        assert.deepStrictEqual(sleeps.map(({ exit }) => exit?.outcome), Array(6).fill("succeeded"))
      })
  )

  const SLEEPS: Record<string, Body> = {
    "Effect.sleep": sleep(4_000),
    "a short DurableClock.sleep": Effect.as(DurableClock.sleep({ name: "nap", duration: 4_000 }), "slept"),
    "the schedule of Effect.repeat": Effect.as(
      Effect.repeat(Effect.void, { schedule: Schedule.spaced(2_000), times: 2 }),
      "slept"
    )
  }
  for (const [name, body] of Object.entries(SLEEPS)) {
    test(
      `${name} suspends the execution, and keeps its deadline in another process`,
      Effect.gen(function*() {
        const old = yield* startFlow(body)
        const startedAt = yield* Clock.currentTimeMillis
        yield* Effect.all([start(), untilResult(Flow, 1, "Suspended"), Effect.sleep(1_500), old.stop, startFlow(body)])
        assert.strictEqual(yield* within(2_800, Flow.execute({ n: 1 })), "slept")
        assert.isAtLeast((yield* Clock.currentTimeMillis) - startedAt, 4_000)
      })
    )
  }

  test(
    "signals and deadlines that passed without a worker are delivered in the order of their times",
    Effect.gen(function*() {
      const body = Effect.suspend(() => {
        const seen: Array<string> = []
        const waits = [
          storedSleep("5 s", 5_000),
          awaitSignal("b"),
          storedSleep("3 s", 3_000),
          awaitSignal("a"),
          awaitSignal("c")
        ]
        const branches = waits.map((wait) => Effect.flatMap(wait, (name) => note(seen, name)))
        return Effect.map(concurrently(...branches), () => String(seen))
      })
      const old = yield* startFlow(body)
      yield* Effect.all([start(), untilResult(Flow, 1, "Suspended"), old.stop])
      yield* Effect.all([signal("c"), Effect.delay(signal("a"), 3_500), Effect.delay(signal("b"), 2_000)])
      yield* startFlow(body)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "c,3 s,a,5 s,b")
    })
  )

  test(
    "an unnamed timer keeps its deadline when a deploy adds an activity and a timer of another duration beside it",
    Effect.gen(function*() {
      const rest = inOrder(sleep(4_000), Effect.succeed("done"))
      const old = yield* startFlow(rest)
      yield* Effect.all([start(), untilResult(Flow, 1, "Suspended"), old.stop, Effect.sleep(3_000)])
      const startedAt = yield* Clock.currentTimeMillis
      yield* startFlow(inOrder(Effect.as(Effect.forkChild(inOrder(step([], "added"), sleep(100))), ""), rest))
      assert.strictEqual(yield* within(2_000, Flow.execute({ n: 1 })), "done")
      if (!hasRemoteWatches()) assert.isAtLeast((yield* Clock.currentTimeMillis) - startedAt, 900)
    })
  )

  withAndWithoutCache(test, "unnamed timers of one duration are separate timers", (options) =>
    Effect.gen(function*() {
      const elapsed = Effect.timed(inOrder(sleep(1_200), concurrently(sleep(1_200), sleep(1_200)), sleep(1_200)))
      yield* startFlow(Effect.map(elapsed, ([duration]) => String(Duration.toMillis(duration))), options)
      assert.isAtLeast(Number(yield* within(4_000, Flow.execute({ n: 1 }))), 3_600)
    }))

  test(
    "sleeps of zero, of a fraction of a millisecond and of infinity work in the function",
    Effect.gen(function*() {
      const unlimited = Effect.timeoutOrElse(awaitGate, {
        duration: Duration.infinity,
        orElse: () => Effect.fail("late")
      })
      yield* replayAtGate(inOrder(sleep(0), sleep(0.4), sleep(1.5), unlimited))
      assert.strictEqual(yield* finish(), "open")
    })
  )

  for (const [kind, inMemoryThreshold] of [["short", 60_000], ["long", 1]] as const) {
    test(
      `a ${kind} named clock keeps its deadline when an operator retries a step beside it`,
      Effect.gen(function*() {
        let isDown = true
        const offer = step([], "offer", Effect.suspend(() => isDown ? Effect.fail("down") : Effect.void))
        const expiry = Effect.as(DurableClock.sleep({ name: "expiry", duration: 4_000, inMemoryThreshold }), "expired")
        yield* startFlow(Effect.raceFirst(expiry, inOrder(offer, awaitSignal("accepted"))))
        yield* Effect.all([Effect.flip(Flow.execute({ n: 1 })), Effect.sleep(4_000)])
        isDown = false
        yield* Tenant.transact(Admin.workflows.retry("Flow", "1", { from: "offer" }))
        assert.strictEqual(yield* within(2_000, Flow.execute({ n: 1 })), "expired")
      })
    )
  }
})
