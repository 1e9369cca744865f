/** Tests messages that match their schema, but whose data the library refuses when a handler passes it on. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant, Transaction, Tuple } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { TOO_DEEP } from "../../../src/internal/base/encoding/codecError.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { atOnce } from "../../support/within.ts"
import { makeTests, until } from "../support.ts"

interface Tree extends ReadonlyArray<Tree> {}
const Tree: Schema.Codec<Tree> = Schema.Array(Schema.suspend(() => Tree))

const treeOf = (depth: number): Tree => JSON.parse("[".repeat(depth) + "]".repeat(depth))

const Work = Jobs.make("work", { data: Tree })
const Flow = Workflow.make("Flow", { payload: { tree: Tree }, idempotencyKey: () => "flow" })

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  history: 5,
  state: Schema.Struct({ count: Schema.Int, tree: Tree }),
  events: Tree,
  indexes: { count: DgenServer.index((state: { readonly count: number }) => [[state.count]]) },
  actions: { Durable: DgenServer.durable({ payload: Tree }), Ordinary: Tree },
  messages: {
    Use: DgenServer.cast({ payload: { use: Schema.String, depth: Schema.Int } }),
    Tree: DgenServer.cast({ payload: Tree }),
    Text: DgenServer.cast({ payload: Schema.String }),
    Count: DgenServer.call({ success: Schema.Int })
  }
}) {}

type Use = (tree: Tree) => Effect.Effect<unknown, DgenServer.TransactionError, any>

const later = (options: any) => () => Shop.castLaterSelfTx("Text", "", options)

/** What a handler does with a deeply nested value. Some uses are part of its outcome. */
const TREE_USES: Record<string, Use> = {
  state: () => Effect.void,
  Durable: () => Effect.void,
  Ordinary: () => Effect.void,
  cast: (tree) => Shop.castSelfTx("Tree", tree),
  timer: (tree) => Shop.castLaterSelfTx("Tree", tree, { delay: 1 }),
  event: (tree) => Shop.emitSelfTx(tree),
  job: (tree) => Work.add("a", tree),
  workflow: (tree) => DgenWorkflow.startTx(Flow, { tree })
}

const VALUE_USES: Record<string, Use> = {
  negativeDelay: later({ delay: -1 }),
  distantTime: later({ at: 1e17 }),
  shortPeriod: later({ every: 10 }),
  cron: later({ cron: "daily" }),
  timeZone: later({ cron: "0 0 * * *", timeZone: "Mars/Olympus" }),
  largeRepeatingTimer: () => Shop.castLaterSelfTx("Text", "x".repeat(4_999_000), { every: "1 second" }),
  timeToLive: () => Shop.castSelfTx("Text", "", { timeToLive: 0 }),
  priority: () => Work.add("a", [], { priority: 0.5 }),
  jobDelay: () => Work.add("a", [], { delay: Number.NaN }),
  indexPrefix: () => Shop.find("count", { prefix: ["\ud800"] as never }),
  cursor: () => Shop.find("count", { cursor: "garbled" }),
  stampedKey: () => Transaction.setVersionstampedKey(["\ud800", Tuple.Versionstamp.incomplete()], new Uint8Array())
}

const quoteRejection: Use = () => Effect.die(new Error(`not ready. An earlier request failed: ${TOO_DEEP}`))

const behaviour = Shop.behaviour({
  init: Effect.succeed({ count: 0, tree: [] }),
  handlers: {
    Use: ({ depth, use }, state) => {
      const tree = treeOf(depth)
      const actions = use === "Durable" || use === "Ordinary" ? [Shop.action(use, tree)] : []
      const next = { count: state.count + 1, tree: use === "state" ? tree : [] }
      const effect = (TREE_USES[use] ?? VALUE_USES[use] ?? quoteRejection)(tree) as Effect.Effect<unknown>
      return Effect.as(effect, DgenServer.noReply(next, actions))
    },
    Tree: (_, state) => DgenServer.noReply(state),
    Text: (_, state) => DgenServer.noReply(state),
    Count: (_, state) => DgenServer.reply(state.count, state)
  }
})

const actions = Shop.layerActions({ Durable: () => Effect.void, Ordinary: () => Effect.void })

/** Sends each use to a server of its own, and returns those that were not dead-lettered at their first attempt. */
const notRejected = Effect.fnUntraced(function*(uses: Record<string, Use>, depth: number) {
  yield* Layer.build(Layer.provide(Shop.layerHost(behaviour), actions))
  return yield* Effect.filter(Object.keys(uses), (use) =>
    Effect.gen(function*() {
      yield* (yield* Shop.client({ tuid: [use] })).cast("Use", { use, depth })
      const detail = Tenant.transact(Admin.servers.get("Shop", [use]))
      const row = yield* atOnce(until(detail, ({ attempts, queueLength }) => queueLength === 0 || attempts > 0))
      return row.deadLetters !== 1
    }))
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "rejected")

  describe(`${name}: rejected input`, () => {
    for (const depth of [501, 50_000]) {
      test(
        `a message whose handler passes on a value with ${depth} levels is dead-lettered at once`,
        Effect.map(notRejected(TREE_USES, depth), (uses) => assert.deepStrictEqual(uses, []))
      )
    }
    test(
      "a message whose handler passes on a time, a key or a cursor that is rejected is dead-lettered at once",
      Effect.map(notRejected(VALUE_USES, 1), (uses) => assert.deepStrictEqual(uses, []))
    )
    test(
      "a crash whose text only quotes a rejection is retried",
      Effect.map(notRejected({ quoteRejection }, 1), (uses) => assert.deepStrictEqual(uses, ["quoteRejection"]))
    )
    test.slow(
      "the largest message of a repeating timer is delivered although other timers are due",
      Effect.gen(function*() {
        const client = yield* Shop.client({ tuid: ["a"] })
        for (const bytes of [999_000, 2_999_000]) {
          yield* client.castLater("Text", "x".repeat(bytes), { every: "1 minute" })
        }
        yield* Effect.sleep("61 seconds")
        const now = yield* Clock.currentTimeMillis
        yield* Layer.build(Layer.provide(Shop.layerHost(behaviour), actions))
        yield* client.cast("Use", { use: "state", depth: 1 })
        yield* until(client.timers, (timers) => timers.every(({ due }) => due.epochMilliseconds > now))
        assert.strictEqual(yield* client.call("Count"), 1)
      })
    )
  })
})
