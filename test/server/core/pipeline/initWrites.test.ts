/** Tests a hosted server whose `init` sends a message. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { controlledProcess } from "../../../support/commits.ts"
import { backUp, race } from "../../../support/races.ts"
import { begin, settle } from "../../shelf.ts"

/** The state lists the ids of the `Greet` messages. */
class Member extends DgenServer.Service<Member>()("Member", {
  hosted: true,
  state: Schema.Array(Schema.String),
  messages: { Greet: DgenServer.cast(), Visit: DgenServer.cast(), Ask: DgenServer.call(), Leave: DgenServer.cast() }
}) {}

const address = { tuid: ["ada"] }
const greet = Member.castTx("Greet", undefined, address)

const behaviour = Member.behaviour({
  init: Effect.as(greet, []),
  handlers: {
    Greet: (_, ids, { id }) => DgenServer.noReply([...ids, id]),
    Visit: (_, ids) => Effect.as(greet, DgenServer.noReply(ids)),
    Ask: (_, ids) => DgenServer.reply(undefined, ids),
    Leave: () => DgenServer.noReply(DgenServer.terminate)
  }
})

const host = Effect.andThen(Layer.build(Member.layerHost(behaviour, { deadLetterThreshold: 1 })), settle)
const client = Member.client(address)

race("a duplicate does not create a terminated server again", function*() {
  const member = yield* client
  const visit = member.cast("Visit", undefined, { idempotencyKey: "first" })
  yield* Effect.all([visit, host, member.cast("Leave"), settle, visit, settle])
  assert.deepStrictEqual([yield* member.state, yield* member.queueLength], [undefined, 0])
})

race("an inline call that expires while it waits for its turn does not create its server", function*() {
  const other = yield* controlledProcess
  const member = yield* other.run(Effect.andThen(host, client))
  yield* Effect.andThen(member.call("Ask"), settle)
  const held = yield* other.hold("header")
  yield* Effect.andThen(member.cast("Leave"), held.reached)
  const call = yield* begin(member.call("Ask", { timeToLive: 10, timeout: 1_000 }))
  yield* Effect.andThen(held.release, settle)
  assert.deepStrictEqual([yield* call.outcome, yield* member.state], ["MessageExpired", undefined])
})

race("the messages of init and of a handler keep their ids if a restore repeats their cause", function*() {
  const member = yield* Effect.tap(client, Tenant.transact(Member.castTx("Visit", undefined, address)))
  const beforeInit = yield* backUp
  const run = Effect.andThen(Effect.scoped(host), member.state)
  const first = yield* run
  assert.strictEqual(new Set(first).size, 2)
  assert.deepStrictEqual(yield* Effect.andThen(beforeInit.restore, run), first)

  const beforeVisit = yield* Effect.andThen(member.cast("Visit"), backUp)
  const second = yield* run
  assert.deepStrictEqual(yield* Effect.andThen(beforeVisit.restore, run), second)
})
