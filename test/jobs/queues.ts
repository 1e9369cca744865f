/** Helpers of the suites on concurrency keys, limits and lease records. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, type Duration, Effect, Layer, Logger, Schema, type Scope, Stream } from "effect"
import { Admin, Backend, type BackendError, Jobs, MemoryBackend, Tenant, type Tuple } from "effect-dgen"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../src/internal/base/encoding/unpackOrEmpty.ts"
import { getJobKeys } from "../../src/internal/jobs/definition/model.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { type CommitHook, createsCommitMarker, interceptCommits } from "../support/commits.ts"
import { withVirtualTime } from "../support/virtualTime.ts"
import { acceptNow, openLayer } from "./support.ts"

const { transact } = Tenant

/** A job's data is the name of its customer. */
export type Work = Jobs.JobType<string>

export const makeWork = (options?: Omit<Jobs.Options<typeof Schema.String>, "data">): Work =>
  Jobs.make("work", { data: Schema.String, ...options })

/** The customer whose jobs have no concurrency key. */
export const NO_KEY = "no key"

/** Declares a test in virtual time on the memory backend, for behaviour that does not depend on the store. */
export const memoryTest = (
  title: string,
  body: () => Effect.gen.Return<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) =>
  it.live(title, () => {
    const layer = Tenant.layer(["queues"]).pipe(Layer.provideMerge([MemoryBackend.layer, Logger.layer([])]))
    return withVirtualTime(Effect.provide(Effect.scoped(Effect.gen(body)), layer), "600 minutes")
  })

let lastId = 0

/** Adds `count` jobs for each customer in one transaction, with the customer as their concurrency key. */
export const addJobs = (
  work: Work,
  customers: string | ReadonlyArray<string>,
  count = 1,
  options?: Jobs.AddOptions
) => {
  const jobs = Array.ensure(customers).flatMap((key) => Array.makeBy(count, () => ({ id: ++lastId, key })))
  return transact(Effect.forEach(
    jobs,
    ({ id, key }) => Effect.as(work.add(id, key, { concurrencyKey: key === NO_KEY ? undefined : key, ...options }), id)
  ))
}

export const customers = (count: number) => Array.makeBy(count, (n) => `customer ${n}`)

/** Claims every job that can start, and returns them in order. */
export const acceptAll = Effect.fnUntraced(function*(work: Work) {
  const jobs: Array<Jobs.Job<string>> = []
  for (let job = yield* acceptNow(work); job !== undefined; job = yield* acceptNow(work)) jobs.push(job)
  return jobs
})

/** Records the jobs that workers start. */
export class Runs {
  readonly starts: Array<{ readonly id: Tuple.Element; readonly customer: string; readonly millis: number }> = []
  readonly #running = new Map<string, number>()
  readonly #durationOf: (customer: string) => Duration.Input

  constructor(durationOf: (customer: string) => Duration.Input = () => 0) {
    this.#durationOf = durationOf
  }

  running(customer: string): number {
    return this.#running.get(customer) ?? 0
  }

  startsOf(customer: string): ReadonlyArray<number> {
    return this.starts.filter((start) => start.customer === customer).map(({ millis }) => millis)
  }

  /** Starts a worker in a tenant layer of its own, as another process would. Returns an effect that stops it. */
  startWorker(work: Work, concurrency: number) {
    const count = (customer: string, change: number) => this.#running.set(customer, this.running(customer) + change)
    const worker = work.layerWorker(({ data: customer, id }) =>
      Effect.flatMap(Clock.currentTimeMillis, (millis) => {
        this.starts.push({ id, customer, millis })
        count(customer, 1)
        return Effect.ensuring(Effect.sleep(this.#durationOf(customer)), Effect.sync(() => count(customer, -1)))
      }), { concurrency, shutdownGrace: 0 })
    return Effect.flatMap(
      CurrentTenant,
      ({ path }) => openLayer(Layer.fresh(Layer.provide(worker, Tenant.layer(path))))
    )
  }
}

/** Counts the commits, and the rows read or written, of the tenant layers that an effect opens. */
export class StoreCounts {
  commits = 0
  conflicts = 0
  reads = 0
  writes = 0
  /** Runs before each commit that writes. */
  beforeCommit: (request: Backend.CommitRequest) => Effect.Effect<unknown, BackendError.BackendError> = () =>
    Effect.void

  readonly of = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
    Effect.updateService(effect, Backend.Backend, (backend) => ({
      ...backend,
      begin: Effect.map(interceptCommits(backend, this.#countCommit).begin, (driver) => this.#countReads(driver))
    }))

  readonly #countCommit: CommitHook = (request, commit) => {
    if (createsCommitMarker(request)) return commit
    this.commits++
    this.writes += request.mutations.length
    return Effect.tapError(
      Effect.andThen(this.beforeCommit(request), commit),
      () => Effect.sync(() => this.conflicts++)
    )
  }

  #countReads(driver: Backend.DriverTransaction): Backend.DriverTransaction {
    return {
      ...driver,
      speculativeReads: undefined,
      get: (key) => (this.reads++, driver.get(key)),
      getRange: (...args) => Effect.mapEager(driver.getRange(...args), (rows) => (this.reads += 1 + rows.length, rows))
    }
  }
}

/** The rows of the type `work`, with their keys after the type's prefix. */
export const typeRows = transact(withAttempt((tx) => {
  const { prefix } = getJobKeys(tx.prefix, "work")
  return Effect.map(
    tx.getRange(prefix, Ranges.endOf(prefix)),
    (rows) => rows.map(({ key, value }) => ({ key: unpackOrEmpty(key, prefix), value }))
  )
}))

export const findProblems = Effect.map(Stream.runCollect(Admin.tenants.check()), (all) => all.map((one) => one.problem))

export const assertConsistent = Effect.map(findProblems, (problems) => assert.deepStrictEqual(problems, []))
