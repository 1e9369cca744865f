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
    >()
    expect(Bare).type.not.toBeAssignableTo<Effect.Effect<any, any, any>>()
  })

  it("a started definition is a service key with start and layer, and has no host", () => {
    const Started = define("Started", { ...base, hosted: false })
    expect(added(Started)).type.toBe<"start" | "layer" | keyof Context.Service<unknown, unknown>>()
    expect<Exclude<keyof typeof Bare, keyof typeof Started>>().type.toBe<"hosted" | "layerHost" | "layerInline">()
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
