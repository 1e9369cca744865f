/** Tests interrupts that meet failures, finalizers, children and deployments, and stopped executions. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Layer, Redacted, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import type { ExecutionRow } from "../../src/internal/tools/admin/workflows/list.ts"
import { repeatable } from "../../src/internal/workflows/replay/fiberStates.ts"
import { Account, makeBank, Overdrawn } from "../server/extensions/transactional/bank.ts"
import { until, untilTrue } from "../support/until.ts"
import { undoable } from "./observe.ts"
import { define, Gate, openGate, startProcess, step, UNCACHED, untilResult, workflowSuite } from "./support.ts"

const Flow = define("Flow")
const Child = define("Child")

const start = Flow.execute({ n: 1 }, { discard: true })

const interrupt = (id: string, unsafe = false) => Tenant.transact(Admin.workflows.interrupt("Flow", id, { unsafe }))

const untilStatus = (id: string, status: ExecutionRow["status"]) =>
  until(Tenant.transact(Admin.workflows.get("Flow", id)), (detail) => detail.status === status)

workflowSuite("interrupts", (test) => {
  test(
    "an interrupt during the last activity lets it end, and compensates it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      const last = undoable(log, "pay", proceed.await)
      yield* startProcess(Flow.toLayer(() => Effect.andThen(undoable(log, "reserve"), last)))
      const id = yield* start
      yield* untilTrue(() => log.includes("pay"))
      assert.isTrue(yield* interrupt(id))
      yield* Effect.andThen(proceed.open, untilStatus(id, "interrupted"))
      assert.deepStrictEqual(log, ["reserve", "pay", "undo pay", "undo reserve"])
    })
  )

  test(
    "an interrupt during the last activityTx applies",
    Effect.gen(function*() {
      const [entered, proceed] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
      const pay = DgenWorkflow.activityTx({ name: "pay", execute: Effect.andThen(entered.open, proceed.await) })
      yield* startProcess(Flow.toLayer(() => Effect.as(pay, "paid")))
      const id = yield* Effect.tap(start, entered.await)
      assert.isTrue(yield* interrupt(id))
      yield* Effect.andThen(proceed.open, Effect.exit(Flow.execute({ n: 1 })))
      assert.strictEqual((yield* Tenant.transact(Admin.workflows.get("Flow", id))).status, "interrupted")
    })
  )

  for (const status of ["failed", "succeeded"] as const) {
    test(
      `an execution that has ${status} before it could be interrupted runs the activities and waits of its finalizers`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const proceed = Latch.makeUnsafe()
        let runs = 0
        yield* startProcess(
          Flow.toLayer(Effect.fnUntraced(function*() {
            assert.isBelow(++runs, 5)
            yield* Workflow.addFinalizer(() =>
              Effect.ignore(Effect.all([step(log, "first"), DurableDeferred.await(Gate), step(log, "second")]))
            )
            return yield* step(
              log,
              "work",
              Effect.andThen(proceed.await, status === "failed" ? Effect.fail("no") : Effect.void)
            )
          })),
          UNCACHED
        )
        const id = yield* start
        yield* untilTrue(() => log.length > 0)
        if (status === "failed") yield* interrupt(id)
        yield* proceed.open
        yield* untilStatus(id, "suspended")
        if (status === "succeeded") yield* Effect.andThen(interrupt(id), untilStatus(id, "suspended"))
        yield* openGate(Flow, 1)
        yield* untilStatus(id, status)
        assert.deepStrictEqual([log, runs], [["work", "first", "second"], status === "failed" ? 2 : 3])
      })
    )
  }

  test(
    "an interrupt runs a compensation that was registered inside DurableDeferred.into",
    Effect.gen(function*() {
      const log: Array<string> = []
      const Booked = DurableDeferred.make("booked", { success: Schema.String, error: Schema.String })
      yield* startProcess(
        Flow.toLayer(() =>
          Effect.andThen(DurableDeferred.into(undoable(log, "book"), Booked), DurableDeferred.await(Gate))
        )
      )
      const id = yield* start
      yield* untilStatus(id, "suspended")
      yield* interrupt(id)
      yield* untilStatus(id, "interrupted")
      assert.deepStrictEqual(log, ["book", "undo book"])
    })
  )

  test(
    "an interrupted execution starts no further child that it would await",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      yield* startProcess(Layer.merge(
        Flow.toLayer(({ n }) => Effect.andThen(step(log, "work", proceed.await), Child.execute({ n }))),
        Child.toLayer(() => step(log, "child"))
      ))
      const id = yield* start
      yield* untilTrue(() => log.length > 0)
      yield* interrupt(id)
      yield* proceed.open
      yield* untilStatus(id, "interrupted")
      assert.deepStrictEqual([log, (yield* Tenant.transact(Admin.workflows.list())).items.length], [["work"], 1])
    })
  )

  test(
    "an interrupted parent waits while its child is in an activity, and compensates after the child",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      yield* startProcess(Layer.merge(
        Flow.toLayer(({ n }) => Effect.andThen(undoable(log, "pay"), Child.execute({ n }))),
        Child.toLayer(() => undoable(log, "ship", proceed.await))
      ))
      const id = yield* start
      yield* untilTrue(() => log.includes("ship"))
      yield* Effect.all([interrupt(id), Effect.sleep("5 seconds"), untilStatus(id, "suspended")])
      assert.deepStrictEqual(log, ["pay", "ship"])
      yield* Effect.andThen(proceed.open, untilStatus(id, "interrupted"))
      assert.deepStrictEqual(log, ["pay", "ship", "undo ship", "undo pay"])
    })
  )

  test(
    "a child that a compensation executes is not interrupted when its interrupted parent is replayed",
    Effect.gen(function*() {
      const refund = () => Effect.ignore(Child.execute({ n: 1 }))
      yield* startProcess(Layer.merge(
        Flow.toLayer(() => Effect.andThen(Workflow.withCompensation(Effect.void, refund), DurableDeferred.await(Gate))),
        Child.toLayer(() => DurableDeferred.await(Gate))
      ))
      const id = yield* start
      yield* interrupt(id)
      yield* untilResult(Child, 1, "Suspended")
      yield* untilStatus(id, "suspended")
      yield* Flow.resume(id)
      yield* untilStatus(id, "suspended")
      yield* openGate(Child, 1)
      assert.deepStrictEqual(yield* Effect.exit(Child.execute({ n: 1 })), Exit.succeed("open"))
      yield* untilStatus(id, "interrupted")
    })
  )

  for (const unsafe of [false, true]) {
    test(
      `${
        unsafe ? "an unsafe" : "a safe"
      } interrupt reaches the children of activities, races and scopes, but no detached one`,
      Effect.gen(function*() {
        const schemas = { success: Schema.String, error: Schema.String }
        const child = (n: number) => Child.execute({ n })
        const body = Effect.all([
          Child.execute({ n: 0 }, { discard: true, detached: true }),
          Activity.make({ ...schemas, name: "recorded", execute: Child.execute({ n: 1 }, { discard: true }) }),
          Effect.scoped(Child.execute({ n: 2 }, { discard: true })),
          Effect.all([
            Activity.make({ ...schemas, name: "waiting", execute: child(3) }),
            DurableDeferred.raceAll({ ...schemas, name: "race", effects: [child(4), child(5)] })
          ], { concurrency: 2 })
        ])
        yield* startProcess(
          Layer.merge(Flow.toLayer(() => Effect.as(body, "")), Child.toLayer(() => DurableDeferred.await(Gate)))
        )
        const id = yield* start
        yield* Effect.forEach([0, 1, 2, 3, 4, 5], (n) => untilResult(Child, n, "Suspended"))
        yield* interrupt(id, unsafe)
        yield* untilStatus(id, "interrupted")
        const { items } = yield* Tenant.transact(Admin.workflows.list({ workflow: "Child" }))
        const spared = items.filter(({ isInterrupting, status }) => !isInterrupting && status !== "interrupted")
        assert.deepStrictEqual(spared.map((row) => row.id), [yield* Child.executionId({ n: 0 })])
      })
    )
  }

  test(
    "terminate reaches children that a later version no longer executes, or whose parent's payload it cannot decode",
    Effect.gen(function*() {
      const children = Child.toLayer(() => DurableDeferred.await(Gate))
      const old = yield* startProcess(Layer.merge(Flow.toLayer(({ n }) => Child.execute({ n })), children))
      const ids = yield* Effect.forEach([1, 2], (n) => Flow.execute({ n }, { discard: true }))
      yield* Effect.forEach(ids, (id) => untilStatus(id, "suspended"))
      yield* old.stop
      const Later = Workflow.make("Flow", { payload: { n: Schema.Literal(1) }, idempotencyKey: () => "" })
      yield* startProcess(Layer.merge(Later.toLayer(() => Effect.asVoid(DurableDeferred.await(Gate))), children))
      for (const id of ids) {
        yield* Effect.all([interrupt(id), untilStatus(id, "stopped")])
        yield* Tenant.transact(Admin.workflows.terminate("Flow", id))
      }
      for (const n of [1, 2]) assert.isTrue(Exit.hasInterrupts(yield* Effect.exit(Child.execute({ n }))))
    })
  )

  test(
    "an interrupt reaches a child whose start is still being committed",
    Effect.gen(function*() {
      const id = yield* start
      const proceed = Latch.makeUnsafe()
      const first = Effect.andThen(step([], "first", proceed.await), Child.execute({ n: 1 }, { discard: true }))
      const { delayReply, run } = yield* startProcess(
        Flow.toLayer(() => Effect.andThen(first, DurableDeferred.await(Gate)))
      )
      const [committed, interrupted] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
      delayReply("child", Effect.andThen(committed.open, interrupted.await))
      yield* Effect.all([proceed.open, committed.await, run(interrupt(id)), interrupted.open])
      yield* untilStatus(id, "interrupted")
      const child = yield* Tenant.transact(Admin.workflows.get("Child", yield* Child.executionId({ n: 1 })))
      assert.strictEqual(child.status, "interrupted")
    })
  )

  test(
    "a child can interrupt another execution",
    Effect.gen(function*() {
      const Other = define("Other")
      const id = yield* Other.execute({ n: 1 }, { discard: true })
      yield* startProcess(Layer.mergeAll(
        Flow.toLayer(({ n }) => Child.execute({ n })),
        Child.toLayer(() => Effect.as(Other.interrupt(id), "")),
        Other.toLayer(() => DurableDeferred.await(Gate))
      ))
      yield* Flow.execute({ n: 1 })
      yield* untilResult(Other, 1, "Complete")
    })
  )

  test(
    "an interrupt ends an activityTx that waits for a locked server",
    Effect.gen(function*() {
      let [isLocked, attempts] = [false, 0]
      const unlock = Latch.makeUnsafe()
      const bank = makeBank(Effect.andThen(Effect.sync(() => isLocked = true), unlock.await))
      yield* bank.host()
      const execute = Effect.andThen(Effect.sync(() => attempts++), bank.add("ada", 1))
      const activity = DgenWorkflow.activityTx({ name: "add", success: Schema.Int, error: Overdrawn, execute })
      yield* startProcess(Flow.toLayer(() => Effect.map(Effect.orDie(activity), String)))
      yield* Effect.forkChild((yield* Account.client({ tuid: ["ada"] })).call("Hold"))
      yield* untilTrue(() => isLocked)
      const id = yield* start
      yield* untilTrue(() => attempts > 0)
      yield* interrupt(id)
      yield* untilStatus(id, "interrupted")
      yield* unlock.open
    })
  )

  test.slow(
    "an interrupt runs every compensation of a long branch whose sibling waits",
    Effect.gen(function*() {
      let undone = 0
      const undo = () => Effect.sync(() => void undone++)
      const steps = Array.from({ length: 300 }, (_, n) => Workflow.withCompensation(step([], `step ${n}`), undo))
      const branches = Effect.all([DurableDeferred.await(Gate), Effect.all(steps)], { concurrency: 2 })
      yield* startProcess(Flow.toLayer(() => Effect.as(branches, "")))
      const id = yield* start
      yield* untilResult(Flow, 1, "Suspended")
      yield* interrupt(id)
      const { steps: { items } } = yield* untilStatus(id, "interrupted")
      assert.strictEqual(undone, items.length)
    })
  )

  test(
    "an unsafe interrupt runs every compensation of a slow replay",
    Effect.gen(function*() {
      const log: Array<string> = []
      let runs = 0
      // A sleep of the workflow's own would be recorded, and would not slow a replay down.
      const runOutside = Effect.runPromiseWith(yield* Effect.context())
      const slowWork = repeatable(Effect.promise(() => runOutside(Effect.sleep(300))))
      yield* startProcess(
        Flow.toLayer(Effect.fnUntraced(function*() {
          runs++
          for (const name of ["a", "b", "c", "d"]) yield* Effect.andThen(slowWork, undoable(log, name))
          return yield* DurableDeferred.await(Gate)
        })),
        UNCACHED
      )
      const id = yield* start
      yield* untilStatus(id, "suspended")
      yield* interrupt(id, true)
      yield* untilStatus(id, "interrupted")
      assert.isAtLeast(runs, 2)
      assert.deepStrictEqual(log.slice(4), ["undo d", "undo c", "undo b", "undo a"])
    })
  )

  test(
    "a version that cannot decode the payload leaves an interrupt to a version that can run the compensations",
    Effect.gen(function*() {
      const log: Array<string> = []
      const current = Flow.toLayer(() => Effect.andThen(undoable(log, "charge"), DurableDeferred.await(Gate)))
      const Old = Workflow.make("Flow", { payload: { n: Schema.String }, idempotencyKey: ({ n }) => n })
      const first = yield* startProcess(current)
      const [id, other] = [yield* start, yield* Flow.execute({ n: 2 }, { discard: true })]
      yield* Effect.forEach([id, other], (id) => untilStatus(id, "suspended"))
      yield* first.stop
      const old = yield* startProcess(Old.toLayer(() => Effect.void))
      yield* Effect.andThen(interrupt(id), interrupt(other, true))
      yield* Effect.forEach([id, other], (id) => untilStatus(id, "stopped"))
      yield* old.stop
      yield* startProcess(current)
      yield* Effect.forEach([id, other], (id) => untilStatus(id, "interrupted"))
      assert.deepStrictEqual(log, ["charge", "charge", "undo charge", "undo charge"])
    })
  )

  test(
    "the cause of a stopped execution hides the redacted parts of an activity's error",
    Effect.gen(function*() {
      const fields = { card: Schema.Redacted(Schema.String) }
      class Declined extends Schema.TaggedError<Declined>()("Declined", fields) {}
      const card = Redacted.make("pin-4111")
      const error = Schema.Union([Declined, Schema.Struct(fields)])
      const exits = [Exit.fail({ card }), Exit.fail(new Declined({ card })), Exit.die("no reader")]
      yield* startProcess(
        Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(({ n }) =>
          Effect.orDie(Activity.make({ name: "pay", success: Schema.String, error, execute: exits[n]! }))
        )
      )
      for (const [n, pattern] of [/card.*redacted/, /Declined/, /no reader/].entries()) {
        const { result } = yield* untilStatus(yield* Flow.execute({ n }, { discard: true }), "stopped")
        assert.match(result!.defect!, pattern)
        assert.notInclude(result!.defect, "pin-4111")
      }
    })
  )
})
