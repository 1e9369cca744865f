/** Counts the work for each job of a batch. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Schema } from "effect"
import { Jobs, MemoryBackend, PostgresBackend, Tenant } from "effect-dgen"
import { vi } from "vitest"
import { allReads } from "../../src/internal/base/runtime/eager.ts"
import { getJobKeys } from "../../src/internal/jobs/definition/model.ts"
import { JobRows } from "../../src/internal/jobs/storage/row.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { temporaryDatabase } from "../backend/postgres/sharedServer.ts"
import { remoteTenant } from "../support/remoteLink.ts"
import { until } from "../support/until.ts"
import { harness, openLayer } from "./support.ts"

const { url } = temporaryDatabase()
const { live } = harness(MemoryBackend.layer)

const JOBS = 200
const Mails = Jobs.make("mails", { data: Schema.String })

const addAll = (dataOf: (id: number) => string) =>
  Tenant.transact(Mails.addAll(Array.makeBy(JOBS, (id) => ({ id, data: dataOf(id) }))))

/** Adds, claims and finishes one batch on a remote store. Returns the most round trips that a transaction has taken. */
const runBatch = Effect.fnUntraced(function*(dataOf: (id: number) => string) {
  const { context, link } = yield* remoteTenant
  yield* Effect.provide(addAll(dataOf), context)
  yield* Effect.provide(openLayer(Mails.layerBatchWorker(() => Effect.void, { maxJobs: JOBS })), context)
  yield* until(Tenant.transact(Mails.counts), ({ finished }) => finished === JOBS)
  return Math.max(...link.roundTrips)
})

live(
  "a job's row is encoded once for each of its three states, and decoded four times",
  Effect.gen(function*() {
    const spies = [vi.spyOn(JobRows.value, "encode"), vi.spyOn(JobRows.value, "decode")]
    yield* Effect.addFinalizer(() => Effect.sync(() => vi.restoreAllMocks()))
    yield* runBatch(() => "small")
    assert.deepStrictEqual(spies.map(({ mock }) => mock.calls.length / JOBS), [3, 4])
  })
)

live(
  "a claim reads the large data of all its jobs together, even if its first job has none",
  Effect.gen(function*() {
    assert.isAtMost(yield* runBatch((id) => "x".repeat(id % 2 * 2_000)), 4)
  })
)

/** Fibers are numbered consecutively. */
const nextFiberId = Effect.map(Effect.forkChild(Effect.void), ({ id }) => id)

it.live("on PostgreSQL, a group of rows is read without a fiber for each", () =>
  Effect.gen(function*() {
    const before = yield* nextFiberId
    yield* addAll(() => "small")
    const rows = yield* Tenant.transact(withAttempt((tx) => {
      const table = JobRows.of(getJobKeys(tx.prefix, "mails"))
      return allReads(Array.makeBy(JOBS, (id) => table.get(tx, [id])))
    }))
    assert.notInclude(rows, undefined)
    // The tenant's background work also starts some.
    assert.isBelow((yield* nextFiberId) - before, JOBS / 2)
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["costs"]), PostgresBackend.layer({ url })))))
