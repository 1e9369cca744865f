/** Common mistakes in handlers, each with the explanation that the compiler must give. */
const PRELUDE = `
import { Context, Data, Effect, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
class OutOfStock extends Data.TaggedError("OutOfStock") {}
class Mailer extends Context.Service<Mailer, string>()("Mailer") {}
class Sms extends Context.Service<Sms, string>()("Sms") {}
class Other extends DgenServer.Service<Other>()("Other", { state: Schema.Int, messages: { Go: DgenServer.cast() } }) {}
declare const other: Other["Service"]
const state = Schema.Struct({ a: Schema.Int, b: Schema.Array(Schema.Struct({ c: Schema.String, d: Schema.Boolean })) })
const init = Effect.succeed({ a: 0, b: [] })
const { call, cast, lock, noReply, reply, update } = DgenServer
const success = Schema.Struct({ left: Schema.Int })
class Stock extends DgenServer.Service<Stock>()("Stock", { state, messages: { Take: call({ success }) } }) {}
class Silent extends DgenServer.Service<Silent>()("Silent", { state, messages: { Take: call() } }) {}
class Cast extends DgenServer.Service<Cast>()("Cast", { state, messages: { Take: cast() }, actions: { Mail: {} } }) {}
class Slow extends DgenServer.Service<Slow>()("Slow", { state, messages: { Take: call({ success, locks: true }) } }) {}
class Bank extends DgenServer.Service<Bank>()("Bank", { hosted: true, state, messages: { Take: call({ transactional: true }) } }) {}
`

/** The ways to write a handler with the given generator body. */
const forms = (body: string) => [
  `(_, state) => Effect.gen(function*() { ${body} })`,
  `Effect.fn("Take")(function*(_, state) { ${body} })`,
  `Effect.fnUntraced(function*(_, state) { ${body} })`
]

const handlers = (server: string, ...handlers: ReadonlyArray<string>) =>
  handlers.map((handler) => `${server}.behaviour({ init, handlers: { Take: ${handler} } })`)

const returning = (server: string, outcome: string) =>
  handlers(server, `(_, state) => ${outcome}`, ...forms(`return ${outcome}`))

const running = (...effects: ReadonlyArray<string>) =>
  effects.flatMap((effect) => handlers("Cast", ...forms(`yield* ${effect}; return noReply(state)`)))

const locked = (...results: ReadonlyArray<string>) =>
  results.map((result) => `Slow.layerLocked({ Take: (_, state) => ${result} })`)

const withInit = (
  init: string
) => [`Cast.behaviour({ init: ${init}, handlers: { Take: (_, state) => noReply(state) } })`]

/** The statements that have each explanation. */
export const MISTAKES: Record<string, ReadonlyArray<string>> = {
  "the handler of Take uses a client or Tenant.transact inside its transaction: use castTx, callTx or stateTx, or an action":
    running(
      `(yield* Other.client()).cast("Go")`,
      `other.cast("Go")`,
      `Effect.orDie((yield* Other).cast("Go"))`,
      `Effect.orDie(Tenant.transact(Effect.void))`
    ),
  [`the handler of Take requires a service", Mailer, "but it runs in a transaction`]: running(
    "Mailer",
    `Effect.andThen(Mailer, Other.castTx("Go"))`,
    `Effect.andThen(Mailer, other.cast("Go"))`
  ),
  [`the handler of Take requires a service", Scope, "but`]: running("Effect.scope"),
  [`the handler of Take requires a service", Mailer | Sms, "but`]: running("Effect.andThen(Mailer, Sms)"),
  [`init requires a service", Mailer, "but`]: withInit("Effect.andThen(Mailer, init)"),
  "the handler of Take is async": handlers("Cast", "async (_, state) => noReply(state)"),
  "the handler of Take can fail with OutOfStock: catch it, or declare it as the call's error": handlers(
    "Silent",
    "(_, state) => state.a ? Effect.fail(new OutOfStock()) : reply(undefined, state)",
    ...forms("if (state.a) return yield* new OutOfStock(); return reply(undefined, state)")
  ),
  "the handler of Take replies with a value of the wrong type: make it match the call's success schema": [
    ...returning("Stock", `reply("1", state)`),
    ...returning("Stock", `state.a ? reply({ left: 1 }, state) : reply(undefined, state)`),
    ...locked("reply(1, state)", "Effect.succeed(update(() => reply(1, state)))")
  ],
  "the handler of Take replies with a value whose property left is missing or of the wrong type": [
    ...returning("Stock", `reply({ left: "1" }, state)`),
    ...returning("Stock", "reply(state, { left: 1 })")
  ],
  "the handler of Take replies with a value, but its call has no success schema": returning(
    "Silent",
    "reply(1, state)"
  ),
  "the handler of Take returns a state whose property a is missing or of the wrong type": [
    ...returning("Cast", `noReply({ ...state, a: "1" })`),
    ...returning("Stock", "reply({ left: 1 }, { b: state.b })")
  ],
  "the handler of Take returns a state of the wrong type": returning("Cast", "noReply(state.a)"),
  "the handler of Take returns a state with the unknown property e": returning("Cast", "noReply({ ...state, e: 1 })"),
  "the handler of Take returns no outcome": ["state", "void state"].flatMap((result) => returning("Cast", result)),
  "the handler of Take returns reply, but only a call can reply": returning("Cast", "reply(1, state)"),
  "the handler of Take returns lock, but only a message that is defined with locks: true": returning(
    "Cast",
    "lock(state)"
  ),
  "the handler of Take returns lock, but a locked handler already holds the lock": locked("lock(state)"),
  "the handler of Take returns noReply, but the handler of a transactional call must return reply": returning(
    "Bank",
    "noReply(state)"
  ),
  "the handler of Take can fail with an error of a client or of the store: catch it": locked(
    `Effect.as(other.cast("Go"), noReply(state))`
  ),
  "the action Mail can fail with an error of a client or of the store: catch it, or define it with DgenServer.durable":
    [
      `Cast.layerActions({ Mail: () => other.cast("Go") })`,
      `Cast.layerActions({ Mail: Effect.fnUntraced(function*(_) { yield* other.cast("Go") }) })`
    ],
  "init uses a client": withInit("Effect.andThen(Other.client(), init)"),
  "init is not an Effect: use Effect.succeed(state)": [
    ...withInit("{ a: 0, b: [] }"),
    ...withInit("() => ({ a: 0, b: [] })")
  ],
  "init returns a state whose property b is missing": withInit("Effect.succeed({ a: 0 })")
}

/** A program with one statement on each of its first lines. */
export const MISTAKES_SOURCE = [...Object.values(MISTAKES).flat().map((code) => `void (() => ${code})`), PRELUDE].join(
  "\n"
)
