/** The queue of `processes.integration.test.ts`. As a program, it takes one element and holds it until it is killed. */
import { Console, Effect, Layer, Schema } from "effect"
import { DgenPersistence, SqliteBackend, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"

export const stores = (filename: string) =>
  Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue).pipe(
    Layer.provideMerge(Tenant.layer(["mails"])),
    Layer.provide(SqliteBackend.layer({ filename }))
  )

export const openQueue = PersistedQueue.make({ name: "mails", schema: Schema.String })

if (import.meta.main) {
  const hold = Effect.andThen(Console.log("taken"), Effect.never)
  const program = Effect.flatMap(openQueue, (queue) => queue.take(() => hold))
  process.stdin.on("end", () => process.exit()).resume()
  await Effect.runPromise(Effect.provide(program, stores(process.argv[2]!)))
}
