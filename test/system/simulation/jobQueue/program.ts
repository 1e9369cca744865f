/**
 * Runs generated operations on one job type, with kills and rolling deploys, and compares the commits with `model.ts`. A run has
 * several rounds. Each ends with a period in which only the workers act, so that no operation rescues a stranded job.
 */
import { Clock, Deferred, Effect, Layer, Random, Stream } from "effect"
import { Admin, Tenant } from "effect-dgen"
import * as Ranges from "../../../../src/internal/base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../../src/internal/base/encoding/unpackOrEmpty.ts"
import { getJobKeys } from "../../../../src/internal/jobs/definition/model.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { printElement } from "../../../../src/internal/tools/admin/display/tupleSyntax.ts"
import type { Faults, Process, World } from "../../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "../retry.ts"
import { CommitLog } from "./commitLog.ts"
import { type CalmPeriod, type Definition, Model } from "./model.ts"
import { Generator, LEASE_MILLIS, makeWork, MAX_WINDOW_MILLIS, TYPE } from "./operations.ts"

const { transact } = Tenant

export const TENANT = "job queue"

const ROUNDS = 5
const CALM_MILLIS = 9_000

/** The time after the last fault by which the workers have made up for a lost notification. */
const RECOVERY_MILLIS = 70_000

const DRAIN_TIMEOUT_MILLIS = 20 * 60_000

/** The tables of a job type that keep rows after its jobs are removed and its limits cleared. None has a row per key. */
const PERMANENT = new Set([
  "cancelled-count",
  "count",
  "deadRetention",
  "fields",
  "releases",
  "manifest",
  "retention",
  "settings",
  "timeout-changed",
  "waiting-count",
  "watch"
])
const PERMANENT_WITHOUT_KEY = new Set(["concurrency", "rate"])

const readKeys = withAttempt((tx) => Effect.succeed(getJobKeys(tx.prefix, TYPE)))

const findLeftovers = transact(withAttempt((tx) => {
  const { prefix } = getJobKeys(tx.prefix, TYPE)
  const mayRemain = ([name, ...rest]: ReadonlyArray<unknown>) =>
    PERMANENT.has(name as string) || (PERMANENT_WITHOUT_KEY.has(name as string) && rest.length === 0) ||
    // A count of delayed jobs stays until its span has ended, and the cleaner has run.
    (name === "delayed" && (rest[0] as number) > tx.timeMillis - RECOVERY_MILLIS)
  return Effect.map(
    tx.getRange(prefix, Ranges.endOf(prefix)),
    (rows) =>
      rows.map(({ key }) => unpackOrEmpty(key, prefix))
        .flatMap((key) => mayRemain(key) ? [] : [`the row ${printElement(key)} is left over`])
  )
}))

interface Worker {
  readonly definition: Definition
  readonly slots: number
  readonly process: Process
  readonly stop: Deferred.Deferred<void>
}

class Run {
  readonly problems: Array<string> = []
  readonly periods: Array<CalmPeriod> = []
  readonly log: CommitLog<Definition>
  readonly #world: World
  readonly #generator: Generator
  readonly #now: () => number
  readonly #workers: Array<Worker> = []
  #definition: Definition
  #spawned = 0

  constructor(world: World, generator: Generator, now: () => number) {
    this.log = new CommitLog(now)
    this.#world = world
    this.#generator = generator
    this.#now = now
    this.#definition = generator.definition()
  }

  /** Starts a process of the current version. */
  #spawn<A, E>(
    role: string,
    program: (work: ReturnType<typeof makeWork>) => Effect.Effect<A, E, Tenant.Tenant>,
    restart = false
  ) {
    const layer = Layer.provide(Tenant.layer([TENANT]), this.log.layer(this.#definition))
    const run = Effect.provide(program(makeWork(this.#definition)), layer)
    return this.#world.spawn(`${role} ${++this.#spawned}`, Effect.retry(run, retryOnBackendError), { restart })
  }

  *startWorker(): Effect.fn.Return<void> {
    const generator = this.#generator
    const slots = generator.pick([1, 3, 8])
    const stop = yield* Deferred.make<void>()
    const options = { concurrency: slots, shutdownGrace: generator.pick([0, 500]) }
    const process = yield* this.#spawn(
      "worker",
      (work) => Effect.provide(Deferred.await(stop), work.layerWorker((job) => generator.handle(work, job), options)),
      true
    )
    this.#workers.push({ definition: this.#definition, slots, process, stop })
  }

  /** Replaces the oldest worker by one of the current version. */
  *#replaceWorker(): Effect.fn.Return<void> {
    const { process, stop } = this.#workers.shift()!
    yield* Effect.sleep(this.#generator.below(1_000))
    yield* this.startWorker()
    yield* Effect.sleep(this.#generator.below(1_000))
    if (this.#generator.below(3) === 0) yield* process.kill
    else yield* Effect.andThen(Deferred.succeed(stop, undefined), process.exit)
  }

  *operate(): Effect.fn.Return<void> {
    const generator = this.#generator
    const repeat = (most: number, operation: () => Effect.Effect<void, never, Tenant.Tenant>) =>
      Effect.replicateEffect(
        Effect.suspend(() => Effect.delay(operation(), generator.pick([0, 5, 50, 500]))),
        generator.below(most + 1)
      )
    const processes = [
      yield* this.#spawn("operator", (work) => repeat(10, () => generator.operate(work))),
      yield* this.#spawn("operator", (work) => repeat(10, () => generator.operate(work))),
      yield* this.#spawn("acceptor", (work) => repeat(3, () => generator.accept(work)))
    ]
    if (generator.below(3) === 0) this.#definition = generator.definition()
    for (let left = generator.below(this.#workers.length + 1); left > 0; left--) yield* this.#replaceWorker()
    for (const { exit } of processes) yield* exit
  }

  /** Runs `wait` as a calm period. */
  *calm<E, R>(wait: Effect.Effect<unknown, E, R>): Effect.fn.Return<void, E, R> {
    const fromMillis = this.#now()
    yield* wait
    const definitions = this.#workers.map(({ definition }) => definition)
    const slots = this.#workers.reduce((sum, { slots }) => sum + slots, 0)
    this.periods.push({ fromMillis, toMillis: this.#now(), definitions, slots })
  }

  *checkTenant(): Effect.fn.Return<void, unknown, Tenant.Tenant> {
    const findings = yield* Stream.runCollect(Admin.tenants.check())
    this.problems.push(...findings.map(({ problem }) => problem))
  }

  /** Lets every job end, and then removes the jobs and clears the limits. */
  *drain(recoveryMillis: number): Effect.fn.Return<void, unknown, Tenant.Tenant> {
    const work = makeWork(this.#definition)
    // An operator may have died before it resumed the type.
    if (yield* transact(work.isPaused)) yield* (yield* this.#spawn("operator", () => transact(work.resume))).exit
    yield* Effect.sleep(recoveryMillis)
    const deadline = this.#now() + DRAIN_TIMEOUT_MILLIS
    yield* this.calm(Effect.repeat(Effect.delay(transact(work.counts), 3_000), {
      until: ({ pending, running }) => pending + running === 0 || this.#now() > deadline
    }))
    for (const { id, state } of (yield* transact(work.list({ limit: 1_000 }))).items) {
      if (state === "pending" || state === "running") this.problems.push(`${id} stays ${state}`)
    }
    yield* this.checkTenant()
    const clear = (concurrencyKey: number) => work.setLimits({ concurrencyKey, maxRunning: null, rateLimit: null })
    const clearAll = transact(Effect.forEach([...Array(this.#generator.keyCount).keys()], clear))
    yield* (yield* this.#spawn("operator", () => Effect.andThen(work.removeAll(), clearAll))).exit
    yield* Effect.sleep(2 * MAX_WINDOW_MILLIS + 2 * LEASE_MILLIS)
    this.problems.push(...yield* findLeftovers)
  }
}

/** Returns the problems, and the number of starts. */
export const program = (world: World, faults: Faults) =>
  Effect.gen(function*() {
    const clock = yield* Clock.Clock
    const now = () => clock.currentTimeMillisUnsafe()
    const generator = new Generator(yield* Random.Random)
    const run = new Run(world, generator, now)
    const model = new Model(yield* transact(readKeys), faults.clockSkewMillis ?? 0, now())
    const isSteady = [faults.death, faults.freeze, faults.lostWatch, faults.unavailable].every((rate) => !rate)
    for (let left = 1 + generator.below(3); left > 0; left--) yield* run.startWorker()
    for (let round = 0; round < ROUNDS; round++) {
      yield* run.operate()
      yield* isSteady ? run.calm(Effect.sleep(CALM_MILLIS)) : Effect.sleep(generator.below(CALM_MILLIS))
      yield* run.checkTenant()
    }
    if (!isSteady) yield* world.stopFaults
    yield* run.drain(isSteady ? 0 : RECOVERY_MILLIS)
    model.replay(yield* run.log.applied, run.periods, now())
    return { problems: [...model.problems, ...run.problems], starts: model.starts }
  }).pipe(Effect.provide(Tenant.layer([TENANT])))
