import { assert, it } from "@effect/vitest"
import { AdaptiveLimit } from "../../../src/internal/base/runtime/adaptiveLimit.ts"

it("a limit grows to its maximum while work is fast, but stays near twice its initial value in a saturated process", () => {
  let isSaturated = false
  const limit = new AdaptiveLimit({
    min: 1,
    initial: 100,
    max: 1_000,
    fastFraction: 0.5,
    isSaturated: () => isSaturated
  })
  const afterFastWork = () => {
    for (let count = 0; count < 2_000; count++) limit.adapt(0.1, limit.value, "waiting")
    return limit.value
  }
  assert.strictEqual(afterFastWork(), 1_000)
  isSaturated = true
  assert.approximately(afterFastWork(), 200, 1)
})
