/**
 * Checks that the state cache affects only performance. Random sequences of messages run with and without
 * the cache. They use every way of sending, mixed with crashes, locks, restarts and writes by another process. Handlers
 * must see the same states, senders must get the same results, and the store must contain the same rows.
 */
import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, DateTime, Effect, Exit, Layer, Logger, Option, Schema, SchemaGetter, Scope } from "effect"
import { DgenServer, MemoryBackend, StateCodec, Tenant } from "effect-dgen"
import { inspect } from "node:util"
import { byTier } from "../../../support/tier.ts"
import { fastRestart, inTenant, otherTenantLayer, rowsUnder, serverKeys, until } from "../../support.ts"

const Item = Schema.Struct({ id: Schema.String, n: Schema.Int })

class Point extends Schema.Class<Point>("Point")({ x: Schema.Int, tags: Schema.Array(Item) }) {}

/**
 * A lossy schema: the decoded value differs from the written one. It exposes a cache that stores the handler's own
 * value.
 */
const Even = Schema.Int.pipe(
  Schema.decodeTo(Schema.Int, {
    decode: SchemaGetter.passthrough(),
    encode: SchemaGetter.transform((n) => n - n % 2)
  })
)

const State = Schema.Struct({
  count: Schema.Int,
  even: Even,
  name: Schema.optionalKey(Schema.String),
  list: Schema.Array(Item),
  record: Schema.Record(Schema.String, Schema.Array(Item)),
  point: Point,
  whole: StateCodec.term(Schema.Struct({ n: Even })),
  extra: Schema.Struct({
    at: Schema.DateTimeUtc,
    big: Schema.BigInt,
    bytes: Schema.Uint8Array,
    map: Schema.ReadonlyMap(Schema.String, Even),
    maybe: Schema.Option(Schema.Int)
  })
})
type State = typeof State.Type

const initialState: State = {
  count: 0,
  even: 0,
  list: [],
  record: {},
  point: new Point({ x: 0, tags: [] }),
  whole: { n: 0 },
  extra: {
    at: DateTime.makeUnsafe(0),
    big: 0n,
    bytes: new Uint8Array(0),
    map: new Map(),
    maybe: Option.none()
  }
}

const pickName = (n: number) => ["b", "a", "10", "9", ""][n % 5]!

const changeList = (list: State["list"], n: number): State["list"] => {
  const id = pickName(n)
  const at = list.findIndex((item) => item.id === id)
  if (at === -1) return list.toSpliced(n % (list.length + 1), 0, { id, n })
  return n % 3 === 0 ? list.toSpliced(at, 1) : n % 3 === 1 ? list.with(at, { id, n }) : list.toReversed()
}

const change = (state: State, field: number, n: number): State => {
  switch (field % 10) {
    case 0:
      return { ...state, count: state.count + 1 }
    case 1:
      return { ...state, even: n }
    case 2: {
      const { name: _, ...others } = state
      return n % 2 === 0 ? others : { ...others, name: pickName(n) }
    }
    case 3:
    case 4:
      return { ...state, list: changeList(state.list, n) }
    case 5: {
      const { [pickName(n)]: old = [], ...others } = state.record
      return { ...state, record: n % 4 === 0 ? others : { [pickName(n)]: changeList(old, n + 1), ...others } }
    }
    case 6:
      return { ...state, point: new Point({ x: n, tags: changeList(state.point.tags, n) }) }
    case 7:
      return { ...state, whole: { n } }
    case 8:
      return state
    default:
      return {
        ...state,
        extra: {
          at: DateTime.makeUnsafe(n * 1_000),
          big: BigInt(n) ** 9n,
          bytes: Uint8Array.of(n, n),
          map: new Map([[pickName(n), n], ["k", 1]]),
          maybe: n % 2 === 0 ? Option.none() : Option.some(n)
        }
      }
  }
}

class Rejected extends Schema.TaggedError<Rejected>()("Rejected", {}) {}

const payload = {
  field: Schema.Int,
  n: Schema.Int,
  outcome: Schema.Literals(["success", "rejected", "crash", "invalidState"])
}
type Payload = {
  readonly field: number
  readonly n: number
  readonly outcome: "success" | "rejected" | "crash" | "invalidState"
}

class Subject extends DgenServer.Service<Subject>()("Subject", {
  state: State,
  messages: {
    Ask: DgenServer.call({ payload, success: Schema.Int, error: Rejected }),
    Put: DgenServer.cast({ payload }),
    Info: DgenServer.info({ payload }),
    Lock: DgenServer.call({ payload, success: Schema.Int, error: Rejected, locks: true })
  },
  actions: { Notify: Schema.Int }
}) {}

/** Formats a state completely, including its key order and classes. */
const formatState = (state: unknown): string => inspect(state, { depth: Infinity, breakLength: Infinity })

/** Returns a function that starts a server whose handlers and actions record the states they see. */
const makeStarter = (handlerStates: Array<string>, actionStates: Array<string>) => {
  const handle = Effect.fnUntraced(function*(
    { outcome, n, field }: Payload,
    state: State,
    { attempt }: DgenServer.HandlerContext
  ) {
    handlerStates.push(`${attempt} ${formatState(state)}`)
    const next = change(state, field, n)
    if (outcome === "rejected") return yield* new Rejected()
    if (outcome === "crash" && attempt === 1) throw new Error("crash")
    return outcome === "invalidState" && attempt === 1
      ? { ...next, list: [{ id: "x", n: 1 }, { id: "x", n: 2 }] }
      : next
  })
  const actions = [Subject.action("Notify", 1)]
  const behaviour = Subject.behaviour({
    init: Effect.succeed(initialState),
    handlers: {
      Ask: (payload, state, context) =>
        Effect.map(handle(payload, state, context), (next) => DgenServer.reply(next.list.length, next, actions)),
      Put: (payload, state, context) =>
        Effect.map(Effect.orDie(handle(payload, state, context)), (next) => DgenServer.noReply(next, actions)),
      Info: (payload, state, context) =>
        Effect.map(Effect.orDie(handle(payload, state, context)), (next) => DgenServer.noReply(next, actions)),
      Lock: (payload, state, context) =>
        Effect.map(handle({ ...payload, outcome: "success" }, state, context), (next) => DgenServer.lock(next))
    }
  })
  const layer = Layer.merge(
    Subject.layerActions({ Notify: (_, { state }) => Effect.sync(() => void actionStates.push(formatState(state))) }),
    Subject.layerLocked({
      Lock: ({ outcome, n, field }, state) =>
        Effect.suspend(() => {
          handlerStates.push(`locked ${formatState(state)}`)
          if (outcome === "rejected") return Effect.fail(new Rejected())
          if (outcome === "crash") return Effect.die(new Error("crash"))
          const result = (state: State) => DgenServer.reply(n, change(state, field + 1, n), actions)
          return Effect.succeed(
            outcome === "success" ? result(state) : DgenServer.update((fresh: State) => {
              handlerStates.push(`update ${formatState(fresh)}`)
              return result(fresh)
            })
          )
        })
    })
  )
  return (options: DgenServer.Options) =>
    Subject.start(behaviour, { ...fastRestart, tuid: ["Subject"], deadLetterThreshold: 3, ...options }).pipe(
      Effect.provide(layer)
    )
}

const steps = Arbitrary.array(
  Arbitrary.schema(Schema.Struct({
    method: Schema.Literals(["Ask", "Ask elsewhere", "Put", "Puts", "priority", "Info", "Lock", "restart"]),
    field: Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 9 })),
    n: Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 60 })),
    outcome: Schema.Literals(["success", "success", "success", "rejected", "crash", "invalidState"])
  })),
  { minLength: 1, maxLength: 25 }
)

type Steps = ReadonlyArray<Payload & { readonly method: string }>

/** Runs the steps once. Returns the states that handlers saw, the results that senders got, and the final rows. */
const run = (steps: Steps, options: DgenServer.Options) =>
  Effect.gen(function*() {
    const handlerStates: Array<string> = []
    // Actions run after the reply, so those of a batch can overlap with those of a following priority call. They are
    // sorted.
    const actionStates: Array<string> = []
    const start = makeStarter(handlerStates, actionStates)
    const opened: { scope: Scope.Closeable } = { scope: yield* Scope.fork(yield* Effect.scope) }
    const open = Effect.suspend(() => Effect.provideService(start(options), Scope.Scope, opened.scope))
    let server = yield* open
    // This handle never consumes the queue. It writes only through priority calls.
    const other = yield* Effect.flatMap(
      otherTenantLayer,
      (context) => inTenant(context)(start({ ...options, consume: false }))
    )
    const results: Array<string> = []
    const recordResult = (effect: Effect.Effect<unknown, { readonly _tag: string }>) =>
      Effect.map(Effect.exit(effect), (exit) => {
        const error = Exit.findErrorOption(exit)
        results.push(Exit.isSuccess(exit) ? String(exit.value) : Option.isSome(error) ? error.value._tag : "defect")
      })
    for (const { method, ...payload } of steps) {
      switch (method) {
        case "Ask":
          yield* recordResult(server.call("Ask", payload))
          break
        case "Ask elsewhere":
          yield* recordResult(other.priorityCall("Ask", payload))
          break
        case "Put":
          yield* recordResult(server.cast("Put", payload))
          break
        case "Puts":
          yield* recordResult(
            server.castAll([0, 1, 2, 3].map((i) => ["Put", { ...payload, n: payload.n + i }] as const))
          )
          break
        case "priority":
          yield* recordResult(server.priorityCall("Ask", payload))
          break
        case "Info":
          yield* recordResult(server.info("Info", payload))
          break
        case "Lock":
          yield* recordResult(server.call("Lock", payload))
          break
        default:
          yield* Scope.close(opened.scope, Exit.void)
          opened.scope = yield* Scope.fork(yield* Effect.scope)
          server = yield* open
      }
      // Finish each step before the next, so that both runs have the same order.
      yield* until(Effect.zip(server.queueLength, server.locked), ([length, locked]) => length === 0 && !locked)
    }
    yield* Scope.close(opened.scope, Exit.void)
    const { state } = yield* serverKeys(["Subject"])
    const rows = (yield* rowsUnder(state)).map(({ key, value }) =>
      `${Buffer.from(key).subarray(state.length).toString("latin1")} = ${Buffer.from(value).toString("latin1")}`
    )
    return {
      seen: handlerStates,
      acted: actionStates.sort(),
      heard: results,
      rows,
      state: formatState(yield* other.state)
    }
  }).pipe(
    Effect.scoped,
    Effect.provide(Tenant.layer(["cache"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
    Effect.provide(Logger.layer([]))
  )

describe("the state cache", () => {
  for (const consumeK of [1, 5]) {
    it.effect.prop(
      `the state cache is invisible to handlers, senders and the store (consumeK ${consumeK})`,
      { steps },
      ({ steps }) =>
        Effect.gen(function*() {
          const cached = yield* run(steps, { consumeK, cache: true })
          assert.deepStrictEqual(cached, yield* run(steps, { consumeK, cache: false }))
        }),
      { arbitrary: { runs: byTier({ quick: 12, full: 60 }) }, timeout: 120_000 }
    )
  }
})
