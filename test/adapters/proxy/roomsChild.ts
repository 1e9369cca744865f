/**
 * A process that serves the rooms of `rooms.ts` behind Effect's compression, and prints its URL. The first argument names the
 * order of its layers. Its other routes let a test change the rooms and measure the memory.
 */
import { NodeHttpServer, NodeRuntime } from "@effect/platform-node"
import { Console, Effect, Layer } from "effect"
import { DgenProxyServer, Tenant } from "effect-dgen"
import { HttpMiddleware, HttpRouter, HttpServer, HttpServerResponse } from "effect/http"
import { createServer } from "node:http"
import { Room, Rooms, Routes, sayIn } from "./rooms.ts"

const measure = Effect.sync(() => {
  // The second collection frees the buffers that the first one found. No other task may run before the measurement: in
  // one iteration of the event loop, subscriptions can encode and drop more bytes than the budget.
  for (let n = 0; n < 2; n++) gc!()
  const { arrayBuffers, external, heapUsed } = process.memoryUsage()
  return HttpServerResponse.text(String(heapUsed + Math.max(arrayBuffers, external)))
})

const Controls = HttpRouter.use((router) =>
  Effect.gen(function*() {
    const tenant = yield* Effect.context<Tenant.Tenant>()
    const post = (path: `/${string}`, run: (params: any) => Effect.Effect<unknown, unknown, Tenant.Tenant>) =>
      router.add(
        "POST",
        path,
        Effect.flatMap(HttpRouter.params, run).pipe(
          Effect.provideContext(tenant),
          Effect.as(HttpServerResponse.empty())
        )
      )
    yield* post("/say/:room/:text/:length", ({ length, room, text }) => sayIn(room, text.padEnd(Number(length))))
    yield* post(
      "/fill/:room/:count/:length",
      ({ count, length, room }) =>
        Effect.replicateEffect(Tenant.transact(Room.emitTx("".padEnd(length), { tuid: [room] })), Number(count))
    )
    yield* post("/end/:room", ({ room }) => Tenant.transact(Room.endSubscriptionsTx({ tuid: [room] })))
    yield* router.add("GET", "/memory", measure)
    yield* router.add("GET", "/", HttpServerResponse.html("<title>Rooms</title>"))
  })
)

const Serve = HttpRouter.serve(Layer.merge(Routes, Controls), {
  disableLogger: true,
  disableListenLog: true,
  middleware: HttpMiddleware.compression()
}).pipe(DgenProxyServer.endSubscriptionsFirst)
const App = Layer.provideMerge(Layer.effectDiscard(HttpServer.addressFormattedWith(Console.log)), Serve)
/** A shutdown that waits for the timeout makes the test hang. */
const Listener = NodeHttpServer.layer(createServer, { port: 0, host: "127.0.0.1", gracefulShutdownTimeout: "1 hour" })

const ORDERS = {
  "store first": App.pipe(Layer.provide(Listener), Layer.provide(Rooms)),
  "listener first": App.pipe(Layer.provide(Rooms), Layer.provide(Listener)),
  "merged": Layer.provide(App, [Rooms, Listener])
}

export type Order = keyof typeof ORDERS

NodeRuntime.runMain(Layer.launch(ORDERS[process.argv[2] as Order]))
