/**
 * A worker process. It hosts the `Stock` and `Order` servers and sends emails. Any number of workers can share the
 * load, and if one crashes, the others take over. On SIGTERM the worker stops accepting work, finishes the work in
 * progress and exits.
 */
import { NodeRuntime } from "@effect/platform-node"
import { Effect, Layer } from "effect"
import * as behaviours from "./behaviours.ts"
import { Mails, Order, Stock } from "./definitions.ts"
import { bankLayer, Mailer, mailerLayer } from "./externalServices.ts"
import { folder, tenantLayer } from "./store.ts"

const StockHost = Stock.layerHost(behaviours.stock, { deadLetterThreshold: 10 })

// If a worker crashes during a payment, its lock is broken after `lockTimeout` and the payment is retried.
const OrderHost = Order.layerHost(behaviours.order, { deadLetterThreshold: 10, lockTimeout: "2 seconds" }).pipe(
  Layer.provide(behaviours.orderLocked),
  Layer.provide(bankLayer(folder))
)

const MailWorker = Mails.layerWorker(
  Effect.fnUntraced(function*({ data, id }) {
    const mailer = yield* Mailer
    yield* mailer.send((id as ReadonlyArray<string>).join("-"), data.to, data.text)
  }),
  { concurrency: 4 }
).pipe(Layer.provide(mailerLayer(folder)))

const Worker = Layer.mergeAll(StockHost, OrderHost, MailWorker).pipe(Layer.provide(tenantLayer(folder)))

NodeRuntime.runMain(Layer.launch(Worker))

// If there is a parent process, exit when it exits and report that this worker is ready.
process.once("disconnect", () => process.exit(1))
process.send?.("ready")
