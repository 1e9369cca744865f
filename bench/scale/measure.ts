/**
 * Runs a load in the simulator. The store has FoundationDB's conflicts and options, unlimited capacity, and a mean round
 * trip of 2 ms. Time is virtual and computing takes none, so whatever fails to grow is limited by the design.
 */
import { type Cause, Clock, Deferred, Effect, identity, Layer, Logger, Random } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { Simulation } from "../../src/testing/index.ts"
import { LimitedStore } from "../../test/system/simulation/limitedStore.ts"
import { formatNumber, sum } from "../support/statistics.ts"
import type { Load, Process } from "./loads.ts"

/** The rate per virtual second, and the other figures per operation. */
export interface Figures {
  readonly rate: number
  readonly transactions: number
  readonly conflicts: number
  readonly rows: number
}

/** The share of the operations after which a measurement ends, so that one straggler does not decide the rate. */
const MEASURED_SHARE = 0.9

const MAX_MILLIS = 20_000

/** The processes begin their load within this time of each other. */
const START_SPREAD_MILLIS = 20

const noCounts = () => ({ finished: new Set<unknown>(), removals: 0, transactions: 0, conflicts: 0, rows: 0 })
type Counts = ReturnType<typeof noCounts>

const isRemoval = ({ key, op }: { readonly op: string; readonly key?: Uint8Array }) =>
  op === "clear" && Buffer.from(key!).includes("\x02ended\x00")

/** Gives a backend FoundationDB's options, and counts its work. */
const counted = (counts: Counts, load: Load) => (backend: Backend.Backend["Service"]): Backend.Backend["Service"] => ({
  ...backend,
  isSharded: load.store?.isSharded ?? true,
  maxWatches: 100_000,
  directoryVersion: undefined,
  begin: Effect.map(backend.begin, (tx) => {
    counts.transactions++
    return {
      ...tx,
      get: (key) => {
        counts.rows++
        return tx.get(key)
      },
      getRange: (...args) => Effect.tap(tx.getRange(...args), (rows) => Effect.sync(() => counts.rows += rows.length)),
      commit: (request, onPreCommit) =>
        tx.commit(request, onPreCommit).pipe(
          Effect.tapError(({ reason }) => Effect.sync(() => counts.conflicts += reason._tag === "Conflict" ? 1 : 0)),
          Effect.tap(() => Effect.sync(() => counts.removals += request.mutations.filter(isRemoval).length))
        )
    }
  })
})

const sleepUntil = (millis: number) => Effect.flatMap(Clock.currentTimeMillis, (now) => Effect.sleep(millis - now))

const runLoad = Effect.fnUntraced(function*({ prepare, run }: Load, process: Process) {
  yield* sleepUntil(process.startMillis - 3_000)
  if (prepare) yield* prepare(process)
  yield* sleepUntil(process.startMillis + (yield* Random.nextBetween(0, START_SPREAD_MILLIS)))
  if (run) yield* run(process)
})

const simulate = Effect.fnUntraced(function*(world: Simulation.World, load: Load, size: number) {
  const startMillis = (yield* Clock.currentTimeMillis) + 5_000
  const counts = noCounts()
  const store = new LimitedStore(Infinity)
  const failure = yield* Deferred.make<Cause.Cause<unknown>>()
  const spawn = (body: ReturnType<typeof runLoad>, layer: Layer.Layer<never, unknown, Tenant.Tenant> = Layer.empty) =>
    world.spawn(
      "process",
      Effect.andThen(body, Effect.never).pipe(
        Effect.provide(Layer.provideMerge(layer, Tenant.layer(["t"]))),
        Effect.updateService(Backend.Backend, counted(counts, load)),
        load.store?.keysPerSecond === undefined ? identity : store.provide,
        Effect.tapCause((cause) => Deferred.succeed(failure, cause))
      )
    )
  for (let index = 0; index < size; index++) {
    const process: Process = { index, startMillis, finish: (id) => void counts.finished.add(id ?? Symbol()) }
    yield* spawn(load.hasFrontends ? Effect.void : runLoad(load, process), load.layer?.(process))
    if (load.hasFrontends) yield* spawn(runLoad(load, process))
  }
  yield* sleepUntil(startMillis - 1)
  store.keysPerSecond = load.store?.keysPerSecond ?? Infinity
  const done = () => load.countsRemovals ? counts.removals : counts.finished.size
  const timeOperations = Effect.fnUntraced(function*(operations: number) {
    Object.assign(counts, noCounts())
    let millis = 0
    for (; done() < operations * size && millis < MAX_MILLIS; millis++) yield* Effect.sleep(1)
    return millis
  })
  yield* timeOperations(load.warmUp ?? 0)
  const millis = yield* timeOperations(MEASURED_SHARE * load.operations)
  if (yield* Deferred.isDone(failure)) return yield* Effect.orDie(Effect.failCause(yield* Deferred.await(failure)))
  return {
    rate: 1_000 * done() / millis,
    transactions: counts.transactions / done(),
    conflicts: counts.conflicts / done(),
    rows: counts.rows / done()
  }
})

/** Runs a load in `size` processes. The result depends only on the arguments and on the library's code. */
export const measure = (load: Load, size: number, seed: number): Promise<Figures> =>
  Simulation.run(
    { seed, faults: { latencyMillis: 2 * (load.store?.roundTripMillis ?? 2) } },
    (world) => simulate(world, load, size)
  ).pipe(
    Effect.map(({ value }) => value),
    Effect.provide(Logger.layer([])),
    Effect.runPromise
  )

/** Returns the means over the seeds from 1 to `seeds`. */
export const measureMean = async (load: Load, size: number, seeds: number): Promise<Figures> => {
  const runs: Array<Figures> = []
  for (let seed = 1; seed <= seeds; seed++) runs.push(await measure(load, size, seed))
  const mean = (name: keyof Figures) => sum(runs.map((run) => run[name])) / seeds
  return { rate: mean("rate"), transactions: mean("transactions"), conflicts: mean("conflicts"), rows: mean("rows") }
}

export const describeFigures = (figures: Figures): string =>
  Object.entries(figures).map(([name, value]) => `${name} ${formatNumber(value)}`).join(", ")
