/** Tests what a projection receives: order, batches, failures, erased events and invalid arguments. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Metric, Schedule, Schema, Stream } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { inBatches } from "../../../support/inBatches.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { untilTrue } from "../../../support/until.ts"
import { captureLogs, conflict, inTenant, interceptedTenant, makeTests, until } from "../../support.ts"
import {
  appendToList,
  type Batch,
  caughtUp,
  emit,
  eventsOf,
  Feed,
  feedOptions,
  range,
  run,
  status,
  storedList,
  untilAttempts
} from "./feed.ts"

/** Returns a handler that records its batches, and fails for a batch with an event in `poison`. */
const recorder = (poison = new Set<number>()) => {
  const batches: Array<Batch> = []
  const handler = (batch: Batch) =>
    batch.some(({ event }) => poison.has(event))
      ? Effect.fail(new Error("the index is down"))
      : Effect.sync(() => batches.push(batch))
  return { batches, handler, seen: () => batches.flatMap(eventsOf) }
}

const kill = (server: string) => Effect.flatMap(Feed.client({ tuid: [server] }), (client) => client.kill)

storeSuite((store, backend) => {
  const test = makeTests(backend, "projection-delivery")

  describe(`projection delivery on ${store}`, () => {
    test(
      "a projection receives the events of all servers in commit order, from the oldest, in bounded batches",
      Effect.gen(function*() {
        const { batches, handler, seen } = recorder()
        yield* emit(range(0, 25))
        yield* run(Feed.layerProjection("p", handler, { batchSize: 10 }))
        yield* caughtUp()
        yield* emit([25])
        yield* caughtUp()
        assert.deepStrictEqual(seen(), range(0, 26))
        assert.deepStrictEqual(batches.map((batch) => batch.length), [10, 10, 5, 1])
        const { items } = yield* Tenant.transact(Feed.readEvents({ tuid: [1], limit: 1 }))
        assert.deepStrictEqual(batches[0]![1], { tuid: [1], ...items[0]! })
      })
    )

    test.slow(
      "a projection with a large batchSize reads the rows of each event about once",
      Effect.gen(function*() {
        class Texts extends DgenServer.Service<Texts>()("Feed", { ...feedOptions, events: Schema.String }) {}
        const count = 1_000
        yield* inBatches(range(0, count), (n) => Texts.emitTx("x".repeat(3_900), { tuid: [n] }))
        let [reads, seen] = [0, 0]
        const layer = yield* interceptedTenant({ reads: () => reads++ })
        const handler = ({ length }: ReadonlyArray<unknown>) => Effect.sync(() => seen += length)
        yield* inTenant(layer)(run(Texts.layerProjection("p", handler, { batchSize: 10_000 })))
        yield* untilTrue(() => seen === count)
        assert.isBelow(reads, 1.2 * count)
      })
    )

    test(
      "a projection continues at its stored cursor, and each name has its own cursor",
      Effect.gen(function*() {
        const [first, second] = [recorder(), recorder()]
        const stop = yield* run(Feed.layerProjection("p", first.handler))
        yield* emit([0, 1])
        yield* untilTrue(() => first.batches.length > 0)
        yield* stop
        yield* emit([2])
        yield* run(Layer.merge(Feed.layerProjection("p", first.handler), Feed.layerProjection("q", second.handler)))
        yield* Effect.all([caughtUp(), caughtUp("q")])
        assert.deepStrictEqual([first.seen(), second.seen()], [[0, 1, 2], [0, 1, 2]])
      })
    )

    test.slow(
      "a failing projection delivers the events before the failing one, shows its lag and error, and skips nothing",
      Effect.gen(function*() {
        const poison = new Set([37])
        const { handler, seen } = recorder(poison)
        yield* emit(range(0, 100))
        yield* run(Feed.layerProjection("p", handler))
        assert.strictEqual((yield* untilAttempts(5)).message, "the index is down")
        assert.deepStrictEqual(seen(), range(0, 37))
        const { lagMillis, pending } = yield* status()
        assert.deepStrictEqual(pending, { count: 63, isAtLeast: false })
        assert.isAbove(lagMillis, 1_000)
        const metric = (name: string) =>
          Effect.map(Metric.snapshot, (all) => all.find(({ id }) => id === `effect_dgen_projection_${name}`)!.state)
        assert.isAbove((yield* metric("lag_millis") as Effect.Effect<Metric.GaugeState<number>>).value, 500)
        poison.clear()
        assert.isUndefined((yield* caughtUp()).lastError)
        assert.deepStrictEqual(seen(), range(0, 100))
        yield* until(metric("events_total"), (state) => "count" in state && state.count >= 100)
        assert.deepInclude(yield* metric("events_total"), { count: 100 })
      }).pipe(Effect.provideService(Metric.MetricRegistry, new Map()))
    )

    test(
      "a projection whose retry schedule has ended stops and logs an error, and a reset starts it again",
      Effect.gen(function*() {
        const poison = new Set([0])
        const { handler, seen } = recorder(poison)
        const logs = captureLogs()
        yield* emit([0, 1])
        yield* Effect.provide(run(Feed.layerProjection("p", handler, { retry: Schedule.recurs(2) })), logs.layer)
        yield* untilAttempts(3)
        poison.clear()
        yield* Effect.sleep("5 seconds")
        assert.deepStrictEqual([seen(), (yield* status()).lastError?.attempts], [[], 3])
        assert.strictEqual(logs.count("Error Feed: the projection \"p\" has exhausted its retry schedule"), 1)
        yield* Tenant.transact(Admin.projections.reset("Feed", "p"))
        yield* caughtUp()
        assert.deepStrictEqual(seen(), [0, 1])
      })
    )

    test(
      "a handler that throws, interrupts itself or returns a promise is retried like one that fails",
      Effect.gen(function*() {
        const results: Array<() => unknown> = [() => assert.fail("thrown"), () => Effect.interrupt, async () => {}]
        const { handler, seen } = recorder()
        yield* emit([0])
        yield* run(Feed.layerProjection("p", (batch) => results.shift()?.() as never ?? handler(batch)))
        yield* caughtUp()
        assert.deepStrictEqual([results.length, seen()], [0, [0]])
      })
    )

    test(
      "a projection waits at an event of a newer version until a process that can decode it takes over",
      Effect.gen(function*() {
        class NewFeed extends DgenServer.Service<NewFeed>()("Feed", {
          ...feedOptions,
          events: DgenServer.versions(Schema.Int).to(Schema.String, String)
        }) {}
        const { handler, seen } = recorder()
        yield* Tenant.transact(Effect.all([
          Feed.emitTx(0, { tuid: ["a"] }),
          NewFeed.emitTx("new", { tuid: ["b"] }),
          Feed.emitTx(2, { tuid: ["a"] })
        ]))
        yield* run(Feed.layerProjection("p", handler))
        assert.include((yield* untilAttempts(2)).message, "newer version 2")
        const later: Array<string> = []
        const newer = NewFeed.layerProjection(
          "p",
          (batch) => Effect.sync(() => later.push(...batch.map((e) => e.event)))
        )
        yield* inTenant(yield* interceptedTenant({}))(run(newer))
        yield* caughtUp()
        assert.deepStrictEqual([seen(), later], [[0], ["new", "2"]])
      })
    )

    test(
      "a batch that is retried no longer has the events of a server that was killed in the meantime",
      Effect.gen(function*() {
        const { handler, seen } = recorder(new Set([0, 3]))
        yield* emit([0], "erased")
        yield* emit([1, 2], "kept")
        yield* run(Feed.layerProjection("p", handler))
        yield* untilAttempts(1)
        yield* kill("erased")
        yield* caughtUp()
        yield* emit([3], "erased")
        yield* untilAttempts(1)
        yield* kill("erased")
        yield* until(status(), ({ lastError }) => lastError === undefined)
        assert.deepStrictEqual(seen(), [1, 2])
      })
    )

    test(
      "a transactional projection does not commit the events of a server that is killed during its transaction",
      Effect.gen(function*() {
        const main = yield* Effect.context<Tenant.Tenant>()
        let isHandled = false
        const killOnce = yield* Effect.cached(Effect.orDie(inTenant(main)(kill("erased"))))
        const other = yield* interceptedTenant({ before: () => isHandled ? killOnce : Effect.void })
        yield* emit([0], "erased")
        yield* emit([1], "kept")
        const handler = (batch: Batch) => Effect.map(appendToList(batch), () => isHandled = true)
        yield* inTenant(other)(run(Feed.layerProjectionTx("p", handler)))
        yield* caughtUp()
        assert.deepStrictEqual(yield* storedList, [1])
      })
    )

    test(
      "a transactional projection applies each event once despite failures and conflicts, and logs once",
      Effect.gen(function*() {
        let [commits, runs] = [0, 0]
        const logs = captureLogs()
        const other = yield* interceptedTenant({
          before: () => ++commits % 3 === 0 ? Effect.fail(conflict) : Effect.void
        })
        const handler = Effect.fnUntraced(function*(batch: Batch) {
          yield* appendToList(batch)
          if (++runs % 4 === 0) return yield* Effect.fail("after its write")
          for (const { event } of batch) yield* Effect.log(`handled ${event}.`)
        })
        yield* emit(range(0, 40))
        yield* Effect.provide(inTenant(other)(run(Feed.layerProjectionTx("p", handler, { batchSize: 4 }))), logs.layer)
        yield* caughtUp()
        assert.deepStrictEqual(yield* storedList, range(0, 40))
        yield* untilTrue(() => logs.count("handled 39.") > 0)
        assert.strictEqual(logs.count("handled"), 40)
      })
    )

    test.slow(
      "a transactional projection splits a batch that exceeds the size of a transaction, without a failure",
      Effect.gen(function*() {
        const large = new Uint8Array(90_000)
        const handler = (batch: Batch) =>
          Effect.andThen(
            Effect.forEach(range(0, 20 * batch.length), () => Transaction.set(["large"], large)),
            appendToList(batch)
          )
        yield* emit(range(0, 24))
        yield* run(Feed.layerProjectionTx("p", handler, { retry: Schedule.recurs(0) }))
        yield* caughtUp()
        assert.deepStrictEqual(yield* storedList, range(0, 24))
      })
    )

    test(
      "a transactional projection can emit and cast, also in strict mode",
      Effect.gen(function*() {
        const handler = (batch: Batch) =>
          Effect.forEach(batch, ({ event, tuid }) =>
            event === 0
              ? Feed.castTx("Note", undefined, { tuid })
              : Feed.emitTx(event - 1, { tuid }))
        yield* run(Layer.provide(Feed.layerProjectionTx("p", handler), StrictMode.layer))
        yield* emit([3], "a")
        assert.isUndefined((yield* caughtUp()).lastError)
        const entries = yield* Stream.runCollect((yield* Feed.client({ tuid: ["a"] })).events({ follow: false }))
        assert.deepStrictEqual(entries.map(({ event }) => event), [3, 2, 1, 0])
        assert.lengthOf((yield* Tenant.transact(Admin.servers.queue("Feed", ["a"]))).items, 1)
      })
    )

    test(
      "a transactional projection that waits outside its transaction fails and writes nothing",
      Effect.gen(function*() {
        yield* emit([0])
        yield* run(Feed.layerProjectionTx("p", (batch) => Effect.delay(appendToList(batch), 1)))
        assert.include((yield* untilAttempts(1)).message, "\"p\" waited for something outside its transaction")
        assert.include((yield* untilAttempts(1)).message, "handler of layerProjection")
        assert.deepStrictEqual(yield* storedList, [])
      })
    )

    test(
      "a closing projection finishes its batch within shutdownGrace, and interrupts it afterwards",
      Effect.gen(function*() {
        yield* emit([0])
        for (const [duration, pending] of [["1 hour", 1], ["100 millis", 0]] as const) {
          const started = yield* Deferred.make<void>()
          const handler = () => Effect.andThen(Deferred.succeed(started, undefined), Effect.sleep(duration))
          const stop = yield* run(Feed.layerProjection("p", handler, { shutdownGrace: "10 seconds" }))
          yield* Effect.andThen(Deferred.await(started), stop)
          assert.deepInclude(yield* status(), { isActive: false, pending: { count: pending, isAtLeast: false } })
        }
      })
    )

    test(
      "a projection with an invalid argument fails with an error that names it, and registers nothing",
      Effect.gen(function*() {
        class Plain extends DgenServer.Service<Plain>()("Plain", feedOptions) {}
        const handler = () => Effect.void
        const layers = {
          events: (Plain as unknown as typeof Feed).layerProjection("p", handler),
          name: Feed.layerProjection("\ud800", handler),
          handler: Feed.layerProjectionTx("p", undefined as never),
          batchSize: Feed.layerProjection("p", handler, { batchSize: 0 }),
          from: Feed.layerProjection("p", handler, { from: "now" as never }),
          onDelete: Feed.layerProjection("p", handler, { onDelete: 1 as never }),
          retry: Feed.layerProjection("p", handler, { retry: 1 as never }),
          leaseTimeout: Feed.layerProjection("p", handler, { leaseTimeout: 0 })
        }
        for (const [option, layer] of Object.entries(layers)) {
          assert.deepInclude(yield* Effect.flip(run(layer)), { _tag: "InvalidOption", option })
        }
        assert.isEmpty((yield* Tenant.transact(Admin.projections.list())).items)
      })
    )
  })
})
