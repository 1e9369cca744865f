/** Tests how concurrency keys share the slots of the workers. */
import { assert, describe } from "@effect/vitest"
import { Array, Clock, Effect, Latch, Layer, Number, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { acceptAll, addJobs, customers, makeWork, memoryTest as test, NO_KEY, Runs } from "./queues.ts"
import { acceptNow, inOtherProcess, openLayer } from "./support.ts"

const Work = makeWork()

/** Returns the mean number of a customer's running jobs, sampled over some seconds. */
const meanRunning = (runs: Runs, customer: string, seconds: number) =>
  Effect.map(
    Effect.replicateEffect(Effect.delay(Effect.sync(() => runs.running(customer)), 997), seconds),
    (samples) => Number.sumAll(samples) / seconds
  )

describe("the share of a concurrency key", () => {
  for (
    const [backlog, others] of [["one key", ["large"]], ["five keys", customers(5)], ["no key", [NO_KEY]]] as const
  ) {
    test(`a customer's job gets one of the next free slots, ahead of 1,000 jobs with ${backlog}`, function*() {
      const runs = new Runs(() => "1 second")
      yield* addJobs(Work, others, 1_000 / others.length)
      yield* runs.startWorker(Work, 20)
      yield* Effect.sleep(2_500)
      yield* addJobs(Work, "small")
      yield* Effect.sleep(1_000)
      assert.lengthOf(runs.startsOf("small"), 1)
    })
  }

  for (const [workers, slots] of [[1, 20], [20, 1]] as const) {
    test(`keys with jobs of 30 s and of 1 s hold about ten slots each, with ${workers} × ${slots} slots`, function*() {
      const runs = new Runs((customer) => customer === "slow" ? "30 seconds" : "1 second")
      yield* Effect.all([addJobs(Work, "slow", 100), addJobs(Work, "fast", 1_000)])
      yield* Effect.replicateEffect(runs.startWorker(Work, slots), workers)
      yield* Effect.sleep("5 seconds")
      assert.closeTo(yield* meanRunning(runs, "slow", 60), 11, 3)
    })
  }

  for (const [limit, options] of [["slots", {}], ["maxRunning", { maxRunning: 10 }]] as const) {
    test(`a delayed job gets one of the next free ${limit} behind 2,000 due times of another key`, function*() {
      const [work, runs] = [makeWork(options), new Runs(() => "1 second")]
      const now = yield* Clock.currentTimeMillis
      yield* Tenant.transact(Effect.forEach(
        Array.range(1, 2_000),
        (n) => work.add(`large ${n}`, "large", { concurrencyKey: "large", scheduledAt: now + n })
      ))
      yield* addJobs(work, "small", 1, { delay: 2_500 })
      yield* Effect.delay(runs.startWorker(work, 20), 3_000)
      yield* Effect.sleep(1_500)
      assert.lengthOf(runs.startsOf("small"), 1)
    })
  }

  test("a lone key uses all slots, and gives up half of them to a second key", function*() {
    const runs = new Runs(() => "1 second")
    yield* addJobs(Work, "first", 200)
    yield* runs.startWorker(Work, 20)
    assert.strictEqual(yield* meanRunning(runs, "first", 3), 20)
    yield* addJobs(Work, "second", 100)
    yield* Effect.sleep(1_500)
    assert.closeTo(yield* meanRunning(runs, "second", 4), 10, 1)
  })

  test("a key whose job hangs does not starve among keys that have no running job", function*() {
    const runs = new Runs((customer) => customer === "hanging" ? "1 hour" : 100)
    yield* addJobs(Work, "hanging")
    yield* runs.startWorker(Work, 3)
    yield* Effect.sleep(100)
    yield* Effect.all([addJobs(Work, customers(20), 50), Effect.delay(addJobs(Work, "hanging"), 500)])
    // Some hundreds of the other jobs are still waiting then.
    yield* Effect.sleep("30 seconds")
    assert.strictEqual(runs.running("hanging"), 2)
  })

  for (const slots of [1, 7]) {
    test(`each of 50 keys gets a slot before any key gets a fourth, with a concurrency of ${slots}`, function*() {
      const runs = new Runs(() => 100)
      yield* addJobs(Work, customers(50), 5)
      yield* runs.startWorker(Work, slots)
      yield* Effect.sleep(100 * Math.ceil(100 / slots))
      const counts = customers(50).map((customer) => runs.startsOf(customer).length)
      assert.isAtLeast(Math.min(...counts), 1)
      assert.isAtMost(Math.max(...counts), 3)
    })
  }

  test("keys share the jobs of short-lived processes, which remember no position in the ring", function*() {
    const claimed: Array<string> = []
    const runOne = Effect.flatMap(
      acceptNow(Work),
      (job) => (claimed.push(job!.data), Tenant.transact(Work.finish(job!)))
    )
    yield* addJobs(Work, [NO_KEY, ...customers(5)], 100)
    yield* Effect.replicateEffect(inOtherProcess(runOne), 240)
    for (const key of [NO_KEY, ...customers(5)]) {
      assert.closeTo(claimed.filter((other) => other === key).length, 40, 25, key)
    }
  })

  for (
    const [name, limits] of [
      ["maxRunning", { maxRunning: 1 }],
      ["rate", {
        rateLimit: { limit: 1, window: 100 }
      }]
    ] as const
  ) {
    test(`keys share the ${name} of their type equally`, function*() {
      const [work, runs] = [makeWork(limits), new Runs(() => 100)]
      yield* addJobs(work, [NO_KEY, ...customers(11)], 20)
      yield* Effect.andThen(runs.startWorker(work, 5), Effect.sleep("6 seconds"))
      for (const key of [NO_KEY, ...customers(11)]) assert.closeTo(runs.startsOf(key).length, 5, 1, key)
    })
  }

  test("jobs without a key get the share of one key", function*() {
    const runs = new Runs(() => "1 second")
    yield* addJobs(Work, [NO_KEY, ...customers(3)], 100)
    yield* runs.startWorker(Work, 20)
    assert.closeTo(yield* meanRunning(runs, NO_KEY, 10), 5, 1)
  })

  test("jobs without a key get one slot per round of many keys", function*() {
    const runs = new Runs(() => 100)
    yield* Effect.all([addJobs(Work, NO_KEY, 100), addJobs(Work, customers(19), 20)])
    yield* runs.startWorker(Work, 2)
    yield* Effect.sleep("10 seconds")
    assert.closeTo(runs.startsOf(NO_KEY).length, 200 / 20, 4)
  })

  test("no limit per key applies to the jobs without a key", function*() {
    const work = makeWork({
      maxRunningPerConcurrencyKey: 1,
      rateLimitPerConcurrencyKey: { limit: 1, window: "1 hour" }
    })
    yield* addJobs(work, [NO_KEY, "keyed"], 3)
    assert.sameMembers((yield* acceptAll(work)).map(({ data }) => data), [NO_KEY, NO_KEY, NO_KEY, "keyed"])
  })

  test("a customer's workflow starts ahead of another customer's backlog", function*() {
    const Export = Workflow.make("Export", {
      payload: { id: Schema.Int, customer: Schema.String },
      idempotencyKey: ({ id }) => `${id}`
    }).annotate(DgenWorkflow.Limits, { concurrencyKey: (payload: { customer: string }) => payload.customer })
    const program = Effect.gen(function*() {
      yield* Effect.forEach(Array.range(1, 60), (id) => Export.execute({ id, customer: "large" }, { discard: true }))
      yield* openLayer(Export.toLayer(() => Activity.make({ name: "write", execute: Effect.sleep("10 seconds") })))
      yield* Effect.sleep("5 seconds")
      yield* Effect.timeout(Export.execute({ id: 0, customer: "small" }), "16 seconds")
    })
    yield* Effect.provide(Effect.scoped(program), DgenWorkflow.layer({ concurrency: 4, shutdownGrace: 0 }))
  })
})

describe("the share of woken executions", () => {
  test("of a backlog of workflows with short sleeps, a third has ended when half of the steps are done", function*() {
    const Flow = Workflow.make("Flow", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })
    const [counts, halfDone] = [[0, 0, 0, 0, 0], Latch.makeUnsafe()]
    const step = (n: number) => {
      const execute = Effect.map(Effect.sleep(100), () => {
        counts[n]!++
        if (Number.sumAll(counts) === 300) halfDone.openUnsafe()
      })
      return Effect.delay(Activity.make({ name: `step ${n}`, execute }), n === 0 ? 0 : 100)
    }
    const worker = Flow.toLayer(() => Effect.forEach(Array.range(0, 4), step, { discard: true }))
    yield* Tenant.transact(Effect.forEach(Array.range(1, 120), (id) => DgenWorkflow.startTx(Flow, { id })))
    yield* openLayer(Layer.provide(worker, DgenWorkflow.layer({ concurrency: 10, shutdownGrace: 0 })))
    yield* halfDone.await
    assert.isAtLeast(counts[4]!, 40)
  })

  test("new executions start although woken ones could fill every slot forever", function*() {
    const Flow = Workflow.make("Flow", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })
    const begun = new Set<number>()
    const worker = Flow.toLayer(Effect.fnUntraced(function*({ id }) {
      for (let n = 0;; n++) {
        yield* Activity.make({ name: `poll ${n}`, execute: Effect.map(Effect.sleep(100), () => void begun.add(id)) })
        yield* Effect.sleep(10)
      }
    }))
    yield* Tenant.transact(Effect.forEach(Array.range(1, 20), (id) => DgenWorkflow.startTx(Flow, { id })))
    yield* openLayer(Layer.provide(worker, DgenWorkflow.layer({ concurrency: 4, shutdownGrace: 0 })))
    yield* Effect.sleep("2 seconds")
    assert.strictEqual(begun.size, 20)
  })
})

describe("priorities between concurrency keys", () => {
  const prioritized = Effect.fnUntraced(function*() {
    yield* addJobs(Work, customers(20), 2, { priority: -1 })
    yield* addJobs(Work, [NO_KEY, ...customers(20)], 1)
    yield* addJobs(Work, "urgent", 15, { priority: 2 })
    yield* addJobs(Work, [NO_KEY, "customer 3"], 2, { priority: 1 })
    return [...Array.replicate(2, 15), ...Array.replicate(1, 4), ...Array.replicate(0, 21), ...Array.replicate(-1, 40)]
  })

  test("accept takes a higher priority first, however many jobs its key is running", function*() {
    const expected = yield* prioritized()
    assert.deepStrictEqual((yield* acceptAll(Work)).map(({ priority }) => priority), expected)
  })

  test("a worker that claims many jobs at once takes a higher priority first", function*() {
    const expected = yield* prioritized()
    const started: Array<number> = []
    yield* openLayer(
      Work.layerWorker(({ priority }) => (started.push(priority), Effect.sleep(100)), { concurrency: 12 })
    )
    yield* Effect.sleep("1 second")
    assert.deepStrictEqual(started, expected)
  })

  test("a key's urgent job does not bring its other jobs ahead of a higher priority", function*() {
    const [work, runs] = [makeWork(), new Runs(() => "1 minute")]
    yield* addJobs(work, "urgent", 20, { priority: 5 })
    yield* Effect.all([addJobs(work, "mixed", 1, { priority: 5 }), addJobs(work, "mixed", 20)])
    yield* Effect.andThen(runs.startWorker(work, 20), Effect.sleep("1 second"))
    assert.isAtMost(runs.running("mixed"), 1)
  })

  test("an urgent backlog with one other job does not take the slots of other keys", function*() {
    const work = makeWork()
    yield* Effect.all([addJobs(work, "large", 100, { priority: 5 }), addJobs(work, "large")])
    yield* Effect.delay(addJobs(work, customers(40), 2, { priority: 5 }), "1 second")
    const jobs = yield* Effect.replicateEffect(acceptNow(work), 41)
    assert.isAtMost(jobs.filter((job) => job?.data === "large").length, 3)
  })

  test("a key at its limit does not hold up a lower priority", function*() {
    const work = makeWork({ maxRunningPerConcurrencyKey: 1 })
    yield* Effect.all([addJobs(work, "urgent", 5, { priority: 1 }), addJobs(work, "other")])
    assert.deepStrictEqual((yield* acceptAll(work)).map(({ data }) => data), ["urgent", "other"])
  })
})
