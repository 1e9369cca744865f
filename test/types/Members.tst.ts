import { type Context, type Effect, Schema } from "effect"
import { DgenServer, Jobs } from "effect-dgen"
import { describe, expect, it } from "tstyche"

const base = { hosted: true, state: Schema.Int, messages: {} } as const
const define = DgenServer.Service<unknown>()
const Bare = define("Bare", base)

/** The members that a definition has in addition to those of one that declares nothing. */
declare const added: <D>(definition: D) => Exclude<keyof D, keyof typeof Bare>

describe("the members of a definition", () => {
  it("a hosted definition has neither start nor layer, and is not a service key", () => {
    expect<Exclude<keyof typeof Bare, `~${string}`>>().type.toBe<
      | "behaviour"
      | "client"
      | "hosted"
      | "layerHost"
      | "layerInline"
      | "layerDeadLetter"
      | "list"
      | "listAll"
      | "stateTx"
      | "statesTx"
      | "purge"
      | "queue"
      | "endSubscriptionsTx"
      | "endSubscriptionsSelfTx"
      | "callTx"
      | "call"
      | "cast"
    >()
    expect(Bare).type.not.toBeAssignableTo<Effect.Effect<any, any, any>>()
  })

  it("a started definition is a service key with start and layer, and has no host", () => {
    const Started = define("Started", { ...base, hosted: false })
    expect(added(Started)).type.toBe<"start" | "layer" | keyof Context.Service<unknown, unknown>>()
    // @ts-expect-error hosted needs a definition with hosted: true
    Started.hosted({ tuid: ["a"] })
  })

  it("a method of the behaviour or of a client, if called on the class, names the object that has it", () => {
    const messages = { Add: DgenServer.call({ payload: Schema.Int, transactional: true }), Reset: DgenServer.cast() }
    class Tally extends DgenServer.Service<Tally>()("Tally", { ...base, messages }) {}
    class Started extends DgenServer.Service<Started>()("Started", { state: Schema.Int, messages }) {}
    // @ts-expect-error callTx is a method of the behaviour, not of the class
    Tally.callTx("Add", 1, { tuid: ["a"] })
    // @ts-expect-error callTx is a method of the behaviour, not of the class
    Started.callTx("Add", 1)
    // @ts-expect-error call is a method of a client, not of the class
    Tally.call("Add", 1)
    // @ts-expect-error cast is a method of a client, not of the class
    Started.cast("Reset")
  })

  it("indexes need hosted: true", () => {
    const state = Schema.Int
    // @ts-expect-error indexes need a definition with hosted: true
    define("A", { state, messages: {}, indexes: { byValue: DgenServer.index((n) => [[n]]) } })
    // @ts-expect-error indexes need a definition with hosted: true
    define(Bare, { state, indexes: { byValue: DgenServer.index((n: number) => [[n]]) } })
  })

  it("definitions and sends refuse a misspelt option", () => {
    const messages = { Ask: DgenServer.call(), Tell: DgenServer.cast({ payload: Schema.Int }) }
    const Till = define("Till", { ...base, messages })
    const client = {} as Effect.Success<ReturnType<typeof Till.client>>
    // @ts-expect-error maxQueuelength
    define("A", { ...base, maxQueuelength: 1 })
    expect(define).type.not.toBeCallableWith(Bare, { state: Schema.Int, hostd: true })
    // @ts-expect-error sucess
    DgenServer.call({ payload: Schema.Int, sucess: Schema.Int })
    // @ts-expect-error idempotencykey
    client.call("Ask", { timeout: 1, idempotencykey: "a" })
    // @ts-expect-error idempotencykey
    client.cast("Tell", 1, { timeToLive: 1, idempotencykey: "a" })
    // @ts-expect-error idempotencykey
    client.castAll([["Tell", 1, { timeToLive: 1, idempotencykey: "a" }]])
    // @ts-expect-error idempotencykey
    client.castLater("Tell", 1, { delay: 1, idempotencykey: "a" })
    // @ts-expect-error idempotencykey
    Till.castTx("Tell", 1, { tuid: ["a"], idempotencykey: "a" })
  })

  it("each kind of message adds its methods", () => {
    type Casts =
      | "castTx"
      | "castAllTx"
      | "castSelfTx"
      | "castLaterTx"
      | "castLaterSelfTx"
      | "cancelTimerTx"
      | "cancelTimerSelfTx"
    const [Call, Cast] = [DgenServer.call(), DgenServer.cast()]
    const Locking = DgenServer.info({ locks: true })
    const Ended = DgenServer.cast({ payload: Jobs.Ended(Schema.Int) })
    expect(added(define("A", { ...base, messages: { Call } }))).type.toBe<"replyTo">()
    expect(added(define("A", { ...base, messages: { Cast } }))).type.toBe<Casts>()
    expect(added(define("A", { ...base, messages: { Locking } }))).type.toBe<"layerLocked">()
    expect(added(define("A", { ...base, messages: { Ended } }))).type.toBe<Casts | "continuation">()
  })

  it("actions, events and indexes add their methods", () => {
    const [Send, byValue] = [DgenServer.durable(), DgenServer.index((n: number) => [[n]])]
    expect(added(define("A", { ...base, actions: { Log: {} } }))).type.toBe<"action" | "layerActions">()
    expect(added(define("A", { ...base, actions: { Send } }))).type.toBe<"action" | "layerActions" | "layerDurable">()
    expect(added(define("A", { ...base, indexes: { byValue } }))).type.toBe<"find" | "findAll">()
    expect(added(define("A", { ...base, events: Schema.Int }))).type.toBe<
      "emitTx" | "emitSelfTx" | "readEvents" | "layerProjection" | "layerProjectionTx" | "layerProjectionSql"
    >()
  })

  it("a function that is generic in a schema can use the methods that depend on it", () => {
    const makeReader = <S extends Schema.Codec<any, any>>(events: S) => {
      class Log extends DgenServer.Service<Log>()("Log", { ...base, events }) {}
      return Log.readEvents
    }
    expect(makeReader(Schema.Int)).type.toBeCallableWith({ tuid: ["a"] })
  })
})
