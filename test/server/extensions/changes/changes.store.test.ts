/**
 * Tests that a server writes only the parts of its state that a message changed, in the layout of the current schema.
 */
import { assert, describe } from "@effect/vitest"
import { DateTime, Effect, Exit, HashMap, Option, Schema, Scope } from "effect"
import { type Backend, StateCodec, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import { fastRestart, inTenant, interceptedTenant, makeTests, rowsUnder, serverKeys, touches } from "../../support.ts"

const Item = Schema.Struct({ id: Schema.String, n: Schema.Int })
type Items = ReadonlyArray<typeof Item.Type>
const items = (...ids: ReadonlyArray<string>): Items => ids.map((id, n) => ({ id, n }))

class Shelf extends DgenServer.Service<Shelf>()("Shelf", {
  // Without the annotation, a hosted server would keep a small state in its header.
  state: Schema.Struct({ list: StateCodec.components(Schema.Array(Item)), count: Schema.Int, text: Schema.String }),
  messages: {
    /** Replaces the list with the given ids. Existing items keep their object identity. */
    Order: DgenServer.call({ payload: Schema.Array(Schema.String) }),
    /** Appends the given number of items. */
    Grow: DgenServer.call({ payload: Schema.Int }),
    Touch: DgenServer.call({ payload: Schema.Int }),
    Count: DgenServer.call({ success: Schema.Int }),
    Text: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    Twice: DgenServer.call({ payload: Schema.String }),
    Ids: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}

const shelf = (list: Items) =>
  Shelf.behaviour({
    init: Effect.succeed({ list, count: 0, text: "" }),
    handlers: {
      Order: (ids, state) =>
        DgenServer.reply(undefined, {
          ...state,
          list: ids.map((id, n) => state.list.find((item) => item.id === id) ?? { id, n })
        }),
      Grow: (count, state) =>
        DgenServer.reply(undefined, {
          ...state,
          list: [
            ...state.list,
            ...Array.from({ length: count }, (_, n) => ({ id: String(state.list.length + n), n }))
          ]
        }),
      Touch: (at, state) =>
        DgenServer.reply(undefined, { ...state, list: state.list.with(at, { ...state.list[at]!, n: -1 }) }),
      Count: (_, state) => DgenServer.reply(state.count + 1, { ...state, count: state.count + 1 }),
      Text: (length, state) => DgenServer.reply(state.text.length, { ...state, text: "x".repeat(length) }),
      Twice: (id, state) => DgenServer.reply(undefined, { ...state, list: [...state.list, ...items(id, id)] }),
      Ids: (_, state) => DgenServer.reply(state.list.map((item) => item.id), state)
    }
  })

/** Starts a restartable `Shelf` and records the mutations of its commits. */
const startMeasured = (list: Items, options: DgenServer.Options) =>
  Effect.gen(function*() {
    const { header, prefix, state } = yield* serverKeys(["Shelf"])
    const requested: Array<Backend.Mutation> = []
    const tenant = yield* interceptedTenant({
      before: ({ mutations }) => Effect.sync(() => void requested.push(...mutations))
    })
    const isUnder = (key: Uint8Array) => (mutation: Backend.Mutation) =>
      mutation.op === "clearRange"
        ? Buffer.from(mutation.begin).subarray(0, key.length).equals(Buffer.from(key))
        : touches(key)(mutation)
    let scope = yield* Scope.fork(yield* Effect.scope)
    const open = Effect.suspend(() =>
      inTenant(tenant)(Shelf.start(shelf(list), { ...fastRestart, tuid: ["Shelf"], ...options }))
        .pipe(Effect.provideService(Scope.Scope, scope))
    )
    let server = yield* open
    return {
      get server() {
        return server
      },
      restart: Effect.gen(function*() {
        yield* Scope.close(scope, Exit.void)
        scope = yield* Scope.fork(yield* Effect.scope)
        server = yield* open
      }),
      /** Runs a call and counts its sets and clears of state keys, its header writes and its other writes to the server. */
      cost: <A, E>(call: Effect.Effect<A, E>) =>
        Effect.gen(function*() {
          requested.length = 0
          yield* call
          const stateMutations = requested.filter(isUnder(state))
          const headers = requested.filter(isUnder(header)).length
          const others = requested.filter(isUnder(prefix)).length - stateMutations.length - headers
          const clears = stateMutations.filter((mutation) => mutation.op.startsWith("clear")).length
          return { sets: stateMutations.length - clears, clears, headers, others }
        })
    }
  })

storeSuite((name, backend) => {
  const live = makeTests(backend, "changes")
  describe(`${name}: state changes`, () => {
    for (const [consumeK, cache] of [[1, true], [1, false], [5, true], [5, false]] as const) {
      // A queued call also writes the queue item, a counter and the waiting marker, and dequeuing writes each of them
      // again.
      const others = consumeK === 1 ? 0 : 6
      live.startedOnly("a hosted batch clears the ready marker, which conflicts with senders", consumeK === 5)(
        `only the changed parts of a list are written, and its order survives a restart (consumeK ${consumeK}, cache ${cache})`,
        Effect.gen(function*() {
          const shelf = yield* startMeasured(items("a", "b", "c"), { consumeK, cache })
          const steps: ReadonlyArray<readonly [string, { readonly sets: number; readonly clears: number }]> = [
            // One position changes.
            ["c a b", { sets: 1, clears: 0 }],
            // One item and its position are added.
            ["c x a b", { sets: 2, clears: 0 }],
            ["c x b", { sets: 0, clears: 1 }],
            // One position changes, one item and its position are added, and one item is removed.
            ["b y c", { sets: 3, clears: 1 }],
            ["c y b z", { sets: 4, clears: 0 }],
            ["z", { sets: 0, clears: 3 }]
          ]
          for (const [order, cost] of steps) {
            const ids = order.split(" ")
            assert.deepStrictEqual(yield* shelf.cost(shelf.server.call("Order", ids)), { ...cost, headers: 1, others })
            yield* shelf.restart
            assert.deepStrictEqual(yield* shelf.server.call("Ids"), ids)
          }
          // A call that changes nothing writes no state.
          const nothing = { sets: 0, clears: 0, headers: 0, others }
          assert.deepStrictEqual(yield* shelf.cost(shelf.server.call("Ids")), nothing)
          assert.deepStrictEqual(yield* shelf.cost(shelf.server.call("Count")), { ...nothing, sets: 1, headers: 1 })
        })
      )
    }
    live.nightly(
      "changing one item costs the same in a list of 10 and a list of 100,000",
      Effect.gen(function*() {
        const shelf = yield* startMeasured([], { consumeK: 1 })
        yield* shelf.server.call("Grow", 10)
        const few = yield* shelf.cost(shelf.server.call("Touch", 5))
        assert.deepStrictEqual(few, { sets: 1, clears: 0, headers: 1, others: 0 })
        for (let n = 10; n < 100_000; n += Math.min(10_000, 100_000 - n)) {
          yield* shelf.server.call("Grow", Math.min(10_000, 100_000 - n), { timeout: "30 seconds" })
        }
        assert.deepStrictEqual(yield* shelf.cost(shelf.server.call("Touch", 50_000)), few)
        assert.deepStrictEqual(yield* shelf.cost(shelf.server.call("Count")), few)
      })
    )
    live.slow(
      "a state with two items of the same id is rejected before the commit, and the stored state is unchanged",
      Effect.gen(function*() {
        const shelf = yield* startMeasured(items("a"), { consumeK: 1, deadLetterThreshold: 1 })
        const error = yield* Effect.flip(shelf.server.call("Twice", "b"))
        assert.strictEqual(error._tag, "DeadLettered")
        assert.include(error.message, "duplicate item id \"b\"")
        assert.deepStrictEqual(yield* shelf.server.call("Ids"), ["a"])
      })
    )
    for (const bytes of [250_000, 5_000_000]) {
      live(
        `a string in the state can grow to ${bytes} bytes and shrink again`,
        Effect.gen(function*() {
          const shelf = yield* startMeasured([], { consumeK: 1, cache: false })
          yield* shelf.server.call("Text", bytes)
          yield* shelf.restart
          assert.strictEqual(yield* shelf.server.call("Text", 3), bytes)
          yield* shelf.restart
          assert.strictEqual(yield* shelf.server.call("Text", 0), 3)
          const { state } = yield* serverKeys(["Shelf"])
          assert.isBelow((yield* rowsUnder(state)).length, 8)
        })
      )
    }
    live(
      "a state with many kinds of values is stored and read back unchanged",
      Effect.gen(function*() {
        interface Tree {
          readonly value: number
          readonly under: ReadonlyArray<Tree>
        }
        const Tree = Schema.Struct({
          value: Schema.Int,
          under: Schema.Array(Schema.suspend((): Schema.Codec<Tree> => Tree))
        })
        class Point extends Schema.Class<Point>("changes/Point")({ x: Schema.Int }) {}
        const State = Schema.Struct({
          point: Point,
          maybe: Schema.Option(Schema.DateTimeUtc),
          big: Schema.BigInt,
          bytes: Schema.Uint8Array,
          map: Schema.ReadonlyMap(Schema.String, Schema.BigInt),
          hash: Schema.HashMap(Schema.String, Schema.Int),
          tree: Tree,
          either: Schema.Union([Schema.Struct({ kind: Schema.Literal("a"), a: Schema.Int }), Schema.String])
        })
        class Box extends DgenServer.Service<Box>()("Box", {
          state: State,
          messages: {
            Put: DgenServer.call({ payload: State, success: State }),
            Get: DgenServer.call({ success: State })
          }
        }) {}
        const value = (n: number): typeof State.Type => ({
          point: new Point({ x: n }),
          maybe: n % 2 === 0 ? Option.none() : Option.some(DateTime.makeUnsafe(n)),
          big: BigInt(n) << 70n,
          bytes: Uint8Array.of(n, 255, 0),
          map: new Map([["k", BigInt(n)]]),
          hash: HashMap.make(["k", n]),
          tree: { value: n, under: [{ value: n + 1, under: [{ value: -0, under: [] }] }] },
          either: n % 2 === 0 ? "text" : { kind: "a", a: n }
        })
        const behaviour = Box.behaviour({
          init: Effect.succeed(value(0)),
          handlers: {
            Put: (next, state) => DgenServer.reply(state, next),
            Get: (_, state) => DgenServer.reply(state, state)
          }
        })
        for (const cache of [true, false]) {
          const box = yield* Box.start(behaviour, { ...fastRestart, tuid: ["Box"], cache, reset: true })
          for (const n of [1, 2, 3]) assert.deepStrictEqual(yield* box.call("Put", value(n)), value(n - 1))
          assert.deepStrictEqual(yield* box.call("Get"), value(3))
          assert.deepStrictEqual(yield* box.state, value(3))
        }
      })
    )
    live(
      "a list can change from a term to components and back between application versions",
      Effect.gen(function*() {
        const release = (list: Schema.Codec<Items, any>) => {
          class Deployed extends DgenServer.Service<Deployed>()("Deployed", {
            state: Schema.Struct({ list }),
            messages: {
              Add: DgenServer.call({ payload: Schema.String }),
              Ids: DgenServer.call({ success: Schema.Array(Schema.String) })
            }
          }) {}
          return Deployed.start(
            Deployed.behaviour({
              init: Effect.succeed({ list: [] }),
              handlers: {
                Add: (id, state) => DgenServer.reply(undefined, { list: [...state.list, { id, n: 0 }] }),
                Ids: (_, state) => DgenServer.reply(state.list.map((item) => item.id), state)
              }
            }),
            { ...fastRestart, tuid: ["Deployed"] }
          )
        }
        const { path } = yield* CurrentTenant
        const split = Schema.Array(Item)
        const whole = StateCodec.term(split)
        const { state } = yield* serverKeys(["Deployed"])
        const expected: Array<string> = []
        for (const [schema, id] of [[whole, "a"], [split, "b"], [whole, "c"], [split, "d"]] as const) {
          const before = (yield* rowsUnder(state)).length
          // Each version has its own tenant layer, like a separate process.
          yield* Effect.scoped(
            Effect.gen(function*() {
              const server = yield* release(schema)
              assert.deepStrictEqual(yield* server.call("Ids"), expected)
              assert.lengthOf(yield* rowsUnder(state), before || 2)
              yield* server.call("Add", id)
              assert.deepStrictEqual(yield* server.call("Ids"), [...expected, id])
            }).pipe(Effect.provide(Tenant.layer(path), { local: true }))
          )
          expected.push(id)
          assert.lengthOf(yield* rowsUnder(state), schema === whole ? 2 : 2 + 2 * expected.length)
        }
      })
    )
  })
})
