/** Child process that commits to a separate tenant in the benchmark's file, at a fixed rate, until it is killed. */
import { Effect, Layer, Schedule } from "effect"
import { SqliteBackend, Tenant, Transaction } from "effect-dgen"

const [filename, commitsPerSecond] = process.argv.slice(2)
const store = Tenant.layer(["external"]).pipe(Layer.provide(SqliteBackend.layer({ filename: filename! })))

const commit = Tenant.transact(Transaction.set(["tick"], Uint8Array.of(1)))
const program = Effect.repeat(commit, Schedule.fixed(1_000 / Number(commitsPerSecond)))
console.log("ready")
await Effect.runPromise(Effect.provide(program, store))
