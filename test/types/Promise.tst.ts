/** Type tests for `effect-dgen/promise`. */
import { Context, type DateTime, type Effect, type Layer, type Option, Schema } from "effect"
import { type BackendError, DgenServer, Jobs, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { describe, expect, test } from "tstyche"

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  events: Schema.String,
  messages: {
    Add: DgenServer.call({ payload: { count: Schema.Int }, success: Schema.String }),
    Get: DgenServer.call({ success: Schema.Int }),
    Clear: DgenServer.cast()
  }
}) {}

class Single extends DgenServer.Service<Single>()("Single", { state: Schema.Int, messages: {} }) {}

const Emails = Jobs.make("emails", { data: Schema.String })
const Paid = DurableDeferred.make("paid", { success: Schema.Int })
const Order = Workflow.make("Order", {
  payload: { id: Schema.String },
  success: Schema.Int,
  idempotencyKey: ({ id }) => id
})

declare const dgen: DgenPromise.Runtime<Tenant.Tenant | WorkflowEngine.WorkflowEngine>
declare const signal: AbortSignal
const cart = dgen.client(Cart, { tuid: ["a"] })

describe("the promise client", () => {
  test("has the types of a server's messages, state and events", () => {
    expect(cart.call("Add", { count: 1 }, { signal, timeout: 5 })).type.toBe<Promise<string>>()
    expect(cart.call("Get", { signal })).type.toBe<Promise<number>>()
    expect(cart.castLater("Clear", { delay: 5, signal })).type.toBe<Promise<string>>()
    expect(cart.state({ signal })).type.toBe<Promise<number | undefined>>()
    expect(cart.changes()).type.toBe<AsyncIterable<number | undefined>>()
    expect(cart.events({ signal })).type.toBe<AsyncIterable<DgenServer.EventEntry<string>>>()
    expect(cart.call).type.not.toBeCallableWith("Add", { count: "1" })
    expect(cart.call).type.not.toBeCallableWith("Clear")
    expect(cart.cast).type.not.toBeCallableWith("Get")
    expect(cart.emit).type.not.toBeCallableWith(1)
  })

  test("needs a tuid and has kill only for a hosted server", () => {
    expect(dgen.client).type.not.toBeCallableWith(Cart)
    expect(cart).type.toHaveProperty("kill")
    expect(dgen.client(Single)).type.not.toHaveProperty("kill")
  })

  test("has the types of jobs and workflows", () => {
    expect(dgen.jobs(Emails).getData("a", { signal })).type.toBe<Promise<string>>()
    expect(dgen.jobs(Emails).add).type.toBeCallableWith("a", "ada", { delay: 5, signal })
    expect(dgen.jobs(Emails).add).type.not.toBeCallableWith("a", 1)
    expect(dgen.workflow(Order).execute({ id: "a" }, { signal })).type.toBe<Promise<number>>()
    expect(dgen.workflow(Order).start).type.not.toBeCallableWith({ id: 1 })
    expect(dgen.workflow(Order).succeed).type.not.toBeCallableWith(Paid, { executionId: "a", value: "1" })
  })

  test("runUntilIdle returns the time of the next due work", () => {
    expect(dgen.runUntilIdle({ timeout: "5 seconds", signal })).type.toBe<Promise<Date | undefined>>()
    expect(Tenant.runUntilIdle({ timeout: "5 seconds" })).type.toBe<
      Effect.Effect<Option.Option<DateTime.Utc>, DgenServer.InvalidOption | BackendError.BackendError, Tenant.Tenant>
    >()
    expect(Tenant.runUntilIdle).type.not.toBeCallableWith({ timeout: "soon" })
  })

  test("needs a layer with a tenant, and an engine for workflows", async () => {
    expect(DgenPromise.make).type.not.toBeCallableWith({} as Layer.Layer<WorkflowEngine.WorkflowEngine>)
    const plain = await DgenPromise.make({} as Layer.Layer<Tenant.Tenant>)
    // @ts-expect-error The 'this' context of type 'Runtime<Tenant>' is not assignable
    plain.workflow(Order)
    expect(dgen).type.toBeAssignableTo<DgenPromise.Runtime>()
  })

  test("accepts a map of tenants, whose runtimes have the services of its layer", async () => {
    class Customers extends Context.Service<Customers>()("Customers", {
      make: Tenant.makeMap(
        ["customers"],
        () => ({}) as Layer.Layer<WorkflowEngine.WorkflowEngine, "no licence", Tenant.Tenant>
      )
    }) {}
    const customers = (await DgenPromise.make({} as Layer.Layer<Customers>)).tenants(Customers)
    expect(customers.get("acme").workflow(Order)).type.toHaveProperty("execute")
    expect(customers.get("acme")).type.not.toHaveProperty("dispose")
    expect(dgen.tenants).type.not.toBeCallableWith(Customers)
  })
})
