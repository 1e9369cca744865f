/**
 * Usage: `node outageChild.ts STORE ROOT`. Starts an application, prints "ready" and waits until its input ends, by when
 * the store is away. It then runs every operation, closes its scope, prints the times and must exit by itself.
 */
import { Effect, Exit, Layer, Logger, Scope } from "effect"
import { Tenant } from "effect-dgen"
import { once } from "node:events"
import { backendOf } from "../server/hosting/shared.ts"
import { BUSY_HANDLERS, measure, startBusyApplication, startOperations } from "./outage.ts"
import { untilTrue } from "./until.ts"

const [store, root] = process.argv.slice(2)

const main = Effect.gen(function*() {
  const backend = yield* Layer.build(backendOf(store!, root!))
  const tenant = (name: string) => Effect.provideContext(Layer.build(Tenant.layer([name])), backend)
  const [idle, busy] = [yield* tenant("idle"), yield* tenant("busy")]
  const { operations } = yield* Effect.provideContext(startOperations, idle)
  let running = 0
  yield* Effect.provideContext(startBusyApplication(() => running++), busy)
  yield* untilTrue(() => running >= BUSY_HANDLERS)
  process.stdout.write("ready\n")
  yield* Effect.promise(() => once(process.stdin.resume(), "end"))
  const times = yield* Effect.forEach(operations, ([, run]) => measure(Effect.provideContext(run, idle)), {
    concurrency: "unbounded"
  })
  return Math.max(...times)
})

await Effect.runPromise(
  Effect.gen(function*() {
    const scope = yield* Scope.make()
    const operationMillis = yield* Scope.provide(main, scope)
    const closeMillis = yield* measure(Scope.close(scope, Exit.void))
    process.stdout.write(`${operationMillis} ${closeMillis}\n`)
  }).pipe(Effect.provide(Logger.layer([])))
)
