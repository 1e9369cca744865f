/** Tests that a job which keeps failing without progress is a problem and is counted for the alert, and that no other job is. */
import { assert } from "@effect/vitest"
import { Array, Clock, Effect, Metric, Option, Schedule, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { getJobKeys } from "../../src/internal/jobs/definition/model.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { jumpTo } from "../support/virtualTime.ts"
import { assertConsistent, StoreCounts, typeRows } from "./queues.ts"
import { jobsSuite } from "./suite.ts"
import { inOtherProcess } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Schema.String, retry: Schedule.spaced("1 minute"), leaseTimeout: "1 day" })

const skipMinutes = (minutes: number) =>
  Effect.flatMap(Clock.currentTimeMillis, (now) => jumpTo(now + minutes * 60_000))

const accept = Effect.map(Work.accept({ timeout: 0 }), Option.getOrThrow)

/** Fails the next attempt, which saves `data` first if it is given. */
const failAttempt = Effect.fnUntraced(function*(data?: string, error: unknown = "down") {
  const job = yield* accept
  yield* transact(Effect.andThen(Work.update(job, data), Work.fail(job, error)))
})

/** Fails one attempt for each value, half an hour apart. */
const failEach = (values: ReadonlyArray<string | undefined>) =>
  Effect.forEach(values, (data) => Effect.andThen(skipMinutes(30), failAttempt(data)))

const failing = Effect.map(Admin.tenants.problems(), ({ items }) => items.filter(({ _tag }) => _tag === "failingJobs"))

const countFailing = Effect.map(failing, ({ length }) => length)

const addFailingJob = Effect.gen(function*() {
  yield* transact(Work.add("a", "start"))
  yield* failEach([undefined, undefined, undefined])
  assert.strictEqual(yield* countFailing, 1)
})

jobsSuite("failing jobs", ({ timed }) => {
  timed(
    "a job is a problem, with its last error, and is counted once it fails an hour after an earlier attempt",
    0,
    Effect.gen(function*() {
      const counted = Effect.map(
        Metric.snapshot,
        (all) => (all.find(({ id }) => id === "effect_dgen_jobs_failing_attempts_total")?.state as any)?.count ?? 0
      )
      yield* transact(Work.add("a", "start"))
      yield* failAttempt()
      yield* Effect.andThen(skipMinutes(59), failAttempt())
      assert.deepStrictEqual([yield* countFailing, yield* counted], [0, 0])

      yield* Effect.andThen(skipMinutes(1), failAttempt(undefined, "still down"))
      const [problem] = yield* failing
      assert.deepNestedInclude(problem, { "subject._tag": "JobType", "job.id.json": "a" })
      assert.include(problem!.error, "still down")
      assert.deepStrictEqual([problem!.startedAt!.epochMilliseconds, yield* counted], [0, 1])

      yield* Effect.andThen(skipMinutes(1), accept)
      assert.strictEqual(yield* countFailing, 1, "the problem stays during the next attempt")
      yield* assertConsistent
    }).pipe(Effect.provideService(Metric.MetricRegistry, new Map()))
  )

  const large = (text: string) => "x".repeat(20_000) + text
  for (
    const [behaviour, values, expected] of [
      ["saves the same progress in every attempt", ["10 %", "10 %", "10 %"], 1],
      ["fails at two points in turn", ["10 %", "20 %", "10 %"], 1],
      ["saves the same large data", ["1", "1", "1"].map(large), 1],
      ["saves a later page in every attempt", ["1", "2", "3", "4"], 0],
      ["saves a later page at the end of large data", ["1", "2", "3"].map(large), 0],
      ["makes progress again", ["1", "1", "1", "2"], 0]
    ] as const
  ) {
    timed(
      `a job that ${behaviour} is ${expected === 1 ? "a" : "no"} problem`,
      0,
      Effect.gen(function*() {
        yield* Effect.andThen(transact(Work.add("a", "start")), failEach(values))
        assert.strictEqual(yield* countFailing, expected)
      })
    )
  }

  timed(
    "a job that is resubmitted with the same data during each attempt is a problem, with its last error",
    0,
    Effect.gen(function*() {
      yield* transact(Work.add("a", "same"))
      for (const minutes of [0, 60]) {
        const job = yield* Effect.andThen(skipMinutes(minutes), accept)
        yield* transact(Effect.andThen(Work.resubmit("a", { data: "same" }), Work.fail(job, "down")))
      }
      assert.include((yield* failing)[0]!.error, "down")
    })
  )

  const nextAttempt = Effect.andThen(skipMinutes(1), accept)
  const damage = withAttempt((tx) =>
    Effect.sync(() => tx.set(getJobKeys(tx.prefix, "work").job("a"), Uint8Array.of(1)))
  )
  const endings: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
    "finishes": Effect.flatMap(nextAttempt, (job) => transact(Work.finish(job))),
    "finishes and runs again": Effect.flatMap(
      nextAttempt,
      (job) => transact(Effect.andThen(Work.resubmitJob(job), Work.finish(job)))
    ),
    "dies": Effect.andThen(skipMinutes(1), failAttempt(undefined, new Jobs.PermanentFailure())),
    "gets other data": transact(Work.resubmit("a", { data: "corrected" })),
    "is removed": transact(Work.remove("a")),
    "is damaged and removed": Effect.andThen(transact(damage), transact(Work.remove("a")))
  }
  for (const [ending, end] of Object.entries(endings)) {
    timed(
      `nothing records a job as failing after it ${ending}`,
      0,
      Effect.gen(function*() {
        const records = Effect.map(typeRows, (rows) => rows.filter(({ key }) => key[0] === "failing").length)
        yield* addFailingJob
        assert.strictEqual(yield* records, 1)
        yield* end
        assert.deepStrictEqual([yield* records, yield* countFailing], [0, 0])
      })
    )
  }

  timed(
    "a type has one problem for all its failing jobs, and finding it reads no more beside more delayed jobs",
    0,
    Effect.gen(function*() {
      yield* transact(Work.addAll(["a", "b", "c"].map((id) => ({ id, data: "start" }))))
      for (const minutes of [0, 60]) {
        yield* Effect.andThen(skipMinutes(minutes), Effect.replicateEffect(failAttempt(), 3))
      }
      const readsWith = Effect.fnUntraced(function*(name: string, count: number) {
        const jobs = Array.makeBy(count, (n) => ({ id: [name, n], data: "later" }))
        yield* transact(Work.addAll(jobs, { delay: "1 day" }))
        const counts = new StoreCounts()
        const problems = yield* counts.of(inOtherProcess(failing))
        assert.deepStrictEqual(problems.map(({ description }) => description.includes(`"a" and others`)), [true])
        return counts.reads
      })
      const few = yield* readsWith("few", 100)
      assert.isAtMost(yield* readsWith("many", 500), few + 10)
    })
  )
})
