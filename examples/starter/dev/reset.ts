/** Deletes all data of the application from the development store. */
import "./useDevStore.ts"
import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { Backend, TENANT } from "../src/store.ts"

await Effect.runPromise(Effect.provide(Tenant.remove(TENANT), Backend))
console.log("The store is empty. Restart the application.")
