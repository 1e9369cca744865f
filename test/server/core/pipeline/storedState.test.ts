/** Tests what a message stores if its handler returns no new state. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { race } from "../../../support/races.ts"
import { begin, settle } from "../../shelf.ts"

class Card extends DgenServer.Service<Card>()("Card", {
  hosted: true,
  state: Schema.Struct({ balance: Schema.Int }),
  indexes: { balance: DgenServer.index(({ balance }) => [[balance]]) },
  messages: {
    Add: DgenServer.call({ success: Schema.Int }),
    Ignore: DgenServer.cast(),
    Spoil: DgenServer.cast(),
    Wait: DgenServer.call()
  }
}) {}

const behaviour = Card.behaviour({
  init: Effect.succeed({ balance: 0 }),
  handlers: {
    Add: (_, { balance }) => DgenServer.reply(balance + 1, { balance: balance + 1 }),
    Ignore: (_, state) => DgenServer.noReply(state),
    Spoil: (_, state) => Effect.die(Object.assign(state, { balance: 100 })),
    Wait: (_, state) => DgenServer.noReply(state)
  }
})

const openCard = Layer.build(Card.layerHost(behaviour, { deadLetterThreshold: 1 })).pipe(
  Effect.andThen(settle),
  Effect.andThen(Card.client({ tuid: ["card"] }))
)

race("a cast that changes nothing does not create its server", function*() {
  const card = yield* openCard
  yield* Effect.andThen(card.cast("Ignore"), settle)
  assert.isUndefined(yield* card.state)
})

race("a server that is created only by a deferred reply is in its indexes", function*() {
  yield* begin((yield* openCard).call("Wait"))
  assert.deepStrictEqual((yield* Tenant.transact(Card.find("balance"))).items, [{ tuid: ["card"], key: [0] }])
})

race("a change that a crashing handler has made in place is not stored by the next message", function*() {
  const card = yield* openCard
  yield* Effect.andThen(card.call("Add"), card.cast("Spoil"))
  assert.strictEqual(yield* card.call("Add"), 2)
})
