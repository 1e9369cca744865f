/** Tests the detection of cycles of calls between the actions and locked handlers of servers. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { storeSuite } from "../../support/storeSuite.ts"
import { captureLogs, inTenant, makeTests, otherTenantLayer, until } from "../support.ts"

const route = { payload: { route: Schema.Array(Schema.String) } }

const declaration = {
  state: Schema.Int,
  messages: {
    Relay: DgenServer.call({ ...route, locks: true }),
    Start: DgenServer.cast(route),
    Get: DgenServer.call({ success: Schema.Int })
  },
  actions: { Ask: route.payload }
}

class Hosted extends DgenServer.Service<Hosted>()("Node", { ...declaration, hosted: true }) {}
class Started extends DgenServer.Service<Started>()("Node", declaration) {}

const handlers = {
  Relay: (_: unknown, state: number) => DgenServer.lock(state),
  Start: (payload: { readonly route: ReadonlyArray<string> }, state: number) =>
    DgenServer.noReply(state, [Hosted.action("Ask", payload)]),
  Get: (_: unknown, state: number) => DgenServer.reply(state, state)
}

/** Long enough for a slow store. The tests end without waiting for it. */
const longTimeout = { timeout: "1 minute" } as const

/** The side effects. `Relay` calls along a route and ends with `last`. `Ask` waits for `ready`, and calls one server. */
const sideEffects = (
  definition: typeof Hosted,
  { last = Effect.void, ready = Effect.void, timeout = 60_000 }: {
    last?: Effect.Effect<void>
    ready?: Effect.Effect<void>
    timeout?: number
  }
) =>
  Layer.mergeAll(
    definition.layerLocked({
      Relay: Effect.fnUntraced(function*({ route: [next, ...route] }, state) {
        yield* next === undefined ? last : Effect.ignore(
          Effect.flatMap(definition.client({ tuid: [next] }), (node) => node.call("Relay", { route }, { timeout }))
        )
        return DgenServer.reply(undefined, state)
      })
    }),
    definition.layerActions({
      Ask: ({ route }) =>
        Effect.ignore(Effect.flatMap(
          Effect.andThen(ready, definition.client({ tuid: route })),
          (node) => node.call("Get", undefined, longTimeout)
        ))
    })
  )

const options = { shutdownGrace: 0, lockTimeout: "5 minutes" } as const

const host = (effects: Parameters<typeof sideEffects>[1], logs: ReturnType<typeof captureLogs>) =>
  Layer.build(
    Hosted.layerHost(Hosted.behaviour({ init: Effect.succeed(0), handlers }), options).pipe(
      Layer.provide(sideEffects(Hosted, effects)),
      Layer.provide(logs.layer)
    )
  )

const relay = (first: string, ...route: Array<string>) =>
  Effect.flatMap(Hosted.client({ tuid: [first] }), (node) => node.call("Relay", { route }, longTimeout))

/** Returns an effect that completes once `count` fibers wait for it. */
const barrier = (count: number) =>
  Effect.map(
    Deferred.make<void>(),
    (all) => Effect.suspend(() => --count === 0 ? Effect.asVoid(Deferred.succeed(all, undefined)) : Deferred.await(all))
  )

const untilLogged = (logs: ReturnType<typeof captureLogs>, text: string) =>
  until(Effect.sync(() => logs.lines), (lines) => lines.some((line) => line.includes(text)))

storeSuite((name, backend) => {
  describe(`call cycles on ${name}`, () => {
    const test = makeTests(backend, "callCycles")

    test(
      "a cycle of locked handlers in one process is logged with its servers and messages",
      Effect.gen(function*() {
        const logs = captureLogs()
        yield* host({}, logs)
        yield* Effect.forkScoped(Effect.provide(relay("a", "b", "a"), logs.layer))
        yield* untilLogged(logs, `Node ["a"] calls "Relay" on Node ["b"], which calls "Relay" on Node ["a"].`)
      })
    )

    test(
      "a cycle of calls with a short timeout is logged",
      Effect.gen(function*() {
        const logs = captureLogs()
        yield* host({ timeout: 200 }, logs)
        // On a slow store, the calls can time out before a search ends.
        const send = Effect.provide(relay("a", "b", "a"), logs.layer)
        yield* until(
          Effect.andThen(Effect.ignore(send), Effect.sync(() => logs.count("call cycle"))),
          (count) => count > 0
        )
      })
    )

    test(
      "a cycle of actions on one host is logged",
      Effect.gen(function*() {
        const logs = captureLogs()
        yield* host({ ready: yield* barrier(2) }, logs)
        for (const [id, next] of ["ab", "ba"]) {
          // The second message stays in the queue, so a call cannot run inline.
          const start = ["Start", { route: [next!] }] as const
          yield* Effect.flatMap(Hosted.client({ tuid: [id!] }), (node) => node.castAll([start, start]))
        }
        yield* untilLogged(logs, `Node ["b"] calls "Get" on Node ["a"], which calls "Get" on Node ["b"].`)
      })
    )

    test(
      "a cycle of actions that began independently in three processes is logged",
      Effect.gen(function*() {
        const logs = captureLogs()
        const effects = sideEffects(Started as never, { ready: yield* barrier(3) })
        const behaviour = Started.behaviour({ init: Effect.succeed(0), handlers })
        for (const [id, next] of ["ab", "bc", "ca"]) {
          const node = yield* Started.start(behaviour, { ...options, tuid: [id!] }).pipe(
            Effect.provide(Layer.fresh(Layer.provideMerge(effects as Layer.Layer<any>, logs.layer))),
            inTenant(yield* otherTenantLayer)
          )
          yield* node.cast("Start", { route: [next!] })
        }
        yield* untilLogged(
          logs,
          `Node ["a"] calls "Get" on Node ["b"], which calls "Get" on Node ["c"], which calls "Get" on Node ["a"].`
        )
      })
    )

    test(
      "a slow chain of calls without a cycle is not logged",
      Effect.gen(function*() {
        const logs = captureLogs()
        yield* host({ last: Effect.sleep("1 second") }, logs)
        const chains = [relay("a", "b", "d"), relay("c", "b", "d")]
        yield* Effect.provide(Effect.all(chains, { concurrency: 2 }), logs.layer)
        assert.strictEqual(logs.count("call cycle"), 0)
      })
    )
  })
})
