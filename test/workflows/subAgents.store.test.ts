/** Tests the recipe of docs/how-to/agent.md that stops the model request of a sub-agent. */
import { assert, it } from "@effect/vitest"
import { Effect, Latch, Layer, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import * as fs from "node:fs"
import { untilTrue } from "../support/until.ts"
import { Flow, start, untilStatus, withAndWithoutCache } from "./observe.ts"
import { startProcess, workflowSuite } from "./support.ts"

// recipe
const Research = Workflow.make("Research", {
  payload: { id: Schema.String, question: Schema.String },
  success: Schema.String,
  idempotencyKey: ({ id }) => id
}).annotate(DgenWorkflow.InterruptGrace, 0)
// recipe

const payload = { id: "1", question: "Why?" }

/** Interrupts an agent while the model request of its sub-agent is open. */
const stopAgent = Effect.fnUntraced(
  function*(subAgent: typeof Research, unsafe: boolean, options?: DgenWorkflow.LayerOptions) {
    const log: Array<string> = []
    const answer = Latch.makeUnsafe()
    const request = Effect.sync(() => log.push("asked")).pipe(
      Effect.andThen(answer.await),
      Effect.map(() => String(log.push("answered"))),
      Effect.onInterrupt(() => Effect.sync(() => log.push("cancelled")))
    )
    const worker = subAgent.toLayer(() => Activity.make({ name: "ask", success: Schema.String, execute: request }))
    yield* startProcess(Layer.merge(Flow.toLayer(() => subAgent.execute(payload)), worker), options)
    const id = yield* start()
    yield* Effect.andThen(untilTrue(() => log.includes("asked")), untilStatus("suspended"))
    yield* Tenant.transact(DgenWorkflow.interruptTx(Flow, id, { unsafe }))
    return { answer, log }
  }
)

workflowSuite("stopping a sub-agent", (test) => {
  test(
    "without a grace, an unsafe interrupt of a parent lets the activity of its child end",
    Effect.gen(function*() {
      const { answer, log } = yield* stopAgent(Research.annotate(DgenWorkflow.InterruptGrace, Infinity), true)
      yield* Effect.andThen(Effect.delay(answer.open, 1_000), untilStatus("interrupted"))
      assert.deepStrictEqual(log, ["asked", "answered"])
    })
  )

  for (const unsafe of [false, true]) {
    withAndWithoutCache(
      test,
      `the request of a sub-agent is cancelled when its parent is interrupted ${unsafe ? "unsafely" : "safely"}`,
      (options) =>
        Effect.gen(function*() {
          const { log } = yield* stopAgent(Research, unsafe, options)
          yield* untilStatus("interrupted")
          assert.deepStrictEqual(log, ["asked", "cancelled"])
        })
    )
  }
})

it("the agent's page shows the recipe for a sub-agent that is tested here", () => {
  const read = (path: string) => fs.readFileSync(new URL(path, import.meta.url), "utf8").replaceAll(/\s+/g, "")
  assert.include(read("../../docs/how-to/agent.md"), read(import.meta.url).split("//recipe")[1]!)
})
