/**
 * Gives the library a mistaken function at each place that takes one, as untyped code can. Prints one line of JSON for
 * each place, with what was logged or failed. An unhandled rejection ends this process, as it would an application.
 */
import { Cause, Effect, Layer, Logger, Schema, Stream } from "effect"
import {
  Admin,
  Dashboard,
  Deployment,
  DgenProxy,
  DgenProxyServer,
  DgenServer,
  DgenWorkflow,
  Jobs,
  Tenant
} from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { HttpRouter, HttpServerRequest } from "effect/http"
import { RpcTest } from "effect/rpc"
import { Activity, Workflow } from "effect/workflow"
import { pass, withLocalDigest, withManualTime } from "../support/virtualTime.ts"

type Case = () => Effect.Effect<unknown, unknown, any>

const mistaken: any = async () => {
  throw new Error("rejected")
}

const tuid = ["a"]
const build = (...layers: Array<Layer.Layer<any, unknown, any> | Layer.Layer<never, unknown, any>>) =>
  Effect.forEach(layers, (layer) => Layer.build(layer as Layer.Layer<never, unknown, any>))

const messages = {
  Ask: DgenServer.call({ payload: { user: Schema.String }, transactional: true }),
  Tell: DgenServer.cast(),
  Note: DgenServer.info(),
  Lock: DgenServer.call({ locks: true })
}

const defineServer = (options?: object): any =>
  DgenServer.Service<unknown>()("Server", {
    hosted: true,
    state: Schema.Struct({}),
    messages,
    actions: { Plain: Schema.Null, Durable: DgenServer.durable() },
    events: Schema.String,
    ...options
  })

/** Hosts a server whose parts are correct unless `parts` replaces them, and passes it to `use`. */
const server = (
  parts: any,
  use: (client: any, Server: any, behaviour: any) => Effect.Effect<unknown, unknown, any>
): Case =>
  Effect.fnUntraced(function*() {
    const Server = defineServer(parts.options)
    const behaviour = Server.behaviour({
      init: parts.init ?? Effect.succeed({}),
      handlers: {
        Ask: parts.Ask ?? (() => DgenServer.reply(undefined, {})),
        Tell: parts.Tell ??
          (() => DgenServer.noReply({}, [Server.action("Plain", null), Server.action("Durable")])),
        Note: parts.Note ?? (() => DgenServer.noReply({})),
        Lock: () => DgenServer.lock({})
      }
    })
    const context = yield* Layer.build(
      Layer.merge(
        Server.layerHost(behaviour, { deadLetterThreshold: 1, lockTimeout: "1 minute" }),
        Server.layerDurable()
      ).pipe(Layer.provide([
        Server.layerActions({
          Plain: parts.Plain ?? (() => Effect.void),
          Durable: parts.Durable ?? (() => Effect.void)
        }),
        Server.layerLocked({ Lock: parts.Lock ?? (() => DgenServer.reply(undefined, {})) }),
        Server.layerDeadLetter(parts.deadLetter ?? (() => Effect.void))
      ])) as Layer.Layer<any>
    )
    yield* use(yield* Effect.provideContext(Server.hosted({ tuid }), context), Server, behaviour)
  })

const ask = (client: any) => client.call("Ask", { user: "ada" })
const tell = (client: any) => client.cast("Tell")

const projection = (makeLayer: (Server: any) => Layer.Layer<never>) =>
  server(
    {},
    (client, Server) =>
      Effect.all([build(makeLayer(Server)), ask(client), client.emit("event"), Effect.sleep("1 second"), client.kill])
  )

const proxy = (group: object, served: object, use: (rpc: any) => Effect.Effect<unknown>) =>
  server(
    {},
    Effect.fnUntraced(function*(client, Server) {
      yield* Effect.andThen(ask(client), client.emit("event"))
      const rpcs = (DgenProxy.toRpcGroup as any)(Server, {
        messages: ["Ask"],
        tuid: { schema: Schema.String, toTuid: () => tuid },
        authorization: "public",
        ...group
      })
      const handlers = yield* Layer.build(DgenProxyServer.layerRpcHandlers(Server, served))
      yield* use(yield* Effect.provideContext(RpcTest.makeClient(rpcs), handlers))
    })
  )

const askByRpc = (rpc: any) => rpc["Server.Ask"]({ tuid: "a", payload: { user: "ada" } })

const Work = Jobs.make("work", { data: Schema.Struct({ note: Schema.optional(Schema.String) }), maxAttempts: 1 })
const addJobs = Tenant.transact(Work.addAll([{ id: 1, data: {} }, { id: 2, data: {} }]))
const job = (handler: any): Case => () => Effect.andThen(addJobs, build(Work.layerWorker(handler)))
const batch = (handler: any): Case => () => Effect.andThen(addJobs, build(Work.layerBatchWorker(handler)))

const defineFlow = (idempotencyKey = () => "key") => Workflow.make("Flow", { payload: {}, idempotencyKey })
const workflow = (run: any, Flow = defineFlow()): Case => () =>
  Effect.andThen(build(Flow.toLayer(run)), Flow.execute({}))
const limited = (limits: object) => workflow(() => Effect.void, defineFlow().annotate(DgenWorkflow.Limits, limits))

const cases: Record<string, Case> = {
  "call": server({ Ask: mistaken }, ask),
  "callTx": server(
    { Ask: mistaken },
    (_, __, behaviour) => Tenant.transact(behaviour.callTx("Ask", { user: "" }, { tuid }))
  ),
  "cast": server({ Tell: mistaken }, tell),
  "info": server({ Note: mistaken }, (client) => client.info("Note")),
  "timer": server({ Tell: mistaken }, (client) => client.castLater("Tell", { delay: "1 second" })),
  "init": server({ init: mistaken }, ask),
  "locked handler": server({ Lock: mistaken }, (client) => client.call("Lock")),
  "update": server({ Lock: () => DgenServer.update(mistaken) }, (client) => client.call("Lock")),
  "action": server({ Plain: mistaken }, tell),
  "durable action": server({ Durable: mistaken }, tell),
  "durable action's result": server({ Durable: () => Effect.sync(mistaken) }, tell),
  "dead-letter handler": server({ Tell: () => Effect.die("bug"), deadLetter: mistaken }, tell),
  "index": server({ options: { indexes: { all: DgenServer.index(mistaken) } } }, ask),
  "migration": () => {
    const state = DgenServer.versions(Schema.Struct({})).to(Schema.Struct({}), mistaken)
    return Effect.andThen(Effect.scoped(server({}, ask)()), Tenant.transact(defineServer({ state }).stateTx(tuid)))
  },
  "projection": projection((Server) => Server.layerProjection("all", mistaken)),
  "transactional projection": projection((Server) => Server.layerProjectionTx("all", mistaken)),
  "onDelete": projection((Server) => Server.layerProjection("all", () => Effect.void, { onDelete: mistaken })),
  "toTuid": proxy({ tuid: { schema: Schema.String, toTuid: mistaken } }, {}, askByRpc),
  "proxy's idempotencyKey": proxy({ idempotencyKey: mistaken }, {}, askByRpc),
  "fromRequest": proxy({ fromRequest: { user: mistaken } }, {}, (rpc) => rpc["Server.Ask"]({ tuid: "a" })),
  "view": proxy(
    { views: { All: Schema.Struct({}) } },
    { views: { All: mistaken } },
    (rpc) => rpc["Server.All"]({ tuid: "a" })
  ),
  "exposed event": proxy(
    { events: Schema.String },
    { events: mistaken },
    (rpc) => Stream.runHead(rpc["Server.events"]({ tuid: "a", from: "start" }))
  ),
  "follow": () => Stream.runDrain(DgenProxy.follow(mistaken)),
  "authorize": Effect.fnUntraced(function*() {
    const respond = yield* HttpRouter.toHttpEffect(Dashboard.layer({ authorize: mistaken }))
    const request = HttpServerRequest.fromWeb(new Request("http://localhost/dgen/"))
    yield* Effect.provideService(respond, HttpServerRequest.HttpServerRequest, request)
  }),
  "job": job(mistaken),
  "job's promise": job(() => Effect.sync(mistaken)),
  "job's effect": job(() => Effect.succeed(Effect.sync(() => ({})))),
  "job's completed effect": job(() => Effect.succeed(Effect.succeed({}))),
  "batch": batch(mistaken),
  "batch's promises": batch((jobs: Array<unknown>) => Effect.sync(() => jobs.map(mistaken))),
  "updateProgress": job((_: unknown, context: Jobs.HandlerContext<unknown>) => context.updateProgress(mistaken)),
  "schedule's data": () => build(Work.layerCron("each", { cron: "* * * * * *", data: mistaken })),
  "where": () => Effect.andThen(addJobs, Work.removeAll({ where: mistaken })),
  "onProgress of tenants.check": () => Stream.runDrain(Admin.tenants.check({ onProgress: mistaken })),
  "onProgress of Deployment.check": () =>
    Effect.andThen(addJobs, Deployment.check(Work.layerWorker(() => Effect.void), { onProgress: mistaken })),
  "workflow": workflow(mistaken),
  "workflow's result": workflow(() => Effect.sync(mistaken)),
  "activity's result": workflow(() => Activity.make({ name: "step", execute: Effect.sync(mistaken) })),
  "activityTx": workflow(() => DgenWorkflow.activityTx({ name: "step", execute: mistaken })),
  "activitySql": workflow(() => DgenWorkflow.activitySql({ name: "step", execute: mistaken })),
  "compensation": workflow(() => Effect.andThen(Workflow.withCompensation(Effect.void, mistaken), Effect.die("bug"))),
  "workflow's idempotencyKey": workflow(() => Effect.void, defineFlow(mistaken)),
  "idempotencyKey in startTx": () => Tenant.transact(DgenWorkflow.startTx(defineFlow(mistaken), {})),
  "idempotencyKey in a client": () => defineFlow((async () => "key") as any).execute({}),
  "concurrencyKey": limited({ concurrencyKey: mistaken }),
  "priority": limited({ priority: mistaken })
}

for (const [name, run] of Object.entries(cases)) {
  const lines: Array<string> = []
  const logger = Logger.make(({ cause, message }) => lines.push(`${message} ${Cause.pretty(cause)}`))
  const reported = Effect.catchCause(Effect.suspend(run), (cause) => Effect.logError(cause))
  await Effect.andThen(Effect.forkChild(reported), pass("6 seconds")).pipe(
    Effect.scoped,
    Effect.provide(DgenWorkflow.layer().pipe(Layer.provideMerge(DgenTest.layer()))),
    Effect.provide(Logger.layer([logger])),
    withLocalDigest,
    withManualTime(0),
    (effect) => Effect.runPromise(effect as Effect.Effect<void>)
  )
  console.log(JSON.stringify([name, lines.join("\n")]))
}
