/** Tests that removing an item costs no more than creating it, and that the stored items level off at half of the capacity. */
import { assert } from "@effect/vitest"
import { Array, Deferred, Effect, Layer, Schema, Struct } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant, type Tuple } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import type { World } from "../../../../src/testing/Simulation.ts"
import { NIGHTLY } from "../../../support/tier.ts"
import { countKeys, tenant, test } from "../counters.ts"
import { LimitedStore } from "../limitedStore.ts"

const FEW_SERVERS = 5
const HISTORY = 3

interface Kind {
  /** What one key of each stored item contains. */
  readonly keyPart: Tuple.Tuple
  /** What removes the items, and what `create` needs. */
  readonly layer: Layer.Layer<never, unknown, Tenant.Tenant>
  readonly create: (id: number) => Effect.Effect<unknown, unknown, any>
}

const makeKinds = (retention: number) => {
  const shape = {
    state: Schema.Int,
    messages: { Pay: DgenServer.call(), Emit: DgenServer.call() },
    events: Schema.Null,
    eventRetention: retention,
    idempotencyRetention: retention
  } as const
  class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...shape, hosted: true }) {}
  class Started extends DgenServer.Service<Started>()("Started", shape) {}
  class Recorded extends DgenServer.Service<Recorded>()("Recorded", { ...shape, hosted: true, history: HISTORY }) {}
  const pay = (_: void, n: number) => DgenServer.reply(undefined, n + 1)
  const plain = { init: Effect.succeed(0), handlers: { Pay: pay, Emit: pay } }
  const host = Hosted.layerHost(Hosted.behaviour({
    ...plain,
    handlers: { Pay: pay, Emit: (_, n) => Effect.as(Hosted.emitSelfTx(null), pay(_, n)) }
  }))
  const callHost = (tag: "Pay" | "Emit", servers: number) => (id: number) =>
    Effect.flatMap(
      Hosted.client({ tuid: [id % servers] }),
      (server) => server.call(tag, undefined, tag === "Pay" ? { idempotencyKey: `${id}` } : {})
    )
  const start = (id: number) => Started.start(Started.behaviour(plain), { tuid: [id] })
  const Mails = Jobs.make("mails", { data: Schema.Null, leaseTimeout: "4 seconds", retention: { finished: retention } })
  const sent = new Set<unknown>()
  const Order = Workflow.make("Order", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })
  const orders = Order.toLayer(() => Activity.make({ name: "charge", execute: Effect.void }))
  const expiring = {
    "keys of many servers": { keyPart: ["idem"], layer: host, create: callHost("Pay", Infinity) },
    "keys of few servers": { keyPart: ["idem"], layer: host, create: callHost("Pay", FEW_SERVERS) },
    "keys of started servers that have stopped": {
      keyPart: ["idem"],
      layer: Layer.effectDiscard(start(-1)),
      create: (id) =>
        Effect.scoped(Effect.flatMap(start(id), (server) => server.call("Pay", undefined, { idempotencyKey: "key" })))
    },
    "events of many servers": { keyPart: ["order"], layer: host, create: callHost("Emit", Infinity) },
    "events of few servers": { keyPart: ["order"], layer: host, create: callHost("Emit", FEW_SERVERS) },
    "jobs": {
      keyPart: ["mails", "job"],
      layer: Mails.layerWorker(({ id }) => Effect.sync(() => void sent.add(id)), { concurrency: 32 }),
      create: (id) =>
        Effect.andThen(
          Effect.andThen(Effect.sync(() => sent.delete(id)), Tenant.transact(Mails.add(id, null))),
          Effect.repeat(Effect.sleep(20), { until: () => sent.has(id) })
        )
    },
    "executions": {
      keyPart: ["Order", "state"],
      layer: Layer.provideMerge(orders, DgenWorkflow.layer({ retention, leaseTimeout: "8 seconds" })),
      create: (id) => Order.execute({ id })
    }
  } satisfies Record<string, Kind>
  const history: Kind = {
    keyPart: ["history"],
    layer: Recorded.layerHost(Recorded.behaviour(plain)),
    create: (id) => Effect.flatMap(Recorded.client({ tuid: [id % FEW_SERVERS] }), (server) => server.call("Pay"))
  }
  return { expiring, history }
}

/** Starts a process that runs `program` beside the kind's layer. */
const spawn = (world: World, store: LimitedStore, { layer }: Kind, program: Effect.Effect<unknown, unknown, any>) =>
  world.spawn(
    "application",
    store.provide(Effect.provide(program, Layer.provideMerge(layer, Layer.fresh(tenant))) as Effect.Effect<unknown>)
  )

/** Runs `program` in a process on a distant store, and returns what that has cost. */
const costOf = Effect.fnUntraced(function*(world: World, kind: Kind, program: Effect.Effect<unknown, unknown, any>) {
  const store = new LimitedStore(Infinity)
  store.roundTripMillis = 1
  yield* Effect.flatten((yield* spawn(world, store, kind, Effect.andThen(program, Tenant.runUntilIdle()))).exit)
  return store.counts
})

const createAll = ({ create }: Kind, from: number, count: number, concurrency: number) =>
  Effect.forEach(Array.range(from, from + count - 1), create, { concurrency, discard: true })

const LASTING = makeKinds(3_600_000)

for (const [name, kind] of Object.entries<Kind>(LASTING.expiring)) {
  test(`removing ${name} takes no more reads, writes, commits or round trips than creating them`, (world) =>
    Effect.gen(function*() {
      const COUNT = 400
      const creation = yield* costOf(world, kind, createAll(kind, 0, COUNT, 16))
      yield* Effect.sleep("2 hours")
      assert.strictEqual(yield* countKeys(kind.keyPart), COUNT)
      const removal = yield* costOf(world, kind, Effect.void)
      assert.strictEqual(yield* countKeys(kind.keyPart), 0)
      for (const cost of Struct.keys(creation)) assert.isAtMost(removal[cost], creation[cost], cost)
    }))
}

test("removing an entry of a history adds one write to the commit that appends the next", (world) =>
  Effect.gen(function*() {
    const kind = LASTING.history
    const COUNT = FEW_SERVERS * (HISTORY - 1)
    yield* costOf(world, kind, createAll(kind, 0, FEW_SERVERS, 1))
    const filling = yield* costOf(world, kind, createAll(kind, 0, COUNT, 1))
    const full = yield* costOf(world, kind, createAll(kind, 0, COUNT, 1))
    assert.strictEqual(yield* countKeys(kind.keyPart), FEW_SERVERS * HISTORY)
    assert.deepStrictEqual(full, { ...filling, writes: filling.writes + COUNT })
  }))

const KEYS_PER_SECOND = 1_500
const RETENTION_SECONDS = 2

/** Returns how many items 24 callers in some processes create in a second, before any has expired. */
const measureCapacity = Effect.fnUntraced(function*(world: World, kind: Kind, processes: number) {
  let next = 0
  const restore = yield* world.backup
  const store = new LimitedStore(KEYS_PER_SECOND)
  const caller = Effect.forever(Effect.suspend(() => kind.create(next++)))
  const program = Effect.replicateEffect(caller, 24 / processes, { concurrency: "unbounded" })
  const fleet = yield* Effect.replicateEffect(spawn(world, store, kind, program), processes)
  const before = yield* Effect.delay(Effect.sync(() => next), "1 second")
  yield* Effect.sleep("2 seconds")
  yield* Effect.andThen(Effect.forEach(fleet, ({ kill }) => kill), restore)
  return (next - before) / 2
})

/** Returns a function that starts a process, which creates `rate` items in a second until it is stopped. */
const makeFleet = (world: World, kind: Kind, rate: number) => {
  const store = new LimitedStore(KEYS_PER_SECOND)
  const created = { started: 0, ended: 0 }
  const create = Effect.map(Effect.suspend(() => kind.create(created.started++)), () => created.ended++)
  const produce = Effect.forever(Effect.delay(Effect.forkChild(create), 1_000 / rate))
  const start = Effect.gen(function*() {
    const stopped = yield* Deferred.make<void>()
    const { exit, kill } = yield* spawn(world, store, kind, Effect.raceFirst(produce, Deferred.await(stopped)))
    return { kill, stop: Effect.andThen(Deferred.succeed(stopped, undefined), exit) }
  })
  return { created, start }
}

/** Asserts that the store takes the load, and that the stored items grow by less than a tenth of the new ones. */
const assertLevel = Effect.fnUntraced(function*(kind: Kind, rate: number, created: { readonly ended: number }) {
  // Removal goes in passes, so each period contains a whole one.
  const SECONDS = 8
  const sample = Effect.replicateEffect(Effect.delay(countKeys(kind.keyPart), "1 second"), SECONDS)
  const first = yield* sample
  const before = created.ended
  const second = yield* sample
  const added = created.ended - before
  assert.isAbove(added, 0.8 * rate * SECONDS)
  // Lasting growth raises both the peak and the trough. Processes that conflict and back off raise only the peak.
  const growths = [Math.max, Math.min].map((extreme) => extreme(...second) - extreme(...first))
  assert.isBelow(Math.min(...growths), added / 10)
})

/** The other kinds are left to the full tier. */
const IN_GATE = new Set(["keys of few servers", "keys of started servers that have stopped", "executions"])

const BRIEF = makeKinds(1_000 * RETENTION_SECONDS)

for (const name of Struct.keys(BRIEF.expiring)) {
  const [lasting, kind] = [LASTING.expiring[name], BRIEF.expiring[name]]
  const tier = IN_GATE.has(name) ? {} : NIGHTLY

  test(`${name} level off at half of the capacity`, (world) =>
    Effect.gen(function*() {
      const rate = (yield* measureCapacity(world, lasting, 1)) / 2
      const { created, start } = makeFleet(world, kind, rate)
      yield* start
      yield* Effect.sleep("4 seconds")
      yield* assertLevel(kind, rate, created)
    }), tier)

  test(`${name} level off in three processes, after a crash and a rolling deploy`, (world) =>
    Effect.gen(function*() {
      const rate = (yield* measureCapacity(world, lasting, 3)) / 2
      const { created, start } = makeFleet(world, kind, rate / 3)
      const [crashing, ...old] = yield* Effect.replicateEffect(start, 3)
      yield* Effect.delay(Effect.andThen(crashing!.kill, start), "4 seconds")
      for (const { stop } of old) yield* Effect.delay(Effect.andThen(start, stop), "2 seconds")
      yield* Effect.sleep("2 seconds")
      yield* assertLevel(kind, rate, created)
    }), tier)
}

test("a history levels off in three processes at half of the capacity, after a crash", (world) =>
  Effect.gen(function*() {
    const kind = BRIEF.history
    const rate = (yield* measureCapacity(world, kind, 3)) / 2
    const { created, start } = makeFleet(world, kind, rate / 3)
    const [crashing] = yield* Effect.replicateEffect(start, 3)
    yield* Effect.delay(Effect.andThen(crashing!.kill, start), "2 seconds")
    yield* Effect.sleep("6 seconds")
    assert.isAbove(created.ended, 4 * rate)
    assert.strictEqual(yield* countKeys(kind.keyPart), FEW_SERVERS * HISTORY)
  }))
