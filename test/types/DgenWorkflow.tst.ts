import { Effect, Exit, type Layer, Schedule, Schema } from "effect"
import { type BackendError, DgenServer, DgenWorkflow, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { SqlClient } from "effect/sql"
import { type Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { describe, expect, it } from "tstyche"

const Order = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
const Approval = DurableDeferred.make("approval", { success: Schema.Boolean })
declare const token: DurableDeferred.Token

class SoldOut extends Schema.TaggedError<SoldOut>()("SoldOut", {}) {}

class Seats extends DgenServer.Service<Seats>()("Seats", {
  hosted: true,
  tuid: Schema.Tuple([Schema.String]),
  state: Schema.Int,
  messages: {
    Take: DgenServer.call({ payload: { count: Schema.Int }, success: Schema.Int, error: SoldOut }),
    Reset: DgenServer.cast()
  }
}) {}

class Clock
  extends DgenServer.Service<Clock>()("Clock", { state: Schema.Int, messages: { Tick: DgenServer.call() } })
{}

describe("DgenWorkflow", () => {
  it("call has the types of its message, and needs a tuid where a client does", () => {
    const take = { name: "take", server: Seats, message: "Take", payload: { count: 1 } } as const
    expect(DgenWorkflow.call({ ...take, tuid: ["hamlet"] })).type.toBe<
      Effect.Effect<
        number,
        SoldOut | DgenWorkflow.CallFailed,
        WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance
      >
    >()
    expect(DgenWorkflow.call).type.not.toBeCallableWith(take)
    expect(DgenWorkflow.call).type.not.toBeCallableWith({ ...take, tuid: [1] })
    expect(DgenWorkflow.call).type.not.toBeCallableWith({ ...take, tuid: ["hamlet"], payload: { count: "1" } })
    expect(DgenWorkflow.call).type.not.toBeCallableWith({
      name: "r",
      server: Seats,
      tuid: ["hamlet"],
      message: "Reset"
    })
    expect(DgenWorkflow.call({ name: "tick", server: Clock, message: "Tick" })).type.toBeAssignableTo<
      Effect.Effect<void, DgenWorkflow.CallFailed, unknown>
    >()
  })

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

  it("compensable fails with its refusal or NoAnswer, and needs the services of its three callbacks", () => {
    type Engine = WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance
    const options = {
      name: "a",
      success: Schema.Int,
      send: () => Effect.succeed(1),
      find: () => Effect.succeedSome(1),
      compensate: () => Effect.void
    }
    expect(DgenWorkflow.compensable(options)).type.toBe<Effect.Effect<number, DgenWorkflow.NoAnswer, Engine>>()
    expect(DgenWorkflow.compensable({
      name: "a",
      success: Schema.Int,
      refusal: Schema.String,
      retry: Schedule.spaced("1 second"),
      send: () => Effect.andThen(Tenant.Tenant, Effect.fail(new Error("undeclared"))),
      find: () => Effect.andThen(Effect.scope, Effect.succeedNone),
      compensate: (value) => Effect.map(SqlClient.SqlClient, () => void expect(value).type.toBe<number>())
    })).type.toBe<Effect.Effect<number, string | DgenWorkflow.NoAnswer, Engine | Tenant.Tenant | SqlClient.SqlClient>>()
    expect(DgenWorkflow.compensable).type.not.toBeCallableWith({ ...options, send: () => Effect.succeed("1") })
    expect(DgenWorkflow.compensable).type.not.toBeCallableWith({ ...options, find: () => Effect.succeed(1) })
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
