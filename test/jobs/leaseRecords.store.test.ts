/** Tests the lease record that the jobs of one claim share, and what the consistency check finds in a type's queues. */
import { assert } from "@effect/vitest"
import { Deferred, Effect, Latch } from "effect"
import { BackendError, Jobs, Tenant, Tuple } from "effect-dgen"
import * as Counters from "../../src/internal/base/encoding/counters.ts"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { getJobKeys } from "../../src/internal/jobs/definition/model.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { commitWith, setting } from "../support/commits.ts"
import { virtualOnly } from "../support/suiteTime.ts"
import { untilTrue } from "../support/until.ts"
import { acceptAll, addJobs, assertConsistent, findProblems, makeWork, NO_KEY, StoreCounts } from "./queues.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, inOtherProcess, openLayer } from "./support.ts"

const { transact } = Tenant

const Work = makeWork({ leaseTimeout: "3 seconds" })

/** Compares bytes, because the key of a heartbeat is not a tuple. */
const rowsOf = (...name: ReadonlyArray<string>) =>
  transact(withAttempt((tx) => {
    const prefix = Tuple.pack(name, getJobKeys(tx.prefix, "work").prefix)
    return tx.getRange(prefix, Ranges.endOf(prefix))
  }))

/** Starts a worker that claims `count` jobs at once, and returns them. Their handlers wait for `end`. */
const claimTogether = Effect.fnUntraced(function*(count: number, end: Effect.Effect<void> = Effect.never) {
  const jobs: Array<Jobs.Job<string>> = []
  yield* addJobs(Work, "key", count)
  yield* openLayer(Work.layerWorker((job) => (jobs.push(job), end), { concurrency: count, shutdownGrace: 0 }))
  yield* untilTrue(() => jobs.length === count)
  assert.lengthOf(yield* rowsOf("lease"), 1)
  assert.lengthOf(yield* rowsOf("heartbeat"), 1)
  return jobs
})

jobsSuite("lease records", ({ live }) => {
  const test = virtualOnly(live)

  live(
    "the updates of two jobs of one claim do not conflict",
    Effect.gen(function*() {
      const [first, second] = yield* claimTogether(2)
      const [hasRead, mayCommit] = [yield* Latch.make(), yield* Latch.make()]
      let attempts = 0
      const slow = transact(Effect.gen(function*() {
        attempts++
        yield* Effect.all([Work.update(first!, "first"), hasRead.open, mayCommit.await])
      }))
      const quick = Effect.all([hasRead.await, transact(Work.update(second!, "second")), mayCommit.open])
      yield* Effect.all([slow, inOtherProcess(quick)], { concurrency: 2 })
      assert.strictEqual(attempts, 1)
    })
  )

  test(
    "the jobs of one claim keep their leases after others have ended, and the record ends with the last",
    Effect.gen(function*() {
      const end = yield* Deferred.make<void>()
      const jobs = yield* claimTogether(4, Deferred.await(end))
      yield* transact(Effect.all([Work.remove(jobs[0]!.id), Work.finish(jobs[1]!)]))
      yield* Effect.sleep("10 seconds")
      yield* assertConsistent
      yield* Effect.andThen(Deferred.succeed(end, undefined), Effect.sleep("1 second"))
      assert.deepInclude(yield* transact(Work.counts), { pending: 0, running: 0, finished: 3, dead: 0 })
      assert.lengthOf(jobs, 4)
      assert.deepStrictEqual([...yield* rowsOf("lease"), ...yield* rowsOf("heartbeat")], [])
    })
  )

  for (const siblings of ["are renewed", "have finished"]) {
    test(
      `a job that its worker gives up expires, although the other jobs of its claim ${siblings}`,
      Effect.gen(function*() {
        const refusal = new BackendError.BackendError({ reason: new BackendError.TransactionTooLarge({ message: "" }) })
        const store = new StoreCounts()
        const isRefused = commitWith(setting("unstorable"))
        store.beforeCommit = (request) => isRefused(request) ? Effect.fail(refusal) : Effect.void
        const [givenUp] = yield* addJobs(Work, "key", 3)
        const attempts: Array<number> = []
        const worker = Work.layerWorker(({ attempt, id }) => {
          attempts.push(attempt)
          if (id === givenUp) {
            return attempt === 1
              ? Effect.fail("unstorable")
              : Effect.succeed(Jobs.finalData("stored"))
          }
          return siblings === "are renewed" ? Effect.never : Effect.sleep(900)
        }, { concurrency: 3, shutdownGrace: 0 })
        yield* store.of(inOtherProcess(Effect.provide(Effect.sleep("15 seconds"), worker)))
        assert.deepStrictEqual(attempts, [1, 1, 1, 2])
        assert.strictEqual(yield* transact(Work.getData(givenUp!)), "stored")
        yield* assertConsistent
      })
    )
  }

  test(
    "update renews an accepted job, and a job without updates expires beside it",
    Effect.gen(function*() {
      yield* addJobs(Work, "key", 2)
      const [renewed, silent] = yield* acceptAll(Work)
      yield* Effect.replicateEffect(Effect.delay(transact(Work.update(renewed!)), "1 second"), 10)
      const states = yield* transact(Effect.forEach([renewed!, silent!], ({ id }) => Work.getState(id)))
      assert.deepStrictEqual(states, ["running", "pending"])
    })
  )

  /** Overwrites or clears the rows of a table, and asserts that the check reports a problem. */
  const assertFound = Effect.fnUntraced(function*(name: ReadonlyArray<string>, problem: RegExp, value?: Uint8Array) {
    yield* assertConsistent
    const rows = yield* rowsOf(...name)
    assert.isNotEmpty(rows)
    const write = (valueOf: (stored: Uint8Array) => Uint8Array | undefined) =>
      transact(withAttempt((tx) =>
        Effect.sync(() => {
          for (const row of rows) {
            const value = valueOf(row.value)
            if (value === undefined) tx.clear(row.key)
            else tx.set(row.key, value)
          }
        })
      ))
    yield* write(() => value)
    assert.match((yield* findProblems).join("\n"), problem)
    yield* write((stored) => stored)
  })

  test(
    "the consistency check finds a missing marker, wake entry or hold, and a wrong count",
    Effect.gen(function*() {
      const work = makeWork({ maxRunningPerConcurrencyKey: 1, leaseTimeout: "1 hour" })
      yield* Effect.all([addJobs(work, "held", 2), acceptNow(work), acceptNow(work)])
      yield* Effect.all([addJobs(work, ["ready", NO_KEY]), addJobs(work, "later", 1, { delay: "1 hour" })])
      for (const table of ["ready", "due", "hold"]) {
        yield* assertFound(["next", table], /is pending but not marked for workers/)
      }
      yield* assertFound(["next", "hold-end"], /is held but not listed as held/)
      yield* assertFound(
        ["concurrency", "held"],
        /"held" has 1 running jobs, but its counter shows 2/,
        Counters.encode(2)
      )
      yield* assertFound(["concurrency", "held"], /1 running jobs but no counter/)
    })
  )

  test(
    "the consistency check finds a missing lease record or heartbeat of a claim",
    Effect.gen(function*() {
      // A heartbeat would repair the rows.
      yield* Effect.andThen(transact(Work.setLeaseTimeout("1 hour")), claimTogether(2))
      yield* assertFound(["lease"], /is running without a stored lease/)
      yield* assertFound(["heartbeat"], /has no heartbeat/)
    })
  )
})
