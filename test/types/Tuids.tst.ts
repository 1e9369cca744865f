/** Type tests for typed tuids, and for the reads of many states. */
import { type DateTime, Effect, Schema, type Stream } from "effect"
import {
  DgenProxy,
  DgenProxyServer,
  DgenServer,
  Jobs,
  Protocol,
  type StateCodec,
  type Transaction,
  type Tuple
} from "effect-dgen"
import { describe, expect, test } from "tstyche"
import type { TuidPrefix } from "../../src/internal/server/definition/options/options.ts"

const Customer = Schema.String.pipe(Schema.brand("Customer"))
const OrderId = Schema.Tuple([Customer, Schema.DateTimeUtcFromMillis])
type Id = typeof OrderId.Type

declare const ada: typeof Customer.Type
declare const day: DateTime.Utc
const tuid: Id = [ada, day]

const messages = {
  Add: DgenServer.call({ transactional: true }),
  Hold: DgenServer.cast({ locks: true }),
  Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.Int) })
}

class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  tuid: OrderId,
  state: Schema.Int,
  messages,
  events: Schema.String,
  actions: { Plain: {}, Durable: DgenServer.durable() },
  indexes: { total: DgenServer.index((total) => [[total]]) }
}) {}

class Plain extends DgenServer.Service<Plain>()("Plain", { state: Schema.Int, messages }) {}

declare const order: DgenServer.Behaviour<Order>

type Item<E extends Effect.Effect<DgenServer.Page<unknown>, unknown, unknown>> = Effect.Success<E>["items"][number]

describe("the tuid option", () => {
  test("a definition has the type of its tuid schema, or any tuple", () => {
    expect<DgenServer.Tuid<typeof Order>>().type.toBe<Id>()
    expect<DgenServer.Tuid<typeof Plain>>().type.toBe<Tuple.Tuple>()
  })

  test("the encoded elements of a tuid schema must be tuple elements", () => {
    const define = DgenServer.Service<unknown>()
    const state = Schema.Int
    expect(define).type.toBeCallableWith("A", { state, messages, tuid: Schema.Tuple([Schema.DateFromMillis]) })
    expect(define).type.not.toBeCallableWith("A", { state, messages, tuid: Schema.Tuple([Schema.Date]) })
    expect(define).type.not.toBeCallableWith("A", { state, messages, tuid: Schema.String })
  })

  test("every address takes the declared type and no other", () => {
    expect(Order.client).type.toBeCallableWith({ tuid: [ada, day] })
    expect(Order.client).type.not.toBeCallableWith({ tuid: ["ada", day] })
    expect(Order.client).type.not.toBeCallableWith({ tuid: [ada] })
    const wrong = { tuid: [42] } as const
    expect(Order.hosted).type.not.toBeCallableWith(wrong)
    expect(Order.queue).type.not.toBeCallableWith(wrong)
    expect(Order.readEvents).type.not.toBeCallableWith(wrong)
    expect(Order.endSubscriptionsTx).type.not.toBeCallableWith(wrong)
    expect(Order.emitTx).type.not.toBeCallableWith("a", wrong)
    expect(Order.castTx).type.not.toBeCallableWith("Hold", wrong)
    expect(Order.castAllTx).type.not.toBeCallableWith([], wrong)
    expect(Order.castLaterTx).type.not.toBeCallableWith("Hold", { ...wrong, delay: 1 })
    expect(Order.cancelTimerTx).type.not.toBeCallableWith("id", wrong)
    expect(Order.continuation).type.not.toBeCallableWith("Ended", wrong)
    expect(order.callTx).type.not.toBeCallableWith("Add", wrong)
    expect(order.callTx).type.toBeCallableWith("Add", { tuid })
  })

  test("every kind of handler receives the declared type", () => {
    const see = (id: Id) => Effect.asVoid(Effect.succeed(id))
    Order.behaviour({
      init: ({ tuid }) => Effect.as(see(tuid), 0),
      handlers: {
        Add: Effect.fnUntraced(function*(_, n, { tuid }) {
          expect(tuid).type.toBe<Id>()
          yield* see(tuid)
          return DgenServer.reply(undefined, n)
        }),
        Hold: (_, n) => DgenServer.lock(n),
        Ended: (_, n, { tuid }) => Effect.as(see(tuid), DgenServer.noReply(n))
      }
    })
    Order.layerActions({ Plain: (_, { tuid }) => see(tuid), Durable: (_, { tuid }) => see(tuid) })
    Order.layerLocked({ Hold: (_, n, { tuid }) => Effect.as(see(tuid), DgenServer.noReply(n)) })
    Order.layerDeadLetter(({ tuid }) => see(tuid))
    Order.layerProjectionTx("p", (batch) => see(batch[0]!.tuid), { onDelete: ({ tuid }) => see(tuid) })
    Effect.flatMap(Order.hosted({ tuid }), ({ tuid }) => see(tuid))
  })

  test("list and purge take the first elements of a tuid", () => {
    expect(Order.list).type.toBeCallableWith({ prefix: [ada] })
    expect(Order.purge).type.toBeCallableWith({ prefix: [ada, day] })
    expect(Order.list).type.not.toBeCallableWith({ prefix: [day] })
    expect(Order.listAll).type.not.toBeCallableWith({ prefix: [ada, day, 1] })
    expect(Order.purge).type.not.toBeCallableWith({ prefix: [] })
    expect<readonly [1, 2, 2]>().type.toBeAssignableTo<TuidPrefix<readonly [1, ...Array<2>]>>()
  })

  test("a definition whose schema rejects [name] has no default tuid", () => {
    class Cart extends DgenServer.Service<Cart>()("Cart", { tuid: OrderId, state: Schema.Int, messages: {} }) {}
    expect(Cart.client).type.not.toBeCallableWith()
    expect(Cart).type.not.toHaveProperty("layer")
    const cart = Cart.behaviour({ init: Effect.succeed(DgenServer.at([ada, day], 0)), handlers: {} })
    expect(Cart.behaviour).type.not.toBeCallableWith({ init: Effect.succeed(DgenServer.at([42], 0)), handlers: {} })
    expect(Cart.start).type.not.toBeCallableWith(cart, { tuid: [42] })
    const started = Cart.start(cart, { tuid })
    expect<Effect.Success<typeof started>["tuid"]>().type.toBe<Id>()
  })

  test("a protocol gives its tuid type to the definition and to the proxy", () => {
    const protocol = Protocol.make("Shared", { tuid: OrderId, messages })
    class Shared extends DgenServer.Service<Shared>()(protocol, { hosted: true, state: Schema.Int }) {}
    expect<DgenServer.Tuid<typeof Shared>>().type.toBe<Id>()
    const options = { messages: ["Add"], authorization: "public" } as const
    DgenProxy.toRpcGroup(protocol, { ...options, tuid: { schema: Customer, toTuid: (id) => [id, day] } })
    DgenProxy.toHttpApiGroup("orders", Order, {
      ...options,
      tuid: { schema: Customer, toTuid: (id) => Effect.succeed([id, day]) }
    })
    const tagged = Protocol.make("Tagged", { tuid: Schema.Tuple([Schema.Literal("cart"), Schema.Int]), messages })
    DgenProxy.toRpcGroup(tagged, { ...options, tuid: { schema: Schema.Int, toTuid: (id) => ["cart", id] } })
    DgenProxyServer.layerRpcHandlers(Shared)
    const wrong = { ...options, tuid: { schema: Schema.Int, toTuid: (id: number) => [id] as const } }
    const unbranded = { ...options, tuid: { schema: Schema.String, toTuid: (id: string) => [id, day] as const } }
    expect(DgenProxy.toRpcGroup).type.not.toBeCallableWith(protocol, unbranded)
    expect(DgenProxy.toRpcGroup).type.not.toBeCallableWith(protocol, wrong)
    expect(DgenProxy.toHttpApiGroup).type.not.toBeCallableWith("orders", Order, wrong)
  })
})

describe("reading states", () => {
  type Read<A> = Effect.Effect<A, StateCodec.StateError, Transaction.Transaction>

  test("stateTx and statesTx take tuids and return states that may be absent", () => {
    expect(Order.stateTx(tuid)).type.toBe<Read<number | undefined>>()
    expect(Order.statesTx([tuid])).type.toBe<Read<ReadonlyArray<number | undefined>>>()
    expect(Order.stateTx).type.not.toBeCallableWith([42])
    expect(Order.statesTx).type.not.toBeCallableWith(tuid)
  })

  test("the items of list and find have states only with states: true", () => {
    type Listed =
      | { readonly tuid: Id; readonly state: number; readonly error?: undefined }
      | { readonly tuid: Id; readonly state: undefined; readonly error: StateCodec.StateError }
    expect(Order.list()).type.toBe<Effect.Effect<DgenServer.Page<Id>, never, Transaction.Transaction>>()
    expect(Order.list({ states: true })).type.toBe<
      Effect.Effect<DgenServer.Page<Listed>, never, Transaction.Transaction>
    >()
    const [plain, found] = [Order.find("total"), Order.find("total", { states: true })]
    expect<Item<typeof plain>>().type.toBe<DgenServer.IndexEntry<Id>>()
    expect<Item<typeof found>>().type.toBe<Listed & { readonly key: Tuple.Tuple }>()
    const all = Order.findAll("total", { states: true })
    expect<Stream.Success<typeof all>>().type.toBe<Item<typeof found>>()
  })
})
