/** Tests changes of an outbox that is damaged, or that another process changes first. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { NextSequences } from "../../../../src/internal/server/features/outbox/layout.ts"
import { clearing, overtake } from "../../../support/commits.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { kinds, Mailer, makeRecorder, startWorker, tuid } from "./support.ts"

/** Requests an action for each part of an item such as "a+b", and runs none. */
const submit = (item: string) =>
  Effect.flatMap(
    kinds.started.run(makeRecorder(), { consume: false }),
    (mailer) => mailer.priorityCall("Submit", { item })
  )

/** Runs a worker for a second, and returns the items of the actions that it has run. */
const work = Effect.scoped(Effect.gen(function*() {
  const recorder = makeRecorder()
  yield* Effect.andThen(startWorker(Mailer, recorder), Effect.sleep(1_000))
  return recorder.runs.map(({ item }) => item)
}))

const purge = Mailer.purge({ prefix: tuid })

race("an action runs if the outbox has emptied before the commit that requests it", function*() {
  yield* Effect.andThen(submit("first"), overtake(submit("second"), work, "second"))
  assert.deepStrictEqual(yield* work, ["second"])
})

race("an action runs if it is requested before the commit that empties the outbox", function*() {
  const [items] = yield* Effect.andThen(submit("first"), overtake(work, submit("second"), clearing("head")))
  assert.deepStrictEqual(items, ["first", "second"])
})

for (const [place, earlier] of [["first", "none"], ["waiting", "head"]] as const) {
  race(`a purge deletes a ${place} action that was requested before its commit`, function*() {
    yield* Effect.andThen(submit(earlier), overtake(purge, submit("secret"), clearing("head")))
    assert.deepStrictEqual(yield* work, [])
  })
}

race("an action that is requested after the sequence number was damaged runs after the earlier ones", function*() {
  yield* submit("a+b+c")
  yield* backgroundStep((tx) =>
    Effect.sync(() => tx.set(NextSequences.in(tx.prefix, ["Mailer"]).pack([tuid]), Uint8Array.of(0xc1)))
  )
  assert.deepStrictEqual(yield* Effect.andThen(submit("d"), work), ["a", "b", "c", "d"])
})
