/** Tests who gets a place under `maxInProgressPerConcurrencyKey`, and when it is freed. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"
import { until } from "../../support/until.ts"
import { defectOf, startProcess, workflowSuite } from "../support.ts"
import {
  defineDeploy,
  Deploy,
  gate,
  get,
  go,
  idOf,
  interrupt,
  listKeys,
  type Payload,
  setMaxInProgress,
  signal,
  start,
  Trace,
  untilHeld,
  untilStatus
} from "./deployments.ts"

const { transact } = Tenant

/** A finalizer that lasts until the signal "cleaned". */
const cleanUp = (trace: Trace) => ({ id }: Payload) =>
  Workflow.addFinalizer(() => Effect.andThen(trace.step("clean", id), DurableDeferred.await(gate("cleaned"))))

/** Lets "a" fail, after which "b" has the place and "c" waits. */
const failFirst = Effect.fnUntraced(function*(trace: Trace, workflow = Deploy) {
  trace.broken.add("a")
  const worker = yield* trace.serve(workflow)
  yield* Effect.all([start("abc"), go("a"), trace.expect("begin a, begin b"), untilHeld])
  trace.broken.clear()
  return worker
})

workflowSuite("places", (test) => {
  test(
    "executions of a key take turns by priority and then by arrival, while other keys go on",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* trace.serve()
      yield* Effect.all([start("a"), untilStatus("a", "suspended"), start("bc"), start("h", { priority: 5 })])
      yield* Effect.all([start("x", { env: "staging" }), go("xcbh"), trace.expect("begin a, begin x, end x"), go("a")])
      yield* trace.expect("begin a, begin x, end x, end a, begin h, end h, begin b, end b, begin c, end c")
      yield* untilStatus("c", "succeeded")
      assert.deepStrictEqual(yield* listKeys, [])
    })
  )

  test(
    "two workers keep to the limit, also for the executions that they start themselves",
    Effect.gen(function*() {
      const [trace, Three] = [new Trace(), defineDeploy(3)]
      const workers = [yield* trace.serve(Three), yield* trace.serve(Three)]
      const ids = "abcdefghij"
      const execute = (id: string, index: number) =>
        workers[index % 2]!.run(Three.execute({ id, env: "prod" }, { discard: true }))
      yield* Effect.forEach(ids, execute, { concurrency: "unbounded" })
      yield* until(listKeys, ([key]) => key?.inProgress === 3 && key.running === 0 && key.due.count === 7)
      yield* Effect.andThen(go(ids), until(listKeys, (keys) => keys.length === 0))
      let inProgress = 0
      const counts = trace.lines.map((line) => inProgress += line.startsWith("begin") ? 1 : -1)
      assert.deepStrictEqual([Math.max(...counts), counts.length], [3, 20])
    })
  )

  test(
    "an interrupt ends a waiter in its own commit, without a worker and without a finalizer",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* start("abc")
      yield* Effect.all([interrupt("a"), interrupt("b", true)])
      for (const id of "ab") assert.strictEqual((yield* get(id)).status, "interrupted")
      yield* trace.serve(Deploy, cleanUp(trace))
      yield* trace.expect("begin c")
    })
  )

  test(
    "an interrupt also ends a waiter that a client without the option has started",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([trace.serve(), start("ab", {}, defineDeploy(undefined)), untilHeld, interrupt("b")])
      assert.strictEqual((yield* get("b")).status, "interrupted")
    })
  )

  test(
    "in a workflow without the option, an interrupt leaves an execution that has never run to a worker",
    Effect.gen(function*() {
      yield* Effect.andThen(start("a", {}, defineDeploy(undefined)), interrupt("a"))
      assert.include(yield* get("a"), { status: "running", isInterrupting: true })
    })
  )

  test(
    "one transaction can start a waiter and interrupt it twice at once",
    Effect.gen(function*() {
      const id = yield* idOf("a")
      const interrupts = [false, true].map((unsafe) => DgenWorkflow.interruptTx(Deploy, id, { unsafe }))
      const started = DgenWorkflow.startTx(Deploy, { id: "a", env: "prod" })
      yield* transact(Effect.andThen(started, Effect.all(interrupts, { concurrency: "unbounded" })))
      const { items } = yield* transact(Admin.workflows.types())
      assert.include(items[0]!.counts, { interrupted: 1, running: 0 })
    })
  )

  test(
    "an interrupted holder keeps its place until its finalizer has ended",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([
        trace.serve(Deploy, cleanUp(trace)),
        start("ab"),
        untilStatus("a", "suspended"),
        interrupt("a")
      ])
      yield* Effect.all([trace.expect("begin a, clean a"), untilStatus("a", "suspended"), untilHeld])
      assert.strictEqual((yield* get("b")).queued?.kind, "place")
      yield* Effect.andThen(signal("cleaned", "a"), trace.expect("begin a, clean a, begin b"))
    })
  )

  test(
    "a termination and a forced removal free the place",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([trace.serve(Deploy, cleanUp(trace)), start("abc"), untilStatus("a", "suspended")])
      yield* Effect.all([interrupt("a", true), trace.expect("begin a, clean a")])
      yield* Effect.all([transact(Admin.workflows.terminate("Deploy", "a")), untilStatus("b", "suspended")])
      yield* transact(Admin.workflows.remove("Deploy", "b", { force: true }))
      yield* trace.expect("begin a, clean a, begin b, begin c")
    })
  )

  test(
    "a retried execution goes to the end of the queue at once, and a resume does not move it ahead",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* (yield* failFirst(trace)).stop
      yield* Effect.all([transact(Admin.workflows.retry("Deploy", "a")), start("d")])
      yield* Effect.all([transact(Admin.workflows.resume("Deploy", "a")), trace.serve(), go("dcb")])
      yield* trace.expect("begin a, begin b, end b, begin c, end c, end a, begin d, end d")
    })
  )

  for (const unsafe of [false, true]) {
    test(
      `a retried execution keeps its turn after ${
        unsafe ? "an unsafe" : "a safe"
      } interrupt, because it may compensate`,
      Effect.gen(function*() {
        const trace = new Trace()
        yield* failFirst(trace)
        yield* Effect.all([transact(Admin.workflows.retry("Deploy", "a")), start("d"), interrupt("a", unsafe), go("b")])
        yield* Effect.all([untilStatus("c", "suspended"), untilHeld])
        assert.strictEqual((yield* get("a")).queued?.kind, "place")
        yield* Effect.all([go("c"), untilStatus("d", "suspended")])
        assert.strictEqual((yield* get("a")).status, "interrupted")
      })
    )
  }

  test(
    "a stopped execution keeps its place, and a retry does not queue it behind the waiters",
    Effect.gen(function*() {
      const trace = new Trace()
      trace.broken.add("a")
      yield* trace.serve(Deploy.annotate(Workflow.SuspendOnFailure, true))
      yield* Effect.all([start("ab"), go("a"), untilStatus("a", "stopped"), untilHeld, trace.expect("begin a")])
      trace.broken.clear()
      yield* transact(Admin.workflows.retry("Deploy", "a"))
      assert.notStrictEqual((yield* get("a")).queued?.kind, "place")
      yield* trace.expect("begin a, end a, begin b")
    })
  )

  test(
    "a signal and a resume do not start a waiter",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([
        trace.serve(),
        start("ab"),
        go("b"),
        transact(Admin.workflows.resume("Deploy", "b")),
        untilHeld
      ])
      yield* Effect.andThen(go("a"), trace.expect("begin a, end a, begin b, end b"))
    })
  )

  test(
    "setLimits raises, closes and clears the limit of a key, and the holders go on",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([trace.serve(), start("abcd"), untilStatus("a", "suspended"), untilHeld])
      yield* Effect.all([setMaxInProgress(2), trace.expect("begin a, begin b"), setMaxInProgress(0)])
      yield* Effect.all([go("a"), untilStatus("a", "succeeded"), go("b"), untilStatus("b", "succeeded"), untilHeld])
      assert.include((yield* get("c")).queued?.message, "The key has no places")
      assert.include(yield* transact(DgenWorkflow.getLimits(Deploy, "prod")), { maxInProgress: 0 })
      yield* Effect.all([setMaxInProgress(null), untilStatus("c", "suspended"), untilHeld])
      yield* trace.expect("begin a, begin b, end a, end b, begin c")
      yield* Effect.andThen(setMaxInProgress(Infinity), untilStatus("d", "suspended"))
      assert.include(yield* transact(DgenWorkflow.getLimits(Deploy, "prod")), { maxInProgress: Infinity })
    })
  )

  test(
    "an invalid limit is refused, and changes nothing",
    Effect.gen(function*() {
      const set = (changes: object, workflow = Deploy) => defectOf(transact(DgenWorkflow.setLimits(workflow, changes)))
      assert.include(yield* set({ maxInProgress: 1 }), "needs a concurrencyKey")
      for (const maxInProgress of [-1, 1.5, "1", NaN]) {
        assert.include(yield* set({ concurrencyKey: "prod", maxInProgress, maxRunning: 1 }), "0, a positive integer")
      }
      const undeclared = yield* set({ concurrencyKey: "prod", maxInProgress: 1 }, defineDeploy(undefined))
      assert.include(undeclared, "maxInProgressPerConcurrencyKey")
      assert.doesNotHaveAnyKeys(yield* transact(DgenWorkflow.getLimits(Deploy, "prod")), ["maxInProgress"])
      assert.include(yield* defectOf(start("a", {}, defineDeploy(0))), "maxInProgressPerConcurrencyKey")
      assert.include(yield* defectOf(start("a", {}, defineDeploy(1, { concurrencyKey: undefined }))), "concurrencyKey")
    })
  )

  test(
    "a deploy that lowers the limit ends nothing, and one that removes it starts every waiter and frees the places",
    Effect.gen(function*() {
      const trace = new Trace()
      const two = yield* trace.serve(defineDeploy(2))
      yield* Effect.all([start("abcd"), untilStatus("a", "suspended"), untilStatus("b", "suspended"), two.stop])
      const one = yield* trace.serve(defineDeploy(1))
      yield* Effect.all([go("a"), untilStatus("a", "succeeded"), untilHeld, one.stop])
      assert.lengthOf(trace.lines, 3)
      yield* trace.serve(defineDeploy(undefined))
      yield* Effect.all([untilStatus("c", "suspended"), untilStatus("d", "suspended"), go("bcd")])
      yield* until(listKeys, (keys) => keys.length === 0)
    })
  )

  for (const hadKey of [true, false]) {
    for (const wakeUp of ["a signal", "a resume"]) {
      test(
        `an execution that has begun without the limit${hadKey ? "" : " and the key"} goes on above it after ${wakeUp}`,
        Effect.gen(function*() {
          const trace = new Trace()
          const Before = hadKey ? defineDeploy(undefined) : Deploy.annotate(DgenWorkflow.Limits, {})
          const pause = ({ id }: Payload) => id === "a" ? DurableDeferred.await(gate("half")) : Effect.void
          const old = yield* trace.serve(Before, pause)
          yield* old.run(Before.execute({ id: "a", env: "prod" }, { discard: true }))
          yield* Effect.all([untilStatus("a", "suspended"), old.stop, trace.serve(Deploy, pause), start("bc")])
          yield* untilStatus("b", "suspended")
          yield* wakeUp === "a signal" ? signal("half", "a") : transact(Admin.workflows.resume("Deploy", "a"))
          yield* until(listKeys, ([key]) => key?.inProgress === 2)
          yield* Effect.all([go("b"), untilStatus("b", "succeeded"), untilHeld, signal("half", "a"), go("a")])
          yield* trace.expect("begin a, begin b, end b, end a, begin c")
        })
      )
    }
  }

  test(
    "a process whose client has no limits does not start an execution past the queue",
    Effect.gen(function*() {
      const trace = new Trace()
      const { run } = yield* trace.serve()
      yield* Effect.all([start("a"), untilStatus("a", "suspended")])
      yield* run(Deploy.annotate(DgenWorkflow.Limits, {}).execute({ id: "b", env: "prod" }, { discard: true }))
      yield* Effect.all([untilHeld, trace.expect("begin a"), go("a"), trace.expect("begin a, end a, begin b")])
    })
  )

  test(
    "an interrupted parent takes its waiting children out of the queue, and frees the place",
    Effect.gen(function*() {
      const trace = new Trace()
      const Release = Workflow.make("Release", { payload: {}, idempotencyKey: () => "only" })
      const children = Effect.forEach("abc", (id) => Effect.orDie(Deploy.execute({ id, env: "prod" })), {
        concurrency: 3
      })
      yield* Effect.all([trace.serve(), startProcess(Layer.mergeAll(Release.toLayer(() => Effect.asVoid(children))))])
      const id = yield* Release.execute({}, { discard: true })
      yield* until(listKeys, ([key]) => key?.inProgress === 1 && key.due.count === 2 && key.running === 0)
      yield* Release.interrupt(id)
      yield* Effect.forEach("abc", (id) => untilStatus(id, "interrupted"))
      assert.deepStrictEqual([trace.lines.length, yield* listKeys], [1, []])
    })
  )
})
