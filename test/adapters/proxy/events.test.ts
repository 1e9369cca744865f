/** Tests event logs over real HTTP connections: server-sent events and streaming RPCs. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Layer, Schema, type Scope, Stream } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { FetchHttpClient, HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiClient, OpenApi } from "effect/http-api"
import { RpcTest } from "effect/rpc"
import { chats, errorTag, follow } from "../../server/features/events/support.ts"
import { captureLogs } from "../../server/support.ts"
import { createImpatientServer, get, read as getBody } from "./serverSentEvents.ts"
import { Bearer, BearerLive, CurrentUser, Url } from "./support.ts"

const { append, client, read } = chats()

/** The definition of the process that serves the requests. */
class Chat
  extends DgenServer.Service<Chat>()("Chat", { hosted: true, state: Schema.Int, messages: {}, events: Schema.String })
{}

const events = Schema.Struct({ text: Schema.String })

const expose = (text: string) => {
  if (text === "throws") throw new Error("a secret")
  return text === "private"
    ? undefined
    : { text: text === "invalid" ? ["a secret"] as never : text, hidden: "a secret" }
}

const open = {
  events,
  tuid: { schema: Schema.Literal("own"), toTuid: () => ["ada"] },
  authorization: "public"
} as const
const ownChat = { schema: Schema.Literal("own"), toTuid: () => Effect.map(CurrentUser, (user) => [user]) }

class Api extends HttpApi.make("chats").add(
  DgenProxy.toHttpApiGroup("open", Chat, open),
  DgenProxy.toHttpApiGroup("users", Chat, { events, tuid: ownChat, authorization: Bearer }).prefix("/users")
) {}

class Rpcs extends DgenProxy.toRpcGroup(Chat, open) {}

const Routes = HttpApiBuilder.layer(Api).pipe(
  Layer.provide([
    DgenProxyServer.layerHttpApi(Api, "open", Chat, { events: expose }),
    DgenProxyServer.layerHttpApi(Api, "users", Chat, { events: expose })
  ]),
  Layer.provide(BearerLive)
)

const Server = Layer.effect(Url, HttpServer.addressFormattedWith(Effect.succeed)).pipe(
  Layer.merge(HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true })),
  Layer.provide(
    NodeHttpServer.layer(createImpatientServer, { port: 0, host: "127.0.0.1", disablePreemptiveShutdown: true })
  ),
  Layer.provideMerge(Tenant.layer(["events"]).pipe(Layer.provide(MemoryBackend.layer)))
)

const test = (title: string, body: Effect.Effect<void, unknown, Url | Tenant.Tenant | Scope.Scope>) =>
  it.effect(title, () => body.pipe(Effect.scoped, Effect.provide(Server.pipe(Layer.provideMerge(captureLogs().layer)))))

const cursors = Effect.map(read(), ({ items }) => items.map(({ cursor }) => cursor))

const block = (cursor: string | undefined, text: string) => `id: ${cursor}\ndata: {"text":"${text}"}`

describe("event logs over HTTP", () => {
  test(
    "a client receives the mapped events with their cursors as ids, and no hidden event or field",
    Effect.gen(function*() {
      yield* append(["a", "private"])
      const { next } = yield* get("/events/own")
      const [a, hidden] = yield* cursors
      assert.deepStrictEqual([yield* next, yield* next], [block(a, "a"), `id: ${hidden}\nevent: cursor`])
      yield* append(["private", "b"])
      assert.strictEqual(yield* next, block((yield* cursors)[3], "b"))
    })
  )

  test(
    "a stream resumes after the cursor in Last-Event-ID, which takes precedence over the query",
    Effect.gen(function*() {
      yield* append(["a", "b", "c"])
      const [a, b, c] = yield* cursors
      assert.strictEqual(yield* (yield* get(`/events/own?cursor=${a}`)).next, block(b, "b"))
      const reconnected = yield* get(`/events/own?cursor=${a}`, undefined, { "last-event-id": b! })
      assert.strictEqual(yield* reconnected.next, block(c, "c"))
    })
  )

  test(
    "an expired cursor ends a running stream and is then refused with 410, without revealing the tuid",
    Effect.gen(function*() {
      yield* append(["a"])
      const [cursor] = yield* cursors
      const { next } = yield* get("/events/own")
      yield* next
      yield* (yield* client).kill
      const failure = yield* next
      assert.include(failure, "CursorExpired")
      assert.notMatch(failure, /\bada\b/)
      assert.strictEqual(
        yield* getBody(`/events/own?cursor=${cursor}`),
        `410 {"_tag":"CursorExpired","server":"Chat","tuid":"own"}`
      )
    })
  )

  test(
    "no cache may store the refusal of a cursor, because a request without that cursor has the same URL",
    Effect.gen(function*() {
      yield* append(["a"])
      const [cursor] = yield* cursors
      yield* (yield* client).kill
      const { headers, status } = yield* get("/events/own", undefined, { "last-event-id": cursor! })
      assert.deepStrictEqual([status, headers.get("cache-control")], [410, "no-store"])
    })
  )

  test(
    "authorization and toTuid apply to an event log, and another user's cursor is refused with 400",
    Effect.gen(function*() {
      yield* append(["a"])
      const [cursor] = yield* cursors
      assert.strictEqual((yield* get("/users/events/own")).status, 401)
      assert.strictEqual(yield* (yield* get("/users/events/own", "ada")).next, block(cursor, "a"))
      const refused = yield* getBody(`/users/events/own?cursor=${cursor}`, "bob")
      assert.match(refused, /^400 .*"option":"cursor"/)
      assert.notInclude(refused, "bob")
    })
  )

  for (const text of ["throws", "invalid"]) {
    test(
      `an event function that ${
        text === "throws" ? text : "returns an invalid value"
      } ends the stream with an InternalError after the earlier events`,
      Effect.gen(function*() {
        yield* append(["a", text, "b"])
        const { next } = yield* get("/events/own")
        assert.include(yield* next, `"a"`)
        const failure = yield* next
        assert.include(failure, "InternalError")
        assert.notInclude(failure, "secret")
      })
    )
  }

  test(
    "the derived HTTP client streams typed events, and the OpenAPI document has the endpoint",
    Effect.gen(function*() {
      yield* append(["a", "b"])
      const [a, b] = yield* cursors
      const api = yield* HttpApiClient.make(Api, { baseUrl: yield* Url })
      const stream = yield* api.open.events({ params: { tuid: "own" }, query: { cursor: a } })
      assert.deepStrictEqual(yield* Stream.runCollect(Stream.take(stream, 1)), [
        { id: b!, event: "message", data: { text: "b" } }
      ])
      assert.containsAllKeys(OpenApi.fromApi(Api).paths["/events/{tuid}"]!.get!.responses, ["200", "400", "410"])
    }).pipe(Effect.provide(FetchHttpClient.layer))
  )

  test(
    "building the handlers of a group with events is a defect without the function",
    Effect.gen(function*() {
      const cause = yield* Effect.flip(Effect.sandbox(Layer.build(DgenProxyServer.layerHttpApi(Api, "open", Chat))))
      assert.include(Cause.pretty(cause), "the group's events have no function")
    })
  )
})

describe("event logs over RPC", () => {
  test(
    "a streaming procedure resumes after a cursor, and fails with CursorExpired after a kill",
    Effect.gen(function*() {
      yield* append(["a", "private", "b"])
      const [cursor] = yield* cursors
      const rpc = yield* RpcTest.makeClient(Rpcs)
      const follower = yield* follow(
        Stream.map(rpc["Chat.events"]({ tuid: "own", cursor }), ({ event }) => ({ event }))
      )
      assert.strictEqual((yield* follower.take())[0]!.text, "b")
      yield* (yield* client).kill
      assert.strictEqual(yield* errorTag(follower.take()), "CursorExpired")
    }).pipe(Effect.provide(DgenProxyServer.layerRpcHandlers(Chat, { events: expose })))
  )
})
