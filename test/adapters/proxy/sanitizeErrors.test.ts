import { assert, it } from "@effect/vitest"
import { Cause, Effect, Logger } from "effect"
import { DgenProxy, DgenServer } from "effect-dgen"
import { sanitizeCause } from "../../../src/internal/adapters/proxy/server/sanitizeErrors.ts"

const message = { server: "Cart", tuid: `["private"]`, tag: "Add" }

const sanitize = (error: unknown) =>
  sanitizeCause({ server: "Cart", tag: "Add", address: "public", key: undefined }, Cause.fail(error))

for (const error of [new DgenServer.Locked(message), new DgenServer.PayloadTooLarge({ ...message, limitBytes: 1 })]) {
  it.effect(`${error._tag} without its optional field reaches the client, with the address of the request`, () =>
    Effect.gen(function*() {
      assert.deepInclude(yield* sanitize(error), { _tag: error._tag, tuid: "public" })
    }))
}

it.effect("the error for an unknown tag, which lists the private messages, is hidden from the client", () =>
  Effect.gen(function*() {
    const error = new DgenServer.InvalidOption({ ...message, option: "tag", problem: "Use one of: Refund" })
    assert.instanceOf(yield* sanitize(error), DgenProxy.InternalError)
  }).pipe(Effect.provide(Logger.layer([]))))

const ERRORS = [
  new DgenServer.CallTimeout({ ...message, timeoutMillis: 1, storeError: "private" }),
  new DgenServer.DeadLettered({ ...message, attempts: 1, cause: "private" }),
  new DgenServer.HandlerCrashed({ ...message, cause: "private" }),
  new DgenServer.InvalidTuid({ server: "Cart", problem: "private" }),
  new DgenServer.InvalidOption({ ...message, option: "idempotencyKey", problem: "private" }),
  new DgenServer.InvalidPayload({ ...message, field: "", problem: "" }),
  new DgenServer.LockFenced({ ...message, requeued: true }),
  new DgenServer.MessageExpired(message),
  new DgenServer.MessageRemoved(message),
  new DgenServer.Overloaded({ ...message, waitedMillis: 1, storeError: "private" }),
  new DgenServer.ServerKilled(message),
  new DgenServer.UniqueViolation({ ...message, index: "email" }),
  new DgenServer.WouldDeadlock(message)
]

for (const error of ERRORS) {
  it.effect(`a client learns neither the tuid nor the internal details of ${error._tag}`, () =>
    Effect.gen(function*() {
      assert.notInclude(JSON.stringify(yield* sanitize(error)), "private")
    }).pipe(Effect.provide(Logger.layer([]))))
}
