/**
 * Runs a SQL projection, and sends itself a signal inside the transaction of the event 5. Usage:
 * `node projectionChild.ts URL SCHEMA SIGNAL`.
 */
import { Effect, Layer } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { Feed } from "../../server/extensions/projections/feed.ts"
import { insertEvents, sqlLayer } from "./projectedTable.ts"

const [url, schema, signal] = process.argv.slice(2) as [string, string, NodeJS.Signals]

const projection = Feed.layerProjectionSql("p", (batch) =>
  Effect.map(insertEvents(schema)(batch), () => {
    if (batch.some(({ event }) => event === 5)) process.kill(process.pid, signal)
  }), { batchSize: 2, leaseTimeout: "1 second" })

const tenant = Layer.provide(Tenant.layer(["app"]), PostgresBackend.layer({ url, schema }))

await Effect.runPromise(Layer.launch(Layer.provide(projection, [tenant, sqlLayer(url)])))
