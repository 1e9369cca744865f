/** The stores of `processes.test.ts`. As a program, it takes one element and then increments a counter until it is killed. */
import { Effect, Layer, Schema } from "effect"
import { DgenPersistence, SqliteBackend, Tenant } from "effect-dgen"
import { KeyValueStore, PersistedQueue } from "effect/persistence"

export const stores = (filename: string) =>
  Layer.merge(
    Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue),
    DgenPersistence.layerKeyValueStore
  ).pipe(Layer.provideMerge(Tenant.layer(["mails"])), Layer.provide(SqliteBackend.layer({ filename })))

export const openQueue = PersistedQueue.make({ name: "mails", schema: Schema.String })

export const increment = KeyValueStore.KeyValueStore.use((values) =>
  values.modify("count", (count) => String(Number(count) + 1))
)

if (import.meta.main) {
  const report = Effect.flatMap(increment, (count) => Effect.sync(() => process.stdout.write(`${count}\n`)))
  const program = Effect.flatMap(openQueue, (queue) => queue.take(() => Effect.forever(Effect.delay(report, 1))))
  process.stdin.on("end", () => process.exit()).resume()
  await Effect.runPromise(Effect.provide(program, stores(process.argv[2]!)))
}
