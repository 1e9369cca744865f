/** Tests that a spike does not hold up other work of its own class, and that it shows in the delay. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Metric } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { burst } from "../traffic.ts"
import { client, type Fleet, inJob, PATIENT, tenant, test } from "./fleet.ts"

const SIZE = 1_500

const write = (id: number) => Tenant.transact(Transaction.set(["other", id], new Uint8Array(1_000)))

const startSpike = <R>(spike: Effect.Effect<unknown, unknown, R>) =>
  Effect.andThen(Effect.forkChild(spike), Effect.sleep(300))

const startImport = (fleet: Fleet) => startSpike(burst(SIZE, (id) => fleet.addTo(client(id), PATIENT)))

test("a tenant's transaction overtakes the spike of another tenant", "gate", function*(fleet) {
  yield* fleet.start("1x")
  const quiet = yield* fleet.run(Layer.build(Tenant.layer(["quiet"])))
  let written = 0
  yield* startSpike(fleet.run(burst(SIZE, (id) => Effect.map(write(id), () => written++))))
  yield* fleet.run(Effect.provide(write(0), quiet))
  assert.isBelow(written, SIZE / 2)
})

test("a job overtakes the transactions of another type's handler", "gate", function*(fleet) {
  yield* fleet.start("1x")
  let written = 0
  yield* startSpike(inJob(fleet, "noisy", burst(SIZE, (id) => Effect.map(write(id), () => written++))))
  yield* inJob(fleet, "quiet", write(0))
  assert.isBelow(written, SIZE / 2)
})

test("a job's call is not rejected behind calls with a long timeout", "gate", function*(fleet) {
  yield* fleet.start("1x")
  yield* startImport(fleet)
  yield* inJob(fleet, "caller", Effect.flatMap(client(SIZE), (server) => server.call("Add", -1)))
  assert.isBelow(fleet.added.size, SIZE)
})

test("a call takes along its server's earlier call from a job", "gate", function*(fleet) {
  yield* fleet.start("1x")
  const add = (id: number) => Effect.flatMap(client(id), (server) => server.call("Add", 1 + id, PATIENT))
  yield* startSpike(inJob(fleet, "importer", burst(SIZE, add)))
  yield* fleet.addTo(client(SIZE - 1))
  assert.deepStrictEqual([...fleet.added].filter((id) => id % SIZE === 0), [SIZE, 0])
})

test("the delay includes the casts that wait to be written", "nightly", function*(fleet) {
  yield* fleet.start("1+1")
  const measure = Effect.gen(function*() {
    yield* Effect.forkChild(burst(5_000, (id) => Effect.flatMap(client(id), (server) => server.cast("Note"))))
    yield* Effect.sleep("1 second")
    return (yield* Metric.snapshot).find(({ id }) => id === "effect_dgen_delay_millis")
  })
  const gauge = yield* fleet.run(
    measure.pipe(Effect.provide(Layer.fresh(tenant)), Effect.provideService(Metric.MetricRegistry, new Map()))
  )
  assert.isAbove(gauge?.type === "Gauge" ? Number(gauge.state.value) : 0, 900)
})
