/** Tests views over real HTTP connections: reads, server-sent events and streaming RPCs. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Exit, Fiber, Layer, Queue, Schema, type Scope, Stream } from "effect"
import { BackendError, DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { FetchHttpClient, HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiClient, OpenApi } from "effect/http-api"
import { RpcClient, RpcSerialization, RpcServer, RpcTest } from "effect/rpc"
import { TestClock } from "effect/testing"
import { connect } from "node:net"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { captureLogs } from "../../server/support.ts"
import { idle } from "../../support/idle.ts"
import { until } from "../../support/until.ts"
import { createImpatientServer, get, read } from "./serverSentEvents.ts"
import { Bearer, BearerLive, CurrentUser, RpcBearer, RpcBearerLive, Url } from "./support.ts"

const State = Schema.Struct({ title: Schema.String, secret: Schema.String })

class Note extends DgenServer.Service<Note>()("Note", {
  hosted: true,
  state: State,
  messages: { Set: DgenServer.call({ payload: State }) }
}) {}

/** The same servers, as a process with an incompatible schema sees them. */
class Misread extends DgenServer.Service<Misread>()("Note", {
  hosted: true,
  state: Schema.Struct({ title: Schema.String, secret: Schema.Int }),
  messages: {}
}) {}

/** The same servers in the next release. */
class NextNote extends DgenServer.Service<NextNote>()("Note", {
  hosted: true,
  state: DgenServer.versions(State).to(State, (state) => state),
  messages: { Set: DgenServer.call({ payload: State, transactional: true }) }
}) {}

const nextNote = NextNote.behaviour({
  init: Effect.succeed({ title: "", secret: "" }),
  handlers: { Set: (state) => DgenServer.reply(undefined, state) }
})

const NoteHost = Note.layerHost(Note.behaviour({
  init: Effect.succeed({ title: "", secret: "" }),
  handlers: { Set: (state) => DgenServer.reply(undefined, state) }
}))

const views = { summary: Schema.Struct({ title: Schema.String }) }

/** Returns the whole state, of which the schema must let only the title through. */
const summary = (state: { readonly title: string; readonly secret: unknown }) => {
  if (state.title === "throws") throw new Error(`cannot show ${state.secret}`)
  return state.title === "invalid" ? { title: [state.secret] as never } : state
}

const ownNote = { schema: Schema.Int, toTuid: (n: number) => Effect.map(CurrentUser, (user) => [user, n]) }
const adasNote = { schema: Schema.Int, toTuid: (n: number) => n < 0 ? [] : ["ada", n] }
const open = { views, tuid: adasNote, authorization: "public" } as const
const limits = { maxSubscriptions: 1, subscriptionLifetime: "1 minute" } as const

class Api extends HttpApi.make("notes").add(
  DgenProxy.toHttpApiGroup("own", Note, { messages: ["Set"], views, tuid: ownNote, authorization: Bearer })
    .prefix("/own"),
  DgenProxy.toHttpApiGroup("open", Note, open).prefix("/open"),
  DgenProxy.toHttpApiGroup("limited", Note, { ...open, ...limits }).prefix("/limited"),
  DgenProxy.toHttpApiGroup("misread", Misread, open).prefix("/misread")
) {}

class OwnRpcs
  extends DgenProxy.toRpcGroup(Note, { messages: ["Set"], views, tuid: ownNote, authorization: RpcBearer })
{}
class LimitedRpcs extends DgenProxy.toRpcGroup(Note, { ...open, ...limits }) {}

const RpcHandlers = DgenProxyServer.layerRpcHandlers(Note, { views: { summary } })

const Routes = Layer.mergeAll(
  HttpApiBuilder.layer(Api).pipe(Layer.provide([
    DgenProxyServer.layerHttpApi(Api, "own", Note, { views: { summary } }),
    DgenProxyServer.layerHttpApi(Api, "open", Note, { views: { summary } }),
    DgenProxyServer.layerHttpApi(Api, "limited", Note, { views: { summary } }),
    DgenProxyServer.layerHttpApi(Api, "misread", Misread, { views: { summary } })
  ])),
  RpcServer.layer(OwnRpcs, { concurrency: 1 }).pipe(Layer.provide(RpcServer.layerProtocolHttp({ path: "/rpc" })))
).pipe(Layer.provide([RpcHandlers, RpcSerialization.layerNdjson, BearerLive, RpcBearerLive]))

const Store = Tenant.layer(["views"]).pipe(Layer.provide(MemoryBackend.layer))

const Server = Layer.effect(Url, HttpServer.addressFormattedWith(Effect.succeed)).pipe(
  Layer.merge(HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true })),
  Layer.provide(
    NodeHttpServer.layer(createImpatientServer, { port: 0, host: "127.0.0.1", disablePreemptiveShutdown: true })
  ),
  Layer.provide(NoteHost),
  Layer.provideMerge(Store)
)

const test = (
  title: string,
  body: (logs: ReturnType<typeof captureLogs>) => Effect.Effect<void, unknown, Url | Tenant.Tenant | Scope.Scope>
) =>
  it.effect(title, () => {
    const logs = captureLogs()
    return body(logs).pipe(Effect.scoped, Effect.provide(Server.pipe(Layer.provideMerge(logs.layer))))
  })

const adas = Note.client({ tuid: ["ada", 1] })
const set = (title: string, secret = "a secret") => Effect.flatMap(adas, (note) => note.call("Set", { title, secret }))

const untilAccepted = until(get("/limited/summary/1/changes"), ({ status }) => status === 200)

describe("views over HTTP", () => {
  test("reading a view returns only what its schema encodes, and 404 for a server that does not exist", () =>
    Effect.gen(function*() {
      assert.strictEqual(
        yield* read("/own/summary/1", "ada"),
        `404 {"_tag":"ServerNotFound","server":"Note","tuid":"1","tag":"summary"}`
      )
      yield* set("first")
      assert.strictEqual(yield* read("/own/summary/1", "ada"), `200 {"title":"first"}`)
    }))

  test("no cache may store a view, because one URL addresses a different server for each user", () =>
    Effect.gen(function*() {
      yield* set("first")
      for (const [user, expected] of [["ada", 200], ["bob", 404]] as const) {
        const { headers, status } = yield* get("/own/summary/1", user)
        assert.deepStrictEqual([status, headers.get("cache-control")], [expected, "no-store"])
      }
    }))

  test("server-sent events follow a view, and are sent only when its value changes", () =>
    Effect.gen(function*() {
      const { headers, next } = yield* get("/own/summary/1/changes", "ada")
      assert.strictEqual(headers.get("cache-control"), "no-store, no-transform")
      assert.strictEqual(yield* next, "data: null")
      yield* set("first")
      assert.strictEqual(yield* next, `data: {"title":"first"}`)
      yield* Effect.andThen(set("first", "another secret"), idle)
      yield* set("second")
      assert.strictEqual(yield* next, `data: {"title":"second"}`)
      yield* (yield* adas).kill
      assert.strictEqual(yield* next, "data: null")
    }))

  test("a view is refused without authorization, and toTuid confines a user to their own servers", () =>
    Effect.gen(function*() {
      yield* set("first")
      for (const suffix of ["", "/changes"]) {
        assert.strictEqual(yield* read(`/own/summary/1${suffix}`), "401")
        assert.strictEqual(yield* read(`/own/state/1${suffix}`, "ada"), "404")
        assert.match(yield* read(`/own/summary/x${suffix}`, "ada"), /^400 .*InvalidTuid/)
        assert.match(yield* read(`/open/summary/-1${suffix}`), /^400 .*InvalidTuid/)
      }
      assert.match(yield* read("/own/summary/1", "bob"), /^404/)
      assert.strictEqual(yield* read("/own/summary/1/changes", "bob"), "200 data: null")
    }))

  test("a view that throws, an invalid value and an unreadable state reveal only an error id", (logs) =>
    Effect.gen(function*() {
      for (const [group, title] of [["open", "throws"], ["open", "invalid"], ["misread", "fine"]] as const) {
        yield* set(title)
        const responses = [yield* read(`/${group}/summary/1`), yield* read(`/${group}/summary/1/changes`)]
        assert.match(responses[0]!, /^500 /)
        assert.match(responses[1]!, /^200 event: effect\/http-api\/stream\/failure/)
        for (const response of responses) {
          assert.notMatch(response, /secret|\bada\b/)
          assert.strictEqual(logs.count(/"InternalError".*"id":"(\w+)"/.exec(response)![1]!), 1)
        }
      }
    }))

  test("the view of a state that a newer release has written answers 503, so that the client retries", () =>
    Effect.gen(function*() {
      yield* Tenant.transact(nextNote.callTx("Set", { title: "next", secret: "a secret" }, { tuid: ["ada", 1] }))
      const { headers, status } = yield* get("/open/summary/1")
      assert.deepStrictEqual([status, headers.get("retry-after")], [503, "1"])
      assert.match(yield* read("/open/summary/1/changes"), /"StoreUnavailable"/)
    }))

  test("subscriptions beyond maxSubscriptions are refused until a client disconnects", () =>
    Effect.gen(function*() {
      const first = yield* get("/limited/summary/1/changes")
      const second = yield* get("/limited/summary/2/changes")
      assert.deepStrictEqual([second.status, second.headers.get("retry-after")], [429, "1"])
      assert.include(yield* second.next, "TooManySubscriptions")
      assert.strictEqual((yield* get("/open/summary/1/changes")).status, 200)
      yield* first.abort
      yield* untilAccepted
    }))

  test("a subscription gets keep-alive comments, and ends after subscriptionLifetime", () =>
    Effect.gen(function*() {
      const { next } = yield* get("/limited/summary/1/changes")
      yield* next
      yield* TestClock.adjust("15 seconds")
      assert.strictEqual(yield* next, ": keepalive")
      yield* TestClock.adjust("45 seconds")
      assert.strictEqual(yield* Effect.repeat(next, { while: (block) => block === ": keepalive" }), "")
      yield* untilAccepted
    }))

  test("a client that stops reading is sent no backlog, and is disconnected after subscriptionLifetime", () =>
    Effect.gen(function*() {
      const socket = connect(Number(new URL(yield* Url).port), "127.0.0.1").on("error", () => {})
      yield* Effect.addFinalizer(() => Effect.sync(() => socket.destroy()))
      socket.write("GET /limited/summary/1/changes HTTP/1.1\r\nHost: test\r\n\r\n")
      yield* Effect.promise(() => new Promise((resolve) => socket.once("readable", resolve)))
      const [count, bytes] = [40, 1_000_000]
      for (let n = 0; n < count; n++) yield* Effect.andThen(set(String(n).padEnd(bytes)), idle)
      yield* TestClock.adjust("65 seconds")
      yield* untilAccepted
      yield* Effect.promise(() => new Promise((resolve) => socket.once("close", resolve).resume()))
      assert.isBelow(socket.bytesRead, count * bytes / 2)
    }))

  test("the derived HTTP client reads and follows a view, and receives its typed errors", () =>
    Effect.gen(function*() {
      const client = yield* HttpApiClient.make(Api, { baseUrl: yield* Url })
      const request = { params: { tuid: 1 } }
      assert.strictEqual((yield* Effect.flip(client.open.summary(request)))._tag, "ServerNotFound")
      const values = yield* Stream.toQueue(yield* client.open.summaryChanges(request), { capacity: 1 })
      assert.isNull(yield* Queue.take(values))
      yield* set("first")
      assert.deepStrictEqual(yield* Queue.take(values), { title: "first" })
      assert.deepStrictEqual(yield* client.open.summary(request), { title: "first" })
      yield* set("throws")
      assert.strictEqual((yield* Effect.flip(Queue.take(values)))._tag, "InternalError")
    }).pipe(Effect.provide(FetchHttpClient.layer)))

  it("the OpenAPI document describes both endpoints of a view, and not the state", () => {
    const document = OpenApi.fromApi(Api)
    const responses = (path: string) => document.paths[path]!.get!.responses
    assert.containsAllKeys(responses("/open/summary/{tuid}"), ["200", "400", "404", "500", "503"])
    assert.hasAllKeys(responses("/open/summary/{tuid}/changes")[200]!.content, ["text/event-stream"])
    assert.notInclude(
      JSON.stringify([responses("/open/summary/{tuid}"), responses("/open/summary/{tuid}/changes")]),
      "secret"
    )
  })
})

describe("views over RPC", () => {
  const asAda = { headers: { authorization: "Bearer token-of-ada" } }
  const rpcClient = Effect.gen(function*() {
    const protocol = RpcClient.layerProtocolHttp({ url: `${yield* Url}/rpc` }).pipe(
      Layer.provide([FetchHttpClient.layer, RpcSerialization.layerNdjson])
    )
    return yield* Effect.provideContext(RpcClient.make(OwnRpcs), yield* Layer.build(protocol))
  })

  test("a streaming RPC follows a view, and leaves the RPC server's permits to other requests", () =>
    Effect.gen(function*() {
      const client = yield* rpcClient
      const values = yield* Stream.toQueue(client["Note.summaryChanges"]({ tuid: 1 }, asAda), { capacity: 1 })
      assert.isNull(yield* Queue.take(values))
      assert.strictEqual((yield* Effect.flip(client["Note.summary"]({ tuid: 1 }, asAda)))._tag, "ServerNotFound")
      yield* client["Note.Set"]({ tuid: 1, payload: { title: "first", secret: "a secret" } }, asAda)
      assert.deepStrictEqual(yield* Queue.take(values), { title: "first" })
      assert.deepStrictEqual(yield* client["Note.summary"]({ tuid: 1 }, asAda), { title: "first" })
      yield* set("throws")
      assert.strictEqual((yield* Effect.flip(Queue.take(values)))._tag, "InternalError")
    }))

  test("the RPCs of a view are refused without authorization", () =>
    Effect.gen(function*() {
      const client = yield* rpcClient
      assert.strictEqual((yield* Effect.flip(client["Note.summary"]({ tuid: 1 })))._tag, "Denied")
      assert.strictEqual(
        (yield* Effect.flip(Stream.runDrain(client["Note.summaryChanges"]({ tuid: 1 }))))._tag,
        "Denied"
      )
    }))

  test("streaming RPCs are limited in number and in lifetime", () =>
    Effect.gen(function*() {
      const client = yield* Effect.provideContext(RpcTest.makeClient(LimitedRpcs), yield* Layer.build(RpcHandlers))
      const changes = client["Note.summaryChanges"]({ tuid: 1 })
      const first = yield* Effect.forkChild(Stream.runCollect(changes))
      yield* idle
      assert.strictEqual((yield* Effect.flip(Stream.runDrain(changes)))._tag, "TooManySubscriptions")
      yield* TestClock.adjust("1 minute")
      assert.deepStrictEqual(yield* Fiber.join(first), [null])
      assert.deepStrictEqual(yield* Stream.runCollect(Stream.take(changes, 1)), [null])
    }))
})

test("a read that times out logs the store's last error, and hides it from the client", (logs) =>
  Effect.gen(function*() {
    const tenant = yield* CurrentTenant
    const reason = new BackendError.Unavailable({ message: "connection refused" })
    const backend = { ...tenant.backend, begin: Effect.fail(new BackendError.BackendError({ reason })) }
    const handlers = yield* Effect.provideService(Layer.build(Layer.fresh(RpcHandlers)), CurrentTenant, {
      ...tenant,
      backend
    })
    const client = yield* Effect.provideContext(RpcTest.makeClient(LimitedRpcs), handlers)
    const reading = yield* Effect.forkChild(Effect.flip(client["Note.summary"]({ tuid: 1 })))
    yield* idle
    yield* TestClock.adjust("5 seconds")
    const error = yield* Fiber.join(reading)
    assert.strictEqual(error._tag, "StoreUnavailable")
    assert.notInclude(JSON.stringify(error), "connection refused")
    assert.match(logs.lines.join("\n"), /view timed out\. The store's last error was .*connection refused/)
  }))

describe("the options of views", () => {
  it("a group rejects invalid views and subscription limits, and names them", () => {
    const cases: ReadonlyArray<readonly [object, RegExp]> = [
      [{ views: [] }, /views must be an object of schemas/],
      [{ views: { summary } }, /the view "summary" must be a schema/],
      [{ views: { "a/b": Schema.Int } }, /the view "a\/b" has an invalid name/],
      [{ views: { a: Schema.Int, aChanges: Schema.Int } }, /two \w+ have the name (Note\.)?aChanges/],
      [{ messages: ["Set"], views: { Set: Schema.Int } }, /two \w+ have the name (Note\.)?Set/],
      [{ maxSubscriptions: 0 }, /maxSubscriptions must be a positive integer/],
      [{ subscriptionLifetime: "soon" }, /subscriptionLifetime must be a positive duration/],
      [{ keepAlive: 0 }, /keepAlive must be a positive duration/]
    ]
    for (const [options, message] of cases) {
      assert.throws(() => DgenProxy.toRpcGroup(Note, { ...open, ...options }), message)
      assert.throws(() => DgenProxy.toHttpApiGroup("notes", Note, { ...open, ...options }), message)
    }
  })

  it.effect("an HTTP handler layer names a view that lacks a function or is not declared", () =>
    Effect.gen(function*() {
      const cases = [
        [{}, /the view "summary" has no function/],
        [{ summary, sumary: summary }, /the group has no view "sumary"/],
        [{ summary: 7 }, /the view "summary" must be a function/]
      ] as const
      for (const [views, message] of cases) {
        const exit = yield* Effect.exit(
          Layer.build(DgenProxyServer.layerHttpApi(Api, "open", Note, { views } as never))
        )
        assert.match(Exit.isFailure(exit) ? Cause.pretty(exit.cause) : "", message)
      }
    }).pipe(Effect.provide(Store)))
})
