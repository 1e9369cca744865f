/** Tests state migrations: how an older state is upgraded, when the result is written, and what is rejected. */
import { assert, describe } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Schema, Stream } from "effect"
import { DgenServer, type Tuple } from "effect-dgen"
import { States } from "../../../src/internal/server/storage/layout/layout.ts"
import { inTable } from "../../support/matchers.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { untilTrue } from "../../support/until.ts"
import {
  captureLogs,
  defectOf,
  inTenant,
  makeTests,
  otherTenantLayer,
  rowsUnder,
  scan,
  serverKeys,
  until
} from "../support.ts"
import { toV2, toV3, V1, V2, V3 } from "./cart.ts"

const messages = {
  Get: DgenServer.call({ success: Schema.String }),
  Touch: DgenServer.call({ success: Schema.String }),
  Add: DgenServer.call({ payload: { id: Schema.String }, success: Schema.Int })
}

class CartV1 extends DgenServer.Service<CartV1>()("Cart", { state: V1, messages }) {}
class CartV2 extends DgenServer.Service<CartV2>()("Cart", { state: DgenServer.versions(V1).to(V2, toV2), messages }) {}
class CartV3 extends DgenServer.Service<CartV3>()("Cart", {
  state: DgenServer.versions(V1).to(V2, toV2).to(V3, toV3),
  messages
}) {}

const behaviourV1 = CartV1.behaviour({
  init: Effect.succeed({ lines: ["ink", "pen"], note: "old" }),
  handlers: {
    Get: (_, state) => DgenServer.reply(JSON.stringify(state), state),
    Touch: (_, state) => DgenServer.reply(JSON.stringify(state), { ...state }),
    Add: ({ id }, state) => DgenServer.reply(state.lines.length + 1, { ...state, lines: [...state.lines, id] })
  }
})
const behaviourV2 = CartV2.behaviour({
  init: Effect.succeed({ items: [], total: 0 }),
  handlers: {
    Get: (_, state) => DgenServer.reply(JSON.stringify(state), state),
    Touch: (_, state) => DgenServer.reply(JSON.stringify(state), { ...state }),
    Add: ({ id }, state) =>
      DgenServer.reply(state.total + 1, { items: [...state.items, { id, count: 1 }], total: state.total + 1 })
  }
})
const behaviourV3 = CartV3.behaviour({
  init: Effect.succeed({ items: {}, total: 0, owner: "new" }),
  handlers: {
    Get: (_, state) => DgenServer.reply(JSON.stringify(state), state),
    Touch: (_, state) => DgenServer.reply(JSON.stringify(state), { ...state }),
    Add: ({ id }, state) =>
      DgenServer.reply(state.total + 1, { ...state, items: { ...state.items, [id]: 1 }, total: state.total + 1 })
  }
})

const tuid = ["cart", 7]
const upgraded = { items: { ink: 1, pen: 1 }, total: 2, owner: null }

/**
 * Runs an effect in a separate tenant layer, like another process. One layer cannot run two definitions with the same
 * name.
 */
const inOtherLayer = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.scoped(Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(effect)))

/** Creates the server with version 1 of the state, and stops it. */
const createV1 = inOtherLayer(CartV1.start(behaviourV1, { tuid }))

storeSuite((name, backend) => {
  const test = makeTests(backend, "stateVersions")
  const rows = Effect.flatMap(serverKeys(tuid, "Cart"), ({ state }) => rowsUnder(state))

  describe(`${name}: state migrations`, () => {
    test(
      "reading an old state applies all migrations and does not rewrite the stored state",
      Effect.gen(function*() {
        yield* createV1
        const before = yield* rows
        const cart = yield* CartV3.start(behaviourV3, { tuid })
        assert.deepStrictEqual(JSON.parse(yield* cart.call("Get")), upgraded)
        assert.deepStrictEqual(yield* cart.state, upgraded)
        assert.deepStrictEqual(yield* Effect.flatMap(CartV3.client({ tuid }), (client) => client.state), upgraded)
        assert.deepStrictEqual(yield* rows, before)
      })
    )

    test(
      "the first change to a migrated state rewrites it completely and removes the old layout",
      Effect.gen(function*() {
        yield* createV1
        yield* inOtherLayer(Effect.gen(function*() {
          const cart = yield* CartV3.start(behaviourV3, { tuid })
          assert.strictEqual(yield* cart.call("Add", { id: "nib" }), 3)
          assert.strictEqual(yield* cart.call("Add", { id: "cap" }), 4)
        }))
        const expected = { items: { ink: 1, pen: 1, nib: 1, cap: 1 }, total: 4, owner: null }
        const cold = yield* CartV3.start(behaviourV3, { tuid, cache: false })
        assert.deepStrictEqual(yield* cold.state, expected)
        const fresh = yield* CartV3.start(behaviourV3, { tuid: ["cart", 8] })
        for (const id of ["ink", "pen", "nib", "cap"]) yield* fresh.call("Add", { id })
        const shape = (keys: ReadonlyArray<Tuple.Tuple>) => keys.filter(inTable(States))
        assert.deepStrictEqual(shape(yield* scan(tuid)), shape(yield* scan(["cart", 8])))
      })
    )

    test(
      "a state written by an intermediate version is migrated from that version",
      Effect.gen(function*() {
        yield* createV1
        yield* inOtherLayer(
          Effect.flatMap(CartV2.start(behaviourV2, { tuid }), (cart) => cart.call("Add", { id: "nib" }))
        )
        const cart = yield* CartV3.start(behaviourV3, { tuid })
        assert.deepStrictEqual(yield* cart.state, { items: { ink: 1, pen: 1, nib: 1 }, total: 3, owner: null })
      })
    )

    test(
      "start rejects a state written by a newer version",
      Effect.gen(function*() {
        yield* createV1
        yield* inOtherLayer(
          Effect.flatMap(CartV3.start(behaviourV3, { tuid }), (cart) => cart.call("Add", { id: "nib" }))
        )
        for (
          const error of [
            yield* Effect.flip(inOtherLayer(CartV2.start(behaviourV2, { tuid }))),
            yield* Effect.flip(inOtherLayer(CartV1.start(behaviourV1, { tuid })))
          ]
        ) {
          assert.strictEqual(error._tag, "StateError")
          assert.include(error.message, "version 3")
        }
        const cart = yield* CartV3.start(behaviourV3, { tuid })
        assert.strictEqual((yield* cart.state)?.total, 3)
      })
    )

    test(
      "a state written by a newer version stops a running handle of an older version",
      Effect.gen(function*() {
        const old = yield* CartV1.start(behaviourV1, { tuid })
        yield* inOtherLayer(
          Effect.flatMap(CartV3.start(behaviourV3, { tuid }), (cart) => cart.call("Add", { id: "nib" }))
        )
        const error = yield* Effect.flip(old.call("Get"))
        assert.strictEqual(error._tag, "ServerStopped")
        assert.include(error.message, "version 3")
      })
    )

    for (
      const [title, step] of [
        ["throws", () => {
          throw new Error("no")
        }],
        ["returns an invalid state", () => ({ items: "none", total: 0 })],
        ["returns an Effect", () => Effect.succeed({ items: [], total: 0 })],
        ["returns a promise", () => Promise.resolve({ items: [], total: 0 })],
        ["returns undefined", () => undefined]
      ] as const
    ) {
      test(
        `a migration that ${title} fails start with a StateError that names the migration`,
        Effect.gen(function*() {
          yield* createV1
          class Broken extends DgenServer.Service<Broken>()("Cart", {
            state: DgenServer.versions(V1).to(V2, step as never),
            messages
          }) {}
          const behaviour = Broken.behaviour({
            init: Effect.succeed({ items: [], total: 0 }),
            handlers: {
              Get: (_, state) => DgenServer.reply("", state),
              Touch: (_, state) => DgenServer.reply("", state),
              Add: (_, state) => DgenServer.reply(0, state)
            }
          })
          const before = yield* rows
          const error = yield* Effect.flip(inOtherLayer(Broken.start(behaviour, { tuid })))
          assert.strictEqual(error._tag, "StateError")
          assert.include(error.message, "from version 1 to 2")
          assert.deepStrictEqual(yield* rows, before)
        })
      )
    }

    test(
      "a migrated state that is too large for one transaction stops the server without a failed attempt",
      Effect.gen(function*() {
        const Large = Schema.Struct({ seed: Schema.Int })
        const Larger = Schema.Record(Schema.String, Schema.String)
        const shared = { messages: { Touch: DgenServer.cast() } }
        class Small extends DgenServer.Service<Small>()("Growing", { state: Large, ...shared }) {}
        class Big extends DgenServer.Service<Big>()("Growing", {
          state: DgenServer.versions(Large).to(
            Larger,
            () => Object.fromEntries(Array.from({ length: 120 }, (_, i) => [`${i}`, "x".repeat(90_000)]))
          ),
          ...shared
        }) {}
        yield* inOtherLayer(Small.start(
          Small.behaviour({
            init: Effect.succeed({ seed: 1 }),
            handlers: { Touch: (_, state) => DgenServer.noReply(state) }
          }),
          { tuid }
        ))
        const { layer, lines } = captureLogs()
        const big = yield* Big.start(
          Big.behaviour({
            init: Effect.succeed({}),
            handlers: { Touch: (_, state) => DgenServer.noReply({ ...state, more: "" }) }
          }),
          { tuid, deadLetterThreshold: 1 }
        ).pipe(Effect.provide(layer))
        yield* big.cast("Touch")
        yield* until(Effect.sync(() => lines.join()), (text) => text.includes("more data than fits in one transaction"))
        assert.strictEqual(yield* big.queueLength, 1)
        assert.strictEqual((yield* Effect.flip(big.priorityCast("Touch")))._tag, "ServerStopped")
      })
    )

    test(
      "an invalid schema or migration throws when the versions are defined",
      Effect.gen(function*() {
        for (
          const define of [
            () => DgenServer.versions(7 as never),
            () => DgenServer.versions(V1).to(7 as never, toV2 as never),
            () => DgenServer.versions(V1).to(V2, 7 as never)
          ]
        ) {
          const exit = yield* Effect.exit(Effect.sync(define))
          assert.isTrue(Exit.isFailure(exit) && Cause.hasDies(exit.cause), defectOf(exit))
        }
      })
    )

    test(
      "readers that are upgraded before the writers can read throughout a rolling deploy, and an old reader is told why it cannot",
      Effect.gen(function*() {
        const otherLayer = Effect.map(otherTenantLayer, inTenant)
        const [inOldReader, inNewReader] = [yield* otherLayer, yield* otherLayer]
        const oldReader = yield* inOldReader(CartV1.client({ tuid }))
        const newReader = yield* inNewReader(CartV2.client({ tuid }))
        const totals: Array<number | undefined> = []
        yield* Effect.forkChild(
          Stream.runForEach(newReader.changes, (state) => Effect.sync(() => totals.push(state?.total)))
        )
        yield* inOtherLayer(Effect.gen(function*() {
          const oldWriter = yield* CartV1.start(behaviourV1, { tuid })
          assert.strictEqual((yield* newReader.state)?.total, 2)
          // The new reader has not changed the stored version.
          assert.strictEqual(yield* oldWriter.call("Add", { id: "nib" }), 3)
          assert.strictEqual((yield* oldReader.state)?.lines.length, 3)
          assert.strictEqual((yield* newReader.state)?.total, 3)
          yield* untilTrue(() => totals.includes(3))
        }))
        yield* CartV2.start(behaviourV2, { tuid })
        // An old process can still call the server.
        assert.strictEqual(yield* oldReader.call("Add", { id: "pad" }), 4)
        assert.strictEqual((yield* newReader.state)?.total, 4)
        yield* untilTrue(() => totals.includes(4))
        for (const read of [oldReader.state, Stream.runDrain(oldReader.changes)]) {
          const error = yield* Effect.flip<unknown, Error, never>(read)
          assert.include(error as object, { _tag: "StateError", reason: "NewerVersion", server: "Cart" })
          assert.match(error.message, /has version 2.* up to 1\. Upgrade this process/)
          assert.notMatch(error.message, /schema/)
        }
      })
    )

    test(
      "a newer host migrates a state that an older host wrote",
      Effect.gen(function*() {
        class Old extends DgenServer.Service<Old>()("Hosted", { state: V1, messages, hosted: true }) {}
        class New extends DgenServer.Service<New>()("Hosted", {
          state: DgenServer.versions(V1).to(V2, toV2),
          messages,
          hosted: true
        }) {}
        const old = Old.layerHost(Old.behaviour({
          init: Effect.succeed({ lines: ["ink"] }),
          handlers: {
            Get: (_, state) => DgenServer.reply("old", state),
            Touch: (_, state) => DgenServer.reply("old", { ...state }),
            Add: ({ id }, state) => DgenServer.reply(1, { lines: [...state.lines, id] })
          }
        }))
        const next = New.layerHost(New.behaviour({
          init: Effect.succeed({ items: [], total: 0 }),
          handlers: {
            Get: (_, state) => DgenServer.reply(`${state.total}`, state),
            Touch: (_, state) => DgenServer.reply("new", { ...state }),
            Add: ({ id }, state) =>
              DgenServer.reply(state.total + 1, { items: [...state.items, { id, count: 1 }], total: state.total + 1 })
          }
        }))
        yield* inOtherLayer(Effect.gen(function*() {
          yield* Layer.build(Layer.fresh(old))
          yield* Effect.flatMap(Old.client({ tuid }), (cart) => cart.call("Add", { id: "pen" }))
        }))
        yield* inOtherLayer(Effect.gen(function*() {
          yield* Layer.build(Layer.fresh(next))
          const cart = yield* New.client({ tuid })
          assert.strictEqual(yield* cart.call("Add", { id: "nib" }), 3)
        }))
      })
    )
  })
})
