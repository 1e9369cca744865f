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

  it("activityTx is an activity whose body may require only a transaction", () => {
    const execute = Effect.as(Transaction.get(["key"]), 1)
    expect(DgenWorkflow.activityTx({ name: "a", success: Schema.Int, execute })).type.toBe<
      Activity.Activity<Schema.Int>
    >()
    expect(DgenWorkflow.activityTx).type.not.toBeCallableWith({ name: "a", execute: Effect.asVoid(Effect.scope) })
    expect(DgenWorkflow.activityTx).type.not.toBeCallableWith({ name: "a", execute: Effect.fail("undeclared") })
  })
})
