/**
 * Workload for Effect's persistence interfaces under simulated faults. Two senders offer the same elements. Each sender
 * also appends unique marks to one value, competes for the tokens of one bucket and writes one cache entry.
 */
import { Duration, Effect, Layer, Schedule, Schema } from "effect"
import { DgenPersistence, Jobs, Tenant } from "effect-dgen"
import { KeyValueStore, PersistedQueue, Persistence, RateLimiter } from "effect/persistence"
import type { World } from "../../../src/testing/Simulation.ts"

const ELEMENTS = Array.from({ length: 12 }, (_, n) => n)
const TOKENS = 10
const RETRY = Schedule.spaced("200 millis")

/** Longer than any run, in steps of ten seconds. */
const MAX_SETTLE_STEPS = 120

export const makeObservations = () => ({
  marks: 0,
  acknowledged: [] as Array<string>,
  granted: 0,
  /** The attempt numbers with which each element was delivered. */
  deliveries: ELEMENTS.map((): Array<number> => [])
})

type Observations = ReturnType<typeof makeObservations>

const stores = Layer.mergeAll(
  Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue),
  DgenPersistence.layerKeyValueStore,
  DgenPersistence.layerBackingPersistence,
  DgenPersistence.layerRateLimiter
).pipe(Layer.provideMerge(Tenant.layer(["stores"])))

const openQueue = PersistedQueue.make({ name: "work", schema: Schema.Int, maxAttempts: 1_000, retrySchedule: RETRY })
const counts = Tenant.transact(Jobs.make(["PersistedQueue", "work"], { data: Schema.String }).counts)

const inProcess = <A, E>(program: Effect.Effect<A, E, Layer.Success<typeof stores>>) =>
  Effect.retry(Effect.provide(program, stores), RETRY)

export const prepare = inProcess(KeyValueStore.KeyValueStore.use((values) => values.set("marks", "")))

/** Every third element fails in its first attempt. */
export const take = (observed: Observations) =>
  inProcess(Effect.flatMap(openQueue, (queue) => {
    const next = queue.take((n, { attempts }) => {
      observed.deliveries[n]!.push(attempts)
      return Effect.delay(n % 3 === 0 && attempts === 1 ? Effect.fail("first attempt") : Effect.void, n * 20)
    })
    return Effect.replicateEffect(Effect.forever(Effect.ignore(next)), 2, { concurrency: 2 })
  }))

export const send = (observed: Observations) =>
  inProcess(Effect.scoped(Effect.gen(function*() {
    const [queue, values] = [yield* openQueue, yield* KeyValueStore.KeyValueStore]
    const cache = yield* (yield* Persistence.BackingPersistence).make("cache")
    const rates = yield* RateLimiter.RateLimiterStore
    const request = { key: "api", tokens: 1, limit: TOKENS, refillRate: Duration.days(1), allowOverflow: false }
    const sendOne = Effect.fnUntraced(function*(n: number) {
      const mark = String(observed.marks++)
      yield* queue.offer(n, { id: String(n) })
      yield* values.modify("marks", (marks) => `${marks} ${mark}`)
      observed.acknowledged.push(mark)
      if ((yield* rates.tokenBucket(request))[0] >= 0) observed.granted++
      yield* cache.set("latest", { n }, Duration.seconds(1 + n))
    })
    yield* Effect.forEach(ELEMENTS, sendOne, { concurrency: 3 })
  })))

/** Stops the faults, waits until every element is completed, and returns the violated invariants. */
export const settle = (world: World, { acknowledged, deliveries, granted }: Observations) =>
  Effect.gen(function*() {
    for (let steps = 0; (yield* counts).finished < ELEMENTS.length && steps < MAX_SETTLE_STEPS; steps++) {
      yield* Effect.sleep("10 seconds")
    }
    const { finished } = yield* counts
    const marks = (yield* (yield* KeyValueStore.KeyValueStore).get("marks"))!.split(" ")
    const checks: ReadonlyArray<readonly [boolean, string]> = [
      [finished === ELEMENTS.length, `${finished} elements are completed`],
      [new Set(marks).size === marks.length, `an update was applied twice: ${marks}`],
      [acknowledged.every((mark) => marks.includes(mark)), `an acknowledged update is missing: ${marks}`],
      [granted <= TOKENS, `${granted} tokens were granted`],
      ...deliveries.map((attempts, n) =>
        [
          attempts.some((attempt) => n % 3 !== 0 || attempt > 1) && new Set(attempts).size === attempts.length,
          `element ${n} was delivered in the attempts ${attempts}`
        ] as const
      )
    ]
    return checks.flatMap(([holds, problem]) => holds ? [] : [problem])
  }).pipe(Effect.provide(stores), (check) => Effect.andThen(world.stopFaults, check))
