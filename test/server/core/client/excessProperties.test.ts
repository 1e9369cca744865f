/** Tests values that have more properties than their schemas declare, which TypeScript permits. */
import { assert, describe } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Tenant } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import { fastRestart, makeTests, until } from "../../support.ts"

class Refused extends Schema.TaggedError<Refused>()("Refused", { at: Schema.Struct({ x: Schema.Int }) }) {}

const Variant = Schema.Union([Schema.Struct({ a: Schema.Int }), Schema.Struct({ a: Schema.Int, b: Schema.Int })])
const payload = { by: Schema.Int, deep: Schema.Struct({ n: Schema.Int }) }

class Recorder extends DgenServer.Service<Recorder>()("Recorder", {
  state: Schema.Struct({ seen: Schema.Array(Schema.String) }),
  messages: {
    Ask: DgenServer.call({ payload, success: Schema.Struct({ by: Schema.Int }) }),
    Refuse: DgenServer.call({ error: Refused }),
    Put: DgenServer.cast({ payload }),
    Inform: DgenServer.info({ payload }),
    Either: DgenServer.call({ payload: Variant, success: Variant }),
    ExcessState: DgenServer.call()
  }
}) {}

const seen = (state: { readonly seen: ReadonlyArray<string> }, value: unknown) => ({
  seen: [...state.seen, JSON.stringify(value)]
})

const behaviour = Recorder.behaviour({
  init: Effect.succeed({ seen: [] }),
  handlers: {
    Ask: (payload, state) => DgenServer.reply({ ...payload, more: true }, seen(state, payload)),
    Refuse: () => Effect.fail(new Refused({ at: withExcess({ x: 1 }) })),
    Put: (payload, state) => DgenServer.noReply(seen(state, payload)),
    Inform: (payload, state) => DgenServer.noReply(seen(state, payload)),
    Either: (payload, state) => DgenServer.reply(payload, seen(state, payload)),
    ExcessState: (_, state) => DgenServer.reply(undefined, withExcess(state))
  }
})

/** Adds an undeclared property, as an object from an external source might have. */
const withExcess = <O extends object>(value: O): O => ({ ...value, more: { of: "it" } })

const sent = withExcess({ by: 1, deep: withExcess({ n: 2 }) })
const stripped = { by: 1, deep: { n: 2 } }

storeSuite((name, backend) => {
  const live = makeTests(backend, "excess")

  describe(`${name}: excess properties`, () => {
    for (const consumeK of [1, 5]) {
      live(
        `excess properties are stripped from payloads and replies, however a message is sent (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* Recorder.start(behaviour, { ...fastRestart, tuid: ["Recorder"], consumeK })
          const client = yield* Recorder.client()
          assert.deepStrictEqual(yield* server.call("Ask", sent), { by: 1 })
          assert.deepStrictEqual(yield* client.call("Ask", sent), { by: 1 })
          assert.deepStrictEqual(yield* server.priorityCall("Ask", sent), { by: 1 })
          yield* server.cast("Put", sent)
          yield* server.castAll([["Put", sent], ["Put", sent]])
          yield* Tenant.transact(Recorder.castTx("Put", sent))
          yield* server.priorityCast("Put", sent)
          yield* server.info("Inform", sent)
          yield* until(server.queueLength, (length) => length === 0)
          assert.deepStrictEqual(
            (yield* server.state)?.seen.map((text) => JSON.parse(text)),
            Array.from({ length: 9 }, () => stripped)
          )
          const error = yield* Effect.flip(server.call("Refuse"))
          assert.deepStrictEqual(error._tag === "Refused" ? { ...error.at } : error, { x: 1 })
        })
      )
    }
    live(
      "excess properties are stripped from a union payload without changing the selected member",
      Effect.gen(function*() {
        const server = yield* Recorder.start(behaviour, { ...fastRestart, tuid: ["Recorder"] })
        yield* server.call("Either", { a: 1 })
        yield* server.call("Either", withExcess({ a: 1 }))
        assert.deepStrictEqual((yield* server.state)?.seen, ["{\"a\":1}", "{\"a\":1}"])
      })
    )
    live(
      "excess properties in a state are rejected instead of being dropped silently",
      Effect.gen(function*() {
        const server = yield* Recorder.start(behaviour, { ...fastRestart, tuid: ["Recorder"], deadLetterThreshold: 1 })
        const error = yield* Effect.flip(server.call("ExcessState"))
        assert.strictEqual(error._tag, "DeadLettered")
        assert.include(error.message, "more")
        assert.deepStrictEqual(yield* server.state, { seen: [] })
      })
    )
  })
})
