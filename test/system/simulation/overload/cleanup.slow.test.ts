/** Tests that real work goes before a backlog of expired data, on a store of limited capacity, and that the backlog still ends. */
import { assert } from "@effect/vitest"
import { Array, Clock, Deferred, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant, type Tuple } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { jobTypeOf } from "../../../../src/internal/workflows/storage/stateMachine.ts"
import type { World } from "../../../../src/testing/Simulation.ts"
import { countKeys, tenant, test } from "../counters.ts"
import { LimitedStore } from "../limitedStore.ts"

const RETENTION = "1 hour"
const KEYS_PER_SECOND = 3_000

const shape = {
  state: Schema.Null,
  messages: { Emit: DgenServer.cast({ payload: Schema.Int }), Ring: DgenServer.cast({ payload: Schema.String }) },
  events: Schema.Null,
  eventRetention: RETENTION,
  idempotencyRetention: RETENTION
} as const
class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...shape, hosted: true }) {}
class Started extends DgenServer.Service<Started>()("Started", shape) {}

const Mails = Jobs.make("mails", { data: Schema.Null, leaseTimeout: "1 second", retention: { finished: RETENTION } })
const Order = Workflow.make("Order", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })

const ignore = () => DgenServer.noReply(null)

const hostLayer = (rings = new Set<string>()) =>
  Hosted.layerHost(Hosted.behaviour({
    init: Effect.succeed(null),
    handlers: {
      Emit: (count) => Effect.as(Effect.replicateEffect(Hosted.emitSelfTx(null), count), ignore()),
      Ring: (name) => Effect.as(Effect.sync(() => rings.add(name)), ignore())
    }
  }))

const startedLayer = Layer.effectDiscard(
  Started.start(Started.behaviour({ init: Effect.succeed(null), handlers: { Emit: ignore, Ring: ignore } }), {
    tuid: ["started"],
    consumeK: 500
  })
)

const orderLayer = Layer.provideMerge(Order.toLayer(() => Effect.void), DgenWorkflow.layer({ retention: RETENTION }))

const addJobs = (name: string, count: number) =>
  Tenant.transact(Mails.addAll(Array.makeBy(count, (n) => ({ id: [name, n], data: null }))))

const times = (count: number, make: (n: number) => Effect.Effect<unknown, unknown, any>) =>
  Effect.forEach(Array.range(1, count), make, { concurrency: 100, discard: true })

interface Backlog {
  readonly size: number
  /** What the keys of the expired items contain. */
  readonly keyPart: Tuple.Tuple
  /** What creates and removes them. */
  readonly layer: Layer.Layer<never, unknown, Tenant.Tenant>
  readonly create: (size: number) => Effect.Effect<unknown, unknown, any>
}

const BACKLOGS = {
  "jobs": {
    size: 3_000,
    keyPart: ["mails", "ended"],
    layer: Mails.layerWorker(() => Effect.void, { concurrency: 200 }),
    create: (size) => addJobs("old", size)
  },
  "events": {
    size: 4_000,
    keyPart: ["Hosted", "order"],
    layer: hostLayer(),
    create: (size) => times(size / 4, (n) => Tenant.transact(Hosted.castTx("Emit", 4, { tuid: [n] })))
  },
  "records of hosted servers": {
    size: 1_000,
    keyPart: ["idem"],
    layer: hostLayer(),
    create: (size) =>
      times(size, (n) => Tenant.transact(Hosted.castTx("Emit", 0, { tuid: [n], idempotencyKey: "key" })))
  },
  "records of a started server": {
    size: 3_000,
    keyPart: ["idem"],
    layer: startedLayer,
    create: (size) =>
      Effect.flatMap(
        Started.client({ tuid: ["started"] }),
        (server) => server.castAll(Array.makeBy(size, (n) => ["Emit", 0, { idempotencyKey: `${n}` }] as const))
      )
  },
  "executions": {
    size: 400,
    keyPart: [jobTypeOf("Order"), "ended"],
    layer: orderLayer,
    create: (size) => times(size, (id) => Order.execute({ id }))
  }
} satisfies Record<string, Backlog>

/** Creates a backlog in a process that then ends, and waits until it has expired. */
const expire = Effect.fnUntraced(function*(world: World, { create, keyPart, layer, size }: Backlog) {
  const program = Effect.andThen(create(size), Effect.sleep("20 seconds"))
  const builder = yield* world.spawn(
    "builder",
    Effect.provide(program, Layer.provideMerge(layer, tenant)) as Effect.Effect<void>
  )
  yield* Effect.flatten(builder.exit)
  yield* Effect.sleep("2 hours")
  assert.strictEqual(yield* countKeys(keyPart), size)
})

const launch = (
  world: World,
  layer: Layer.Layer<never, unknown, Tenant.Tenant>,
  store = new LimitedStore(KEYS_PER_SECOND)
) => world.spawn("application", store.provide(Layer.launch(Layer.provide(layer, tenant))))

const awaitRemoval = ({ keyPart }: Backlog) =>
  Effect.repeat(Effect.delay(countKeys(keyPart), 250), { until: (count) => count === 0 })

const Due = Jobs.make("due", { data: Schema.Null })

/** Starts a worker beside `layer`, and returns how many of its due jobs run in two seconds. */
const countDueJobs = Effect.fnUntraced(function*(world: World, name: string, layer: Backlog["layer"]) {
  yield* Tenant.transact(Due.addAll(Array.makeBy(1_500, (n) => ({ id: [name, n], data: null }))))
  let count = 0
  const handle = Effect.sync(() => void count++)
  const process = yield* launch(world, Layer.merge(layer, Due.layerWorker(() => handle, { concurrency: 16 })))
  yield* Effect.sleep("2 seconds")
  yield* process.kill
  return count
})

for (const [name, backlog] of Object.entries<Backlog>(BACKLOGS)) {
  test(`due jobs run at half of their usual rate or more while expired ${name} are removed`, (world) =>
    Effect.gen(function*() {
      yield* expire(world, backlog)
      const usual = yield* countDueJobs(world, "usual", Layer.empty)
      const count = yield* countDueJobs(world, "beside", backlog.layer)
      const left = yield* countKeys(backlog.keyPart)
      assert.isAtLeast(count, usual / 2)
      assert.isAbove(left, 0, "the backlog is too small for this test")
      assert.isBelow(left, backlog.size, "the removal must not starve")
      yield* launch(world, backlog.layer)
      yield* Effect.timeout(awaitRemoval(backlog), "30 seconds")
    }))
}

for (const size of [1_000, 2_000]) {
  test(`timers fire before most of the expired records of ${size} servers are deleted`, (world) =>
    Effect.gen(function*() {
      const backlog = { ...BACKLOGS["records of hosted servers"], size }
      yield* expire(world, backlog)
      // The first timer is that of a server with an expired record, and is due before the host starts.
      yield* Tenant.transact(Hosted.castLaterTx("Ring", "overdue", { tuid: [size], delay: 0 }))
      const rings = new Set<string>()
      yield* launch(world, hostLayer(rings))
      yield* Effect.sleep(300)
      yield* Tenant.transact(Hosted.castLaterTx("Ring", "new", { tuid: [0], delay: 100 }))
      yield* Effect.repeat(Effect.sleep(10), { until: () => rings.size === 2 })
      assert.isAtMost(size - (yield* countKeys(backlog.keyPart)), 400)
    }))
}

test("a crashed worker's job runs again before a backlog of expired jobs is removed", (world) =>
  Effect.gen(function*() {
    const backlog = { ...BACKLOGS.jobs, size: 5_000 }
    const started = yield* Deferred.make<void>()
    const hang = Effect.andThen(Deferred.succeed(started, undefined), Effect.never)
    yield* expire(world, backlog)
    // This version keeps finished jobs.
    const Kept = Jobs.make("mails", { data: Schema.Null, leaseTimeout: "1 second", retention: { finished: Infinity } })
    const crashing = yield* launch(world, Kept.layerWorker(() => hang))
    yield* addJobs("crashed", 1)
    yield* Effect.andThen(Deferred.await(started), crashing.kill)
    const rescued = yield* Deferred.make<void>()
    yield* launch(world, Mails.layerWorker(() => Effect.asVoid(Deferred.succeed(rescued, undefined))))
    yield* Deferred.await(rescued)
    assert.isAbove(yield* countKeys(backlog.keyPart), backlog.size / 2)
  }))

test("a batch that waits for its turn deletes nothing after the tenant was paused", (world) =>
  Effect.gen(function*() {
    const backlog = BACKLOGS.events
    yield* expire(world, backlog)
    yield* Tenant.transact(Due.addAll(Array.makeBy(1_000, (id) => ({ id, data: null }))))
    yield* launch(world, Layer.merge(backlog.layer, Due.layerWorker(() => Effect.void, { concurrency: 16 })))
    // The pause begins just after a batch, when the next one has begun to wait.
    const awaitBatch = Effect.repeat(Effect.delay(countKeys(backlog.keyPart), 5), { until: (n) => n < backlog.size })
    const left = yield* Effect.tap(awaitBatch, Effect.sleep(20))
    yield* Tenant.transact(Admin.tenants.pause())
    yield* Effect.sleep("10 seconds")
    assert.strictEqual(yield* countKeys(backlog.keyPart), left)
  }))

test("the removal of jobs without a worker ends when a worker stores a longer retention", (world) =>
  Effect.gen(function*() {
    const backlog = { ...BACKLOGS.jobs, size: 1_000 }
    const left = countKeys(backlog.keyPart)
    yield* expire(world, backlog)
    yield* launch(world, Due.layerWorker(() => Effect.void), new LimitedStore(300))
    yield* Effect.sleep("59 seconds")
    yield* Effect.repeat(Effect.delay(left, 100), { until: (count) => count < backlog.size })
    const Kept = Jobs.make("mails", { data: Schema.Null, retention: Infinity })
    yield* launch(world, Kept.layerWorker(() => Effect.void))
    const kept = yield* Effect.delay(left, "1 second")
    assert.isAbove(kept, 0)
    assert.strictEqual(yield* Effect.delay(left, "1 minute"), kept)
  }))

test("a short run ends only when the expired records of a started server are deleted", (world) =>
  Effect.gen(function*() {
    const backlog = { ...BACKLOGS["records of a started server"], size: 1_500 }
    yield* expire(world, backlog)
    const run = Effect.provide(Tenant.runUntilIdle(), Layer.provideMerge(backlog.layer, Layer.fresh(tenant)))
    yield* Effect.flatten((yield* world.spawn("run", new LimitedStore(KEYS_PER_SECOND).provide(run))).exit)
    assert.strictEqual(yield* countKeys(backlog.keyPart), 0)
  }))

test("an otherwise idle process removes expired jobs without pauses", (world) =>
  Effect.gen(function*() {
    const backlog = BACKLOGS.jobs
    yield* expire(world, backlog)
    const store = new LimitedStore(KEYS_PER_SECOND)
    const startMillis = yield* Clock.currentTimeMillis
    yield* launch(world, backlog.layer, store)
    yield* awaitRemoval(backlog)
    assert.isAbove(store.workMillis, 0.8 * ((yield* Clock.currentTimeMillis) - startMillis))
  }))

test("a process that is never quite idle gives most of the store's time to a backlog", (world) =>
  Effect.gen(function*() {
    const backlog = BACKLOGS.jobs
    yield* expire(world, backlog)
    const store = new LimitedStore(KEYS_PER_SECOND)
    let next = 0
    const trickle = Effect.forever(Effect.delay(Tenant.transact(Effect.suspend(() => Due.add(next++, null))), 50))
    const startMillis = yield* Clock.currentTimeMillis
    yield* launch(world, Layer.merge(backlog.layer, Layer.effectDiscard(Effect.forkScoped(trickle))), store)
    yield* awaitRemoval(backlog)
    assert.isAbove(store.workMillis, 0.5 * ((yield* Clock.currentTimeMillis) - startMillis))
  }))

test("expired jobs do not accumulate while jobs arrive at about half of the store's capacity", (world) =>
  Effect.gen(function*() {
    const Brief = Jobs.make("brief", { data: Schema.Null, leaseTimeout: "4 seconds", retention: { finished: 2_000 } })
    const JOBS_PER_SECOND = 150
    let next = 0
    const add = Effect.suspend(() => Tenant.transact(Brief.add(next++, null)))
    const produce = Effect.forever(Effect.delay(Effect.forkScoped(add), 1_000 / JOBS_PER_SECOND))
    const worker = Brief.layerWorker(() => Effect.void, { concurrency: 16 })
    yield* launch(world, Layer.merge(worker, Layer.effectDiscard(Effect.forkScoped(produce))))
    yield* Effect.sleep("15 seconds")
    const { finished, pending } = yield* Tenant.transact(Brief.counts)
    assert.isBelow(pending, JOBS_PER_SECOND / 2)
    // The jobs of the retention, of the cleaner's interval of a second, and of one more second for its work.
    assert.isAtMost(finished, 4 * JOBS_PER_SECOND)
  }))
