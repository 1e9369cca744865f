/** Tests that an execution inherits nothing from a removed or expired execution with the same id. */
import { assert } from "@effect/vitest"
import { Clock, Context, Effect, Latch, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableQueue } from "effect/workflow"
import { makeClock } from "../../src/internal/base/time/clock.ts"
import { until } from "../support/until.ts"
import {
  awaitGate,
  Child,
  detailOf,
  finish,
  Flow,
  inOrder,
  start,
  startFlow,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { countRows, defectOf, openGate, startProcess, UNCACHED, workflowSuite } from "./support.ts"

const Mails = DurableQueue.make({
  name: "mails",
  payload: { to: Schema.String },
  success: Schema.String,
  idempotencyKey: () => "only"
})

const withQueues = Layer.provide(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
const startMailer = startProcess(withQueues(DurableQueue.worker(Mails, ({ to }) => Effect.succeed(to))))

/** Starts a process and an execution that waits for a mail. */
const startSender = (to: string, options?: DgenWorkflow.LayerOptions) =>
  Effect.tap(
    startProcess(withQueues(Flow.toLayer(() => DurableQueue.process(Mails, { to }))), options),
    Effect.andThen(start(), untilStatus("suspended"))
  )

const Elements = Jobs.make(["PersistedQueue", "DurableQueue/mails"], { data: Schema.Unknown })
const untilElement = (state: "running" | "finished") =>
  until(Tenant.transact(Elements.list({ state })), ({ items }) => items.length === 1)

/** Starts a worker that holds its first mail until `release`. */
const startSlowMailer = Effect.gen(function*() {
  const [sent, latch] = [[] as Array<string>, yield* Latch.make()]
  yield* startProcess(withQueues(DurableQueue.worker(Mails, ({ to }) => (sent.push(to), Effect.as(latch.await, to)))))
  yield* untilElement("running")
  return { sent, release: latch.open }
})

/** Starts the execution from a process whose clock is off by `millis`. */
const startSkewed = (millis: number) =>
  Clock.clockWith((clock) =>
    Effect.provideService(
      Effect.flatMap(startProcess(Layer.empty), ({ run }) => run(start())),
      Clock.Clock,
      makeClock(
        () => clock.currentTimeMillisUnsafe() + millis,
        () => clock.monotonicTimeNanosUnsafe(),
        (time) => clock.sleep(time)
      )
    )
  )

const executionId = Flow.executionId({ n: 1 })
const remove = Effect.flatMap(executionId, (id) => Tenant.transact(Admin.workflows.remove("Flow", id, { force: true })))
const expire = Effect.andThen(
  Effect.flatMap(executionId, (id) => Flow.interrupt(id)),
  until(countRows, (rows) => rows === 0)
)

workflowSuite("reused ids", (test) => {
  for (const [how, end] of [["a removed", remove], ["an expired", expire]] as const) {
    test(
      `a new execution replaces the pending queue element of ${how} one`,
      Effect.gen(function*() {
        const old = yield* startSender("old", { retention: "1 second" })
        yield* Effect.all([end, old.stop, Effect.sleep(2), startSender("new"), startMailer])
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
      })
    )
  }

  test(
    "a new execution replaces the old element even if the clock of its starter is behind",
    Effect.gen(function*() {
      const old = yield* startSender("old")
      yield* Effect.all([remove, old.stop, startSkewed(-600_000), startSender("new"), startMailer])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
    })
  )

  test(
    "an activity that offers again keeps its running element, even if the clock of the starter is ahead",
    Effect.gen(function*() {
      let offers = 0
      const execute = Effect.suspend(() => (offers++, DurableQueue.process(Mails, { to: "once" })))
      const send = Activity.make({ name: "send", success: Schema.String, execute })
      yield* Effect.all([startSkewed(600_000), startProcess(withQueues(Flow.toLayer(() => send)), UNCACHED)])
      const { release, sent } = yield* startSlowMailer
      yield* Effect.all([untilStatus("suspended"), Flow.resume(yield* executionId), untilStatus("suspended")])
      assert.isAbove(offers, 1)
      yield* Effect.all([release, untilElement("finished"), untilStatus("succeeded")])
      assert.deepStrictEqual(sent, ["once"])
    })
  )

  for (const when of ["before", "after"]) {
    test(
      `a new execution ignores an old running element that ends ${when} its own offer`,
      Effect.gen(function*() {
        const old = yield* startSender("old")
        const { release, sent } = yield* startSlowMailer
        yield* Effect.all([remove, old.stop, Effect.sleep(2), start()])
        if (when === "before") yield* Effect.all([release, untilElement("finished")])
        yield* startProcess(withQueues(Flow.toLayer(() => DurableQueue.process(Mails, { to: "new" }))))
        if (when === "after") yield* Effect.all([untilStatus("suspended"), release])
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
        assert.deepStrictEqual(sent, ["old", "new"])
      })
    )
  }

  test(
    "a late offer of a removed execution does not become the element of a new one",
    Effect.gen(function*() {
      const [began, released, ended] = [yield* Latch.make(), yield* Latch.make(), yield* Latch.make()]
      const hold = Effect.andThen(began.open, released.await)
      const slow = PersistedQueue.layer.pipe(
        Layer.updateService(PersistedQueue.PersistedQueueStore, (store) => ({
          ...store,
          offer: (options) =>
            hold.pipe(Effect.andThen(store.offer(options)), Effect.ensuring(ended.open), Effect.uninterruptible)
        })),
        Layer.provide(DgenPersistence.layerPersistedQueue)
      )
      let runs = 0
      const send = (to: string) => DurableQueue.process(Mails, { to })
      const flow = Flow.toLayer(() => runs++ === 0 ? send("old") : Effect.andThen(awaitGate, send("new")))
      yield* Effect.all([startProcess(Layer.provide(flow, slow)), start(), began.await, remove, startSkewed(-600_000)])
      yield* Effect.all([released.open, ended.await, startMailer])
      assert.strictEqual(yield* finish(), "new")
    })
  )

  test(
    "an offer to a queue in another tenant is a defect, even if the workflow provides that tenant",
    Effect.gen(function*() {
      const other = Layer.fresh(Layer.provide(Tenant.layer(["other"]), MemoryBackend.layer))
      const tenant = yield* Layer.build(other)
      const store = Layer.provide(DgenPersistence.layerPersistedQueue, Layer.succeedContext(tenant))
      const offer = DurableQueue.process(Mails, { to: "other" })
      const flow = Flow.toLayer(({ n }) =>
        n === 1 ? offer : Effect.provideService(offer, Tenant.Tenant, Context.get(tenant, Tenant.Tenant))
      )
      yield* startProcess(Layer.provide(flow, Layer.provide(PersistedQueue.layer, store)))
      assert.include(yield* defectOf(Flow.execute({ n: 1 })), "was built with the tenant [\"other\"]")
      assert.include(yield* defectOf(Flow.execute({ n: 2 })), "the same tenant")
    })
  )

  test(
    "the result of a queue element is not stored after its execution was removed",
    Effect.gen(function*() {
      yield* Effect.all([startSender("old"), remove, startMailer])
      yield* untilElement("finished")
      assert.strictEqual(yield* countRows, 0)
    })
  )

  test(
    "a new execution does not receive the result of a child that only a removed one has started",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => awaitGate))
      const old = yield* startFlow(Child.execute({ n: 1 }))
      yield* Effect.all([start(), untilWaiting("Child"), remove, old.stop])
      yield* Effect.all([startFlow(inOrder(awaitGate, Child.execute({ n: 1 }))), start(), untilWaiting("gate")])
      yield* Effect.all([openGate(Child, 1, "old"), untilStatus("succeeded", 1, Child), untilWaiting("gate")])
      yield* Effect.all([Tenant.transact(DgenWorkflow.removeTx(Child, "1")), openGate(Child, 1, "new")])
      assert.strictEqual(yield* finish(), "new")
    })
  )

  test.slow(
    "a new execution keeps the child of a removed one neither from an interrupt nor from expiring",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => awaitGate), { retention: "1 second" })
      const old = yield* startFlow(Child.execute({ n: 1 }))
      yield* Effect.all([start(), start(2), untilWaiting("Child"), untilWaiting("Child", 2), remove, old.stop])
      yield* Effect.all([
        startFlow((n) => n === 1 ? awaitGate : Child.execute({ n: 1 })),
        start(),
        untilWaiting("gate")
      ])
      const other = yield* Flow.executionId({ n: 2 })
      const { parents } = yield* detailOf(1, Child)
      yield* Flow.interrupt(other)
      yield* until(Effect.isFailure(detailOf(1, Child)), (isGone) => isGone)
      assert.deepStrictEqual(parents.map(({ id }) => id), [other])
      assert.strictEqual(yield* finish(), "open")
    })
  )
})
