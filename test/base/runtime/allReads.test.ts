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

  it(`a group of ${kind} reads can be interrupted, and then ignores its responses`, () => {
    const { fiber, responders } = start()
    fiber.interruptUnsafe()
    for (const respond of responders) respond(Exit.succeed(0))
    assert.isTrue(Exit.hasInterrupts(fiber.pollUnsafe()!))
  })

  it(`a group of ${kind} reads can succeed, fail or throw while it is sent`, () => {
    const run = (last: () => Exit.Exit<number, string>) => {
      const first = callbackRead<number, string>((respond) => respond(Exit.succeed(1)))
      const second = callbackRead<number, string>((respond) => respond(last()))
      return Effect.runSyncExit(allReads([first, kind === "plain" ? second : Effect.map(second, Math.abs)]))
    }
    assert.deepStrictEqual<unknown>(run(() => Exit.succeed(2)), Exit.succeed([1, 2]))
    assert.deepStrictEqual(run(() => Exit.fail("refused")), Exit.fail("refused"))
    assert.isTrue(Exit.hasDies(run(() => assert.fail())))
  })
}
