/**
 * An idiomatic Effect Cluster counter. Its messages are persisted in PostgreSQL, and its state is a row in the same
 * database. One process does all the work, so only SQL statements cross the network.
 */
import { NodeCrypto } from "@effect/platform-node"
import { PgClient } from "@effect/sql-pg"
import { Effect, Layer, Redacted, Schema } from "effect"
import { ClusterSchema, Entity, SingleRunner } from "effect/cluster"
import { Rpc } from "effect/rpc"
import { SqlClient } from "effect/sql"

const Counter = Entity.make("Counter", [
  Rpc.make("Add", { payload: { by: Schema.Int }, success: Schema.Int }).annotate(ClusterSchema.Persisted, true)
])

const entity = Counter.toLayer(Effect.gen(function*() {
  const sql = yield* SqlClient.SqlClient
  const { entityId } = yield* Entity.CurrentAddress
  return Counter.of({
    Add: ({ payload }) =>
      Effect.map(
        Effect.orDie(sql<{ count: number }>`INSERT INTO cluster_counter VALUES (${entityId}, ${payload.by})
          ON CONFLICT (id) DO UPDATE SET count = cluster_counter.count + excluded.count RETURNING count`),
        ([row]) => row!.count
      )
  })
}))

const table = Layer.effectDiscard(Effect.gen(function*() {
  const sql = yield* SqlClient.SqlClient
  yield* sql`CREATE TABLE IF NOT EXISTS cluster_counter (id text PRIMARY KEY, count int NOT NULL)`
}))

/** Returns a layer that runs the cluster and the counter entity on the PostgreSQL server at `url`. */
export const clusterLayer = (url: string) =>
  entity.pipe(
    Layer.provideMerge(SingleRunner.layer()),
    Layer.provide(table),
    Layer.provide(PgClient.layer({ url: Redacted.make(url), maxConnections: 10 })),
    Layer.provide(NodeCrypto.layerDigest)
  )

/** Provides a function that increments the counter with a given id. */
export const clusterAddTo = Effect.map(Counter.client, (clientFor) => (id: string) => clientFor(id).Add({ by: 1 }))

/** Provides an effect that increments one fixed counter. */
export const clusterAdd = Effect.map(clusterAddTo, (addTo) => addTo("one"))
