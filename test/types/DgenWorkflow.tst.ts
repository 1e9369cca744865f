import { Effect, Exit, type Layer, type Option, Schedule, Schema } from "effect"
import { type BackendError, DgenWorkflow, PostgresBackend, type Tenant, Transaction } from "effect-dgen"
import { SqlClient } from "effect/sql"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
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
    expect(DgenWorkflow.startTx(Order, { id: "a" })).type.toBe<
      Effect.Effect<DgenWorkflow.StartResult, never, Transaction.Transaction>
    >()
    expect(DgenWorkflow.startTx).type.not.toBeCallableWith(Order, { id: 1 })
    expect(DgenWorkflow.completeTx(Approval, { token, exit: Exit.succeed(true) })).type.toBe<
      Effect.Effect<DgenWorkflow.CompleteResult, never, Transaction.Transaction>
    >()
    expect(DgenWorkflow.completeTx).type.toBeCallableWith(Approval, {
      workflow: Order,
      key: "a",
      exit: Exit.succeed(true)
    })
    expect(DgenWorkflow.completeTx).type.not.toBeCallableWith(Approval, { key: "a", exit: Exit.succeed(true) })
    expect(DgenWorkflow.completeTx).type.not.toBeCallableWith(Approval, { token, exit: Exit.succeed("yes") })
  })

  it("Limits and the options of startTx reject unknown options and functions of another payload", () => {
    expect(Order.annotate).type.toBeCallableWith(DgenWorkflow.Limits, { concurrencyKey: (p: { id: string }) => p.id })
    expect(Order.annotate).type.not.toBeCallableWith(DgenWorkflow.Limits, { concurrency: 1 })
    expect<DgenWorkflow.Limits<{ id: string }>>().type.not.toBeAssignableFrom({ priority: (p: { n: number }) => p.n })
    expect(DgenWorkflow.startTx).type.toBeCallableWith(Order, { id: "a" }, { delay: "1 hour", priority: 1 })
    expect(DgenWorkflow.startTx).type.not.toBeCallableWith(Order, { id: "a" }, { maxRunning: 1 })
  })

  it("compensable keeps the types of its activity, and needs a compensation that cannot fail", () => {
    const book = Activity.make({ name: "a", success: Schema.Int, error: Schema.String, execute: Effect.succeed(1) })
    type Booking = Effect.Effect<number, string, WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance>
    const compensate = () => Effect.void
    const retry = { schedule: Schedule.spaced("1 second"), times: 3 }
    expect(DgenWorkflow.compensable(book, { retry, compensate })).type.toBe<Booking>()
    expect(book.pipe(DgenWorkflow.compensable({
      retry: { while: (error) => error.startsWith("timed out") },
      compensate: (value) => Effect.sync(() => void expect(value).type.toBe<Option.Option<number>>())
    }))).type.toBe<Booking>()
    expect(DgenWorkflow.compensable).type.not.toBeCallableWith(book, { compensate: () => book })
    expect(DgenWorkflow.compensable).type.not.toBeCallableWith(Activity.retry(book, retry), { compensate })
  })

  it("activityTx is an activity whose body may require only a transaction", () => {
    const execute = Effect.as(Transaction.get(["key"]), 1)
    expect(DgenWorkflow.activityTx({ name: "a", success: Schema.Int, execute })).type.toBe<
      Activity.Activity<Schema.Int>
    >()
    expect(DgenWorkflow.activityTx).type.not.toBeCallableWith({ name: "a", execute: Effect.asVoid(Effect.scope) })
    expect(DgenWorkflow.activityTx).type.not.toBeCallableWith({ name: "a", execute: Effect.fail("undeclared") })
  })

  it("activitySql requires a SqlClient and the body's services, and its body may leave a SqlError undeclared", () => {
    const count = SqlClient.SqlClient.use((sql) => Effect.map(sql`SELECT`, (rows) => rows.length))
    expect(DgenWorkflow.activitySql({ name: "a", success: Schema.Int, execute: count })).type.toBe<
      Activity.Activity<Schema.Int, Schema.Never, SqlClient.SqlClient>
    >()
    expect(DgenWorkflow.activitySql({ name: "a", execute: Effect.asVoid(Effect.scope) })).type.toBe<
      Activity.Activity<Schema.Void, Schema.Never, SqlClient.SqlClient>
    >()
    const execute = SqlClient.SqlClient.use((sql) => PostgresBackend.transactWith(sql, Transaction.clear(["key"])))
    expect(DgenWorkflow.activitySql({ name: "a", error: Schema.String, execute })).type.toBe<
      Activity.Activity<Schema.Void, Schema.String, SqlClient.SqlClient | Tenant.Tenant>
    >()
    expect(DgenWorkflow.activitySql).type.not.toBeCallableWith({ name: "a", success: Schema.String, execute: count })
    expect(DgenWorkflow.activitySql).type.not.toBeCallableWith({ name: "a", execute: Effect.fail("undeclared") })
  })
})
