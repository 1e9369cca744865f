/** Tests that a failure which is too large to store keeps its message. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Activity } from "effect/workflow"
import { Flow, startFlow } from "./observe.ts"
import { type Body, defectOf, step, workflowSuite } from "./support.ts"

const RESPONSE = "x".repeat(6_000_000)

class Declined extends Schema.TaggedError<Declined>()("Declined", { message: Schema.String, cause: Schema.Defect() }) {}

const crash = Effect.die(new Error("card declined", { cause: { response: RESPONSE } }))

const DEFECTS: Record<string, Body> = {
  "a defect of the function": crash,
  "a defect of an activity": step([], "charge", crash),
  "an error that cannot be shortened": step([], "charge", Effect.fail(`card declined ${RESPONSE}`))
}

workflowSuite("large errors", (test) => {
  for (const [kind, body] of Object.entries(DEFECTS)) {
    test(
      `${kind} keeps its message although it has 6 MB`,
      Effect.gen(function*() {
        yield* startFlow(body)
        assert.include(yield* defectOf(Flow.execute({ n: 1 })), "card declined")
      })
    )
  }

  test(
    "the function can handle a declared error whose cause has 6 MB",
    Effect.gen(function*() {
      const execute = Effect.fail(new Declined({ message: "card declined", cause: new Error(RESPONSE) }))
      const charge = Activity.make({ name: "charge", success: Schema.String, error: Declined, execute })
      yield* startFlow(Effect.catchTag(charge, "Declined", ({ message }) => Effect.succeed(message)))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "card declined")
    })
  )
})
