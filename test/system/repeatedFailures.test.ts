/** Tests that one failure in many places is logged as a few entries and a count. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Schedule, Schema, type Scope } from "effect"
import { DgenServer, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { maskIds } from "../../src/internal/base/telemetry/fingerprint.ts"
import { logError, logUnlessRepeated } from "../../src/internal/base/telemetry/logging.ts"
import { captureLogs } from "../server/support.ts"
import { itVirtual } from "../support/itVirtual.ts"

type Logs = ReturnType<typeof captureLogs>

const tenant = Layer.provide(Tenant.layer(["logs"]), MemoryBackend.layer)

const test = (title: string, body: (logs: Logs) => Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>) =>
  itVirtual(title, () => {
    const logs = captureLogs()
    return Effect.provide(Effect.scoped(body(logs)), Layer.provideMerge(tenant, logs.layer))
  }, "10 minutes")

/** The number of failures that each line stands for. */
const counts = ({ lines }: Logs) => lines.map((line) => Number(/(\d+) more entr/.exec(line)?.[1] ?? 1))

const times = <A, E, R>(count: number, run: (n: number) => Effect.Effect<A, E, R>) =>
  Effect.forEach(Array(count).keys(), run)

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast({ payload: Schema.String }) }
}) {}

const cart = Cart.behaviour({ init: Effect.succeed(0), handlers: { Add: (text) => Effect.die(new Error(text)) } })

test(
  "one bug in many servers is logged five times and counted, and another failure is logged at once",
  Effect.fnUntraced(function*(logs) {
    const add = (id: string, text: string) =>
      Effect.flatMap(Cart.client({ tuid: [id] }), (client) => client.cast("Add", text))
    yield* Layer.build(Cart.layerHost(cart, { restart: Schedule.spaced("1 hour") }))
    yield* times(40, (n) => add("x".repeat(n), `item ${n} of ${"x".repeat(n + 1)} has no price`))
    yield* Effect.all([Effect.sleep("1 second"), add("other", "no such currency"), Effect.sleep("10 seconds")])
    assert.deepStrictEqual(counts(logs), [1, 1, 1, 1, 1, 1, 35])
    assert.include(logs.lines[0], "repeatedFailures.test.ts")
    assert.include(logs.lines[5], "no such currency")
  })
)

test(
  "one bug in many executions is logged five times and counted",
  Effect.fnUntraced(function*(logs) {
    const Flow = Workflow.make("Flow", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => "k".repeat(n + 1) })
    const engine = yield* Layer.build(
      Layer.provideMerge(Flow.toLayer(() => Effect.die(new Error("a bug"))), DgenWorkflow.layer())
    )
    yield* Effect.provide(times(12, (n) => Flow.execute({ n }, { discard: true })), engine)
    yield* Effect.sleep("15 seconds")
    assert.deepStrictEqual(counts(logs), [1, 1, 1, 1, 1, 7])
  })
)

test(
  "a failure that goes on is summarized once a minute, and is logged in full after a quiet time",
  Effect.fnUntraced(function*(logs) {
    yield* times(100, () => Effect.delay(logError("failed"), 1_001))
    yield* Effect.delay(logError("failed"), "6 minutes")
    assert.deepStrictEqual(counts(logs), [1, 1, 1, 1, 1, 10, 60, 25, 1])
  })
)

test(
  "errors with ever new messages are bounded, and hide no error from another place",
  Effect.fnUntraced(function*(logs) {
    yield* times(50, (n) => logError("failed", new Error("x".repeat(n + 1))))
    assert.lengthOf(logs.lines, 20)
    yield* logError("failed", new Error("x"))
    assert.lengthOf(logs.lines, 21)
  })
)

test(
  "a group that makes room for others writes its count",
  Effect.fnUntraced(function*(logs) {
    yield* times(8, () => logError("failed"))
    yield* times(600, (n) => logError(`Definition${n} failed`))
    assert.strictEqual(logs.count("3 more entries"), 1)
    assert.lengthOf(logs.lines, 606)
  })
)

test(
  "a counted entry returns the id of a written one",
  Effect.fnUntraced(function*() {
    const ids = yield* times(7, (n) => logUnlessRepeated("Error", "failed", "why", { id: `${n}` }))
    assert.strictEqual(ids.join(""), "0123400")
  })
)

it.effect("the pending count is written when the last tenant layer closes", () =>
  Effect.gen(function*() {
    const logs = captureLogs()
    yield* Effect.provide(times(8, () => logError("failed")), Layer.provideMerge(tenant, logs.layer))
    assert.deepStrictEqual(counts(logs), [1, 1, 1, 1, 1, 3])
  }))

it.each([
  [`Cart2 ["a]",[1]]: handling "Add2" crashed`, `Cart2 #: handling "Add2" crashed`],
  [`jobs of type ["mail", 2]: job "ann" failed on attempt 3`, `jobs of type ["mail", 2]: job # failed on attempt #`],
  [
    `the projection "p" failed to handle the event AAb_c of [1]`,
    `the projection "p" failed to handle the event # of #`
  ],
  [`workflow "W", execution "ab": the activity "pay 17" waits`, `workflow "W", execution #: the activity "pay #" waits`]
])("the kind of %s has its names and no ids", (text, kind) => assert.strictEqual(maskIds(text), kind))
