/** Tests the rules of an adaptive limit on generated policies and histories. */
import { assert, it } from "@effect/vitest"
import { Schema } from "effect"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { AdaptiveLimit, SLOW_MILLIS } from "../../../src/internal/base/scheduling/adaptiveLimit.ts"

const seed = Schema.Int.check(Schema.isBetween({ minimum: 1, maximum: 1_000_000 }))

/** Returns a limit after a random history, and the values that it has had. */
const generate = (seed: number) => {
  const random = new SeededRandom(seed)
  const min = random.between(1, 16)
  const initial = min + random.between(1, 64)
  const policy = { min, initial, max: initial * random.between(2, 9), fastFraction: random.between(1, 4) / 10 }
  const limit = new AdaptiveLimit(policy)
  const values = Array.from({ length: 300 }, () => {
    const slowness = random.next() * (random.chance(0.01) ? 50 : 1.2 * policy.fastFraction)
    limit.adapt(slowness, random.between(1, policy.max), random.chance(0.9) ? "waiting" : "met")
    return limit.value
  })
  const repeat = (count: number, slowness: number, demand: "waiting" | "met") => {
    for (let done = 0; done < count; done++) limit.adapt(slowness, limit.value, demand)
  }
  return { limit, policy, random, repeat, values }
}

it.prop("a limit stays between its minimum and its maximum", { seed }, ({ seed }) => {
  const { policy, values } = generate(seed)
  assert.isEmpty(values.filter((value) => !(policy.min <= value && value <= policy.max)))
})

it.prop("a round of fast work doubles a limit while more work waits", { seed }, ({ seed }) => {
  const { limit, policy, repeat } = generate(seed)
  const before = limit.value
  repeat(before, policy.fastFraction, "waiting")
  assert.approximately(limit.value, Math.min(policy.max, 2 * before), 1)
})

it.prop("a limit grows only to its initial value while no work waits", { seed }, ({ seed }) => {
  const { limit, policy, repeat } = generate(seed)
  const before = limit.value
  repeat(policy.max, 0, "met")
  assert.approximately(limit.value, Math.max(before, policy.initial), 1)
})

it.prop("work that is neither fast nor slow returns a limit to its initial value", { seed }, ({ seed }) => {
  const { limit, policy, repeat } = generate(seed)
  repeat(2 * policy.max, 0.45, "waiting")
  assert.strictEqual(limit.value, policy.initial)
})

it.prop("slow work lowers a limit at once to where it would be in time, and never raises it", { seed }, ({ seed }) => {
  const { limit, policy, random } = generate(seed)
  const [before, slowness, concurrency] = [limit.value, 1.01 + 9 * random.next(), random.between(1, policy.max)]
  limit.adapt(slowness, concurrency, "waiting")
  const lowered = limit.value
  assert.isAtMost(lowered, Math.min(before, Math.max(policy.min, concurrency / slowness)))
  limit.adapt(slowness, concurrency, "waiting")
  assert.strictEqual(limit.value, lowered, "other work of the same round lowers it no further")
})

it.prop("a limit keeps its growth while that is needed, and loses it after a pause", { seed }, ({ seed }) => {
  const { limit, policy, repeat } = generate(seed)
  repeat(policy.max, 0, "waiting")
  for (const round of [1, 2, 3]) limit.add(policy.initial, round * SLOW_MILLIS)
  assert.strictEqual(limit.value, policy.max)
  limit.add(1, 4 * SLOW_MILLIS + 1)
  assert.strictEqual(limit.value, policy.initial)
})
