/** Tests that the attempt after a resubmit has the newest data, however the running attempt ends. */
import { assert } from "@effect/vitest"
import { Clock, DateTime, Effect, Option, Schedule, Schema, Stream } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { until } from "../../support/until.ts"
import { jobsSuite } from "../suite.ts"
import { acceptNow, openLayer, SHORT_LEASE } from "../support.ts"

const { transact } = Tenant
const retry = Schedule.spaced("1 hour")
const Work = Jobs.make("work", { data: Schema.String, retry })
const ShortLease = Jobs.make("work", { data: Schema.String, retry, leaseTimeout: SHORT_LEASE })
const OneAttempt = Jobs.make("work", { data: Schema.String, maxAttempts: 1 })

type End = (job: Jobs.Job<string>) => Effect.Effect<unknown, unknown, Tenant.Tenant>

const ends: Record<string, End> = {
  "finishes with a result": (job) => transact(Work.finish(job, "result")),
  "fails": (job) => transact(Work.fail(job, "invalid")),
  "fails as the last one": (job) => transact(OneAttempt.fail(job, "invalid")),
  "fails for good": (job) => transact(Work.fail(job, new Jobs.PermanentFailure({ cause: "invalid" }))),
  "asks for a retry": (job) => transact(Work.fail(job, new Jobs.RetryAfter({ delay: "1 day" }))),
  "is released": (job) => transact(Work.release(job)),
  "loses its lease": () => until(transact(Work.getState(1)), (state) => state === "pending")
}

const listed = Effect.map(transact(Work.list()), ({ items }) => items[0]!)

jobsSuite("resubmits during an attempt", ({ live }) => {
  for (const [how, end] of Object.entries(ends)) {
    const Type = how === "loses its lease" ? ShortLease : Work

    live(
      `the newest data runs once, as a first attempt, after an attempt that ${how}`,
      Effect.gen(function*() {
        const newest = "newest".repeat(1_000)
        yield* transact(Work.add(1, "old"))
        const job = (yield* acceptNow(Type))!
        yield* transact(Effect.all([
          Work.resubmit(1, { data: "newer" }),
          Work.add(1, newest, { ifExists: "resubmit" }),
          Work.resubmit(1),
          Work.update(job, "progress")
        ]))
        yield* end(job)
        const next = Option.getOrThrow(yield* Type.accept())
        assert.deepStrictEqual([next.data, next.attempt, next.isResubmitted], [newest, 1, false])
        assert.notStrictEqual(next.idempotencyKey, job.idempotencyKey)
        yield* transact(Work.finish(next))
        assert.strictEqual((yield* listed).state, "finished")
        assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
      })
    )

    live(
      `debounced data waits for its own time after an attempt that ${how}`,
      Effect.gen(function*() {
        yield* transact(Work.add(1, "old"))
        const job = (yield* acceptNow(Type))!
        const scheduledAt = (yield* Clock.currentTimeMillis) + 600_000
        yield* transact(Work.add(1, "new", { ifExists: "resubmit", scheduledAt }))
        yield* end(job)
        assert.isUndefined(yield* acceptNow(Type))
        assert.strictEqual(DateTime.toEpochMillis((yield* listed).scheduledAt), scheduledAt)
        assert.strictEqual(yield* transact(Work.getData(1)), "new")
      })
    )
  }

  live(
    "a worker that shuts down leaves the new data to the next one",
    Effect.gen(function*() {
      yield* transact(Work.add(1, "old"))
      const stop = yield* openLayer(Work.layerWorker(() => Effect.never, { shutdownGrace: 0 }))
      yield* until(listed, ({ state }) => state === "running")
      yield* Effect.andThen(transact(Work.resubmit(1, { data: "new" })), stop)
      assert.strictEqual(Option.getOrThrow(yield* Work.accept()).data, "new")
    })
  )

  live(
    "a resubmit without data leaves a failed run its backoff, and new data then ends that wait and runs once",
    Effect.gen(function*() {
      yield* transact(Work.add(1, "old"))
      const job = (yield* acceptNow(Work))!
      yield* transact(Effect.andThen(Work.resubmit(1), Work.fail(job, "invalid")))
      yield* transact(Work.resubmit(1, { data: "old" }))
      assert.isUndefined(yield* acceptNow(Work))
      assert.include(yield* listed, { attempts: 1, isResubmitted: true })
      yield* transact(Work.resubmit(1, { data: "new" }))
      const next = (yield* acceptNow(Work))!
      assert.deepStrictEqual([next.data, next.attempt], ["new", 1])
      yield* transact(Work.finish(next))
      assert.strictEqual((yield* listed).state, "finished")
    })
  )
})
