/** Tests `Admin.workflows.retry`. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Schedule, Schema } from "effect"
import { Admin, Backend, BackendError, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableDeferred, DurableQueue, Workflow, type WorkflowEngine } from "effect/workflow"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import type { RetryOptions } from "../../src/internal/tools/admin/workflows/retry.ts"
import type { RetryPlan } from "../../src/internal/tools/admin/workflows/retryPlan.ts"
import { untilTrue } from "../support/until.ts"
import {
  aroundCommits,
  awaitSignal,
  Child,
  concurrently,
  detailOf,
  Flow,
  inOrder,
  signal,
  start,
  startFlow,
  storedSleep,
  undoable,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import { type Body, countRows, define, increment, readCounter, startProcess, step, workflowSuite } from "./support.ts"

const retry = (options?: RetryOptions, workflow = Flow, n = 1) =>
  Effect.flatMap(
    workflow.executionId({ n }),
    (id) => Tenant.transact(Admin.workflows.retry(workflow._tag, id, options))
  )

const result = (n = 1) => Effect.matchEffect(Flow.execute({ n }), { onSuccess: Effect.succeed, onFailure: failed })

const failed = (error: string) => Effect.succeed(`failed: ${error}`)

const DOWN = "failed: down"

/** A provider that is down until `isUp` is set. `charge` is a step that calls it. */
const makeProvider = () => {
  const log: Array<string> = []
  const call: Effect.Effect<void, string> = Effect.suspend(() => provider.isUp ? Effect.void : Effect.fail("down"))
  const provider = { isUp: false, log, call, charge: step(log, "charge", call) }
  return provider
}

/** Runs `body` until it fails. The provider is then up again, and its log is empty. */
const failOnce = Effect.fnUntraced(function*(provider: ReturnType<typeof makeProvider>, body: Body) {
  const process = yield* startFlow(body)
  assert.strictEqual(yield* result(), DOWN)
  provider.isUp = true
  provider.log.length = 0
  return process
})

const names = ({ repeated }: RetryPlan) => repeated.map(({ name }) => name)

const Suspending = Flow.annotate(Workflow.SuspendOnFailure, true)

workflowSuite("retry", (test) => {
  withAndWithoutCache(
    test,
    "a step whose attempts are used up gets all of them again, with the same idempotency key",
    Effect.fnUntraced(function*(options) {
      const { call, log } = makeProvider()
      const keys: Array<string> = []
      const work = Effect.flatMap(
        DgenWorkflow.idempotencyKey("charge"),
        (key) => keys.push(key) < 9 ? call : Effect.void
      )
      const charge = Activity.retry(step(log, "charge", work), { schedule: Schedule.spaced(5), times: 2 })
      yield* startFlow(inOrder(step(log, "reserve"), charge, step(log, "ship")), options)
      assert.deepStrictEqual(yield* result(), DOWN)
      const rows = yield* countRows
      assert.deepStrictEqual(yield* retry({ from: "charge" }), {
        from: "charge",
        repeated: [{ kind: "activity", name: "charge", hasSucceeded: false, isTransaction: false }],
        kept: ["reserve"],
        startedLater: [],
        needsAccept: [],
        needsForce: [],
        isSeenByParent: false
      })
      assert.deepStrictEqual(yield* result(), DOWN)
      assert.strictEqual(keys.length, 6)
      // Each commit leaves a row, and on the live clock their number varies. The discarded attempts had over ten rows.
      assert.isAtMost(yield* countRows, rows + 3)
      assert.strictEqual((yield* retry()).from, "charge")
      assert.deepStrictEqual(yield* result(), "ship")
      assert.deepStrictEqual(log, ["reserve", ...Array(9).fill("charge"), "ship"])
      assert.strictEqual(new Set(keys).size, 1)
    })
  )

  test(
    "a dry run lists the later steps, sleeps and transactions, and changes nothing",
    Effect.gen(function*() {
      const provider = makeProvider()
      const { charge, log } = provider
      const book = (name: string) =>
        Effect.as(DgenWorkflow.activityTx({ name, execute: Effect.asVoid(increment(name)) }), name)
      yield* failOnce(provider, inOrder(book("open"), step(log, "quote"), storedSleep("cool", 5), book("book"), charge))
      const before = yield* detailOf()
      const plan = yield* retry({ from: "quote", dryRun: true })
      assert.deepStrictEqual(plan.repeated.map(Object.values), [
        ["activity", "quote", true, false],
        ["sleep", "cool", true, false],
        ["activity", "book", true, true],
        ["activity", "charge", false, false]
      ])
      assert.deepStrictEqual(yield* detailOf(), before)
      assert.deepStrictEqual(yield* retry({ from: "quote", force: true }), plan)
      assert.deepStrictEqual(yield* result(), "charge")
      assert.deepStrictEqual(log, ["quote", "charge"])
      assert.deepStrictEqual(yield* Tenant.transact(Effect.all([readCounter("open"), readCounter("book")])), [1, 2])
    })
  )

  test(
    "a committed transaction of a parallel branch is repeated only by a forced retry",
    Effect.gen(function*() {
      const provider = makeProvider()
      const charge = Activity.retry(provider.charge, { schedule: Schedule.spaced(500), times: 1 })
      const book = Effect.as(DgenWorkflow.activityTx({ name: "book", execute: Effect.asVoid(increment("book")) }), "")
      yield* failOnce(provider, concurrently(charge, inOrder(storedSleep("pause", 100), book)))
      for (const options of [{}, { from: "charge" }, { from: "book" }, { dryRun: true }]) {
        assert.include(yield* Admin.workflows.retryAll("Flow", options), { retried: 0, refused: 1 })
      }
      for (const options of [{}, { from: "charge" }]) {
        assert.include(yield* Effect.flip(retry(options)) as Effect.Effect<object>, { reason: "committed" })
      }
      assert.strictEqual(yield* Tenant.transact(readCounter("book")), 1)
      yield* Effect.andThen(Admin.workflows.retryAll("Flow", { force: true }), result())
      assert.strictEqual(yield* Tenant.transact(readCounter("book")), 2)
    })
  )

  test(
    "an unknown step and an execution that has not failed are refused, and nothing changes",
    Effect.gen(function*() {
      const { charge } = makeProvider()
      yield* start(2)
      assert.include((yield* Effect.flip(retry({}, Flow, 2))).message, "has the status running")
      yield* startFlow((n) => n === 1 ? charge : awaitSignal("go"))
      yield* Effect.all([result(), untilWaiting("go", 2)])
      const before = yield* detailOf()
      const unknown = yield* Effect.flip(retry({ from: "chrage" }))
      assert.include(unknown.message, `there is no step "chrage"`)
      assert.include(unknown.message, `The closest existing name is "charge"`)
      assert.deepStrictEqual(yield* detailOf(), before)
      assert.include((yield* Effect.flip(retry({ force: true }, Flow, 2))).message, "has the status suspended")
      yield* Effect.all([signal("go", 2), result(2)])
      assert.include((yield* Effect.flip(retry({ force: true }, Flow, 2))).message, "has the status succeeded")
      assert.strictEqual((yield* Effect.flip(retry({}, Flow, 3)))._tag, "NameNotFound")
    })
  )

  test(
    "of two operators at once, one retries the execution and the other is refused",
    Effect.gen(function*() {
      const provider = makeProvider()
      yield* (yield* failOnce(provider, provider.charge)).stop
      const exits = yield* Effect.all([Effect.exit(retry()), Effect.exit(retry())], { concurrency: 2 })
      assert.sameMembers(exits.map(({ _tag }) => _tag), ["Success", "Failure"])
      yield* startFlow(provider.charge)
      assert.deepStrictEqual([yield* result(), provider.log], ["charge", ["charge"]])
    })
  )

  test(
    "signals are kept, whether they came before the step, after it or after the failure",
    Effect.gen(function*() {
      const provider = makeProvider()
      const { charge, log } = provider
      yield* Effect.all([signal("before"), signal("after")])
      yield* failOnce(
        provider,
        inOrder(awaitSignal("before"), step(log, "quote"), awaitSignal("after"), charge, awaitSignal("late"))
      )
      yield* signal("late")
      assert.deepStrictEqual(names(yield* retry({ from: "quote" })), ["quote", "charge"])
      assert.deepStrictEqual(yield* result(), "late")
    })
  )

  for (const from of ["charge", undefined]) {
    test(
      `a step that has timed out runs again with a new timeout, from ${from ?? "the failed step"}`,
      Effect.gen(function*() {
        const provider = makeProvider()
        const work = Effect.suspend(() => provider.isUp ? Effect.sleep(20) : Effect.never)
        const charge = step(provider.log, "charge", work).pipe(
          Effect.timeoutOrElse({ duration: 400, orElse: () => Effect.fail("down") }),
          Activity.retry({ times: 1 })
        )
        yield* failOnce(provider, inOrder(step(provider.log, "reserve"), charge))
        assert.strictEqual((yield* retry({ from })).from, "charge")
        assert.deepStrictEqual([yield* result(), provider.log], ["charge", ["charge"]])
      })
    )
  }

  test(
    "the branches that the failure has cancelled run again, and those that had ended do not",
    Effect.gen(function*() {
      const provider = makeProvider()
      const { charge, log } = provider
      const slow = step(log, "slow", Effect.suspend(() => provider.isUp ? Effect.void : Effect.never))
      yield* failOnce(provider, concurrently(inOrder(step(log, "fast"), charge), slow, storedSleep("nap", 1_500)))
      assert.sameMembers(names(yield* retry()), ["charge", "slow", "nap"])
      assert.deepStrictEqual(yield* result(), "charge,slow,nap")
      assert.sameMembers(log, ["charge", "slow"])
    })
  )

  test(
    "the stored result of a race is discarded with its steps, and an earlier deferred of the execution's own stays",
    Effect.gen(function*() {
      const provider = makeProvider()
      const [Early, Late] = ["early", "late"].map((name) =>
        DurableDeferred.make(name, { success: Schema.String, error: Schema.String })
      )
      const race = DurableDeferred.into(Activity.raceAll("race", [provider.charge]), Late!)
      const body = inOrder(
        DurableDeferred.into(step(provider.log, "first"), Early!),
        Effect.orElseSucceed(race, () => ""),
        DurableDeferred.await(Early!),
        DurableDeferred.await(Late!)
      )
      yield* failOnce(provider, body)
      yield* retry({ from: "charge" })
      assert.deepStrictEqual([yield* result(), provider.log], ["charge", ["charge"]])
    })
  )

  for (const [from, again] of [[undefined, []], ["charge", []], ["order", ["reserve"]]] as const) {
    test(
      `the steps inside an activity are discarded in their order, from ${from ?? "the failed step"}`,
      Effect.gen(function*() {
        const provider = makeProvider()
        const { charge, log } = provider
        const inner = inOrder(step(log, "reserve"), Activity.retry(charge, { schedule: Schedule.spaced(5), times: 1 }))
        yield* failOnce(provider, inOrder(step(log, "first"), step(log, "order", inner as Effect.Effect<string>)))
        yield* retry({ from })
        assert.deepStrictEqual([yield* result(), log], ["order", ["order", ...again, "charge"]])
      })
    )
  }

  test(
    "without a name, a failure that the function may have handled is not taken for the cause",
    Effect.gen(function*() {
      const { charge, log } = makeProvider()
      const handled = inOrder(Effect.orElseSucceed(charge, () => ""), step(log, "invoice"))
      let isFixed = false
      const bodies = [
        Effect.tapError(charge, () => step(log, "notify")),
        inOrder(handled, Effect.fail("rejected")),
        inOrder(handled, Effect.suspend(() => isFixed ? Effect.succeed("fixed") : Effect.die("bug")))
      ]
      yield* startFlow((n) => bodies[n]!)
      yield* Effect.all([result(0), result(1), Effect.exit(result(2))])
      assert.strictEqual((yield* retry({ dryRun: true }, Flow, 0)).from, "charge")
      assert.include(yield* Effect.flip(retry({}, Flow, 1)) as Effect.Effect<object>, { reason: "ambiguous" })
      isFixed = true
      log.length = 0
      assert.deepInclude(yield* retry({}, Flow, 2), { from: undefined, repeated: [] })
      assert.deepStrictEqual([yield* result(2), log], ["fixed", []])
    })
  )

  for (const times of [0, 2]) {
    test(
      `an execution that a step has stopped after ${times} retries continues, and its caller gets the result`,
      Effect.gen(function*() {
        const provider = makeProvider()
        const { charge, log } = provider
        const body = inOrder(undoable(log, "reserve"), times === 0 ? charge : Activity.retry(charge, { times }))
        yield* startProcess(Suspending.toLayer(() => body))
        const caller = yield* Effect.forkChild(result())
        yield* Effect.all([start(), untilStatus("stopped")])
        provider.isUp = true
        log.length = 0
        assert.include(yield* retry({ dryRun: true }), { from: "charge" })
        yield* retry({ from: "charge" })
        assert.deepStrictEqual([yield* Fiber.join(caller), log], ["charge", ["charge"]])
      })
    )
  }

  test(
    "children do not run again, and one that has ended after its parent still reaches it",
    Effect.gen(function*() {
      const provider = makeProvider()
      const { charge, log } = provider
      yield* startProcess(Child.toLayer(({ n }) => inOrder(step(log, `child ${n}`), storedSleep("work", n * 1_200))))
      const first = inOrder(step(log, "quote"), Child.execute({ n: 0 }), charge)
      // The failure spares the second child, because another parent awaits it.
      const Other = define("Other")
      yield* startProcess(Other.toLayer(() => Child.execute({ n: 1 })))
      yield* Effect.andThen(Other.execute({ n: 1 }, { discard: true }), untilStatus("suspended", 1, Other))
      yield* failOnce(provider, concurrently(first, Child.execute({ n: 1 })))
      yield* Child.execute({ n: 1 })
      yield* retry({ from: "quote" })
      assert.deepStrictEqual(yield* result(), "charge,work")
      assert.deepStrictEqual(log.filter((line) => line !== "child 1"), ["quote", "charge"])
      assert.strictEqual((yield* detailOf(1, Child)).steps.items.length, 2)
    })
  )

  test(
    "a parent keeps the failure of a child that it has seen, until both are retried",
    Effect.gen(function*() {
      const provider = makeProvider()
      yield* startProcess(Child.toLayer(() => provider.charge))
      yield* failOnce(provider, Child.execute({ n: 1 }))
      yield* retry({ force: true })
      assert.deepStrictEqual([yield* result(), provider.log], [DOWN, []])
      assert.isTrue((yield* retry({}, Child)).isSeenByParent)
      yield* untilStatus("succeeded", 1, Child)
      assert.deepStrictEqual(yield* result(), DOWN)
      yield* retry()
      assert.deepStrictEqual([yield* result(), provider.log], ["charge", ["charge"]])
    })
  )

  test(
    "a parent that has not yet seen the failure of a child gets the result of its retry",
    Effect.gen(function*() {
      const provider = makeProvider()
      const parent = yield* startFlow(Child.execute({ n: 1 }))
      yield* Effect.all([start(), untilWaiting("Child"), parent.stop])
      yield* startProcess(Child.toLayer(() => provider.charge))
      yield* untilStatus("failed", 1, Child)
      provider.isUp = true
      yield* Effect.all([retry({}, Child), startFlow(Child.execute({ n: 1 }))])
      assert.deepStrictEqual(yield* result(), "charge")
    })
  )

  test(
    "an element of a DurableQueue that has failed is processed again",
    Effect.gen(function*() {
      const provider = makeProvider()
      const Charges = DurableQueue.make({
        name: "charges",
        payload: { n: Schema.Int },
        success: Schema.String,
        error: Schema.String,
        idempotencyKey: ({ n }) => String(n)
      })
      yield* startProcess(
        Layer.mergeAll(
          Flow.toLayer(() => DurableQueue.process(Charges, { n: 1 })),
          DurableQueue.worker(Charges, () => Effect.as(provider.call, "paid"))
        ).pipe(Layer.provide(PersistedQueue.layer), Layer.provide(DgenPersistence.layerPersistedQueue))
      )
      assert.deepStrictEqual(yield* result(), DOWN)
      yield* Effect.sleep(100)
      provider.isUp = true
      yield* retry()
      assert.deepStrictEqual(yield* result(), "paid")
    })
  )

  test(
    "a retry whose commit is not acknowledged happens once",
    Effect.gen(function*() {
      const { charge, log } = makeProvider()
      yield* Effect.all([startFlow(charge), result()])
      let isArmed = false
      const lost = new BackendError.BackendError({ reason: new BackendError.CommitUnknown({ message: "lost" }) })
      const backend = yield* aroundCommits((commit) =>
        !isArmed ? commit : Effect.andThen((isArmed = false, commit), Effect.andThen(whenFailed, Effect.fail(lost)))
      )
      const whenFailed = Effect.provideContext(
        Effect.orDie(result()),
        yield* Effect.context<WorkflowEngine.WorkflowEngine>()
      )
      const { path } = yield* CurrentTenant
      const operator = Effect.andThen(Effect.sync(() => isArmed = true), retry())
      const layer = Layer.provide(
        Tenant.layer(path),
        Layer.succeed(Backend.Backend, { ...backend, commitCanBeUnknown: true })
      )
      assert.strictEqual((yield* Effect.provide(operator, Layer.fresh(layer))).from, "charge")
      assert.deepStrictEqual([yield* result(), log], [DOWN, ["charge", "charge"]])
    })
  )

  test.nightly(
    "retryAll retries each failed execution of a time range once, although it fails again, and reports the refused",
    Effect.gen(function*() {
      const { charge, log } = makeProvider()
      const book = Effect.as(DgenWorkflow.activityTx({ name: "book", execute: Effect.void }), "")
      yield* startFlow((n) =>
        n === 1 ? inOrder(undoable([], "reserve"), charge) : n === 2 ? book : inOrder(book, charge)
      )
      const tick = Effect.andThen(Effect.sleep(5), Effect.tap(Clock.currentTimeMillis, Effect.sleep(5)))
      const [, startedAfter] = yield* Effect.all([result(0), tick])
      const all = Effect.forEach(Array.from({ length: 120 }, (_, n) => n + 1), (n) => result(n), { concurrency: 20 })
      const [, startedBefore] = yield* Effect.all([all, tick, result(121)])
      const range = { startedAfter, startedBefore }
      log.length = 0
      const dryRun = yield* Admin.workflows.retryAll("Flow", { ...range, from: "book", dryRun: true, force: true })
      assert.deepStrictEqual([dryRun.retried, dryRun.refused, log], [118, 1, []])
      assert.deepInclude(dryRun.repeated[0], { name: "book", isTransaction: true })
      const { refusals, refused, retried } = yield* Admin.workflows.retryAll("Flow", range)
      assert.deepStrictEqual([retried, refused, refusals[0]!.id], [118, 1, yield* Flow.executionId({ n: 1 })])
      assert.include(refusals[0]!.message, "compensations")
      yield* all
      assert.strictEqual(log.length, 118)
      const invalid = yield* Effect.flip(Admin.workflows.retryAll("Flow", { startedAfter: undefined as never }))
      assert.deepInclude(invalid, { option: "startedAfter" })
      assert.include((yield* Effect.flip(Admin.workflows.retryAll("Flwo"))).message, `name is "Flow"`)
    })
  )

  test(
    "an execution that is retried does not expire with its earlier end",
    Effect.gen(function*() {
      const provider = makeProvider()
      yield* Effect.all([startFlow(inOrder(provider.charge, awaitSignal("go")), { retention: 1_000 }), result()])
      provider.isUp = true
      yield* Effect.all([retry(), untilWaiting("go"), Effect.sleep(2_500), signal("go")])
      assert.deepStrictEqual([yield* result(), provider.log], ["go", ["charge", "charge"]])
    })
  )

  test(
    "a step that has died is repeated, whether or not the workflow captures defects",
    Effect.gen(function*() {
      const { call, log } = makeProvider()
      const charge = step(log, "charge", Effect.catch(call, () => Effect.die(new Error("bug"))))
      const body = inOrder(step(log, "reserve"), Effect.onError(charge, () => Effect.orDie(step([], "notify"))))
      yield* startProcess(
        Layer.merge(Flow.toLayer(() => body), Child.annotate(Workflow.CaptureDefects, false).toLayer(() => body))
      )
      for (const [workflow, from] of [[Flow, undefined], [Child, "charge"]] as const) {
        const run = Effect.exit(workflow.execute({ n: 1 }))
        const [, plan] = yield* Effect.all([run, retry({ from, accept: ["notify"] }, workflow), run])
        assert.deepStrictEqual([plan.from, names(plan)], ["charge", ["charge", "notify"]])
        assert.deepStrictEqual(log.splice(0), ["reserve", "charge", "charge"])
      }
    })
  )

  test.nightly(
    "a history too long for one transaction is discarded by the next run, even if that run is lost",
    Effect.gen(function*() {
      const provider = makeProvider()
      const { charge, log } = provider
      const many = concurrently(...Array.from({ length: 600 }, (_, index) => step(log, `step ${index}`)))
      const body = inOrder(step(log, "first"), step(log, "second"), many, charge)
      yield* (yield* failOnce(provider, body)).stop
      const rows = yield* countRows
      const backend = yield* aroundCommits((commit, writes) =>
        Effect.tap(commit, () => Effect.sync(() => writes > 200 && (lost.store.isDown = true)))
      )
      const process = startProcess(Flow.toLayer(() => body), { leaseTimeout: "1 second" })
      const lost: Effect.Success<typeof process> = yield* Effect.provideService(process, Backend.Backend, backend)
      assert.strictEqual((yield* retry({ from: "second" })).repeated.length, 602)
      yield* untilTrue(() => lost.store.isDown)
      assert.approximately(rows - (yield* countRows), 256, 10)
      yield* startFlow(body)
      assert.deepStrictEqual(yield* result(), "charge")
      assert.deepStrictEqual([log.length, new Set(log).size, log.includes("first")], [602, 602, false])
    })
  )
})
