/** Tests edits that follow an execution's history, and could still harm it. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Deployment, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { until } from "../support/until.ts"
import { awaitGate, concurrently, detailOf, Flow, inOrder, replayAtGate } from "./observe.ts"
import { openGate, step, workflowSuite } from "./support.ts"

const keyedBy = (idempotencyKey: (payload: { readonly n: number }) => string) =>
  Workflow.make("Keyed", { payload: { n: Schema.Int }, idempotencyKey })

const check = (workflow: ReturnType<typeof keyedBy>) =>
  Deployment.check(Layer.provide(workflow.toLayer(() => Effect.void), DgenWorkflow.layer()))

workflowSuite("edits that fit the history", (test) => {
  test(
    "a timer keeps its deadline if a new branch takes its ordinal",
    Effect.gen(function*() {
      const month = Effect.as(Effect.sleep("30 days"), "")
      const billing = concurrently(inOrder(step([], "sign up"), month), awaitGate)
      yield* replayAtGate(billing, Effect.sleep(50), concurrently(month, billing))
      yield* openGate(Flow, 1)
      const { waits } = yield* until(detailOf(), ({ waits }) => waits.some(({ name }) => name.endsWith("(2)")))
      const [first, second] = waits.map((wait) => ({ ...wait, name: "" }))
      assert.deepStrictEqual(second, first)
    })
  )

  test(
    "the check warns if the payload of an execution now has another idempotency key",
    Effect.gen(function*() {
      const old = keyedBy(({ n }) => `${n}`)
      const id = yield* old.execute({ n: 1 }, { discard: true })
      assert.deepStrictEqual((yield* check(old)).warnings, [])
      const { findings, warnings } = yield* check(keyedBy(({ n }) => `order ${n}`))
      assert.deepStrictEqual(findings, [])
      assert.deepStrictEqual(warnings.map(({ examples, kind }) => [kind, examples]), [["idempotencyKey", [id]]])
    })
  )

  test(
    "the check decodes the payload of an execution that has not run yet",
    Effect.gen(function*() {
      const old = Workflow.make("Keyed", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
      yield* Tenant.transact(DgenWorkflow.startTx(old, { id: "a" }, { delay: "1 day" }))
      const { findings } = yield* check(keyedBy(({ n }) => `${n}`))
      assert.match(findings.map(({ cause }) => cause).join(), /the payload cannot be decoded/)
    })
  )

  test(
    "the check accepts a function that returns a new idempotency key on each call",
    Effect.gen(function*() {
      let calls = 0
      const unique = keyedBy(() => `${calls++}`)
      yield* Tenant.transact(DgenWorkflow.startTx(unique, { n: 1 }))
      assert.deepStrictEqual((yield* check(unique)).warnings, [])
    })
  )
})
