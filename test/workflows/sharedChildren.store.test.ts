/** Tests which executions the failure or the interrupt of a parent reaches, if others have started or joined them. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Layer, Option } from "effect"
import { Admin, Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import type { ExecutionStatus } from "../../src/internal/tools/admin/workflows/list.ts"
import { captureLogs } from "../server/support.ts"
import { until, untilTrue } from "../support/until.ts"
import { aroundCommits, awaitGate, awaitSignal, Child, concurrently, detailOf, Flow, inOrder } from "./observe.ts"
import { refuse, signal, start, untilStatus, untilWaiting, withAndWithoutCache } from "./observe.ts"
import { type Body, define, openGate, startProcess, step, UNCACHED, workflowSuite } from "./support.ts"

/** The workflow that shares the child with `Flow`. */
const Other = define("Other")

const child = (n = 1) => Child.execute({ n })
const discarded = (n = 1) => Child.execute({ n }, { discard: true })
const detached = Child.execute({ n: 1 }, { discard: true, detached: true })
const failed = Effect.fail("no")
const compensateWith = (body: Body) => Flow.withCompensation(Effect.succeed(""), () => Effect.ignore(body))

const isInterrupted = (n = 1) =>
  Effect.map(detailOf(n, Child), ({ isInterrupting, status }) => isInterrupting || status === "interrupted")

/** Runs the children, which wait for their gates, and parents that await the first one until their own gates fail them. */
const startFamily = startProcess(Layer.merge(
  Flow.toLayer(() => concurrently(child(), inOrder(awaitGate, failed))),
  Child.toLayer(() => awaitGate)
))

const join = Effect.andThen(start(), untilWaiting("Child"))
const fail = Effect.andThen(openGate(Flow, 1), untilStatus("failed"))

const cancel = (unsafe = false) =>
  Effect.andThen(
    Effect.flatMap(start(), (id) => Tenant.transact(DgenWorkflow.interruptTx(Flow, id, { unsafe }))),
    untilStatus("interrupted")
  )

const startOther = (body: Body, options?: DgenWorkflow.LayerOptions, workflow = Other) =>
  Effect.tap(startProcess(workflow.toLayer(() => body), options), Other.execute({ n: 1 }, { discard: true }))

const untilOtherIs = (status: ExecutionStatus) => untilStatus(status, 1, Other)

const untilOtherIsGone = until(Effect.flatMap(Other.executionId({ n: 1 }), (id) => Other.poll(id)), Option.isNone)

/** Runs `Other` to its end, and lets it expire. */
const runOther = Effect.fnUntraced(function*(body: Body) {
  const process = yield* startProcess(Other.toLayer(() => body), { retention: "1 second" })
  yield* Effect.all([Effect.exit(Other.execute({ n: 1 })), untilOtherIsGone, process.stop])
})

const removeOther = Effect.flatMap(
  Other.executionId({ n: 1 }),
  (id) => Tenant.transact(Admin.workflows.remove("Other", id, { force: true }))
)

workflowSuite("children that others share", (test) => {
  const starts = {
    "a request": discarded(),
    startTx: Tenant.transact(DgenWorkflow.startTx(Child, { n: 1 })),
    "a detached start of a parent that fails": runOther(inOrder(detached, failed)),
    "a detached start in an activity": runOther(inOrder(step([], "start", detached), failed)),
    "a parent that has succeeded and expired": runOther(discarded()),
    "an activity of a parent that has succeeded and expired": runOther(step([], "start", discarded())),
    "a parent that has timed out, succeeded and expired": runOther(
      inOrder(discarded(), Effect.as(Effect.timeoutOption(child(), 100), ""))
    ),
    "a compensation of a parent that has expired": runOther(inOrder(compensateWith(discarded()), failed)),
    "a parent that has succeeded and was removed": Effect.all([
      startOther(discarded()),
      untilOtherIs("succeeded"),
      removeOther
    ])
  }
  for (const [starter, begin] of Object.entries(starts)) {
    test(
      `a parent that fails spares an execution that was started by ${starter}`,
      Effect.gen(function*() {
        yield* Effect.all([startFamily, begin, join, fail, openGate(Child, 1)])
        assert.strictEqual(yield* child(), "open")
      })
    )

    for (const unsafe of [false, true]) {
      test.slow(
        `${unsafe ? "an unsafe" : "a safe"} interrupt spares an execution that was started by ${starter}`,
        Effect.gen(function*() {
          yield* Effect.all([startFamily, begin, join, cancel(unsafe), openGate(Child, 1)])
          assert.strictEqual(yield* child(), "open")
        })
      )
    }

    const isSpared = starter.startsWith("a compensation")
    test(
      `a parent that fails ${isSpared ? "spares" : "interrupts"} its own child if that was joined by ${starter}`,
      Effect.gen(function*() {
        yield* Effect.all([startFamily, join, begin, fail])
        assert.strictEqual(yield* isInterrupted(), !isSpared)
      })
    )
  }

  test(
    "a parent that fails spares an execution that a waiting request has started",
    Effect.gen(function*() {
      const request = yield* Effect.andThen(startFamily, Effect.forkChild(child()))
      yield* until(Effect.option(detailOf(1, Child)), Option.isSome)
      yield* Effect.all([join, fail, openGate(Child, 1)])
      assert.strictEqual(yield* Fiber.join(request), "open")
    })
  )

  test(
    "a request that only awaits a child does not protect it, and receives the interruption",
    Effect.gen(function*() {
      const request = yield* Effect.andThen(Effect.all([startFamily, join]), Effect.forkChild(child()))
      yield* Effect.all([Effect.sleep(100), fail, untilStatus("interrupted", 1, Child)])
      assert.isTrue(Exit.isFailure(yield* Fiber.await(request)))
    })
  )

  const bystanders = {
    "has failed and expired": runOther(inOrder(discarded(), failed)),
    "was removed before its end": Effect.all([startOther(child()), untilOtherIs("suspended"), removeOther]),
    "awaits the child in its compensation": Effect.all([
      startOther(inOrder(compensateWith(child()), discarded(), failed)),
      untilOtherIs("suspended")
    ])
  }
  for (const [history, run] of Object.entries(bystanders)) {
    test(
      `an earlier parent that ${history} does not protect a child`,
      Effect.gen(function*() {
        yield* Effect.all([startFamily, join, run, fail])
        assert.isTrue(yield* isInterrupted())
      })
    )
  }

  test(
    "a new execution with the id of a parent that has succeeded spares that parent's child",
    Effect.gen(function*() {
      yield* Effect.all([startFamily, runOther(discarded()), runOther(inOrder(discarded(), failed))])
      assert.isFalse(yield* isInterrupted())
    })
  )

  test(
    "a new child with the id of a protected one is not protected",
    Effect.gen(function*() {
      yield* Effect.all([startFamily, runOther(discarded()), openGate(Child, 1), child()])
      yield* Effect.all([Tenant.transact(DgenWorkflow.removeTx(Child, "1")), join, fail])
      assert.isTrue(yield* isInterrupted())
    })
  )

  test(
    "a parent that succeeds does not protect a new execution with the id of its removed child",
    Effect.gen(function*() {
      yield* startOther(inOrder(Effect.orElseSucceed(child(), () => ""), awaitGate))
      const failing = yield* startProcess(Child.toLayer(() => failed))
      yield* until(detailOf(1, Other), ({ waits }) => waits.some(({ name }) => name === "gate"))
      yield* Effect.all([failing.stop, Tenant.transact(DgenWorkflow.removeTx(Child, "1")), startFamily, join])
      yield* Effect.all([openGate(Other, 1), untilOtherIs("succeeded"), fail])
      assert.isTrue(yield* isInterrupted())
    })
  )

  test(
    "a parent that has succeeded protects a failed child that an operator retries",
    Effect.gen(function*() {
      const failing = yield* startProcess(Child.toLayer(() => step([], "send", failed)))
      yield* Effect.all([runOther(Effect.orElseSucceed(child(), () => "")), failing.stop])
      yield* Tenant.transact(Admin.workflows.retry("Child", yield* Child.executionId({ n: 1 })))
      yield* Effect.all([
        startProcess(Flow.toLayer(() => inOrder(discarded(), failed))),
        start(),
        untilStatus("failed")
      ])
      assert.isFalse(yield* isInterrupted())
    })
  )

  test(
    "a parent whose interrupt has come too late for its success protects its child",
    Effect.gen(function*() {
      const finalizer = Workflow.addFinalizer(() => Effect.ignore(awaitGate))
      yield* Effect.all([startFamily, startOther(Effect.andThen(finalizer, discarded())), untilOtherIs("suspended")])
      yield* Effect.all([Other.interrupt(yield* Other.executionId({ n: 1 })), join, fail])
      yield* Effect.andThen(openGate(Other, 1), untilOtherIs("succeeded"))
      assert.isFalse(yield* isInterrupted())
    })
  )

  test(
    "parents that are interrupted in one commit interrupt their shared child",
    Effect.gen(function*() {
      yield* Effect.all([startFamily, join, start(2), untilWaiting("Child", 2)])
      const ids = yield* Effect.all([start(1), start(2)])
      yield* Tenant.transact(Effect.forEach(ids, (id) => DgenWorkflow.interruptTx(Flow, id)))
      yield* untilStatus("interrupted", 1, Child)
    })
  )

  const repairs = {
    resume: (id: string) => Other.resume(id),
    "a retry": (id: string) => Tenant.transact(Admin.workflows.retry("Other", id))
  }
  for (const [name, repair] of Object.entries(repairs)) {
    test(
      `a parent that succeeds after ${name} protects the child that its activity has started`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const charge = step(log, "charge", Effect.suspend(() => log.length === 1 ? Effect.die("bug") : Effect.void))
        const body = inOrder(step([], "start", discarded()), awaitGate, charge)
        yield* Effect.all([startFamily, startOther(body, {}, Other.annotate(Workflow.CaptureDefects, false))])
        yield* Effect.all([untilOtherIs("suspended"), join, openGate(Other, 1)])
        yield* Effect.all([untilOtherIs("failed"), repair(yield* Other.executionId({ n: 1 }))])
        yield* Effect.all([untilOtherIs("succeeded"), fail])
        assert.isFalse(yield* isInterrupted())
      })
    )
  }

  test(
    "a cancellation does not pass through a child that has finished, even to a grandchild that it awaits",
    Effect.gen(function*() {
      yield* startProcess(Layer.mergeAll(
        Flow.toLayer(() => inOrder(Other.execute({ n: 1 }), child())),
        Other.toLayer(() => inOrder(discarded(1), discarded(2))),
        Child.toLayer(() => awaitGate)
      ))
      yield* Effect.all([join, cancel()])
      assert.deepStrictEqual([yield* isInterrupted(1), yield* isInterrupted(2)], [false, false])
    })
  )

  test.nightly(
    "a parent that succeeds protects more children than one transaction handles",
    Effect.gen(function*() {
      const children = Array.from({ length: 600 }, (_, n) => discarded(n))
      yield* runOther(Effect.as(concurrently(...children), ""))
      yield* startProcess(Flow.toLayer(() => inOrder(concurrently(...children), failed)))
      yield* Effect.andThen(start(), untilStatus("failed"))
      assert.notInclude(yield* Effect.forEach(children, (_, n) => isInterrupted(n)), true)
    })
  )

  for (const isSuccessHeld of [true, false]) {
    test(
      `a child is spared if another parent ${isSuccessHeld ? "fails during a success" : "succeeds during a failure"}`,
      Effect.gen(function*() {
        // Each round holds a later commit of one parent, between its reads and its writes, while the other parent ends.
        for (let n = 1, wasHeld = true; wasHeld; n++) {
          const proceed = Latch.makeUnsafe()
          let commitsLeft = Infinity
          const backend = yield* aroundCommits((commit) => --commitsLeft === 0 ? proceed.whenOpen(commit) : commit)
          const [held, rival] = isSuccessHeld ? [Other, Flow] : [Flow, Other]
          const worker = (parent: typeof Flow) =>
            startProcess(
              parent.toLayer(() => inOrder(discarded(n), awaitGate, parent === Flow ? failed : Effect.succeed("")))
            )
          const processes = [yield* Effect.provideService(worker(held), Backend.Backend, backend), yield* worker(rival)]
          for (const parent of [Other, Flow]) {
            yield* Effect.andThen(parent.execute({ n }, { discard: true }), untilStatus("suspended", n, parent))
          }
          commitsLeft = n
          yield* openGate(held, n)
          yield* until(detailOf(n, held), ({ status }) => commitsLeft <= 0 || ["succeeded", "failed"].includes(status))
          wasHeld = commitsLeft <= 0
          yield* Effect.all([openGate(rival, n), Effect.exit(rival.execute({ n })), proceed.open])
          yield* Effect.all([Effect.exit(held.execute({ n })), ...processes.map(({ stop }) => stop)])
          assert.isFalse(yield* isInterrupted(n), `commit ${n}`)
        }
      })
    )
  }
})

const warningsOf = ({ lines }: ReturnType<typeof captureLogs>) => lines.filter((line) => line.includes("detached"))

/** Runs `body` until it has failed, across a wait in a compensation, and returns the warnings that name `detached`. */
const runFailure = Effect.fnUntraced(function*(body: Body, options?: DgenWorkflow.LayerOptions) {
  const logs = captureLogs()
  const layer = Flow.toLayer(() => inOrder(compensateWith(awaitSignal("refunded")), body))
  const process = yield* Effect.provide(
    startProcess(Layer.merge(layer, Child.toLayer(() => awaitGate)), options),
    logs.layer
  )
  yield* Effect.all([start(), untilWaiting("refunded"), signal("refunded"), untilStatus("failed"), process.stop])
  return warningsOf(logs)
})

workflowSuite("the warning about discarded children", (test) => {
  withAndWithoutCache(
    test,
    "a failure that interrupts discarded children logs one warning, which names detached",
    (options) =>
      Effect.gen(function*() {
        const refunds = inOrder(discarded(1), step([], "start", discarded(2)))
        const warnings = yield* runFailure(Effect.tapError(failed, () => refunds), options)
        assert.lengthOf(warnings, 1)
        assert.match(warnings[0]!, /^Warn.*"Flow".*2 children.*"Child".*detached: true/i)
        assert.deepStrictEqual([yield* isInterrupted(1), yield* isInterrupted(2)], [true, true])
      })
  )

  const impatient = (body: Body) => Effect.as(Effect.timeoutOption(body, 2_000), "")
  const quiet = {
    "is detached": detached,
    "was awaited": impatient(child()),
    "was awaited after its start": inOrder(discarded(), impatient(child())),
    "was awaited by an activity": inOrder(discarded(), step([], "wait", Effect.timeoutOption(child(), 2_000))),
    "was awaited by an activity that was cancelled": impatient(step([], "wait", child())),
    "is awaited by a compensation": inOrder(compensateWith(Effect.as(Effect.exit(child()), "")), discarded()),
    "was started by a compensation": compensateWith(discarded()),
    "the failure spares": inOrder(detached, discarded()),
    "has finished": inOrder(discarded(), Effect.as(Effect.andThen(openGate(Child, 1), Effect.sleep(2_000)), ""))
  }
  for (const [name, body] of Object.entries(quiet)) {
    test(
      `a child that ${name} causes no warning`,
      Effect.map(runFailure(inOrder(body, failed), UNCACHED), (warnings) => assert.deepStrictEqual(warnings, []))
    )
  }

  test(
    "a cancellation causes no warning",
    Effect.gen(function*() {
      const logs = captureLogs()
      const process = yield* Effect.provide(
        startProcess(Flow.toLayer(() => inOrder(discarded(), awaitGate))),
        logs.layer
      )
      yield* Effect.all([start(), untilWaiting("gate"), cancel(), process.stop])
      assert.deepStrictEqual([yield* isInterrupted(), warningsOf(logs)], [true, []])
    })
  )

  test(
    "a forced retry that fails again does not repeat the warning",
    Effect.gen(function*() {
      const [log, logs] = [[] as Array<string>, captureLogs()]
      const worker = startProcess(Flow.toLayer(() => inOrder(discarded(), step(log, "charge", failed))))
      const process = yield* Effect.provide(worker, logs.layer)
      const id = yield* Effect.tap(start(), untilStatus("failed"))
      yield* Tenant.transact(Admin.workflows.retry("Flow", id, { force: true }))
      yield* Effect.all([untilTrue(() => log.length === 2), untilStatus("failed"), process.stop])
      assert.lengthOf(warningsOf(logs), 1)
    })
  )

  test.slow(
    "after a crash at any commit, the warning is logged once",
    Effect.gen(function*() {
      let commitsLeft = Infinity
      const backend = yield* aroundCommits((commit) => --commitsLeft < 0 ? refuse : commit)
      for (let n = 1, hasCrashed = true; hasCrashed; n++) {
        const logs = captureLogs()
        const order = Flow.toLayer(() => inOrder(compensateWith(step([], "undo")), discarded(n), failed))
        const worker = Effect.provide(startProcess(order, { leaseTimeout: "1 second", shutdownGrace: 0 }), logs.layer)
        commitsLeft = Infinity
        const first = yield* Effect.provideService(worker, Backend.Backend, backend)
        commitsLeft = n
        yield* Effect.andThen(start(n), until(detailOf(n), ({ status }) => commitsLeft < 0 || status === "failed"))
        hasCrashed = commitsLeft < 0
        const second = yield* Effect.andThen(first.stop, worker)
        yield* Effect.andThen(untilStatus("failed", n), second.stop)
        assert.lengthOf(warningsOf(logs), 1, `commit ${n}`)
      }
    })
  )
})
