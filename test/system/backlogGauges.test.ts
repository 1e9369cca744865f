/** Tests that the gauges report work that waits while nothing consumes it. */
import { assert } from "@effect/vitest"
import { type Duration, Effect, Latch, Layer, Logger, Metric, Schema, type Scope } from "effect"
import { Admin, type Backend, DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { interceptedTenant } from "../server/support.ts"
import { clearing, commitWith } from "../support/commits.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { byTier } from "../support/tier.ts"

const test = (title: string, body: () => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>) =>
  itVirtual(title, () =>
    Effect.scoped(body()).pipe(
      Effect.provide(Layer.provideMerge(Tenant.layer(["a"]), [MemoryBackend.layer, Logger.layer([])])),
      Effect.provideService(Metric.MetricRegistry, new Map())
    ), "30 minutes")

const gauge = (name: string) =>
  Effect.map(Metric.snapshot, (all): number => (all.find(({ id }) => id === `effect_dgen_${name}`)!.state as any).value)

const inTenant = (path: string) => <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.flatMap(Layer.build(Layer.fresh(Tenant.layer([path]))), (tenant) => Effect.provide(effect, tenant))

const define = (hosted: boolean) => {
  class Box extends DgenServer.Service<Box>()("Box", {
    hosted: hosted as true,
    state: Schema.Int,
    messages: { Put: DgenServer.cast(), Block: DgenServer.cast(), Crash: DgenServer.cast() },
    actions: { Wait: Schema.Int }
  }) {}
  const behaviour = Box.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Put: (_, n) => DgenServer.noReply(n),
      Block: (_, n) => DgenServer.noReply(n, [Box.action("Wait", n)]),
      Crash: () => Effect.die("a bug")
    }
  })
  const gate = Latch.makeUnsafe(false)
  const actions = Box.layerActions({ Wait: () => gate.await })
  const run: Effect.Effect<unknown, unknown, Tenant.Tenant | Scope.Scope> = hosted
    ? Effect.suspend(() => Layer.build(Layer.provide(Box.layerHost(behaviour, { maxActions: 1 }), actions)))
    : Effect.provide((Box as any).start(behaviour, { tuid: [0] }) as Effect.Effect<unknown>, actions)
  const cast = (id: number, tag: "Put" | "Block" | "Crash", count = 1) =>
    Effect.flatMap(
      Box.client({ tuid: [id] }),
      (client) => client.castAll(Array.from({ length: count }, () => [tag as "Put"] as const))
    )
  const putLater = (id: number, delay: Duration.Input) =>
    Effect.flatMap(Box.client({ tuid: [id] }), (client) => client.castLater("Put", undefined, { delay }))
  return { cast, gate, putLater, run }
}

for (const kind of ["hosted", "started"]) {
  test(
    `the gauges count the messages behind the action of a ${kind} server, until they are handled`,
    Effect.fnUntraced(function*() {
      const { cast, gate, run } = define(kind === "hosted")
      yield* Effect.all([
        run,
        cast(0, "Block"),
        Effect.sleep("5 seconds"),
        cast(0, "Put", 7),
        Effect.sleep("10 seconds")
      ])
      assert.strictEqual(yield* gauge("queue_length"), 7)
      assert.closeTo(yield* gauge("oldest_message_age_millis"), 10_000, 3_000)
      yield* Effect.andThen(gate.open, Effect.sleep("3 seconds"))
      assert.strictEqual(yield* gauge("queue_length"), 0)
      assert.strictEqual(yield* gauge("oldest_message_age_millis"), 0)
    })
  )
}

/** The subject's kind and the age of each problem with late timers. */
const lateTimers = Effect.map(
  Admin.tenants.problems(),
  ({ at, items }) =>
    items.filter(({ _tag }) => _tag === "lateTimers")
      .map(({ startedAt, subject }) => [subject._tag, at.epochMilliseconds - startedAt!.epochMilliseconds])
)

test(
  "timers that a running host has not fired are a problem, and the gauge has their lateness until they fire",
  Effect.fnUntraced(function*() {
    const { putLater, run } = define(true)
    const firing = Latch.makeUnsafe(false)
    const isFiring = commitWith(clearing("alarm"))
    const host = yield* interceptedTenant({ before: (request) => isFiring(request) ? firing.await : Effect.void })
    yield* Effect.all([putLater(1, "10 seconds"), putLater(2, "20 seconds"), putLater(3, "1 day")])
    yield* Effect.andThen(Effect.provide(run, host), Effect.sleep("5 seconds"))
    assert.deepStrictEqual([yield* gauge("timer_lateness_millis"), yield* lateTimers], [0, []])
    yield* Effect.sleep("95 seconds")
    assert.deepStrictEqual(
      [yield* gauge("timer_lateness_millis"), yield* lateTimers],
      [90_000, [[
        "Definition",
        90_000
      ]]]
    )
    yield* Effect.andThen(firing.open, Effect.sleep("10 seconds"))
    assert.deepStrictEqual([yield* gauge("timer_lateness_millis"), yield* lateTimers], [0, []])
  })
)

test(
  "the timers of a blocked hosted server are a problem if they are too many to fire at once",
  Effect.fnUntraced(function*() {
    const { cast, putLater, run } = define(true)
    yield* Effect.replicateEffect(putLater(0, "10 seconds"), 501)
    yield* Effect.all([run, cast(0, "Block"), Effect.sleep("100 seconds")])
    assert.deepStrictEqual(yield* lateTimers, [["Server", 90_000]])
  })
)

test(
  "the timer of a blocked started server is a problem, and the gauge has its lateness until it fires",
  Effect.fnUntraced(function*() {
    const { cast, gate, putLater, run } = define(false)
    yield* Effect.all([run, cast(0, "Block"), putLater(0, "10 seconds"), Effect.sleep("100 seconds")])
    assert.closeTo(yield* gauge("timer_lateness_millis"), 90_000, 15_000)
    assert.deepStrictEqual(yield* lateTimers, [["Server", 90_000]])
    yield* Effect.andThen(gate.open, Effect.sleep("3 seconds"))
    assert.deepStrictEqual([yield* gauge("timer_lateness_millis"), yield* lateTimers], [0, []])
  })
)

test(
  "the queue length includes servers that have had no turn, and one long queue among them",
  Effect.fnUntraced(function*() {
    const { cast, run } = define(true)
    const servers = byTier({ quick: 600, full: 11_000 })
    yield* Effect.all([run, cast(0, "Block"), Effect.sleep(100)])
    yield* Effect.forEach(Array(servers).keys(), (id) => cast(id, "Put", 2), { concurrency: 100 })
    yield* Effect.sleep("8 seconds")
    assert.strictEqual(yield* gauge("queue_length"), 2 * servers)
    // The samples of a quiet backlog are 18 seconds apart, and a pass of two reads 256 queues of each page.
    yield* Effect.andThen(cast(77, "Put", 500), Effect.sleep(servers * 140))
    assert.strictEqual(yield* gauge("queue_length"), 2 * servers + 500)
  })
)

test(
  "two hosts of a tenant count each crashing server once, and the queues of tenants add up",
  Effect.fnUntraced(function*() {
    const { cast, run } = define(true)
    const fill = Effect.forEach([1, 2, 3, 4, 5, 6], (id) => cast(id, "Crash", 3))
    yield* Effect.all([
      run,
      inTenant("a")(run),
      fill,
      inTenant("b")(Effect.andThen(run, fill)),
      Effect.sleep("4 seconds")
    ])
    assert.strictEqual(yield* gauge("queue_length"), 36)
  })
)

test(
  "pending jobs add up over tenants, age under a rate limit, and are not reported after their workers stop",
  Effect.fnUntraced(function*() {
    const Mail = Jobs.make("mail", { data: Schema.Int, rateLimit: { limit: 1, window: "1 hour" } })
    const fill = (ids: ReadonlyArray<number>) =>
      Effect.andThen(
        Tenant.transact(Effect.forEach(ids, (id) => Mail.add(id, id))),
        Layer.build(Mail.layerWorker(({ data }) => Effect.succeed(Jobs.finalData(data))))
      )
    yield* Effect.scoped(Effect.gen(function*() {
      yield* Effect.all([fill([1, 2, 3, 4]), inTenant("b")(fill([1, 2])), Effect.sleep("25 seconds")])
      assert.strictEqual(yield* gauge("jobs_pending"), 4)
      assert.closeTo(yield* gauge("jobs_oldest_age_millis"), 25_000, 2_000)
    }))
    assert.strictEqual(yield* gauge("jobs_pending"), 0)
  })
)

const Limited = Jobs.make("limited", { data: Schema.Int, rateLimit: { limit: 1, window: "1 hour" } })
const pauses = { "job type": [Limited.pause, Limited.resume], tenant: [Admin.tenants.pause(), Admin.tenants.resume()] }

for (const [title, [pause, resume]] of Object.entries(pauses)) {
  test(
    `the jobs of a paused ${title} have no age, until it is resumed`,
    Effect.fnUntraced(function*() {
      yield* Tenant.transact(Effect.forEach([1, 2], (id) => Limited.add(id, id)))
      yield* Layer.build(Limited.layerWorker(() => Effect.void))
      yield* Effect.all([Effect.sleep("20 seconds"), Tenant.transact(pause!), Effect.sleep("20 seconds")])
      assert.strictEqual(yield* gauge("jobs_oldest_age_millis"), 0)
      yield* Effect.andThen(Tenant.transact(resume!), Effect.sleep("5 seconds"))
      assert.closeTo(yield* gauge("jobs_oldest_age_millis"), 45_000, 2_000)
    })
  )
}

const Long = Jobs.make("long", { data: Schema.Int })
const LongFlow = Workflow.make("Long", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => String(id) })
const takeAMinute = () => Effect.sleep("1 minute")
const addLong = (id: number) => Tenant.transact(Long.add(id, id))

const busyWorkers = {
  job: [Long.layerWorker(takeAMinute, { concurrency: 3 }), addLong, 3],
  batch: [Long.layerBatchWorker(takeAMinute, { concurrency: 2, maxJobs: 2 }), addLong, 2],
  workflow: [
    Layer.provide(
      LongFlow.toLayer(() => Activity.make({ name: "long", execute: takeAMinute() })),
      DgenWorkflow.layer()
    ),
    (id: number) => Tenant.transact(DgenWorkflow.startTx(LongFlow, { id })),
    3
  ]
} as const

for (const [kind, [worker, add, slots]] of Object.entries(busyWorkers)) {
  test(
    `a ${kind} worker reports its busy slots while nothing waits, and none when its work has ended`,
    Effect.fnUntraced(function*() {
      for (const id of [1, 2, 3]) yield* add(id)
      yield* Effect.andThen(
        Layer.build(worker as Layer.Layer<never, unknown, Tenant.Tenant>),
        Effect.sleep("30 seconds")
      )
      assert.deepStrictEqual(yield* Effect.forEach(["delay_millis", "jobs_oldest_age_millis"], gauge), [0, 0])
      assert.strictEqual(yield* gauge("jobs_busy_slots"), slots)
      yield* Effect.sleep("1 minute")
      assert.strictEqual(yield* gauge("jobs_busy_slots"), 0)
    })
  )
}

test(
  "the jobs of a held key age from the end of the hold, although the worker is too busy to end it",
  Effect.fnUntraced(function*() {
    const Mail = Jobs.make("mail", { data: Schema.Int, rateLimitPerConcurrencyKey: { limit: 1, window: "5 seconds" } })
    yield* Tenant.transact(Effect.forEach([1, 2], (id) => Mail.add(id, id, { concurrencyKey: "held" })))
    yield* Layer.build(Mail.layerWorker(({ id }) => id === 3 ? Effect.never : Effect.void, { shutdownGrace: 0 }))
    yield* Effect.all([Effect.sleep("1 second"), Tenant.transact(Mail.add(3, 3)), Effect.sleep("24 seconds")])
    assert.closeTo(yield* gauge("jobs_oldest_age_millis"), 20_000, 2_000)
  })
)

test(
  "the lag of a projection grows while its batch hangs, although that of another tenant is idle",
  Effect.fnUntraced(function*() {
    class Chat extends DgenServer.Service<Chat>()("Chat", {
      hosted: true,
      state: Schema.Int,
      messages: { Say: DgenServer.cast() },
      events: Schema.Int
    }) {}
    const run = Effect.suspend(() => Layer.build(Chat.layerProjection("stuck", () => Effect.never)))
    yield* Effect.all([
      run,
      Tenant.transact(Chat.emitTx(1, { tuid: [1] })),
      Effect.sleep("8 seconds"),
      inTenant("b")(run),
      Effect.sleep("1 second")
    ])
    assert.closeTo(yield* gauge("projection_lag_millis"), 9_000, 500)
  })
)
