/** Workload for Effect's persisted queues under simulated faults. Two senders offer the same elements. */
import { Effect, Layer, Schedule, Schema } from "effect"
import { DgenPersistence, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import type { World } from "../../../src/testing/Simulation.ts"

const ELEMENTS = Array.from({ length: 12 }, (_, n) => n)
const RETRY = Schedule.spaced("200 millis")

/** Longer than any run, in steps of ten seconds. */
const MAX_SETTLE_STEPS = 120

export const makeObservations = () => ({
  /** The attempt numbers with which each element was delivered. */
  deliveries: ELEMENTS.map((): Array<number> => [])
})

type Observations = ReturnType<typeof makeObservations>

const stores = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue).pipe(
  Layer.provideMerge(Tenant.layer(["stores"]))
)

const openQueue = PersistedQueue.make({ name: "work", schema: Schema.Int, maxAttempts: 1_000, retrySchedule: RETRY })
const counts = Tenant.transact(Jobs.make(["PersistedQueue", "work"], { data: Schema.String }).counts)

const inProcess = <A, E>(program: Effect.Effect<A, E, Layer.Success<typeof stores>>) =>
  Effect.retry(Effect.provide(program, stores), RETRY)

/** Every third element fails in its first attempt. */
export const take = (observed: Observations) =>
  inProcess(Effect.flatMap(openQueue, (queue) => {
    const next = queue.take((n, { attempts }) => {
      observed.deliveries[n]!.push(attempts)
      return Effect.delay(n % 3 === 0 && attempts === 1 ? Effect.fail("first attempt") : Effect.void, n * 20)
    })
    return Effect.replicateEffect(Effect.forever(Effect.ignore(next)), 2, { concurrency: 2 })
  }))

export const send = inProcess(Effect.gen(function*() {
  const queue = yield* openQueue
  yield* Effect.forEach(ELEMENTS, (n) => queue.offer(n, { id: String(n) }), { concurrency: 3 })
}))

/** Stops the faults, waits until every element is completed, and returns the violated invariants. */
export const settle = (world: World, { deliveries }: Observations) =>
  Effect.gen(function*() {
    for (let steps = 0; (yield* counts).finished < ELEMENTS.length && steps < MAX_SETTLE_STEPS; steps++) {
      yield* Effect.sleep("10 seconds")
    }
    const { finished } = yield* counts
    const checks: ReadonlyArray<readonly [boolean, string]> = [
      [finished === ELEMENTS.length, `${finished} elements are completed`],
      ...deliveries.map((attempts, n) =>
        [
          attempts.some((attempt) => n % 3 !== 0 || attempt > 1) && new Set(attempts).size === attempts.length,
          `element ${n} was delivered in the attempts ${attempts}`
        ] as const
      )
    ]
    return checks.flatMap(([holds, problem]) => holds ? [] : [problem])
  }).pipe(Effect.provide(stores), (check) => Effect.andThen(world.stopFaults, check))
