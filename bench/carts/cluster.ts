/**
 * Each cart is an entity of Effect Cluster. Its messages are persisted, and its handler commits together with the reply,
 * so that a request takes effect once. There is one runner, which saves the traffic between runners.
 */
import { NodeCrypto } from "@effect/platform-node"
import { PgClient } from "@effect/sql-pg"
import { Effect, Layer, ManagedRuntime, Redacted, Schema } from "effect"
import { ClusterSchema, Entity, SingleRunner } from "effect/cluster"
import { Rpc } from "effect/rpc"
import { SqlClient } from "effect/sql"
import { randomInt, randomUUID } from "node:crypto"
import { CONNECTIONS } from "../support/benchmark.ts"
import { closedLoop, type Participant } from "../support/load.ts"
import { addItem, CARTS, type CartState, type Settings } from "./cart.ts"
import { countInTables, createTables, STATEMENTS } from "./tables.ts"

const Cart = Entity.make("Cart", [
  Rpc.make("Add", { payload: { id: Schema.String }, primaryKey: ({ id }) => id })
    .annotate(ClusterSchema.Persisted, true)
    .annotate(ClusterSchema.WithTransaction, true)
])

const makeHandlers = Effect.gen(function*() {
  const sql = yield* SqlClient.SqlClient
  const cart = Number((yield* Entity.CurrentAddress).entityId)
  const rows = yield* Effect.orDie(sql<{ state: CartState }>`SELECT state FROM carts WHERE id = ${cart}`)
  let state = rows[0]!.state
  return Cart.of({
    Add: Effect.fnUntraced(function*({ payload: { id } }) {
      const next = addItem(state, id)
      yield* sql.unsafe(STATEMENTS.writeCart, [cart, JSON.stringify(next)])
      yield* sql.unsafe(STATEMENTS.replaceTimer, [cart])
      yield* sql.unsafe(STATEMENTS.appendEvent, [cart, id])
      state = next
    }, Effect.orDie)
  })
})

export const start = async ({ callers, carts, url }: Settings): Promise<Participant> => {
  await createTables(url, carts)
  // All entities and connections stay, also during the turns of the other contenders.
  const runtime = ManagedRuntime.make(
    Cart.toLayer(makeHandlers, { maxIdleTime: "1 hour" }).pipe(
      Layer.provideMerge(SingleRunner.layer({ shardingConfig: { maxResidentEntities: 2 * CARTS } })),
      Layer.provide(PgClient.layer({ url: Redacted.make(url), maxConnections: CONNECTIONS, idleTimeout: "1 hour" })),
      Layer.provide(NodeCrypto.layerDigest)
    )
  )
  const clientOf = await runtime.runPromise(Cart.client)
  return {
    run: closedLoop(callers, () => runtime.runPromise(clientOf(`${randomInt(carts)}`).Add({ id: randomUUID() }))),
    countStored: () => countInTables(url)
  }
}
