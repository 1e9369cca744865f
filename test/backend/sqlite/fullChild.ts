/**
 * A process that runs under a file size limit. Usage: `node fullChild.ts <filename>`.
 *
 * It writes keys one by one until three commits have failed, then prints the outcomes.
 */
import { Context, Effect, Layer } from "effect"
import { Backend, SqliteBackend } from "effect-dgen"
import { outcome, put, write } from "../../support/driver.ts"

const MAX_FAILURES = 3
const VALUE = "x".repeat(20_000)

await Effect.runPromise(Effect.scoped(Effect.gen(function*() {
  const layer = SqliteBackend.layer({ filename: process.argv[2]! })
  const backend = Context.get(yield* Layer.build(layer), Backend.Backend)
  const outcomes: Array<string> = []
  while (outcomes.filter((result) => result !== "success").length < MAX_FAILURES) {
    const key = `k${String(outcomes.length).padStart(4, "0")}`
    outcomes.push(yield* outcome(write(backend, put(key, VALUE))))
  }
  console.log(JSON.stringify(outcomes))
})))
