/**
 * Many snippets only define an effect, a function or a layer. Each entry here runs such a definition: its code is
 * appended to the snippet of that document that defines the constant. `$run` provides a layer and a tenant in memory,
 * and `$start` builds a layer and closes it.
 */
export const USAGE: Readonly<Record<string, Readonly<Record<string, string>>>> = {
  "docs/guides/continuations.md": { AgentActions: "await $start(AgentActions)" },
  "docs/operations/deploying.md": { StoreFromEnv: "await $start(StoreFromEnv)" },
  "docs/how-to/erasure.md": { erase: "await $run(erase)" },
  "docs/guides/servers.md": {
    requeueDeadActions: "await $run(requeueDeadActions, OrdersHost)",
    startProduct: `await $run(Effect.andThen(startProduct("A-17"), fromAnotherProcess), StockHandlers)`,
    readItemsNow: "await $run(readItemsNow, Store)",
    setTimers: "await $run(Effect.andThen(setTimers, setTimersInTransaction))",
    recordDelivery: `await $run(recordDelivery("1", ["A-17"]))`,
    bypassQueue:
      `await $run(Effect.andThen(Stock.use((s) => s.call("Take", { quantity: 0 })), bypassQueue), StockLive)`,
    takeOne: "await $run(takeOne, StockLive)",
    orderWithRetry: "await $run(orderWithRetry, StockLive)",
    open: `await $run(open, Door.layer(Door.behaviour({
      init: Effect.succeed(false),
      handlers: { Open: () => DgenServer.reply(undefined, true) }
    })))`,
    StockWithDeadLetters: "await $start(StockWithDeadLetters)",
    removeAll: "await $run(Effect.all([list, count, removeAll]))",
    breakLock:
      `await $run(Effect.all([Stock.start(behaviour, { tuid: ["stock", "A-17"] }), currentLock, breakLock]), StockHandlers)`,
    latestOutcomes: `await $run(
      Effect.andThen(Tenant.transact(Wallet.castTx("Deposit", 1, { tuid: ["ada"] })), latestOutcomes),
      Wallet.layerHost(Wallet.behaviour({ init: Effect.succeed(0), handlers: { Deposit: (n) => DgenServer.noReply(n) } }))
    )`
  },
  "docs/guides/indexes.md": { waitingBefore: `await $run(waitingBefore("ada", 1000), ChatHost)` },
  "docs/guides/migrations.md": { checkSamples: "await $run(program)" },
  "docs/guides/projections.md": {
    SearchProjection:
      "await $start(Layer.provide(SearchProjection, Layer.succeed(Search, { upsert: () => Effect.void })))",
    LatestByAuthor: "await $start(LatestByAuthor)"
  },
  "docs/guides/testing.md": {
    store: "await $start(store)",
    failing: "await $start(failing(1))",
    simulate: "await $run(simulate(1))"
  },
  "docs/guides/transactions.md": {
    payFromEither: "await $run(Effect.catchTag(payFromEither(1), \"Overdrawn\", () => Effect.void))",
    wallet: `await $run(
      Effect.flatMap(Wallet.client({ tuid: ["ada"] }), (ada) => ada.call("Pay", { to: "bob", amount: 0 })),
      Wallet.layerHost(wallet)
    )`,
    payAll: `await $run(payAll(["ada", "bob"]))`
  }
}

export const USAGE_HELPERS = `
import * as $effect from "effect"
import * as $dgen from "effect-dgen"
const $store = $dgen.Tenant.layer(["docs"]).pipe($effect.Layer.provide($dgen.MemoryBackend.layer))
const $run = (effect, layer = $effect.Layer.empty) =>
  $effect.Effect.runPromise($effect.Effect.provide($effect.Effect.scoped(effect), $effect.Layer.provideMerge(layer, $store)))
const $start = (layer) => $run($effect.Effect.void, layer)
`
