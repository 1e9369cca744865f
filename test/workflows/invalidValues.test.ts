/** The error for a payload, a signal or a result that its schema rejects names the workflow and the field, but no secret. */
import { assert, it } from "@effect/vitest"
import { Effect, Exit, Layer, ManagedRuntime, Redacted, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { inspect } from "node:util"
import { captureLogs } from "../server/support.ts"

/** The check quotes the card in its message, or in an exception. */
const Card = Schema.RedactedFromValue(Schema.String).check(Schema.makeFilter((card) => {
  const text = Redacted.value(card)
  if (text === "secret-throws") throw new Error(text)
  return text === "secret-valid" || `${text} is no card`
}))

const Invoice = Schema.Struct({ lines: Schema.Array(Schema.Struct({ cents: Schema.Int })), card: Card })
type Invoice = typeof Invoice.Type

const invoice = (cents: number, card = "secret-valid"): Invoice => ({ lines: [{ cents }], card: Redacted.make(card) })

const Bill = Workflow.make("Bill", { payload: Invoice, success: Invoice, idempotencyKey: () => "a" })
const Paid = DurableDeferred.make("paid", { success: Invoice, error: Invoice })
const token = DurableDeferred.tokenFromExecutionId(Paid, { workflow: Bill, executionId: "0".repeat(32) })

const App = Layer.provideMerge(DgenWorkflow.layer(), DgenTest.layer())

const run = (effect: Effect.Effect<unknown, unknown, Tenant.Tenant | WorkflowEngine.WorkflowEngine>) =>
  Effect.runPromise(Effect.provide(effect, App))

const withClient = async (use: (client: DgenPromise.WorkflowClient<Invoice, Invoice, never>) => Promise<unknown>) => {
  const dgen = await DgenPromise.make(ManagedRuntime.make(App))
  return use(dgen.workflow(Bill)).finally(() => dgen[Symbol.asyncDispose]())
}

const execute = (
  body: Effect.Effect<Invoice, never, WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance>
) => run(Effect.provide(Bill.execute(invoice(1)), Bill.toLayer(() => body)))

/** An invalid result stops the execution, so its error is that of the problem. */
const stopWith = (value: Invoice) =>
  Effect.all([Bill.execute(invoice(1), { discard: true }), DgenTest.awaitIdle()]).pipe(
    Effect.andThen(Admin.tenants.problems()),
    Effect.flatMap(({ items }) => Effect.die(new Error(items[0]?.error, { cause: items }))),
    Effect.provide(Bill.toLayer(() => Effect.succeed(value))),
    run
  )

const entryPoints: Record<string, (value: Invoice) => Promise<unknown>> = {
  "startTx": (value) => run(Tenant.transact(DgenWorkflow.startTx(Bill, value))),
  "completeTx": (value) => run(Tenant.transact(DgenWorkflow.completeTx(Paid, { token, exit: Exit.succeed(value) }))),
  "DurableDeferred.succeed": (value) => run(DurableDeferred.succeed(Paid, { token, value })),
  "DurableDeferred.fail": (error) => run(DurableDeferred.fail(Paid, { token, error })),
  "a promise client's start": (value) => withClient((client) => client.start(value)),
  "a promise client's execute": (value) => withClient((client) => client.execute(value)),
  "a promise client's executionId": (value) => withClient((client) => client.executionId(value)),
  "a promise client's succeed": (value) => withClient((client) => client.succeed(Paid, { token, value })),
  "a workflow's result": stopWith,
  "an activity's result": (value) =>
    execute(Activity.make({ name: "a", success: Invoice, execute: Effect.succeed(value) }))
}

const CASES = [
  [invoice(1.5), /workflow "?Bill.*lines\.0\.cents/],
  [invoice(1, "secret-invalid"), /workflow "?Bill.*card/],
  [invoice(1, "secret-throws"), /workflow "?Bill.*details are hidden/]
] as const

for (const [name, send] of Object.entries(entryPoints)) {
  it(`an invalid value for ${name} is an error that names the workflow and the field, but no secret`, () =>
    Promise.all(CASES.map(async ([value, expected]) => {
      const error = await send(value).then(() => assert.fail("the value was accepted"), (error: Error) => error)
      assert.match(error.message, expected)
      assert.notInclude(inspect(error, { depth: 20, customInspect: false }), "secret-")
    })))
}

it("the log of a parent names the invalid field of its child's payload, but no secret", async () => {
  const Parent = Workflow.make("Parent", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => `${n}` })
  const Vault = Workflow.make("Vault", {
    payload: { pins: Schema.RedactedFromValue(Schema.Record(Schema.String, Schema.Int)) },
    idempotencyKey: () => "a"
  })
  const children = [
    Effect.asVoid(Bill.execute(invoice(1.5))),
    Effect.asVoid(Bill.execute(invoice(1, "secret-invalid"))),
    Vault.execute({ pins: Redacted.make({ "secret-key": 1.5 }) })
  ]
  const logs = captureLogs()
  await Effect.forEach(children, (_, n) => Parent.execute({ n }, { discard: true })).pipe(
    Effect.andThen(DgenTest.awaitIdle()),
    Effect.provide(Layer.provide(Parent.toLayer(({ n }) => children[n]!), logs.layer)),
    run
  )
  const text = logs.lines.join("\n")
  for (const field of ["lines.0.cents", "card", "pins"]) assert.include(text, `at "${field}`)
  assert.notInclude(text, "secret-")
})
