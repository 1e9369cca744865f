/** Tests that Effect's workflow API works on the engine, and that no wake-up is lost. */
import { assert } from "@effect/vitest"
import { Cause, Clock, Effect, Exit, Fiber, Latch, Layer, Option, Schedule, Schema } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow, WorkflowEngine } from "effect/workflow"
import { byTier } from "../support/tier.ts"
import { untilTrue } from "../support/until.ts"
import { within } from "../support/within.ts"
import {
  defectOf,
  define,
  Gate,
  openGate,
  startProcess,
  step,
  UNCACHED,
  untilResult,
  workflowSuite
} from "./support.ts"

const Flow = define("Flow")
const Child = define("Child")
const race = { name: "race", success: Schema.String, error: Schema.String }
const sleep = (name: string, duration: number) => DurableClock.sleep({ name, duration, inMemoryThreshold: 0 })

workflowSuite("the engine", (test) => {
  test(
    "payloads, results and errors arrive decoded, and a finished execution does not run again",
    Effect.gen(function*() {
      class Late extends Schema.TaggedError<Late>()("Late", { by: Schema.BigInt }) {}
      const Dated = Workflow.make("Dated", {
        payload: { at: Schema.Date },
        success: Schema.Date,
        error: Late,
        idempotencyKey: ({ at }) => at.toISOString()
      })
      let runs = 0
      yield* startProcess(Dated.toLayer(({ at }) => {
        runs++
        const execute = at.getTime() > 1 ? Effect.fail(new Late({ by: 5n })) : Effect.succeed(at)
        return Activity.make({ name: "check", success: Schema.Date, error: Late, execute })
      }))
      for (let i = 0; i < 2; i++) {
        assert.deepStrictEqual(yield* Dated.execute({ at: new Date(1) }), new Date(1))
        const error = yield* Effect.flip(Dated.execute({ at: new Date(2) }))
        assert.isTrue(error instanceof Late && error.by === 5n)
      }
      assert.strictEqual(runs, 2)
      assert.isTrue(Option.isNone(yield* Dated.poll("unknown")))
    })
  )

  test(
    "a replay gets the result of each attempt of each activity without running it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const flaky = Effect.flatMap(Activity.CurrentAttempt, (attempt) => attempt < 3 ? Effect.fail("no") : Effect.void)
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*() {
        const first = yield* Activity.retry(step(log, "flaky", flaky), { schedule: Schedule.spaced(100) })
        const defect = yield* defectOf(step(log, "dies", Effect.die(new Error("boom"))))
        return `${first} ${defect} ${yield* DurableDeferred.await(Gate)}`
      })))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilResult(Flow, 1, "Suspended")
      yield* openGate(Flow, 1)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "flaky Error: boom open")
      assert.deepStrictEqual(log, ["flaky", "flaky", "flaky", "dies"])
    })
  )

  test(
    "the first deadline of a clock stays, however often the execution is replayed",
    Effect.gen(function*() {
      let runs = 0
      yield* startProcess(Flow.toLayer(() => (runs++, Effect.as(sleep("nap", 3_000), "awake"))), UNCACHED)
      const startedAt = yield* Clock.currentTimeMillis
      const id = yield* Flow.execute({ n: 1 }, { discard: true })
      // A run would keep its lease for the last second.
      yield* Effect.sleep(1_000)
      yield* Flow.resume(id)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "awake")
      const elapsed = (yield* Clock.currentTimeMillis) - startedAt
      assert.isTrue(elapsed >= 3_000 && elapsed < 4_000, `${elapsed} ms`)
      assert.strictEqual(runs, 3)
    })
  )

  test(
    "the earliest of several clocks and deferreds wakes the execution",
    Effect.gen(function*() {
      const after = (name: string, millis: number) => Effect.as(sleep(name, millis), name)
      yield* startProcess(Flow.toLayer(() =>
        DurableDeferred.raceAll({
          ...race,
          error: Schema.Never,
          effects: [after("late", 1e9), after("early", 2_000), DurableDeferred.await(Gate)]
        })
      ))
      yield* Flow.execute({ n: 2 }, { discard: true })
      yield* untilResult(Flow, 2, "Suspended")
      yield* openGate(Flow, 2)
      assert.deepStrictEqual(yield* Effect.all([Flow.execute({ n: 2 }), Flow.execute({ n: 1 })]), ["open", "early"])
    })
  )

  test(
    "a deferred can be completed before its execution exists, and its first exit stays",
    Effect.gen(function*() {
      yield* openGate(Flow, 1, "first")
      yield* openGate(Flow, 1, "second")
      yield* startProcess(Flow.toLayer(() => DurableDeferred.await(Gate)))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "first")
    })
  )

  test(
    "a deferred or a clock preempts a run that races on it",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startProcess(Flow.toLayer(({ n }) => {
        const signal = n === 1 ? DurableDeferred.await(Gate) : Effect.as(sleep("timeout", 500), "timeout")
        return DurableDeferred.raceAll({ ...race, effects: [signal, step(log, "endless", Effect.never)] })
      }))
      const caller = yield* Effect.forkChild(Flow.execute({ n: 1 }))
      yield* untilTrue(() => log.length > 0)
      yield* Effect.sleep(100)
      yield* openGate(Flow, 1)
      assert.strictEqual(yield* Fiber.join(caller), "open")
      assert.strictEqual(yield* Flow.execute({ n: 2 }), "timeout")
    })
  )

  test(
    "a deferred that completes between a run's last read and its suspension wakes it",
    Effect.gen(function*() {
      const [suspending, proceed] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
      const { delayRequest } = yield* startProcess(Flow.toLayer(() => DurableDeferred.await(Gate)))
      delayRequest("waits", Effect.andThen(suspending.open, proceed.await))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* suspending.await
      yield* openGate(Flow, 1)
      yield* proceed.open
      yield* untilResult(Flow, 1, "Complete")
    })
  )

  test(
    "a child that finishes while its parent is suspending wakes the parent",
    Effect.gen(function*() {
      const [suspending, proceed] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
      const { delayRequest } = yield* startProcess(Flow.toLayer(({ n }) => Child.execute({ n })))
      yield* startProcess(Child.toLayer(() => DurableDeferred.await(Gate)))
      delayRequest("waits", Effect.andThen(suspending.open, proceed.await))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* suspending.await
      yield* openGate(Child, 1)
      yield* untilResult(Child, 1, "Complete")
      yield* proceed.open
      yield* untilResult(Flow, 1, "Complete")
    })
  )

  test.slow(
    "executions whose deferreds complete at the moment at which they suspend all finish",
    Effect.gen(function*() {
      const arrivals = Array.from({ length: byTier({ quick: 40, full: 300 }) }, () => Latch.makeUnsafe())
      const worker = Flow.toLayer(({ n }) => Effect.andThen(arrivals[n]!.open, DurableDeferred.await(Gate)))
      yield* startProcess(worker)
      yield* startProcess(worker)
      yield* Effect.forEach(
        arrivals,
        Effect.fnUntraced(function*(arrival, n) {
          yield* Flow.execute({ n }, { discard: true })
          yield* arrival.await
          yield* Effect.replicateEffect(Effect.yieldNow, n % 5)
          yield* openGate(Flow, n, `value ${n}`)
          assert.strictEqual(yield* Flow.execute({ n }), `value ${n}`)
        }),
        { concurrency: 20 }
      )
    })
  )

  test(
    "a finished child wakes all its parents, and an activity can wait for a child",
    Effect.gen(function*() {
      const inActivity = Activity.make({ ...race, execute: Child.execute({ n: 0 }) })
      yield* startProcess(Flow.toLayer(({ n }) => n === 1 ? Child.execute({ n: 0 }) : inActivity))
      yield* startProcess(Child.toLayer(() => DurableDeferred.await(Gate)))
      for (const n of [1, 2]) {
        yield* Effect.andThen(Flow.execute({ n }, { discard: true }), untilResult(Flow, n, "Suspended"))
      }
      yield* openGate(Child, 0)
      assert.deepStrictEqual(
        yield* Effect.forEach([1, 2], (n) => Flow.execute({ n })),
        ["open", "open"]
      )
    })
  )

  test(
    "a failure runs each compensation once, in reverse order, even across suspensions",
    Effect.gen(function*() {
      const log: Array<string> = []
      const undo = (name: string) => () => Effect.asVoid(Effect.orDie(step(log, `undo ${name}`)))
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*() {
        yield* Flow.withCompensation(step(log, "a"), undo("a"))
        yield* sleep("nap", 200)
        yield* Flow.withCompensation(step(log, "b"), undo("b"))
        return yield* Effect.fail("refused")
      })))
      assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "refused")
      assert.deepStrictEqual(log, ["a", "b", "undo b", "undo a"])
    })
  )

  test(
    "an interrupt compensates a suspended execution and interrupts its child",
    Effect.gen(function*() {
      const log: Array<string> = []
      const guarded = (name: string) =>
        Workflow.withCompensation(Effect.void, () => Effect.asVoid(Effect.orDie(step(log, `undo ${name}`))))
      yield* startProcess(Layer.merge(
        Flow.toLayer(({ n }) => Effect.andThen(guarded("parent"), Child.execute({ n }))),
        Child.toLayer(() => Effect.andThen(guarded("child"), DurableDeferred.await(Gate)))
      ))
      const id = yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilResult(Flow, 1, "Suspended")
      yield* Flow.interrupt(id)
      for (const workflow of [Flow, Child]) {
        const result = yield* untilResult(workflow, 1, "Complete")
        assert.isTrue(result?._tag === "Complete" && Exit.hasInterrupts(result.exit))
      }
      assert.deepStrictEqual(log.toSorted(), ["undo child", "undo parent"])
    })
  )

  test(
    "an interrupt lets the current activity end and starts no other, and an unsafe one ends it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*({ n }) {
        yield* Workflow.addFinalizer(() => Effect.sync(() => log.push(`end ${n}`)))
        yield* step(log, `first ${n}`, n === 1 ? proceed.await : Effect.never)
        return yield* step(log, "second")
      })))
      const engine = yield* WorkflowEngine.WorkflowEngine
      for (const n of [1, 2]) {
        const id = yield* Flow.execute({ n }, { discard: true })
        yield* untilTrue(() => log.includes(`first ${n}`))
        yield* n === 1 ? Effect.andThen(Flow.interrupt(id), proceed.open) : engine.interruptUnsafe(Flow, id)
        assert.isTrue(Exit.hasInterrupts(yield* Effect.exit(Flow.execute({ n }))))
      }
      assert.deepStrictEqual(log, ["first 1", "end 1", "first 2", "end 2"])
    })
  )

  test(
    "only resume wakes an execution that SuspendOnFailure has stopped",
    Effect.gen(function*() {
      const Careful = Flow.annotate(Workflow.SuspendOnFailure, true)
      const log: Array<string> = []
      const failOnce = Effect.suspend(() => log.length === 1 ? Effect.fail("broken") : Effect.void)
      yield* startProcess(Careful.toLayer(() => step(log, "fragile", failOnce)))
      const id = yield* Careful.execute({ n: 1 }, { discard: true })
      const result = yield* untilResult(Careful, 1, "Suspended")
      assert.isTrue(result?._tag === "Suspended" && result.failed && Cause.squash(result.cause!) === "broken")
      yield* openGate(Careful, 1)
      yield* Effect.sleep(1_000)
      assert.strictEqual(log.length, 1)
      yield* Careful.resume(id)
      assert.strictEqual(yield* Careful.execute({ n: 1 }), "fragile")
    })
  )

  test(
    "a caller of a suspended execution gets its result without waiting for its retry schedule",
    Effect.gen(function*() {
      const Slow = Workflow.make("Flow", {
        payload: { n: Schema.Int },
        success: Schema.String,
        idempotencyKey: ({ n }) => String(n),
        suspendedRetrySchedule: Schedule.spaced("1 day")
      })
      yield* startProcess(Slow.toLayer(() => Effect.as(sleep("nap", 500), "awake")))
      assert.strictEqual(yield* within(1_000, Slow.execute({ n: 1 })), "awake")
    })
  )

  test(
    "activities, deferreds and clocks can have any string as a name, and poll and resume take any id",
    Effect.gen(function*() {
      const log: Array<string> = []
      const names = ["", "\ud83d", "\ud83e", `${"x".repeat(20_000)}a`, `${"x".repeat(20_000)}b`]
      const gates = names.map((name) => DurableDeferred.make(name))
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*() {
        for (const name of names) yield* Effect.andThen(step(log, name), sleep(name, 10))
        yield* Effect.forEach(gates, DurableDeferred.await)
        return "done"
      })))
      const executionId = yield* Flow.execute({ n: 1 }, { discard: true })
      for (const gate of gates) {
        const token = DurableDeferred.tokenFromExecutionId(gate, { workflow: Flow, executionId })
        yield* DurableDeferred.succeed(gate, { token, value: undefined })
      }
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
      assert.deepStrictEqual(log, names)
      for (const id of names) {
        yield* Flow.resume(id)
        assert.isTrue(Option.isNone(yield* Flow.poll(id)))
      }
    })
  )

  test(
    "a deferred that a run reads and then completes itself causes no replay",
    Effect.gen(function*() {
      const Checkpoint = DurableDeferred.make("checkpoint")
      let runs = 0
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*() {
        runs++
        const saved = yield* (yield* WorkflowEngine.WorkflowEngine).deferredResult(Checkpoint)
        if (Option.isNone(saved)) yield* DurableDeferred.into(Effect.void, Checkpoint)
        return yield* DurableDeferred.await(Gate)
      })))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilResult(Flow, 1, "Suspended")
      assert.strictEqual(runs, 1)
    })
  )

  test(
    "resume runs an execution again after a defect only if its workflow does not capture defects",
    Effect.gen(function*() {
      const Uncaptured = define("Uncaptured").annotate(Workflow.CaptureDefects, false)
      for (const [workflow, expected] of [[Flow, "Failure"], [Uncaptured, "Success"]] as const) {
        const log: Array<string> = []
        let isRepaired = false
        const second = step(log, "second", Effect.suspend(() => isRepaired ? Effect.void : Effect.die("a defect")))
        yield* startProcess(workflow.toLayer(() => Effect.andThen(step(log, "first"), second)))
        assert.include(yield* defectOf(workflow.execute({ n: 1 })), "a defect")
        isRepaired = true
        for (let round = 0; round < 2; round++) {
          yield* workflow.resume(yield* workflow.executionId({ n: 1 }))
          assert.strictEqual((yield* Effect.exit(workflow.execute({ n: 1 })))._tag, expected)
        }
        assert.deepStrictEqual(log, expected === "Success" ? ["first", "second", "second"] : ["first", "second"])
      }
    })
  )

  test(
    "an operator's resume also runs an execution again after a defect that its workflow does not capture",
    Effect.gen(function*() {
      const Uncaptured = define("Uncaptured").annotate(Workflow.CaptureDefects, false)
      for (const workflow of [Flow, Uncaptured]) {
        let runs = 0
        yield* startProcess(
          workflow.toLayer(() => Effect.suspend(() => runs++ === 0 ? Effect.die("a defect") : Effect.fail("refused")))
        )
        yield* defectOf(workflow.execute({ n: 1 }))
        const id = yield* workflow.executionId({ n: 1 })
        const { canResume } = yield* Tenant.transact(Admin.workflows.get(workflow._tag, id))
        assert.strictEqual(canResume, workflow === Uncaptured)
        const resume = Tenant.transact(Admin.workflows.resume(workflow._tag, id))
        assert.strictEqual(yield* resume, workflow === Uncaptured)
        assert.strictEqual(Exit.hasFails(yield* Effect.exit(workflow.execute({ n: 1 }))), workflow === Uncaptured)
        assert.isFalse(yield* resume)
      }
    })
  )

  test(
    "if a deferred and a deadline have both passed before a run begins, the earlier one wins their race",
    Effect.gen(function*() {
      const Unused = DurableDeferred.make("unused")
      const worker = Flow.toLayer(({ n }) => {
        const [gate, timer] = [DurableDeferred.await(Gate), Effect.as(sleep("limit", 3_600_000), "timeout")]
        const effects = n % 2 === 0 ? [gate, timer] as const : [timer, gate] as const
        return n % 4 < 2 ? DurableDeferred.raceAll({ ...race, error: Schema.Never, effects }) : Effect.raceAll(effects)
      })
      const [early, late] = [[0, 1, 2, 3], [4, 5, 6, 7]]
      const first = yield* startProcess(worker)
      for (const n of [...early, ...late]) {
        const token = yield* DurableDeferred.tokenFromPayload(Unused, { workflow: Flow, payload: { n } })
        if (n % 3 === 0) yield* DurableDeferred.succeed(Unused, { token, value: undefined })
        yield* Effect.andThen(Flow.execute({ n }, { discard: true }), untilResult(Flow, n, "Suspended"))
      }
      yield* first.stop
      yield* Effect.forEach(early, (n) => openGate(Flow, n))
      const clock = yield* Clock.Clock
      const now = () => clock.currentTimeMillisUnsafe() + 7_200_000
      const later = Object.assign(Object.create(clock) as Clock.Clock, {
        currentTimeMillisUnsafe: now,
        currentTimeMillis: Effect.sync(now)
      })
      yield* Effect.andThen(Effect.forEach(late, (n) => openGate(Flow, n)), startProcess(worker)).pipe(
        Effect.provideService(Clock.Clock, later)
      )
      const results = yield* Effect.forEach([...early, ...late], (n) => Flow.execute({ n }))
      assert.deepStrictEqual(results, [...early.map(() => "open"), ...late.map(() => "timeout")])
    })
  )
})
