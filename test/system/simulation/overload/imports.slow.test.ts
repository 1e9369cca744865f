/** Tests that a burst of calls with a long timeout fails no ordinary call. */
import { type Duration, Effect, Fiber } from "effect"
import { byTier } from "../../../support/tier.ts"
import { LimitedStore } from "../limitedStore.ts"
import { burst } from "../traffic.ts"
import { assertAllAnswered, assertServes, client, type Fleet, gateIf, test } from "./fleet.ts"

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

test("a burst with a timeout of 30 seconds fails no call to another server", "gate", function*(fleet) {
  yield* fleet.start("1x")
  yield* importBeside(fleet, 3, "30 seconds")
})
