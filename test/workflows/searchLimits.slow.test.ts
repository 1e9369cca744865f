/** Tests that the tools admit it when an execution has started more work than their search for unfinished work covers. */
import { assert } from "@effect/vitest"
import { Array, Effect } from "effect"
import { Tenant } from "effect-dgen"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { keyOf, writeEntry } from "../../src/internal/workflows/storage/layout.ts"
import { deploy, detailAfter, test } from "./deploys.ts"
import { Flow, start, undoable } from "./observe.ts"

/** Adds the links to children that have since been removed, which is much faster than running that many. */
const addChildren = Effect.fnUntraced(function*(count: number, resultLength: number) {
  const address = { workflow: "Flow", id: yield* Flow.executionId({ n: 1 }) }
  const entry = { at: 0, value: { _tag: "Success", value: "x".repeat(resultLength) } }
  for (const ids of Array.chunksOf(Array.range(1, count), 50)) {
    yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
      for (const id of ids) writeEntry(tx, keyOf(tx, address, "history", ["child", "Child", `${id}`]), entry)
    }))
  }
})

const HISTORIES: Record<string, readonly [children: number, resultLength: number]> = {
  "more than 2,000 children": [2_001, 1],
  "more than 10 MB of its children's results": [400, 40_000]
}

for (const [size, [children, resultLength]] of Object.entries(HISTORIES)) {
  test(`the tools do not say that nothing is unfinished if an execution has ${size}`, function*() {
    yield* Effect.andThen(deploy(Effect.orDie(Effect.timeout(undoable([], "hotel", Effect.never), 100))), start())
    assert.isTrue((yield* detailAfter("10 minutes")).unsettled!.isReady)
    yield* addChildren(children, resultLength)
    const { isReady, progress } = (yield* detailAfter(0)).unsettled!
    assert.isFalse(isReady)
    assert.include(progress, "more work than the tools can examine")
  })
}
