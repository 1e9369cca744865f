/** The dashboard shows events, projections and indexes. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { Current } from "../../server/features/indexes/users.ts"
import { until } from "../../support/until.ts"
import { mountDashboard, MUTATION_HEADERS, serveAndSignIn, test, tuidParam } from "./support.ts"

class Chat extends DgenServer.Service<Chat>()("Chat", {
  hosted: true,
  state: Schema.Int,
  messages: { Close: DgenServer.cast() },
  events: Schema.Struct({ text: Schema.String, token: Schema.Redacted(Schema.String) }),
  indexes: { count: DgenServer.index((count: number) => [[count]]) }
}) {}

const behaviour = Chat.behaviour({ init: Effect.succeed(0), handlers: { Close: (_, n) => DgenServer.noReply(n) } })

test(
  "the dashboard shows a server's latest events with redaction, the errors of projections and the status of indexes",
  Effect.gen(function*() {
    yield* Layer.build(
      Layer.merge(Chat.layerHost(behaviour), Chat.layerProjection("search", () => Effect.fail("down")))
    )
    const chat = yield* Chat.client({ tuid: ["ada"] })
    for (const text of ["first", "second"]) yield* chat.emit({ text, token: Redacted.make("hunter2") })
    const { query } = yield* serveAndSignIn()
    const { events } = (yield* query(`server?definition=Chat&tuid=${tuidParam("ada")}`)).json
    assert.deepStrictEqual(events.items.map(({ event }: any) => event.value.text), ["second", "first"])
    assert.notInclude(JSON.stringify(events), "hunter2")
    const [projection] =
      (yield* until(query("projections.list"), ({ json }) => json.items[0]?.lastError !== undefined)).json.items
    assert.deepInclude(projection, { name: "search", pending: { count: 2, isAtLeast: false } })
    assert.include(projection.lastError.message, "down")
    const [index] = (yield* until(query("indexes.list"), ({ json }) => json.items[0]?.status === "ready")).json.items
    assert.deepInclude(index, { definition: "Chat", name: "count" })
    assert.deepStrictEqual((yield* query("indexes.problems?definition=Chat&index=count&version=1")).json.items, [])
  })
)

test(
  "the lookup of an index key is a read, and takes no key from a URL",
  Effect.gen(function*() {
    yield* Current.write("ada", "secret@")
    const fetchApp = yield* mountDashboard({
      readOnly: true,
      authorize: ({ isWrite, request }) => Effect.succeed(!isWrite && request.headers["x-role"] === "viewer")
    })
    const query = { definition: "User", index: "email", version: "1", key: "secret@" }
    const find = (role: string, body: unknown = query) =>
      fetchApp("/dgen/api/indexes.find", { method: "POST", headers: { ...MUTATION_HEADERS, "x-role": role }, body })
    const found = yield* find("viewer")
    assert.include(yield* Effect.promise(() => found.text()), "ada")
    assert.strictEqual((yield* find("customer")).status, 401)
    for (const body of [null, 7, [], { ...query, key: {} }]) {
      assert.strictEqual((yield* find("viewer", body)).status, 400)
    }
    assert.strictEqual((yield* fetchApp(`/dgen/api/indexes.find?${new URLSearchParams(query)}`)).status, 404)
  })
)
