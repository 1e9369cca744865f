/** Tests when a proxied subscription ends, and that a client can resume one without a gap. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Option, Queue, Random, type Scope, Stream } from "effect"
import { Tenant } from "effect-dgen"
import { FetchHttpClient, HttpMiddleware, HttpRouter, HttpServer } from "effect/http"
import { HttpApiClient } from "effect/http-api"
import { RpcTest } from "effect/rpc"
import { TestClock } from "effect/testing"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { idle } from "../../support/idle.ts"
import { until } from "../../support/until.ts"
import { Api, behaviour, Room, Rooms, Routes, RpcHandlers, Rpcs, sayIn } from "./rooms.ts"
import { createImpatientServer, get } from "./serverSentEvents.ts"
import { Url } from "./support.ts"

const Server = Layer.effect(Url, HttpServer.addressFormattedWith(Effect.succeed)).pipe(
  Layer.merge(
    HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true, middleware: HttpMiddleware.compression() })
  ),
  Layer.merge(RpcHandlers),
  Layer.provide(
    NodeHttpServer.layer(createImpatientServer, { port: 0, host: "127.0.0.1", disablePreemptiveShutdown: true })
  ),
  Layer.provideMerge(Rooms)
)

type Services = Layer.Success<typeof Server> | Scope.Scope

const test = (title: string, body: Effect.Effect<void, unknown, Services>) =>
  it.effect(title, () => body.pipe(Effect.scoped, Effect.provide(Server)))

const address = { tuid: ["a"] }
const room = Room.client(address)
const say = (text: string) => sayIn("a", text)
const close = Effect.flatMap(room, (room) => room.call("Close"))
const rpc = RpcTest.makeClient(Rpcs)

/** An element of a stream. A cursor that comes without an event has no `data`. */
interface Received {
  readonly data?: unknown
  readonly cursor?: string | undefined
}

/** Takes the next element, or `undefined` after the end. A failure is an element whose data is its tag. */
type Next = Effect.Effect<Received | undefined>

const overHttp = (path: string): Effect.Effect<Next, never, Services> =>
  Effect.map(
    get(path),
    ({ next }) =>
      Effect.map(Effect.repeat(next, { while: (block) => block.startsWith(":") }), (block) => {
        if (block === "") return undefined
        if (/failure|^\{/.test(block)) return { data: /"_tag":"((?!Fail)\w+)"/.exec(block)![1] }
        const data = /^data: (.*)$/m.exec(block)?.[1]
        return { data: data && JSON.parse(data), cursor: /^id: (.*)$/m.exec(block)?.[1] }
      })
  )

const overRpc = Effect.fnUntraced(function*(stream: Stream.Stream<Received, { readonly _tag: string }>) {
  const elements = Stream.catch(stream, ({ _tag }) => Stream.make<[Received]>({ data: _tag }))
  const queue = yield* Stream.toQueue(elements, { capacity: "unbounded" })
  yield* idle
  return Effect.map(Effect.option(Queue.take(queue)), Option.getOrUndefined)
})

interface Start {
  readonly cursor?: string | undefined
  readonly from?: "end"
}

const TRANSPORTS = {
  HTTP: {
    view: overHttp("/text/a/changes"),
    events: (start: Start = {}) => overHttp(`/events/a?${new URLSearchParams(start as Record<string, string>)}`)
  },
  RPC: {
    view: Effect.flatMap(
      rpc,
      (client) => overRpc(Stream.map(client["Room.textChanges"]({ tuid: "a" }), (data) => ({ data })))
    ),
    events: (start: Start = {}) =>
      Effect.flatMap(rpc, (client) =>
        overRpc(
          Stream.map(client["Room.events"]({ tuid: "a", ...start }), ({ cursor, event }) => ({ cursor, data: event }))
        ))
  }
}

const dataOf = (next: Next) => Effect.map(next, (received) => received?.data)

/** Reads a stream to its end. Stops early at a secret, after which the stream would stay open. */
const rest = Effect.fnUntraced(function*(next: Next) {
  const all: Array<unknown> = []
  for (let received; !all.includes("secret") && (received = yield* next);) all.push(received.data)
  return all
})

const untilExpired = Effect.andThen(
  TestClock.adjust("11 minutes"),
  until(Tenant.transact(Room.readEvents(address)), ({ items }) => items.length === 0)
)

const DELETIONS: Record<string, Effect.Effect<unknown, unknown, Services>> = {
  "a purge": Effect.andThen(Room.purge({ prefix: ["a"] }), say("secret")),
  "a kill": Effect.andThen(Effect.flatMap(room, ({ kill }) => kill), say("secret")),
  "a termination": Effect.andThen(close, say("secret")),
  "a termination that no read can observe": Tenant.transact(Effect.andThen(
    withAttempt((tx) => {
      const keys = new ServerKeys(tx.prefix, address.tuid, { name: "Room", hosted: true })
      return Effect.sync(() => tx.clear(keys.header))
    }),
    behaviour.callTx("Say", "secret", address)
  ))
}

for (const [transport, { events, view }] of Object.entries(TRANSPORTS)) {
  describe(`the end of a subscription over ${transport}`, () => {
    for (const [deletion, deleteAndCreate] of Object.entries(DELETIONS)) {
      test(
        `subscriptions over ${transport} end with the incarnation at ${deletion}, and deliver nothing of the next`,
        Effect.gen(function*() {
          yield* say("first")
          const [values, log] = [yield* view, yield* events()]
          assert.deepStrictEqual([yield* dataOf(values), yield* dataOf(log)], ["first", "first"])
          yield* deleteAndCreate
          assert.deepStrictEqual(yield* rest(values), [null])
          assert.deepStrictEqual(yield* rest(log), deletion.includes("termination") ? [] : ["CursorExpired"])
          assert.strictEqual(yield* dataOf(yield* view), "secret")
        })
      )
    }

    test(
      `subscriptions over ${transport} continue when their server is created, and end as soon as it terminates`,
      Effect.gen(function*() {
        const [values, log] = [yield* view, yield* events()]
        assert.isNull(yield* dataOf(values))
        yield* say("first")
        assert.deepStrictEqual([yield* dataOf(values), yield* dataOf(log)], ["first", "first"])
        yield* close
        assert.deepStrictEqual([yield* rest(values), yield* rest(log)], [[null], []])
      })
    )

    test(
      `a log over ${transport} ends at each termination of a server that is never stored`,
      Effect.gen(function*() {
        for (let n = 0; n < 2; n++) {
          const log = yield* events({ from: "end" })
          yield* Effect.andThen(log, say(""))
          assert.strictEqual(yield* dataOf(log), "")
          yield* close
          assert.deepStrictEqual(yield* rest(log), [])
        }
      })
    )

    for (const exists of [true, false]) {
      const subject = `the subscriptions over ${transport} of a server that ${exists ? "exists" : "does not exist"}`
      const subscribe = Effect.gen(function*() {
        if (exists) yield* say("first")
        const streams = [yield* view, yield* events({ from: "end" })]
        yield* Effect.all(streams)
        return streams
      })

      test(
        `a handler ends ${subject} before its own state and event are delivered`,
        Effect.gen(function*() {
          const streams = yield* subscribe
          yield* (yield* room).call("Expel", "secret")
          assert.deepStrictEqual(yield* Effect.forEach(streams, rest), [[], []])
          const reconnected = yield* view
          assert.strictEqual(yield* dataOf(reconnected), "secret")
          yield* say("later")
          assert.strictEqual(yield* dataOf(reconnected), "later")
        })
      )

      test(
        `a transaction that changes nothing else ends ${subject}, unless it fails`,
        Effect.gen(function*() {
          const streams = yield* subscribe
          yield* Effect.flip(Tenant.transact(Effect.andThen(Room.endSubscriptionsTx(address), Effect.fail("undone"))))
          yield* Effect.andThen(Tenant.transact(Room.endSubscriptionsTx({ tuid: ["b"] })), idle)
          yield* (yield* room).emit("still open")
          assert.strictEqual(yield* dataOf(streams[1]!), "still open")
          yield* Tenant.transact(Room.endSubscriptionsTx(address))
          assert.deepStrictEqual(yield* Effect.forEach(streams, rest), [[], []])
        })
      )
    }
  })

  describe(`resuming a subscription over ${transport}`, () => {
    test(
      `an up-to-date client over ${transport} can resume after a hidden event has expired`,
      Effect.gen(function*() {
        yield* Effect.forEach(["first", "hidden"], say)
        const next = yield* events()
        assert.strictEqual(yield* dataOf(next), "first")
        const { cursor, data } = (yield* next)!
        assert.isUndefined(data)
        yield* Effect.andThen(untilExpired, say("second"))
        assert.strictEqual(yield* dataOf(yield* events({ cursor })), "second")
      })
    )

    const LOGS: Record<string, Effect.Effect<unknown, unknown, Services>> = {
      "has events": Effect.forEach(["old", "older"], say),
      "does not exist": Effect.void,
      "has expired": Effect.andThen(say("old"), untilExpired),
      "was killed": Effect.andThen(say("old"), Effect.flatMap(room, ({ kill }) => kill))
    }
    for (const [state, prepare] of Object.entries(LOGS)) {
      test(
        `a stream over ${transport} from the end of a log that ${state} can be resumed before its first event`,
        Effect.gen(function*() {
          yield* prepare
          const next = yield* events({ from: "end" })
          const { cursor } = (yield* next)!
          yield* say("new")
          assert.strictEqual(yield* dataOf(next), "new")
          assert.strictEqual(yield* dataOf(yield* events({ cursor, from: "end" })), "new")
          yield* untilExpired
          assert.strictEqual(yield* dataOf(yield* events({ cursor, from: "end" })), "CursorExpired")
        })
      )
    }
  })
}

describe("a client's events", () => {
  test(
    "a client's stream from the end of a log has only later events, unless it has a cursor",
    Effect.gen(function*() {
      yield* Effect.forEach(["first", "second"], say)
      const { events } = yield* room
      const [first] = yield* Stream.runCollect(events({ follow: false }))
      assert.isEmpty(yield* Stream.runCollect(events({ from: "end", follow: false })))
      assert.lengthOf(yield* Stream.runCollect(events({ from: "end", cursor: first!.cursor, follow: false })), 1)
      const later = yield* Stream.toQueue(events({ from: "end" }), { capacity: 1 })
      yield* Effect.andThen(idle, say("third"))
      assert.strictEqual((yield* Queue.take(later)).event, "third")
    })
  )
})

describe("clients that connect together", () => {
  test(
    "subscriptions that begin together end at different times, within subscriptionLifetime (seed 1)",
    Effect.gen(function*() {
      const changes = (yield* rpc)["Room.textChanges"]({ tuid: "a" })
      const endMillis = Effect.andThen(Stream.runDrain(changes), Clock.currentTimeMillis)
      const all = yield* Effect.forkChild(Effect.replicateEffect(endMillis, 20, { concurrency: "unbounded" }))
      for (let n = 0; n < 90; n++) yield* Effect.andThen(idle, TestClock.adjust("10 seconds"))
      const times = yield* Fiber.join(all)
      assert.isAtLeast(Math.min(...times), 12 * 60_000)
      assert.isAbove(Math.max(...times) - Math.min(...times), 60_000)
    }).pipe(Random.withSeed(1))
  )

  test(
    "each EventSource is given its own reconnect delay",
    Effect.gen(function*() {
      const url = `${yield* Url}/text/a/changes`
      const delay = Effect.promise(async () => {
        const reader = (await fetch(url, { headers: { accept: "text/event-stream" } })).body!.getReader()
        const { value } = await reader.read().finally(() => reader.cancel())
        return /^retry: (\d+)$/m.exec(new TextDecoder().decode(value))![1]
      })
      assert.isAbove(new Set(yield* Effect.replicateEffect(delay, 8)).size, 1)
    })
  )
})

describe("a web handler", () => {
  for (const path of ["/events/a", "/text/a/changes"]) {
    it.live(`disposing of a web handler ends its stream ${path} without a failure`, () =>
      Effect.promise(async () => {
        const app = Layer.provide(Routes, [Rooms, HttpServer.layerServices])
        const { dispose, handler } = HttpRouter.toWebHandler(app, { disableLogger: true })
        const text = (await handler(new Request(`http://localhost${path}`))).text()
        await dispose()
        assert.notInclude(await text, "failure")
      }))
  }
})

describe("the derived HTTP client", () => {
  test(
    "the derived HTTP client receives the cursors that have no event if it asks for them",
    Effect.gen(function*() {
      const { rooms } = yield* HttpApiClient.make(Api, { baseUrl: yield* Url })
      const request = { params: { tuid: "a" }, query: { from: "end" } } as const
      const plain = yield* rooms.events(request)
      const withCursors = yield* rooms.events({ ...request, sseOptions: { dispatchEmptyNamedEvents: true } })
      yield* say("new")
      const types = (stream: typeof plain) =>
        Stream.runCollect(Stream.map(Stream.takeUntil(stream, ({ data }) => data === "new"), ({ event }) => event))
      assert.deepStrictEqual([yield* types(plain), yield* types(withCursors)], [["message"], ["cursor", "message"]])
    }).pipe(Effect.provide(FetchHttpClient.layer))
  )
})
