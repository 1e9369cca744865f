/**
 * Many snippets only define an effect, a function or a layer. Each entry here runs such a definition: its code is
 * appended to the snippet of that document that defines the constant. `$run` provides a layer and a tenant in memory,
 * and `$start` builds a layer and closes it.
 */
export const USAGE: Readonly<Record<string, Readonly<Record<string, string>>>> = {
  "docs/guides/continuations.md": { AgentActions: "await $start(AgentActions)" },
  "docs/guides/jobs.md": { ImportsWorker: "await $start(ImportsWorker)" },
  "docs/guides/actions.md": { requeueDeadActions: "await $run(requeueDeadActions, OrdersHost)" },
  "docs/guides/promises.md": {
    stockOf: `const take = async (body: string) => (await app.request("/stock/plums", { method: "POST", body })).status
      const statuses = [await take('{"count":1}'), await take('{"count":11}'), await take("{}")].join()
      const live = (await app.request("/stock/plums/live")).body!.getReader()
      await live.read()
      await live.cancel()
      if (statuses !== "200,409,400") throw new Error(statuses)`
  },
  "docs/guides/rpc-and-http.md": { RoomsLive: "await $start(Layer.provide(RoomsLive, LoginLive))" },
  "docs/guides/live-state.md": {
    tallyAtom: `const first = Stream.runHead(Stream.filter(tallies, ({ status }) => status === "connected"))
      await Effect.runPromise(Effect.provide(first, AppLive))`
  },
  "docs/guides/timers.md": { setTimers: "await $run(Effect.andThen(setTimers, setTimersInTransaction))" },
  "docs/guides/messages.md": {
    gate: `await $run(Effect.gen(function*() {
      const client = yield* Gate.client({ tuid: ["a"] })
      yield* Effect.raceFirst(client.call("Wait"), Effect.forever(Effect.delay(client.cast("Open"), 10)))
    }), Gate.layerHost(gate))`,
    bypassQueue: "await $run(bypassQueue, StockLive)",
    open: `await $run(open, Door.layerHost(Door.behaviour({
      init: Effect.succeed(false),
      handlers: { Open: () => DgenServer.reply(undefined, true) }
    })))`
  },
  "docs/guides/idempotency-keys.md": {
    takeWithRetry: `await $run(Effect.catchTag(takeWithRetry, "OutOfStock", () => Effect.void), StockLive)`
  },
  "docs/operations/overload.md": { takeWithRetries: "await $run(takeWithRetries, StockLive)" },
  "docs/guides/errors.md": {
    takeOne: "await $run(takeOne, StockLive)",
    StockWithDeadLetters: "await $start(StockWithDeadLetters)"
  },
  "docs/operations/cli.md": { breakLock: "await $run(Effect.all([currentLock, breakLock]), StockLive)" },
  "docs/guides/indexes.md": { waitingBefore: `await $run(waitingBefore("ada", 1000), ChatHost)` },
  "docs/guides/migrations.md": { checkSamples: "await $run(program)" },
  "docs/guides/projections.md": {
    SearchProjection:
      "await $start(Layer.provide(SearchProjection, Layer.succeed(Search, { upsert: () => Effect.void })))",
    LatestByAuthor: "await $start(LatestByAuthor)"
  },
  "docs/guides/testing.md": {
    failing: "await $start(failing(1))",
    simulate: "await $run(simulate(1))"
  },
  "docs/guides/transactions.md": {
    recordDelivery: `await $run(recordDelivery("1", ["A-17"]))`,
    payFromEither: "await $run(Effect.catchTag(payFromEither(1), \"Overdrawn\", () => Effect.void))",
    wallet: `await $run(
      Effect.flatMap(Wallet.client({ tuid: ["ada"] }), (ada) => ada.call("Pay", { to: "bob", amount: 0 })),
      Wallet.layerHost(wallet)
    )`,
    payAll: `await $run(payAll(["ada", "bob"]))`,
    importAccounts: `await $run(Effect.gen(function*() {
      // More servers than one transaction can call, imported twice.
      const rows = Array.makeBy(5_100, (index) => ({ name: String(index), amount: 3 }))
      yield* Effect.andThen(importAccounts(rows.slice(0, 700)), importAccounts(rows))
      const states = yield* Tenant.transact(Account.statesTx([["0"], ["5099"]]))
      if (states.some((state) => state?.balance !== 3)) throw new Error("an account was not imported exactly once")
    }))`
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
