/** Tests servers and jobs under Effect's own `TestClock`, with nothing but a backend and a tenant layer. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { Backend, BackendError, MemoryBackend, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import { TestClock } from "effect/testing"
import * as path from "node:path"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { countSleeps, Hosted, inOwnTenantLayer, makeApplication, Reports, Started } from "./application.ts"

const MINUTE = 60_000
const DAY = 24 * 60 * MINUTE

const folder = temporaryFolder()
let files = 0

const backends = {
  memory: MemoryBackend.layer,
  SQLite: Layer.suspend(() => SqliteBackend.layer({ filename: path.join(folder, `${files++}.db`) }))
}

type Application = ReturnType<typeof makeApplication>

const deployments = {
  "one host": { client: Hosted.client, layer: ({ host }: Application) => host },
  "two hosts": { client: Hosted.client, layer: ({ host }: Application) => Layer.merge(host, inOwnTenantLayer(host)) },
  "a started server": { client: Started.client, layer: ({ started }: Application) => started }
}

for (const [store, backend] of Object.entries(backends)) {
  const tenant = Tenant.layer(["test"]).pipe(Layer.provideMerge(backend))

  for (const [name, deployment] of Object.entries(deployments)) {
    const test = <E>(
      title: string,
      body: (
        client: Effect.Success<ReturnType<typeof Started.client>>,
        times: Application["times"]
      ) => Effect.Effect<void, E, Tenant.Tenant>
    ) =>
      it.effect(title, () => {
        const application = makeApplication({ failingAttempts: 2 })
        return Effect.flatMap(
          (deployment.client as typeof Started.client)({ tuid: ["a"] }),
          (client) => body(client, application.times)
        ).pipe(
          Effect.provide(Layer.provideMerge(Layer.merge(deployment.layer(application), application.worker), tenant))
        )
      })

    describe(`TestClock with ${name} on ${store}`, () => {
      test("a timer has been handled when TestClock.adjust reaches its due time, and not before", (server) =>
        Effect.gen(function*() {
          yield* server.castLater("Tick", { delay: "1 minute" })
          yield* TestClock.adjust("1 minute")
          assert.deepStrictEqual(yield* server.state, [MINUTE])
          yield* server.cast("Arm")
          yield* TestClock.adjust(MINUTE - 1)
          assert.deepStrictEqual(yield* server.call("Ticks"), [MINUTE])
          yield* TestClock.adjust(1)
          assert.deepStrictEqual(yield* server.state, [MINUTE, 2 * MINUTE])
        }))

      test("a repeating timer fires once per period during one TestClock.adjust", (server) =>
        Effect.gen(function*() {
          yield* server.castLater("Tick", { every: "1 day" })
          yield* TestClock.adjust("7 days")
          assert.deepStrictEqual(yield* server.state, Array.from({ length: 7 }, (_, day) => (day + 1) * DAY))
        }))

      test(
        "TestClock.adjust lets work in progress end before it moves the time",
        (server, times) =>
          Effect.gen(function*() {
            yield* server.cast("Relay", 20)
            yield* TestClock.adjust("20 seconds")
            assert.deepStrictEqual(times.delivered, [0, 10_000, 20_000])
          })
      )

      test("a lock is broken when TestClock.adjust reaches its timeout", (server) =>
        Effect.gen(function*() {
          yield* server.castAll([["Hold", undefined], ["Tick", undefined]])
          yield* TestClock.adjust(29_999)
          assert.isTrue(yield* server.locked)
          yield* TestClock.adjust(1)
          assert.deepStrictEqual(yield* server.state, [30_000])
        }))

      test("an idle year under TestClock takes few sleeps, and a timer at its end is on time", (server) =>
        Effect.gen(function*() {
          yield* server.cast("Relay", 0, { idempotencyKey: "once" })
          yield* server.castLater("Tick", { delay: "365 days" })
          yield* Tenant.transact(Reports.add("late", 0, { delay: "300 days" }))
          const sleeps = yield* countSleeps
          yield* TestClock.adjust("365 days")
          assert.deepStrictEqual(yield* server.state, [365 * DAY])
          assert.isBelow(sleeps(), 1_000)
        }))
    })
  }

  it.effect(`delayed jobs and cron occurrences run on time under TestClock on ${store}`, () => {
    const { times, worker } = makeApplication()
    return Effect.gen(function*() {
      yield* Tenant.transact(Reports.add("late", 0, { delay: "90 minutes" }))
      yield* TestClock.adjust("3 hours")
      assert.deepStrictEqual(times.reported, [60, 90, 120, 180].map((minutes) => minutes * MINUTE))
    }).pipe(
      Effect.provide(
        Layer.merge(worker, Reports.layerCron("hourly", { cron: "@hourly", data: 0 })).pipe(Layer.provideMerge(tenant))
      )
    )
  })
}

it.effect("a transaction that keeps losing its snapshot completes while the TestClock stands still", () =>
  Effect.gen(function*() {
    const tooOld = new BackendError.TransactionTooOld({ message: "another process cleared a range" })
    const body = Effect.map(CurrentAttempt, (tx) => tx.attemptNumber < 20 ? tx.fail(tooOld) : tx.attemptNumber)
    assert.strictEqual(yield* Tenant.transact(body), 20)
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["test"]), MemoryBackend.layer))))

it.effect("transactions that keep conflicting with each other complete while the TestClock stands still", () =>
  Effect.gen(function*() {
    const increment = Effect.gen(function*() {
      const count = (yield* Transaction.get(["count"]))?.[0] ?? 0
      yield* Effect.yieldNow
      yield* Transaction.set(["count"], Uint8Array.of(count + 1))
    })
    yield* Effect.replicateEffect(Tenant.transact(increment), 40, { concurrency: "unbounded" })
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["count"])), Uint8Array.of(40))
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["test"]), MemoryBackend.layer))))

it.effect("under TestClock a host takes over from a host that lost the store during an idle period", () =>
  Effect.gen(function*() {
    const backend = yield* Backend.Backend
    let isCut = false
    const unavailable = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "cut" }) })
    const cut = { ...backend, begin: Effect.suspend(() => isCut ? Effect.fail(unavailable) : backend.begin) }
    const { host } = makeApplication()
    yield* Layer.buildWithScope(
      Layer.provide(inOwnTenantLayer(host), Layer.succeed(Backend.Backend, cut)),
      yield* Effect.scope
    )
    const survivor = yield* Layer.build(Layer.fresh(Layer.provideMerge(host, Tenant.layer(["test"]))))
    yield* TestClock.adjust("30 days")
    isCut = true
    const servers = yield* Effect.forEach(
      Array.from({ length: 20 }, (_, id) => id),
      (id) => Effect.provideService(Hosted.client({ tuid: [id] }), Tenant.Tenant, Context.get(survivor, Tenant.Tenant))
    )
    for (const server of servers) yield* server.cast("Tick")
    yield* TestClock.adjust("3 seconds")
    const ticks = yield* Effect.forEach(servers, (server) => Effect.map(server.state, (state) => state?.[0]))
    isCut = false
    assert.notInclude(ticks, undefined)
    assert.isTrue(ticks.some((millis) => millis! > 30 * DAY), "the host that failed had no server")
  }).pipe(Effect.scoped, Effect.provide(MemoryBackend.layer)))
