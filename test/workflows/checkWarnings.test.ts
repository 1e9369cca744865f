/** Tests what a deployment check logs while it replays executions. */
// oxlint-disable no-restricted-imports
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { randomBytes } from "node:crypto"
import { deploy, statusAfter, test } from "./deploys.ts"
import { awaitGate, checkFlow, start } from "./observe.ts"

test("a deployment check logs a warning once, however many executions it replays", function*(logs) {
  const body = Effect.andThen(Effect.sync(() => randomBytes(8)), awaitGate)
  const countWarnings = () => logs.filter((line) => line.includes("randomBytes")).length
  yield* Effect.all([deploy(body), start(1), start(2), start(3)])
  assert.deepStrictEqual([yield* statusAfter("1 minute", 3), countWarnings()], ["suspended", 1])
  assert.deepStrictEqual([yield* checkFlow(body), countWarnings()], [[], 2])
})
