/** A group of callback reads has the same result whether or not a combinator has wrapped them. */
import { assert, it } from "@effect/vitest"
import { Effect, Exit } from "effect"
import { allReads, callbackRead } from "../../../src/internal/base/runtime/eager.ts"

for (const kind of ["plain", "wrapped"]) {
  const start = () => {
    const responders: Array<(response: Exit.Exit<number, string>) => void> = []
    const read = callbackRead<number, string>((respond) => responders.push(respond))
    const last = kind === "plain" ? read : Effect.map(read, Math.abs)
    return { fiber: Effect.runFork(allReads([read, read, last])), responders }
  }

  it(`${kind} reads are sent together, and their results keep the order of the reads`, () => {
    const { fiber, responders } = start()
    for (const index of [2, 0, 1]) {
      assert.isUndefined(fiber.pollUnsafe())
      responders[index]!(Exit.succeed(index))
    }
    assert.deepStrictEqual(fiber.pollUnsafe(), Exit.succeed([0, 1, 2]))
  })

  it(`a group of ${kind} reads fails with its first failure, without waiting for the others`, () => {
    const { fiber, responders } = start()
    responders[1]!(Exit.fail("first"))
    responders[0]!(Exit.fail("second"))
    assert.deepStrictEqual(fiber.pollUnsafe(), Exit.fail("first"))
  })
}
