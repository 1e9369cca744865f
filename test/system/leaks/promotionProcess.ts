/** Prints the bytes that V8's scavenges move to the old generation for one operation: `promotionProcess.ts LOAD COUNT SQLITE_FILE`. */
import { Effect, Layer, Schema, type Scope } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, DgenWorkflow, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { Activity, Workflow } from "effect/workflow"
import { strictEqual } from "node:assert"
import { GCProfiler, type GCProfilerResult } from "node:v8"

const CALLERS = 8

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call() }
}) {}

const Host = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, state) => DgenServer.reply(undefined, state + 1) }
}))

const Api = HttpApi.make("api").add(DgenProxy.toHttpApiGroup("counters", Counter, {
  messages: ["Add"],
  tuid: { schema: Schema.String, toTuid: (id: string) => [id] },
  authorization: "public"
}))

const Mails = Jobs.make("mail", { data: Schema.Int })

const Order = Workflow.make("Order", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })
const STEPS = ["reserve", "charge", "ship"].map((name) => Activity.make({ name, execute: Effect.void }))

type Operation = (n: number) => Effect.Effect<unknown, unknown, Tenant.Tenant>

/** Each load starts what it needs, and returns its operation. */
const LOADS: Record<string, Effect.Effect<Operation, unknown, Tenant.Tenant | Scope.Scope>> = {
  call: Effect.as(
    Layer.build(Host),
    (n: number) => Effect.flatMap(Counter.client({ tuid: [n % CALLERS] }), (client) => client.call("Add"))
  ),
  request: Effect.gen(function*() {
    yield* Layer.build(Host)
    const { handler } = HttpRouter.toWebHandler(
      HttpApiBuilder.layer(Api).pipe(
        Layer.provide(DgenProxyServer.layerHttpApi(Api, "counters", Counter)),
        Layer.provide([HttpServer.layerServices, Layer.succeed(Tenant.Tenant, yield* Tenant.Tenant)])
      ),
      { disableLogger: true }
    )
    return (n: number) =>
      Effect.promise(async () => {
        const response = await handler(new Request(`http://localhost/add/${n % CALLERS}`, { method: "POST" }))
        strictEqual(response.ok, true, await response.text())
      })
  }),
  job: Effect.gen(function*() {
    const onHandled: Array<(() => void) | undefined> = []
    const handle = ({ data }: { readonly data: number }) => Effect.sync(() => onHandled[data]!())
    yield* Layer.build(Mails.layerWorker(handle, { concurrency: CALLERS }))
    return (n: number) =>
      Effect.suspend(() => {
        const { promise, resolve } = Promise.withResolvers<void>()
        onHandled[n] = resolve
        return Effect.andThen(Tenant.transact(Mails.add(n, n)), Effect.promise(() => promise)).pipe(
          Effect.map(() => onHandled[n] = undefined)
        )
      })
  }),
  workflow: Effect.map(
    Layer.build(Layer.provideMerge(Order.toLayer(() => Effect.all(STEPS, { discard: true })), DgenWorkflow.layer())),
    (engine) => (n: number) => Effect.provideContext(Order.execute({ n }), engine)
  )
}

const oldBytes = ({ heapSpaceStatistics }: GCProfilerResult["statistics"][number]["afterGC"]): number =>
  heapSpaceStatistics.find(({ spaceName }) => spaceName === "old_space")!.spaceUsedSize

const count = Number(process.argv[3])

const program = Effect.gen(function*() {
  const operation = yield* LOADS[process.argv[2]!]!
  let next = 0
  const runUntil = (end: number) => {
    const caller = Effect.whileLoop({ while: () => next < end, body: () => operation(next++), step: () => {} })
    return Effect.replicateEffect(caller, CALLERS, { concurrency: "unbounded" })
  }
  // What the first operations create, such as caches and compiled code, is promoted with good reason.
  yield* runUntil(count)
  // This makes the tables of long-lived sets and maps old, as they are in a process that has run for a while.
  gc!()
  gc!()
  const profiler = new GCProfiler()
  profiler.start()
  yield* runUntil(2 * count)
  const scavenges = profiler.stop().statistics.filter(({ gcType }) => gcType === "Scavenge")
  const bytes = scavenges.reduce((sum, { afterGC, beforeGC }) => sum + oldBytes(afterGC) - oldBytes(beforeGC), 0)
  return { scavenges: scavenges.length, promotedBytes: Math.round(bytes / count) }
})

// SQLite keeps the stored rows outside the heap.
const Store = Layer.provide(Tenant.layer(["promotion"]), SqliteBackend.layer({ filename: process.argv[4]! }))
console.log(JSON.stringify(await Effect.runPromise(Effect.provide(Effect.scoped(program), Store))))
process.exit()
