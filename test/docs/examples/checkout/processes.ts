/** The two ways to run a story: on a test clock without faults, and in a simulation with crashes. */
import { Duration, Effect, Layer, Logger, MutableRef, Random } from "effect"
import { Admin, type Backend, Tenant } from "effect-dgen"
import { DgenTest, Simulation } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { pass } from "../../../support/virtualTime.ts"
import { type End, Shop } from "./shop.ts"

/** Acts on a shop, and returns the end that it expects. */
export type Story = (shop: Shop) => Generator<Effect.Effect<unknown, unknown>, End>

const play = (shop: Shop, story: Story) => Effect.flatMap(Effect.gen(() => story(shop)), (end) => shop.assertEnd(end))

/** Starts the processes of a shop on a test clock. */
export const openShop = Effect.gen(function*() {
  const shop = new Shop()
  const store = yield* Layer.build(DgenTest.layer())
  const http = yield* Effect.provide(Layer.build(shop.httpProcess), store)
  yield* Effect.provide(Layer.build(shop.workerProcess()), store)
  shop.processes = { run: (effect) => Effect.provide(effect, http), pass, stopFaults: Effect.void }
  return shop
})

export const onTestClock = <A, E>(test: (shop: Shop) => Effect.Effect<A, E>) =>
  Effect.flatMap(openShop, test).pipe(Effect.scoped, Effect.provide([TestClock.layer(), Logger.layer([])]))

export const playInVirtualTime = (story: Story) => onTestClock((shop) => play(shop, story))

/** A worker takes about a thousand steps to start, and a freeze would outlast its uptime. */
const FAULTS = { ...Simulation.allFaults, death: 0.0003, unavailable: 0.0003, freeze: 0 }

/** The probability that the worker crashes after a request has arrived at Stripe, and before it reads the answer. */
const CRASH_AFTER_REQUEST = 0.25

/**
 * A simulation cannot skip the heartbeats of idle days. So a worker runs for this time, is killed, and is down for the
 * rest of a wait. The time is long enough for the next worker to see that the leases of the last one have expired.
 *
 * In a wait of days, the workers are hours apart, and each crash delays the next step by those hours. So a story that
 * counts on the end of a sleep must first wait with `Shop.until` for its start.
 */
const UPTIME_MILLIS = 50_000

/** A simulation does not wait for promises. So this keeps its clock still while those of the SDK read an answer. */
const holdClock = Effect.repeat(Effect.yieldNow, { times: 300 })

/** Five crashes in a row stop an execution. This resumes it, as the page on payments tells the operator to do. */
const resumeAfterCrashes = Tenant.transact(Effect.gen(function*() {
  for (const { id, workflow } of (yield* Admin.workflows.list({ status: "stopped" })).items) {
    const { problem } = yield* Admin.workflows.get(workflow, id)
    if (problem?.message.includes("runs in a row were lost")) yield* Admin.workflows.resume(workflow, id)
  }
}))

export const playInSimulation = (story: Story, seed: number) =>
  Simulation.run(
    { seed, faults: FAULTS },
    Effect.fnUntraced(function*(world) {
      const shop = new Shop()
      const context = yield* Effect.context<Backend.Backend>()
      const random = yield* Random.Random
      const hasFaults = MutableRef.make(true)
      const runWorker = Effect.gen(function*() {
        const layer = shop.workerProcess(() => {
          Effect.runForkWith(context)(holdClock)
          if (hasFaults.current && random.nextDoubleUnsafe() < CRASH_AFTER_REQUEST) shop.crash()
        })
        const worker: Simulation.Process = yield* world.spawn("worker", Layer.launch(layer), { restart: true })
        shop.crash = () => Effect.runSync(worker.kill)
        yield* Effect.sleep(UPTIME_MILLIS)
        yield* worker.kill
        yield* Effect.orDie(shop.run(resumeAfterCrashes))
      })
      shop.processes = {
        run: (effect) =>
          effect.pipe(Effect.provide(Layer.orDie(Layer.fresh(shop.httpProcess))), Effect.provide(context)),
        pass: (duration) => {
          const millis = Duration.toMillis(duration)
          const runs = Math.min(Math.ceil(millis / Duration.toMillis("10 minutes")), 40)
          return Effect.repeat(Effect.delay(runWorker, millis / runs - UPTIME_MILLIS), { times: runs - 1 })
        },
        stopFaults: Effect.map(world.stopFaults, () => void MutableRef.set(hasFaults, false))
      }
      yield* play(shop, story)
    })
  ).pipe(Effect.provide(Logger.layer([])))
