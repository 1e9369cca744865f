/** Deletes all data of the application from its SQLite file. */
import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { Backend, TENANT } from "../src/store.ts"

if (process.env.DATABASE_URL) {
  console.error("DATABASE_URL is set, and may name a production database. Nothing was deleted.")
  process.exitCode = 1
} else {
  await Effect.runPromise(Effect.provide(Tenant.remove(TENANT), Backend))
  console.log("The store is empty. Restart the application.")
}
