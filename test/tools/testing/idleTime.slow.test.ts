/** Under a `TestClock`, the cost of idle time must not depend on its length, whatever is stored or waiting. */
import { assert, it } from "@effect/vitest"
import { Duration, Effect, Layer, Logger, Random, Schema, type Scope, Stream } from "effect"
import { Admin, type Backend, DgenPersistence, DgenServer, DgenWorkflow, Jobs, Tenant, Transaction } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { PersistedQueue } from "effect/persistence"
import { TestClock } from "effect/testing"
import { DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { seeds } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { inOwnTenantLayer, makeApplication, Reports, Started } from "./application.ts"

/** After the end of each test. */
const LATER = "1000 days"

/** A loop that never rests fails the test at this count, long before the test's timeout. */
const MAX_WAKE_UPS = 2_000

/** Advances the clock, and counts the times at which anything wakes. */
const countWakeUps = (duration: Duration.Input) =>
  TestClock.testClockWith(Effect.fnUntraced(function*(clock) {
    const endMillis = clock.currentTimeMillisUnsafe() + Duration.toMillis(duration)
    for (let count = 0; count < MAX_WAKE_UPS; count++) {
      const nextMillis = clock.stateUnsafe().sleeps[0]?.[0] ?? Infinity
      yield* clock.setTime(Math.min(nextMillis, endMillis))
      if (nextMillis > endMillis) return count
    }
    return assert.fail(`the process has woken ${MAX_WAKE_UPS} times in less than ${duration}`)
  }))

const wakeUpsAfterWrite = Effect.andThen(Tenant.transact(Transaction.add(["writes"], 1)), countWakeUps("1 day"))

const times = <A, E, R>(length: number, run: (index: number) => Effect.Effect<A, E, R>) =>
  Effect.forEach(Array.from({ length }, (_, index) => index), run)

const awaitIdle = DgenTest.awaitIdle({ timeout: "1 minute" })

const defineAccounts = (name: string) => {
  class Account extends DgenServer.Service<Account>()(name, {
    hosted: true,
    state: Schema.Int,
    messages: { Renew: DgenServer.cast() },
    events: Schema.Int,
    eventRetention: "10 days",
    indexes: { renewals: DgenServer.index((renewals: number) => [[renewals]]) }
  }) {}
  const host = Account.layerHost(Account.behaviour({
    init: Effect.succeed(0),
    handlers: { Renew: (_, renewals) => Effect.as(Account.emitSelfTx(renewals), DgenServer.noReply(renewals + 1)) }
  }))
  return { Account, layer: Layer.merge(host, Account.layerProjection("list", () => Effect.void)) }
}

const hostedServers = Effect.fnUntraced(function*(count: number, name = "Account") {
  const { Account, layer } = defineAccounts(name)
  yield* Layer.build(layer)
  for (let id = 0; id < count; id++) {
    const client = yield* Account.client({ tuid: [id] })
    yield* client.cast("Renew", undefined, { idempotencyKey: "first" })
    yield* client.castLater("Renew", { every: LATER })
    if (id === 0) yield* Effect.forkScoped(Stream.runDrain(Stream.merge(client.changes, client.events())))
  }
})

const startedServers = Effect.fnUntraced(function*(count: number) {
  yield* Layer.build(makeApplication().started)
  const running = yield* Started.client({ tuid: ["a"] })
  yield* running.cast("Relay", 0)
  yield* running.castLater("Tick", { delay: "1 day" })
  yield* times(count, (id) => Effect.flatMap(Started.client({ tuid: [id] }), (client) => client.cast("Tick")))
})

const Mails = Jobs.make("mails", { data: Schema.Boolean, maxAttempts: 1 })
const mailer = Mails.layerWorker(({ data }) => data ? Effect.void : Effect.fail("refused"))

const jobs = Effect.fnUntraced(function*(count: number) {
  yield* Layer.build(mailer)
  yield* times(count, (id) =>
    Tenant.transact(Effect.all([
      Mails.add(`finished ${id}`, true, { concurrencyKey: `${id}` }),
      Mails.add(`dead ${id}`, false),
      Mails.add(`delayed ${id}`, true, { delay: LATER }),
      Mails.add(`dependent ${id}`, true, { dependsOn: { job: Mails, id: `delayed ${id}` } })
    ])))
})

const Approval = DurableDeferred.make("approval")
const Flow = Workflow.make("Flow", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })
const sleep = DurableClock.sleep({ name: "sleep", duration: LATER })
const signal = DurableDeferred.await(Approval)
const WAITS = [sleep, signal, Effect.race(sleep, signal), Effect.sleep(LATER), Effect.void]
const flows = Layer.provideMerge(Flow.toLayer(({ id }) => WAITS[id % WAITS.length]!), DgenWorkflow.layer())

const executions = Effect.fnUntraced(function*(count: number) {
  const engine = yield* Layer.build(flows)
  yield* times(count, (id) => Effect.forkScoped(Effect.provide(Flow.execute({ id }), engine)))
})

const takers = Effect.gen(function*() {
  const queues = yield* Layer.build(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
  const queue = yield* Effect.provide(PersistedQueue.make({ name: "texts", schema: Schema.String }), queues)
  yield* Effect.forkScoped(Effect.forever(queue.take(() => Effect.void)))
  yield* queue.offer("hello")
  yield* Effect.forkScoped(Reports.accept())
})

const everything = Effect.all([hostedServers(20), startedServers(1), jobs(2), executions(5), takers])

const hourly = Effect.andThen(Layer.build(Mails.layerCron("hourly", { cron: "@hourly", data: true })), awaitIdle)

const MANY = byTier({ quick: 300, full: 3_000 })

const STORES: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>> = {
  "a host without servers": hostedServers(0),
  "20 hosted servers": hostedServers(20),
  "many hosted servers": hostedServers(MANY),
  "definitions of different sizes": times(4, (index) => hostedServers(10 * index + 5, `Account${index}`)),
  "many started servers": startedServers(1_000),
  "delayed, dependent, finished and dead jobs": jobs(MANY / 10),
  "jobs whose worker has stopped": Effect.all([Effect.scoped(Effect.andThen(jobs(2), awaitIdle)), hostedServers(0)]),
  "a caller that awaits a job": Effect.andThen(jobs(1), Effect.forkScoped(Mails.awaitEnd("delayed 0"))),
  "a paused job type": Effect.all([Tenant.transact(Mails.pause), jobs(2)]),
  "a paused schedule": Effect.andThen(hourly, Tenant.transact(Admin.schedules.pause("mails", "hourly"))),
  "a removed schedule": Effect.andThen(hourly, Tenant.transact(Admin.schedules.remove("mails", "hourly"))),
  "executions that sleep, await a signal or have ended": executions(MANY / 10),
  "a paused tenant": Effect.all([everything, Tenant.transact(Admin.tenants.pause())]),
  "two processes": Effect.andThen(
    Layer.build(inOwnTenantLayer(Layer.mergeAll(defineAccounts("Account").layer, mailer, flows))),
    everything
  ),
  "seven tenants": times(7, (index) => {
    const application = Layer.effectDiscard(Effect.all([hostedServers(12), jobs(1), TestClock.adjust("100 seconds")]))
    return Layer.build(Layer.fresh(Layer.provide(application, Tenant.layer([`tenant ${index}`]))))
  })
}

const TestLayer = Layer.provideMerge(DgenTest.layer(), Logger.layer([]))

for (const [name, fill] of Object.entries(STORES)) {
  for (const seed of seeds(byTier({ quick: 1, full: 3 }))) {
    it.effect(`with ${name}, an idle year under TestClock costs no more than its first day (seed ${seed})`, () =>
      Effect.gen(function*() {
        yield* fill
        yield* awaitIdle
        // All retentions end in this time.
        yield* countWakeUps("40 days")
        // Each write resumes the polls, and finds the scans in another phase.
        for (let write = 0; write < 3; write++) {
          yield* wakeUpsAfterWrite
          assert.strictEqual(yield* countWakeUps("122 days"), 0)
        }
      }).pipe(Effect.scoped, Effect.provide(TestLayer), Random.withSeed(seed)))
  }
}

it.effect("under TestClock, the wake-ups after a write do not grow with the number of servers", () =>
  Effect.gen(function*() {
    const measure = (count: number) =>
      Effect.all([hostedServers(count), startedServers(count), awaitIdle, countWakeUps("40 days")]).pipe(
        Effect.andThen(wakeUpsAfterWrite),
        Effect.scoped,
        Effect.provide(TestLayer)
      )
    // Some timers of a run can coincide.
    assert.closeTo(yield* measure(MANY), yield* measure(1), 3)
  }))

it.effect("a yearly schedule sleeps through its year under TestClock, and is on time", () =>
  Effect.gen(function*() {
    const { times, worker } = makeApplication()
    yield* Layer.build(Layer.merge(worker, Reports.layerCron("yearly", { cron: "@yearly", data: 0 })))
    yield* TestClock.adjust("1 day")
    // The catch-up window is two years, and needs four heartbeats.
    assert.isAtMost(yield* countWakeUps("363 days"), 2)
    yield* TestClock.adjust("2 days")
    assert.deepStrictEqual(times.reported, [Date.UTC(1971, 0, 1)])
  }).pipe(Effect.scoped, Effect.provide(TestLayer)))

it.effect("under TestClock, a process runs a removed schedule again after another one has recreated it", () =>
  Effect.gen(function*() {
    const { times, worker } = makeApplication()
    const daily = Reports.layerCron("daily", { cron: "@daily", data: 0 })
    yield* Effect.andThen(Layer.build(Layer.merge(worker, daily)), awaitIdle)
    yield* Tenant.transact(Admin.schedules.remove("reports", "daily"))
    yield* TestClock.adjust("10 days")
    yield* Effect.provide(awaitIdle, inOwnTenantLayer(Layer.merge(worker, daily)))
    yield* TestClock.adjust("36 hours")
    assert.deepStrictEqual(times.reported, [Duration.toMillis("11 days")])
  }).pipe(Effect.scoped, Effect.provide(TestLayer)))
