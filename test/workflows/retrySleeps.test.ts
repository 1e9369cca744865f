/** Compares what the plan of a retry says about a sleep with how long that sleep then waits. */
import { assert } from "@effect/vitest"
import { Clock, Effect } from "effect"
import { DurableClock } from "effect/workflow"
import { formatPlan } from "../../src/internal/tools/admin/workflows/retryPlan.ts"
import { failOnce, result, retry, test } from "./controlled.ts"
import { concurrently, inOrder, startFlow } from "./observe.ts"
import { type Body, step } from "./support.ts"

const MILLIS = 40_000

const named = Effect.as(DurableClock.sleep({ name: "cool", duration: MILLIS }), "")
const unnamed = Effect.as(Effect.sleep(MILLIS), "")
const UNNAMED = "40 seconds"
const [quote, pack] = [step([], "quote"), step([], "pack")]
const slowPack = step([], "pack", Effect.sleep(500))
const short = Effect.as(DurableClock.sleep({ name: "short", duration: 100 }), "")

const cases: ReadonlyArray<readonly [title: string, body: Body, from: string, name: string, waits: boolean]> = [
  ["a named sleep that is the step", inOrder(quote, named), "cool", "cool", false],
  ["a named sleep that is the first step", named, "cool", "cool", false],
  ["a named sleep after the step", inOrder(quote, named), "quote", "cool", true],
  ["a named sleep after a sleep that is the step", inOrder(quote, short, named), "short", "cool", true],
  ["a named sleep beside the step", inOrder(quote, concurrently(named, slowPack)), "pack", "cool", false],
  ["a named sleep after an earlier branch", concurrently(inOrder(quote, named), slowPack), "pack", "cool", false],
  ["a named sleep after a later branch", concurrently(inOrder(slowPack, named), quote), "quote", "cool", true],
  ["a named sleep inside the step", inOrder(quote, step([], "pack", named)), "pack", "cool", true],
  ["a named sleep inside an activity", inOrder(quote, step([], "pack", named)), "cool", "cool", true],
  ["an unnamed sleep that is the step", inOrder(quote, unnamed), UNNAMED, UNNAMED, true],
  ["an unnamed sleep that is the first step", unnamed, UNNAMED, UNNAMED, true],
  ["an unnamed sleep after the step", inOrder(pack, unnamed), "pack", UNNAMED, true],
  ["an unnamed sleep beside the step", inOrder(quote, concurrently(unnamed, slowPack)), "pack", UNNAMED, true]
]

for (const [title, body, from, name, waits] of cases) {
  test(`the plan of a retry says that ${title} ${waits ? "waits again" : "keeps its deadline"}`, function*() {
    yield* startFlow(inOrder(body, step([], "ship", failOnce())))
    yield* Effect.flip(result)
    const plan = yield* retry({ from })
    const startedAt = yield* Clock.currentTimeMillis
    yield* result
    assert.strictEqual((yield* Clock.currentTimeMillis) - startedAt >= MILLIS, waits)
    assert.match(formatPlan(plan), RegExp(`${waits ? "Waits again" : "Keeps its deadline"}[^.]*sleep "${name}"`))
    assert.notMatch(formatPlan(plan), /second time[^.]*sleep/)
  })
}
