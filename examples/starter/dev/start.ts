/**
 * Starts the application, unless its code would break the stored data.
 * `npm run dev` runs this file on every save.
 */
import "./useDevStore.ts"
import { Effect } from "effect"
import { Deployment } from "effect-dgen"
import App from "../src/app.ts"
import { Store } from "../src/store.ts"

const { findings } = await Effect.runPromise(
  Effect.provide(Deployment.check(App, { complete: true }), Store)
)

for (const { cause, count, examples, name, remedy } of findings) {
  console.error(`${name}: ${cause}`)
  console.error(`  ${count} affected, such as ${examples.join(", ")}`)
  console.error(`  ${remedy}\n`)
}

if (findings.length === 0) {
  await import("../src/main.ts")
} else {
  console.error("The application has not started.")
  console.error("Change the code, or delete the data with: npm run reset")
  process.exitCode = 1
}
