/** Tests the recipe of docs/how-to/agent.md that stops the model request of a sub-agent. */
import { assert, it } from "@effect/vitest"
import { Effect, Latch, Layer, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import * as fs from "node:fs"
import { untilTrue } from "../support/until.ts"
import { Flow, start, untilStatus, withAndWithoutCache } from "./observe.ts"
import { type Body, startProcess, workflowSuite } from "./support.ts"

// recipe
const Research = Workflow.make("Research", {
  payload: { id: Schema.String, question: Schema.String },
  success: Schema.String,
  idempotencyKey: ({ id }) => id
})

const research = Effect.fnUntraced(function*(id: string, question: string) {
  const cancel = (executionId: string) =>
    DgenWorkflow.activityTx({
      name: `stop research ${id}`,
      execute: Effect.asVoid(DgenWorkflow.interruptTx(Research, executionId, { unsafe: true }))
    })
  yield* Effect.uninterruptible(
    Workflow.withCompensation(Research.execute({ id, question }, { discard: true }), cancel)
  )
  return yield* Research.execute({ id, question })
})
// recipe

const payload = { id: "1", question: "Why?" }

/** Interrupts an agent while the model request of its sub-agent is open, and waits until the agent has ended. */
const stopAgent = Effect.fnUntraced(function*(agent: Body, unsafe: boolean, options?: DgenWorkflow.LayerOptions) {
  const log: Array<string> = []
  const answer = Latch.makeUnsafe()
  const request = Effect.sync(() => log.push("asked")).pipe(
    Effect.andThen(answer.await),
    Effect.map(() => String(log.push("answered"))),
    Effect.onInterrupt(() => Effect.sync(() => log.push("cancelled")))
  )
  const subAgent = Research.toLayer(() => Activity.make({ name: "ask", success: Schema.String, execute: request }))
  yield* startProcess(Layer.merge(Flow.toLayer(() => agent), subAgent), options)
  const id = yield* start()
  yield* Effect.andThen(untilTrue(() => log.includes("asked")), untilStatus("suspended"))
  yield* Effect.andThen(Tenant.transact(DgenWorkflow.interruptTx(Flow, id, { unsafe })), untilStatus("interrupted"))
  return { answer, log }
})

workflowSuite("stopping a sub-agent", (test) => {
  test(
    "an unsafe interrupt of a parent lets the activity of its child end",
    Effect.gen(function*() {
      const { answer, log } = yield* stopAgent(Research.execute(payload), true)
      yield* Effect.andThen(Effect.delay(answer.open, 1_000), Effect.exit(Research.execute(payload)))
      assert.deepStrictEqual(log, ["asked", "answered"])
    })
  )

  for (const unsafe of [false, true]) {
    withAndWithoutCache(
      test,
      `a compensation cancels the request of a sub-agent whose parent is interrupted ${unsafe ? "unsafely" : "safely"}`,
      (options) =>
        Effect.gen(function*() {
          const { log } = yield* stopAgent(research(payload.id, payload.question), unsafe, options)
          yield* Effect.exit(Research.execute(payload))
          assert.deepStrictEqual(log, ["asked", "cancelled"])
        })
    )
  }
})

it("the agent's page shows the recipe for a sub-agent that is tested here", () => {
  const read = (path: string) => fs.readFileSync(new URL(path, import.meta.url), "utf8").replaceAll(/\s+/g, "")
  assert.include(read("../../docs/how-to/agent.md"), read(import.meta.url).split("//recipe")[1]!)
})
