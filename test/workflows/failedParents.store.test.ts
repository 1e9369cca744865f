/** Tests what the failure of a parent does to its children. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Layer } from "effect"
import { Admin, Backend, type DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import type { RetryOptions } from "../../src/internal/tools/admin/workflows/retry.ts"
import { until, untilTrue } from "../support/until.ts"
import { aroundCommits, awaitGate, awaitSignal, Child, concurrently, detailOf, Flow, inOrder } from "./observe.ts"
import { refuse, signal, start, undoable, untilStatus, untilWaiting, withAndWithoutCache } from "./observe.ts"
import { type Body, define, openGate, startProcess, step, UNCACHED, workflowSuite } from "./support.ts"

const child = (n = 1) => Child.execute({ n })
const discarded = (n = 1) => Child.execute({ n }, { discard: true })
const failAtGate = inOrder(awaitGate, Effect.fail("declined"))
const compensateWith = (body: Body) => Flow.withCompensation(Effect.succeed(""), () => Effect.ignore(body))

/** Whether an interrupt has been requested for a child. */
const isInterrupted = (n = 1) =>
  Effect.map(detailOf(n, Child), ({ isInterrupting, status }) => isInterrupting || status === "interrupted")

/** Runs parents whose children wait for their gates. */
const startFamily = (body: Body | ((n: number) => Body), options?: DgenWorkflow.LayerOptions, workflow = Flow) =>
  startProcess(
    Layer.merge(
      workflow.toLayer(({ n }) => Effect.isEffect(body) ? body as Body : body(n)),
      Child.toLayer(() => awaitGate)
    ),
    options
  )

const retry = (options?: RetryOptions) =>
  Effect.flatMap(start(), (id) => Tenant.transact(Admin.workflows.retry("Flow", id, options)))

workflowSuite("parents that fail", (test) => {
  withAndWithoutCache(
    test,
    "an order whose parcel fails interrupts its other parcel before the refund",
    (options) =>
      Effect.gen(function*() {
        const log: Array<string> = []
        const id = yield* Child.executionId({ n: 2 })
        const read = Effect.provideService(
          Tenant.transact(Admin.workflows.get("Child", id)),
          Tenant.Tenant,
          yield* Tenant.Tenant
        )
        const check = Effect.map(read, (row) => log.push(`${row.isInterrupting || row.status === "interrupted"}`))
        const refund = step(log, "refund", Effect.orDie(check))
        const order = inOrder(step(log, "charge"), compensateWith(refund), concurrently(child(1), child(2)))
        const parcel = (n: number) => n === 1 ? failAtGate : inOrder(awaitGate, step(log, "ship"))
        yield* startProcess(Layer.merge(Flow.toLayer(() => order), Child.toLayer(({ n }) => parcel(n))), options)
        yield* Effect.all([start(), untilWaiting("Child"), openGate(Child, 1), untilStatus("failed")])
        yield* Effect.andThen(openGate(Child, 2), Effect.exit(child(2)))
        assert.deepStrictEqual(log, ["charge", "refund", "true"])
      })
  )

  const failures: Record<string, Body> = {
    "dies": inOrder(discarded(), Effect.die("bug")),
    "times out on its child": Effect.mapError(Effect.timeout(child(), 2_000), () => "late"),
    "fails after its child has lost a race": inOrder(
      Effect.race(child(), step([], "fast", Effect.sleep(100))),
      Effect.fail("no")
    ),
    "fails while the start of its child is being recorded": concurrently(
      child(),
      inOrder(discarded(2), Effect.fail("no"))
    ),
    "fails after an activity has started its child": inOrder(step([], "start", discarded()), Effect.fail("no")),
    "fails while an activity awaits its child": concurrently(
      step([], "await", child()),
      Effect.delay(Effect.fail("no"), 2_000)
    )
  }
  for (const [failure, body] of Object.entries(failures)) {
    test(
      `a parent that ${failure} interrupts the child`,
      Effect.gen(function*() {
        yield* Effect.all([startFamily(body, UNCACHED), start(), untilStatus("failed")])
        assert.isTrue(yield* isInterrupted())
      })
    )
  }

  const stopping = Flow.annotate(Workflow.SuspendOnFailure, true)
  const detached = Child.execute({ n: 1 }, { discard: true, detached: true })
  const failed = Effect.fail("no")
  const spared = [
    ["a detached child", inOrder(detached, failed), "failed", Flow],
    ["a compensation's child", inOrder(compensateWith(discarded()), failed), "failed", Flow],
    [
      "the child of an activity's own compensation",
      step([], "pay", inOrder(compensateWith(discarded()), failed) as Effect.Effect<string>),
      "failed",
      Flow
    ],
    [
      "the discarded child of a parent that catches its error",
      Effect.orElseSucceed(inOrder(discarded(), concurrently(child(), Effect.delay(failed, 100))), () => ""),
      "succeeded",
      Flow
    ],
    ["the child of a parent whose value cannot be stored", Effect.as(discarded(), 7 as never), "stopped", Flow],
    [
      "the child of a parent whose finalizer dies",
      Effect.andThen(Workflow.addFinalizer(() => Effect.die("bug")), discarded()),
      "stopped",
      Flow
    ],
    ["the child of a parent that SuspendOnFailure stops", inOrder(discarded(), failed), "stopped", stopping]
  ] as const
  for (const [name, body, status, workflow] of spared) {
    test(
      `${name} is not interrupted, and continues`,
      Effect.gen(function*() {
        yield* Effect.all([startFamily(body, UNCACHED, workflow), start(), untilStatus(status), openGate(Child, 1)])
        assert.strictEqual(yield* child(), "open")
      })
    )
  }

  test(
    "the failure of a parent reaches a grandchild",
    Effect.gen(function*() {
      const Middle = define("Middle")
      yield* startProcess(Middle.toLayer(() => child()))
      yield* startFamily(concurrently(Middle.execute({ n: 1 }), failAtGate))
      yield* Effect.all([start(), untilWaiting("Middle"), untilStatus("suspended", 1, Middle), openGate(Flow, 1)])
      yield* untilStatus("interrupted", 1, Child)
    })
  )

  test.slow(
    "the failure of a parent reaches more children than one transaction handles",
    Effect.gen(function*() {
      const children = Array.from({ length: 300 }, (_, n) => discarded(n))
      yield* startProcess(Flow.toLayer(() => inOrder(concurrently(...children), failed)))
      yield* Effect.andThen(start(), untilStatus("failed"))
      assert.notInclude(yield* Effect.forEach(children, (_, n) => isInterrupted(n)), false)
    })
  )

  test.slow(
    "after a crash at any commit, a parent that fails interrupts its child, and not the child of its compensation",
    Effect.gen(function*() {
      let commitsLeft = Infinity
      const backend = yield* aroundCommits((commit) => --commitsLeft < 0 ? refuse : commit)
      for (let n = 1, hasCrashed = true; hasCrashed; n++) {
        const arm = Effect.sync(() => commitsLeft = n - 1)
        const order = (work: Effect.Effect<unknown>) =>
          Flow.toLayer(() =>
            inOrder(compensateWith(child(-n)), discarded(n), step([], "work", Effect.andThen(work, failed)))
          )
        const options = { ...UNCACHED, leaseTimeout: "1 second", shutdownGrace: 0 } as const
        commitsLeft = Infinity
        const first = yield* Effect.provideService(startProcess(order(arm), options), Backend.Backend, backend)
        const id = yield* start(n)
        yield* until(detailOf(n), ({ status }) => commitsLeft < 0 || status === "suspended")
        hasCrashed = commitsLeft < 0
        yield* first.stop
        const second = yield* startProcess(order(Effect.void), options)
        yield* Effect.all([untilWaiting("Child", n), Flow.resume(id), untilWaiting("Child", n), second.stop])
        assert.deepStrictEqual([yield* isInterrupted(n), yield* isInterrupted(-n)], [true, false], `commit ${n}`)
      }
    })
  )

  withAndWithoutCache(
    test,
    "a shared child continues until its second parent fails, even if the first is still compensating",
    (options) =>
      Effect.gen(function*() {
        yield* startFamily(inOrder(compensateWith(awaitSignal("refunded")), concurrently(child(), failAtGate)), options)
        yield* Effect.forEach([1, 2], (n) => Effect.andThen(start(n), untilWaiting("Child", n)))
        yield* Effect.andThen(openGate(Flow, 1), untilWaiting("refunded", 1))
        assert.isFalse(yield* isInterrupted())
        yield* Effect.andThen(openGate(Flow, 2), untilWaiting("refunded", 2))
        assert.isTrue(yield* isInterrupted())
      })
  )

  test(
    "parents that fail at the same time interrupt their shared child",
    Effect.gen(function*() {
      const [log, proceed] = [[] as Array<string>, Latch.makeUnsafe()]
      yield* startFamily(inOrder(discarded(), step(log, "work", Effect.andThen(proceed.await, failed))))
      yield* Effect.all([Effect.forEach([1, 2, 3], (n) => start(n)), untilTrue(() => log.length === 3), proceed.open])
      yield* Effect.forEach([1, 2, 3], (n) => untilStatus("failed", n))
      assert.isTrue(yield* isInterrupted())
    })
  )

  test(
    "a parent that fails spares a child that the compensation of another parent awaits",
    Effect.gen(function*() {
      yield* startFamily((n) => inOrder(n === 1 ? compensateWith(child()) : discarded(), awaitSignal("go"), failed))
      yield* Effect.all([start(1), untilWaiting("go"), Flow.interrupt(yield* start(1)), untilWaiting("Child")])
      yield* Effect.all([start(2), signal("go", 2), untilStatus("failed", 2)])
      assert.isFalse(yield* isInterrupted())
    })
  )

  test(
    "an activity that the child has begun ends and is compensated before the parent compensates",
    Effect.gen(function*() {
      const [log, proceed] = [[] as Array<string>, Latch.makeUnsafe()]
      yield* startProcess(Layer.merge(
        Flow.toLayer(() => inOrder(undoable(log, "pay"), concurrently(child(), failAtGate))),
        Child.toLayer(() => undoable(log, "ship", proceed.await))
      ))
      yield* Effect.all([start(), untilTrue(() => log.includes("ship")), openGate(Flow, 1)])
      yield* until(detailOf(1, Child), ({ isInterrupting }) => isInterrupting)
      yield* Effect.all([untilStatus("suspended"), proceed.open, untilStatus("failed")])
      assert.deepStrictEqual(log, ["pay", "ship", "undo ship", "undo pay"])
    })
  )

  for (const hasEnded of [true, false]) {
    test(
      `a retry is refused if it would keep an earlier child that ${hasEnded ? "was" : "is being"} interrupted`,
      Effect.gen(function*() {
        const body = inOrder(discarded(), step([], "reserve"), step([], "charge", failed))
        yield* hasEnded ? startFamily(body) : startProcess(Flow.toLayer(() => body))
        yield* Effect.andThen(start(), untilStatus("failed"))
        if (hasEnded) yield* untilStatus("interrupted", 1, Child)
        const refusal = yield* Effect.flip(retry())
        assert.strictEqual(refusal._tag, "OperationRefused")
        const { refusals } = yield* Admin.workflows.retryAll("Flow")
        const id = yield* Child.executionId({ n: 1 })
        for (const text of [refusal.message, refusals[0]!.message, ...(yield* retry({ dryRun: true })).needsForce]) {
          assert.match(text, RegExp(`interrupted.*"Child".*"${id}".*remove the execution and start it again`))
          assert.include(text, "Remove those children too")
        }
        assert.strictEqual((yield* detailOf()).status, "failed")
      })
    )
  }

  test(
    "a retry keeps a shared child that the failure has spared, and the parent then counts as its parent again",
    Effect.gen(function*() {
      const log: Array<string> = []
      const charge = step(log, "charge", Effect.suspend(() => log.length === 1 ? failed : Effect.void))
      yield* startFamily((n) => inOrder(discarded(), n === 1 ? inOrder(charge, child()) : failAtGate))
      yield* Effect.all([start(2), untilWaiting("gate", 2), start(1), untilStatus("failed"), retry()])
      yield* Effect.all([untilWaiting("Child"), openGate(Flow, 2), untilStatus("failed", 2), openGate(Child, 1)])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "open")
    })
  )

  test(
    "neither resume nor a retry continues after an uncaptured defect that has interrupted a child",
    Effect.gen(function*() {
      const log: Array<string> = []
      const charge = step(log, "charge", Effect.suspend(() => log.length === 1 ? Effect.die("bug") : Effect.void))
      yield* startFamily(inOrder(discarded(), charge), {}, Flow.annotate(Workflow.CaptureDefects, false))
      yield* Effect.andThen(start(), untilStatus("failed"))
      assert.include((yield* Effect.flip(retry())).message, "interrupted")
      yield* Flow.resume(yield* start())
      assert.isTrue(Exit.hasDies(yield* Effect.exit(Flow.execute({ n: 1 }))))
      assert.deepStrictEqual(log, ["charge"])
    })
  )
})
