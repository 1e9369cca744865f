/** `Math.round(-0.2)` returns `-0`, which `Schema.Int` accepts. In a name or a key, it must mean the same as `0`. */
import { assert, describe } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenServer, Jobs, Tenant } from "effect-dgen"
import { makeTests } from "../server/support.ts"
import { storeSuite } from "../support/storeSuite.ts"

const { transact } = Tenant

/** Its state is the cell of a map in which the driver is. */
class Driver extends DgenServer.Service<Driver>()("Driver", {
  hosted: true,
  state: Schema.Int,
  messages: { Move: DgenServer.call({ payload: Schema.Int, success: Schema.Int, transactional: true }) },
  indexes: { cell: DgenServer.index((cell: number) => [[cell]]) }
}) {}

const driver = Driver.behaviour({
  init: Effect.succeed(99),
  handlers: { Move: (cell, previous) => DgenServer.reply(previous, cell) }
})

const move = (id: number, cell: number) => transact(driver.callTx("Move", cell, { tuid: [id] }))

const Survey = Jobs.make("Survey", { data: Schema.String })

storeSuite((name, backend) => {
  const test = makeTests(backend, "negative zero")

  describe(`${name}: negative zero`, () => {
    test(
      "an index finds a server whose key is -0 under 0, and its state keeps the sign",
      Effect.gen(function*() {
        yield* Effect.all([move(1, -0), move(2, 0), move(3, -1), move(4, 1)])
        for (const query of [{ prefix: [0] }, { prefix: [-0] }, { from: [-0], to: [1] }]) {
          const { items } = yield* transact(Driver.find("cell", { ...query, states: true }))
          assert.deepStrictEqual(items.map(({ state, tuid }) => [tuid, state]), [[[1], -0], [[2], 0]])
        }
      })
    )

    test(
      "the tuids [0] and [-0] name one server",
      Effect.gen(function*() {
        yield* move(-0, 7)
        assert.strictEqual(yield* move(0, 8), 7)
      })
    )

    test(
      "the ids 0 and -0 name one job, whose priority and time can be -0 too",
      Effect.gen(function*() {
        yield* transact(Survey.add(-0, "first", { priority: -0, scheduledAt: -0.2 }))
        assert.strictEqual(yield* transact(Survey.add(0, "second", { ifExists: "ignore" })), "ignored")
        const listPending = Effect.map(transact(Survey.list({ state: "pending" })), ({ items }) => items)
        assert.deepStrictEqual((yield* listPending).map(({ id }) => id), [0])
        yield* transact(Survey.remove(-0))
        assert.isEmpty(yield* listPending)
      })
    )
  })
})
