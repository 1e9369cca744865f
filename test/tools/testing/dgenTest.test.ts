/** Tests `DgenTest`: waiting for background work, and strict mode in hosted servers. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Clock, Effect, Layer, Logger, Schedule, Schema, Tracer } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { makeClock } from "../../../src/internal/base/time/clock.ts"
import { Hosted, makeApplication, Reports, Started } from "./application.ts"

const deploy = () => {
  const { host, started, times, worker } = makeApplication()
  return { times, provide: Effect.provide(Layer.provideMerge(Layer.mergeAll(host, started, worker), DgenTest.layer())) }
}

const clients = Effect.all([Hosted.client({ tuid: ["a"] }), Started.client({ tuid: ["a"] })])

describe("DgenTest.awaitIdle", () => {
  for (const [clock, test] of [["TestClock", it.effect], ["the live clock", it.live]] as const) {
    test(`awaitIdle waits for queues, actions, durable actions and jobs under ${clock}`, () => {
      const { provide, times } = deploy()
      return provide(Effect.gen(function*() {
        const servers = yield* clients
        for (const server of servers) {
          yield* server.castAll([["Relay", 30], ["Nap", 20]])
          yield* server.castLater("Tick", { delay: 0 })
          yield* server.castLater("Tick", { delay: "1 hour" })
        }
        yield* Tenant.transact(Effect.all([
          Reports.add("first", 20),
          Reports.add("second", 0, { dependsOn: { job: Reports, id: "first" } }),
          Reports.add("later", 0, { delay: "1 hour" })
        ]))
        yield* DgenTest.awaitIdle({ advance: "1 second", timeout: "1 minute" })
        assert.deepStrictEqual(Object.values(times).map(({ length }) => length), [2, 2, 2])
        for (const server of servers) assert.lengthOf((yield* server.state)!, 1)
      }))
    })
  }

  it.effect("awaitIdle advances a TestClock only if it may, and only until the work has ended", () => {
    const { provide, times } = deploy()
    return provide(Effect.gen(function*() {
      for (const server of yield* clients) yield* server.cast("Nap", 5_000)
      yield* Tenant.transact(Reports.add("slow", 7_000))
      yield* TestClock.adjust(0)
      const error = yield* Effect.flip(DgenTest.awaitIdle({ timeout: 300 }))
      assert.sameMembers(
        [...error.busy],
        [
          "Hosted [\"a\"]: a handler or an action is running",
          "Started [\"a\"]: a handler or an action is running",
          "jobs of type \"reports\": the job \"slow\" is running"
        ]
      )
      assert.include(error.message, error.busy[0]!)
      assert.strictEqual(yield* Clock.currentTimeMillis, 0)
      yield* DgenTest.awaitIdle({ advance: "1 hour", timeout: "1 minute" })
      assert.deepStrictEqual([times.slept, times.reported], [[5_000, 5_000], [7_000]])
      assert.strictEqual(yield* Clock.currentTimeMillis, 7_000)
    }))
  })

  it.effect("awaitIdle names a lock and the messages that wait for it", () =>
    deploy().provide(Effect.gen(function*() {
      yield* (yield* Hosted.client({ tuid: ["a"] })).castAll([["Hold", undefined], ["Tick", undefined]])
      yield* TestClock.adjust(0)
      const { busy } = yield* Effect.flip(DgenTest.awaitIdle({ timeout: 300 }))
      assert.deepStrictEqual(busy, [
        "Hosted [\"a\"]: \"Hold\" holds the lock",
        "Hosted [\"a\"]: messages in the queue: 2"
      ])
    })))

  it.effect("awaitIdle does not wait for the jobs of a paused type", () =>
    deploy().provide(Effect.gen(function*() {
      yield* Tenant.transact(Effect.andThen(Reports.pause, Reports.add("held", 0)))
      yield* DgenTest.awaitIdle({ timeout: "1 minute" })
    })))

  it.effect("awaitIdle waits for a host in another layer of the tenant", () => {
    const { host, times } = makeApplication()
    return Effect.gen(function*() {
      yield* (yield* Hosted.client({ tuid: ["a"] })).cast("Nap", 1_000)
      yield* DgenTest.awaitIdle({ advance: "1 second", timeout: "1 minute" })
      assert.deepStrictEqual(times.slept, [1_000])
    }).pipe(Effect.provide(Layer.provideMerge(Layer.provide(host, Tenant.layer(["test"])), DgenTest.layer())))
  })

  it.effect("awaitIdle dies with InvalidOption if its timeout is not a duration", () =>
    Effect.gen(function*() {
      const cause = yield* Effect.flip(Effect.sandbox(DgenTest.awaitIdle({ timeout: -1 })))
      assert.propertyVal(Cause.squash(cause), "option", "timeout")
    }).pipe(Effect.provide(DgenTest.layer())))
})

describe("DgenTest.layer", () => {
  let runs = 0

  class Ledger extends DgenServer.Service<Ledger>()("Ledger", {
    hosted: true,
    state: Schema.Array(Schema.Number),
    messages: {
      Add: DgenServer.cast({ payload: Schema.Number }),
      Impure: DgenServer.cast(),
      ImpureCall: DgenServer.call(),
      Traced: DgenServer.call()
    },
    actions: { Notify: DgenServer.durable({ payload: Schema.Number }) }
  }) {}

  const ledger = Ledger.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Add: (amount, state) => DgenServer.noReply([...state, amount]),
      Impure: (_, state) => DgenServer.noReply([...state, runs++]),
      ImpureCall: (_, state) => DgenServer.reply(undefined, [...state, runs++]),
      Traced: Effect.fn("Traced")(function*(_, state) {
        yield* Ledger.castSelfTx("Add", 1)
        yield* Ledger.castLaterSelfTx("Add", 2, { delay: 0 })
        yield* Effect.orDie(Reports.add("report", 0))
        return DgenServer.reply(undefined, state, [Ledger.action("Notify", 0)])
      })
    }
  })

  const provide = Effect.provide(
    Ledger.layerHost(ledger, { deadLetterThreshold: 1, restart: Schedule.forever }).pipe(
      Layer.provide(Ledger.layerActions({ Notify: () => Effect.void })),
      Layer.provideMerge(DgenTest.layer()),
      Layer.provideMerge(Logger.layer([]))
    )
  )

  it.effect("strict mode dead-letters only the impure message of a host's batch", () =>
    provide(Effect.gen(function*() {
      const server = yield* Ledger.client({ tuid: ["a"] })
      yield* server.castAll([["Add", 1], ["Add", 2], ["Impure", undefined], ["Add", 3], ["Add", 4]])
      yield* DgenTest.awaitIdle({ timeout: "1 minute" })
      assert.deepStrictEqual(yield* server.state, [1, 2, 3, 4])
      const { items } = yield* Tenant.transact(Admin.deadLetters.list("Ledger", ["a"]))
      assert.deepStrictEqual(items.map(({ tag }) => tag), ["Impure"])
      assert.include(items[0]!.cause, "wrote different data in two runs")
    })))

  it.effect("strict mode makes an inline call to an impure hosted handler die", () =>
    provide(Effect.gen(function*() {
      const cause = yield* Effect.flip(Effect.sandbox((yield* Ledger.client({ tuid: ["a"] })).call("ImpureCall")))
      assert.propertyVal(Cause.squash(cause), "_tag", "ImpureTransaction")
    })))

  it.live("strict mode accepts the span ids and send times that the library stores with messages and jobs", () =>
    Effect.gen(function*() {
      const live = yield* Clock.Clock
      let reads = 0
      // No two readings of this clock are equal.
      const clock = makeClock(() => reads++, () => live.monotonicTimeNanosUnsafe(), (delay) => live.sleep(delay))
      yield* provide(Effect.gen(function*() {
        const server = yield* Ledger.client({ tuid: ["a"] })
        yield* server.call("Traced")
        yield* Tenant.transact(Effect.withSpan(Ledger.castTx("Add", 3, { tuid: ["a"] }), "cast"))
        yield* Tenant.transact(Ledger.castLaterTx("Add", 4, { delay: 0, tuid: ["a"] }))
        yield* server.castLater("Add", 5, { delay: 0 })
        yield* DgenTest.awaitIdle({ timeout: "1 minute" })
        assert.sameMembers([...(yield* server.state)!], [1, 2, 3, 4, 5])
      })).pipe(
        Effect.provideService(Clock.Clock, clock),
        Effect.withTracer(Tracer.make({ span: (options) => new Tracer.NativeSpan(options) }))
      )
    }))

  it.effect("DgenTest.layer opens the given tenant, and strict mode can be switched off", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual((yield* Tenant.Tenant).path, ["other"])
      yield* Tenant.transact(Effect.suspend(() => Transaction.set(["runs"], Uint8Array.of(runs++))))
    }).pipe(Effect.provide(DgenTest.layer({ tenant: ["other"], strict: false }))))
})
