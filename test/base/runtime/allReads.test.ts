import { assert, it } from "@effect/vitest"
import { Effect, Exit } from "effect"
import { allReads } from "../../../src/internal/base/runtime/eager.ts"

const start = () => {
  const responders: Array<(response: Exit.Exit<number, string>) => void> = []
  const read = Effect.callback<number, string>((respond) => void responders.push(respond))
  return { fiber: Effect.runFork(allReads([read, read, read])), responders }
}

it("reads are sent together, and their results keep the order of the reads", () => {
  const { fiber, responders } = start()
  for (const index of [2, 0, 1]) {
    assert.isUndefined(fiber.pollUnsafe())
    responders[index]!(Exit.succeed(index))
  }
  assert.deepStrictEqual(fiber.pollUnsafe(), Exit.succeed([0, 1, 2]))
})

it("a group of reads fails with its first failure, without waiting for the others", () => {
  const { fiber, responders } = start()
  responders[1]!(Exit.fail("first"))
  responders[0]!(Exit.fail("second"))
  assert.deepStrictEqual(fiber.pollUnsafe(), Exit.fail("first"))
})

it("a group of reads can be interrupted, and then ignores its responses", () => {
  const { fiber, responders } = start()
  fiber.interruptUnsafe()
  for (const respond of responders) respond(Exit.succeed(0))
  assert.isTrue(Exit.hasInterrupts(fiber.pollUnsafe()!))
})

it("a group of reads can succeed, fail or throw while it is sent", () => {
  const run = (last: () => Exit.Exit<number, string>) => {
    const first = Effect.callback<number, string>((respond) => respond(Exit.succeed(1)))
    const second = Effect.callback<number, string>((respond) => respond(last()))
    return Effect.runSyncExit(allReads([first, second]))
  }
  assert.deepStrictEqual<unknown>(run(() => Exit.succeed(2)), Exit.succeed([1, 2]))
  assert.deepStrictEqual(run(() => Exit.fail("refused")), Exit.fail("refused"))
  assert.isTrue(Exit.hasDies(run(() => assert.fail())))
})
