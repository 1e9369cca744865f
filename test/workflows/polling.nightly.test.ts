/** Tests that a long polling loop costs the same in every round (rule W12). */
import { assert, describe, it } from "@effect/vitest"
import { Array, Effect, Layer } from "effect"
import { DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { countWork } from "../support/countWork.ts"
import { start, startFlow } from "./observe.ts"
import { step } from "./support.ts"

describe("the cost of a polling loop", () => {
  it.effect("the last hundred rounds of a polling loop cost as much as the first", () =>
    Effect.gen(function*() {
      const hundreds = 6
      const poll = (n: number) => Effect.andThen(step([], `poll ${n}`), Effect.sleep("1 minute"))
      const { counts } = yield* startFlow(Effect.as(Effect.forEach(Array.range(0, 100 * hundreds), poll), ""))
      yield* start()
      const hundred = Effect.gen(function*() {
        const before = counts.rows
        return { work: yield* countWork(TestClock.adjust("100 minutes")), rows: counts.rows - before }
      })
      const costs = yield* Effect.replicateEffect(hundred, hundreds)
      assert.isAbove(costs.at(-1)!.rows, 100)
      assert.isBelow(costs.at(-1)!.rows, 1.2 * costs[0]!.rows)
      assert.isBelow(costs.at(-1)!.work, 1.2 * costs[0]!.work)
    }).pipe(
      Effect.provide(
        DgenWorkflow.layer().pipe(
          Layer.provideMerge(Tenant.layer(["polling"])),
          Layer.provideMerge(MemoryBackend.layer)
        )
      )
    ))
})
