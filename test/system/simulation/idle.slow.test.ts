/** Counts the store operations of idle hosts, and of waking passivated servers. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { Backend, DgenServer, Tenant } from "effect-dgen"
import { run } from "../../../src/testing/Simulation.ts"
import { NIGHTLY } from "../../support/tier.ts"

const HOSTS = 20

/** Measurement period in seconds. It covers heartbeats, fallback polls and slow background scans. */
const SECONDS = 300

const makeHost = (i: number) => {
  class Idle extends DgenServer.Service<Idle>()(`Idle${i}`, {
    state: Schema.Int,
    hosted: true,
    messages: { Add: DgenServer.cast() }
  }) {}
  const behaviour = Idle.behaviour({
    init: Effect.succeed(0),
    handlers: { Add: (_, state) => DgenServer.noReply(state + 1) }
  })
  return { Idle, layer: Idle.layerHost(behaviour) }
}

/** Returns a backend that counts reads and commits with mutations. */
const counting = (counts: { reads: number; writes: number }) =>
  Effect.map(Backend.Backend, (backend) =>
    Backend.Backend.of({
      ...backend,
      begin: Effect.map(backend.begin, (driver) => ({
        readVersion: driver.readVersion,
        get: (key) => {
          counts.reads++
          return driver.get(key)
        },
        getRange: (begin, end, options) => {
          counts.reads++
          return driver.getRange(begin, end, options)
        },
        commit: (request, accepted) => {
          if (request.mutations.length > 0) counts.writes++
          return driver.commit(request, accepted)
        },
        close: () => driver.close()
      }))
    }))

it.live(
  `${HOSTS} idle hosts make fewer than 20 reads and 10 writes per second`,
  () =>
    run({ seed: 1 }, () =>
      Effect.gen(function*() {
        const counts = { reads: 0, writes: 0 }
        const backend = yield* counting(counts)
        yield* Effect.gen(function*() {
          const hosts = Array.from({ length: HOSTS }, (_, i) => makeHost(i))
          for (const { Idle, layer } of hosts) {
            yield* Layer.build(Layer.fresh(layer))
            for (let server = 0; server < 50; server++) {
              yield* Effect.flatMap(Idle.client({ tuid: [server] }), (client) => client.cast("Add"))
            }
          }
          yield* Effect.sleep("1 minute")
          Object.assign(counts, { reads: 0, writes: 0 })
          yield* Effect.sleep(`${SECONDS} seconds`)
          assert.isBelow(counts.reads / SECONDS, 20)
          assert.isBelow(counts.writes / SECONDS, 10)
        }).pipe(
          Effect.provide(Tenant.layer(["idle"])),
          Effect.provideService(Backend.Backend, backend)
        )
      })).pipe(Effect.provide(Logger.layer([]))),
  NIGHTLY
)

it.live("idle hosts stop scanning, although their scans have different lengths", () =>
  run({ seed: 1 }, () =>
    Effect.gen(function*() {
      const counts = { reads: 0, writes: 0 }
      const backend = yield* counting(counts)
      yield* Effect.gen(function*() {
        for (const servers of [25, 45, 65]) {
          const { Idle, layer } = makeHost(servers)
          yield* Layer.build(layer)
          for (let server = 0; server < servers; server++) {
            const client = yield* Idle.client({ tuid: [server] })
            yield* client.castLater("Add", { every: "30 days" })
          }
        }
        yield* Effect.sleep("2 hours")
        counts.reads = 0
        yield* Effect.sleep("1 hour")
        // A scan reads ten servers in each minute.
        assert.isBelow(counts.reads, 10 * 60)
      }).pipe(Effect.provide(Tenant.layer(["idle"])), Effect.provideService(Backend.Backend, backend))
    })))

const SERVER_COUNT = 300

it.live("a message to a passivated server costs at most two commits: one to enqueue it and one to handle it", () =>
  run({ seed: 1 }, () =>
    Effect.gen(function*() {
      const counts = { reads: 0, writes: 0 }
      const backend = yield* counting(counts)
      yield* Effect.gen(function*() {
        const { Idle, layer } = makeHost(0)
        yield* Layer.build(Layer.fresh(layer))
        const clients = yield* Effect.forEach(
          Array.from({ length: SERVER_COUNT }, (_, i) => i),
          (i) => Idle.client({ tuid: [i] })
        )
        // The first messages create the servers.
        yield* Effect.forEach(clients, (client) => client.cast("Add"), { concurrency: 16 })
        yield* Effect.sleep("10 minutes")
        Object.assign(counts, { reads: 0, writes: 0 })
        yield* Effect.forEach(clients, (client) => client.cast("Add"), { concurrency: 16 })
        yield* Effect.sleep("1 second")
        const { writes } = counts
        for (const client of clients) assert.strictEqual(yield* client.state, 2)
        // The extra commit is the host's heartbeat.
        assert.isAtMost(writes, 2 * SERVER_COUNT + 1)
      }).pipe(
        Effect.provide(Tenant.layer(["sleeping"])),
        Effect.provideService(Backend.Backend, backend)
      )
    })).pipe(Effect.provide(Logger.layer([]))))

it.live("timers of many servers that are due at once are enqueued in batches and handled once each", () =>
  run({ seed: 1 }, () =>
    Effect.gen(function*() {
      const counts = { reads: 0, writes: 0 }
      const backend = yield* counting(counts)
      yield* Effect.gen(function*() {
        const { Idle, layer } = makeHost(1)
        yield* Layer.build(Layer.fresh(layer))
        const clients = yield* Effect.forEach(
          Array.from({ length: SERVER_COUNT }, (_, i) => i),
          (i) => Idle.client({ tuid: [i] })
        )
        yield* Effect.forEach(clients, (client) => client.castLater("Add", { delay: "1 hour" }), { discard: true })
        // This timer must not fire together with the earlier one of its server.
        yield* clients[0]!.castLater("Add", { delay: "62 minutes" })
        yield* Effect.sleep("50 minutes")
        for (const client of clients) assert.isUndefined(yield* client.state)
        Object.assign(counts, { reads: 0, writes: 0 })
        yield* Effect.sleep("11 minutes")
        for (const client of clients) assert.strictEqual(yield* client.state, 1)
        // One commit to handle each timer, a few to enqueue them, and the host's background writes in eleven minutes.
        assert.isBelow(counts.writes, 1.1 * SERVER_COUNT + 11 * 25)
      }).pipe(
        Effect.provide(Tenant.layer(["timed"])),
        Effect.provideService(Backend.Backend, backend)
      )
    })).pipe(Effect.provide(Logger.layer([]))))

it.live(
  "two replicas of many tenants make under ten requests a second from their start, and fail over in time",
  () =>
    run({ seed: 1 }, (world) =>
      Effect.gen(function*() {
        const counts = { reads: 0, writes: 0 }
        const { Idle, layer } = makeHost(2)
        const tenants = Array.from({ length: 150 }, (_, i) => Tenant.layer([`customer ${i}`]))
        const hosts = Effect.forEach(tenants, (tenant) => Layer.build(Layer.fresh(Layer.provide(layer, tenant))))
        const replica = Effect.provideServiceEffect(
          Effect.andThen(hosts, Effect.never),
          Backend.Backend,
          counting(counts)
        )
        const [, victim] = yield* Effect.forEach(["a", "b"], (name) => world.spawn(name, Effect.scoped(replica)))
        yield* Effect.sleep("5 seconds")
        Object.assign(counts, { reads: 0, writes: 0 })
        yield* Effect.sleep("3 minutes")
        assert.isAtMost(counts.writes, 5 * 180 + 2)
        // Each watch of the simulated store is read once more, because it can be lost.
        assert.isBelow((counts.reads + counts.writes - 4 * tenants.length) / 180, 10)
        yield* victim!.kill
        const inEach = <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) =>
          Effect.forEach(tenants.slice(0, 20), (tenant) => Effect.provide(effect, Layer.fresh(tenant)))
        const clients = Effect.forEach([1, 2, 3, 4], (id) => Idle.client({ tuid: [id] }))
        yield* inEach(Effect.flatMap(clients, Effect.forEach((client) => client.cast("Add"))))
        yield* Effect.sleep("3 seconds")
        const states = yield* inEach(Effect.flatMap(clients, Effect.forEach((client) => client.state)))
        assert.deepStrictEqual([...new Set(states.flat())], [1])
      })).pipe(Effect.provide(Logger.layer([]))),
  NIGHTLY
)
