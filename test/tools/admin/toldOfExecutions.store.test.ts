/** Tests that what an execution's earlier runs have left in its history does not mislead an operator. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { until } from "../../support/until.ts"
import { detailOf, Flow, inOrder, start, untilStatus } from "../../workflows/observe.ts"
import { child, startFamily, timeOut } from "../../workflows/ownership.ts"
import { startProcess, step, UNCACHED, workflowSuite } from "../../workflows/support.ts"

const resume = Tenant.transact(Admin.workflows.resume("Flow", "1"))

workflowSuite("what an operator is told of an execution", (test) => {
  test(
    "an execution that has succeeded without repeating its failed step shows no failure",
    Effect.gen(function*() {
      const Held = Flow.annotate(Workflow.SuspendOnFailure, true)
      const outcomes = Effect.map(
        detailOf(),
        ({ steps }) => steps.items.map(({ exit, name }) => `${name} ${exit?.outcome}`)
      )
      let hasOwnVan = false
      const ship = step(
        [],
        "ship",
        Effect.suspend(() => hasOwnVan ? Effect.succeed("") : step([], "courier", Effect.fail("no")))
      )
      yield* Effect.all([startProcess(Held.toLayer(() => ship)), start(), untilStatus("stopped")])
      assert.include(yield* outcomes, "courier failed")
      hasOwnVan = true
      yield* Effect.andThen(resume, untilStatus("succeeded"))
      assert.deepStrictEqual(yield* outcomes, ["ship succeeded"])
    })
  )

  test(
    "a wait for an interrupted child stays listed while a slow replay has not reached it",
    Effect.gen(function*() {
      const replay = { isSlow: false, hasBegun: false }
      const compute = Effect.suspend(() => {
        if (!replay.isSlow) return Effect.succeed("")
        replay.hasBegun = true
        return Effect.as(Effect.callback<void>(() => {}), "")
      })
      const options = { ...UNCACHED, shutdownGrace: 0 }
      yield* startFamily(inOrder(compute, timeOut(child())), step([], "work", Effect.never), options)
      yield* start()
      const { ending } = yield* until(
        detailOf(),
        ({ ending, status }) => ending !== undefined && status === "suspended"
      )
      assert.include(ending!.description, `its interrupted child to end (workflow "Child", key "1")`)
      replay.isSlow = true
      yield* Effect.all([resume, until(Effect.sync(() => replay.hasBegun), Boolean), Effect.sleep("1 second")])
      assert.deepStrictEqual((yield* detailOf()).ending, ending)
    })
  )
})
