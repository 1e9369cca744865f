/**
 * Workload for jobs under simulated faults. Producers add jobs and wait for them to finish. Workers count each finished
 * job in the commit that finishes it.
 */
import { Effect, Layer, Schema } from "effect"
import { Jobs, Tenant, Transaction, Tuple } from "effect-dgen"
import { toLatin1 } from "../../../src/internal/base/encoding/bytes.ts"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { Immediate, Scheduled } from "../../../src/internal/jobs/definition/layout.ts"
import { Heartbeats, Leases } from "../../../src/internal/jobs/storage/leaseRecords.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const Work = Jobs.make("work", {
  data: Schema.Struct({ millis: Schema.Number, owner: Schema.String }),
  leaseTimeout: "2 seconds",
  maxRunning: 6,
  maxRunningPerConcurrencyKey: 2
})

const tenant = Tenant.layer(["jobs"])

/** Time in milliseconds after which unfinished jobs are considered stuck. It is longer than any run. */
const DRAIN_TIMEOUT_MILLIS = 10 * 60_000

/** The observations of one run, recorded outside the store. */
export interface Observations {
  /** Jobs whose addition was acknowledged. They are never removed. */
  readonly added: Set<string>
  /** Jobs that a subscriber saw finish. */
  readonly seen: Set<string>
  /** The highest started attempt of each job. */
  readonly attempts: Map<string, number>
  /** Violations that workers detected. */
  readonly problems: Array<string>
  runs: number
}

export const makeObservations = (): Observations => ({
  added: new Set(),
  seen: new Set(),
  attempts: new Map(),
  problems: [],
  runs: 0
})

/** Returns the key that counts how often a job was finished. It is incremented in the commit that finishes the job. */
const finishes = (id: string) => ["finishes", id]

/** Returns whether the attempt must fail. Some jobs fail on their first attempt. */
const shouldFail = (millis: number, attempt: number): boolean => millis % 7 === 0 && attempt === 1

/**
 * Returns a worker layer. Each attempt writes its name into the job's data. An attempt that later finishes the job and
 * finds another name has written without the lease.
 */
const makeWorker = (observed: Observations) =>
  Work.layerWorker((job) =>
    Effect.gen(function*() {
      const id = job.id as string
      const { millis } = job.data
      const owner = `run ${++observed.runs}`
      observed.attempts.set(id, Math.max(observed.attempts.get(id) ?? 0, job.attempt))
      yield* Tenant.transact(Work.update(job, { millis, owner }))
      yield* Effect.sleep(millis)
      if (shouldFail(millis, job.attempt)) return yield* Effect.fail("the first attempt fails")
      const finish = Effect.gen(function*() {
        const found = yield* Work.getData(id)
        yield* Work.finish(job)
        yield* Transaction.add(finishes(id), 1)
        if (found.owner !== owner) observed.problems.push(`${owner} finished ${id}, which is leased to ${found.owner}`)
      })
      yield* Tenant.transact(finish)
    }), { concurrency: 4, shutdownGrace: "1 second" })

/** Runs a worker until its process ends. */
export const work = (observed: Observations) =>
  Layer.launch(makeWorker(observed)).pipe(
    Effect.retry(retryOnBackendError),
    Effect.provide(tenant)
  )

/** Runs a producer that adds jobs sequentially and waits for every third job to finish. */
export const create = (observed: Observations, name: string, count: number) =>
  Effect.gen(function*() {
    for (let i = 0; i < count; i++) {
      const id = `${name}-${i}`
      const millis = (i * 389 + name.charCodeAt(0) * 131) % 5_000
      const add = Work.add(id, { millis, owner: "" }, { concurrencyKey: i % 3, priority: i % 2, delay: millis / 2 })
      yield* Effect.orDie(
        Effect.retry(Tenant.transact(Effect.catchTag(add, "JobExists", () => Effect.void)), { times: 50 })
      )
      observed.added.add(id)
      if (i % 3 !== 0) continue
      const end = Effect.scoped(
        Effect.flatMap(
          Work.subscribe(id),
          (subscription) => Jobs.wait(subscription, { state: "finished", timeout: DRAIN_TIMEOUT_MILLIS })
        )
      )
      yield* Effect.orDie(Effect.retry(end, { times: 50 }))
      observed.seen.add(id)
    }
  }).pipe(Effect.provide(tenant))

/** Stops the faults, waits for all jobs to finish, and returns the final contents of the store. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* world.spawn("last worker", work(observed))
    return yield* Effect.gen(function*() {
      const isDone = Effect.map(Tenant.transact(Work.counts), ({ pending, running }) => pending + running === 0)
      for (let waited = 0; waited < DRAIN_TIMEOUT_MILLIS && !(yield* isDone); waited += 10_000) {
        yield* Effect.sleep("10 seconds")
      }
      // A lease record that jobs have shared stays until their worker's next heartbeat, or until it expires.
      yield* Effect.sleep("30 seconds")
      const jobs = (yield* Tenant.transact(Work.list({ limit: 1_000 }))).items
      const done = yield* Tenant.transact(Transaction.getRange(["finishes"]))
      const rows = yield* Tenant.transact(
        Effect.flatMap(CurrentAttempt, (tx) => tx.getRange(tx.prefix, Ranges.endOf(tx.prefix)))
      )
      return {
        states: jobs.map(({ id, state }) => [id as string, state] as const),
        finishes: done.map(({ key, value }) =>
          [key[1] as string, new DataView(value.buffer, value.byteOffset).getInt32(0, true)] as const
        ),
        counts: yield* Tenant.transact(Work.counts),
        // Index keys that must be gone once no job is pending or running.
        left: rows.map(({ key }) => Buffer.from(key).toString("latin1"))
          .filter((key) =>
            [Scheduled, Immediate, Leases, Heartbeats].some(({ name }) =>
              key.includes(toLatin1(Tuple.pack(["work", ...name])))
            )
          )
      }
    }).pipe(Effect.provide(tenant))
  })

/** Returns the violated invariants. With `isSteady`, all heartbeats arrive in time, so no lease may expire. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>,
  isSteady: boolean
): ReadonlyArray<string> => {
  const problems = [...observed.problems]
  for (const [id, attempt] of isSteady ? observed.attempts : []) {
    if (attempt > 2) problems.push(`${id} needed ${attempt} attempts although no heartbeat was missed`)
  }
  const states = new Map(final.states)
  const finished = new Map(final.finishes)
  for (const id of observed.added) {
    if (states.get(id) !== "finished") problems.push(`${id} was added but is ${states.get(id) ?? "lost"}`)
  }
  for (const [id] of states) {
    if (finished.get(id) !== 1) problems.push(`${id} was finished ${finished.get(id) ?? 0} times`)
  }
  if (final.counts.finished !== states.size || final.counts.dead !== 0) {
    problems.push(`the counts ${JSON.stringify(final.counts)} do not match ${states.size} finished jobs`)
  }
  for (const key of final.left) problems.push(`leftover key: ${JSON.stringify(key)}`)
  return problems
}
