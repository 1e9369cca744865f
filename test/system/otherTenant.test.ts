/**
 * Effect builds a layer value only once, so a layer that two tenants share keeps the first. These tests try each layer of the
 * library in that way. `workflows/otherTenants.test.ts` has the operations of the workflow engine.
 */
import { assert, it } from "@effect/vitest"
import { Cause, Context, Effect, Exit, Layer, Logger, Schema, type Scope, Stream } from "effect"
import {
  type Backend,
  Dashboard,
  DgenPersistence,
  DgenProxy,
  DgenProxyServer,
  DgenServer,
  DgenWorkflow,
  Jobs,
  MemoryBackend,
  SqliteBackend,
  Tenant
} from "effect-dgen"
import { HttpRouter, HttpServer, HttpServerRequest, HttpServerResponse } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { PersistedQueue } from "effect/persistence"
import { RpcTest } from "effect/rpc"
import * as path from "node:path"
import { temporaryFolder } from "../support/temporary.ts"
import { define } from "../workflows/support.ts"

const messages = { Get: DgenServer.call({ success: Schema.Int }), Hold: DgenServer.cast({ locks: true }) }
const shape = { state: Schema.Int, messages, actions: { Tell: DgenServer.durable() }, events: Schema.String }

class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...shape, hosted: true }) {}
class Started extends DgenServer.Service<Started>()("Started", shape) {}

const behaviour = {
  init: Effect.succeed(0),
  handlers: {
    Get: (_: void, state: number) => DgenServer.reply(7, state + 1),
    Hold: (_: void, state: number) => DgenServer.lock(state)
  }
}

const OPTIONS = { lockTimeout: "1 minute" } as const

type AnyLayer = Layer.Layer<any, any, any>

const handlersOf = (definition: any): Record<string, AnyLayer> => ({
  layerActions: definition.layerActions({ Tell: () => Effect.void }),
  layerLocked: definition.layerLocked({ Hold: () => Effect.never }),
  layerDeadLetter: definition.layerDeadLetter(() => Effect.void)
})

const withHandlers = (layer: AnyLayer, definition: unknown): AnyLayer =>
  Layer.provide(layer, Object.values(handlersOf(definition)) as [AnyLayer])

const host = Hosted.layerHost(Hosted.behaviour(behaviour), OPTIONS)
const started = Started.layer(Started.behaviour(behaviour), OPTIONS)

const test = (title: string, body: (log: Array<string>) => Effect.gen.Return<void, unknown, any>) =>
  it.live(title, () => {
    const log: Array<string> = []
    const logger = Logger.layer([Logger.map(Logger.formatSimple, (line) => log.push(line.replaceAll("\\", "")))])
    const run = Effect.gen(() => body(log)) as Effect.Effect<void, unknown, Backend.Backend | Scope.Scope>
    return Effect.provide(Effect.scoped(run), [MemoryBackend.layer, logger])
  })

/** Builds a layer for two tenants with one memo map, as Effect's `LayerMap` does. */
const buildForBoth = Effect.fnUntraced(function*(layer: AnyLayer) {
  const [memoMap, scope] = [yield* Layer.makeMemoMap, yield* Effect.scope]
  const build = (id: string) => Layer.buildWithMemoMap(Layer.provideMerge(layer, Tenant.layer([id])), memoMap, scope)
  return { acme: yield* build("acme"), globex: build("globex") }
})

const BOTH_TENANTS = /built with the tenant \["acme"\], but is used under the tenant \["globex"\]/

const assertRefused = (effect: Effect.Effect<unknown, unknown, any>, pattern = BOTH_TENANTS) =>
  Effect.map(Effect.exit(effect), (exit) => assert.match(Exit.isFailure(exit) ? Cause.pretty(exit.cause) : "", pattern))

const RUNNERS = {
  layerHost: [host, Hosted],
  layer: [started, Started],
  layerDurable: [Hosted.layerDurable(), Hosted]
} as const

for (const [method, [runner, definition]] of Object.entries(RUNNERS)) {
  for (const shared of method === "layerDurable" ? ["layerActions"] : Object.keys(handlersOf(definition))) {
    test(`${method} refuses the handlers of a ${shared} that was built with another tenant`, function*() {
      const handlers = Object.entries(handlersOf(definition)).map(([name, layer]) =>
        name === shared ? layer : Layer.fresh(layer)
      )
      // `suspend` would be built only once.
      const layer = Layer.fromBuild((memoMap, scope) =>
        Layer.buildWithMemoMap(Layer.provide(Layer.fresh(runner as AnyLayer), handlers as [AnyLayer]), memoMap, scope)
      )
      const error: any = yield* Effect.flip((yield* buildForBoth(layer)).globex)
      assert.deepStrictEqual([error._tag, error.option], ["InvalidOption", shared])
      assert.match(error.message, BOTH_TENANTS)
    })
  }
}

const Mails = Jobs.make("mails", { data: Schema.String })

/** Each of these would run only in the first tenant. */
const BACKGROUND_LAYERS = {
  "Hosted.layerHost": host,
  "Hosted.layerInline": Hosted.layerInline(Hosted.behaviour(behaviour)),
  "Hosted.layerDurable": Hosted.layerDurable(),
  "the projection a of Hosted": Hosted.layerProjection("a", () => Effect.void),
  "the projection b of Hosted": Hosted.layerProjectionTx("b", () => Effect.void),
  "layerWorker": Mails.layerWorker(() => Effect.void),
  "layerBatchWorker": Mails.layerBatchWorker(() => Effect.void),
  "layerCron": Mails.layerCron("daily", { cron: "0 0 * * *", data: "" })
}

for (const [name, layer] of Object.entries(BACKGROUND_LAYERS)) {
  test(`${name} refuses to be shared by two tenants, but not by two layers of one`, function*() {
    const inTenant = (id: string) => Layer.provide(withHandlers(layer as AnyLayer, Hosted), Tenant.layer([id]))
    const build = (second: string) => Effect.scoped(Layer.build(Layer.provide(inTenant(second), inTenant("acme"))))
    yield* assertRefused(build("globex"), new RegExp(`${name} .*${BOTH_TENANTS.source}`))
    yield* build("acme")
  })
}

test("hosts of two tenants can share handlers that were built without a tenant", function*() {
  const customers = yield* Tenant.makeMap(["customers"], () => host).pipe(
    Effect.provideContext(yield* Layer.build(Layer.mergeAll(...Object.values(handlersOf(Hosted)) as [AnyLayer])))
  )
  for (const id of ["acme", "globex"]) {
    yield* customers.create(id)
    const get = Effect.flatMap(Hosted.hosted({ tuid: [1] }), (client) => client.call("Get"))
    assert.strictEqual(yield* Effect.provide(get, customers.get(id)), 7)
  }
})

const folder = temporaryFolder()

test("two layers of one path are the same tenant, unless they are in different stores", function*() {
  const inFile = (name: string) =>
    Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename: path.join(folder, name) }))
  const handlers = Layer.provide(Layer.mergeAll(...Object.values(handlersOf(Hosted)) as [AnyLayer]), inFile("a.db"))
  const buildHost = (name: string) => Layer.build(Layer.provide(Layer.fresh(host), [handlers, inFile(name)]))
  yield* buildHost("a.db")
  yield* assertRefused(buildHost("b.db"), /under the tenant \["app"\] of another store/)
})

test("a shared host gives no client to the second tenant", function*() {
  const { acme, globex } = yield* buildForBoth(withHandlers(host, Hosted))
  yield* Effect.provide(Hosted.hosted({ tuid: [1] }), acme)
  yield* assertRefused(Effect.provide(Hosted.hosted({ tuid: [1] }), yield* globex))
})

test("the handle of a shared started server refuses the second tenant, and works without any", function*() {
  const { acme, globex } = yield* buildForBoth(withHandlers(started, Started))
  const second = yield* globex
  const handle = Context.get(second, Started)
  const uses = [
    handle.call("Get"),
    handle.cast("Hold"),
    handle.state,
    handle.kill,
    Stream.runHead(handle.changes),
    Stream.runHead(handle.events())
  ]
  for (const use of uses) yield* assertRefused(Effect.provide<unknown, unknown, never, any>(use, second))
  assert.deepStrictEqual([yield* Effect.provide(handle.call("Get"), acme), yield* handle.call("Get")], [7, 7])
})

test("a shared workflow engine refuses the second tenant's workflows and executions", function*() {
  const Flow = define("Flow")
  const [workflow, engine] = [Flow.toLayer(() => Effect.succeed("done")), DgenWorkflow.layer()]
  const { acme, globex } = yield* buildForBoth(Layer.provideMerge(workflow, engine))
  const second = yield* globex
  assert.strictEqual(yield* Effect.provide(Flow.execute({ n: 1 }), acme), "done")
  yield* assertRefused(Effect.provide(Flow.execute({ n: 1 }), second))
  yield* assertRefused(Effect.provide(Layer.build(Layer.fresh(workflow)), second), /together with its engine/)
})

test("a shared store of persisted queues refuses the second tenant", function*() {
  const { acme, globex } = yield* buildForBoth(
    Layer.provideMerge(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
  )
  const mails = PersistedQueue.make({ name: "mails", schema: Schema.String })
  const take = Effect.flatMap(mails, (queue) => queue.take(Effect.succeed))
  const offer = Effect.flatMap(mails, (queue) => queue.offer("for acme"))
  const cleanup = Effect.flatMap(PersistedQueue.PersistedQueueStore, (store) => store.cleanup({} as never))
  yield* Effect.provide(offer, acme)
  const second = yield* globex
  for (const use of [take, offer, cleanup]) {
    yield* assertRefused(Effect.provide<unknown, unknown, any, any>(use, second))
  }
  assert.strictEqual(yield* Effect.provide(take, acme), "for acme")
})

const exposed = {
  messages: ["Get"],
  views: { count: Schema.Int },
  tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
  authorization: "public"
} as const

const functions = { views: { count: (state: number) => state } }

test("shared RPC handlers refuse the calls, reads and subscriptions of the second tenant", function*(log) {
  const handlers = DgenProxyServer.layerRpcHandlers(Hosted, functions)
  const { acme, globex } = yield* buildForBoth(Layer.merge(handlers, withHandlers(host, Hosted)))
  const outcomes = Effect.gen(function*() {
    const client = yield* RpcTest.makeClient(DgenProxy.toRpcGroup(Hosted, exposed))
    const request = { tuid: "a" }
    const uses = [
      client["Hosted.Get"](request),
      client["Hosted.count"](request),
      Stream.runHead(client["Hosted.countChanges"](request))
    ]
    return yield* Effect.forEach(uses, (use) => Effect.map(Effect.exit<unknown, unknown, never>(use), Exit.isSuccess))
  })
  assert.deepStrictEqual(yield* Effect.provide(outcomes, acme), [true, true, true])
  assert.deepStrictEqual(yield* Effect.provide(outcomes, yield* globex), [false, false, false])
  assert.match(log.join(), BOTH_TENANTS)
})

test("shared HTTP handlers refuse a request that has the second tenant", function*(log) {
  class Api extends HttpApi.make("api").add(DgenProxy.toHttpApiGroup("hosted", Hosted, exposed)) {}
  const group = DgenProxyServer.layerHttpApi(Api, "hosted", Hosted, functions)
  const { acme, globex } = yield* buildForBoth(Layer.merge(group, withHandlers(host, Hosted)))
  const statusIn = Effect.fnUntraced(function*(services: Context.Context<any>) {
    const routes = Layer.provide(HttpApiBuilder.layer(Api), [Layer.succeedContext(services), HttpServer.layerServices])
    const { dispose, handler } = HttpRouter.toWebHandler(routes, { disableLogger: true })
    yield* Effect.addFinalizer(() => Effect.promise(dispose))
    const request = new Request("http://app/get/a", { method: "POST", headers: { "content-type": "application/json" } })
    return (yield* Effect.promise(() => handler(request, services))).status
  })
  assert.deepStrictEqual([yield* statusIn(acme), yield* statusIn(yield* globex)], [200, 500])
  assert.match(log.join(), BOTH_TENANTS)
})

const dashboardAt = (path: `/${string}`) => Dashboard.layer({ path, authorize: () => Effect.succeed(true) })

/** Sends a request with the services of the current fiber. Returns the tenant that the dashboard shows, or the status. */
const askDashboard = Effect.fnUntraced(function*(url: string) {
  const request = HttpServerRequest.fromWeb(new Request(`http://app${url}`, { headers: { host: "app" } }))
  const app = (yield* HttpRouter.HttpRouter).asHttpEffect()
  const response = yield* Effect.provideService(app, HttpServerRequest.HttpServerRequest, request)
  if (response.status !== 200) return response.status
  return ((yield* Effect.promise(() => HttpServerResponse.toWeb(response).json())) as any).tenant.join()
})

test("a dashboard that is shared with its router refuses the requests of the second tenant", function*(log) {
  const { acme, globex } = yield* buildForBoth(Layer.provideMerge(dashboardAt("/dgen"), HttpRouter.layer))
  const second = yield* globex
  assert.strictEqual(yield* Effect.provide(askDashboard("/dgen/api/about"), acme), "acme")
  for (const url of ["/dgen/", "/dgen/api/about", "/dgen/api/overview"]) {
    assert.strictEqual(yield* Effect.provide(askDashboard(url), second), 500, url)
  }
  assert.match(log.join(), BOTH_TENANTS)
})

test("Dashboard.layer refuses to be shared by two tenants", function*() {
  const shared = dashboardAt("/dgen")
  const inTenant = (id: string) => Layer.provide(shared, Tenant.layer([id]))
  const both = Layer.provide(inTenant("globex"), inTenant("acme"))
  yield* assertRefused(Layer.build(Layer.provide(both, HttpRouter.layer)))
})

test("an HTTP server that has a tenant can serve the dashboards of other tenants", function*() {
  const [app, billing] = [Tenant.layer(["app"]), Tenant.layer(["billing"])]
  const ofBilling = () => Layer.provide(dashboardAt("/billing"), billing)
  const arrangements: ReadonlyArray<AnyLayer> = [
    Layer.provideMerge(Layer.merge(dashboardAt("/dgen"), ofBilling()), app),
    Layer.merge(Layer.provideMerge(dashboardAt("/dgen"), app), ofBilling()),
    // The billing tenant is first built outside the server's tenant, which has no dashboard.
    Layer.provideMerge(ofBilling(), app).pipe(Layer.provide(Layer.provide(Layer.empty, billing)))
  ]
  for (const routes of arrangements) {
    const shown = Effect.provide(askDashboard("/billing/api/about"), Layer.provideMerge(routes, HttpRouter.layer))
    assert.strictEqual(yield* shown, "billing", `arrangement ${arrangements.indexOf(routes)}`)
  }
})
