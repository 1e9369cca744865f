/** Tests that a burst of calls with a long timeout fails no ordinary call. */
import { Array, type Duration, Effect, Fiber, Layer } from "effect"
import { Tenant } from "effect-dgen"
import { byTier } from "../../../support/tier.ts"
import { LimitedStore } from "../limitedStore.ts"
import { burst } from "../traffic.ts"
import { assertAllAnswered, assertServes, client, type Fleet, gateIf, PATIENT, test } from "./fleet.ts"

const SIZE = byTier({ quick: 4_000, full: 10_000 })

/** Starts an import, and asserts that the calls to other servers are answered meanwhile. Returns its outcomes. */
const importBeside = Effect.fnUntraced(function*(fleet: Fleet, servers: number, timeout: Duration.Input) {
  const calls = yield* Effect.forkChild(burst(SIZE, (id) => fleet.addTo(client(id % servers), { timeout })))
  yield* assertServes(4, SIZE / 500, (id) => fleet.addTo(client(SIZE + id)))
  return yield* Fiber.join(calls)
})

for (const servers of [1, 5, 50, 5_000]) {
  for (const shape of ["1x", "2x", "1+1"] as const) {
    const tier = gateIf(servers === 50 && shape === "1x" || servers === 5 && shape === "1+1")
    test(`${shape}: an import to ${servers} servers fails no call to another server`, tier, function*(fleet) {
      yield* fleet.start(shape)
      assertAllAnswered(yield* importBeside(fleet, servers, "10 minutes"))
    })
  }

  test(`an import to ${servers} servers of a slow host fails no call to another server`, "nightly", function*(fleet) {
    yield* fleet.start("1+1", new LimitedStore(100_000))
    assertAllAnswered(yield* importBeside(fleet, servers, "10 minutes"))
  })
}

for (const seconds of [10, 20, 30]) {
  for (const servers of [5, 50, 5_000]) {
    for (const shape of ["1x", "2x", "1+1"] as const) {
      const title = `${shape}: an import to ${servers} servers with a timeout of ${seconds} seconds fails no other call`
      test(title, gateIf(seconds === 20 && servers === 50 && shape === "2x"), function*(fleet) {
        yield* fleet.start(shape)
        yield* importBeside(fleet, servers, `${seconds} seconds`)
      })
    }
  }
}

test("a call with a long timeout overtakes an import with a longer one", "gate", function*(fleet) {
  fleet.store.keysPerSecond = 1_000
  yield* fleet.start("1x")
  yield* Effect.forkChild(burst(1_500, (id) => fleet.addTo(client(id), { timeout: "30 seconds" })))
  yield* assertServes(4, 1, (id) => fleet.addTo(client(SIZE + id), { timeout: "10 seconds" }))
})

test("the imports of more tenants than there are permits fail no other call", "gate", function*(fleet) {
  fleet.store.keysPerSecond = Infinity
  yield* fleet.start("1x")
  const layerOf = (id: number) => Layer.provideMerge(Layer.fresh(fleet.layerHost), Tenant.layer([`importer ${id}`]))
  const tenants = yield* Effect.forEach(Array.range(1, 150), (id) => fleet.run(Layer.build(layerOf(id))))
  yield* Effect.sleep("2 seconds")
  fleet.store.keysPerSecond = 2_000
  const add = (id: number) => Effect.flatMap(client(id), (server) => server.call("Add", -1, PATIENT))
  const imports = yield* Effect.forkChild(
    burst(2_500, (id) => fleet.run(Effect.provide(add(id), tenants[id % tenants.length]!)))
  )
  yield* assertServes(4, 5, (id) => fleet.addTo(client(id)))
  fleet.store.keysPerSecond = Infinity
  yield* Fiber.interrupt(imports)
})

test("a burst with a timeout of 30 seconds fails no call to another server", "gate", function*(fleet) {
  yield* fleet.start("1x")
  yield* importBeside(fleet, 3, "30 seconds")
})
