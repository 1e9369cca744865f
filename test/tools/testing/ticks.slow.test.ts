/**
 * Under a `TestClock`, what background work writes resumes only the polls that it concerns. A tick of a timer must be
 * cheap, and whatever only a poll finds must still happen within one long `adjust`.
 */
import { assert, describe, it } from "@effect/vitest"
import { type Duration, Effect, Layer, Logger, Metric, Schedule, Schema, type Scope } from "effect"
import { Admin, Backend, BackendError, DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { DurableClock, Workflow } from "effect/workflow"
import { nextRecordRemoval } from "../../../src/internal/server/storage/expiry/expiry.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { Hosted, inOwnTenantLayer, makeApplication, Reports } from "./application.ts"

const DAY = 86_400_000

const TestLayer = Layer.provideMerge(DgenTest.layer(), Logger.layer([]))

/** Starts a job of its own type that runs `work` after `delay`, so that the test itself writes nothing at that time. */
const inBackground = Effect.fnUntraced(
  function*(delay: Duration.Input, work: Effect.Effect<unknown, unknown, Tenant.Tenant>) {
    const Later = Jobs.make("later", { data: Schema.Int })
    yield* Layer.build(Later.layerWorker(() => Effect.asVoid(Effect.orDie(work))))
    yield* Tenant.transact(Later.add("once", 0, { delay }))
  }
)

describe("the cost of a tick", () => {
  /** The ticks end before the first finished job is removed. */
  const TICKS = 5

  /** A host and a worker that have nothing to do before the test ends. */
  const startIdle = Effect.fnUntraced(function*(name: string) {
    class Idle extends DgenServer.Service<Idle>()(name, {
      hosted: true,
      state: Schema.Int,
      messages: { Tick: DgenServer.cast() },
      events: Schema.Int,
      actions: { Mail: DgenServer.durable({ payload: Schema.Int }) }
    }) {}
    const behaviour = Idle.behaviour({ init: Effect.succeed(0), handlers: { Tick: () => DgenServer.noReply(0) } })
    const IdleJobs = Jobs.make(name, { data: Schema.Int })
    yield* Layer.build(Layer.mergeAll(
      Layer.provide(Idle.layerHost(behaviour), Idle.layerActions({ Mail: () => Effect.void })),
      Idle.layerProjection("list", () => Effect.void),
      IdleJobs.layerWorker(() => Effect.void)
    ))
    yield* Effect.flatMap(Idle.client({ tuid: [0] }), (client) => client.castLater("Tick", { delay: "1000 days" }))
    yield* Tenant.transact(IdleJobs.add("late", 0, { delay: "1000 days" }))
  })

  /** Starts work that ticks once a day, and returns the effect that counts its ticks. */
  type Start = Effect.Effect<Effect.Effect<number, unknown>, unknown, Tenant.Tenant | Scope.Scope>

  const timer: Start = Effect.gen(function*() {
    yield* Layer.build(makeApplication().host)
    const client = yield* Hosted.client({ tuid: ["a"] })
    yield* client.castLater("Tick", { every: "1 day" })
    return Effect.map(client.state, (ticks) => ticks!.length)
  })

  const schedule: Start = Effect.gen(function*() {
    const { times, worker } = makeApplication()
    yield* Layer.build(Layer.merge(worker, Reports.layerCron("daily", { cron: "@daily", data: 0 })))
    return Effect.sync(() => times.reported.length)
  })

  const workflow: Start = Effect.gen(function*() {
    let ticks = 0
    const Loop = Workflow.make("Loop", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
    const layer = Loop.toLayer(Effect.fnUntraced(function*() {
      for (let day = 1; day < 100; day++) {
        yield* DurableClock.sleep({ name: `day ${day}`, duration: "1 day" })
        ticks = day
      }
    }))
    const engine = yield* Layer.build(Layer.provideMerge(layer, DgenWorkflow.layer()))
    yield* Effect.provide(Loop.execute({ id: "a" }, { discard: true }), engine)
    return Effect.sync(() => ticks)
  })

  const transactionsPerTick = Effect.fnUntraced(
    function*(start: Start, idleNames: ReadonlyArray<string>) {
      const backend = yield* Backend.Backend
      let transactions = 0
      Object.assign(backend, { begin: Effect.mapEager(backend.begin, (tx) => (transactions++, tx)) })
      yield* Effect.forEach(idleNames, startIdle)
      const countTicks = yield* start
      // The polls that the start has resumed run in this time.
      yield* TestClock.adjust("36 hours")
      transactions = 0
      yield* TestClock.adjust(TICKS * DAY)
      const perTick = transactions / TICKS
      assert.strictEqual(yield* countTicks, TICKS + 1)
      return perTick
    },
    Effect.scoped,
    Effect.provide(TestLayer),
    Effect.provide(TestClock.layer())
  )

  const cases = [["a timer", timer, 4], ["a schedule", schedule, 11], ["a workflow", workflow, 11]] as const
  for (const [name, start, limit] of cases) {
    it.live(`a tick of ${name} takes at most ${limit} transactions, and no more beside idle hosts and workers`, () =>
      Effect.gen(function*() {
        const alone = yield* transactionsPerTick(start, [])
        assert.isAtMost(alone, limit)
        assert.strictEqual(yield* transactionsPerTick(start, ["IdleA", "IdleB", "IdleC"]), alone)
      }))
  }
})

describe("within one long adjust", () => {
  /** Starts two hosts as two processes. The one with the index `failing` loses the store after ten and a half days. */
  const startHosts = Effect.fnUntraced(function*(failing: number) {
    const backend = yield* Backend.Backend
    const clock = yield* TestClock.testClockWith(Effect.succeed)
    const unavailable = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "cut" }) })
    let hasEnded = false
    for (const index of [0, 1]) {
      const isCut = () => index === failing && !hasEnded && clock.currentTimeMillisUnsafe() > 10.5 * DAY
      const begin = Effect.suspend(() => isCut() ? Effect.fail(unavailable) : backend.begin)
      const own = { ...backend, begin, processId: new Uint8Array(16).fill(index + 1) }
      yield* Layer.build(Layer.provide(inOwnTenantLayer(makeApplication().host), Layer.succeed(Backend.Backend, own)))
    }
    yield* Effect.addFinalizer(() => Effect.sync(() => hasEnded = true))
  })

  const PlainLayer = Layer.provideMerge(Tenant.layer(["test"]), Layer.merge(MemoryBackend.layer, Logger.layer([])))

  // The ids of the processes place the server on the same host in both runs, so one run is a failover.
  for (const failing of [0, 1]) {
    it.effect(`a repeating timer goes on after host ${failing} has failed`, () =>
      Effect.gen(function*() {
        yield* startHosts(failing)
        const client = yield* Hosted.client({ tuid: ["a"] })
        yield* client.castLater("Tick", { every: "1 day" })
        yield* TestClock.adjust(11 * DAY + 60_000)
        assert.lengthOf((yield* client.state)!, 11)
      }).pipe(Effect.scoped, Effect.provide(PlainLayer)))

    it.effect(`the cast of a job is handled after host ${failing} has failed`, () =>
      Effect.gen(function*() {
        yield* startHosts(failing)
        const client = yield* Hosted.client({ tuid: ["a"] })
        yield* inBackground("11 days", client.cast("Tick"))
        yield* TestClock.adjust(11 * DAY + 60_000)
        assert.lengthOf((yield* client.state)!, 1)
      }).pipe(Effect.scoped, Effect.provide(PlainLayer)))
  }

  it.effect("the idempotency key of a job's message is deleted", () =>
    Effect.gen(function*() {
      yield* Layer.build(makeApplication().host)
      const client = yield* Hosted.client({ tuid: ["a"] })
      yield* inBackground("10 days", client.cast("Tick", undefined, { idempotencyKey: "once" }))
      yield* TestClock.adjust("12 days")
      const removalMillis = yield* Tenant.transact(
        Effect.flatMap(CurrentAttempt, (tx) => nextRecordRemoval(tx, "Hosted"))
      )
      assert.strictEqual(removalMillis, Infinity)
      assert.lengthOf((yield* client.state)!, 1)
    }).pipe(Effect.scoped, Effect.provide(TestLayer)))

  it.effect("the gauge shows an idempotency key that no host is left to delete", () =>
    Effect.gen(function*() {
      const client = yield* Hosted.client({ tuid: ["a"] })
      yield* inBackground("10 days", Effect.void)
      const send = Effect.andThen(client.cast("Tick", undefined, { idempotencyKey: "once" }), DgenTest.awaitIdle())
      yield* Effect.provide(send, makeApplication().host)
      yield* TestClock.adjust("11 days")
      const gauge = (yield* Metric.snapshot).find(({ attributes, id }) =>
        id === "effect_dgen_removal_lateness_millis" && attributes?.data === "idempotencyKeys"
      )
      assert.isAbove(gauge?.type === "Gauge" ? Number(gauge.state.value) : 0, DAY)
    }).pipe(Effect.scoped, Effect.provide(TestLayer), Effect.provideService(Metric.MetricRegistry, new Map())))

  it.effect("a removed schedule goes on after another process has recreated it and stopped", () =>
    Effect.gen(function*() {
      const { times, worker } = makeApplication()
      const daily = Reports.layerCron("daily", { cron: "@daily", data: 0 })
      yield* Layer.build(Layer.merge(worker, daily))
      yield* TestClock.adjust("12 hours")
      yield* Tenant.transact(Admin.schedules.remove("reports", "daily"))
      yield* TestClock.adjust("1 day")
      yield* Effect.provide(TestClock.adjust("1 day"), inOwnTenantLayer(daily))
      yield* TestClock.adjust("1 day")
      assert.deepStrictEqual(times.reported, [2 * DAY, 3 * DAY])
    }).pipe(Effect.scoped, Effect.provide(PlainLayer)))

  const Mails = Jobs.make("mails", { data: Schema.Int })
  const mailer = Mails.layerWorker(() => Effect.void)

  it.effect("the jobs that a stopped worker has finished are removed", () =>
    Effect.gen(function*() {
      yield* inBackground("10 days", Tenant.transact(Mails.add("a", 0)))
      yield* Effect.provide(TestClock.adjust("11 days"), mailer)
      assert.strictEqual((yield* Tenant.transact(Mails.counts)).finished, 1)
      yield* TestClock.adjust("7 days")
      assert.strictEqual((yield* Tenant.transact(Mails.counts)).finished, 0)
    }).pipe(Effect.scoped, Effect.provide(TestLayer)))

  it.effect("a job without a worker is removed after another job has cancelled it", () =>
    Effect.gen(function*() {
      yield* Effect.provide(DgenTest.awaitIdle(), mailer)
      yield* Tenant.transact(Mails.add("a", 0))
      yield* inBackground("10 days", Tenant.transact(Mails.cancel("a")))
      yield* TestClock.adjust("18 days")
      assert.strictEqual((yield* Effect.flip(Tenant.transact(Mails.getState("a"))))._tag, "JobNotFound")
    }).pipe(Effect.scoped, Effect.provide(TestLayer)))

  it.effect("an action that no running version declares gives way to the next one", () =>
    Effect.gen(function*() {
      const common = { hosted: true, state: Schema.Int, messages: { Go: DgenServer.cast() } } as const
      const Mail = DgenServer.durable({ payload: Schema.Int, retry: Schedule.spaced("10 days") })
      class Older extends DgenServer.Service<Older>()("Shop", { ...common, actions: { Mail } }) {}
      class Newer extends DgenServer.Service<Newer>()("Shop", { ...common, actions: { Mail, Extra: Mail } }) {}
      const init = Effect.succeed(0)
      const actions = [Newer.action("Mail", 1), Newer.action("Extra", 2), Newer.action("Mail", 3)]
      const newer = Layer.provide(
        Newer.layerHost(Newer.behaviour({ init, handlers: { Go: () => DgenServer.noReply(0, actions) } })),
        Newer.layerActions({ Mail: () => Effect.fail("refused"), Extra: () => Effect.void })
      )
      const go = Effect.flatMap(Newer.client({ tuid: ["a"] }), (client) => client.cast("Go"))
      yield* Effect.andThen(go, DgenTest.awaitIdle()).pipe(
        Effect.provide(Layer.fresh(Layer.provideMerge(newer, Tenant.layer(["test"]))))
      )
      const sent: Array<number> = []
      yield* Layer.build(Layer.provide(
        Older.layerHost(Older.behaviour({ init, handlers: { Go: () => DgenServer.noReply(0) } })),
        Older.layerActions({ Mail: (mail) => Effect.sync(() => void sent.push(mail)) })
      ))
      yield* TestClock.adjust("11 days")
      assert.deepStrictEqual(sent, [1, 3])
    }).pipe(Effect.scoped, Effect.provide(TestLayer)))
})
