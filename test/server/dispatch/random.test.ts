/** Tests the quality of the `Random` services that the library provides. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Random, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import * as Bytes from "../../../src/internal/base/encoding/bytes.ts"
import { itVirtual } from "../../support/itVirtual.ts"

const Numbers = Schema.Array(Schema.Number)

class Dice extends DgenServer.Service<Dice>()("Dice", {
  hosted: true,
  state: Numbers,
  messages: {
    Code: DgenServer.call({ success: Schema.String, transactional: true }),
    LowBits: DgenServer.call({ success: Numbers, transactional: true }),
    State: DgenServer.call({ success: Numbers, transactional: true })
  }
}) {}

/** Counts the values of the lowest ten bits of integers and of fractions. A fair generator misses one once in 10^9 runs. */
const countLowBits = Effect.map(
  Random.Random,
  (random) =>
    [() => Math.abs(random.nextIntUnsafe()), () => random.nextDoubleUnsafe() * 2 ** 53].map((draw) => {
      const seen = new Set<number>()
      for (let i = 0; i < 30_000 && seen.size < 1_024; i++) seen.add(draw() % 1_024)
      return seen.size
    })
)

const makeDice = (init: Effect.Effect<ReadonlyArray<number>> = Effect.succeed([])) =>
  Dice.behaviour({
    init,
    handlers: {
      Code: (_, state) =>
        Effect.map(Effect.replicateEffect(Random.nextInt, 4), (code) => DgenServer.reply(code.join(), state)),
      LowBits: (_, state) => Effect.map(countLowBits, (counts) => DgenServer.reply(counts, state)),
      State: (_, state) => DgenServer.reply(state, state)
    }
  })

const inMemory = Effect.provide(Tenant.layer(["random"]).pipe(Layer.provide(MemoryBackend.layer)))

/** Returns two names for which the start of a handler's seed has the same 32-bit hash. */
const collidingNames = (): ReadonlyArray<string> => {
  const names = new Map<number, string>()
  for (let i = 0;; i++) {
    const name = (i * 2_654_435_761).toString(36)
    const hash = Bytes.hash(`Dice ["${name}"]`)
    if (names.has(hash)) return [names.get(hash)!, name]
    names.set(hash, name)
  }
}

describe("Random", () => {
  itVirtual("the lowest ten bits take all 1,024 values in a handler and in init", () =>
    Effect.gen(function*() {
      const dice = yield* Dice.client({ tuid: ["a"] })
      assert.deepStrictEqual(yield* dice.call("LowBits"), [1_024, 1_024])
      assert.deepStrictEqual(yield* dice.call("State"), [1_024, 1_024])
    }).pipe(Effect.provide(Dice.layerHost(makeDice(countLowBits))), inMemory))

  it.live("the lowest ten bits take all 1,024 values in a simulation", () =>
    Effect.map(
      Simulation.run({ seed: 1 }, () => countLowBits),
      ({ value }) => assert.deepStrictEqual(value, [1_024, 1_024])
    ))

  itVirtual(
    "no code repeats, even if tuids have the same short hash or the same long prefix",
    () =>
      Effect.gen(function*() {
        const dice = makeDice()
        const names = ["a", "a", ...collidingNames(), `${"x".repeat(600)}1`, `${"x".repeat(600)}2`]
        const codes = yield* Tenant.transact(
          Effect.forEach(names, (name) => dice.callTx("Code", undefined, { tuid: [name] }))
        )
        assert.strictEqual(new Set(codes).size, names.length)
      }).pipe(inMemory)
  )
})
