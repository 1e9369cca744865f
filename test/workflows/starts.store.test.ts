/** Tests eager starts, what executions cost, and the work that follows an execution's function. */
import { assert } from "@effect/vitest"
import { Duration, Effect, Fiber, Latch, Layer, Option, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { setFlagsFromString } from "node:v8"
import { runInNewContext } from "node:vm"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { LEASE } from "../support/commits.ts"
import { outlastingStore } from "../support/suiteTime.ts"
import { until, untilTrue } from "../support/until.ts"
import { makeGauge } from "./observe.ts"
import { define, Gate, openGate, startProcess, step, untilResult, workflowSuite } from "./support.ts"

const Flow = define("Flow")
const Child = define("Child")
const Parent = define("Parent")
const JOB_TYPE = ["effect-dgen/workflow", "Flow"]
const SHORT = { leaseTimeout: outlastingStore(400), shutdownGrace: "100 millis" } as const

setFlagsFromString("--expose-gc")
const collectGarbage: () => void = runInNewContext("gc")

const range = (from: number, to: number) => Array.from({ length: to - from }, (_, index) => from + index)

/** Executes enough workflows that later starts are eager and use speculative reads. Their numbers are negative. */
const warmUp = Effect.forEach(range(-12, 0), (n) => Flow.execute({ n }))

/** A workflow whose only step runs `work`, except during the warm-up. */
const oneStep = (log: Array<string>, name: string, work: (n: number) => Effect.Effect<unknown>) =>
  Flow.toLayer(({ n }) => n < 0 ? Effect.succeed("warm") : step(log, name, work(n)))

const untilNone = (status?: "running") =>
  until(Tenant.transact(Admin.workflows.list({ status, limit: 1 })), ({ items }) => items.length === 0)

workflowSuite("starts", (test) => {
  test(
    "an execution with three steps takes five transactions in the process that runs it",
    Effect.gen(function*() {
      const steps = Effect.forEach(["a", "b", "c"], (name) => step([], name))
      const { run, store } = yield* startProcess(Flow.toLayer(() => Effect.map(steps, (names) => names.join(""))))
      yield* run(warmUp)
      const before = store.transactions
      for (const n of range(0, 20)) assert.strictEqual(yield* run(Flow.execute({ n })), "abc")
      // The rest is for the worker's background loops.
      assert.isBelow(store.transactions - before, 20 * 5 + 15)
    })
  )

  test(
    "children that start in one transaction all keep their leases during a long activity",
    Effect.gen(function*() {
      const log: Array<string> = []
      const children = Effect.forEach([0, 1], (n) => Flow.execute({ n }), { concurrency: "unbounded" })
      const workers = Layer.merge(
        oneStep(log, "charge", () => Effect.sleep(3 * Duration.toMillis(SHORT.leaseTimeout))),
        Parent.toLayer(() => Effect.as(children, ""))
      )
      const { run } = yield* startProcess(workers, SHORT)
      yield* run(Effect.andThen(warmUp, Parent.execute({ n: 0 })))
      assert.deepStrictEqual(log, ["charge", "charge"])
    })
  )

  test(
    "the first run of a queued execution sees what was stored before its claim",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* openGate(Flow, 1, "early")
      const ids = yield* Effect.forEach([0, 1, 2], (n) => Flow.execute({ n }, { discard: true }))
      yield* Flow.interrupt(ids[2]!)
      yield* startProcess(Flow.toLayer(({ n }) => n === 1 ? DurableDeferred.await(Gate) : step(log, `step ${n}`)))
      const results = yield* Effect.forEach([0, 1, 2], (n) => Effect.exit(Flow.execute({ n })))
      assert.deepStrictEqual(results.map((exit) => exit._tag === "Success" && exit.value), ["step 0", "early", false])
      assert.deepStrictEqual(log, ["step 0"])
    })
  )

  test(
    "the first run sees an interrupt or a deferred that this process stores before the claim's reply arrives",
    Effect.gen(function*() {
      const log: Array<string> = []
      const { delayReply } = yield* startProcess(
        Flow.toLayer(({ n }) => n === 1 ? DurableDeferred.await(Gate) : step(log, "too late"))
      )
      for (const n of [0, 1]) {
        const [claimed, reply] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
        delayReply(LEASE, Effect.andThen(claimed.open, reply.await))
        const id = yield* Flow.execute({ n }, { discard: true })
        yield* Effect.all([claimed.await, n === 0 ? Flow.interrupt(id) : openGate(Flow, n), reply.open])
        const exit = yield* Effect.exit(Flow.execute({ n }))
        assert.deepStrictEqual([exit._tag === "Success" && exit.value, log], [n === 1 && "open", []])
      }
    })
  )

  test(
    "an execution that exists is not started again when a start predicts that it is new",
    Effect.gen(function*() {
      const log: Array<string> = []
      const { run } = yield* startProcess(Flow.toLayer(({ n }) => n < 0 ? Effect.succeed("") : step(log, "once")))
      yield* Flow.execute({ n: 1 })
      yield* run(warmUp)
      const results = yield* run(Effect.forEach([1, 2, 2, 2], (n) => Flow.execute({ n }), { concurrency: "unbounded" }))
      assert.deepStrictEqual([results, log], [["once", "once", "once", "once"], ["once", "once"]])
    })
  )

  test(
    "an idle process takes over an eagerly started execution whose process is lost",
    Effect.gen(function*() {
      const log: Array<string> = []
      const lost = yield* startProcess(oneStep(log, "lost", () => Effect.never), SHORT)
      yield* startProcess(oneStep(log, "heir", () => Effect.void), SHORT)
      // Both rescuers become idle.
      yield* Effect.sleep(1_000)
      const caller = yield* Effect.forkChild(lost.run(Flow.execute({ n: 1 })))
      yield* untilTrue(() => log.length > 0)
      lost.store.isDown = true
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "heir")
      lost.store.isDown = false
      assert.strictEqual(yield* Fiber.join(caller), "heir")
    })
  )

  test(
    "a child that has lost two leases runs in the process in which its parent waits for it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const { run } = yield* startProcess(Flow.toLayer(({ n }) => Child.execute({ n })), SHORT)
      yield* Flow.execute({ n: 1 }, { discard: true })
      for (const count of [1, 2]) {
        const { store } = yield* startProcess(Child.toLayer(() => step(log, "lost", Effect.never)), SHORT)
        yield* untilTrue(() => log.length === count)
        store.isDown = true
      }
      const scope = yield* Effect.scope
      yield* run(Layer.buildWithScope(Child.toLayer(() => Effect.succeed("done")), scope))
      assert.strictEqual(yield* Effect.timeout(Flow.execute({ n: 1 }), "1 minute"), "done")
    })
  )

  test(
    "an interrupt from another process stops an eagerly started execution before its next step",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      const { run } = yield* startProcess(
        Flow.toLayer(({ n }) =>
          n < 0 ? Effect.succeed("") : Effect.andThen(step(log, "first", proceed.await), step(log, "second"))
        )
      )
      yield* run(warmUp)
      const caller = yield* Effect.forkChild(Effect.exit(run(Flow.execute({ n: 1 }))))
      yield* untilTrue(() => log.length > 0)
      yield* Flow.interrupt(yield* Flow.executionId({ n: 1 }))
      yield* proceed.open
      yield* Fiber.await(caller)
      assert.deepStrictEqual(log, ["first"])
    })
  )

  test.slow(
    "eager starts respect the concurrency and do not starve a queued execution",
    Effect.gen(function*() {
      let gauge = makeGauge()
      const { run } = yield* startProcess(oneStep([], "work", () => gauge.work), { concurrency: 2 })
      yield* run(warmUp)
      let [next, isDone] = [1, false]
      const caller = Effect.repeat(Effect.suspend(() => run(Flow.execute({ n: next++ }))), { until: () => isDone })
      const callers = yield* Effect.forEach([1, 2], () => Effect.forkChild(caller))
      yield* untilTrue(() => next > 6)
      yield* Flow.execute({ n: 0 })
      isDone = true
      yield* Fiber.joinAll(callers)
      assert.isAtMost(gauge.peak, 2)
      gauge = makeGauge(2)
      yield* run(Effect.forEach(range(next, next + 8), (n) => Flow.execute({ n }), { concurrency: "unbounded" }))
      assert.strictEqual(gauge.peak, 2)
    })
  )

  test(
    "a paused workflow starts no execution eagerly",
    Effect.gen(function*() {
      const log: Array<string> = []
      const { run } = yield* startProcess(oneStep(log, "work", () => Effect.void))
      yield* run(warmUp)
      yield* Tenant.transact(Admin.jobs.pause(JOB_TYPE))
      const id = yield* run(Flow.execute({ n: 1 }, { discard: true }))
      yield* Effect.sleep(200)
      assert.isTrue(log.length === 0 && Option.isNone(yield* Flow.poll(id)))
      yield* Tenant.transact(Admin.jobs.resume(JOB_TYPE))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "work")
    })
  )

  test(
    "a shutdown releases the executions that were being started eagerly",
    Effect.gen(function*() {
      const options = { leaseTimeout: "1 hour", shutdownGrace: 0 } as const
      const scoped = yield* Effect.scoped(Effect.gen(function*() {
        const { run } = yield* startProcess(oneStep([], "work", () => Effect.never), options)
        yield* run(warmUp)
        return yield* Effect.forEach(
          range(0, 5),
          (n) => Effect.forkDetach(run(Flow.execute({ n })), { startImmediately: true })
        ).pipe(Effect.tap(Effect.sleep(1)))
      }))
      yield* Fiber.interruptAll(scoped)
      yield* startProcess(oneStep([], "work", () => Effect.void), options)
      const results = yield* Effect.timeout(Effect.forEach(range(0, 5), (n) => Flow.execute({ n })), "1 minute")
      assert.deepStrictEqual(new Set(results), new Set(["work"]))
    })
  )

  test.slow(
    "suspended executions hold no memory beyond the cache, and a worker reads none of them",
    Effect.gen(function*() {
      const instances: Array<WeakRef<object>> = []
      const worker = Flow.toLayer(Effect.fnUntraced(function*({ n }) {
        if (n < 0) return "done"
        // The run's fibers, timers and watches all refer to its scope.
        instances.push(new WeakRef(yield* Workflow.scope))
        if (n % 2 === 0) yield* DurableClock.sleep({ name: "nap", duration: "30 days" })
        return yield* DurableDeferred.await(Gate)
      }))
      const first = yield* startProcess(worker, { maxCachedRuns: 10 })
      yield* first.run(Effect.forEach(range(0, 100), (n) => Flow.execute({ n }, { discard: true }), { concurrency: 8 }))
      yield* untilNone("running")
      const countAlive = Effect.sync(() => (collectGarbage(), instances.filter((weak) => weak.deref()).length))
      // A loop of the worker can still refer to its last job.
      yield* until(countAlive, (alive) => alive <= 10 + 2)
      yield* first.stop
      const { store } = yield* startProcess(worker, { concurrency: 1 })
      yield* Flow.execute({ n: -1 })
      yield* Effect.sleep(200)
      // Each scan reads one page of 17 rows, and the 50 sleeping executions would fill three.
      assert.isBelow(store.rangeRows, 6 * 17)
      assert.isBelow(store.transactions, 40)
      assert.strictEqual(instances.length, 100)
    })
  )

  test.nightly(
    "a child wakes hundreds of parents in several commits, and expires with them",
    Effect.gen(function*() {
      const workers = Layer.merge(
        Flow.toLayer(() => Child.execute({ n: 0 })),
        Child.toLayer(() => DurableDeferred.await(Gate))
      )
      const { stop } = yield* startProcess(workers)
      yield* Child.execute({ n: 0 }, { discard: true })
      yield* untilResult(Child, 0, "Suspended")
      yield* Effect.forEach(range(0, 270), (n) => Flow.execute({ n }, { discard: true }), { concurrency: 64 })
      yield* untilNone("running")
      yield* openGate(Child, 0)
      const results = yield* Effect.forEach(range(0, 270), (n) => Flow.execute({ n }), { concurrency: 64 })
      assert.deepStrictEqual(new Set(results), new Set(["open"]))
      yield* stop
      yield* startProcess(workers, { ...SHORT, retention: "1 millis" })
      yield* untilNone()
    })
  )

  test(
    "a compensation that suspends delays the remaining ones",
    Effect.gen(function*() {
      const log: Array<string> = []
      const undo = (name: string) => () => Effect.ignore(step(log, name))
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*() {
        yield* Workflow.withCompensation(Effect.void, undo("last"))
        yield* Workflow.withCompensation(
          Effect.void,
          () => Effect.andThen(DurableDeferred.await(Gate), undo("waiting"))
        )
        yield* Workflow.withCompensation(Effect.void, undo("first"))
        return yield* Effect.fail("refused")
      })))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilResult(Flow, 1, "Suspended")
      assert.deepStrictEqual(log, ["first"])
      yield* openGate(Flow, 1)
      assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "refused")
      assert.deepStrictEqual(log, ["first", "waiting", "last"])
    })
  )

  test(
    "a compensation whose race has a waiting loser skips no other compensation",
    Effect.gen(function*() {
      const log: Array<string> = []
      const schemas = { success: Schema.String, error: Schema.String }
      const race = DurableDeferred.raceAll({
        name: "race",
        ...schemas,
        effects: [DurableDeferred.await(Gate), step(log, "winner", Effect.sleep(50))]
      })
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*() {
        yield* Workflow.withCompensation(Effect.void, () => Effect.ignore(step(log, "last")))
        yield* Workflow.withCompensation(Effect.void, () => Effect.ignore(race))
        return yield* Effect.fail("refused")
      })))
      assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "refused")
      assert.deepStrictEqual(log, ["winner", "last"])
    })
  )

  test(
    "a workflow that executes a workflow of another tenant stores it there, and waits until it has finished",
    Effect.gen(function*() {
      const { path } = yield* CurrentTenant
      const other = yield* Child.toLayer(() => DurableDeferred.await(Gate)).pipe(
        Layer.provideMerge(DgenWorkflow.layer()),
        Layer.provideMerge(Tenant.layer([...path, "other"])),
        Layer.fresh,
        Layer.build
      )
      yield* startProcess(Flow.toLayer(({ n }) => Effect.provideContext(Child.execute({ n }), other)))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* Effect.provideContext(Effect.andThen(untilResult(Child, 1, "Suspended"), openGate(Child, 1)), other)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "open")
      const { items } = yield* Tenant.transact(Admin.workflows.list())
      assert.deepStrictEqual(items.map(({ workflow }) => workflow), ["Flow"])
    })
  )
})
