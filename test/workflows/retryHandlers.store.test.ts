/** Tests the retry of an execution whose error handler has run steps, which may have undone the earlier ones. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { failOnce } from "./controlled.ts"
import { Child, concurrently, detailOf, Flow, inOrder, start, startFlow, untilStatus } from "./observe.ts"
import { type Body, startProcess, step, workflowSuite } from "./support.ts"

const { resume, retryAll } = Admin.workflows

const retry = (n: number, options?: Parameters<typeof Admin.workflows.retry>[2]) =>
  Tenant.transact(Admin.workflows.retry("Flow", String(n), options))

const ship = step([], "ship", Effect.fail("down"))
const refund = step([], "refund")

const failAll = (count: number) =>
  Effect.forEach(Array(count).keys(), (n) => Effect.andThen(start(n), untilStatus("failed", n)))

workflowSuite("a retry after an error handler", (test) => {
  test(
    "a refund in an error handler refuses the retry, whatever its form, and force does not override that",
    Effect.gen(function*() {
      const after = (handler: Body, failing: Body = ship) => Effect.tapError(failing, () => handler)
      const cases: ReadonlyArray<readonly [Body, string]> = [
        [after(refund), "refund"],
        [Effect.onError(ship, () => Effect.ignore(refund)), "refund"],
        [Effect.catch(ship, () => inOrder(refund, Effect.fail("refunded"))), "refund"],
        [after(step([], "refund", Effect.fail("no answer"))), "refund"],
        [after(Effect.orDie(Effect.timeout(refund, "1 hour"))), "refund"],
        [after(refund, Effect.mapError(Effect.timeout(step([], "ship", Effect.never), 10), () => "late")), "refund"],
        [after(refund, Activity.retry(ship, { times: 2 })), "refund"],
        [Activity.retry(after(refund), { times: 2 }), "refund"],
        [step([], "outer", Effect.tapError(ship, () => refund)), "refund"],
        [after(Child.execute({ n: 1 })), "Child"],
        [after(Child.execute({ n: 2 }, { discard: true, detached: true })), "Child"]
      ]
      yield* startProcess(Child.toLayer(() => refund))
      yield* startFlow((n) => inOrder(step([], "charge"), cases[n]![0]))
      yield* failAll(cases.length)
      for (const [n, [, name]] of cases.entries()) {
        for (const from of ["ship", "charge"]) {
          assert.deepStrictEqual((yield* retry(n, { from, dryRun: true })).needsAccept, [name], `case ${n}`)
          const refusal = yield* Effect.flip(retry(n, { from, force: true }))
          assert.deepInclude(refusal, { reason: "afterFailure" })
          assert.include(refusal.message, `may have undone earlier steps: "${name}"`)
        }
      }
      assert.deepInclude(yield* Effect.flip(retry(0)), { reason: "afterFailure" })
    })
  )

  test(
    "steps that began before the failure, further attempts, and the handler of a kept failure need no acceptance",
    Effect.gen(function*() {
      const bodies: ReadonlyArray<Body> = [
        concurrently(Effect.uninterruptible(step([], "slow", Effect.sleep(50))), ship),
        concurrently(step([], "cancelled", Effect.never), ship),
        Activity.retry(inOrder(step([], "label"), ship), { times: 2 }),
        inOrder(Effect.catch(step([], "card", Effect.fail("declined")), () => step([], "wallet")), ship),
        step([], "outer", ship),
        Effect.tapError(ship, () => Effect.sleep(10))
      ]
      yield* startFlow((n) => bodies[n]!)
      yield* failAll(bodies.length)
      assert.deepInclude(yield* retryAll("Flow", { from: "ship" }), { retried: bodies.length, refusals: [] })
    })
  )

  test(
    "retryAll retries the executions whose later steps are all accepted, and no other",
    Effect.gen(function*() {
      const shipments = [0, 1].map(() => step([], "ship", failOnce()))
      const handle = (n: number) => inOrder(step([], "tell the team"), n === 1 ? refund : Effect.succeed(""))
      yield* startFlow((n) => Effect.tapError(shipments[n]!, () => handle(n)))
      yield* failAll(2)
      assert.deepInclude(yield* retryAll("Flow"), { retried: 0, refused: 2 })
      assert.sameMembers([...(yield* retryAll("Flow", { dryRun: true })).needsAccept!], ["tell the team", "refund"])
      const { repeated } = yield* retry(0, { dryRun: true })
      assert.deepStrictEqual(repeated.map(({ isAfterFailure }) => isAfterFailure), [undefined, true])
      const { refusals } = yield* retryAll("Flow", { accept: ["tell the team"] })
      assert.match(refusals[0]!.message, /earlier steps: "refund"\. /)
      yield* untilStatus("succeeded", 0)
      assert.strictEqual((yield* detailOf(1)).status, "failed")
    })
  )

  test(
    "resume does not repeat an activity whose defect has led to a refund",
    Effect.gen(function*() {
      const log: Array<string> = []
      const dies = step(log, "ship", Effect.orDie(failOnce()))
      const body = Effect.onError(dies, () => Effect.ignore(refund))
      yield* startProcess(Layer.fresh(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body)))
      const [id] = yield* Effect.all([start(), untilStatus("failed")])
      assert.deepInclude(yield* Effect.flip(Tenant.transact(resume("Flow", id))), { reason: "afterFailure" })
      yield* Flow.resume(id)
      assert.deepStrictEqual([(yield* detailOf()).status, log], ["failed", ["ship"]])
      yield* Effect.andThen(retry(1, { accept: ["refund"] }), untilStatus("succeeded"))
    })
  )
})
