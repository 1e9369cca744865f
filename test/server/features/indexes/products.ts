/** A definition whose state is the list of its own index keys, so that a test can index any tuple. */
import { Effect, Schema } from "effect"
import { DgenServer, Tenant, Tuple } from "effect-dgen"

const Keys = Schema.Array(Schema.Uint8Array)

const options = {
  hosted: true,
  state: Keys,
  messages: { Set: DgenServer.call({ payload: Keys, transactional: true }) }
} as const

export class Product extends DgenServer.Service<Product>()("Product", {
  ...options,
  indexes: { keys: DgenServer.index((keys: typeof Keys.Type) => keys.map((key) => Tuple.unpack(key))) }
}) {}

class UnindexedProduct extends DgenServer.Service<UnindexedProduct>()("Product", options) {}

const behaviour = {
  init: Effect.succeed([]),
  handlers: { Set: (keys: typeof Keys.Type) => DgenServer.reply(undefined, keys) }
}

const pack = (keys: ReadonlyArray<Tuple.Tuple>) => keys.map((key) => Tuple.pack(key))

export const setKeys = (id: number, keys: ReadonlyArray<Tuple.Tuple>) =>
  Tenant.transact(Product.behaviour(behaviour).callTx("Set", pack(keys), { tuid: [id] }))

/** Writes like a release that lacks the index, so that a query has to compute the server's keys. */
export const setUnindexedKeys = (id: number, keys: ReadonlyArray<Tuple.Tuple>) =>
  Tenant.transact(UnindexedProduct.behaviour(behaviour).callTx("Set", pack(keys), { tuid: [id] }))
