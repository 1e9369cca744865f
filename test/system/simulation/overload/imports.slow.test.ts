/** Tests that an import with the recommended concurrency completes, and fails no other call. */
import { Array, Effect, Fiber } from "effect"
import { byTier } from "../../../support/tier.ts"
import { assertServes, client, gateIf, test } from "./fleet.ts"

const SIZE = byTier({ quick: 1_500, full: 4_000 })

for (const servers of [1, 5, 50, 5_000]) {
  for (const shape of ["1x", "2x", "1+1"] as const) {
    const tier = gateIf(servers === 50 && shape === "1x" || servers === 5 && shape === "1+1")
    test(`${shape}: an import to ${servers} servers fails no call to another server`, tier, function*(fleet) {
      yield* fleet.start(shape)
      const send = (id: number) => fleet.addTo(client(id % servers))
      const calls = yield* Effect.forkChild(Effect.forEach(Array.range(0, SIZE - 1), send, { concurrency: 64 }))
      yield* assertServes(4, SIZE / 500, (id) => fleet.addTo(client(SIZE + id)))
      yield* Fiber.join(calls)
    })
  }
}
