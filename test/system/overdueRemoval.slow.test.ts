/** Tests that `problems` and a gauge show data that has outlived its retention, and nothing that is kept on purpose. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Exit, Layer, Logger, Metric, Schema, Scope } from "effect"
import { Admin, Backend, DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { Ended } from "../../src/internal/jobs/definition/layout.ts"
import { EventOrder } from "../../src/internal/server/features/events/layout.ts"
import { serverRemovals } from "../../src/internal/server/features/events/nextRemovals.ts"
import { Expiries } from "../../src/internal/server/storage/rows/alarmIndex.ts"
import { ensureRemovalGauge } from "../../src/internal/store/monitoring/removalGauge.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { inTenant, interceptedTenant, otherTenantLayer } from "../server/support.ts"
import { clearing, commitWith, failWith, keyOfWrite } from "../support/commits.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { inTable } from "../support/matchers.ts"

const MINUTE = 60_000

const test = (title: string, body: () => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>) =>
  itVirtual(title, () =>
    Effect.scoped(body()).pipe(
      Effect.provide(Layer.provideMerge(Tenant.layer(["a"]), [MemoryBackend.layer, Logger.layer([])])),
      Effect.provideService(Metric.MetricRegistry, new Map())
    ), "600 minutes")

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call() },
  events: Schema.Int,
  eventRetention: "5 minutes",
  idempotencyRetention: "5 minutes"
}) {}

const behaviour = Cart.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, n) => Effect.as(Effect.orDie(Cart.emitSelfTx(n)), DgenServer.reply(undefined, n + 1)) }
})

const Mails = Jobs.make("mails", {
  data: Schema.Boolean,
  maxAttempts: 1,
  retention: { finished: "5 minutes", dead: "5 minutes" }
})

const Ship = Workflow.make("Ship", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

const host = Layer.build(Layer.fresh(Cart.layerHost(behaviour)))

const worker = Layer.build(Layer.fresh(Mails.layerWorker(({ data }) => data ? Effect.void : Effect.fail("bounced"))))

const engine = Layer.build(Layer.fresh(
  Layer.provideMerge(Ship.toLayer(() => Effect.void), DgenWorkflow.layer({ retention: "5 minutes" }))
))

/** Samples the gauge without a host, whose own reads would be counted too. */
const startGauge = CurrentTenant.useSync((tenant) => ensureRemovalGauge(tenant, serverRemovals))

const add = (tuid: number, idempotencyKey: string) =>
  Effect.flatMap(Cart.client({ tuid: [tuid] }), (cart) => cart.call("Add", undefined, { idempotencyKey }))

/** Runs everything, and stores one row of each kind, which expires in five minutes. */
const fill = Effect.gen(function*() {
  yield* Effect.all([host, worker, add(0, "first")])
  yield* Tenant.transact(Effect.all([Mails.add(1, true), Mails.add(2, false)]))
  yield* Effect.provide(Ship.execute({ id: "first" }), yield* engine)
  yield* Effect.sleep("1 second")
})

/** Runs an effect in a process of its own, which then stops. */
const inShortProcess = <E>(effect: Effect.Effect<unknown, E, Tenant.Tenant | Scope.Scope>) =>
  Effect.scoped(Effect.flatMap(otherTenantLayer, (tenant) => inTenant(tenant)(Effect.scoped(effect))))

/** The lateness in minutes of each kind of data that is late. */
const gauges = Effect.map(Metric.snapshot, (all) =>
  Object.fromEntries(
    all.filter(({ id, state }) => id === "effect_dgen_removal_lateness_millis" && (state as any).value > 0)
      .map(({ attributes, state }) => [attributes!.data, Math.round((state as any).value / MINUTE)])
  ))

const problems = Effect.map(
  Admin.tenants.problems(),
  ({ at, items }) =>
    items.filter(({ _tag }) => _tag === "overdueRemoval").map(({ description, startedAt, subject }) => {
      const minutes = Math.round((at.epochMilliseconds - startedAt!.epochMilliseconds) / MINUTE)
      return `${Admin.formatSubject(subject)}: ${description} ${minutes}`
    })
)

const assertNothingOverdue = Effect.map(Effect.all([problems, gauges]), (all) => assert.deepStrictEqual(all, [[], {}]))

/** Builds a process whose commits fail while `isStuck`, if they delete from an expiry index. */
const stuckProcess = Effect.gen(function*() {
  const fault = { isStuck: false }
  const isExpiryIndex = inTable(Expiries, EventOrder, Ended)
  const isRemoval = commitWith(clearing((write) => isExpiryIndex(keyOfWrite(write))))
  const tenant = yield* interceptedTenant({
    before: (request) => fault.isStuck && isRemoval(request) ? failWith("Unavailable") : Effect.void
  })
  return { fault, run: inTenant(tenant) }
})

test(
  "stuck cleaners are reported with what is overdue and since when, until they have caught up",
  Effect.fnUntraced(function*() {
    const { fault, run } = yield* stuckProcess
    yield* run(fill)
    fault.isStuck = true
    yield* Effect.andThen(Effect.sleep("5 minutes"), assertNothingOverdue)
    yield* Effect.sleep("10 minutes")
    assert.sameMembers(yield* problems, [
      "Cart: Expired idempotency keys have not been removed. 10",
      "Cart: Expired events have not been removed. 10",
      `jobs of type "mails": Expired finished jobs have not been removed. 10`,
      `jobs of type "mails": Expired dead jobs have not been removed. 10`,
      "workflow Ship: Expired executions have not been removed. 10"
    ])
    const expected = { idempotencyKeys: 10, events: 10, finishedJobs: 10, deadJobs: 10, executions: 10 }
    assert.deepStrictEqual(yield* gauges, expected)
    fault.isStuck = false
    yield* Effect.andThen(Effect.sleep("3 minutes"), assertNothingOverdue)
  })
)

test(
  "problems needs no running process, and leaves out the dead jobs of a type without a worker",
  Effect.fnUntraced(function*() {
    yield* Effect.andThen(inShortProcess(fill), Effect.sleep("65 minutes"))
    assert.sameMembers(yield* problems, [
      "Cart: Expired idempotency keys have not been removed. 60",
      "Cart: Expired events have not been removed. 60",
      `jobs of type "mails": Expired finished jobs have not been removed. 60`,
      "workflow Ship: Expired executions have not been removed. 60"
    ])
  })
)

test(
  "the gauge of another definition's host shows that no host removes the data of inline calls",
  Effect.fnUntraced(function*() {
    class Shelf extends DgenServer.Service<Shelf>()("Shelf", { hosted: true, state: Schema.Int, messages: {} }) {}
    yield* inShortProcess(host)
    yield* Layer.build(Shelf.layerHost(Shelf.behaviour({ init: Effect.succeed(0), handlers: {} })))
    yield* Effect.all([Layer.build(Cart.layerInline(behaviour)), add(0, "first"), Effect.sleep("65 minutes")])
    assert.deepStrictEqual(yield* gauges, { idempotencyKeys: 60, events: 60 })
    yield* Effect.all([inShortProcess(Effect.andThen(host, Effect.sleep("2 minutes"))), assertNothingOverdue])
  })
)

test(
  "the lateness of a server with a backlog of keys is that of its oldest key, although its sweeps continue",
  Effect.fnUntraced(function*() {
    yield* inShortProcess(Effect.gen(function*() {
      yield* host
      yield* Effect.forEach(Array.from({ length: 1_200 }), (_, n) => add(0, `key ${n}`), { concurrency: 50 })
    }))
    yield* Effect.sleep("65 minutes")
    let sweeps = 0
    const isSweep = commitWith(clearing("expiry"))
    const tenant = yield* interceptedTenant({
      before: (request) =>
        isSweep(request) && sweeps++ > 0 ?
          failWith("Unavailable")
          : Effect.void
    })
    yield* Effect.andThen(inTenant(tenant)(host), Effect.sleep("10 seconds"))
    assert.isAbove(sweeps, 1)
    assert.include(yield* problems, "Cart: Expired idempotency keys have not been removed. 60")
  })
)

test(
  "a paused tenant has no overdue data, and a stuck cleaner shows again when it resumes",
  Effect.fnUntraced(function*() {
    const { fault, run } = yield* stuckProcess
    yield* run(fill)
    fault.isStuck = true
    yield* Effect.all([Tenant.transact(Admin.tenants.pause()), Effect.sleep("13 minutes"), assertNothingOverdue])
    yield* Effect.andThen(Tenant.transact(Admin.tenants.resume()), Effect.sleep("2 minutes"))
    assert.include(yield* gauges, { idempotencyKeys: 10, finishedJobs: 10 })
    yield* Effect.all([Tenant.transact(Admin.tenants.pause()), Effect.sleep("2 minutes"), assertNothingOverdue])
    fault.isStuck = false
  })
)

test(
  "events that a projection has not consumed are not overdue",
  Effect.fnUntraced(function*() {
    const projection = Cart.layerProjection("totals", () => Effect.void)
    yield* inShortProcess(Effect.andThen(Layer.build(projection), Effect.sleep("1 second")))
    yield* Effect.all([host, add(0, "first"), Effect.sleep("30 minutes"), assertNothingOverdue])
    assert.deepStrictEqual((yield* Admin.tenants.problems()).items.map(({ _tag }) => _tag), ["laggingProjection"])
  })
)

test(
  "cleaners that keep up cause no problem, and a stopped process no longer counts in the gauge",
  Effect.fnUntraced(function*() {
    const scope = yield* Scope.fork(yield* Scope.Scope)
    const { fault, run } = yield* Scope.provide(stuckProcess, scope)
    yield* Scope.provide(run(fill), scope)
    for (let minute = 0; minute < 12; minute++) {
      yield* Effect.all([run(add(minute % 2, `key ${minute}`)), Effect.sleep("1 minute"), assertNothingOverdue])
    }
    fault.isStuck = true
    yield* Effect.sleep("5 minutes")
    assert.hasAllKeys(yield* gauges, ["idempotencyKeys", "events"])
    yield* Scope.close(scope, Exit.void)
    assert.deepStrictEqual(yield* gauges, {})
  })
)

test(
  "the shorter retention of a stopped canary no longer counts once another host has started",
  Effect.fnUntraced(function*() {
    class Stable extends DgenServer.Service<Stable>()("Cart", {
      hosted: true,
      state: Schema.Int,
      messages: {},
      events: Schema.Int,
      eventRetention: "1 day"
    }) {}
    const stable = Layer.build(
      Layer.fresh(Stable.layerHost(Stable.behaviour({ init: Effect.succeed(0), handlers: {} })))
    )
    yield* Effect.all([stable, inShortProcess(Effect.andThen(host, add(0, "first"))), Effect.sleep("15 minutes")])
    assert.deepStrictEqual(yield* problems, ["Cart: Expired events have not been removed. 10"])
    yield* Effect.all([inShortProcess(stable), Effect.sleep("2 minutes"), assertNothingOverdue])
  })
)

test(
  "the counters that the alert compares show as much removed as added, once everything has expired",
  Effect.fnUntraced(function*() {
    const totals = (...names: ReadonlyArray<string>) =>
      Effect.map(
        Metric.snapshot,
        (all) =>
          names.map((name) =>
            all.reduce((sum, { id, state }) => id === `effect_dgen_${name}_total` ? sum + (state as any).count : sum, 0)
          )
      )
    const added = totals("idempotency_keys_added", "events_emitted", "jobs_finished", "jobs_dead", "workflows_ended")
    const removed = totals("idempotency_keys_removed", "events_removed", "jobs_removed")
    const { fault, run } = yield* stuckProcess
    yield* run(fill)
    // Neither a duplicate nor a call without a key adds a key.
    yield* run(Effect.all([add(0, "first"), Effect.flatMap(Cart.client({ tuid: [0] }), (cart) => cart.call("Add"))]))
    assert.deepStrictEqual(yield* added, [1, 2, 1, 1, 1])
    fault.isStuck = true
    assert.deepStrictEqual(yield* Effect.delay(removed, "7 minutes"), [0, 0, 0])
    fault.isStuck = false
    assert.deepStrictEqual(yield* Effect.delay(removed, "3 minutes"), [1, 2, 3])
  })
)

for (const knowsVersions of [true, false]) {
  test(
    `a process with 100 tenants removes their keys in time, ${knowsVersions ? "with" : "without"} directory versions`,
    Effect.fnUntraced(function*() {
      const backend = yield* Backend.Backend
      const open = (n: number) => Effect.tap(Layer.build(Tenant.layer([`${n}`])), (all) => Effect.provide(host, all))
      const tenants = yield* Effect.all(Array.from({ length: 100 }, (_, n) => open(n))).pipe(
        Effect.provideService(Backend.Backend, knowsVersions ? backend : { ...backend, directoryVersion: undefined })
      )
      const active = tenants.slice(0, 10)
      yield* Effect.sleep("10 seconds")
      for (const tenant of active) yield* Effect.provide(add(0, "first"), tenant)
      yield* Effect.sleep("8 minutes")
      for (const tenant of active) yield* Effect.provide(assertNothingOverdue, tenant)
    })
  )

  test(
    `an idle tenant is not sampled on a backend that ${knowsVersions ? "can" : "cannot"} tell whether it has changed`,
    Effect.fnUntraced(function*() {
      const backend = yield* Backend.Backend
      const counts = { reads: 0 }
      const tenant = yield* interceptedTenant({ reads: () => counts.reads++ }).pipe(
        Effect.provideService(Backend.Backend, knowsVersions ? backend : { ...backend, directoryVersion: undefined })
      )
      yield* inTenant(tenant)(Effect.andThen(startGauge, Effect.sleep("3 minutes")))
      assert.isAbove(counts.reads, 0)
      counts.reads = 0
      yield* Effect.sleep("1 hour")
      assert.strictEqual(counts.reads, 0)
    })
  )
}

test(
  "a sample reads as many rows for 1,000 overdue servers as for 400",
  Effect.fnUntraced(function*() {
    const rowsFor = Effect.fnUntraced(function*(servers: number) {
      const startMillis = yield* Clock.currentTimeMillis
      const addAll = Effect.forEach(Array.from({ length: servers }), (_, n) => add(n, `${startMillis}`))
      yield* inShortProcess(Effect.andThen(Layer.build(Layer.fresh(Cart.layerInline(behaviour))), addAll))
      yield* Effect.sleep("10 minutes")
      let count = 0
      const tenant = yield* interceptedTenant({ rows: ({ length }) => count += length })
      yield* Effect.scoped(Effect.andThen(
        inTenant(tenant)(startGauge),
        Effect.sleep("90 seconds")
      ))
      assert.hasAllKeys(yield* gauges, ["idempotencyKeys", "events"])
      return count
    })
    yield* inShortProcess(host)
    assert.strictEqual(yield* rowsFor(400), yield* rowsFor(1_000))
  })
)
