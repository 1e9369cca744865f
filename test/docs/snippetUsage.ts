/**
 * Many snippets only define an effect, a function or a layer. Each entry here runs such a definition: its code is
 * appended to the snippet of that document that defines the constant. `$run` provides a layer and a tenant in memory,
 * and `$start` builds a layer and closes it.
 */
export const USAGE: Readonly<Record<string, Readonly<Record<string, string>>>> = {
  "docs/guides/continuations.md": {
    budget: `await $run(Effect.gen(function*() {
      const client = yield* Budget.client({ tuid: ["a"] })
      yield* client.cast("Generated", { id: "unknown", outcome: { _tag: "Removed" } })
      yield* $idle
      $equal(yield* client.state, undefined)
    }), Budget.layerHost(budget))`,
    order: `await $run(Effect.gen(function*() {
      const client = yield* Order.client({ tuid: ["a"] })
      yield* Effect.andThen(client.cast("Ship"), $idle)
      $equal(yield* client.state, "shipped")
    }), $effect.Layer.provide($effect.Layer.merge(Order.layerHost(order), Shipping.toLayer(() => Effect.void)), DgenWorkflow.layer()))`
  },
  "docs/guides/jobs.md": {
    addMails: "await $run(addMails)",
    ThumbnailWorker: `const add = Tenant.transact(Thumbnails.add(1, { file: "a.png" }))
      $equal((await $run(Effect.andThen(add, Thumbnails.awaitEnd(1)), ThumbnailWorker)).state, "finished")`,
    sendReceipts: `const send = sendReceipts([{ id: 1, to: "ada" }])
      $equal(await $run(Effect.all([send, send])), [["added"], ["ignored"]])`,
    requestExport: `await $run(requestExport("acme", "2030-01"))`,
    NightlyReport: "await $start(NightlyReport)",
    addBook: `const book = Effect.andThen(addBook, Books.awaitEnd("tales"))
      $equal((await $run(book, Layer.merge(PageWorker, BookWorker))).state, "finished")`,
    ImportWorker: `const add = Tenant.transact(Imports.add("contacts", { done: 0, total: 3 }))
      $equal((await $run(Effect.all([add, showProgress, countImported]), ImportWorker))[2], 3)`,
    InvoiceWorker:
      `const steps = [Tenant.transact(Invoices.add(1, { to: "ada" })), Invoices.awaitEnd(1), Tenant.transact(Mails.counts)]
      $equal((await $run(Effect.all(steps), InvoiceWorker))[2].pending, 1)`,
    BulkMailWorker: "await $run(program, BulkMailWorker)"
  },
  "docs/how-to/erasure.md": {
    eraseProfile: `await $run($effect.Effect.gen(function*() {
      for (const tuid of [["ada"], ["ada", "refund", 7], ["adam"]]) yield* (yield* Profile.client({ tuid })).cast("Rename", "A")
      yield* $idle
      yield* eraseProfile("ada")
      $equal(yield* $effect.Stream.runCollect(Profile.listAll()), [["adam"]])
    }), Profile.layerHost(Profile.behaviour({
      init: $effect.Effect.succeed({ name: "" }),
      handlers: { Rename: (name) => DgenServer.noReply({ name }) }
    })))`
  },
  "docs/how-to/job-recipes.md": {
    WebhookWorker: `const add = $dgen.Tenant.transact(Webhooks.add(1, { url: "data:,", body: "" }))
      await $run(Effect.andThen(add, Webhooks.awaitEnd(1)), WebhookWorker)`
  },
  "docs/how-to/imports.md": {
    extendPause: `await $run(extendPause("acme", new RateLimited({ seconds: 30 })))`
  },
  "docs/how-to/encryption.md": {
    LetterWorker: `const add = Tenant.transact(Letters.add(1, { to: "ada@example.org" }))
      const [, , { items }] = await $run(Effect.all([add, Letters.awaitEnd(1), Tenant.transact(Letters.list())]), LetterWorker)
      $equal([/SendFailed.*550/.test(items[0].error), items[0].error.includes("ada@")], [true, false])`
  },
  "docs/guides/operating-jobs.md": {
    cancelExport: `const add = Tenant.transact(Exports.add("a", { rows: 7 }))
      $equal(await $run(Effect.andThen(add, cancelExport("a"))), "cancelled after 7 rows")`,
    showFailures: "await $run(showFailures)",
    retryCustomer: "await $run(retryCustomer)",
    pauseAll: "await $run(Effect.all([pauseAll, resumeAll, upgrade, pauseOne]))",
    backfill: `const Reports = Jobs.make("reports", { data: Schema.Number })
      const Nightly = Reports.layerCron("nightly", { cron: "30 2 * * *", timeZone: "Europe/Berlin", data: (at) => at })
      $equal(await $run(Effect.andThen($idle, backfill), Nightly), ["nightly", Date.UTC(2026, 2, 29, 1)])`,
    showBacklog: "await $run(showBacklog)",
    removeDead: "await $run(removeDead)"
  },
  "docs/guides/workflows.md": {
    charge: `const error = Schema.Union([Declined, DgenWorkflow.NoAnswer])
      const Sale = Workflow.make("Sale", { payload: {}, error, idempotencyKey: () => "" })
      const Seller = Sale.toLayer(() => Effect.andThen(Effect.all([charge("deposit", 1), charge("rest", 9)]), new Declined()))
      const lines: Array<string> = []
      const Output = Layer.succeed(Console.Console, { ...console, log: (line: string) => lines.push(line) })
      await $run(Effect.flip(Sale.execute({})), Layer.provideMerge(Layer.provide(Seller, Output), DgenWorkflow.layer()))
      $equal(lines, ["refunded 9", "refunded 1"])`,
    placeApprovedOrder: `const result = Effect.andThen(placeApprovedOrder, Order.execute({ orderId: "b" }))
      $equal(await $run(result, Layer.provideMerge(OrderWorker, DgenWorkflow.layer())), "shipped b")`
  },
  "docs/guides/child-workflows.md": {
    shipEach: `const shipped: Array<string> = []
      const Batch = Order.toLayer(({ orderId }) => Effect.map(shipEach(orderId, ["ink", "pen"]), String))
      const Worker = Parcel.toLayer(({ item }) =>
        item === "ink" ? Effect.die("lost") : Effect.delay(Effect.sync(() => String(shipped.push(item))), 50))
      const BatchApp = Layer.provideMerge(Layer.merge(Batch, Worker), DgenWorkflow.layer())
      $equal((await $run(Effect.exit(Order.execute({ orderId: "a" })), BatchApp))._tag, "Failure")
      $equal(shipped.join(), "pen")`,
    bookWithRetries: `const Patient = Order.toLayer(({ orderId }) => Effect.orDie(bookWithRetries(orderId)))
      const Worker = Booking.toLayer(({ attempt }) => attempt === 1 ? Effect.fail("no courier") : Effect.succeed("booked"))
      const PatientApp = Layer.provideMerge(Layer.merge(Patient, Worker), DgenWorkflow.layer())
      $equal(await $run(Order.execute({ orderId: "a" }), PatientApp), "booked")`,
    shipInBackground:
      `const Quick = Order.toLayer(({ orderId }) => Effect.map(shipInBackground(orderId), ({ _tag }) => _tag))
      const QuickApp = Layer.provideMerge(Layer.merge(Quick, ParcelWorker), DgenWorkflow.layer())
      $equal(await $run(Order.execute({ orderId: "a" }), QuickApp), "Some")`
  },
  "docs/how-to/sagas.md": {
    hotel: `const lines: Array<string> = []
      const Output = Layer.succeed(Console.Console, { ...console, log: (line: string) => lines.push(line) })
      const airline = Activity.make({ name: "ask airline", execute: Effect.sleep(10) })
      const Trip = PlaceOrder.toLayer(() =>
        Effect.all([hotel, Effect.andThen(airline, new OutOfStock())], { concurrency: 2, discard: true }))
      const trip = Effect.flip(PlaceOrder.execute({ orderId: "T", sku: "", card: "" }))
      await $run(trip, Layer.provideMerge(Layer.provide(Trip, Output), DgenWorkflow.layer()))
      $equal(lines, ["book hotel", "cancel hotel"])`,
    payWithEither: `const Parent = PlaceOrder.toLayer(({ card }) => Effect.asVoid(payWithEither(card, "spare")))
      await $run(PlaceOrder.execute({ orderId: "D", sku: "", card: "expired" }), Layer.provideMerge(Parent, DgenWorkflow.layer()))
      $equal([...receipts.values()].at(-1), "the spare card")`
  },
  "docs/guides/operating-workflows.md": {
    cancel: "await Effect.runPromise(Effect.provide(cancel, Engine))",
    retryOrder: `let $isDown = true
      const Flaky = Order.toLayer(() => Activity.make({
        name: "ship",
        success: Schema.String,
        error: Schema.Literal("rejected"),
        execute: Effect.suspend(() => $isDown ? Effect.fail("rejected" as const) : Effect.succeed("shipped"))
      }))
      $equal(await $run(Effect.gen(function*() {
        yield* Effect.flip(Order.execute({ orderId: "r" }))
        $isDown = false
        yield* retryOrder("r")
        return yield* Order.execute({ orderId: "r" })
      }), Layer.provideMerge(Flaky, DgenWorkflow.layer())), "shipped")`
  },
  "docs/operations/workflow-repairs.md": {
    startAgain: `let $runs = 0
    await Effect.runPromise(Effect.provide(Effect.gen(function*() {
      const id = yield* Order.executionId({ orderId: "a" })
      const status = Effect.map(Tenant.transact(Admin.workflows.get("Order", id)), ({ status }) => status)
      $equal(yield* Effect.andThen(startAgain, status), "succeeded")
    }), Engine))
    await $run(Effect.gen(function*() {
      yield* Effect.flip(Order.execute({ orderId: "a" }))
      yield* startAgain
      $equal(yield* Order.execute({ orderId: "a" }), "shipped")
    }), Layer.provideMerge(Order.toLayer(() => $runs++ === 0 ? Effect.fail("rejected") : Effect.succeed("shipped")), DgenWorkflow.layer()))`
  },
  "docs/guides/servers.md": {
    report: "await $run(report, Store)"
  },
  "docs/guides/hosting.md": {
    TunedHost: "await $start(TunedHost)",
    products: `$equal(await $run(products, Store), [["stock", "A-17"]])`,
    killCart: "await $run(killCart, Cart.layerHost(cart))",
    takeInline: "$equal(await $run(takeInline), 0)",
    Supervised: "await $start(Supervised)"
  },
  "docs/guides/persistence.md": {
    Engine: "await $start(Engine)"
  },
  "docs/guides/promises.md": {
    runUntilSigterm: `const server = (await import("node:http")).createServer().listen(0, "127.0.0.1")
      await once(server, "listening")
      const stopped = runUntilSigterm(server)
      process.emit("SIGTERM")
      await stopped
      $equal([server.listening, await dgen.run(Effect.void).catch(({ _tag }) => _tag)], [false, "Interrupted"])`,
    stockOf: `const take = async (body: string, headers = {}) =>
        (await app.request("/stock/plums", { method: "POST", body, headers })).status
      const statuses = [
        await take('{"count":1}'),
        await take('{"count":11}'),
        await take("{}"),
        await take("{"),
        await take('{"count":1}'.padEnd(1_000_001)),
        await take('{"count":1}', { cookie: "session=ada", origin: "http://localhost:8080" }),
        await take('{"count":1}', { cookie: "session=ada", origin: "http://localhost" })
      ].join()
      const live = (await app.request("/stock/plums/live")).body!.getReader()
      await live.read()
      await live.cancel()
      if (statuses !== "200,409,400,400,413,403,200") throw new Error(statuses)`
  },
  "docs/guides/rpc-and-http.md": {
    RoomsLive: `const Routes = Layer.provide(Layer.provide(HttpApiBuilder.layer(RoomApi), RoomsLive), LoginLive)
      const Served = Layer.provideMerge(HttpRouter.serve(Routes, { disableLogger: true }), NodeHttpServer.layerTest)
      await $run(Effect.gen(function*() {
        const transformClient = HttpClient.mapRequest(HttpClientRequest.bearerToken("token-of-ada"))
        const { rooms } = yield* HttpApiClient.make(RoomApi, { transformClient })
        const say = DgenProxy.withIdempotencyKey(rooms.Say({ params: { tuid: "a" }, payload: { text: "hi" } }), "1")
        yield* Effect.all([say, say, $idle])
        $equal(yield* rooms.mine({ params: { tuid: "a" } }), ["hi"])
      }), Layer.provide(Served, RoomHost))`,
    RpcLive: `const request = (bytes: number) => {
        const payload = { tuid: 1, payload: { sku: "x".repeat(bytes) } }
        return JSON.stringify({ _tag: "Request", id: "1", tag: "Cart.Add", payload, headers: [] }) + "\\n"
      }
      const overHttp = (url: string, body: string | ReadableStream) =>
        fetch(url + "/rpc", { method: "POST", body, duplex: "half" } as RequestInit).then((r) => r.text(), String)
      const overSocket = (url: string, ...parts: Array<string>) =>
        new Promise<string>((resolve) => {
          const socket = new WebSocket(url + "/ws")
          socket.onopen = () => parts.forEach((part) => socket.send(part))
          socket.onmessage = ({ data }) => (resolve(data), socket.close())
          socket.onclose = () => resolve("closed")
        })
      await $run(HttpServer.addressFormattedWith((address) => Effect.promise(async () => {
        const url = "http://127.0.0.1:" + new URL(address).port
        // The last text is too large only as a whole.
        for (const text of [request(10), request(1_000_000), request(600_000).repeat(2)]) {
          const replies = [
            await overHttp(url, text),
            await overHttp(url, new Blob([text]).stream()),
            await overSocket(url, text)
          ]
          if (replies.some((reply) => reply.includes("Success") !== text.length < 1_000)) throw new Error(replies.join())
        }
        const spread = await overSocket(url, ...request(1_100_000).match(/.{1,100000}/gs)!)
        if (spread.includes("Success")) throw new Error(spread)
      })), RpcLive)`
  },
  "docs/guides/live-state.md": {
    tallyAtom: `const first = Stream.runHead(Stream.filter(tallies, ({ status }) => status === "connected"))
      await Effect.runPromise(Effect.provide(first, AppLive))`
  },
  "docs/guides/timers.md": {
    setTimers: "await $run(setTimers)",
    repeat: "await $run(repeat)",
    postpone: "await $run(postpone)"
  },
  "docs/guides/messages.md": {
    takeForOrder: `$equal(await $run(Effect.forEach(["1", "1"], takeForOrder), StockLive), [0, 0])`,
    booking: `await $run(Effect.gen(function*() {
      const client = yield* Booking.client({ tuid: ["a"] })
      yield* Effect.andThen(client.cast("Hold"), client.call("Pay"))
      $equal([yield* client.state, yield* client.timers], ["paid", []])
    }), Booking.layerHost(booking))`,
    parcel: `await $run(Effect.gen(function*() {
      const client = yield* Parcel.client({ tuid: ["a"] })
      yield* Effect.repeat(client.call("Return", { sku: "b" }), { times: 1 })
      $equal(yield* (yield* Stock.client({ tuid: ["stock", "b"] })).queueLength, 1)
    }), Parcel.layerHost(parcel))`,
    gate: `await $run(Effect.gen(function*() {
      const client = yield* Gate.client({ tuid: ["a"] })
      yield* Effect.raceFirst(client.call("Wait"), Effect.forever(Effect.delay(client.cast("Open"), 10)))
    }), Gate.layerHost(gate))`,
    bypassQueue: "await $run(bypassQueue, StockLive)",
    takeSoon: "await $run(takeSoon, StockLive)",
    invite: "await $run(invite)"
  },
  "docs/guides/idempotency-keys.md": {
    takeTwice: "$equal(await $run(takeTwice, StockLive), [8, 8])",
    lookUp: "await $run(lookUp)"
  },
  "docs/operations/overload.md": { takeWithRetries: "await $run(takeWithRetries, StockLive)" },
  "docs/guides/errors.md": {
    takeOne: `$equal(await $run(Effect.all([takeOne, takeOne]), StockLive), ["It is yours.", "Sold out."])`,
    StockWithDeadLetters: "await $start(StockWithDeadLetters)",
    requeue: "await $run(requeue, Store)",
    StockWithSentry: "await $start(StockWithSentry)",
    restockIfPossible: "await $run(Tenant.transact(restockIfPossible))"
  },
  "docs/operations/cli.md": { breakLock: "await $run(breakLock, StockLive)" },
  "docs/guides/indexes.md": {
    inTheirThirties: `$equal((await $run(Effect.andThen(register("a", "a"), inTheirThirties), UserHost)).length, 1)`
  },
  "docs/guides/migrations.md": { checkSamples: "await $run(program)" },
  "docs/guides/projections.md": {
    SearchProjection:
      "await $start(Layer.provide(SearchProjection, Layer.succeed(Search, { upsert: () => Effect.void })))",
    LatestByAuthor: "await $start(LatestByAuthor)"
  },
  "docs/guides/testing.md": {
    failing: "await $start(failing(1))",
    simulate: "$equal((await $run(simulate(1))).value, [])"
  },
  "docs/guides/transactions.md": {
    depositOnce: `await $run(Effect.gen(function*() {
      yield* Effect.repeat(depositOnce("1", 5), { times: 1 })
      $equal(yield* Tenant.transact(Account.stateTx(["ada"])), { balance: 5 })
    }))`,
    payFromEither: "await $run(Effect.catchTag(payFromEither(1), \"Overdrawn\", () => Effect.void))",
    wallet: `await $run(
      Effect.flatMap(Wallet.client({ tuid: ["ada"] }), (ada) => ada.call("Pay", { to: "bob", amount: 0 })),
      Wallet.layerHost(wallet)
    )`,
    total: "$equal(await $run(Effect.andThen(program, total)), 100)",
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
import { deepStrictEqual as $equal } from "node:assert"
import { DgenTest as $test } from "effect-dgen/testing"
const $idle = $test.awaitIdle({ timeout: "1 minute" })
const $store = $dgen.Tenant.layer(["docs"]).pipe($effect.Layer.provide($dgen.MemoryBackend.layer))
const $run = (effect, layer = $effect.Layer.empty) =>
  $effect.Effect.runPromise($effect.Effect.provide($effect.Effect.scoped(effect), $effect.Layer.provideMerge(layer, $store)))
const $start = (layer) => $run($effect.Effect.void, layer)
`
