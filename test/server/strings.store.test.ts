/** Tests that every JavaScript string is stored and comes back unchanged. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Queue, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { storeSuite } from "../support/storeSuite.ts"
import { LONG_STRING, STRINGS } from "../support/strings.ts"
import * as DgenServer from "./hostable.ts"
import { fastRestart, inTenant, makeTests, otherTenantLayer, until } from "./support.ts"

class Refused extends Schema.TaggedError<Refused>()("Refused", { text: Schema.String }) {}

class Notes extends DgenServer.Service<Notes>()("Notes", {
  state: Schema.Struct({ title: Schema.String }),
  messages: {
    Set: DgenServer.call({ payload: Schema.String, success: Schema.String }),
    SetLater: DgenServer.cast({ payload: Schema.String }),
    Refuse: DgenServer.call({ payload: Schema.String, error: Refused }),
    Crash: DgenServer.call({ payload: Schema.String })
  },
  events: Schema.String,
  actions: { Send: DgenServer.durable({ payload: Schema.String }) }
}) {}

const behaviour = Notes.behaviour({
  init: Effect.succeed({ title: "" }),
  handlers: {
    Set: (title) =>
      Effect.as(Notes.emitSelfTx(title), DgenServer.reply(title, { title }, [Notes.action("Send", title)])),
    SetLater: (title) => DgenServer.noReply({ title }),
    Refuse: (text) => Effect.fail(new Refused({ text })),
    Crash: (text) => Effect.die(new Error(`bad title ${text}`))
  }
})

const tuid = ["Notes"]
const TEXTS = [...STRINGS, LONG_STRING]

const start = Effect.gen(function*() {
  const sent = yield* Queue.unbounded<string>()
  const actions = yield* Layer.build(Notes.layerActions({ Send: (text) => Effect.asVoid(Queue.offer(sent, text)) }))
  const server = yield* Effect.provide(
    Notes.start(behaviour, { ...fastRestart, tuid, deadLetterThreshold: 1 }),
    actions
  )
  return { server, sent, remote: yield* inTenant(yield* otherTenantLayer)(Notes.client()) }
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "strings")

  describe(`${name}: strings with lone surrogates`, () => {
    test(
      "payloads, states, replies, errors, timers, events and durable actions keep every string",
      Effect.gen(function*() {
        const { remote, sent, server } = yield* start
        for (const [index, text] of TEXTS.entries()) {
          const client = index % 2 === 0 ? server : remote
          assert.strictEqual(yield* client.call("Set", text), text)
          assert.strictEqual((yield* remote.state)!.title, text)
          assert.strictEqual(yield* Queue.take(sent), text)
          assert.propertyVal(yield* Effect.flip(client.call("Refuse", text)), "text", text)
        }
        const events = yield* Tenant.transact(Notes.readEvents({ tuid }))
        assert.deepStrictEqual(events.items.map(({ event }) => event), TEXTS)
        yield* remote.castLater("SetLater", "\udc00", { delay: 1 })
        yield* until(remote.state, (state) => state!.title === "\udc00")
        const { state } = yield* Tenant.transact(Admin.servers.get("Notes", tuid))
        assert.deepInclude(state, { value: { title: "\udc00" } })
      })
    )

    test(
      "payloads that differ only in a lone surrogate are different messages for an idempotency key",
      Effect.gen(function*() {
        const { server } = yield* start
        const send = (text: string) => server.call("Set", text, { idempotencyKey: "key" })
        assert.deepStrictEqual([yield* send(STRINGS[0]!), yield* send(STRINGS[0]!)], [STRINGS[0], STRINGS[0]])
        for (const text of STRINGS.slice(1)) {
          assert.strictEqual((yield* Effect.flip(send(text)))._tag, "IdempotencyKeyReused")
        }
      })
    )

    test(
      "the description of a crash shows a lone surrogate as its escape sequence",
      Effect.gen(function*() {
        const { remote } = yield* start
        assert.include((yield* Effect.flip(remote.call("Crash", "😀\ud83d"))).message, "bad title 😀\\ud83d")
        const { items } = yield* Tenant.transact(Admin.deadLetters.list("Notes", tuid))
        assert.deepInclude(items[0]!.payload, { value: "😀\ud83d" })
      })
    )

    test(
      "a job keeps every string in its data",
      Effect.gen(function*() {
        const Work = Jobs.make("work", { data: Schema.String })
        for (const [index, text] of TEXTS.entries()) {
          yield* Tenant.transact(Work.add(index, text))
          assert.strictEqual(yield* Tenant.transact(Work.getData(index)), text)
        }
      })
    )
  })
})
