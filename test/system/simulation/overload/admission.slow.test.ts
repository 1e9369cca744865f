/** Tests what a call can rely on while it waits for admission. */
import { assert, it } from "@effect/vitest"
import { Array, Duration, Effect, Fiber, Layer } from "effect"
import { Admin, MemoryBackend, Tenant } from "effect-dgen"
import { LimitedStore } from "../limitedStore.ts"
import { burst, offer } from "../traffic.ts"
import {
  Absent,
  Application,
  assertAllAnswered,
  client,
  gateIf,
  Hosted,
  inJob,
  PATIENT,
  runIn,
  Started,
  tenant,
  test
} from "./fleet.ts"

for (const shape of ["1x", "1+1"] as const) {
  test(
    `${shape}: the calls to a server keep their order, whatever their timeouts`,
    gateIf(shape === "1x"),
    function*(fleet) {
      yield* fleet.start(shape)
      const counts = yield* burst(1_800, (id) => fleet.addTo(client(id % 2), id % 7 === 0 ? PATIENT : {}))
      assert.isAbove(counts.Overloaded!, 0)
      for (const ids of Map.groupBy(fleet.added, (id) => id % 2).values()) {
        assert.deepStrictEqual(ids, ids.toSorted((a, b) => a - b))
      }
    }
  )

  test(`${shape}: callers who leave at any time leak no permit`, "nightly", function*(fleet) {
    yield* fleet.start(shape)
    const impatient = (index: number) => Effect.timeout(fleet.add(index % 2 === 0 ? 1 : 500)(index), index % 97 * 20)
    yield* Effect.flatten(offer(500, 4, impatient))
    yield* Effect.sleep("10 seconds")
    Object.assign(fleet.store, { keysPerSecond: Infinity, roundTripMillis: 10 })
    for (const servers of [1, 128]) {
      const send = (timeout: number) => burst(128, (id) => fleet.addTo(client(id % servers), { timeout }))
      assertAllAnswered(yield* send(5_000))
      // No permit returns within this timeout, so only calls that are admitted at once get as far as timing out.
      assert.deepStrictEqual(yield* send(4), { CallTimeout: 128 })
      yield* Effect.sleep("10 seconds")
    }
  })
}

test("a call that fails with Overloaded is never handled", "gate", function*(fleet) {
  yield* fleet.start("1x")
  const counts = yield* burst(1_000, fleet.add(1, { timeout: "1 second" }))
  assert.isAbove(counts.Overloaded!, 0)
  // Afterwards, `test` checks that no handler has seen a rejected call.
  yield* Effect.sleep("1 minute")
})

test("a call is rejected after half of its timeout, without a query", "gate", function*(fleet) {
  yield* fleet.start("1+1")
  const send = () => fleet.addTo(Absent.client({ tuid: [0] }))
  yield* Effect.forkChild(burst(128, send))
  yield* Effect.sleep("1 second")
  const before = fleet.store.requestCount
  const [duration, counts] = yield* Effect.timed(burst(1_000, send))
  assert.deepStrictEqual(counts, { Overloaded: 1_000 })
  assert.approximately(Duration.toMillis(duration), 2_500, 20)
  assert.isBelow(fleet.store.requestCount - before, 100)
})

test("calls that wait for admission when a pause begins are not sent in the pause", "gate", function*(fleet) {
  yield* fleet.start("1x")
  const server = yield* fleet.run(Started.client({ tuid: [0] }))
  const send = (size: number, timeout: number) => burst(size, () => server.call("Add", -1, { timeout }))
  // These calls use up the limit of a server that has not started yet.
  yield* Effect.forkChild(fleet.run(send(128, 1_000)))
  yield* Effect.sleep(100)
  const ofJob = yield* Effect.forkChild(inJob(fleet, "job", send(10, 5_000)))
  const ofRequests = yield* Effect.forkChild(fleet.run(send(10, 5_000)))
  yield* Effect.delay(fleet.run(Tenant.transact(Admin.tenants.pause())), 500)
  assert.deepStrictEqual(yield* Fiber.join(ofRequests), { BackendError: 10 })
  assert.strictEqual(yield* Effect.delay(fleet.run(server.queueLength), "10 seconds"), 128)
  yield* fleet.run(Effect.andThen(Started.start(fleet.started, { tuid: [0] }), Tenant.transact(Admin.tenants.resume())))
  assertAllAnswered(yield* Fiber.join(ofJob))
})

test("priority messages, info messages and health checks pass the calls that wait", "gate", function*(fleet) {
  const { context } = yield* fleet.spawn(fleet.layerHost)
  const server = yield* runIn(context, Hosted.hosted({ tuid: [0] }))
  const calls = yield* Effect.forkChild(runIn(context, burst(2_000, (id) => server.call("Add", id))))
  yield* Effect.sleep(1)
  yield* runIn(
    context,
    Effect.all([server.priorityCall("Add", -1), server.info("Tell"), Tenant.ping], { concurrency: 3 })
  )
  assert.isBelow(fleet.added.size, 600)
  assert.isAbove((yield* Fiber.join(calls)).Overloaded!, 0)
})

test("a caller sends fewer calls to a server that answers none in time", "gate", function*(fleet) {
  yield* fleet.start("1+1", new LimitedStore(Infinity))
  fleet.store.keysPerSecond = 150
  yield* Effect.asVoid(offer(200, 20, fleet.add(1)))
  assert.hasAllKeys(yield* Effect.flatten(offer(200, 5, fleet.add(1))), ["answered", "Overloaded"])
})

test("the calls of many tenants together are limited, so those that are sent are answered", "gate", function*(fleet) {
  yield* fleet.start("1x")
  const open = (id: number) =>
    Layer.build(Layer.provideMerge(Layer.fresh(fleet.layerHost), Tenant.layer([`tenant ${id}`])))
  const tenants = yield* fleet.run(Effect.forEach(Array.range(0, 11), open))
  yield* Effect.sleep("2 seconds")
  fleet.store.keysPerSecond = 1_500
  const add = (id: number) =>
    Effect.provide(Effect.flatMap(client(id), (server) => server.call("Add", -1)), tenants[id % tenants.length]!)
  assert.hasAllKeys(yield* fleet.run(burst(1_500, add)), ["answered", "Overloaded"])
})

test("a caller sends no more calls than the hosts in another process can answer", "gate", function*(fleet) {
  yield* fleet.start("1+1", new LimitedStore(Infinity))
  assert.hasAllKeys(yield* burst(1_500, fleet.add()), ["answered", "Overloaded"])
})

test("inline calls do not hold the slots for which their servers' turns wait", "nightly", function*(fleet) {
  fleet.store.keysPerSecond = 20_000
  yield* fleet.start("1x")
  const { context: frontend } = yield* fleet.spawn(Layer.empty, new LimitedStore(Infinity))
  // With more tenants than permits, nobody has a share of their own.
  const open = Effect.forEach(Array.range(0, 149), (id) => Layer.build(Tenant.layer([`tenant ${id}`])))
  const [local, remote] = [yield* fleet.run(open), yield* runIn(frontend, open)]
  const start = (id: number) => Effect.provide(Started.start(fleet.started, { tuid: [id] }), local[id % 150]!)
  const handles = yield* fleet.run(Effect.forEach(Array.range(0, 599), start))
  yield* Effect.sleep("2 seconds")
  fleet.store.keysPerSecond = 3_000
  const options = { timeout: "30 seconds" } as const
  const add = (id: number) => Effect.flatMap(Started.client({ tuid: [id] }), ({ call }) => call("Add", -1, options))
  yield* Effect.forkChild(runIn(frontend, burst(600, (id) => Effect.provide(add(id), remote[id % 150]!))))
  yield* Effect.sleep(500)
  assertAllAnswered(yield* fleet.run(burst(600, (id) => handles[599 - id]!.call("Add", -1, options))))
})

it.effect("under a manual clock, no call waits for time", () =>
  Effect.gen(function*() {
    for (const id of Array.range(1_000, 1_199)) {
      const server = yield* client(id)
      yield* server.cast("Act")
      yield* Effect.forkChild(server.call("Defer"))
      yield* Effect.forkChild(Effect.flatMap(Absent.client({ tuid: [id] }), (absent) => absent.call("Defer")))
    }
    for (const servers of [1, 300]) {
      assertAllAnswered(
        yield* burst(300, (id) => Effect.flatMap(client(id % servers), (server) => server.call("Add", id)))
      )
    }
  }).pipe(
    Effect.provide(new Application().layerHost.pipe(Layer.provideMerge(tenant), Layer.provide(MemoryBackend.layer)))
  ))
