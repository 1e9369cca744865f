/** The layers that the commands of this example share. */
import { Config, Console, Effect, Layer } from "effect"
import { Tenant } from "effect-dgen"
import { backendAt } from "../support/backend.ts"
import { Alerts } from "./payment/alerts.ts"
import { SettlementWorker } from "./payment/settle.ts"
import { PaymentHost } from "./payment/state.ts"
import { CheckoutWorker, ShipmentWorker, Warehouse } from "./shop.ts"

// Stand-ins for the warehouse, and for the mail or the pager that tells a person.
const PrintingWarehouse = Layer.succeed(Warehouse, { ship: (orderId) => Console.log(`  order ${orderId} is shipped`) })
const AlertWorker = Alerts.layerWorker(({ data }) => Console.log(data.replace(/^/gm, "  ALERT: ")))

export const Workers = Layer.mergeAll(CheckoutWorker, PaymentHost, SettlementWorker, ShipmentWorker, AlertWorker).pipe(
  Layer.provide(PrintingWarehouse)
)

/** `CHECKOUT_STORE` is a SQLite file or a PostgreSQL URL. */
export const Store = Layer.unwrap(Effect.map(
  Config.withDefault(Config.String("CHECKOUT_STORE"), ".data/checkout.db"),
  (store) => Layer.provide(Tenant.layer(["demo", "checkout"]), backendAt(store))
))
