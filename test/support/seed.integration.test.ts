import { assert, describe, expect, it } from "@effect/vitest"
import { Arbitrary, Effect, Random, Schema } from "effect"
import { execFile } from "node:child_process"
import { promisify } from "node:util"
import { seedMathRandom } from "./seed.ts"

const evaluate = async (code: string, variables: NodeJS.ProcessEnv = {}) =>
  (await promisify(execFile)(process.execPath, ["-e", code], { env: { ...process.env, ...variables } })).stdout

const SEED_MODULE = JSON.stringify(new URL("seed.ts", import.meta.url))
const printSeed = (SEED?: string) =>
  evaluate(`process.stdout.write(String((await import(${SEED_MODULE})).seed))`, { SEED })

const DRAW = "console.log(Math.random())"

describe("the seed of a test run", () => {
  it("the seed is fixed, given, or drawn and printed, and a misspelt one is refused", async () => {
    assert.strictEqual(await printSeed(), "1")
    assert.strictEqual(await printSeed("4711"), "4711")
    assert.match(await printSeed("random"), /^Replay this run with SEED=(\d+)\n\1$/)
    await expect(printSeed("radnom")).rejects.toThrow("SEED must be a positive integer")
  })

  it.effect("Effect's Random and generated values depend only on the seed and the name of the test", ({ task }) =>
    Effect.gen(function*() {
      const draw = Effect.all([Random.next, Arbitrary.sampleEffect(Arbitrary.schema(Schema.String))])
      const first = yield* draw
      assert.notDeepEqual(yield* draw, first)
      seedMathRandom(task.fullName)
      assert.deepStrictEqual(yield* draw, first)
    }))

  it("child processes draw different numbers, which only the same seed repeats", async () => {
    const drawInChildren = (SEED: string) => {
      seedMathRandom("parent")
      return Promise.all([evaluate(DRAW, { SEED }), evaluate(DRAW, { SEED })])
    }
    const first = await drawInChildren("5")
    assert.notStrictEqual(first[0], first[1])
    assert.deepStrictEqual(await drawInChildren("5"), first)
    assert.notDeepEqual(await drawInChildren("6"), first)
  })
})
