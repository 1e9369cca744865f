/** Tests retries together with patches, limits, queues, lost runs and the indexes of executions. */
import { assert } from "@effect/vitest"
import { Array, Clock, Effect, Latch, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableQueue, Workflow } from "effect/workflow"
import type { RetryOptions } from "../../src/internal/tools/admin/workflows/retry.ts"
import { until, untilTrue } from "../support/until.ts"
import { within } from "../support/within.ts"
import { awaitGate, concurrently, detailOf, Flow, inOrder, start, startFlow, untilStatus } from "./observe.ts"
import { type Body, countRows, openGate, startProcess, step, workflowSuite } from "./support.ts"

const retry = (options?: RetryOptions, n = 1) =>
  Effect.flatMap(Flow.executionId({ n }), (id) => Tenant.transact(Admin.workflows.retry("Flow", id, options)))

const fails = (n = 1) => Effect.flip(Flow.execute({ n }))

const either = (patched: Body, old: Body): Body =>
  Effect.flatMap(DgenWorkflow.patched("mail"), (isPatched) => isPatched ? patched : old)

/** `charge` calls a provider. Until `isUp` is set, the call is `whileDown`. */
const makeProvider = (whileDown: Effect.Effect<void, string> = Effect.fail("down")) => {
  const log: Array<string> = []
  const call: Effect.Effect<void, string> = Effect.suspend(() => provider.isUp ? Effect.void : whileDown)
  const provider = { isUp: false, log, call, charge: step(log, "charge", call) }
  return provider
}

const Suspending = Flow.annotate(Workflow.SuspendOnFailure, true)

const SHORT = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

const Charges = DurableQueue.make({
  name: "charges",
  payload: { n: Schema.Int },
  success: Schema.String,
  error: Schema.String,
  idempotencyKey: ({ n }) => String(n)
})

const Queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)

const startCharging = (before: Effect.Effect<unknown> = Effect.void) =>
  startProcess(
    Layer.provide(Flow.toLayer(() => Effect.andThen(before, DurableQueue.process(Charges, { n: 1 }))), Queues),
    SHORT
  )

const startChargeWorker = (call: Effect.Effect<void, string>) =>
  startProcess(Layer.provide(DurableQueue.worker(Charges, () => Effect.as(call, "paid")), Queues))

workflowSuite("retry with other features", (test) => {
  for (const from of ["charge", undefined]) {
    test(
      `a step runs again although a patch has followed its deadline, from ${from ?? "the failed step"}`,
      Effect.gen(function*() {
        const provider = makeProvider(Effect.never)
        const deadline = Effect.andThen(Effect.sleep(300), either(Effect.fail("late"), Effect.fail("too late")))
        yield* Effect.all([startFlow(Effect.raceFirst(provider.charge, deadline)), fails()])
        provider.isUp = true
        assert.strictEqual((yield* retry({ from })).from, "charge")
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "charge")
      })
    )
  }

  for (const [from, resumes] of [["charge", 0], [undefined, 0], [undefined, 2]] as const) {
    test(
      `a timeout that has stopped its execution ${resumes + 1} times starts again, from ${from ?? "the failed step"}`,
      Effect.gen(function*() {
        const provider = makeProvider(Effect.never)
        const { charge, log } = provider
        const timed = Effect.timeoutOrElse(charge, { duration: 300, orElse: () => Effect.fail("late") })
        yield* startProcess(Suspending.toLayer(() => inOrder(step(log, "reserve"), timed)))
        const [id] = yield* Effect.all([start(), untilStatus("stopped")])
        yield* Effect.replicateEffect(Effect.andThen(Flow.resume(id), untilStatus("stopped")), resumes)
        provider.isUp = true
        assert.strictEqual((yield* retry({ from })).from, "charge")
        yield* untilStatus("succeeded")
        assert.deepStrictEqual(log, ["reserve", "charge", "charge"])
      })
    )
  }

  test(
    "a step that has stopped its execution inside two activities gets its attempts again",
    Effect.gen(function*() {
      const provider = makeProvider()
      const payment = step([], "payment", Activity.retry(provider.charge, { times: 1 }) as Effect.Effect<string>)
      yield* startProcess(Suspending.toLayer(() => step([], "order", payment)))
      yield* Effect.all([start(), untilStatus("stopped")])
      provider.isUp = true
      assert.strictEqual((yield* retry()).from, "charge")
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "order")
    })
  )

  test(
    "a step that a stop has cancelled, and that fails after a resume, is retried without the steps that ended first",
    Effect.gen(function*() {
      const [quotes, charges] = [makeProvider(), makeProvider(Effect.delay(Effect.fail("down"), 300))]
      const quote = Effect.flatMap(Effect.sleep(10), () => Effect.andThen(quotes.call, step(quotes.log, "quote")))
      yield* startProcess(Suspending.toLayer(() => concurrently(quote, charges.charge)))
      const [id] = yield* Effect.all([start(), untilStatus("stopped")])
      quotes.isUp = true
      yield* Effect.all([Flow.resume(id), untilStatus("stopped")])
      charges.isUp = true
      yield* Effect.all([retry({ from: "charge" }), untilStatus("succeeded")])
      assert.deepStrictEqual(quotes.log, ["quote"])
    })
  )

  test(
    "a marker stays with the step before it, although that step has shared its commit with the failed one",
    Effect.gen(function*() {
      const { charge, log } = makeProvider()
      const notify = inOrder(step(log, "render"), either(step(log, "mail"), step(log, "fax")))
      yield* startFlow(concurrently(notify, Effect.tapError(charge, () => Effect.sleep(50))))
      yield* Effect.all([fails(), retry({ from: "charge", accept: ["mail"] }), fails()])
      assert.deepStrictEqual(log.filter((name) => name !== "charge"), ["render", "mail", "mail"])
    })
  )

  test(
    "retryAll keeps to the rate limit, and a signal does not wait behind its executions",
    Effect.gen(function*() {
      const provider = makeProvider()
      const [times, numbers] = [[] as Array<number>, Array.range(1, 6)]
      const timed = step([], "call", Effect.map(Clock.currentTimeMillis, (now) => times.push(now)))
      const body = (n: number) => n === 0 ? inOrder(awaitGate, step(provider.log, "woken")) : provider.charge
      const old = yield* startFlow(body)
      yield* Effect.all([start(0), untilStatus("suspended", 0), ...numbers.map((n) => fails(n)), old.stop])
      provider.isUp = true
      provider.log.length = 0
      yield* Effect.all([Admin.workflows.retryAll("Flow"), openGate(Flow, 0)])
      const flow = Flow.annotate(DgenWorkflow.Limits, { maxRunning: 1, rateLimit: { limit: 2, window: "1 second" } })
      yield* startProcess(flow.toLayer(({ n }) => n === 0 ? body(n) : inOrder(body(n), timed)))
      yield* Effect.forEach(numbers, (n) => Flow.execute({ n }))
      assert.strictEqual(provider.log[0], "woken")
      assert.isAbove(times[5]! - times[0]!, 1_600)
    })
  )

  test(
    "a retried execution keeps its concurrency key, and does not wait for the rate limit",
    Effect.gen(function*() {
      const [provider, release] = [makeProvider(), Latch.makeUnsafe()]
      const flow = Flow.annotate(DgenWorkflow.Limits, {
        concurrencyKey: () => "customer",
        maxRunningPerConcurrencyKey: 1,
        rateLimit: { limit: 2, window: "1 hour" }
      })
      yield* startProcess(
        flow.toLayer(({ n }) => n === 1 ? provider.charge : step(provider.log, "hold", release.await))
      )
      yield* Effect.all([Effect.flip(flow.execute({ n: 1 })), flow.execute({ n: 2 }, { discard: true })])
      yield* untilTrue(() => provider.log.includes("hold"))
      provider.isUp = true
      yield* Effect.all([retry(), until(detailOf(), ({ queued }) => queued?.message.includes("customer") === true)])
      assert.strictEqual(yield* within(5_000, Effect.andThen(release.open, flow.execute({ n: 1 }))), "charge")
    })
  )

  test(
    "an execution that has lost its runs is retried from the activity that its problem names",
    Effect.gen(function*() {
      const provider = makeProvider(Effect.never)
      const { charge, log } = provider
      const [body, options] = [inOrder(step(log, "reserve"), charge), { ...SHORT, maxLostRuns: 2 }]
      yield* start()
      for (const calls of [2, 3]) {
        const { store } = yield* startFlow(body, options)
        yield* untilTrue(() => log.length === calls)
        store.isDown = true
      }
      provider.isUp = true
      yield* startFlow(body, options)
      assert.isEmpty((yield* untilStatus("stopped")).activities)
      assert.include((yield* Effect.flip(retry({ from: "chrage" }))).message, `name is "charge"`)
      assert.deepInclude(yield* retry({ from: "charge" }), {
        from: "charge",
        repeated: [{ kind: "activity", name: "charge", hasSucceeded: false, isTransaction: false }]
      })
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "charge")
      assert.deepStrictEqual(log, ["reserve", "charge", "charge", "charge"])
    })
  )

  test(
    "a failed element of a queue is processed again although the first run after the retry is lost",
    Effect.gen(function*() {
      const provider = makeProvider()
      const [first] = yield* Effect.all([startCharging(), startChargeWorker(provider.call), fails()])
      yield* first.stop
      provider.isUp = true
      let hasBegun = false
      const lost = yield* startCharging(Effect.promise(() => (hasBegun = true, new Promise(() => {}))))
      yield* Effect.all([retry(), untilTrue(() => hasBegun), lost.stop, startCharging()])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "paid")
    })
  )

  test(
    "a failed element of a queue is processed again although its worker has not yet completed it",
    Effect.gen(function*() {
      const [provider, release] = [makeProvider(), Latch.makeUnsafe()]
      const worker = yield* startChargeWorker(provider.call)
      worker.delayReply("deferred", release.await)
      yield* Effect.all([startCharging(), start(), untilStatus("failed")])
      provider.isUp = true
      yield* Effect.all([retry(), untilStatus("suspended"), release.open])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "paid")
    })
  )

  test(
    "a retried execution is found by its key and its start time, and removeTx then leaves no row",
    Effect.gen(function*() {
      const provider = makeProvider()
      const flow = Flow.annotate(DgenWorkflow.Limits, { concurrencyKey: () => "a", maxRunningPerConcurrencyKey: 1 })
      yield* startProcess(flow.toLayer(() => inOrder(either(provider.charge, provider.charge), awaitGate)))
      const [, { id, startedAt }] = yield* Effect.all([fails(), detailOf(), Effect.sleep(20)])
      provider.isUp = true
      yield* Effect.all([retry(), openGate(flow, 1), flow.execute({ n: 1 })])
      const startedBefore = startedAt.epochMilliseconds + 5
      const { items } = yield* Tenant.transact(Admin.workflows.list({ workflow: "Flow", startedBefore }))
      assert.deepStrictEqual(items.map((row) => [row.id, row.status, row.idempotencyKey]), [[id, "succeeded", "1"]])
      assert.isTrue(yield* Tenant.transact(DgenWorkflow.removeTx(flow, "1")))
      assert.strictEqual(yield* countRows, 0)
    })
  )
})
