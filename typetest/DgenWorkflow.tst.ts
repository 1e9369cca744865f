import { Effect, Exit, type Layer, Schema } from "effect"
import { type BackendError, DgenWorkflow, type Tenant, Transaction } from "effect-dgen"
import { type Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { describe, expect, it } from "tstyche"

const Order = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
const Approval = DurableDeferred.make("approval", { success: Schema.Boolean })
declare const token: DurableDeferred.Token

describe("DgenWorkflow", () => {
  it("the layer provides Effect's engine and requires only a tenant", () => {
    expect(DgenWorkflow.layer()).type.toBe<
      Layer.Layer<WorkflowEngine.WorkflowEngine, BackendError.BackendError, Tenant.Tenant>
    >()
  })

  it("startTx and completeTx are transaction effects that check their values", () => {
    expect(DgenWorkflow.startTx(Order, { id: "a" })).type.toBe<Effect.Effect<string, never, Transaction.Transaction>>()
    expect(DgenWorkflow.startTx).type.not.toBeCallableWith(Order, { id: 1 })
    expect(DgenWorkflow.completeTx(Approval, { token, exit: Exit.succeed(true) })).type.toBe<
      Effect.Effect<void, never, Transaction.Transaction>
    >()
    expect(DgenWorkflow.completeTx).type.not.toBeCallableWith(Approval, { token, exit: Exit.succeed("yes") })
  })

  it("Limits and the options of startTx reject unknown options and functions of another payload", () => {
    expect(Order.annotate).type.toBeCallableWith(DgenWorkflow.Limits, { concurrencyKey: (p: { id: string }) => p.id })
    expect(Order.annotate).type.not.toBeCallableWith(DgenWorkflow.Limits, { concurrency: 1 })
    expect<DgenWorkflow.Limits<{ id: string }>>().type.not.toBeAssignableFrom({ priority: (p: { n: number }) => p.n })
    expect(DgenWorkflow.startTx).type.toBeCallableWith(Order, { id: "a" }, { delay: "1 hour", priority: 1 })
    expect(DgenWorkflow.startTx).type.not.toBeCallableWith(Order, { id: "a" }, { maxRunning: 1 })
  })

  it("activityTx is an activity whose body may require only a transaction", () => {
    const execute = Effect.as(Transaction.get(["key"]), 1)
    expect(DgenWorkflow.activityTx({ name: "a", success: Schema.Int, execute })).type.toBe<
      Activity.Activity<Schema.Int>
    >()
    expect(DgenWorkflow.activityTx).type.not.toBeCallableWith({ name: "a", execute: Effect.asVoid(Effect.scope) })
    expect(DgenWorkflow.activityTx).type.not.toBeCallableWith({ name: "a", execute: Effect.fail("undeclared") })
  })
})
