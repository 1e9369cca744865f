/** Implements a durable counter with each library behind a common interface. All handlers run in this process. */
import { Effect, Layer, Logger, ManagedRuntime, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { startPostgres } from "../../support/databaseServers.ts"
import { startRestate } from "../../support/restate.ts"
import { makeSqliteStore, SQLITE_NOTE } from "../jobs/contenders.ts"
import { clusterAddTo, clusterLayer } from "../postgres/cluster.ts"

export interface Counters {
  readonly name: string
  readonly note: string
  /** Increments a counter and returns the new count once it is durable. */
  readonly add: (id: string) => Promise<number>
  /** Drops all counters from memory, if the library supports it. */
  readonly passivateAll: () => Promise<void>
  readonly stop: () => Promise<void>
}

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Struct({ count: Schema.Int }),
  hosted: true,
  messages: { Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }) }
}) {}

const behaviour = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: { Add: ({ by }, { count }) => DgenServer.reply(count + by, { count: count + by }) }
})

/** Runs counters in a layer. Rebuilding the layer passivates them. */
const countersFromLayer = async <R, E>(
  layer: Layer.Layer<R, E>,
  makeAdd: Effect.Effect<(id: string) => Effect.Effect<number, unknown, R>, never, R>,
  remove: () => void | Promise<void>
) => {
  const build = async () => {
    const runtime = ManagedRuntime.make(layer)
    const add = await runtime.runPromise(makeAdd)
    await runtime.runPromise(add("first"))
    return { runtime, add }
  }
  let built = await build()
  return {
    add: (id: string) => built.runtime.runPromise(built.add(id)),
    passivateAll: async () => {
      await built.runtime.dispose()
      built = await build()
    },
    stop: async () => {
      await built.runtime.dispose()
      await remove()
    }
  }
}

/** Start functions by library name. */
export const counterContenders: Readonly<Record<string, () => Promise<Counters>>> = {
  effectDgen: async () => {
    const { backend, remove } = makeSqliteStore()
    const layer = Counter.layerHost(behaviour).pipe(Layer.provideMerge(Tenant.layer(["bench"])), Layer.provide(backend))
    const add = (id: string) =>
      Effect.flatMap(Counter.client({ tuid: [id] }), (client) => client.call("Add", { by: 1 }))
    return { name: "effect-dgen", note: SQLITE_NOTE, ...await countersFromLayer(layer, Effect.succeed(add), remove) }
  },
  restate: async () => ({
    name: "Restate",
    note: "virtual objects, one node, WAL synced (rocksdb-disable-wal-fsync = false), called over HTTP",
    passivateAll: async () => {},
    ...await startRestate()
  }),
  cluster: async () => {
    const { connection: { database, host, port, user }, stop } = await startPostgres()
    const layer = Layer.provide(clusterLayer(`postgres://${user}@${host}:${port}/${database}`), Logger.layer([]))
    const note = "persisted entities, PostgreSQL, synchronous_commit on"
    return { name: "Effect Cluster", note, ...await countersFromLayer(layer, clusterAddTo, stop) }
  }
}
