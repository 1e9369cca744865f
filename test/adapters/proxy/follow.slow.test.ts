/** Tests `DgenProxy.follow` with Effect's real clients. Their `fetch` calls the routes directly, so time can be virtual. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Layer, Schema, Stream } from "effect"
import { DgenProxy } from "effect-dgen"
import { FetchHttpClient, HttpClient, HttpEffect, HttpRouter, HttpServer } from "effect/http"
import { HttpApiClient, HttpApiError } from "effect/http-api"
import { RpcClient, RpcSerialization } from "effect/rpc"
import { TestClock } from "effect/testing"
import type { FollowOptions } from "../../../src/internal/adapters/proxy/definition/follow.ts"
import { idle } from "../../support/idle.ts"
import { Api, Room, Rooms, Routes, Rpcs, sayIn } from "./rooms.ts"

const say = (text: string) => sayIn("a", text)

const passSeconds = (seconds: number, step = 1) =>
  Effect.replicateEffect(Effect.all([idle, TestClock.adjust(step * 1_000), idle]), seconds / step, { discard: true })

/** A network whose `gateway` can answer in place of the routes, and whose open responses can be cut or silenced. */
const makeNetwork = Effect.gen(function*() {
  const app = yield* HttpRouter.toHttpEffect(Layer.provide(Routes, HttpServer.layerServices))
  const handle = HttpEffect.toWebHandlerWith<never, Effect.Services<typeof app>>(yield* Effect.context<never>())(app)
  const open = new Set<TransformStreamDefaultController>()
  const network = {
    gateway: undefined as (() => Promise<Response>) | undefined,
    edit: (text: string) => text,
    cut: () => open.forEach((response) => response.error(new Error("reset"))),
    silence: () => open.clear()
  }
  const fetch: typeof globalThis.fetch = async (url, init) => {
    if (network.gateway) return network.gateway()
    const response = await handle(new Request(url, init))
    const link = new TransformStream({
      start: (controller) => void open.add(controller),
      transform: (bytes, controller) => {
        if (open.has(controller)) controller.enqueue(Buffer.from(network.edit(Buffer.from(bytes).toString())))
      }
    })
    return new Response(response.body!.pipeThrough(link), response)
  }
  return { network, http: Layer.provide(FetchHttpClient.layer, Layer.succeed(FetchHttpClient.Fetch, fetch)) }
})

interface Followed {
  readonly view: Stream.Stream<DgenProxy.ViewUpdate<string | null>, { readonly _tag: string }>
  readonly log: (
    options?: FollowOptions
  ) => Stream.Stream<DgenProxy.EventsUpdate<string>, { readonly _tag: string }>
}

const params = { tuid: "a" }

const CLIENTS = {
  HTTP: Effect.map(HttpApiClient.make(Api, { baseUrl: "http://rooms" }), ({ rooms }): Followed => ({
    view: DgenProxy.follow(rooms.textChanges({ params })),
    log: (options) => DgenProxy.follow((start) => rooms.events({ params, query: start }), options)
  })),
  RPC: Effect.map(RpcClient.make(Rpcs), (client): Followed => ({
    view: DgenProxy.follow(client["Room.textChanges"](params)),
    log: (options) => DgenProxy.follow((start) => client["Room.events"]({ ...params, ...start }), options)
  }))
}

const RpcOverHttp = RpcClient.layerProtocolHttp({
  url: "http://rooms/rpc",
  transformClient: HttpClient.filterStatusOk as never
})
  .pipe(Layer.provide(RpcSerialization.layerNdjson))

const record = Effect.fnUntraced(function*<A, E>(stream: Stream.Stream<A, E>) {
  const updates: Array<A> = []
  yield* Effect.forkScoped(Stream.runForEach(stream, (update) => Effect.sync(() => updates.push(update))))
  yield* passSeconds(1)
  return updates
})

const statuses = (updates: ReadonlyArray<DgenProxy.Connection>) =>
  updates.map(({ status }) => status).filter((status, index, all) => status !== all[index - 1])

const eventsOf = (updates: ReadonlyArray<DgenProxy.EventsUpdate<string>>) =>
  updates.flatMap(({ events, expired }) => expired ? ["expired", ...events] : events)

const page = (status: number) => async () => new Response("<h1>Sorry</h1>\n", { status })

for (const transport of ["HTTP", "RPC"] as const) {
  const connect = Effect.gen(function*() {
    const { http, network } = yield* makeNetwork
    const services = yield* Layer.build(Layer.provideMerge(RpcOverHttp, http))
    yield* say("first")
    const followed = yield* Effect.provideContext(Effect.all(CLIENTS), services)
    return { network, ...followed[transport] }
  })

  describe(`follow over ${transport}`, () => {
    it.effect(`follow over ${transport} keeps its value and its cursor while a gateway answers in any way`, () =>
      Effect.gen(function*() {
        const { log, network, view } = yield* connect
        const [values, all, latest] = [yield* record(view), yield* record(log()), yield* record(log({ from: "end" }))]
        for (const gateway of [() => Promise.reject(new Error("refused")), ...[502, 503, 404, 200].map(page)]) {
          network.gateway = gateway
          network.cut()
          yield* passSeconds(5, 5)
        }
        yield* say("missed")
        assert.include(values.at(-1), { status: "reconnecting", value: "first" })
        network.gateway = undefined
        yield* passSeconds(10, 5)
        assert.deepStrictEqual(
          [values.at(-1)!.value, eventsOf(all), eventsOf(latest)],
          ["missed", ["first", "missed"], ["missed"]]
        )
        for (const updates of [values, all, latest]) {
          assert.deepStrictEqual(statuses(updates), ["connecting", "connected", "reconnecting", "connected"])
        }
      }).pipe(Effect.provide(Rooms)))

    it.effect(`follow over ${transport} outlasts the lifetime and the retention without a trace`, () =>
      Effect.gen(function*() {
        const { log, view } = yield* connect
        const [values, all] = [yield* record(view), yield* record(log({ idleTimeout: Infinity }))]
        yield* say("hidden")
        yield* passSeconds(16 * 60, 30)
        yield* Effect.andThen(say("late"), passSeconds(2))
        assert.deepStrictEqual(values.map(({ value }) => value), [undefined, "first", "hidden", "late"])
        assert.deepStrictEqual([eventsOf(all), statuses(all)], [["first", "late"], ["connecting", "connected"]])
      }).pipe(Effect.provide(Rooms)))

    it.effect(`follow over ${transport} replaces a silent connection, and a request that gets no answer`, () =>
      Effect.gen(function*() {
        const { log, network } = yield* connect
        const all = yield* record(log())
        network.silence()
        network.gateway = () => new Promise(() => {})
        yield* Effect.andThen(say("missed"), passSeconds(150, 10))
        assert.strictEqual(all.at(-1)!.status, "reconnecting")
        network.gateway = undefined
        yield* passSeconds(80, 10)
        assert.deepStrictEqual(eventsOf(all), ["first", "missed"])
      }).pipe(Effect.provide(Rooms)))

    it.effect(`follow over ${transport} reports a cursor that is no longer valid, and begins again`, () =>
      Effect.gen(function*() {
        const all = yield* record((yield* connect).log({ cursor: "garbled" }))
        yield* (yield* Room.client({ tuid: ["a"] })).kill
        yield* Effect.andThen(say("new"), passSeconds(5))
        assert.deepStrictEqual(eventsOf(all), ["expired", "first", "expired", "new"])
      }).pipe(Effect.provide(Rooms)))

    it.effect(`follow over ${transport} fails for data that cannot be decoded, and if a gateway refuses access`, () =>
      Effect.gen(function*() {
        const { log, network, view } = yield* connect
        network.edit = (text) => text.replace(`"first"`, "1")
        assert.isTrue(Schema.isSchemaError(yield* Effect.flip(Stream.runDrain(view))))
        assert.isTrue(Schema.isSchemaError(yield* Effect.flip(Stream.runDrain(log()))))
        network.gateway = page(401)
        assert.match((yield* Effect.flip(Stream.runDrain(view)))._tag, /ClientError$/)
      }).pipe(Effect.provide(Rooms)))
  })
}

it.effect("follow backs off with jitter after temporary failures, and fails with the refusal of a middleware", () =>
  Effect.gen(function*() {
    const fields = { server: "Room", tag: "text", id: "1", limit: 1 }
    const ends: Array<Effect.Effect<never, unknown>> = [
      Effect.fail(new DgenProxy.StoreUnavailable(fields)),
      Effect.fail(new DgenProxy.InternalError(fields)),
      Effect.fail(new DgenProxy.TooManySubscriptions(fields)),
      Effect.fail(new HttpApiError.ServiceUnavailable()),
      Effect.die("a defect of another request"),
      ...Array(4).fill(Effect.interrupt),
      Effect.fail("banned")
    ]
    const times: Array<number> = []
    const end = Effect.flatMap(Clock.currentTimeMillis, (now) => ends[times.push(now) - 1]!)
    const followed = DgenProxy.follow(Stream.concat(Stream.make(1), Stream.fromEffect(end)))
    const updates = yield* record<unknown, never>(Stream.catch(followed, Stream.succeed))
    yield* passSeconds(40)
    assert.strictEqual(updates.at(-1), "banned")
    const delays = times.slice(1).map((time, index) => time - times[index]!)
    assert.isAtMost(delays[0]!, 250)
    assert.strictEqual(new Set(delays.slice(5).filter((delay) => delay >= 1_250 && delay <= 5_000)).size, 4)
  }))
