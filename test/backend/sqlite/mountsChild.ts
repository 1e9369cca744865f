/** Opens each database named by an argument, and prints one line for each. */
import { Effect, Layer } from "effect"
import * as SqliteBackend from "effect-dgen/SqliteBackend"

for (const filename of process.argv.slice(2)) {
  const open = Effect.scoped(Layer.build(SqliteBackend.layer({ filename })))
  const line = await Effect.runPromise(Effect.match(open, { onSuccess: () => "opened", onFailure: String }))
  process.stdout.write(`${line}\n`)
}
