/** Tests deferred replies that come too late for their idempotency record. */
import { assert } from "@effect/vitest"
import { Effect, Exit } from "effect"
import { Tenant } from "effect-dgen"
import { overtake } from "../../../support/commits.ts"
import { race } from "../../../support/races.ts"
import { HostedCheckout, kinds } from "./support.ts"

const { client, kill, run } = kinds.hosted

/** Makes a call whose caller times out, and returns a function that replies to it. */
const defer = Effect.fnUntraced(function*(item: string) {
  const server = yield* client
  yield* Effect.flip(server.call("Later", { item }, { idempotencyKey: "key", timeout: 100 }))
  const from = (yield* Effect.delay(server.state, 1_000))!.waiting[0]!
  return (reply: string) => Tenant.transact(HostedCheckout.replyTo(from, Exit.succeed(reply)))
})

const resend = (item: string) =>
  Effect.flatMap(client, (server) => server.call("Later", { item }, { idempotencyKey: "key" }))

race("a late reply to a killed server's call does not answer a later call with the same key", function*() {
  const [, replyToAda, , replyToBob] = yield* Effect.all([run(), defer("ada"), kill, defer("bob")])
  yield* Effect.andThen(replyToAda("for ada"), replyToBob("for bob"))
  assert.strictEqual(yield* resend("bob"), "for bob")
})

race("of two concurrent replies to one call, the first to commit stays its result", function*() {
  yield* run()
  const reply = yield* defer("ada")
  yield* overtake(reply("second"), reply("first"))
  assert.strictEqual(yield* resend("ada"), "first")
})
