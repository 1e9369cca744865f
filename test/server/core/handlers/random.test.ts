/** Tests the quality of the `Random` services that the library provides. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Option, Random, Schema } from "effect"
import { Backend, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { hashString } from "../../../../src/internal/base/encoding/hashString.ts"
import { newIdentity } from "../../../../src/internal/base/encoding/identity.ts"
import { itVirtual } from "../../../support/itVirtual.ts"

const Numbers = Schema.Array(Schema.Number)

class Dice extends DgenServer.Service<Dice>()("Dice", {
  hosted: true,
  state: Numbers,
  messages: {
    Code: DgenServer.call({ success: Schema.String, transactional: true }),
    Id: DgenServer.call({ success: Schema.String, transactional: true }),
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
      Id: (_, state, { id }) => DgenServer.reply(id, state),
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
    const hash = hashString(`Dice ["${name}"]`)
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

const Throws = Jobs.make("throws", { data: Schema.Int })

/** Returns the ids of messages and of a job that enter from outside, and the numbers that handlers draw. */
const collectIds = Effect.gen(function*() {
  const address = { tuid: ["a"] }
  const dice = yield* Dice.client(address)
  yield* Tenant.transact(Throws.add("a", 1))
  return [
    ...yield* Effect.replicateEffect(dice.call("Id"), 3),
    yield* dice.call("Code"),
    yield* Tenant.transact(makeDice().callTx("Id", undefined, address)),
    yield* Tenant.transact(makeDice().callTx("Code", undefined, address)),
    Option.getOrThrow(yield* Throws.accept()).idempotencyKey
  ]
}).pipe(Effect.provide(Layer.provideMerge(Dice.layerHost(makeDice()), Tenant.layer(["random"]))))

describe("ids from outside", () => {
  it("a process never repeats an id", () => {
    const backend = { processId: new Uint8Array(16) }
    assert.strictEqual(new Set(Array.from({ length: 2_000 }, () => newIdentity(backend))).size, 2_000)
  })

  itVirtual("the ids of consecutive messages have no part in common", () =>
    Effect.gen(function*() {
      const ids = (yield* collectIds).slice(0, 3)
      assert.strictEqual(new Set(ids.flatMap((id) => id.match(/[0-9a-f]{16}/g)!)).size, 6)
    }).pipe(Effect.provide(MemoryBackend.layer)))

  itVirtual(
    "the id of a process, which tools show, does not determine its ids and random numbers",
    () =>
      Effect.gen(function*() {
        const inProcess = collectIds.pipe(
          Effect.updateService(Backend.Backend, (backend) => ({ ...backend, processId: new Uint8Array(16) })),
          Effect.provide(MemoryBackend.layer)
        )
        const [first, second] = [yield* inProcess, yield* inProcess]
        assert.deepStrictEqual(first.filter((id) => second.includes(id)), [])
      })
  )

  it.live("the seed of a simulation determines its ids and random numbers", () =>
    Effect.gen(function*() {
      const simulate = (seed: number) => Effect.map(Simulation.run({ seed }, () => collectIds), ({ value }) => value)
      const first = yield* simulate(1)
      assert.deepStrictEqual(yield* simulate(1), first)
      assert.deepStrictEqual((yield* simulate(2)).filter((id) => first.includes(id)), [])
    }))
})

itVirtual(
  "a message that has crashed on its random number draws another one in its next attempt",
  () =>
    Effect.gen(function*() {
      const messages = { Draw: DgenServer.call() }
      class Lot extends DgenServer.Service<Lot>()("Lot", { state: Schema.Null, messages }) {}
      const drawn = new Set<number>()
      const Draw = () => Effect.flatMap(Random.next, (number) => Effect.die(drawn.add(number)))
      const behaviour = Lot.behaviour({ init: Effect.succeed(null), handlers: { Draw } })
      yield* Effect.flip((yield* Lot.start(behaviour, { tuid: ["lot"], deadLetterThreshold: 3 })).call("Draw"))
      assert.strictEqual(drawn.size, 3)
    }).pipe(Effect.scoped, inMemory, Effect.provide(Logger.layer([])))
)
