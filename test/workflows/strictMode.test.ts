/** Tests that each refusal of a guard fails the execution in strict mode, so that a test does not wait for ever. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { deploy, statusAfter, strictTest } from "./deploys.ts"
import { Flow, inOrder, start } from "./observe.ts"
import { type Body, defectOf, step } from "./support.ts"

const Parcel = Workflow.make("Parcel", {
  payload: { order: Schema.String, item: Schema.String },
  idempotencyKey: ({ order }) => order
})

const parcels = Parcel.toLayer(() => Effect.void)

const ship = (item: string, options = {}): Body => Effect.as(Parcel.execute({ order: "a", item }, options), "")

const withKey = (name: string): Body => step([], name, DgenWorkflow.idempotencyKey("charge"))

const useStore = Effect.as(Tenant.transact(Effect.void), "") as unknown as Body

const OTHER_PAYLOAD = "whose key was used before"

const MISTAKES: Record<string, readonly [Body, message: string]> = {
  "a promise": [Effect.promise(async () => ""), "awaits a promise"],
  "a use of the store": [useStore, "uses Tenant.transact outside an activity"],
  "a use of the store whose refusal is caught": [Effect.catchCause(useStore, () => Effect.succeed("")), "uses Tenant"],
  "a reused name": [inOrder(step([], "charge"), step([], "charge")), "is called again"],
  "a reused key of a provider": [inOrder(withKey("charge 1"), withKey("charge 2")), "derives the idempotency key"],
  "two payloads for one child": [inOrder(ship("book"), ship("pen")), OTHER_PAYLOAD]
}

for (const [mistake, [body, message]] of Object.entries(MISTAKES)) {
  strictTest(`${mistake} fails the execution in strict mode`, function*() {
    yield* Effect.all([deploy(body, parcels), start()])
    assert.strictEqual(yield* statusAfter("1 minute"), "failed")
    assert.include(yield* defectOf(Flow.execute({ n: 1 })), message)
  })
}

for (const [kind, options] of Object.entries({ child: {}, "detached execution": { detached: true, discard: true } })) {
  strictTest(`a ${kind} that another caller has started with another payload fails in strict mode`, function*() {
    yield* Effect.all([deploy(ship("pen", options), parcels), ship("book") as Effect.Effect<string>, start()])
    assert.strictEqual(yield* statusAfter("1 minute"), "failed")
    assert.include(yield* defectOf(Flow.execute({ n: 1 })), OTHER_PAYLOAD)
  })
}
