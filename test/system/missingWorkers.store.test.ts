/** Work that no process runs, because a layer was forgotten or a tenant is misspelt. */
import { assert, describe, it } from "@effect/vitest"
import { Array, Context, Effect, Fiber, Layer, Logger, Option, Schema, Stream } from "effect"
import { Admin, Backend, DgenPersistence, DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { PersistedQueue } from "effect/persistence"
import { TestClock } from "effect/testing"
import { DurableClock, DurableQueue } from "effect/workflow"
import { Roles } from "../../src/internal/store/keys/processTables.ts"
import { harness, openLayer, pass } from "../jobs/support.ts"
import { idle } from "../support/idle.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { withLocalDigest } from "../support/virtualTime.ts"
import { define, UNCACHED } from "../workflows/support.ts"

const Mail = Jobs.make("mail", { data: Schema.Null })
const Report = Jobs.make("report", { data: Schema.Null })
const [Parent, Child] = [define("Parent"), define("Child")]
const Scans = DurableQueue.make({ name: "scans", payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })
const Queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  messages: { Order: DgenServer.cast() }
}) {}

const ShopLive = Shop.layerHost(Shop.behaviour({
  init: Effect.succeed(0),
  handlers: { Order: (_, state) => Effect.as(Effect.orDie(Mail.add(1, null)), DgenServer.noReply(state)) }
}))

const ParentLive = Parent.toLayer(({ n }) => Child.execute({ n }))
const add = (id: number) => Tenant.transact(Mail.add(id, null))
const addAndAwait = (id: number) => Effect.andThen(add(id), Mail.awaitEnd(id))

/** Starts a process, which collects its warnings and counts its reads of the process registry. */
const startProcess = Effect.fnUntraced(function*(options?: DgenWorkflow.LayerOptions, otherPath?: Array<string>) {
  const [{ path }, backend] = [yield* Tenant.Tenant, yield* Backend.Backend]
  const seen = { warnings: [] as Array<string>, registryReads: 0 }
  const logger = Logger.make(({ logLevel, message }) => {
    if (logLevel === "Warn" && !String(message).includes("has been running")) seen.warnings.push(String(message))
  })
  const registry = Buffer.from(Roles.in(new Uint8Array(), []).prefix)
  const begin = Effect.map(backend.begin, (tx): Backend.DriverTransaction => ({
    ...tx,
    getRange: (...args) => {
      if (Buffer.from(args[0]).includes(registry)) seen.registryReads++
      return tx.getRange(...args)
    }
  }))
  const layer = Layer.merge(DgenWorkflow.layer(options), Queues).pipe(
    Layer.provideMerge(Tenant.layer(otherPath ?? path)),
    Layer.provideMerge([Layer.succeed(Backend.Backend, { ...backend, begin }), Logger.layer([logger])])
  )
  const context = yield* Layer.build(Layer.fresh(layer))
  const run = <A, E, R>(effect: Effect.Effect<A, E, R>) => withLocalDigest(Effect.provideContext(effect, context))
  const fork = <A, E, R>(effect: Effect.Effect<A, E, R>) => Effect.forkChild(run(effect))
  return { seen, run, fork, context }
})

const assertWarning = Effect.fnUntraced(function*(warnings: ReadonlyArray<string>, ...words: Array<string>) {
  assert.lengthOf(warnings, 1)
  for (const word of [...words, JSON.stringify((yield* Tenant.Tenant).path)]) assert.include(warnings[0], word)
})

storeSuite((name, backend) => {
  const { timed } = harness(backend)

  describe(`work without a worker on ${name}`, () => {
    const withLayer = <E, R, E2, R2>(layer: Layer.Layer<never, E, R>, wait: Effect.Effect<unknown, E2, R2>) =>
      Effect.andThen(openLayer(layer), wait)
    const waits: Record<string, readonly [Effect.Effect<unknown, unknown, any>, ...Array<string>]> = {
      "add": [add(1), `"mail"`, "layerWorker"],
      "addAll": [Tenant.transact(Mail.addAll([{ id: 1, data: null }, { id: 2, data: null }])), `"mail"`],
      "an add with a concurrency key": [Tenant.transact(Mail.add(1, null, { concurrencyKey: "acme" })), `"mail"`],
      "an add in a handler": [
        withLayer(ShopLive, Effect.flatMap(Shop.client({ tuid: [1] }), (shop) => shop.cast("Order"))),
        `"mail"`
      ],
      "castTx": [Tenant.transact(Shop.castTx("Order", { tuid: [1] })), `"Shop"`, "layerHost"],
      "a client's cast": [Effect.flatMap(Shop.client({ tuid: [1] }), (shop) => shop.cast("Order")), "layerHost"],
      "a timer": [Tenant.transact(Shop.castLaterTx("Order", { tuid: [1], delay: "1 second" })), "timers", "layerHost"],
      "an offer to a persisted queue": [
        Effect.flatMap(PersistedQueue.make({ name: "faxes", schema: Schema.Int }), (queue) => queue.offer(1)),
        "faxes",
        "take"
      ],
      "startTx": [Tenant.transact(DgenWorkflow.startTx(Child, { n: 1 })), `workflow "Child"`, "toLayer"],
      "execute with discard": [Child.execute({ n: 1 }, { discard: true }), `workflow "Child"`],
      "awaitEnd": [addAndAwait(1), `"mail"`, "layerWorker"],
      "changes": [Effect.andThen(add(1), Stream.runDrain(Mail.changes(1))), `"mail"`, "layerWorker"],
      "a loop of short waits": [
        Effect.flatMap(
          Effect.andThen(add(1), Mail.subscribe(1)),
          (subscription) => Effect.forever(Jobs.wait(subscription, { timeout: "5 seconds" }))
        ),
        "layerWorker"
      ],
      "awaitEnd of a dependent": [
        withLayer(
          Report.layerWorker(() => Effect.void),
          add(1).pipe(
            Effect.andThen(Tenant.transact(Report.add(1, null, { dependsOn: [{ job: Mail, id: 1 }] }))),
            Effect.andThen(Report.awaitEnd(1))
          )
        ),
        `"mail"`
      ],
      "execute": [Child.execute({ n: 1 }), `workflow "Child"`, "toLayer"],
      "a parent's wait for its child": [withLayer(ParentLive, Parent.execute({ n: 1 })), `workflow "Child"`, "toLayer"],
      "a wait for a DurableQueue": [
        withLayer(
          Parent.toLayer(({ n }) => Effect.as(DurableQueue.process(Scans, { n }), "")),
          Parent.execute({ n: 1 })
        ),
        "scans",
        "DurableQueue.worker"
      ]
    }
    for (const [title, [wait, ...words]] of Object.entries(waits)) {
      timed(
        `${title} warns once, within a minute, of the missing layer and the tenant`,
        0,
        Effect.gen(function*() {
          // The parent is dropped from memory while it waits.
          const { fork, seen } = yield* startProcess(UNCACHED)
          yield* fork(wait as Effect.Effect<unknown>)
          yield* pass("59 seconds")
          yield* assertWarning(seen.warnings, ...words)
          yield* pass("2 minutes")
          assert.lengthOf(seen.warnings, 1)
        })
      )
    }

    timed(
      "waits for work that another process has added warn of each type, including that of a parent",
      0,
      Effect.gen(function*() {
        const producer = yield* startProcess()
        yield* producer.run(Tenant.transact(Effect.all([
          Mail.add(1, null),
          Report.add(1, null, { dependsOn: [{ job: Mail, id: 1 }] }),
          DgenWorkflow.startTx(Child, { n: 1 })
        ])))
        const { fork, seen } = yield* startProcess()
        const types = () => seen.warnings.map((line) => /"(\w+)"/.exec(line)![1])
        yield* Effect.all([fork(Report.awaitEnd(1)), fork(Child.execute({ n: 1 })), pass("59 seconds")])
        assert.sameMembers(types(), ["mail", "Child"])
        yield* Effect.andThen(openLayer(Mail.layerWorker(() => Effect.void)), pass("75 seconds"))
        assert.sameMembers(types(), ["mail", "Child", "report"])
      })
    )

    timed(
      "startTx warns although an earlier process has started the execution",
      0,
      Effect.gen(function*() {
        const start = Tenant.transact(DgenWorkflow.startTx(Child, { n: 1 }))
        const { run, seen } = yield* startProcess()
        yield* Effect.all([start, run(start), pass("59 seconds")])
        yield* assertWarning(seen.warnings, `workflow "Child"`)
      })
    )

    timed(
      "a delayed job causes a warning only once it is due, and does not delay that of a later job",
      0,
      Effect.gen(function*() {
        const { run, seen } = yield* startProcess()
        const delay = "5 minutes"
        yield* run(Tenant.transact(Effect.andThen(Mail.add(1, null, { delay }), Report.add(1, null, { delay }))))
        yield* Effect.all([pass("2 minutes"), run(add(2)), pass("59 seconds")])
        yield* assertWarning(seen.warnings, `"mail"`)
        yield* pass("3 minutes")
        yield* assertWarning(seen.warnings.slice(1), `"report"`)
      })
    )

    timed(
      "a hundred waits, whose worker has a misspelt tenant, share one check and one warning",
      0,
      Effect.gen(function*() {
        const worker = yield* startProcess({}, ["jbos"])
        yield* worker.run(openLayer(Mail.layerWorker(() => Effect.void)))
        const { fork, seen } = yield* startProcess()
        yield* fork(Effect.forEach(Array.range(1, 100), addAndAwait, { concurrency: "unbounded" }))
        yield* pass("1 second")
        seen.registryReads = 0
        yield* pass("2 minutes")
        yield* assertWarning(seen.warnings, `"mail"`)
        assert.strictEqual(seen.registryReads, 2)
      })
    )

    timed(
      "a backlog in another process causes no warning, until its worker is gone",
      0,
      Effect.gen(function*() {
        const worker = yield* startProcess({ concurrency: 1 })
        const stop = yield* worker.run(openLayer(Mail.layerWorker(() => Effect.never, { shutdownGrace: 0 })))
        yield* worker.run(openLayer(Child.toLayer(() => Effect.as(Effect.sleep("1 hour"), ""))))
        const { fork, seen } = yield* startProcess()
        yield* Effect.andThen(add(1), fork(Effect.all([addAndAwait(2), Child.execute({ n: 1 })], { concurrency: 2 })))
        yield* pass("200 seconds")
        assert.deepStrictEqual(seen.warnings, [])
        yield* Effect.andThen(stop, pass("70 seconds"))
        yield* assertWarning(seen.warnings, `"mail"`)
      })
    )

    timed(
      "casts and timers cause no warning while another process hosts them, or while the tenant is paused",
      0,
      Effect.gen(function*() {
        const host = yield* startProcess()
        const stop = yield* host.run(openLayer(ShopLive))
        const { run, seen } = yield* startProcess()
        const ofHosts = () => seen.warnings.filter((line) => line.includes("layerHost"))
        const send = (id: number) =>
          run(Tenant.transact(Effect.all([
            Shop.castTx("Order", { tuid: [id] }),
            Shop.castLaterTx("Order", { tuid: [id], delay: "40 seconds" })
          ])))
        yield* Effect.all([send(1), pass("2 minutes"), stop, Tenant.transact(Admin.tenants.pause()), send(2)])
        yield* pass("2 minutes")
        assert.deepStrictEqual(ofHosts(), [])
        yield* Effect.andThen(Tenant.transact(Admin.tenants.resume()), pass("59 seconds"))
        assert.sameMembers(ofHosts().map((line) => /runs the (\w+)/.exec(line)![1]), ["messages", "timers"])
      })
    )

    timed(
      "a worker that restarts during a check causes no warning",
      0,
      Effect.gen(function*() {
        const worker = yield* startProcess()
        const sleep = Effect.as(DurableClock.sleep({ name: "cool", duration: "3 days" }), "")
        const open = worker.run(openLayer(Layer.fresh(Child.toLayer(() => sleep))))
        const stop = yield* open
        const { fork, seen } = yield* startProcess()
        yield* fork(Child.execute({ n: 1 }))
        yield* Effect.all([pass("25 seconds"), stop, pass("15 seconds"), open, pass("1 minute")])
        assert.deepStrictEqual(seen.warnings, [])
      })
    )

    timed(
      "an execution that a short run has left asleep causes a warning only once it is due",
      0,
      Effect.gen(function*() {
        const { run, seen } = yield* startProcess()
        yield* run(Child.execute({ n: 1 }, { discard: true }))
        const worker = yield* startProcess()
        const stop = yield* worker.run(openLayer(Child.toLayer(() => Effect.as(Effect.sleep("3 minutes"), ""))))
        yield* Effect.all([pass("5 seconds"), stop, pass("2 minutes")])
        assert.deepStrictEqual(seen.warnings, [])
        yield* pass("2 minutes")
        yield* assertWarning(seen.warnings, `workflow "Child"`)
      })
    )

    timed(
      "a backlog that a caller of accept works through causes no warning",
      0,
      Effect.gen(function*() {
        const { fork, seen } = yield* startProcess()
        yield* Effect.forEach(Array.range(1, 20), add)
        const workOnce = Effect.flatMap(Mail.accept(), (job) => Tenant.transact(Mail.finish(Option.getOrThrow(job))))
        yield* Effect.forkChild(Effect.forever(Effect.delay(workOnce, "7 seconds")))
        yield* fork(addAndAwait(21))
        yield* pass("2 minutes")
        assert.deepStrictEqual(seen.warnings, [])
      })
    )

    const pauses = {
      "job type": [Mail.pause, Mail.resume],
      tenant: [Admin.tenants.pause(), Admin.tenants.resume()]
    }
    for (const [title, [pause, resume]] of Object.entries(pauses)) {
      timed(
        `a paused ${title} causes no warning, until it is resumed without a worker`,
        0,
        Effect.gen(function*() {
          const { fork, seen } = yield* startProcess()
          yield* Effect.andThen(Tenant.transact(pause!), fork(addAndAwait(1)))
          yield* pass("5 minutes")
          assert.deepStrictEqual(seen.warnings.filter((line) => line.includes("mail")), [])
          yield* Effect.andThen(Tenant.transact(resume!), pass("59 seconds"))
          yield* assertWarning(seen.warnings.filter((line) => line.includes("mail")), "layerWorker")
        })
      )
    }

    timed(
      "work that ends soon, or is rolled back, causes no read of the process registry",
      0,
      Effect.gen(function*() {
        const worker = yield* startProcess()
        const work = Effect.sleep("20 seconds")
        yield* worker.run(
          openLayer(Layer.merge(Mail.layerWorker(() => work), Child.toLayer(() => Effect.as(work, ""))))
        )
        const { fork, run, seen } = yield* startProcess(UNCACHED)
        yield* run(openLayer(ParentLive))
        yield* pass("1 second")
        seen.registryReads = 0
        const all = yield* fork(Effect.all([
          addAndAwait(1),
          Child.execute({ n: 1 }),
          Parent.execute({ n: 2 }),
          Effect.flip(Tenant.transact(Effect.andThen(Report.add(1, null), Effect.fail("rolled back"))))
        ], { concurrency: "unbounded" }))
        yield* Effect.andThen(pass("50 seconds"), Fiber.join(all))
        assert.deepStrictEqual(seen, { warnings: [], registryReads: 0 })
      })
    )

    timed(
      "the promise client warns too",
      0,
      Effect.gen(function*() {
        const { context, seen } = yield* startProcess()
        const layer = Layer.succeedContext(Context.merge(yield* Effect.context<never>(), context))
        const runtime = yield* Effect.promise(() => DgenPromise.make(layer))
        yield* add(1)
        const abort = new AbortController()
        const ended = runtime.jobs(Mail).awaitEnd(1, { signal: abort.signal }).catch(() => {})
        yield* pass("59 seconds")
        abort.abort()
        yield* Effect.promise(() => ended.then(runtime.dispose))
        yield* assertWarning(seen.warnings, `"mail"`)
      })
    )
  })
})

it.effect("a worker in another tenant layer stays alive under a TestClock, where its heartbeats are dormant", () =>
  Effect.gen(function*() {
    const worker = yield* startProcess()
    yield* worker.run(openLayer(Mail.layerWorker(() => Effect.void)))
    const { fork, seen } = yield* startProcess()
    yield* Tenant.transact(
      Effect.andThen(Mail.setLimits({ rateLimit: { limit: 1, window: "1 day" } }), Mail.add(1, null))
    )
    yield* Effect.andThen(fork(addAndAwait(2)), idle)
    for (let minutes = 0; minutes < 10; minutes++) yield* Effect.andThen(TestClock.adjust("1 minute"), idle)
    assert.deepStrictEqual(seen.warnings, [])
    seen.registryReads = 0
    yield* Effect.andThen(TestClock.adjust("20 hours"), idle)
    assert.strictEqual(seen.registryReads, 0, "the check of the backlog is dormant too")
  }).pipe(Effect.scoped, Effect.provide(Layer.provideMerge(Tenant.layer(["clock"]), MemoryBackend.layer))))

it.live("adds and starts leave no timer that would keep a script alive", () =>
  Effect.gen(function*() {
    const countTimers = () => process.getActiveResourcesInfo().filter((kind) => kind === "Timeout").length
    const before = countTimers()
    yield* Effect.all([add(1), Tenant.transact(DgenWorkflow.startTx(Child, { n: 1 })), idle])
    assert.isAtMost(countTimers(), before)
  }).pipe(Effect.provide(Layer.provideMerge(Tenant.layer(["script"]), MemoryBackend.layer))))
