/** Tests definitions that declare a `tuid` schema. */
import { assert, describe } from "@effect/vitest"
import { DateTime, Effect, Exit, Fiber, Layer, Queue, Schema, Stream } from "effect"
import {
  Admin,
  DgenProxy,
  DgenProxyServer,
  DgenQueue,
  DgenServer,
  Jobs,
  Protocol,
  Tenant,
  type Tuple
} from "effect-dgen"
import { RpcTest } from "effect/rpc"
import type { TuidPrefix } from "../../../src/internal/server/definition/options/options.ts"
import { failWithDefect } from "../../support/defects.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { captureLogs, fastRestart, inTenant, makeTests, otherTenantLayer, until } from "../support.ts"

const { transact } = Tenant

const Customer = Schema.NonEmptyString.pipe(Schema.brand("Customer"))
const OrderId = Schema.Tuple([Customer, Schema.DateTimeUtcFromMillis, Schema.BigInt, Schema.FiniteFromString])
const ada = Customer.make("ada")
const day = DateTime.makeUnsafe(86_400_000)
const tuid: typeof OrderId.Type = [ada, day, 5n, 7]
const stored = ["ada", 86_400_000, 5, "7"]

const Task = Jobs.make("task", { data: Schema.Int })

const options = {
  hosted: true,
  state: Schema.Int,
  events: Schema.String,
  messages: {
    Add: DgenServer.call({ success: Schema.Int, transactional: true }),
    Act: DgenServer.cast(),
    Note: DgenServer.cast({ payload: Schema.String }),
    Defer: DgenServer.call({ success: Schema.Int }),
    Hold: DgenServer.call({ locks: true }),
    Crash: DgenServer.cast(),
    Acted: DgenServer.cast({ payload: DgenServer.ActionEnded() }),
    Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.Int) })
  },
  actions: { Plain: {}, Durable: DgenServer.durable({ onEnd: "Acted" }) },
  indexes: { all: DgenServer.index(() => [["all"]]) }
} as const

class Order extends DgenServer.Service<Order>()("Order", { ...options, tuid: OrderId }) {}

/** An earlier version of the application, which accepts any tuid. */
class Untyped extends DgenServer.Service<Untyped>()("Order", options) {}

/** Returns the code of either version, which records the tuid that each kind of handler receives. */
const makeOrders = (Definition = Order) => {
  const seen: Record<string, unknown> = {}
  const see = (place: string, context: { readonly tuid: unknown }) =>
    Effect.sync(() => void (seen[place] = context.tuid))
  const behaviour = Definition.behaviour({
    init: (context) => Effect.as(see("init", context), 0),
    handlers: {
      Add: (_, n, context) => Effect.as(see("Add", context), DgenServer.reply(n + 1, n + 1)),
      Act: (_, n) =>
        Effect.as(
          Effect.all([
            Definition.castSelfTx("Note", "castSelfTx"),
            Definition.castLaterSelfTx("Note", "castLaterSelfTx", { delay: 1 }),
            Definition.emitSelfTx("emitSelfTx")
          ]),
          DgenServer.noReply(n, [Definition.action("Plain", {}), Definition.action("Durable")])
        ),
      Note: (place, n, context) => Effect.as(see(place, context), DgenServer.noReply(n)),
      Defer: (_, n, { from }) => Effect.as(Definition.replyTo(from, Exit.succeed(-1)), DgenServer.noReply(n)),
      Hold: (_, n) => DgenServer.lock(n),
      Crash: () => Effect.die("crash"),
      Acted: (_, n, context) => Effect.as(see("onEnd", context), DgenServer.noReply(n)),
      Ended: (_, n, context) => Effect.as(see("continuation", context), DgenServer.noReply(n))
    }
  })
  const actions = Definition.layerActions({
    Plain: (_, context) => see("action", context),
    Durable: (_, context) => see("durable", context)
  })
  const host = Definition.layerHost(behaviour, { ...fastRestart, deadLetterThreshold: 1, lockTimeout: "1 minute" })
    .pipe(
      Layer.provide([
        actions,
        Definition.layerLocked({
          Hold: (_, n, context) => Effect.as(see("locked", context), DgenServer.reply(undefined, n))
        }),
        Definition.layerDeadLetter((deadLetter) => see("deadLetter", deadLetter))
      ])
    )
  return { seen, behaviour, host: Layer.build(host) }
}

const addUntyped = (tuid: Tuple.Tuple) =>
  transact(makeOrders(Untyped as never).behaviour.callTx("Add", { tuid } as never))

const WRONG = [["ada"], [42, day, 5n, 7], ["", day, 5n, 7], [ada, day, 5n, 7, 8], [ada, day, 5, 7], stored, "ada", []]

storeSuite((name, backend) => {
  const test = makeTests(backend, "typed tuids")
  const gen = (title: string, body: () => Effect.fn.Return<void, unknown, any>) => test(title, Effect.gen(body) as any)

  describe(`${name}: typed tuids`, () => {
    gen("every kind of handler receives the decoded tuid, however its message was sent", function*() {
      const { host, seen } = makeOrders()
      const context = yield* host
      const order = yield* Order.client({ tuid })
      assert.deepStrictEqual([yield* order.call("Add"), yield* order.call("Defer")], [1, -1])
      yield* order.call("Hold")
      yield* order.castAll([["Act"], ["Crash"]])
      yield* order.castLater("Note", "castLater", { delay: 1 })
      const hosted = yield* Effect.provide(Order.hosted({ tuid }), context)
      yield* hosted.priorityCast("Note", "priorityCast")
      yield* transact(Effect.all([
        Order.castTx("Note", "castTx", { tuid }),
        Order.castAllTx([["Note", "castAllTx"]], { tuid }),
        Order.castLaterTx("Note", "castLaterTx", { tuid, delay: 1 }),
        Task.add("task", 1, { onEnd: Order.continuation("Ended", { tuid }) })
      ]))
      yield* Layer.build(Task.layerWorker(() => Effect.void))
      const places = "init Add locked action durable onEnd deadLetter continuation priorityCast castTx castAllTx " +
        "castLater castLaterTx castSelfTx castLaterSelfTx"
      yield* until(
        Effect.sync(() => places.split(" ").filter((place) => !(place in seen))),
        (rest) => rest.length === 0
      )
      for (const [place, value] of Object.entries(seen)) assert.deepStrictEqual(value, tuid, place)
      assert.deepStrictEqual(hosted.tuid, tuid)
      assert.lengthOf((yield* transact(DgenQueue.peekDeadLetters(Order.queue({ tuid })))).items, 1)
      assert.deepStrictEqual((yield* transact(Untyped.list())).items, [stored])
    })

    gen("list, find and purge take typed prefixes and return decoded tuids", function*() {
      const { behaviour, host } = makeOrders()
      yield* host
      const tuids: Array<typeof tuid> = [
        tuid,
        [ada, DateTime.add(day, { days: 1 }), 2n ** 70n, 1],
        [Customer.make("bob"), day, 0n, 1]
      ]
      yield* transact(Effect.forEach(tuids, (tuid) => behaviour.callTx("Add", { tuid })))
      const list = (prefix: TuidPrefix<typeof tuid>) => Stream.runCollect(Order.listAll({ prefix, limit: 1 }))
      assert.deepStrictEqual(
        [yield* list([ada]), yield* list([ada, day]), yield* list(tuid)],
        [tuids.slice(0, 2), [tuid], [tuid]]
      )
      assert.deepStrictEqual((yield* transact(Order.find("all"))).items.map((entry) => entry.tuid), tuids)
      for (const prefix of [[42], [ada, 86_400_000], [...tuid, 8], [], "ada"] as Array<never>) {
        assert.deepInclude(yield* Effect.flip(Order.purge({ prefix })), { _tag: "InvalidOption", option: "prefix" })
        assert.deepInclude(yield* Effect.flip(failWithDefect(transact(Order.list({ prefix })))), { option: "prefix" })
      }
      assert.strictEqual(yield* Order.purge({ prefix: [ada, day] }), 1)
      assert.deepStrictEqual((yield* transact(Order.list())).items, tuids.slice(1))
    })

    gen("events, subscriptions and projections use the typed tuid", function*() {
      const received = yield* Queue.unbounded<unknown>()
      yield* Layer.build(
        Order.layerProjection("p", (batch) => Queue.offerAll(received, batch.map((item) => item.tuid)), {
          onDelete: (deletion) => Queue.offer(received, deletion.tuid)
        })
      )
      const order = yield* Order.client({ tuid })
      const changed = yield* Effect.forkChild(Stream.runHead(Stream.filter(order.changes, (state) => state === 1)))
      yield* transact(Effect.all([makeOrders().behaviour.callTx("Add", { tuid }), Order.emitTx("a", { tuid })]))
      yield* Fiber.join(changed)
      assert.deepStrictEqual(yield* Queue.take(received), tuid)
      const { items } = yield* transact(Order.readEvents({ tuid }))
      assert.deepStrictEqual([items.length, yield* Stream.runCollect(order.events({ follow: false }))], [1, items])
      yield* order.kill
      assert.deepStrictEqual(yield* Queue.take(received), tuid)
    })

    gen("a tuid that does not match the schema is an InvalidTuid everywhere, and writes nothing", function*() {
      const { behaviour, host } = makeOrders()
      const context = yield* host
      for (const tuid of WRONG as Array<never>) {
        const inTransaction: Array<Effect.Effect<unknown, unknown, any>> = [
          behaviour.callTx("Add", { tuid }),
          Order.castTx("Act", { tuid }),
          Order.castAllTx([["Act"]], { tuid }),
          Order.castLaterTx("Act", { tuid, delay: 1 }),
          Order.cancelTimerTx("id", { tuid }),
          Order.emitTx("a", { tuid }),
          Order.readEvents({ tuid }),
          Order.endSubscriptionsTx({ tuid }),
          Order.stateTx(tuid),
          Order.statesTx([tuid]),
          Task.add("task", 1, { onEnd: Order.continuation("Ended", { tuid }) })
        ]
        const effects = [Order.client({ tuid }), Effect.provide(Order.hosted({ tuid }), context)]
        for (const effect of [...effects, ...inTransaction.map((body) => failWithDefect(transact(body)))]) {
          assert.instanceOf(yield* Effect.flip(effect as Effect.Effect<unknown, unknown>), DgenServer.InvalidTuid)
        }
      }
      const { message } = yield* Effect.flip(Order.client({ tuid: WRONG[1] as never }))
      assert.include(message, "Order: invalid tuid: at index 0: Expected string")
      assert.isEmpty((yield* transact(Untyped.list())).items)
    })

    gen("a stored tuid that does not decode waits for another version, and can be killed", function*() {
      const logs = captureLogs()
      // The schema decodes "07" to a tuid that would address the server "7".
      const [old, alias] = [[42], ["ada", 86_400_000, 5, "07"]]
      for (const tuid of [old, alias, stored]) yield* addUntyped(tuid)
      for (const tuid of [old, alias]) yield* transact(Untyped.castTx("Note", "waited", { tuid }))
      const { host, seen } = makeOrders()
      yield* Effect.provide(host, logs.layer)
      assert.strictEqual(yield* (yield* Order.client({ tuid })).call("Add"), 2)
      const errors = () => [old, alias].map((tuid) => logs.count(`the tuid ${JSON.stringify(tuid)} does not match`))
      yield* until(Effect.sync(errors), (counts) => !counts.includes(0))
      assert.deepStrictEqual(Object.keys(seen), ["Add"])
      const listed = yield* Effect.provide(transact(Order.list({ states: true })), logs.layer)
      assert.deepStrictEqual(listed.items, [{ tuid, state: 2 }])
      assert.isAbove(logs.count("list left out 2 of its servers"), 0)

      yield* Admin.servers.kill("Order", alias)
      const earlier = makeOrders(Untyped as never)
      yield* inTenant(yield* otherTenantLayer)(earlier.host)
      assert.deepStrictEqual(yield* until(Effect.sync(() => earlier.seen.waited), Array.isArray), old)
      assert.deepStrictEqual((yield* transact(Untyped.list())).items, [stored, old])
    })

    gen("a durable action whose tuid does not decode waits for another version", function*() {
      const logs = captureLogs()
      const request = Untyped.behaviour({
        init: Effect.succeed(0),
        handlers: {
          ...Object.fromEntries(Object.keys(options.messages).map((tag) => [tag, () => Effect.die(tag)])),
          Add: () => DgenServer.reply(1, 1, [Untyped.action("Durable")])
        } as never
      })
      yield* transact(request.callTx("Add", { tuid: [42] }))
      const [typed, earlier] = [makeOrders(), makeOrders(Untyped as never)]
      yield* Effect.provide(typed.host, logs.layer)
      yield* until(Effect.sync(() => logs.count("the tuid [42] does not match the tuid schema")), (count) => count > 0)
      yield* inTenant(yield* otherTenantLayer)(earlier.host)
      assert.deepStrictEqual(yield* until(Effect.sync(() => earlier.seen.durable), Array.isArray), [42])
      assert.isEmpty(typed.seen)
    })

    gen("the proxy encodes the result of toTuid for calls, views and subscriptions", function*() {
      const group = DgenProxy.toRpcGroup(Order, {
        messages: ["Add"],
        views: { total: Schema.Int },
        tuid: { schema: Schema.String, toTuid: (customer) => [customer as typeof ada, day, 5n, 7] },
        authorization: "public"
      })
      const handlers = yield* Layer.build(DgenProxyServer.layerRpcHandlers(Order, { views: { total: (n) => n } }))
      const client = yield* Effect.provide(RpcTest.makeClient(group), handlers)
      yield* makeOrders().host
      yield* client["Order.Add"]({ tuid: "ada" })
      const changes = yield* Stream.runCollect(Stream.take(client["Order.totalChanges"]({ tuid: "ada" }), 1))
      assert.deepStrictEqual([yield* client["Order.total"]({ tuid: "ada" }), changes], [1, [1]])
      assert.deepStrictEqual((yield* transact(Untyped.list())).items, [stored])
      assert.instanceOf(yield* Effect.flip(client["Order.Add"]({ tuid: "" })), DgenServer.InvalidTuid)
    })

    gen("a projection stops at a tuid that does not decode, and reports it", function*() {
      const logs = captureLogs()
      let batches = 0
      yield* transact(Untyped.emitTx("a", { tuid: [42] }))
      yield* Effect.provide(Layer.build(Order.layerProjection("p", () => Effect.sync(() => batches++))), logs.layer)
      yield* until(Effect.sync(() => logs.count("the tuid [42] does not match the tuid schema")), (count) => count > 0)
      assert.strictEqual(batches, 0)
    })

    gen("a started server takes its schema from its protocol, and init can choose a typed tuid", function*() {
      const protocol = Protocol.make("Cart", {
        tuid: Schema.Tuple([Schema.FiniteFromString]),
        messages: { Add: Protocol.cast() }
      })
      class Cart extends DgenServer.Service<Cart>()(protocol, { state: Schema.Int }) {}
      const behaviour = Cart.behaviour({
        init: ({ tuid: [n] }) => Effect.succeed(DgenServer.at([n + 1], 0)),
        handlers: { Add: (_, sum, { tuid: [n] }) => DgenServer.noReply(sum + n) }
      })
      const cart = yield* Cart.start(behaviour, { tuid: [1] })
      yield* transact(Cart.castTx("Add", { tuid: [2] }))
      assert.deepStrictEqual([cart.tuid, yield* until(cart.state, (sum) => sum !== 0)], [[2], 2])
      assert.instanceOf(yield* Effect.flip(Cart.start(behaviour, { tuid: ["1"] as never })), DgenServer.InvalidTuid)
      assert.instanceOf(yield* Effect.flip(Cart.client(undefined as never)), DgenServer.InvalidTuid)
      const repeated = () => DgenServer.Service()(protocol, { state: Schema.Int, tuid: OrderId })
      assert.throws(repeated, TypeError, "the protocol already defines the tuid")
    })

    gen("a definition rejects a tuid schema that cannot describe keys", function*() {
      const define = (tuid: unknown) =>
        DgenServer.Service()("Bad", { state: Schema.Int, messages: {}, tuid: tuid as never })
      for (const schema of [Schema.String, Schema.Tuple([]), Schema.Array(Schema.String), [Schema.String], null]) {
        assert.throws(() => define(schema), TypeError, "Bad: tuid must be a Schema.Tuple")
      }
      for (const element of [Schema.Struct({ a: Schema.Int }), Schema.UndefinedOr(Schema.Int), Schema.Date]) {
        assert.throws(() => define(Schema.Tuple([element])), TypeError, "must encode each element as a string")
      }
      assert.throws(() => define(Schema.Tuple([Schema.RedactedFromValue(Schema.String)])), TypeError, "redacted")
      const elements = [Schema.Uint8Array, Schema.NullOr(Schema.BigInt), Schema.Array(Schema.BigInt)]
      const Mixed = define(Schema.TupleWithRest(Schema.Tuple(elements), [Schema.Boolean]))
      yield* Mixed.client({ tuid: [Uint8Array.of(1), 1n, [2n], true, false] })
    })
  })
})
