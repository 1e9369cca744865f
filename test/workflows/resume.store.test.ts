/** Tests that an operator's request for a replay stays until a run has served it, and no longer. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema, Semaphore } from "effect"
import { Admin, DgenPersistence, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue } from "effect/workflow"
import { until, untilTrue } from "../support/until.ts"
import {
  awaitGate,
  awaitSignal,
  detailOf,
  Flow,
  inOrder,
  replayAtGate,
  signal,
  start,
  startFlow,
  terminate,
  undoable,
  untilStatus
} from "./observe.ts"
import { type Body, startProcess, step, workflowSuite } from "./support.ts"

const Mail = DurableQueue.make({
  name: "mail",
  payload: { n: Schema.Int },
  success: Schema.String,
  idempotencyKey: () => ""
})
const Queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
const mailing = Layer.provide(Flow.toLayer((payload) => DurableQueue.process(Mail, payload)), Queues)
const removeElements = Admin.jobs.removeAll(["PersistedQueue", "DurableQueue/mail"])

const resume = Effect.flatMap(start(), (id) => Flow.resume(id))
const interruptUnsafely = Effect.flatMap(
  start(),
  (id) => Tenant.transact(Admin.workflows.interrupt("Flow", id, { unsafe: true }))
)

const SHORT_LEASE = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

/** Starts a process that crashes as soon as it has loaded the execution. */
const loseRun = Effect.gen(function*() {
  const worker = yield* startFlow(Effect.callback<never>(() => {}), SHORT_LEASE)
  yield* untilTrue(() => worker.counts.runs > 0)
  worker.store.isDown = true
  yield* worker.stop
})

workflowSuite("resume", (test) => {
  const cases = [
    ["the next run is lost", Effect.andThen(resume, loseRun)],
    ["the execution is already queued", Effect.andThen(signal("other"), resume)]
  ] as const
  for (const [condition, request] of cases) {
    test(
      `a resume adds a removed DurableQueue element again although ${condition}`,
      Effect.gen(function*() {
        const old = yield* startProcess(mailing)
        yield* Effect.all([start(), untilStatus("suspended"), old.stop, removeElements, request])
        yield* Effect.all([startProcess(mailing, SHORT_LEASE), untilStatus("suspended")])
        assert.strictEqual(yield* removeElements, 1)
      })
    )
  }

  test(
    "a resume adds a removed DurableQueue element again although the queue fails at first",
    Effect.gen(function*() {
      let failuresLeft = 0
      const failure = Effect.fail(new PersistedQueue.PersistedQueueError({ message: "down" }))
      const flaky = PersistedQueue.layer.pipe(
        Layer.updateService(PersistedQueue.PersistedQueueStore, (store) => ({
          ...store,
          offer: (options) => Effect.suspend(() => failuresLeft-- > 0 ? failure : store.offer(options))
        })),
        Layer.provide(DgenPersistence.layerPersistedQueue)
      )
      yield* startProcess(Layer.provide(Flow.toLayer((payload) => DurableQueue.process(Mail, payload)), flaky))
      yield* Effect.all([start(), untilStatus("suspended"), removeElements])
      failuresLeft = 2
      yield* Effect.all([resume, untilStatus("suspended")])
      assert.strictEqual(yield* removeElements, 1)
    })
  )

  test(
    "a defect of the offer that a resume repeats neither ends nor blocks the execution",
    Effect.gen(function*() {
      let offers = 0
      const broken = PersistedQueue.layer.pipe(
        Layer.updateService(PersistedQueue.PersistedQueueStore, (store) => ({
          ...store,
          offer: (options) => Effect.suspend(() => offers++ > 0 ? Effect.die("broken") : store.offer(options))
        })),
        Layer.provide(DgenPersistence.layerPersistedQueue)
      )
      yield* startProcess(Layer.provide(Flow.toLayer((payload) => DurableQueue.process(Mail, payload)), broken))
      yield* Effect.all([start(), untilStatus("suspended"), resume])
      const { status } = yield* until(detailOf(), ({ status }) => status !== "running")
      assert.deepStrictEqual([status, offers], ["suspended", 2])
    })
  )

  const trip = (log: Array<string>, added: Body = Effect.succeed("")) =>
    inOrder(undoable(log, "car"), added, undoable(log, "hotel"), awaitGate)
  const untilEnded = Effect.map(until(detailOf(), ({ status }) => status !== "running"), ({ status }) => status)

  test.slow(
    "a stopped execution that is terminated ends although the next run is lost",
    Effect.gen(function*() {
      const changed = trip([], awaitSignal("added"))
      const old = yield* replayAtGate(trip([]), Effect.void, changed)
      yield* Effect.all([interruptUnsafely, untilStatus("stopped"), old.stop])
      yield* terminate
      // A terminated execution does not start its function, so this process crashes once it has claimed the job.
      const crashing = yield* startFlow(changed, SHORT_LEASE)
      crashing.delayRequest("result", Effect.never)
      yield* until(detailOf(), ({ isLeased }) => isLeased)
      crashing.store.isDown = true
      yield* startFlow(changed, SHORT_LEASE)
      assert.strictEqual(yield* untilEnded, "interrupted")
    })
  )

  test(
    "an unsafe interrupt of a resumed execution does not give it up",
    Effect.gen(function*() {
      const log: Array<string> = []
      const old = yield* replayAtGate(trip(log))
      yield* Effect.all([old.stop, resume, interruptUnsafely])
      const deployed = yield* startFlow(trip(log, step(log, "added")))
      yield* Effect.all([untilStatus("stopped"), deployed.stop, startFlow(trip(log)), untilStatus("interrupted")])
      assert.includeMembers(log, ["undo hotel", "undo car"])
    })
  )

  test(
    "an unsafe interrupt, a bad deploy and a resume give nothing up",
    Effect.gen(function*() {
      const log: Array<string> = []
      const old = yield* replayAtGate(trip(log))
      yield* Effect.all([old.stop, interruptUnsafely])
      const deployed = yield* startFlow(trip(log, step(log, "added")))
      yield* Effect.all([untilStatus("stopped"), resume])
      assert.strictEqual(yield* untilEnded, "stopped")
      yield* Effect.all([deployed.stop, startFlow(trip(log)), untilStatus("interrupted")])
      assert.deepStrictEqual(log, ["car", "hotel", "undo hotel", "undo car"])
    })
  )

  for (const isResumedAgain of [false, true]) {
    test(
      `a resumed run that was blocked ${isResumedAgain ? "and resumed again is replayed once" : "is not replayed"}`,
      Effect.gen(function*() {
        const semaphore = yield* Semaphore.make(1)
        const { counts } = yield* replayAtGate(inOrder(semaphore.withPermits(1)(step([], "pay")), awaitGate))
        // The report takes ten seconds of virtual time, in which polls would only cost real time.
        const untilBlocked = Effect.delay(until(detailOf(), ({ problem }) => problem?.kind === "blocked"), 10_000)
        yield* semaphore.withPermits(1)(Effect.all([resume, untilBlocked, isResumedAgain ? resume : Effect.void]))
        yield* untilStatus("suspended")
        assert.strictEqual(counts.runs, isResumedAgain ? 2 : 1)
      })
    )
  }
})
