/** Tests changes of an outbox that is damaged, or that another process changes first. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { MemoryBackend } from "effect-dgen"
import { NextSequences } from "../../../../src/internal/server/features/outbox/layout.ts"
import { actionJobScope } from "../../../../src/internal/server/features/outbox/storage.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { clearing, overtake } from "../../../support/commits.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { makeTests, rowsUnder, until } from "../../support.ts"
import { actionCounts, kinds, Mailer, makeRecorder, startWorker, tuid } from "./support.ts"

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

// A damaged job leaves index entries for a later cleanup, which the consistency check of `race` would report.
const test = makeTests(MemoryBackend.layer, "outbox")

test(
  "a purge leaves no key with the tuid of a server whose dead action is damaged",
  Effect.gen(function*() {
    const recorder = makeRecorder(() => Effect.fail("down"))
    const untilDead = until(actionCounts(Mailer), ({ dead }) => dead === 1)
    yield* Effect.scoped(Effect.all([submit("a"), startWorker(Mailer, recorder), untilDead]))
    yield* backgroundStep((tx) =>
      Effect.sync(() =>
        tx.set(actionJobScope(tx, "Mailer", "Send").keys.job(recorder.runs[0]!.id), Uint8Array.of(0xc1))
      )
    )
    const keysOfServer = Effect.map(
      rowsUnder((yield* CurrentTenant).prefix),
      (rows) => rows.map(({ key }) => Buffer.from(key).toString()).filter((key) => key.includes("mailer"))
    )
    assert.isNotEmpty(yield* keysOfServer)
    assert.deepStrictEqual(yield* Effect.andThen(purge, keysOfServer), [])
  })
)
