/** Tests that a wait blocks only its own fiber, when an execution is suspended, and how interrupts end waits (rule W11). */
import { assert } from "@effect/vitest"
import { Array, Clock, Deferred, Effect, Latch, Option, Schedule, Schema, Semaphore } from "effect"
import { Activity, DurableClock, WorkflowEngine } from "effect/workflow"
import { inject } from "vitest"
import { repeatable } from "../../src/internal/workflows/replay/fiberStates.ts"
import { until, untilTrue } from "../support/until.ts"
import { within } from "../support/within.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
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
  undoable,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import { type Body, openGate, startProcess, step, untilResult, workflowSuite } from "./support.ts"

const interrupt = (n = 1) => Effect.flatMap(Flow.executionId({ n }), (id) => Flow.interrupt(id))

workflowSuite("waits", (test) => {
  withAndWithoutCache(
    test,
    "a branch sends its reminder while another waits for an approval",
    (options) =>
      Effect.gen(function*() {
        const log: Array<string> = []
        const numbers = Array.range(1, 20)
        yield* startFlow(concurrently(awaitGate, inOrder(storedSleep("nap", 300), step(log, "remind"))), options)
        yield* Effect.forEach(numbers, (n) => start(n))
        yield* untilTrue(() => log.length === 20)
        for (const n of numbers) assert.strictEqual(yield* finish(n), "open,remind")
        assert.lengthOf(log, 20)
      })
  )

  withAndWithoutCache(
    test,
    "a forked loop sends reminders until the approval arrives",
    (options) =>
      Effect.gen(function*() {
        const log: Array<string> = []
        const remind = Effect.forEach(
          Array.range(1, 9),
          (n) => Effect.delay(step(log, `remind ${n}`), n < 4 ? 1_200 : "1 day")
        )
        yield* startFlow(Effect.andThen(Effect.forkChild(remind), awaitGate), options)
        yield* Effect.andThen(start(), untilTrue(() => log.length === 3))
        yield* untilResult(Flow, 1, "Suspended")
        assert.deepStrictEqual([yield* finish(), log], ["open", ["remind 1", "remind 2", "remind 3"]])
      })
  )

  test(
    "signals, timers and children of other branches are delivered during an activity, and do not restart it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      const names = ["a", "b", "c", "d"]
      const waits = [...names.map(awaitSignal), storedSleep("nap", 1_500), Child.execute({ n: 1 })]
      yield* startProcess(Child.toLayer(() => storedSleep("child", 1_200)))
      yield* startFlow(concurrently(step(log, "slow", proceed.await), inOrder(...waits, step(log, "last"))))
      yield* Effect.andThen(start(), Effect.forEach(names, (name) => Effect.delay(signal(name), 200)))
      yield* Effect.andThen(untilTrue(() => log.includes("last")), proceed.open)
      assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log], ["slow,last", ["slow", "last"]])
    })
  )

  withAndWithoutCache(
    test,
    "a timeout ends a wait for a signal, a stored sleep or a child",
    (options) =>
      Effect.gen(function*() {
        const waits = [awaitGate, storedSleep("nap", "1 day"), Child.execute({ n: 1 })]
        const limit = (wait: Body) => Effect.map(Effect.timeoutOption(wait, 1_500), Option.getOrElse(() => "late"))
        yield* startFlow(concurrently(...waits.map(limit)), options)
        assert.strictEqual(yield* within(1_700, Flow.execute({ n: 1 })), "late,late,late")
      })
  )

  test(
    "an execution is suspended as soon as all of its fibers wait, and not while an activity runs",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      yield* startFlow(concurrently(awaitGate, inOrder(step(log, "slow", proceed.await), storedSleep("nap", "1 day"))))
      const id = yield* start()
      yield* Effect.andThen(untilTrue(() => log.length > 0), Effect.sleep(1_500))
      assert.isTrue(Option.isNone(yield* Flow.poll(id)))
      yield* within(100, Effect.andThen(proceed.open, untilResult(Flow, 1, "Suspended")))
      const { isLeased, waits } = yield* detailOf()
      assert.isFalse(isLeased)
      assert.sameMembers(waits.map(({ name }) => name), ["gate", "nap"])
    })
  )

  test(
    "a timer that is due within a second does not suspend the execution",
    Effect.gen(function*() {
      const { counts } = yield* startFlow(Effect.race(awaitGate, storedSleep("nap", 900)), { maxCachedRuns: 0 })
      assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), counts.runs], ["nap", 1])
    })
  )

  withAndWithoutCache(
    test,
    "branches that wait for a permit, a Deferred or forever do not prevent a suspension",
    (options) =>
      Effect.gen(function*() {
        const log: Array<string> = []
        const body = Effect.gen(function*() {
          const [semaphore, deferred] = [yield* Semaphore.make(1), yield* Deferred.make<string>()]
          const holder = Effect.tap(semaphore.withPermits(1)(awaitGate), (value) => Deferred.succeed(deferred, value))
          const all = concurrently(holder, semaphore.withPermits(1)(step(log, "next")), Deferred.await(deferred))
          return yield* Effect.race(all, Effect.never)
        })
        yield* startFlow(body, options)
        yield* Effect.andThen(start(), Effect.sleep(500))
        assert.strictEqual(yield* within(2_000, finish()), "open,next,open")
      })
  )

  test.slow(
    "a promise that a replay may repeat, as that of a schema, delays events and the suspension, and is a problem after ten seconds",
    Effect.gen(function*() {
      const log: Array<string> = []
      let resolve!: (value: string) => void
      const promise = new Promise<string>((done) => resolve = done)
      const blocked = inOrder(note(log, "blocked"), repeatable(Effect.promise(() => promise)), note(log, "resolved"))
      yield* startFlow(inOrder(concurrently(blocked, inOrder(awaitSignal("a"), note(log, "delivered"))), awaitGate))
      yield* Effect.all([start(), untilTrue(() => log.length > 0), signal("a"), Effect.sleep(2_000)])
      assert.deepInclude(yield* detailOf(), { status: "running", problem: undefined })
      yield* within(10_000, until(detailOf(), ({ problem }) => problem !== undefined))
      assert.notInclude(log, "delivered")
      resolve("")
      assert.strictEqual(yield* finish(), "open")
      assert.deepStrictEqual(log.slice(-2), ["resolved", "delivered"])
    })
  )

  test(
    "an activity that only waits lets its execution suspend, restarts in a replay, and finds its inner steps",
    Effect.gen(function*() {
      const log: Array<string> = []
      const execute = inOrder(note(log, "outer"), step(log, "inner"), awaitGate)
      yield* replayAtGate(Activity.make({ name: "outer", success: Schema.String, error: Schema.String, execute }))
      assert.deepStrictEqual([yield* finish(), log], ["open", ["outer", "inner", "outer"]])
    })
  )
})

workflowSuite("interrupted waits", (test) => {
  const WAITS: Record<string, Body> = {
    "DurableClock.sleep": Effect.as(DurableClock.sleep({ name: "nap", duration: "20 seconds" }), ""),
    "Effect.sleep": Effect.as(Effect.sleep("20 seconds"), ""),
    "loop of short sleeps": Effect.forever(Effect.sleep(500)),
    "loop of activities": Effect.as(
      Effect.forEach(Array.range(1, 200), (n) => step([], `${n}`, Effect.sleep(100))),
      ""
    ),
    "backoff of Activity.retry": Activity.retry(step([], "flaky", Effect.fail("no")), {
      schedule: Schedule.spaced("20 seconds")
    }),
    "Effect.never": Effect.never,
    "child without a worker": Child.execute({ n: 1 }),
    "timeout around a signal": Effect.orDie(Effect.timeout(awaitGate, "20 seconds")),
    "signal that an activity awaits": Activity.make({ name: "outer", success: Schema.String, execute: awaitGate }),
    "sleep that catches every cause": Effect.catchCause(storedSleep("nap", "20 seconds"), () => Effect.succeed(""))
  }
  for (const [name, wait] of Object.entries(WAITS)) {
    withAndWithoutCache(
      test,
      `an interrupt ends a final ${name} at once, and compensates`,
      (options) =>
        Effect.gen(function*() {
          const log: Array<string> = []
          yield* startFlow(inOrder(undoable(log, "hotel"), wait), options)
          yield* Effect.all([start(), untilTrue(() => log.length > 0), Effect.sleep(1_000), interrupt()])
          yield* within(300, untilStatus("interrupted"))
          assert.deepStrictEqual(log, ["hotel", "undo hotel"])
        })
    )
  }

  test(
    "an interrupt waits for the activities in progress in all branches, and compensates them",
    Effect.gen(function*() {
      const log: Array<string> = []
      const [hotel, car] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
      const book = (name: string, done: Latch.Latch) => inOrder(undoable(log, name, done.await), awaitGate)
      yield* startFlow(concurrently(book("hotel", hotel), book("car", car)))
      yield* Effect.all([start(), untilTrue(() => log.length === 2), interrupt()])
      yield* Effect.all([Effect.delay(car.open, 500), Effect.delay(hotel.open, 500), untilStatus("interrupted")])
      assert.deepStrictEqual(log.slice(2), ["undo hotel", "undo car"])
    })
  )

  test(
    "an unsafe interrupt cancels the activities in progress, and compensates only those that have ended",
    Effect.gen(function*() {
      const log: Array<string> = []
      const hang = Effect.onInterrupt(Effect.never, () => note(log, "cancelled"))
      const { run } = yield* startFlow(concurrently(undoable(log, "hotel", hang), undoable(log, "car")))
      const id = yield* Effect.tap(start(), until(detailOf(), ({ steps }) => steps.items.length > 0))
      yield* run(Effect.flatMap(WorkflowEngine.WorkflowEngine, (engine) => engine.interruptUnsafe(Flow, id)))
      yield* within(300, untilStatus("interrupted"))
      assert.deepStrictEqual(log, ["hotel", "car", "cancelled", "undo car"])
    })
  )

  const FINALIZERS: Record<string, (cleanup: Effect.Effect<void, never, Effect.Services<Body>>) => Body> = {
    "a compensation": (cleanup) => inOrder(Flow.withCompensation(Effect.succeed(""), () => cleanup), awaitGate),
    "Effect.onInterrupt": (cleanup) => Effect.onInterrupt(awaitGate, () => cleanup)
  }
  for (const [name, withCleanup] of Object.entries(FINALIZERS)) {
    withAndWithoutCache(
      test,
      `an interrupt does not end the sleeps and waits of ${name}`,
      (options) =>
        Effect.gen(function*() {
          const log: Array<string> = []
          const cleanup = inOrder(
            storedSleep("nap", 1_500),
            step(log, "asked"),
            awaitSignal("confirmed"),
            step(log, "undone")
          )
          yield* startFlow(withCleanup(Effect.asVoid(Effect.orDie(cleanup))), options)
          yield* Effect.andThen(start(), untilWaiting("gate"))
          const startedAt = yield* Clock.currentTimeMillis
          yield* Effect.all([interrupt(), untilWaiting("confirmed"), interrupt(), Effect.sleep(100)])
          assert.isAtLeast((yield* Clock.currentTimeMillis) - startedAt, 1_500)
          assert.deepStrictEqual(log, ["asked"])
          yield* Effect.andThen(signal("confirmed"), untilStatus("interrupted"))
          assert.deepStrictEqual(log, ["asked", "undone"])
        })
    )
  }

  const SPINS: Record<string, Body> = {
    "a completed deferred": Effect.repeat(awaitGate, { until: (value) => value === "last" }),
    "a recorded activity": Effect.repeat(step([], "same name"), { until: (value) => value === "last" }),
    "a sleep that has ended": Effect.forever(storedSleep("same name", 10)),
    "Effect.yieldNow": Effect.forever(Effect.yieldNow)
  }
  // Each loop takes seconds to reach its limit, and does not use the store until then. One loop covers the other stores.
  const spins = Object.entries(SPINS)
  for (const [name, spin] of inject("store") === "memory" ? spins : spins.slice(0, 1)) {
    test.nightly(
      `an endless loop over ${name} stops its execution, lets others run, and can be interrupted`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* startFlow((n) => n === 1 ? inOrder(undoable(log, "hotel"), spin) : step([], "other"))
        yield* Effect.all([openGate(Flow, 1, "first"), start(), untilTrue(() => log.length > 0)])
        assert.strictEqual(yield* Flow.execute({ n: 2 }), "other")
        assert.isDefined((yield* untilStatus("stopped")).problem)
        assert.deepStrictEqual(log, ["hotel"])
        yield* Effect.andThen(interrupt(), untilStatus("interrupted"))
        assert.deepStrictEqual(log, ["hotel", "undo hotel"])
      })
    )
  }

  for (const ending of ["finishes for the other", "is interrupted with the other"]) {
    withAndWithoutCache(
      test,
      `a child continues when one of its two parents is interrupted, and ${ending}`,
      (options) =>
        Effect.gen(function*() {
          yield* Effect.all([startProcess(Child.toLayer(() => awaitGate)), startFlow(Child.execute({ n: 0 }), options)])
          for (const n of [1, 2]) yield* Effect.andThen(start(n), untilWaiting("Child", n))
          yield* Effect.all([interrupt(1), untilStatus("interrupted", 1), Effect.sleep(500)])
          assert.deepInclude(yield* untilStatus("suspended", 0, Child), { isInterrupting: false })
          if (ending.startsWith("finishes")) {
            assert.strictEqual(yield* Effect.andThen(openGate(Child, 0), Flow.execute({ n: 2 })), "open")
          } else yield* Effect.andThen(interrupt(2), untilStatus("interrupted", 0, Child))
        })
    )
  }

  test(
    "a parent that has finished does not keep a child from the interrupt of its other parent",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => awaitGate))
      yield* startFlow((n) => n === 1 ? Child.execute({ n: 0 }) : Child.execute({ n: 0 }, { discard: true }))
      yield* Effect.all([start(1), untilWaiting("Child", 1), Flow.execute({ n: 2 }), interrupt(1)])
      yield* untilStatus("interrupted", 0, Child)
    })
  )

  test(
    "a child is interrupted when both of its parents are interrupted at the same time",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => awaitGate))
      yield* startFlow(
        inOrder(Flow.withCompensation(Effect.succeed(""), () => Effect.sleep(500)), Child.execute({ n: 0 }))
      )
      for (const n of [1, 2]) yield* Effect.andThen(start(n), untilWaiting("Child", n))
      yield* Effect.forEach([1, 2], (n) => interrupt(n), { concurrency: 2 })
      yield* untilStatus("interrupted", 0, Child)
    })
  )
})
