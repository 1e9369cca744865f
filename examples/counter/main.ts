/**
 * Starts a counter on a SQLite file, changes it, stops it and restarts it to show that its state is durable. The file is
 * kept, so the next run resumes from the same count.
 */
import { Console, Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { behaviour, Counter, MAX_COUNT } from "./server.ts"

const filename = process.argv[2] ?? path.join(".data", "counter.db")
fs.mkdirSync(path.dirname(filename), { recursive: true, mode: 0o700 })

// Actions are side effects. They run after the commit and can use any service.
const CounterActions = Counter.layerActions({
  Announce: ({ total }) => Console.log(`  after the commit: the total is ${total}`)
})

// Providing this layer opens the database and starts the server. Both shut down when the layer's scope closes.
const CounterLive = Counter.layer(behaviour).pipe(
  Layer.provide(CounterActions),
  Layer.provide(Tenant.layer(["demo", "counter"])),
  Layer.provide(SqliteBackend.layer({ filename }))
)

const firstRun = Effect.gen(function*() {
  const counter = yield* Counter
  yield* Console.log(`started: the count is ${yield* counter.call("Value")}`)
  const error = yield* Effect.flip(counter.call("Increment", { by: MAX_COUNT + 1 }))
  yield* Console.log(`a call to add ${MAX_COUNT + 1} fails with ${error._tag}`)
  yield* Console.log("a cast adds 40, then a call adds 2")
  yield* counter.cast("Add", { by: 40 })
  return yield* counter.call("Increment", { by: 2 })
})

const secondRun = Effect.gen(function*() {
  const counter = yield* Counter
  yield* Console.log(`restarted: the count is ${yield* counter.call("Value")}`)
})

await Effect.runPromise(Effect.gen(function*() {
  // Closing the layer waits for the actions of all committed messages.
  const reply = yield* Effect.provide(firstRun, CounterLive)
  yield* Console.log(`stopped: the call returned ${reply}, and the database is closed`)
  yield* Effect.provide(secondRun, CounterLive)
  yield* Console.log(`stopped: the next run resumes from ${filename}`)
}))
