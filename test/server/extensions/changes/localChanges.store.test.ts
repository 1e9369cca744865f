/** Tests that a subscriber in the writer's process reads no unchanged rows, and still sees only what is stored. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema, Stream } from "effect"
import { DgenServer, StateCodec, Tenant } from "effect-dgen"
import { controlledProcess } from "../../../support/commits.ts"
import { idle } from "../../../support/idle.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { untilTrue } from "../../../support/until.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, serverKeys } from "../../support.ts"

const Item = Schema.Struct({ id: Schema.String, n: Schema.Int })
const State = Schema.Struct({ items: StateCodec.components(Schema.Array(Item)), text: Schema.String })
type State = typeof State.Type

const change = <S extends Schema.Codec<any, any>>(payload: S) => DgenServer.call({ payload, transactional: true })

class List extends DgenServer.Service<List>()("List", {
  hosted: true,
  state: State,
  messages: {
    Fill: change(Schema.Int),
    Add: change(Schema.Int),
    Drop: change(Schema.Int),
    Write: change(Schema.Int),
    Mutate: change(Schema.Int),
    Get: DgenServer.call({ success: State })
  }
}) {}

const makeItems = (length: number) => Array.from({ length }, (_, index) => ({ id: `item ${index}`, n: 0 }))

const added = (state: State, at: number): State => ({
  ...state,
  items: state.items.map((item, index) => index === at ? { ...item, n: item.n + 1 } : item)
})

const behaviour = List.behaviour({
  init: Effect.succeed({ items: [], text: "" }),
  handlers: {
    Fill: (length, state) => DgenServer.reply(undefined, { ...state, items: makeItems(length) }),
    Add: (at, state) => DgenServer.reply(undefined, added(state, at)),
    Drop: (at, state) => DgenServer.reply(undefined, { ...state, items: state.items.toSpliced(at, 1).reverse() }),
    Write: (length, state) => DgenServer.reply(undefined, { ...state, text: "x".repeat(length) }),
    Mutate: (n, state) => {
      // The state is frozen, so an assignment would throw.
      Reflect.set(state.items[0]!, "n", n)
      return DgenServer.reply(undefined, state)
    },
    Get: (_, state) => DgenServer.reply(state, state)
  }
})

const address = { tuid: [0] }
const client = List.client(address)

const callTx = (tag: "Fill" | "Add" | "Drop" | "Write" | "Mutate", payload: number) =>
  behaviour.callTx(tag as "Add", payload, address)

const commit = (...args: Parameters<typeof callTx>) => Tenant.transact(callTx(...args))

class Caller extends DgenServer.Service<Caller>()("Caller", {
  hosted: true,
  state: Schema.Null,
  messages: { Refuse: DgenServer.call({ error: Schema.String, transactional: true }) }
}) {}

/** Its error undoes its change of the list, in a transaction that can still commit. */
const refuser = Caller.behaviour({
  init: Effect.succeed(null),
  handlers: { Refuse: () => Effect.andThen(Effect.orDie(callTx("Add", 9)), Effect.fail("refused")) }
})

const sumOf = (state: State | undefined) => state?.items.reduce((sum, { n }) => sum + n, 0)

/** Subscribes, and returns the growing list of the states that have arrived. */
const follow = Effect.gen(function*() {
  const states: Array<State | undefined> = []
  yield* Effect.forkScoped(Stream.runForEach((yield* client).changes, (state) => Effect.sync(() => states.push(state))))
  yield* untilTrue(() => states.length > 0)
  return states
})

/** Builds a tenant layer that counts the rows of the state that it reads. */
const countingTenant = Effect.gen(function*() {
  const prefix = Buffer.from((yield* serverKeys([0], "List")).state)
  const counts = { rows: 0 }
  const tenant = yield* interceptedTenant({
    // A subscriber that hears of a commit before its writer does finds the old state in the cache, and reads the rows.
    answersCommitsFirst: true,
    rows: (rows) => {
      counts.rows += rows.filter(({ key }) => prefix.equals(key.subarray(0, prefix.length))).length
    }
  })
  return { counts, run: inTenant(tenant) }
})

/** The state as another process reads it from the store. */
const readStored = Effect.scoped(Effect.gen(function*() {
  const { changes } = yield* inTenant(yield* otherTenantLayer)(client)
  return yield* Stream.runCollect(Stream.take(changes, 1))
}))

storeSuite((name, backend) => {
  const test = makeTests(backend, "localChanges")

  describe(`${name}: a subscriber in the writer's process`, () => {
    for (const length of [10, 100, 2_000]) {
      ;(length > 100 ? test.slow : test)(
        `a subscriber reads none of ${length} items while its process changes them`,
        Effect.gen(function*() {
          const { counts, run } = yield* countingTenant
          yield* run(Layer.build(List.layerHost(behaviour)))
          const server = yield* run(client)
          yield* server.call("Fill", length)
          const states = yield* run(follow)
          counts.rows = 0
          for (let at = 0; at < 10; at++) {
            yield* Effect.andThen(server.call("Add", at), untilTrue(() => sumOf(states.at(-1)) === at + 1))
          }
          assert.strictEqual(counts.rows, 0)
          assert.deepStrictEqual([states.at(-1)], yield* readStored)
        })
      )
    }

    test(
      "a subscriber ends with the stored state after concurrent changes",
      Effect.gen(function*() {
        yield* Layer.build(List.layerHost(behaviour))
        const server = yield* client
        yield* server.call("Fill", 100)
        const states = yield* follow
        yield* Effect.forEach(Array(40).keys(), (at) => server.call("Add", at), { concurrency: 8 })
        yield* untilTrue(() => sumOf(states.at(-1)) === 40)
        assert.deepStrictEqual([states.at(-1)], yield* readStored)
      })
    )

    test(
      "a subscriber gets the stored state after removals, long values, undone calls and a change by another process",
      Effect.gen(function*() {
        const { counts, run } = yield* countingTenant
        yield* run(commit("Fill", 120))
        const states = yield* run(follow)
        const undone = Effect.ignore(Tenant.transact(Effect.andThen(callTx("Add", 1), Effect.fail("undone"))))
        const refused = Effect.ignore(refuser.callTx("Refuse", undefined, address))
        const steps = [
          [run(commit("Drop", 3)), false],
          [run(commit("Write", 250_000)), false],
          [run(commit("Write", 5)), false],
          [run(Effect.andThen(undone, commit("Add", 2))), false],
          [run(Tenant.transact(Effect.andThen(refused, callTx("Add", 8)))), false],
          [run(Tenant.transact(Effect.all([callTx("Add", 4), callTx("Drop", 4), callTx("Add", 5)]))), false],
          [commit("Add", 6), true],
          [run(commit("Add", 7)), true],
          [run(commit("Add", 7)), false],
          [run(commit("Fill", 0)), false],
          [run(commit("Fill", 50)), false]
        ] as const
        for (const [step, mayRead] of steps) {
          counts.rows = 0
          yield* step
          const stored = yield* readStored
          yield* untilTrue(() => JSON.stringify([states.at(-1)]) === JSON.stringify(stored))
          // On a remote store, a writer that has met another one prefetches the first rows of the state.
          if (!mayRead) assert.isAtMost(counts.rows, 40)
        }
      })
    )

    test(
      "a subscriber that mutates its state changes neither the server, nor the store, nor its own next state",
      Effect.gen(function*() {
        yield* Layer.build(List.layerHost(behaviour))
        const server = yield* client
        yield* server.call("Fill", 3)
        const states = yield* follow
        yield* Effect.andThen(server.call("Add", 0), untilTrue(() => states.length === 2))
        Object.assign(states[1]!.items[2]!, { n: 100 })
        Object.assign(states[1]!, { text: "mutated" })
        yield* Effect.andThen(server.call("Add", 2), untilTrue(() => states.length === 3))
        const expected = added(added({ items: makeItems(3), text: "" }, 0), 2)
        assert.deepStrictEqual(yield* server.call("Get"), expected)
        assert.deepStrictEqual(states[2], expected)
        assert.deepStrictEqual(yield* readStored, [expected])
      })
    )

    test(
      "a subscriber does not see what a handler has mutated in place, which is never stored",
      Effect.gen(function*() {
        yield* commit("Fill", 3)
        const states = yield* follow
        yield* Effect.all([commit("Mutate", 100), commit("Add", 1), untilTrue(() => states.length === 2)])
        assert.deepStrictEqual(states.map(sumOf), [0, 1])
      })
    )

    test(
      "a subscriber sees neither a commit that the store rejects after reporting it, nor one that is not yet durable",
      Effect.gen(function*() {
        const process = yield* controlledProcess
        yield* process.run(commit("Fill", 3))
        const states = yield* process.run(follow)
        yield* process.lose("List")
        let attempts = 0
        yield* process.run(Tenant.transact(Effect.suspend(() => callTx("Add", attempts++ === 0 ? 0 : 1))))
        yield* untilTrue(() => states.length === 2)
        const held = yield* process.holdDurability("List")
        const writer = yield* Effect.forkChild(process.run(commit("Add", 2)))
        yield* Effect.andThen(held.reached, idle)
        assert.lengthOf(states, 2)
        yield* Effect.all([held.release, Fiber.join(writer), untilTrue(() => states.length === 3)])
        assert.deepStrictEqual(states.map((state) => state!.items.map(({ n }) => n)), [[0, 0, 0], [0, 1, 0], [0, 1, 1]])
      })
    )

    test(
      "a subscriber follows a server that is killed and created again",
      Effect.gen(function*() {
        yield* commit("Fill", 3)
        const states = yield* follow
        yield* Effect.all([commit("Add", 0), (yield* client).kill, commit("Fill", 1), commit("Add", 0)])
        yield* untilTrue(() => states.at(-1)?.items.length === 1 && sumOf(states.at(-1)) === 1)
        assert.deepStrictEqual([states.at(-1)], yield* readStored)
      })
    )
  })
})
