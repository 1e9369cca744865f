/** Runs calls under faults on a driver whose reads share a fiber, as those of PostgreSQL do (`base/runtime/eager.ts`). */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Exit, Logger, Stream } from "effect"
import { Admin, Backend } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { callbackRead } from "../../../src/internal/base/runtime/eager.ts"
import { seeds } from "../../support/seed.ts"
import { Application, client, tenant } from "./overload/fleet.ts"

const CALLS = 20

const faults = { latencyMillis: 5, slowRead: 0.1, tooOld: 0.02, conflict: 0.05, commitUnknown: 0.05 }

const withCallbackReads = Effect.fnUntraced(function*<A, E, R>(program: Effect.Effect<A, E, R>) {
  const fork = Effect.runForkWith(yield* Effect.context<never>())
  const convert = <B, F>(read: Effect.Effect<B, F>) =>
    Exit.isExit(read) ? read : callbackRead<B, F>((respond) => fork(read).addObserver(respond))
  return yield* Effect.updateService(program, Backend.Backend, (backend) => ({
    ...backend,
    begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      ...driver,
      get: (key) => convert(driver.get(key)),
      getRange: (...range) => convert(driver.getRange(...range))
    }))
  }))
})

const callTwice = Effect.gen(function*() {
  const server = yield* client(0)
  const add = (id: number) => server.call("Add", id, { idempotencyKey: `${id}`, timeout: "1 minute" })
  yield* Effect.forEach(Array.range(1, CALLS), (id) => Effect.replicateEffect(add(id), 2), { concurrency: 3 })
  assert.strictEqual(yield* server.state, CALLS)
  assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
})

for (const seed of seeds(3)) {
  it.live(`repeated calls take effect once while grouped reads fail and overtake each other (seed ${seed})`, () => {
    const program = callTwice.pipe(Effect.provide(new Application().layerHost), Effect.provide(tenant))
    return Simulation.run(
      { seed, faults },
      (world) => Effect.flatMap(world.spawn("host", withCallbackReads(program)), ({ exit }) => Effect.flatten(exit))
    ).pipe(Effect.provide(Logger.layer([])))
  })
}
