/** `Tenant.runUntilIdle` in simulated processes, which start with empty memory and can be killed. */
import { assert, it } from "@effect/vitest"
import { Clock, DateTime, Deferred, Duration, Effect, Layer, Logger, Option, Schema, type Scope, Stream } from "effect"
import { Admin, Backend, BackendError, DgenServer, DgenWorkflow, Jobs, Tenant, Transaction } from "effect-dgen"
import { DgenTest, Simulation } from "effect-dgen/testing"
import { Activity } from "effect/workflow"
import { Members } from "../../../src/internal/server/hosting/membership.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { seeds } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { within } from "../../support/within.ts"
import { behaviour, Emails, Order, Payment, type Perform, Shipping, tenant, workers } from "./shop.ts"

const MINUTE = 60_000
const HOUR = 60 * MINUTE
const order = (id: number | string = "a") => Order.client({ tuid: [id] })
const payment = (id: number) => Payment.client({ tuid: [id] })
const charge = (id: number) => Effect.flatMap(payment(id), (client) => client.cast("Charge"))

/** Returns the next due time in milliseconds. */
const runUntilIdle = (timeout: Duration.Input = "10 seconds") =>
  Effect.map(
    Tenant.runUntilIdle({ timeout }),
    (next) => Option.getOrUndefined(Option.map(next, DateTime.toEpochMillis))
  )

const sleepUntil = (millis: number) =>
  Effect.flatMap(Clock.currentTimeMillis, (now) => Effect.sleep(Math.max(0, millis - now)))

const makeShop = (world: Simulation.World) => {
  const done: Array<string> = []
  const record: Perform = (work) => Effect.sync(() => void done.push(work))
  const inLayer = <A, E>(
    layer: Layer.Layer<never, unknown, Tenant.Tenant>,
    effect: Effect.Effect<A, E, Tenant.Tenant>
  ) => Effect.provide(effect, Layer.provideMerge(layer, tenant), { local: true })
  /** Runs an effect in a new process, to its end. */
  const oneShot = <A, E>(
    layer: Layer.Layer<never, unknown, Tenant.Tenant>,
    effect: Effect.Effect<A, E, Tenant.Tenant>
  ) =>
    Effect.flatMap(
      world.spawn("one-shot", inLayer(layer, effect)),
      ({ exit }) => Effect.flatten(exit) as Effect.Effect<A>
    )
  const cron = (timeout?: Duration.Input) => oneShot(workers(record, MINUTE), runUntilIdle(timeout))
  return {
    world,
    done,
    record,
    inLayer,
    oneShot,
    cron,
    request: <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) => oneShot(Order.layerInline(behaviour), effect),
    /** Starts a process that never ends `work`, and returns when that work has begun. */
    hangIn: Effect.fnUntraced(function*(work: string) {
      const started = yield* Deferred.make<void>()
      const perform: Perform = (name) =>
        name === work ? Effect.andThen(Deferred.succeed(started, undefined), Effect.never) : Effect.void
      const process = yield* world.spawn("hanging", inLayer(workers(perform, MINUTE), Effect.never))
      // Its other work, such as the projection of an event, ends first.
      return yield* Effect.as(Effect.andThen(Deferred.await(started), Effect.sleep(1)), process)
    })
  }
}

type Shop = ReturnType<typeof makeShop>

const test = (title: string, body: (shop: Shop) => Effect.Effect<unknown, unknown, Backend.Backend | Scope.Scope>) =>
  it.live(title, () => Effect.provide(Simulation.run({ seed: 1 }, (world) => body(makeShop(world))), Logger.layer([])))

const ship = (sleepMillis: number) => Tenant.transact(DgenWorkflow.startTx(Shipping, { id: "a", sleepMillis }))

/** Starts each kind of work. */
const STARTS: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  "job": Tenant.transact(Emails.add("a", "ada")),
  "activity": ship(0),
  "lock": Effect.flatMap(payment(0), (client) => client.castAll([["Charge"], ["Refund"]])),
  "projection": Effect.flatMap(order(), (client) => client.emit("placed")),
  "durable action": Effect.flatMap(order(), (client) => client.call("Place"))
}

test("a short run does all due work of earlier processes, and returns the times of the later work in order", (shop) =>
  Effect.gen(function*() {
    assert.isUndefined(yield* shop.cron())
    const start = yield* Clock.currentTimeMillis
    yield* shop.request(Effect.gen(function*() {
      const client = yield* order()
      yield* client.call("Place")
      yield* Effect.all([charge(0), client.cast("Note", "cast")])
      yield* client.castLater("Note", "timer", { at: start + HOUR })
      yield* Tenant.transact(
        Effect.all([Emails.add(1, "now"), Emails.add(2, "later", { scheduledAt: start + 2 * HOUR })])
      )
      yield* ship(3 * HOUR)
    }))
    assert.strictEqual(yield* shop.cron(), start + HOUR)
    assert.sameMembers(shop.done.splice(0), ["durable action", "projection", "lock", "job", "activity"])
    yield* sleepUntil(start + HOUR)
    assert.strictEqual(yield* shop.cron(), start + 2 * HOUR)
    const notes = yield* shop.request(Effect.flatMap(order(), (client) => client.state))
    assert.deepStrictEqual(notes, ["placed", "cast", "timer"])
    yield* sleepUntil(start + 2 * HOUR)
    const wakeMillis = (yield* shop.cron())!
    assert.closeTo(wakeMillis, start + 3 * HOUR, 10_000)
    yield* sleepUntil(wakeMillis)
    assert.isUndefined(yield* shop.cron())
    assert.deepStrictEqual(shop.done, ["job", "after sleep"])
  }))

for (const [work, start] of Object.entries(STARTS)) {
  test(`successive short runs take over the ${work} of a killed process, at the time that they return`, (shop) =>
    Effect.gen(function*() {
      yield* shop.cron()
      yield* shop.request(start)
      yield* (yield* shop.hangIn(work)).kill
      const killedMillis = yield* Clock.currentTimeMillis
      const expiry = (yield* shop.cron("1 second"))!
      assert.isAbove(expiry, killedMillis + 10_000)
      assert.isBelow(expiry, killedMillis + MINUTE + 2_000)
      yield* sleepUntil(expiry - 2_000)
      assert.strictEqual(yield* shop.cron("1 second"), expiry)
      assert.notInclude(shop.done, work)
      yield* sleepUntil(expiry)
      assert.isUndefined(yield* shop.cron())
      assert.lengthOf(shop.done.filter((name) => name === work), 1)
      assert.deepStrictEqual(yield* shop.request(Stream.runCollect(Admin.tenants.check())), [])
    }))
}

for (const work of ["job", "activity", "projection", "durable action"]) {
  test(`short runs neither wait for nor take over the ${work} of a live process`, (shop) =>
    Effect.gen(function*() {
      yield* shop.cron()
      yield* shop.request(STARTS[work]!)
      yield* shop.hangIn(work)
      for (let run = 0; run < 3; run++) {
        const next = (yield* within(1_000, shop.cron()))!
        assert.isAbove(next, yield* Clock.currentTimeMillis)
        yield* sleepUntil(next)
      }
      assert.notInclude(shop.done, work)
    }))
}

test("short runs delete the membership rows of killed hosts after an hour, and keep that of a live host", (shop) =>
  Effect.gen(function*() {
    const countRows = shop.request(
      Tenant.transact(
        withAttempt((tx) => Effect.map(Members.in(tx.prefix, []).range(tx, { limit: 100 }), (r) => r.length))
      )
    )
    const startHost = Effect.gen(function*() {
      const started = yield* Deferred.make<void>()
      const run = Effect.andThen(Deferred.succeed(started, undefined), Effect.never)
      const host = Order.layerHost(behaviour, { heartbeatTimeout: "1 minute" }).pipe(
        Layer.provide(Order.layerActions({ Confirm: () => Effect.void }))
      )
      return yield* Effect.tap(shop.world.spawn("host", shop.inLayer(host, run)), Deferred.await(started))
    })
    for (let run = 0; run < 3; run++) yield* (yield* startHost).kill
    yield* shop.cron()
    assert.strictEqual(yield* countRows, 3)
    yield* Effect.sleep(HOUR + MINUTE)
    yield* shop.cron()
    assert.strictEqual(yield* countRows, 0)
    yield* startHost
    yield* Effect.sleep(HOUR + MINUTE)
    yield* shop.cron()
    assert.strictEqual(yield* countRows, 1)
    assert.deepStrictEqual(yield* shop.request(Stream.runCollect(Admin.tenants.check())), [])
  }))

test("a change of the lease timeout restarts the stored checkpoint", (shop) =>
  Effect.gen(function*() {
    yield* shop.request(STARTS.job!)
    yield* (yield* shop.hangIn("job")).kill
    yield* sleepUntil((yield* shop.cron())! - 10_000)
    yield* shop.request(Tenant.transact(Emails.setLeaseTimeout("5 seconds")))
    const next = (yield* shop.cron("1 second"))!
    assert.isAbove(next, (yield* Clock.currentTimeMillis) + 5_000)
    assert.isEmpty(shop.done)
    yield* sleepUntil(next)
    yield* shop.cron()
    assert.deepStrictEqual(shop.done, ["job"])
  }))

test("a short run handles the messages and timers of servers that are placed on a dead member", (shop) =>
  Effect.gen(function*() {
    const host = () =>
      Order.layerHost(behaviour, { heartbeatTimeout: MINUTE }).pipe(
        Layer.provide(Order.layerActions({ Confirm: () => Effect.void }))
      )
    const peer = yield* shop.world.spawn("peer", shop.inLayer(host(), Effect.never))
    yield* shop.inLayer(
      host(),
      Effect.gen(function*() {
        yield* Effect.sleep(MINUTE)
        yield* peer.kill
        const clients = yield* Effect.forEach(Array.from({ length: 80 }, (_, id) => id), order)
        yield* Effect.forEach(
          clients,
          (client, id): Effect.Effect<unknown, unknown> =>
            id % 2 ? client.cast("Note", "a") : client.castLater("Note", "a", { delay: 50 })
        )
        yield* Effect.sleep(100)
        const countHandled = Effect.map(
          Effect.forEach(clients, (client) => client.state),
          (all) => all.flat().filter(Boolean).length
        )
        assert.isBelow(yield* countHandled, 80)
        assert.isUndefined(yield* runUntilIdle("500 millis"))
        assert.strictEqual(yield* countHandled, 80)
      })
    )
  }))

test("a short run finds the earliest lock among many locked servers", (shop) =>
  Effect.gen(function*() {
    yield* shop.request(charge(-1))
    const process = yield* shop.hangIn("lock")
    const lockedMillis = yield* Clock.currentTimeMillis
    yield* Effect.sleep(20_000)
    yield* shop.request(Effect.forEach(Array.from({ length: 200 }, (_, id) => id), charge))
    yield* Effect.andThen(Effect.sleep(5_000), process.kill)
    assert.closeTo((yield* shop.cron())!, lockedMillis + MINUTE, 1_000)
  }))

test("short runs at the returned times add a job for each occurrence of a schedule with uneven gaps", (shop) =>
  Effect.gen(function*() {
    const options = { cron: "0 9,10 5 * *", timeZone: "UTC", data: "report" }
    const cron = shop.oneShot(
      Layer.merge(workers(shop.record, MINUTE), Emails.layerCron("report", options)),
      runUntilIdle()
    )
    const hours: Array<number> = []
    for (let run = 0; hours.length < 4; run++) {
      assert.isBelow(run, 200)
      const next = (yield* cron)!
      if (shop.done.splice(0).length > 0) hours.push(new Date(yield* Clock.currentTimeMillis).getUTCHours())
      yield* sleepUntil(next)
    }
    assert.deepStrictEqual(hours, [9, 10, 9, 10])
  }))

test("a short run returns the time of a retry instead of waiting for it", (shop) =>
  Effect.gen(function*() {
    const isLater = (next: number | undefined) =>
      Effect.map(Clock.currentTimeMillis, (now) => assert.isAbove(next!, now))
    yield* shop.request(Effect.flatMap(order(), (client) => client.cast("Crash")))
    yield* isLater(yield* shop.cron("1 hour"))
    yield* shop.request(Effect.andThen(STARTS.job!, STARTS.projection!))
    yield* isLater(yield* shop.oneShot(Emails.layerWorker(() => Effect.fail("down")), runUntilIdle("1 hour")))
    yield* isLater(
      yield* shop.oneShot(Order.layerProjection("report", () => Effect.fail("down")), runUntilIdle("1 hour"))
    )
  }))

test("a short run delivers the events before one that fails, although their batch fails with it", (shop) =>
  Effect.gen(function*() {
    const layer = Order.layerProjection("report", (events) =>
      events.some(({ event }) => event === "bad")
        ? Effect.fail("refused")
        : Effect.forEach(events, ({ event }) => shop.record(event)))
    yield* shop.oneShot(layer, runUntilIdle())
    yield* shop.request(Effect.flatMap(order(), (client) => Effect.forEach(["a", "b", "c", "bad"], client.emit)))
    const next = yield* shop.oneShot(layer, runUntilIdle())
    assert.deepStrictEqual(shop.done, ["a", "b", "c"])
    assert.isAbove(next!, (yield* Clock.currentTimeMillis) + 500)
  }))

test("a short run stops an execution that does not fit its code, and one with the fix continues it", (shop) =>
  Effect.gen(function*() {
    const pack = Activity.make({ name: "pack", success: Schema.Int, execute: Effect.succeed(1) })
    const misfit = Layer.provide(Shipping.toLayer(() => Effect.asVoid(pack)), DgenWorkflow.layer())
    yield* shop.request(ship(HOUR))
    yield* sleepUntil((yield* shop.cron())!)
    assert.isUndefined(yield* shop.oneShot(misfit, runUntilIdle()))
    assert.lengthOf((yield* shop.request(Tenant.transact(Admin.workflows.list({ status: "stopped" })))).items, 1)
    assert.isUndefined(yield* shop.cron())
    assert.deepStrictEqual(shop.done, ["activity", "after sleep"])
  }))

test("a short run does not wait for a message or a state that only another version can read", (shop) =>
  Effect.gen(function*() {
    const definition = { hosted: true, messages: { Place: DgenServer.cast() } } as const
    class Old extends DgenServer.Service<Old>()("Order", { ...definition, state: Schema.Int }) {}
    const host = Old.layerHost(
      Old.behaviour({ init: Effect.succeed(0), handlers: { Place: (_, n) => DgenServer.noReply(n) } })
    )
    const note = (id: string) => shop.request(Effect.flatMap(order(id), (client) => client.cast("Note", "new")))
    yield* Effect.all([note("unreadable"), shop.cron(), note("undecodable")])
    yield* shop.oneShot(
      Layer.empty,
      Effect.flatMap(Old.client({ tuid: ["unreadable"] }), (client) => client.cast("Place"))
    )
    const start = yield* Clock.currentTimeMillis
    assert.isAbove((yield* shop.oneShot(host, runUntilIdle("1 hour")))!, yield* Clock.currentTimeMillis)
    assert.isBelow(yield* Clock.currentTimeMillis, start + 10_000)
  }))

test("a short run handles the queue and the timers of a started server", (shop) =>
  Effect.gen(function*() {
    class Tally
      extends DgenServer.Service<Tally>()("Tally", { state: Schema.Int, messages: { Add: DgenServer.cast() } })
    {}
    const layer = Tally.layer(
      Tally.behaviour({ init: Effect.succeed(0), handlers: { Add: (_, n) => DgenServer.noReply(n + 1) } })
    )
    const at = (yield* Clock.currentTimeMillis) + HOUR
    yield* shop.request(Tenant.transact(Effect.all([Tally.castTx("Add"), Tally.castLaterTx("Add", { at })])))
    const run = shop.oneShot(
      layer,
      Effect.all([runUntilIdle(), Effect.flatMap(Tally.client(), (client) => client.state)])
    )
    assert.deepStrictEqual(yield* run, [at, 1])
    yield* sleepUntil(at)
    assert.deepStrictEqual(yield* run, [undefined, 2])
  }))

test("short runs remove the jobs whose retention has ended", (shop) =>
  Effect.gen(function*() {
    const Brief = Jobs.make("brief", { data: Schema.Int, retention: "1 hour" })
    const cron = shop.oneShot(
      Brief.layerWorker(() => Effect.void),
      Effect.andThen(runUntilIdle(), Tenant.transact(Brief.counts))
    )
    yield* shop.request(
      Tenant.transact(Effect.forEach(Array.from({ length: 600 }, (_, id) => id), (id) => Brief.add(id, id)))
    )
    assert.strictEqual((yield* cron).finished, 600)
    yield* Effect.sleep(2 * HOUR)
    assert.strictEqual((yield* cron).finished, 0)
  }))

test("at its timeout a short run returns the current time, and the next one continues the released job", (shop) =>
  Effect.gen(function*() {
    yield* shop.request(STARTS.job!)
    const run = Effect.all([Clock.currentTimeMillis, runUntilIdle("3 seconds")])
    const [start, next] = yield* shop.oneShot(workers(() => Effect.never, MINUTE), run)
    assert.closeTo(next!, start + 3_000, 10)
    assert.isUndefined(yield* shop.cron())
    assert.deepStrictEqual(shop.done, ["job"])
  }))

test("a short run waits neither for other layers nor for unrelated transactions", (shop) =>
  Effect.gen(function*() {
    const write = Effect.delay(Tenant.transact(Transaction.set(["busy"], Uint8Array.of(1))), 1)
    yield* shop.request(STARTS.job!)
    yield* Effect.forkChild(shop.inLayer(Emails.layerWorker(() => Effect.never), Effect.forever(write)))
    yield* Effect.sleep(100)
    assert.isUndefined(yield* shop.inLayer(Layer.empty, runUntilIdle()))
  }))

test("a short run fails if the store is failing at its timeout", () =>
  Effect.gen(function*() {
    const backend = yield* Backend.Backend
    let isFailing = false
    const error = new BackendError.BackendError({ reason: new BackendError.Closed({ message: "closed" }) })
    const failing = { ...backend, begin: Effect.suspend(() => isFailing ? Effect.fail(error) : backend.begin) }
    const run = Effect.suspend(() => (isFailing = true, Effect.flip(runUntilIdle())))
    const layer = Layer.provideMerge(Emails.layerWorker(() => Effect.void), tenant)
    assert.strictEqual(
      (yield* Effect.provideService(Effect.provide(run, layer), Backend.Backend, failing))._tag,
      "BackendError"
    )
  }))

for (const seed of seeds(byTier({ quick: 1, full: 20 }))) {
  it.live(`short runs that crash and meet faults finish all work, and handle each message once (seed ${seed})`, () =>
    Simulation.run(
      { seed, faults: { ...Simulation.allFaults, death: 0.004 } },
      Effect.fnUntraced(function*(world) {
        const shop = makeShop(world)
        const ids = [0, 1, 2, 3]
        // This fiber belongs to no process, and meets no faults.
        yield* shop.inLayer(
          Layer.empty,
          Effect.gen(function*() {
            for (const client of yield* Effect.forEach(ids, order)) {
              yield* Effect.all([
                client.cast("Note", "cast"),
                client.castLater("Note", "timer", { delay: "5 minutes" })
              ])
            }
            yield* Effect.all([STARTS.job!, STARTS.projection!, charge(0), ship(10 * MINUTE)])
          })
        )
        for (let run = 0, next: number | undefined = 0; next !== undefined; run++) {
          assert.isBelow(run, 200)
          if (run === 30) yield* world.stopFaults
          yield* sleepUntil(next)
          next = yield* Effect.catchCause(shop.cron(), () => Effect.succeed(0))
        }
        const states = yield* shop.inLayer(
          Layer.empty,
          Effect.forEach(ids, (id) => Effect.flatMap(order(id), (client) => client.state))
        )
        for (const notes of states) assert.sameMembers([...notes!], ["cast", "timer"])
        assert.strictEqual(yield* shop.inLayer(Layer.empty, Effect.flatMap(payment(0), (client) => client.state)), 1)
        assert.includeMembers(shop.done, ["job", "projection", "after sleep"])
      })
    ).pipe(Effect.provide(Logger.layer([]))))
}

it.effect("runUntilIdle works under TestClock, and refuses an invalid timeout", () =>
  Effect.gen(function*() {
    yield* Tenant.transact(Effect.all([Emails.add(1, "now"), Emails.add(2, "later", { delay: HOUR })]))
    assert.strictEqual(yield* runUntilIdle("1 minute"), HOUR)
    assert.strictEqual(yield* Tenant.transact(Emails.getState(1)), "finished")
    for (const timeout of [0, Duration.infinity, "soon" as never]) {
      assert.include((yield* Effect.flip(runUntilIdle(timeout))).message, `"timeout" must be`)
    }
  }).pipe(Effect.provide(Layer.provideMerge(Emails.layerWorker(() => Effect.void), DgenTest.layer()))))
