/** Sends odd and repeated inputs to the recipes of the pages. */
import { assert } from "@effect/vitest"
import { Array, Effect, Layer } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { behaviour as tallyBehaviour, Tally } from "../../examples/cluster/tally.ts"
import { downtime, listing, load, payloadsOf, runFor, scenario } from "./scenario.ts"

const ORDERS = Array.makeBy(10, (number) => ["order", number])

const clientOf = (server: any, tuid: ReadonlyArray<unknown>): Effect.Effect<any> => server.client({ tuid })
const send = (request: unknown) => request as Effect.Effect<unknown, { readonly _tag: string }>

const shipping = await load("Order, order, Shipping", listing("docs/guides/continuations.md", "const Shipping"))

scenario(
  "the continuation's recipe ships each of ten orders once, even if Ship is repeated after 31 days",
  function*() {
    const shipped: Array<string> = []
    const Worker = shipping.Shipping.toLayer(({ order }: { order: string }) =>
      Effect.sync(() => void shipped.push(order))
    )
    const App = Layer.provide(Layer.merge(shipping.Order.layerHost(shipping.order), Worker), DgenWorkflow.layer())
    const shipAll = Effect.forEach(ORDERS, (tuid) => Tenant.transact(shipping.Order.castTx("Ship", { tuid })))
    yield* Effect.all([shipAll, shipAll, runFor(App, "1 minute")])
    assert.lengthOf(shipped, 10)
    yield* Effect.all([downtime("31 days"), runFor(App, "2 hours"), shipAll, runFor(App, "1 minute")])
    assert.lengthOf(shipped, 10)
  }
)

const credit = await load(
  "Chat, ChatHost, Worker",
  listing("docs/guides/continuations.md", "const Llm", "const program")
)

scenario("the continuation's chat spends no more than its credit", function*() {
  yield* Layer.build(credit.ChatHost)
  const chat = yield* clientOf(credit.Chat, ["ada"])
  const ask = send(chat.call("Ask", { prompt: "x".repeat(50) }))
  yield* Effect.replicateEffect(ask, 10)
  assert.strictEqual((yield* Effect.flip(ask))._tag, "NoCredit")
  yield* runFor(credit.Worker, "1 minute")
  assert.deepStrictEqual(yield* send(chat.state), { credit: 0, reserved: 0 })
})

const rooms = await load(
  "Room, RoomHost",
  `import { Effect, Schema } from "effect"`,
  `import { DgenServer } from "effect-dgen"`,
  listing("docs/guides/rpc-and-http.md", "class Room ", "const userId")
)

scenario("one user cannot fill the room of the HTTP guide", function*() {
  yield* Layer.build(rooms.RoomHost)
  const room = yield* clientOf(rooms.Room, ["lobby"])
  const say = (length: number) => send(room.cast("Say", { author: "eve", text: "x".repeat(length) }))
  assert.strictEqual((yield* Effect.flip(say(1_001)))._tag, "InvalidPayload")
  yield* Effect.replicateEffect(say(1_000), 101)
  yield* Effect.sleep("1 minute")
  assert.lengthOf((yield* send(room.state)) as Array<unknown>, 100)
})

const serverless = await load(
  "Order, order, Receipts",
  listing("docs/how-to/serverless.md", "const Receipts", "const Store")
)

scenario("the serverless recipe sends one receipt for each of ten orders that are placed twice", function*() {
  yield* Layer.build(serverless.Order.layerHost(serverless.order))
  for (const tuid of [...ORDERS, ...ORDERS]) {
    yield* send((yield* clientOf(serverless.Order, tuid)).call("Place", { email: "ada@example.org" }))
  }
  assert.strictEqual((yield* Tenant.transact<any, never>(serverless.Receipts.counts)).pending, 10)
})

const agents = await load("Account, behaviour", listing("AGENTS.md", "class Account", "const App"))

scenario("no withdrawal adds money to the account of AGENTS.md", function*() {
  const Actions = agents.Account.layerActions({ Notify: () => Effect.void })
  yield* Layer.build(Layer.provide(agents.Account.layerHost(agents.behaviour), Actions))
  const account = yield* clientOf(agents.Account, ["ada"])
  yield* Effect.exit(Effect.suspend(() => send(account.call("Withdraw", { amount: -1_000_000 }))))
  assert.strictEqual(yield* send(account.call("Withdraw", { amount: 1 })), 99)
})

const PROJECTIONS = "docs/guides/projections.md"
const chat = await load(
  "Chat, Event, LatestByAuthor",
  listing(PROJECTIONS, "class Chat", "const Printer"),
  `const Event = ${/events: (.*),/.exec(listing(PROJECTIONS, "class Chat"))![1]}`,
  listing(PROJECTIONS, "const LatestByAuthor")
)

scenario("no event that the chat accepts stops its projection into keys, or has a NUL character", function*() {
  for (const event of yield* payloadsOf(chat.Event)) {
    assert.notInclude(event.author + event.text, "\0")
    yield* Tenant.transact(chat.Chat.emitTx(event, { tuid: ["sales"] }))
  }
  yield* runFor(chat.LatestByAuthor, "1 minute")
  const { lagMillis, lastError } = yield* Tenant.transact(Admin.projections.get("Chat", "latest-by-author"))
  assert.deepStrictEqual([lagMillis, lastError], [0, undefined])
})

const INHERITED_NAMES = ["constructor", "__proto__", "toString"]

const carts = await load(
  "Cart, Host, OldCart, OldHost",
  listing("docs/guides/migrations.md", "const V2", "const release1")
)

scenario("the migrated cart counts items that have the names of an object's inherited properties", function*() {
  const addAll = (cart: any) => Effect.forEach(INHERITED_NAMES, (item) => send(cart.call("Add", item)))
  yield* Effect.provide(Effect.flatMap(clientOf(carts.OldCart, ["ada"]), addAll), carts.OldHost)
  yield* Layer.build(carts.Host)
  const cart = yield* clientOf(carts.Cart, ["ada"])
  yield* addAll(cart)
  const { quantities } = (yield* send(cart.state)) as { quantities: Record<string, number> }
  assert.sameDeepMembers(Object.entries(quantities), INHERITED_NAMES.map((item): [string, number] => [item, 2]))
})

scenario("the cluster's tally counts publishers that have the names of an object's inherited properties", function*() {
  const tally = yield* Tally.start(tallyBehaviour, { tuid: ["tally"] })
  for (const publisher of INHERITED_NAMES) yield* tally.cast("Count", { publisher, number: 1 })
  yield* Effect.sleep("1 minute")
  const { faults, last } = (yield* tally.state)!
  assert.sameDeepMembers(Object.entries(last), INHERITED_NAMES.map((publisher) => [publisher, 1]))
  assert.deepStrictEqual(faults, [])
})

const TRANSACTIONS = "docs/guides/transactions.md"
const accounts = await load(
  "Account, importAccounts",
  listing(TRANSACTIONS, "class Account", "const transfer"),
  listing(TRANSACTIONS, "const importAccounts")
)

for (const [where, count] of [["within a batch", 2], ["in a later batch", 600]] as const) {
  scenario(`the import of accounts refuses a name that is repeated ${where}, and imports nothing`, function*() {
    const rows = Array.makeBy(count, (index) => ({ name: `user ${index % (count - 1)}`, amount: 5 }))
    assert.include<object>(yield* Effect.flip(send(accounts.importAccounts(rows))), {
      _tag: "RepeatedName",
      account: "user 0"
    })
    assert.isUndefined(yield* send((yield* clientOf(accounts.Account, ["user 0"])).state))
  })
}
