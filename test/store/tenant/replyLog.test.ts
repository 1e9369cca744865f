/** The log through which a tenant layer gets the replies of other processes. */
import { assert } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { writeReply } from "../../../src/internal/store/messaging/pendingReplies.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { controlledProcess } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"
import { atOnce } from "../../support/within.ts"

race("calls of two layers with the same number each get their own reply from one commit", function*() {
  const layers = [yield* CurrentTenant, yield* (yield* controlledProcess).run(CurrentTenant)] as const
  const calls = layers.map(({ instance, pendingReplies }) => ({ instance, ...pendingReplies.register() }))
  assert.deepStrictEqual(calls.map(({ id, instance }) => layers[0].pendingReplies.has(instance, id)), [true, false])
  const replies = yield* Effect.forkChild(Effect.forEach(calls, ({ reply }) => reply, { concurrency: 2 }))
  yield* Effect.sleep(10)
  yield* backgroundStep((tx) =>
    Effect.sync(() => calls.forEach(({ id, instance }, n) => writeReply(tx, instance, [id], Uint8Array.of(n))))
  )
  assert.deepStrictEqual((yield* atOnce(Fiber.join(replies))).map(([n]) => n), [0, 1])
})

race("a reply behind a full page arrives at once, and a trim does not delete it unread", function*() {
  const { instance, pendingReplies } = yield* CurrentTenant
  const { id, reply } = pendingReplies.register()
  // A long reply has an entry of its own.
  const long = new Uint8Array(1_001)
  yield* backgroundStep((tx) =>
    Effect.sync(() => {
      for (let n = 1_000; n >= 0; n--) writeReply(tx, instance, [id + n], long)
    })
  )
  yield* Effect.all([pendingReplies.trim, atOnce(reply), pendingReplies.trim])
})
