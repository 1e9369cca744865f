/**
 * Commits a series of keys, of which "watched" is the last, and kills itself before it can notify of that one. Usage:
 * `node killedWriterChild.ts URL SCHEMA`.
 */
import { Effect } from "effect"
import { Backend, PostgresBackend } from "effect-dgen"
import { put, write } from "../../support/driver.ts"

const [url, schema] = process.argv.slice(2)

const program = Effect.gen(function*() {
  const backend = yield* Backend.Backend
  // With a stopped clock, the interval between the notifications of a series never ends.
  const now = performance.now()
  performance.now = () => now
  for (let n = 0; n < 8; n++) yield* write(backend, put("series", ""))
  yield* write(backend, put("watched", ""))
  process.kill(process.pid, "SIGKILL")
})

await Effect.runPromise(Effect.provide(program, PostgresBackend.layer({ url: url!, schema: schema! })))
