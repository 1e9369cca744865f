/** Tests what operators and remote clients see of an overload. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, it, vi } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Metric, Schema, type Scope } from "effect"
import { Admin, DgenProxy, DgenProxyServer, DgenServer, Tenant, Transaction } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { HttpClient, HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { RpcTest } from "effect/rpc"
import { execFileSync } from "node:child_process"
import { parseOverloadRow } from "../../../../src/internal/store/monitoring/overloadReport.ts"
import { memoryWithCommitHook } from "../../../support/driver.ts"
import { itVirtual } from "../../../support/itVirtual.ts"
import { until } from "../../../support/until.ts"
import { captureLogs } from "../../support.ts"

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  messages: { Buy: DgenServer.call(), Block: DgenServer.cast() },
  actions: { Wait: Schema.Int }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Buy: (_, n) => DgenServer.reply(undefined, n + 1),
    Block: (_, n) => DgenServer.noReply(n, [Shop.action("Wait", n)])
  }
})

interface Fixture {
  readonly logs: ReturnType<typeof captureLogs>
  /** While it is closed, commits wait. */
  readonly store: Latch.Latch
}

const withFixture = (body: (fixture: Fixture) => Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>) => () => {
  const [logs, store] = [captureLogs(), Latch.makeUnsafe(true)]
  const backend = memoryWithCommitHook((_, commit) => store.whenOpen(commit))
  return Effect.scoped(Effect.ensuring(body({ logs, store }), store.open)).pipe(
    Effect.provide(Layer.provideMerge(Tenant.layer(["shop"]), [backend, logs.layer])),
    Effect.provideService(Metric.MetricRegistry, new Map())
  )
}

const delay = Effect.map(
  Metric.snapshot,
  (all): number => (all.find(({ id }) => id === "effect_dgen_delay_millis")!.state as any).value
)

const problems = Effect.map(Admin.tenants.problems(), ({ items }) => items.filter(({ _tag }) => _tag === "overloaded"))

const forkMany = <A, E, R>(count: number, effect: Effect.Effect<A, E, R>) =>
  Effect.forkScoped(Effect.replicateEffect(effect, count, { concurrency: "unbounded" }))

const client = Shop.client({ tuid: ["a"] })

/** Sends more calls to one server than its limit for calls with a short timeout. */
const occupy = Effect.flatMap(
  client,
  ({ call }) => forkMany(200, call("Buy", undefined, { timeout: "1 hour" }))
)

/** Returns the number of rejected calls of a burst that meets a stalled store. */
const burst = Effect.fnUntraced(function*({ store }: Fixture) {
  const call = (yield* client).call("Buy", undefined, { timeout: "1 second" })
  yield* store.close
  const calls = yield* forkMany(200, Effect.flip(call))
  yield* Effect.sleep(400)
  assert.strictEqual(yield* delay, 400)
  yield* Effect.andThen(Effect.sleep(200), store.open)
  return (yield* Fiber.join(calls)).filter(({ _tag }) => _tag === "Overloaded").length
})

itVirtual(
  "bursts of rejections are logged as one start and one end, and are a problem only while they last",
  withFixture(Effect.fnUntraced(function*(fixture) {
    const { lines } = fixture.logs
    for (const bursts of [5, 1]) {
      let rejected = 0
      for (let n = 0; n < bursts; n++) {
        rejected += yield* burst(fixture)
        yield* Effect.sleep("7 seconds")
        assert.strictEqual(yield* delay, 0)
        assert.deepStrictEqual((yield* problems).map(({ subject }) => subject), [{
          _tag: "Definition",
          definition: "Shop"
        }])
      }
      assert.lengthOf(lines, 1)
      assert.include(lines.shift(), "Shop: the process is overloaded")
      yield* Effect.sleep("3 seconds")
      assert.include(lines.shift(), `no longer overloaded. It has rejected ${rejected} calls`)
      assert.isEmpty([...lines, ...yield* problems, ...(yield* Admin.processes.list()).items])
    }
  })),
  "2 minutes"
)

describe.each([
  { mebibytes: 512, options: "", isNamed: true },
  { mebibytes: 512, options: "--enable-source-maps --max-semi-space-size=32", isNamed: false },
  { mebibytes: 512, options: `--max-semi-space-size="32"`, isNamed: false },
  { mebibytes: 1_024, options: "", isNamed: false },
  { mebibytes: 1_024, options: "--max-semi-space-size=4", isNamed: true },
  { mebibytes: 1_024, options: "--max-semi-space-size=32 --max_semi_space_size=1", isNamed: true }
])("in a container of $mebibytes MB with the options $options", ({ isNamed, mebibytes, options }) => {
  itVirtual(
    `the warning of an overload ${isNamed ? "names" : "does not name"} the flag for V8's young generation`,
    withFixture(Effect.fnUntraced(function*(fixture) {
      vi.stubEnv("NODE_OPTIONS", options)
      const memory = vi.spyOn(process, "constrainedMemory").mockReturnValue(mebibytes * 2 ** 20)
      yield* Effect.addFinalizer(() => Effect.sync(() => [vi.unstubAllEnvs(), memory.mockRestore()]))
      yield* burst(fixture)
      const [warning] = fixture.logs.lines
      assert.include(warning, "the process is overloaded")
      assert.strictEqual(warning!.includes("--max-semi-space-size"), isNamed)
    })),
    "2 minutes"
  )
})

it("the rejections of a process that has crashed stop being a problem", () => {
  const row = ["overloaded", "Shop", 0, 10_000]
  assert.deepStrictEqual(parseOverloadRow(row, 25_000), { definition: "Shop", startedMillis: 0 })
  assert.isUndefined(parseOverloadRow(row, 40_000))
})

itVirtual(
  "the delay includes the wait of a server for its host",
  withFixture(Effect.fnUntraced(function*() {
    const actions = Shop.layerActions({ Wait: () => Effect.sleep("3 seconds") })
    yield* Layer.build(Layer.provide(Shop.layerHost(shop, { maxActions: 1 }), actions))
    for (const expected of [0, 1_000]) {
      yield* (yield* Shop.client({ tuid: [expected] })).cast("Block")
      assert.strictEqual(yield* Effect.delay(delay, "1 second"), expected)
    }
    assert.strictEqual(yield* Effect.delay(delay, "5 seconds"), 0)
  }))
)

it.live(
  "the delay includes the wait of a transaction for the store",
  withFixture(Effect.fnUntraced(function*({ store }) {
    yield* store.close
    const writes = yield* forkMany(200, Tenant.transact(Transaction.set(["k"], Uint8Array.of(1))))
    yield* until(delay, (millis) => millis > 100)
    yield* Effect.andThen(store.open, Fiber.join(writes))
    yield* until(delay, (millis) => millis === 0)
  }))
)

const exposure = {
  messages: ["Buy"],
  tuid: { schema: Schema.String, toTuid: () => ["a"] },
  authorization: "public",
  timeout: "20 millis"
} as const

const Api = HttpApi.make("shop").add(DgenProxy.toHttpApiGroup("shops", Shop, exposure))

const HttpLive = HttpRouter.serve(
  Layer.provide(HttpApiBuilder.layer(Api), DgenProxyServer.layerHttpApi(Api, "shops", Shop)),
  { disableLogger: true, disableListenLog: true }
).pipe(Layer.provideMerge(NodeHttpServer.layerTest))

it.live(
  "Overloaded reaches HTTP clients as 503 with Retry-After and RPC clients as itself, and is not logged for each request",
  withFixture(Effect.fnUntraced(function*({ logs }) {
    yield* occupy
    const expected = { _tag: "Overloaded", server: "Shop", tuid: "public", tag: "Buy", waitedMillis: 10 } as const
    const post = Effect.provide(HttpClient.post("/buy/public"), yield* Layer.build(HttpLive))
    const response = yield* until(post, ({ status }) => status !== 504)
    assert.deepStrictEqual(
      [response.status, response.headers["retry-after"], yield* response.json],
      [503, "1", expected]
    )

    const Rpcs = DgenProxy.toRpcGroup(Shop, exposure)
    const rpc = yield* Effect.provide(RpcTest.makeClient(Rpcs), DgenProxyServer.layerRpcHandlers(Shop))
    const error = yield* Effect.flip(rpc["Shop.Buy"]({ tuid: "public" }))
    assert.deepInclude(error, expected)
    assert.strictEqual(DgenPromise.httpStatus(error), 503)
    assert.lengthOf(logs.lines, 1)
  }))
)

it.live(
  "a call in a pause has no effect, and HTTP and RPC clients are told of the pause",
  withFixture(Effect.fnUntraced(function*() {
    yield* Layer.build(Layer.provide(Shop.layerHost(shop), Shop.layerActions({ Wait: () => Effect.void })))
    yield* Tenant.transact(Admin.tenants.pause())
    const { call, queueLength } = yield* client
    assert.strictEqual(DgenPromise.httpStatus(yield* Effect.flip(call("Buy"))), 503)
    const response = yield* Effect.provide(HttpClient.post("/buy/public"), yield* Layer.build(HttpLive))
    assert.deepStrictEqual([response.status, response.headers["retry-after"]], [503, "1"])
    assert.deepInclude(yield* response.json, { _tag: "StoreUnavailable", isPaused: true })

    const Rpcs = DgenProxy.toRpcGroup(Shop, exposure)
    const rpc = yield* Effect.provide(RpcTest.makeClient(Rpcs), DgenProxyServer.layerRpcHandlers(Shop))
    assert.include((yield* Effect.flip(rpc["Shop.Buy"]({ tuid: "public" }))).message, "the tenant is paused")
    assert.strictEqual(yield* queueLength, 0)
  }))
)

it.live(
  "a call is not sent if its client has left before a busy process accepted the connection",
  withFixture(Effect.fnUntraced(function*() {
    const server = yield* Layer.build(HttpLive)
    const { address } = yield* Effect.provide(HttpServer.HttpServer, server)
    const request = "POST /buy/public HTTP/1.1\r\nHost: shop\r\nContent-Length: 0\r\n\r\n"
    const send = `const socket = net.connect(process.argv[1], "127.0.0.1").end(process.argv[2], () => socket.destroy())`
    const { cast, queueLength } = yield* client
    const countSent = Effect.gen(function*() {
      const before = yield* queueLength
      // This process accepts nothing until the child has ended.
      execFileSync(process.execPath, ["-e", send, String((address as { port: number }).port), request])
      yield* Effect.provide(HttpClient.get("/unknown"), server)
      // The cast is written after the call, if there is one.
      yield* cast("Block")
      return (yield* queueLength) - before - 1
    })
    // A freeze of the process hides that the connection is new.
    assert.strictEqual(yield* Effect.repeat(countSent, { until: (count) => count === 0, times: 20 }), 0)
  }))
)
