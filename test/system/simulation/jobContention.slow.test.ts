/** Tests that workers in several processes share the jobs of one type without wasting their commits on conflicts. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { Backend, DgenServer, Jobs, Tenant } from "effect-dgen"
import { run, type World } from "../../../src/testing/Simulation.ts"

const SEED = 1
const WORKERS = 4

const Work = Jobs.make("work", { data: Schema.Int })

const tenant = Tenant.layer(["contention"])

/** Starts the worker processes, and returns their counts of transactions and failed commits. */
const spawnWorkers = Effect.fnUntraced(function*<A, E>(world: World, worker: Layer.Layer<A, E, Tenant.Tenant>) {
  const counts = { transactions: 0, conflicts: 0 }
  const counting = Layer.effect(
    Backend.Backend,
    Backend.Backend.useSync((backend) => ({
      ...backend,
      begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => {
        counts.transactions++
        return {
          readVersion: driver.readVersion,
          get: (key) => driver.get(key),
          getRange: (begin, end, options) => driver.getRange(begin, end, options),
          commit: (...args) => Effect.tapError(driver.commit(...args), () => Effect.sync(() => counts.conflicts++)),
          close: () => driver.close()
        }
      })
    }))
  )
  const process = Layer.launch(worker.pipe(Layer.provide(tenant), Layer.provide(counting)))
  for (let i = 0; i < WORKERS; i++) yield* world.spawn(`worker ${i}`, process)
  return counts
})

const test = (title: string, program: (world: World) => Effect.Effect<void, unknown, Tenant.Tenant>) =>
  it.live(`${title} (seed ${SEED})`, () =>
    run({ seed: SEED, faults: { latencyMillis: 2 } }, (world) => Effect.provide(program(world), tenant)).pipe(
      Effect.provide(Logger.layer([]))
    ))

const untilFinished = (count: number) =>
  Effect.repeat(Effect.delay(Tenant.transact(Work.counts), "50 millis"), { until: ({ finished }) => finished >= count })

test("workers that drain a backlog rarely conflict, and all of them get jobs", (world) =>
  Effect.gen(function*() {
    yield* Tenant.transact(Effect.forEach(Array(2_000).keys(), (n) => Work.add(n, n)))
    let [running, mostRunning] = [0, 0]
    const handler = Effect.suspend(() => {
      mostRunning = Math.max(mostRunning, ++running)
      return Effect.andThen(Effect.sleep("20 millis"), Effect.sync(() => void running--))
    })
    const counts = yield* spawnWorkers(world, Work.layerWorker(() => handler, { concurrency: 32 }))
    yield* untilFinished(2_000)
    assert.isBelow(counts.conflicts, 70)
    assert.strictEqual(mostRunning, WORKERS * 32)
  }))

test("idle workers do not all try to claim each new job", (world) =>
  Effect.gen(function*() {
    const counts = yield* spawnWorkers(world, Work.layerWorker(() => Effect.void))
    for (let n = 0; n < 100; n++) yield* Effect.delay(Tenant.transact(Work.add(n, n)), "100 millis")
    yield* untilFinished(100)
    assert.isBelow(counts.conflicts, 30)
  }))

test("the durable actions of one server do not wake the workers of other processes", (world) =>
  Effect.gen(function*() {
    class Sender extends DgenServer.Service<Sender>()("Sender", {
      state: Schema.Int,
      messages: { Send: DgenServer.cast() },
      actions: { Deliver: DgenServer.durable({}) }
    }) {}
    let delivered = 0
    const actions = Sender.layerActions({ Deliver: () => Effect.sync(() => void delivered++) })
    const behaviour = Sender.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Send: (_, state) => DgenServer.noReply(state, Array.from({ length: 200 }, () => Sender.action("Deliver")))
      }
    })
    const counts = yield* spawnWorkers(world, Layer.provide(Sender.layer(behaviour), actions))
    yield* Effect.sleep("1 second")
    const before = counts.transactions
    yield* Effect.flatMap(Sender.client(), (sender) => sender.cast("Send"))
    yield* Effect.repeat(Effect.sleep("50 millis"), { until: () => delivered === 200 })
    assert.isBelow(counts.transactions - before, 400)
  }))
