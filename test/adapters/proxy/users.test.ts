/** Tests a server that several users share: `fromRequest`, and view and event functions that depend on the user. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema, Stream } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { FetchHttpClient, Headers, HttpClient, HttpClientRequest, HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiClient, OpenApi } from "effect/http-api"
import { RpcClient, RpcSerialization, RpcServer, RpcTest } from "effect/rpc"
import { createImpatientServer } from "./serverSentEvents.ts"
import { Bearer, BearerLive, CurrentUser, RpcBearer, RpcBearerLive, Url } from "./support.ts"

const Note = Schema.Struct({ author: Schema.String.check(Schema.isMaxLength(5)), text: Schema.String })

class Signature extends Schema.Class<Signature>("Signature")({
  author: Schema.String,
  role: Schema.optionalKey(Schema.String),
  at: Schema.DateFromString
}) {}

class Refused extends Schema.TaggedError<Refused>()("Refused", { text: Schema.String }) {}

class Wall extends DgenServer.Service<Wall>()("Wall", {
  hosted: true,
  state: Schema.Array(Note),
  events: Note,
  messages: {
    Post: DgenServer.call({
      payload: Note.check(Schema.makeFilter(({ author, text }) => author !== text)),
      success: Schema.String
    }),
    Whoami: DgenServer.call({ payload: { author: Schema.String }, success: Schema.String }),
    Sign: DgenServer.call({ payload: Signature, success: Schema.String }),
    Either: DgenServer.cast({ payload: Schema.Union([Schema.String, Schema.suspend(() => Signature)]) })
  }
}) {}

const WallHost = Wall.layerHost(Wall.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Post: (note, notes) =>
      Effect.as(Wall.emitSelfTx(note), DgenServer.reply(`${note.author} ${notes.length}`, [...notes, note])),
    Whoami: ({ author }, notes) => DgenServer.reply(author, notes),
    Sign: ({ at, author, role }, notes) => DgenServer.reply(`${author} ${role} ${at.getTime()}`, notes),
    Either: (_, notes) => DgenServer.noReply(notes)
  }
}))

const group = {
  messages: ["Post", "Whoami", "Sign"],
  views: { mine: Schema.String },
  events: Schema.String,
  tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
  fromRequest: {
    author: CurrentUser,
    role: () => Effect.map(CurrentUser, (user) => user === "ada" ? "admin" : undefined)
  },
  // The keys are deliberately not scoped to the user.
  idempotencyKey: DgenProxy.idempotencyKeyFromHeader(Effect.succeed(""))
} as const

const Api = HttpApi.make("walls").add(DgenProxy.toHttpApiGroup("walls", Wall, { ...group, authorization: Bearer }))
const Rpcs = DgenProxy.toRpcGroup(Wall, { ...group, authorization: RpcBearer })

const functions = {
  views: {
    mine: (notes: ReadonlyArray<typeof Note.Type>) =>
      Effect.map(CurrentUser, (user) => notes.flatMap(({ author, text }) => author === user ? [text] : []).join())
  },
  events: ({ author, text }: typeof Note.Type) => Effect.map(CurrentUser, (user) => author === user ? text : undefined)
}

const Routes = Layer.merge(
  HttpApiBuilder.layer(Api),
  RpcServer.layerHttp({ group: Rpcs, path: "/rpc", protocol: "http" })
)
  .pipe(
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "walls", Wall, functions)),
    Layer.provide([DgenProxyServer.layerRpcHandlers(Wall, functions), BearerLive, RpcBearerLive])
  )

const Server = Layer.effect(Url, HttpServer.addressFormattedWith(Effect.succeed)).pipe(
  Layer.merge(HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true })),
  Layer.provide([NodeHttpServer.layer(createImpatientServer, { port: 0, host: "127.0.0.1" }), WallHost]),
  Layer.provideMerge(Layer.provide(Tenant.layer(["walls"]), MemoryBackend.layer)),
  Layer.provideMerge(Layer.mergeAll(FetchHttpClient.layer, RpcSerialization.layerNdjson, Logger.layer([])))
)

const as = (user: string) => HttpClient.mapRequest(HttpClientRequest.bearerToken(`token-of-${user}`))

const tuid = "wall"

interface Client {
  readonly send: (tag: "Post" | "Whoami" | "Sign", payload?: object) => Effect.Effect<string, { readonly _tag: string }>
  readonly mine: Effect.Effect<string, unknown>
  readonly changes: Stream.Stream<unknown, unknown>
  readonly events: Stream.Stream<unknown, unknown>
}

const CLIENTS: Record<string, (user: string) => Effect.Effect<Client, never, any>> = {
  HTTP: Effect.fnUntraced(function*(user) {
    const { walls } = yield* HttpApiClient.make(Api, { baseUrl: yield* Url, transformClient: as(user) })
    const params = { tuid }
    return {
      send: (tag, payload) => (walls[tag] as any)({ params, payload }),
      mine: walls.mine({ params }),
      changes: Stream.unwrap(walls.mineChanges({ params })),
      events: Stream.map(Stream.unwrap(walls.events({ params, query: {} })), ({ data }) => data)
    }
  }),
  RPC: Effect.fnUntraced(function*(user) {
    const protocol = RpcClient.layerProtocolHttp({ url: `${yield* Url}/rpc`, transformClient: as(user) })
    const client = yield* Effect.provide(RpcClient.make(Rpcs), yield* Layer.build(protocol))
    return {
      send: (tag, payload) => (client[`Wall.${tag}`] as any)({ tuid, payload }),
      mine: client["Wall.mine"]({ tuid }),
      changes: client["Wall.mineChanges"]({ tuid }),
      events: Stream.flatMap(client["Wall.events"]({ tuid }), ({ event }) => event ? Stream.make(event) : Stream.empty)
    }
  })
}

const test = (title: string, body: () => Effect.gen.Return<void, unknown, any>) =>
  it.live(title, () => Effect.gen(body).pipe(Effect.scoped, Effect.provide(Server)) as Effect.Effect<void, unknown>)

const tagOf = (request: ReturnType<Client["send"]>) => Effect.map(Effect.flip(request), ({ _tag }) => _tag)

for (const [transport, connect] of Object.entries(CLIENTS)) {
  describe(transport, () => {
    test(`a message over ${transport} takes the fields of fromRequest from the user`, function*() {
      const [ada, bob] = [yield* connect("ada"), yield* connect("bob")]
      assert.strictEqual(yield* ada.send("Post", { text: "hello" }), "ada 0")
      assert.strictEqual(yield* bob.send("Whoami"), "bob")
      assert.strictEqual(yield* ada.send("Sign", { at: new Date(7) }), "ada admin 7")
      assert.strictEqual(yield* bob.send("Sign", { at: new Date(7) }), "bob undefined 7")
    })

    test(`the whole payload is validated over ${transport}, and an invalid user is not the client's fault`, function*() {
      assert.strictEqual(yield* tagOf((yield* connect("ada")).send("Post", { text: "ada" })), "InvalidPayload")
      assert.strictEqual(yield* tagOf((yield* connect("margaret")).send("Post", { text: "" })), "InternalError")
    })

    test(`another user's request over ${transport} with the same key and body is not a retry`, function*() {
      const [ada, bob] = [yield* connect("ada"), yield* connect("bob")]
      const post = (client: Client) => DgenProxy.withIdempotencyKey(client.send("Post", { text: "hello" }), "key")
      assert.deepStrictEqual([yield* post(ada), yield* post(ada)], ["ada 0", "ada 0"])
      assert.strictEqual(yield* tagOf(post(bob)), "IdempotencyKeyReused")
    })

    test(`users who follow one server over ${transport} each receive their own view and events`, function*() {
      const [ada, bob] = [yield* connect("ada"), yield* connect("bob")]
      yield* Effect.all([ada.send("Post", { text: "a1" }), bob.send("Post", { text: "b1" })])
      const streams = [ada.changes, bob.changes, ada.events, bob.events]
      const pulls = yield* Effect.forEach(streams, (stream) => Stream.toPull(stream))
      assert.deepStrictEqual(yield* Effect.all(pulls), [["a1"], ["b1"], ["a1"], ["b1"]])
      yield* Effect.all([ada.send("Post", { text: "a2" }), bob.send("Post", { text: "b2" })])
      assert.deepStrictEqual(yield* Effect.all(pulls), [["a1,a2"], ["b1,b2"], ["a2"], ["b2"]])
      assert.deepStrictEqual([yield* ada.mine, yield* bob.mine], ["a1,a2", "b1,b2"])
    })
  })
}

it.effect("the key of idempotencyKeyFromHeader differs between users, and does not contain their ids", () =>
  Effect.gen(function*() {
    const keyOf = (user: string, header: string) =>
      DgenProxy.idempotencyKeyFromHeader(Effect.succeed(user))({
        tag: "Post",
        address: tuid,
        payload: undefined,
        headers: Headers.fromInput({ "idempotency-key": header })
      }) as Effect.Effect<string>
    const keys = yield* Effect.all([keyOf("user-a", "bc"), keyOf("user-ab", "c"), keyOf("user-b", "bc")])
    assert.strictEqual(new Set(keys).size, 3)
    assert.strictEqual(yield* keyOf("user-a", "bc"), keys[0])
    assert.notInclude(keys.join(), "user-")
  }))

test("a view or an event whose value is an error is not taken for a failed effect", function*() {
  const ada = yield* CLIENTS.RPC!("ada")
  yield* ada.send("Post", { text: "hello" })
  const rpcs = DgenProxy.toRpcGroup(Wall, {
    tuid: group.tuid,
    views: { last: Refused },
    events: Refused,
    authorization: "public"
  })
  const handlers = DgenProxyServer.layerRpcHandlers(Wall, {
    views: { last: (notes) => new Refused(notes.at(-1)!) },
    events: (note) => new Refused(note)
  })
  const client = yield* Effect.provide(RpcTest.makeClient(rpcs), yield* Layer.build(handlers))
  assert.strictEqual((yield* client["Wall.last"]({ tuid })).text, "hello")
  const [first] = yield* Stream.runCollect(Stream.take(client["Wall.events"]({ tuid }), 1))
  assert.strictEqual(first!.event?.text, "hello")
})

describe("fromRequest", () => {
  test("a client that sends the fields of fromRequest cannot set them", function*() {
    const client = as("bob")(yield* HttpClient.HttpClient)
    const url = yield* Url
    const post = (path: string, body: object) =>
      HttpClientRequest.post(url + path).pipe(
        HttpClientRequest.bodyText(`${JSON.stringify(body)}\n`, "application/json"),
        client.execute,
        Effect.flatMap(({ text }) => text)
      )
    const payload = { author: "ada", role: "admin", at: new Date(7) }
    for (const [tag, reply] of [["Sign", `"bob undefined 7"`], ["Whoami", `"bob"`]] as const) {
      assert.strictEqual(yield* post(`/${tag.toLowerCase()}/wall`, payload), reply)
      const request = { _tag: "Request", id: "1", tag: `Wall.${tag}`, payload: { tuid, payload }, headers: [] }
      assert.include(yield* post("/rpc", request), `"value":${reply}`)
    }
  })

  it("the fields of fromRequest are absent from OpenAPI and from the schemas of procedures", () => {
    const openApi = OpenApi.fromApi(Api)
    const schemas = [...Rpcs.requests.values()].map(({ payloadSchema }) => Schema.toJsonSchemaDocument(payloadSchema))
    for (const text of [JSON.stringify(openApi), JSON.stringify(schemas)]) {
      assert.include(text, `"text"`)
      assert.notMatch(text, /"author"|"role"/)
    }
    const { parameters, requestBody } = openApi.paths["/whoami/{tuid}"]!.post!
    assert.isUndefined(requestBody)
    assert.deepInclude(parameters.at(-1), { name: "idempotency-key", in: "header", required: false })
  })

  it.each([
    [{ fromRequest: { autor: CurrentUser } }, `the key "autor", but no exposed message has a payload field`],
    [{ fromRequest: { author: "ada" } }, "fromRequest.author must be an effect or a function"],
    [{ fromRequest: Effect.succeed({ author: "ada" }) }, "fromRequest must be an object such as"],
    [{ fromRequest: () => ({ author: "ada" }) }, "fromRequest must be an object such as"],
    [{ messages: ["Sign", "Either"] }, `fromRequest cannot remove "author" from "Either"`]
  ])("a group that would leave a field to the client is refused (%#)", (options, message) => {
    assert.throws(() => DgenProxy.toRpcGroup(Wall, { ...group, authorization: RpcBearer, ...options as {} }), message)
  })
})
