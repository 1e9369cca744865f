/** A measured process. Each call has an idempotency key, adds an item to a cart, replaces its timer and emits an event. */
import { NodeHttpServer } from "@effect/platform-node"
import { Effect, Layer, Logger, ManagedRuntime, Metric, Schema } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, Tenant } from "effect-dgen"
import { HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { randomInt, randomUUID } from "node:crypto"
import { createServer } from "node:http"
import { setTimeout as sleep } from "node:timers/promises"
import { backendOf } from "../support/library.ts"
import type { Role } from "../support/load.ts"
import { closedLoop, DEADLINE_MILLIS, openLoop } from "./load.ts"

/** The state of a process at the end of one second. */
export interface Sample {
  readonly heapBytes: number
  readonly delayMillis: number
}

const SERVERS = Number(process.env["SERVERS"])
const WORK_MILLIS = Number(process.env["WORK_MILLIS"])

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Array(Schema.String),
  events: Schema.String,
  messages: { Add: DgenServer.call({ payload: { id: Schema.String } }), Abandon: DgenServer.cast() }
}) {}

const cart = Cart.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: Effect.fnUntraced(function*({ id }, items) {
      for (const endMillis = performance.now() + WORK_MILLIS; performance.now() < endMillis;);
      yield* Cart.castLaterSelfTx("Abandon", { delay: "1 hour", id: "abandon" })
      yield* Cart.emitSelfTx(id)
      return DgenServer.reply(undefined, [...items.slice(-9), id])
    }),
    Abandon: () => DgenServer.noReply([])
  }
})

const Api = HttpApi.make("shop").add(DgenProxy.toHttpApiGroup("carts", Cart, {
  messages: ["Add"],
  tuid: { schema: Schema.String, toTuid: (id) => [id] },
  authorization: "public",
  idempotencyKey: ({ headers }) => headers["idempotency-key"]
}))

const HttpLive = HttpRouter.serve(
  Layer.provide(HttpApiBuilder.layer(Api), DgenProxyServer.layerHttpApi(Api, "carts", Cart)),
  { disableLogger: true, disableListenLog: true }
).pipe(Layer.provideMerge(NodeHttpServer.layer(createServer, { host: "127.0.0.1", port: 0 })))

const add = Effect.gen(function*() {
  const id = randomUUID()
  const client = yield* Cart.client({ tuid: [`${randomInt(SERVERS)}`] })
  yield* client.call("Add", { id }, { idempotencyKey: id })
}).pipe(Effect.match({ onSuccess: () => "answered", onFailure: ({ _tag }) => _tag }))

const takeSample = Effect.map(Metric.snapshot, (metrics): Sample => {
  const delay = metrics.find(({ id }) => id === "effect_dgen_delay_millis")
  const delayMillis = delay?.type === "Gauge" ? Number(delay.state.value) : 0
  return { heapBytes: process.memoryUsage().heapUsed, delayMillis }
})

export const start = async ({ hosts, isInline, store, tenant }: Role) => {
  const runtime = ManagedRuntime.make(HttpLive.pipe(
    Layer.provide(hosts ? Cart.layerHost(cart) : isInline ? Cart.layerInline(cart) : Layer.empty),
    Layer.provideMerge(Tenant.layer([tenant])),
    Layer.provide(backendOf(store)),
    Layer.provideMerge(Layer.succeed(Logger.LogToStderr, true))
  ))
  const url = await runtime.runPromise(HttpServer.addressFormattedWith(Effect.succeed))
  const send = () => runtime.runPromise(add)
  const sampleEachSecond = (seconds: number) =>
    Promise.all(
      Array.from({ length: seconds }, (_, n) => sleep(1_000 * (n + 1)).then(() => runtime.runSync(takeSample)))
    )
  return {
    url: () => url,
    closedLoop: (callers: number, seconds: number) => closedLoop(send, callers, seconds),
    openLoop: async (rates: ReadonlyArray<number>) => {
      const [samples, seconds] = await Promise.all([
        sampleEachSecond(rates.length),
        openLoop(send, rates, DEADLINE_MILLIS)
      ])
      return { samples, seconds }
    }
  }
}
