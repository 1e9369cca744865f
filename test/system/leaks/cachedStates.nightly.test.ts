/** Measures the heap that cached servers retain, as the heap that closing their layers frees (rule G6). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Layer, Logger, Schema, Scope } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { makeRandom } from "../../support/seed.ts"
import { retainedBytes } from "./measure.ts"

const random = makeRandom()

const text = (length: number) =>
  Buffer.from(Buffer.from(random.bytes(18)).toString("hex").repeat(length / 36)).toString()

/** Runs `use` with the layers, and returns the heap that closing them frees. */
const retainedBy = Effect.fnUntraced(function*<A, E, R>(
  layer: Layer.Layer<A, unknown, R>,
  use: Effect.Effect<unknown, E, A | R>
) {
  const scope = yield* Scope.make()
  yield* Effect.flatMap(Layer.buildWithScope(Layer.fresh(layer), scope), (context) => Effect.provide(use, context))
  const before = yield* retainedBytes
  yield* Scope.close(scope, Exit.void)
  return before - (yield* retainedBytes)
})

const store = Layer.merge(MemoryBackend.layer, Logger.layer([]))

describe("the heap of an idle activation", () => {
  const SERVERS = 200

  /** The state `{ count }` with its stored shape. */
  const STATE_BYTES = 1_000

  class Counter extends DgenServer.Service<Counter>()("Counter", {
    hosted: true,
    state: Schema.Struct({ count: Schema.Int }),
    history: 3,
    maxQueueLength: 1_000,
    messages: {
      Call: DgenServer.call({ payload: Schema.String }),
      Cast: DgenServer.cast({ payload: Schema.String }),
      Act: DgenServer.call({ payload: Schema.String }),
      Crash: DgenServer.cast({ payload: Schema.String }),
      Lock: DgenServer.call({ payload: Schema.String, locks: true })
    },
    actions: { Send: Schema.String }
  }) {}

  const next = ({ count }: { count: number }) => ({ count: count + 1 })

  const counter = Counter.behaviour({
    init: Effect.succeed({ count: 0 }),
    handlers: {
      Call: (_, state) => DgenServer.reply(undefined, next(state)),
      Cast: (_, state) => DgenServer.noReply(next(state)),
      Act: (data, state) => DgenServer.reply(undefined, next(state), [Counter.action("Send", data)]),
      Crash: (data) => Effect.die(new Error(data)),
      Lock: (_, state) => DgenServer.lock(next(state))
    }
  })

  const host = Layer.provide(Counter.layerHost(counter, { lockTimeout: "1 minute", deadLetterThreshold: 1 }), [
    Counter.layerActions({ Send: () => Effect.void }),
    Counter.layerLocked({ Lock: (_, state) => Effect.succeed(DgenServer.reply(undefined, next(state))) })
  ])

  type Work = (client: Effect.Success<ReturnType<typeof Counter.hosted>>) => Effect.Effect<unknown, unknown>

  const KINDS: Record<string, Work> = {
    "a large batch": (client) => client.castAll(Array.from({ length: 10 }, () => ["Cast", "x"] as const)),
    "a large cast": (client) => client.cast("Cast", text(10_000)),
    "a large call with an idempotency key": (client) => client.call("Call", text(10_000), { idempotencyKey: "key" }),
    "a timer": (client) => client.castLater("Cast", text(10_000), { delay: 1 }),
    "an action": (client) => client.call("Act", text(10_000)),
    "a lock": (client) => client.call("Lock", text(10_000)),
    "a priority call": (client) => client.priorityCall("Call", text(10_000)),
    "a crash": (client) => client.cast("Crash", text(10_000))
  }

  const everything: Work = (client) => Effect.forEach(Object.values(KINDS), (work) => work(client))

  for (const [name, work] of Object.entries({ ...KINDS, "all of those": everything })) {
    it.effect(`an idle activation takes at most 5 kB beyond its state after ${name}`, () =>
      Effect.gen(function*() {
        const use = Effect.forEach(
          Array(SERVERS).keys(),
          (id) =>
            Effect.flatMap(
              Counter.hosted({ tuid: [id] }),
              (client) => Effect.andThen(client.call("Call", ""), work(client))
            ),
          {
            concurrency: 50,
            discard: true
          }
        )
        const settle = Effect.andThen(TestClock.adjust("2 seconds"), DgenTest.awaitIdle())
        const bytes = (yield* retainedBy(host, Effect.andThen(use, settle))) / SERVERS
        assert.isAbove(bytes, 1_000)
        assert.isAtMost(bytes, 5_000 + STATE_BYTES)
      }).pipe(Effect.provide(Layer.provideMerge(Tenant.layer(["heap"]), store))))
  }
})

describe("maxCacheBytes", () => {
  const maxCacheBytes = 4_000_000

  const STATES = {
    "long strings": [Schema.String, () => text(100_000)],
    "arrays of numbers": [Schema.Array(Schema.Int), () => [...Array(12_000).keys()]],
    "records": [
      Schema.Record(Schema.String, Schema.Int),
      () => Object.fromEntries(Array.from(Array(400).keys(), (n) => [`key ${n}`, n]))
    ],
    "lists": [
      Schema.Array(Schema.Struct({ id: Schema.String, done: Schema.Boolean })),
      () => Array.from({ length: 200 }, () => ({ id: text(36), done: false }))
    ]
  } as const

  for (const [name, [schema, makeState]] of Object.entries(STATES)) {
    const define = (name: string) => {
      class Store extends DgenServer.Service<Store>()(name as "Store", {
        hosted: true,
        state: Schema.Struct({ data: Schema.optional(schema as Schema.Codec<unknown>) }),
        messages: { Fill: DgenServer.call({ transactional: true }) }
      }) {}
      const behaviour = Store.behaviour({
        init: Effect.succeed({}),
        handlers: { Fill: () => DgenServer.reply(undefined, { data: makeState() }) }
      })
      const call = (id: number) => Effect.flatMap(Store.client({ tuid: [id] }), (client) => client.call("Fill"))
      return { Store, behaviour, call }
    }

    it.effect(`hosts, guests and callTx of several definitions and tenants share one budget for ${name}`, () =>
      Effect.gen(function*() {
        const [hosted, guest] = [define("Hosted"), define("Guest")]
        const inTenant = Effect.fnUntraced(function*(path: string) {
          const tenant = yield* Layer.build(Layer.fresh(Tenant.layer([path])))
          yield* Effect.provide(Effect.provide(Effect.void, guest.Store.layerHost(guest.behaviour)), tenant)
          const layers = Layer.merge(
            hosted.Store.layerHost(hosted.behaviour),
            guest.Store.layerInline(guest.behaviour, { maxCacheBytes })
          )
          yield* Effect.provide(Layer.build(layers), tenant)
          const callTx = (id: number) => Tenant.transact(guest.behaviour.callTx("Fill", undefined, { tuid: [-1 - id] }))
          for (const send of [hosted.call, guest.call, callTx]) {
            yield* Effect.provide(
              Effect.forEach(Array(25).keys(), (id) => Effect.orDie<void, unknown, Tenant.Tenant>(send(id))),
              tenant
            )
          }
        })
        const bytes = yield* retainedBy(Layer.effectDiscard(Effect.forEach(["a", "b"], inTenant)), Effect.void)
        assert.isAbove(bytes, maxCacheBytes / 4)
        assert.isBelow(bytes, 1.5 * maxCacheBytes)
      }).pipe(Effect.provide(store)))
  }
})
