/** The host, the workflow engine and the store of each process. `TICKETS_STORE` is a SQLite file or a PostgreSQL URL. */
import { Layer } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { backendAt } from "../support/backend.ts"
import { OrderHost } from "./order.ts"
import { Show, show } from "./show.ts"

const store = process.env["TICKETS_STORE"] ?? ".data/tickets.db"

export const dgen = await DgenPromise.make(
  Layer.merge(Show.layerHost(show), OrderHost).pipe(
    // When a process is killed, another one continues its checkouts after this time.
    Layer.provideMerge(DgenWorkflow.layer({ leaseTimeout: "5 seconds" })),
    Layer.provideMerge(Tenant.layer(["demo", "tickets"])),
    Layer.provide(backendAt(store))
  )
)
