/**
 * Child process that writes continuously to a SQLite file until it is killed: `node busyChild.ts <filename> <tenant>`.
 * It casts to a server that has no host, so every commit changes keys that the scans read.
 */
import { Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import { Journal } from "./busyServer.ts"

const [filename, tenant] = process.argv.slice(2)
const cast = Tenant.transact(Journal.castTx("Write", { text: "busy" }, { tuid: ["journal", 500] }))
const Live = Tenant.layer([tenant!]).pipe(Layer.provide(SqliteBackend.layer({ filename: filename! })))

await Effect.runPromise(
  Effect.tap(cast, () => Effect.sync(() => process.send!("writes"))).pipe(
    Effect.andThen(Effect.forever(cast)),
    Effect.provide(Live)
  )
)
