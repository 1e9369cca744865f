/** The application's code parses a redacted card number, and the exception quotes it. No log, span or tool may show it. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Exit, HashMap, Layer, Logger, Redacted, Schema, Stream, Tracer } from "effect"
import { Admin, DgenPersistence, DgenProxy, DgenProxyServer, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { PersistedQueue } from "effect/persistence"
import { RpcTest } from "effect/rpc"
import { TestClock } from "effect/testing"
import { Activity, DurableQueue, Workflow } from "effect/workflow"
import { inspect } from "node:util"
import { formatCause } from "../../src/internal/base/diagnostics/formatError.ts"
import { describeHiddenError, hideQuotedSecrets } from "../../src/internal/base/redaction/quotedSecrets.ts"

const SECRET = "4111-1111-1111-1112"

const Card = Schema.Struct({ card: Schema.RedactedFromValue(Schema.String) })

type Card = typeof Card.Type

const card: Card = { card: Redacted.make(SECRET) }

/** Throws "Cannot convert 4111-1111-1111-1112 to a BigInt". */
const parse = ({ card }: Card): any => String(BigInt(Redacted.value(card)))

const parsing = (value: Card) => Effect.sync(() => parse(value))

const QUOTATION_HIDDEN = /Cannot convert <redacted> to a BigInt/

const MESSAGE_HIDDEN = /SyntaxError at .*quotedSecrets\.test\.ts.*message is hidden/

/** `story` returns what the tools and the callers show. The problems of the tenant are added to that. */
const test = (place: string, expected: RegExp, story: () => Effect.gen.Return<unknown, unknown, any>) =>
  it.effect(`an exception of ${place} is reported without the secret that it quotes`, () => {
    const shown: Array<string> = []
    const logger = Logger.layer([Logger.map(Logger.formatSimple, (line) => shown.push(line))])
    const tracer = Tracer.make({
      span: (options) =>
        Object.assign(new Tracer.NativeSpan(options), {
          end: (_: bigint, exit: Exit.Exit<unknown, unknown>) => {
            if (Exit.isFailure(exit)) shown.push(Cause.pretty(exit.cause))
          }
        })
    })
    return Effect.gen(function*() {
      shown.push(inspect([yield* Effect.gen(story), yield* Admin.tenants.problems()], { depth: 20 }))
      assert.match(shown.join("\n"), expected)
      assert.deepStrictEqual(shown.filter((text) => text.includes(SECRET.slice(0, 9))), [])
    }).pipe(
      Effect.scoped,
      Effect.provide(Layer.provideMerge(DgenTest.layer(), logger)),
      Effect.withTracer(tracer)
    ) as Effect.Effect<void, unknown>
  })

const settle = TestClock.adjust("3 seconds")

const address = { tuid: ["ada"] }

const makeWallet = (options: object = {}) => {
  const Wallet: any = DgenServer.Service<unknown>()("Wallet", {
    hosted: true,
    state: Card,
    events: Card,
    messages: {
      Store: DgenServer.call(),
      Parse: DgenServer.call({ payload: Card }),
      Throw: DgenServer.call(),
      Lock: DgenServer.call({ locks: true }),
      Act: DgenServer.call({ payload: Schema.String })
    },
    actions: { Once: Card, Durable: DgenServer.durable({ payload: Card }) },
    ...options
  })
  const behaviour = Wallet.behaviour({
    init: Effect.succeed({ card: Redacted.make("0") }),
    handlers: {
      Store: () => Effect.as(Wallet.emitSelfTx(card), DgenServer.reply(undefined, card)),
      Parse: (payload: Card) => parse(payload),
      Throw: (_: void, { card }: Card) => Effect.die(`Cannot convert ${Redacted.value(card)} to a BigInt`),
      Lock: (_: void, state: Card) => DgenServer.lock(state),
      Act: (tag: string, state: Card) => DgenServer.reply(undefined, state, [Wallet.action(tag, card)])
    }
  })
  const host = Layer.provide(Wallet.layerHost(behaviour, { lockTimeout: "1 minute" }), [
    Wallet.layerActions({ Once: parsing, Durable: parsing }),
    Wallet.layerLocked({ Lock: (_: void, state: Card) => parse(state) })
  ])
  const call = (tag: string, ...payload: Array<unknown>) =>
    Effect.exit(Effect.flatMap(Wallet.client(address), (wallet: any) => wallet.call(tag, ...payload)))
  return { Wallet, host, call }
}

const storeCard = Effect.suspend(() => {
  const { call, host } = makeWallet()
  return Effect.provide(Effect.flatten(call("Store")), host)
})

for (
  const [place, ...message] of [
    ["a handler", "Parse", card],
    ["a handler that dies with a string", "Throw"],
    ["a locked handler", "Lock"],
    ["an action", "Act", "Once"],
    ["a durable action", "Act", "Durable"]
  ] as const
) {
  test(place, QUOTATION_HIDDEN, function*() {
    const { call, host } = makeWallet()
    yield* Effect.andThen(storeCard, Layer.build(host))
    const fiber = yield* Effect.forkChild(call(...message as [string]))
    yield* settle
    return [fiber.pollUnsafe(), yield* Tenant.transact(Admin.deadLetters.list("Wallet", address.tuid))]
  })
}

test("a dead-letter handler", /Unexpected card <redacted>/, function*() {
  const { Wallet, call, host } = makeWallet()
  const handler = Wallet.layerDeadLetter(({ payload }: any) =>
    Effect.die(new Error(`Unexpected card ${Redacted.value(payload.card)}`))
  )
  yield* Layer.build(Layer.provide(host, handler))
  yield* Effect.andThen(Effect.forkChild(call("Parse", card)), settle)
})

const migrated = DgenServer.versions(Card).to(Card, parse)

test("the migration of a state", MESSAGE_HIDDEN, function*() {
  yield* storeCard
  return yield* Effect.exit(Tenant.transact(makeWallet({ state: migrated }).Wallet.stateTx(address.tuid)))
})

test("the migration of an event", MESSAGE_HIDDEN, function*() {
  yield* storeCard
  const wallet: any = yield* makeWallet({ events: migrated }).Wallet.client(address)
  return yield* Effect.exit(Stream.runHead(wallet.events()))
})

test("an index function", MESSAGE_HIDDEN, function*() {
  yield* storeCard
  yield* Effect.andThen(Layer.build(makeWallet({ indexes: { last: DgenServer.index(parse) } }).host), settle)
  return yield* Tenant.transact(Admin.indexes.problems("Wallet", "last", 1))
})

test("a projection", QUOTATION_HIDDEN, function*() {
  yield* storeCard
  const projection = makeWallet().Wallet.layerProjection("cards", ([{ event }]: any) => parsing(event))
  yield* Effect.andThen(Layer.build(projection), settle)
})

test("a view of a proxy", QUOTATION_HIDDEN, function*() {
  const { Wallet } = makeWallet()
  const group: any = DgenProxy.toRpcGroup(Wallet, {
    messages: [],
    views: { last: Schema.String },
    tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
    authorization: "public"
  } as never)
  const handlers = yield* Layer.build(DgenProxyServer.layerRpcHandlers(Wallet, { views: { last: parse } } as never))
  const client: any = yield* Effect.provide(Effect.andThen(storeCard, RpcTest.makeClient(group)), handlers)
  return yield* Effect.exit(client["Wallet.last"]({ tuid: "ada" }))
})

test("the idempotencyKey of a proxy", QUOTATION_HIDDEN, function*() {
  const { Wallet } = makeWallet()
  const group: any = DgenProxy.toRpcGroup(Wallet, {
    messages: ["Parse"],
    idempotencyKey: ({ payload }: { readonly payload: Card }) => parse(payload),
    tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
    authorization: "public"
  } as never)
  const handlers = yield* Layer.build(DgenProxyServer.layerRpcHandlers(Wallet))
  const client: any = yield* Effect.provide(RpcTest.makeClient(group), handlers)
  return yield* Effect.exit(client["Wallet.Parse"]({ tuid: "ada", payload: card }))
})

const Charges = Jobs.make("charges", { data: Card, maxAttempts: 1 })

for (
  const [place, worker] of Object.entries({
    "a job": Charges.layerWorker(({ data }) => parsing(data)),
    "a batch of jobs": Charges.layerBatchWorker((jobs) => parsing(jobs.at(-1)!.data), { maxJobs: 2 })
  })
) {
  test(place, QUOTATION_HIDDEN, function*() {
    yield* Tenant.transact(Effect.all([Charges.add(1, { card: Redacted.make("0") }), Charges.add(2, card)]))
    yield* Effect.andThen(Layer.build(worker), settle)
    return yield* Tenant.transact(Effect.forEach([1, 2], (id) => Admin.jobs.get("charges", id)))
  })
}

const Pay = Workflow.make("Pay", { payload: Card.fields, idempotencyKey: () => "one" })

const otherCard: Card = { card: Redacted.make("0") }

for (
  const [place, payload, run] of [
    ["a workflow", card, parsing],
    ["an activity", card, (payload: Card) => Activity.make({ name: "parse", execute: parsing(payload) })],
    ["a finalizer", card, (payload: Card) => Workflow.addFinalizer(() => parsing(payload))],
    ["a forked branch", card, (payload: Card) => Effect.andThen(Effect.forkChild(parsing(payload)), Effect.sleep(100))],
    ["an activityTx", card, (payload: Card) => DgenWorkflow.activityTx({ name: "parse", execute: parsing(payload) })],
    ["an activity that has the result of another", otherCard, () =>
      Effect.flatMap(
        Activity.make({ name: "load", success: Card, execute: Effect.succeed(card) }),
        (loaded) => Activity.make({ name: "parse", execute: parsing(loaded) })
      )]
  ] as const
) {
  test(place, QUOTATION_HIDDEN, function*() {
    const engine = yield* Layer.build(Layer.provideMerge(Pay.toLayer(run), DgenWorkflow.layer()))
    const id = yield* Effect.provide(Pay.execute(payload, { discard: true }), engine)
    yield* settle
    return yield* Tenant.transact(Admin.workflows.get("Pay", id))
  })
}

const Queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)

test("the taker of a persisted queue", QUOTATION_HIDDEN, function*() {
  const make = PersistedQueue.make({ name: "cards", schema: Card, maxAttempts: 1 })
  const queue = yield* Effect.provide(make, yield* Layer.build(Queues))
  yield* Effect.andThen(queue.offer(card, { id: "a" }), Effect.exit(queue.take(parsing)))
  return yield* Tenant.transact(Admin.jobs.get(["PersistedQueue", "cards"], "a"))
})

test("the worker of a durable queue", QUOTATION_HIDDEN, function*() {
  const Cards = DurableQueue.make({ name: "cards", payload: Card.fields, idempotencyKey: () => "one" })
  const layers = Layer.merge(Pay.toLayer(() => DurableQueue.process(Cards, card)), DurableQueue.worker(Cards, parsing))
  const engine = yield* Layer.build(Layer.provideMerge(layers, [DgenWorkflow.layer(), Queues]))
  const id = yield* Effect.provide(Pay.execute(otherCard, { discard: true }), engine)
  yield* settle
  return yield* Tenant.transact(Admin.workflows.get("Pay", id))
})

test("the idempotencyKey of a workflow", MESSAGE_HIDDEN, function*() {
  const Keyed = Workflow.make("Keyed", { payload: Card.fields, idempotencyKey: parse })
  return yield* Effect.exit(Tenant.transact(DgenWorkflow.startTx(Keyed, card)))
})

it("a part of a secret, a short secret and one in a collection are hidden, also in fields and causes", () => {
  const received = {
    token: HashMap.make(["a", Redacted.make("sk_live_abcdefghijklmnop")]),
    more: new Map([["b", Redacted.make({ cvv: 737, flag: "1" })]]),
    pins: new Set([Redacted.make("9042")]),
    keys: Redacted.make(new Set(["whsec_0123456789"])),
    plain: "the customer"
  }
  const inner = Object.assign(new Error("the customer has 1 code 737, not 7370"), { code: 737 })
  inner.cause = new Error("the PIN 9042 does not open whsec_0123456789")
  const error = new Error(`"sk_live_ab"... is not valid JSON`, { cause: inner })
  const cause = hideQuotedSecrets(Cause.die(error), received, "all")
  const text = formatCause(cause)
  assert.include(text, `"<redacted>"... is not valid JSON`)
  assert.include(text, "the customer has 1 code <redacted>, not 7370")
  assert.include(text, "the PIN <redacted> does not open <redacted>")
  assert.notMatch(text, /sk_live|code:? 737\b/)
  assert.strictEqual(Cause.squash(cause), error)
})

it("a hidden exception shows no line of its message, even one that looks like a stack frame", () => {
  for (const thrown of [new Error(`bad\n    at ${SECRET}:1`), SECRET, { message: SECRET }]) {
    assert.notInclude(describeHiddenError(thrown), SECRET)
  }
})
