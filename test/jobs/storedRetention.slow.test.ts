/** Tests that the finished jobs of a type expire without its definition, and that nothing else does. */
import { assert } from "@effect/vitest"
import { Array, type Duration, Effect, Exit, Layer, Logger, Option, Schema, Scope } from "effect"
import { Admin, type Backend, DgenServer, Jobs, MemoryBackend, Tenant, type Tuple } from "effect-dgen"
import { Retention } from "../../src/internal/jobs/storage/manifest.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { until } from "../support/until.ts"
import { LimitedStore } from "../system/simulation/limitedStore.ts"

const { transact } = Tenant

const tenant = () => Layer.fresh(Tenant.layer(["shop"]))

const test = (title: string, body: () => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>) =>
  itVirtual(
    title,
    () => Effect.provide(Effect.scoped(body()), Layer.provideMerge(tenant(), [MemoryBackend.layer, Logger.layer([])])),
    "20000 minutes"
  )

/** Runs a layer in another process, and returns the effect that stops it. */
const startProcess = Effect.fnUntraced(function*<A, E>(layer: Layer.Layer<A, E, Tenant.Tenant>) {
  const scope = yield* Scope.fork(yield* Effect.scope)
  yield* Layer.buildWithScope(Layer.provide(layer, tenant()), scope)
  yield* Effect.sleep("1 second")
  return { stop: Scope.close(scope, Exit.void) }
})

const mail = (retention?: Jobs.Options<typeof Schema.String>["retention"]) =>
  Jobs.make("mail", { data: Schema.String, maxAttempts: 1, retention })

const worker = (type: Jobs.JobType<string>) =>
  type.layerWorker(({ data }) => data === "fail" ? Effect.fail("no") : Effect.void)

const renamed = () => worker(Jobs.make("letters", { data: Schema.String, retention: { finished: 1, dead: 1 } }))

const countsOf = (isType: (text: string) => boolean) =>
  Effect.map(transact(Admin.jobs.types()), ({ items }) => items.find(({ type }) => isType(type.text))?.counts)

const counts = countsOf((text) => text === `"mail"`)

const finishedAfter = (duration: Duration.Input) => Effect.delay(Effect.map(counts, (all) => all!.finished), duration)

const finishJob = (id: Tuple.Element = "done") =>
  Effect.andThen(transact(mail().add(id, "ok")), until(counts, (all) => all!.pending + all!.running === 0))

/** Leaves one finished job of a type whose only worker has stopped. */
const leaveFinished = Effect.fnUntraced(function*(retention: Duration.Input) {
  const { stop } = yield* startProcess(worker(mail(retention)))
  yield* Effect.andThen(finishJob(), stop)
})

class Shop extends DgenServer.Service<Shop>()("Shop", { hosted: true, state: Schema.Null, messages: {} }) {}

const shopHost = Shop.layerHost(Shop.behaviour({ init: Effect.succeed(null), handlers: {} }))

test(
  "the finished jobs of a renamed type expire after its retention, and its dead and pending jobs stay",
  Effect.fnUntraced(function*() {
    const { stop } = yield* startProcess(worker(mail({ finished: "3 hours", dead: "1 hour" })))
    yield* Effect.all([transact(mail().add("dead", "fail")), finishJob(), stop, transact(mail().add("pending", "ok"))])
    yield* startProcess(renamed())
    assert.strictEqual(yield* finishedAfter("179 minutes"), 1)
    assert.strictEqual(yield* finishedAfter("3 minutes"), 0)
    assert.deepInclude(yield* counts, { dead: 1, pending: 1 })
  })
)

test(
  "a process that only hosts servers removes the finished durable actions that the definition no longer has",
  Effect.fnUntraced(function*() {
    class Old extends DgenServer.Service<Old>()("Shop", {
      hosted: true,
      state: Schema.Null,
      messages: { Order: DgenServer.cast() },
      actions: { Ship: DgenServer.durable({}) }
    }) {}
    const handlers = { Order: () => DgenServer.noReply(null, [Old.action("Ship", undefined)]) }
    const host = Old.layerHost(Old.behaviour({ init: Effect.succeed(null), handlers }))
    const { stop } = yield* startProcess(Layer.provide(host, Old.layerActions({ Ship: () => Effect.void })))
    const actions = countsOf((text) => text.includes("Ship"))
    yield* (yield* Old.client({ tuid: [1] })).cast("Order")
    yield* Effect.andThen(until(actions, (all) => all?.finished === 1), stop)
    yield* startProcess(shopHost)
    assert.strictEqual((yield* Effect.delay(actions, "62 minutes"))!.finished, 0)
  })
)

test(
  "a short run removes the expired jobs of a renamed type",
  Effect.fnUntraced(function*() {
    const run = Effect.suspend(() => Effect.provide(Tenant.runUntilIdle(), Layer.provideMerge(renamed(), tenant())))
    yield* leaveFinished("1 hour")
    assert.strictEqual(yield* Effect.andThen(run, finishedAfter("1 hour")), 1)
    assert.strictEqual(yield* Effect.andThen(run, finishedAfter(0)), 0)
  })
)

test(
  "a short run also waits for the expired jobs that the cleaner in the background has taken",
  Effect.fnUntraced(function*() {
    const layer = mail("1 hour").layerWorker(() => Effect.void, { concurrency: 100 })
    const { stop } = yield* startProcess(layer)
    yield* transact(mail().addAll(Array.makeBy(1_500, (id) => ({ id, data: "ok" }))))
    yield* Effect.delay(stop, "10 seconds")
    assert.strictEqual(yield* finishedAfter("2 hours"), 1_500)
    const run = Effect.provide(Tenant.runUntilIdle(), Layer.provideMerge(worker(mail("1 hour")), tenant()))
    yield* new LimitedStore(5_000).provide(run)
    assert.strictEqual(yield* finishedAfter(0), 0)
  })
)

test(
  "accept stores the retention too, and a later accept with a shorter one does not lower it",
  Effect.fnUntraced(function*() {
    const accept = (type: Jobs.JobType<string>) => Effect.provide(type.accept({ timeout: 0 }), tenant())
    const type = mail("3 hours")
    yield* transact(type.add("done", "ok"))
    yield* transact(type.finish(Option.getOrThrow(yield* accept(type))))
    yield* accept(mail("1 minute"))
    yield* startProcess(renamed())
    assert.strictEqual(yield* finishedAfter("179 minutes"), 1)
    assert.strictEqual(yield* finishedAfter("3 minutes"), 0)
  })
)

for (const stored of ["Infinity", "missing", "damaged"] as const) {
  test(
    `finished jobs outlast the default retention if the stored one is ${stored}`,
    Effect.fnUntraced(function*() {
      yield* leaveFinished(stored === "Infinity" ? Infinity : "1 hour")
      yield* transact(withAttempt((tx) =>
        Effect.sync(() => {
          const key = Retention.in(tx.prefix, ["mail"]).prefix
          if (stored === "missing") tx.clear(key)
          if (stored === "damaged") tx.set(key, new Uint8Array(8))
        })
      ))
      yield* Effect.sleep("8 days")
      yield* startProcess(renamed())
      assert.strictEqual(yield* finishedAfter("2 hours"), 1)
    })
  )
}

test(
  "a process that only adds jobs neither stores its retention nor removes a job",
  Effect.fnUntraced(function*() {
    yield* leaveFinished("2 hours")
    yield* transact(mail("1 minute").add("pending", "ok"))
    const { stop } = yield* startProcess(renamed())
    assert.strictEqual(yield* finishedAfter("1 hour"), 1)
    assert.strictEqual(yield* Effect.andThen(stop, finishedAfter("3 hours")), 1)
  })
)

test(
  "expired jobs of a type without a worker stay while the tenant is paused",
  Effect.fnUntraced(function*() {
    yield* leaveFinished("10 minutes")
    yield* startProcess(renamed())
    yield* transact(Admin.tenants.pause())
    assert.strictEqual(yield* finishedAfter("2 hours"), 1)
    yield* transact(Admin.tenants.resume())
    assert.strictEqual(yield* finishedAfter("2 minutes"), 0)
  })
)

test(
  "an earlier version that restarts during a deployment does not shorten the retention that the deployment has raised",
  Effect.fnUntraced(function*() {
    yield* startProcess(renamed())
    const next = yield* startProcess(worker(mail("1 day")))
    // The first pass of the new version's process is over when the earlier version stores its retention.
    yield* Effect.sleep("2 minutes")
    yield* (yield* startProcess(worker(mail("1 minute")))).stop
    yield* Effect.andThen(finishJob(), startProcess(shopHost))
    assert.strictEqual(yield* finishedAfter("90 minutes"), 1)
    assert.strictEqual(yield* Effect.andThen(next.stop, finishedAfter("3 hours")), 1)
  })
)

test(
  "a deployment that lowers the retention also lowers the stored one",
  Effect.fnUntraced(function*() {
    const old = yield* startProcess(worker(mail(Infinity)))
    const next = yield* startProcess(worker(mail("1 hour")))
    yield* Effect.all([old.stop, finishJob(), next.stop, startProcess(renamed())])
    assert.strictEqual(yield* finishedAfter("62 minutes"), 0)
  })
)
