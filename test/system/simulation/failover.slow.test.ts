/** Tests when hosts take over each other's servers, with simulated processes that are killed, frozen and slowed (rule H12). */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Deferred, type Duration, Effect, Layer, Logger, Schema, type Scope } from "effect"
import { Backend, BackendError, DgenServer, Tenant } from "effect-dgen"
import { Members } from "../../../src/internal/server/hosting/membership.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { touches } from "../../server/support.ts"
import { interceptCommits } from "../../support/commits.ts"

const SEED = 1
const SERVERS = 64

class Probe extends DgenServer.Service<Probe>()("Probe", {
  state: Schema.Int,
  hosted: true,
  messages: { Identify: DgenServer.call({ success: Schema.String }), Hang: DgenServer.cast() },
  actions: { Hang: Schema.Void }
}) {}

const tenant = Tenant.layer(["failover"])

/** The store as the hosts see it. A test can change it at any time. */
interface Store {
  /** Runs before each commit that writes. */
  beforeWrite: (host: string) => Effect.Effect<void, BackendError.BackendError>
  readonly isHostRow: (mutation: Backend.Mutation) => boolean
  /** Duration of each point read. */
  readonly readMillis?: number
  writes: number
  rowsRead: number
  /** Number of attempts to delete the heartbeat row of a host. */
  takeovers: number
}

const instrument = (host: string, store: Store) =>
  Effect.map(Backend.Backend, (backend) => {
    const { begin } = interceptCommits(backend, ({ mutations }, commit) => {
      store.writes++
      if (mutations.some((mutation) => mutation.op === "clear" && store.isHostRow(mutation))) store.takeovers++
      return Effect.andThen(store.beforeWrite(host), commit)
    })
    return Backend.Backend.of({
      ...backend,
      begin: Effect.map(begin, (driver) => ({
        ...driver,
        speculativeReads: undefined,
        get: (key) =>
          Effect.tap(driver.get(key), () => {
            store.rowsRead++
            return store.readMillis === undefined ? Effect.void : Effect.sleep(store.readMillis)
          }),
        getRange: (begin, end, options) =>
          Effect.tap(driver.getRange(begin, end, options), (rows) => Effect.sync(() => store.rowsRead += rows.length))
      }))
    })
  })

const makeFleet = Effect.fnUntraced(function*(world: World) {
  const isHostRow = touches(Members.in((yield* CurrentTenant).prefix, []).prefix)
  const store: Store = { isHostRow, beforeWrite: () => Effect.void, writes: 0, rowsRead: 0, takeovers: 0 }
  const start = Effect.fnUntraced(function*(name: string, options: DgenServer.HostOptions = {}) {
    const [started, stopped] = [Deferred.makeUnsafe<void>(), Deferred.makeUnsafe<void>()]
    const behaviour = Probe.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Identify: (_, count) => DgenServer.reply(name, count + 1),
        Hang: (_, count) => DgenServer.noReply(count, [Probe.action("Hang", undefined)])
      }
    })
    const layer = Probe.layerHost(behaviour, options).pipe(
      Layer.provide([tenant, Probe.layerActions({ Hang: () => Effect.never })]),
      Layer.provide(Layer.effect(Backend.Backend, instrument(name, store)))
    )
    const program = Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(stopped))
    const process = yield* world.spawn(name, Effect.provide(program, Layer.fresh(layer)))
    yield* Deferred.await(started)
    return { ...process, stop: Effect.andThen(Deferred.succeed(stopped, undefined), process.exit) }
  })
  const clients = yield* Effect.forEach(Array.range(1, SERVERS), (id) => Probe.client({ tuid: [id] }))
  /** Calls every server, and returns the host that replied for each. */
  const placement = (timeout?: Duration.Input) =>
    Effect.forEach(clients, (client) => client.call("Identify", undefined, { timeout }), { concurrency: "unbounded" })
  const hosts = (timeout?: Duration.Input) => Effect.map(placement(timeout), (names) => [...new Set(names)].sort())
  return { hosts, placement, start, store }
})

type Fleet = Effect.Success<ReturnType<typeof makeFleet>>

const test = (
  title: string,
  body: (fleet: Fleet) => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) =>
  it.live(
    title,
    () =>
      run({ seed: SEED }, (world) => Effect.provide(Effect.flatMap(makeFleet(world), body), Layer.fresh(tenant))).pipe(
        Effect.provide(Logger.layer([]))
      )
  )

const settle = Effect.sleep("300 millis")

test("a new host gets its share of the servers within 300 ms", ({ hosts, start }) =>
  Effect.gen(function*() {
    yield* start("a")
    yield* Effect.sleep("1 minute")
    yield* start("b")
    yield* settle
    assert.deepStrictEqual(yield* hosts(), ["a", "b"])
  }))

test("calls with the default timeout succeed after all hosts but one are killed at once", ({ hosts, start }) =>
  Effect.gen(function*() {
    const [, ...victims] = yield* Effect.forEach(["a", "b", "c", "d", "e"], (name) => start(name))
    yield* Effect.sleep("10 seconds")
    for (const victim of victims) yield* victim.kill
    assert.deepStrictEqual(yield* hosts(), ["a"])
  }))

test("calls succeed while a host is frozen, and the host rejoins when it resumes", ({ hosts, placement, start }) =>
  Effect.gen(function*() {
    yield* start("a")
    const frozen = yield* start("b")
    yield* Effect.sleep("10 seconds")
    const before = yield* placement()
    yield* frozen.freeze(20_000)
    assert.deepStrictEqual(yield* hosts(), ["a"])
    yield* Effect.sleep("20 seconds")
    assert.deepStrictEqual(yield* placement("300 millis"), before)
  }))

test("a host that stops gracefully hands over its servers at once", ({ hosts, start }) =>
  Effect.gen(function*() {
    yield* start("a", { heartbeatTimeout: "1 minute" })
    const leaving = yield* start("b", { heartbeatTimeout: "1 minute" })
    yield* Effect.sleep("30 seconds")
    yield* leaving.stop
    assert.deepStrictEqual(yield* hosts("300 millis"), ["a"])
  }))

test("two hosts of one process can stop while a heartbeat is in flight", ({ store }) =>
  Effect.gen(function*() {
    const layers = ["First", "Second"].map((name) => {
      class Idle extends DgenServer.Service<Idle>()(name, { state: Schema.Int, hosted: true, messages: {} }) {}
      return Idle.layerHost(Idle.behaviour({ init: Effect.succeed(0), handlers: {} }))
    })
    const backend = yield* instrument("a", { ...store, readMillis: 10 })
    const stopping = yield* Deferred.make<void>()
    yield* Effect.forkChild(Effect.delay(Deferred.succeed(stopping, undefined), "1 second"))
    const stop = Effect.forEach(
      layers,
      (layer, index) => Effect.provide(Effect.andThen(Deferred.await(stopping), Effect.sleep(5 * index)), layer),
      { concurrency: "unbounded" }
    )
    yield* Effect.provideService(Effect.provide(stop, Layer.fresh(tenant)), Backend.Backend, backend)
  }))

test("a restarted host does not wait for the rows of dead hosts, and deletes them", ({ hosts, start, store }) =>
  Effect.gen(function*() {
    const dead = yield* Effect.forEach(["a", "b"], (name) => start(name))
    yield* settle
    for (const host of dead) yield* host.kill
    yield* start("c")
    assert.deepStrictEqual(yield* hosts("300 millis"), ["c"])
    yield* Effect.sleep("20 seconds")
    store.writes = 0
    yield* Effect.sleep("20 seconds")
    // A host without peers writes no heartbeats. The reconciler can move its cursor.
    assert.isAtMost(store.writes, 1)
  }))

test("a host is judged by the heartbeatTimeout that it published", ({ hosts, start }) =>
  Effect.gen(function*() {
    const strict = yield* start("strict", { heartbeatTimeout: "500 millis" })
    const patient = yield* start("patient", { heartbeatTimeout: "20 seconds" })
    yield* settle
    yield* patient.freeze(15_000)
    assert.deepStrictEqual(yield* hosts("1 minute"), ["patient", "strict"])
    yield* strict.kill
    assert.deepStrictEqual(yield* hosts("1500 millis"), ["patient"])
  }))

const unavailable = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "injected" }) })

/** What a commit does while the store is impaired. One host recovers slightly later than the other. */
const conditions: Record<string, (remainingMillis: number) => Effect.Effect<void, BackendError.BackendError>> = {
  "takes three seconds for each commit": () => Effect.sleep("3 seconds"),
  "serves reads but stalls all commits": (remainingMillis) => Effect.sleep(remainingMillis),
  "is unavailable": () => Effect.fail(unavailable)
}

for (const [description, condition] of Object.entries(conditions)) {
  test(`a store that ${description} causes no takeover`, ({ start, store }) =>
    Effect.gen(function*() {
      yield* Effect.forEach(["a", "b"], (name) => start(name))
      yield* Effect.sleep("10 seconds")
      const endMillis = (yield* Clock.currentTimeMillis) + 15_000
      store.beforeWrite = (host) =>
        Effect.flatMap(Clock.currentTimeMillis, (now) => {
          const remainingMillis = endMillis + (host === "b" ? 700 : 0) - now
          return remainingMillis > 0 ? condition(remainingMillis) : Effect.void
        })
      yield* Effect.sleep("30 seconds")
      assert.strictEqual(store.takeovers, 0)
    }))
}

test("hosts that are frozen together do not take over from each other", ({ start, store }) =>
  Effect.gen(function*() {
    const [a, b] = yield* Effect.all([start("a"), start("b")])
    yield* Effect.sleep("10 seconds")
    yield* Effect.all([a.freeze(30_000), b.freeze(30_700)])
    yield* Effect.sleep("1 minute")
    assert.strictEqual(store.takeovers, 0)
  }))

test("a host whose actions all hang is not taken over", ({ start, store }) =>
  Effect.gen(function*() {
    yield* Effect.forEach(["a", "b"], (name) => start(name, { concurrency: 1, maxActions: 1 }))
    yield* Tenant.transact(Effect.forEach(Array.range(1, 200), (id) => Probe.castTx("Hang", undefined, { tuid: [id] })))
    yield* Effect.sleep("30 seconds")
    assert.strictEqual(store.takeovers, 0)
  }))

test("the rows that each idle host reads do not grow with the number of hosts", ({ start, store }) =>
  Effect.gen(function*() {
    const [hostCount, seconds] = [24, 10]
    yield* Effect.forEach(Array.range(1, hostCount), (id) => start(`${id}`))
    yield* Effect.sleep("5 seconds")
    store.rowsRead = store.writes = 0
    yield* Effect.sleep(seconds * 1_000)
    assert.isBelow(store.writes / hostCount / seconds, 3)
    assert.isBelow(store.rowsRead / hostCount / seconds, 12)
  }))
