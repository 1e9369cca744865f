/** Tests workers: handlers, leases and shutdown. */
import { assert } from "@effect/vitest"
import { Clock, Context, Deferred, Effect, Fiber, Layer, Option, Schedule } from "effect"
import { Jobs, Tenant, Transaction } from "effect-dgen"
import { TestClock } from "effect/testing"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { claimJobs, transactClaim } from "../../src/internal/jobs/claim/claim.ts"
import * as Model from "../../src/internal/jobs/definition/model.ts"
import { ID_LIMIT_BYTES } from "../../src/internal/jobs/definition/model.ts"
import { acquireTypeRuntime } from "../../src/internal/jobs/maintenance/typeRuntime.ts"
import { Heartbeats } from "../../src/internal/jobs/storage/leaseRecords.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { inBatches } from "../support/inBatches.ts"
import { byTier } from "../support/tier.ts"
import { atOnce } from "../support/within.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, Data, data, inOtherProcess, openLayer, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data })

/** Waits until a job is in `state`. */
const untilState = <A>(type: Jobs.JobType<A>, id: string | number, state: Jobs.JobState) =>
  Effect.scoped(Effect.flatMap(type.subscribe(id), (subscription) => Jobs.wait(subscription, { state })))
const stateAndData = <A>(type: Jobs.JobType<A>, id: string | number) =>
  transact(Effect.all([type.getState(id), type.getData(id)]))

/** Returns the oldest heartbeat key of a job type. It changes once all leases have been renewed. */
const oldestHeartbeat = (type: string) =>
  Effect.flatMap(
    CurrentTenant,
    ({ prefix }) =>
      transact(Effect.flatMap(CurrentAttempt, (tx) => {
        const heartbeats = Heartbeats.in(prefix, [type]).prefix
        return Effect.map(
          tx.getRange(heartbeats, Ranges.endOf(heartbeats), { limit: 1 }),
          ([oldest]) => oldest === undefined ? "none" : Buffer.from(oldest.key).toString("hex")
        )
      }))
  )

class Greeter extends Context.Service<Greeter, { readonly greet: (name: string) => string }>()("test/Greeter") {}

jobsSuite("workers", ({ live, timed }) => {
  live(
    "a worker runs its handler with the provided services and finishes the job with the returned data",
    Effect.gen(function*() {
      yield* transact(Effect.andThen(Work.add("one", data(1)), Work.add("two", data(2))))
      const worker = Work.layerWorker((job, { signal }) =>
        Effect.gen(function*() {
          const { greet } = yield* Greeter
          assert.isFalse(signal.aborted)
          if (job.id === "two") return undefined
          return Jobs.finalData({ url: greet(job.data.url), done: job.data.done + 10 })
        })
      )
      yield* openLayer(Layer.provide(worker, Layer.succeed(Greeter, { greet: (name) => `hello ${name}` })))
      yield* untilState(Work, "one", "finished")
      yield* untilState(Work, "two", "finished")
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["finished", { url: "hello a.png", done: 11 }])
      assert.deepStrictEqual(yield* stateAndData(Work, "two"), ["finished", data(2)])
    })
  )

  live(
    "a handler can publish progress and finish its job in the transaction that writes its result",
    Effect.gen(function*() {
      const seen: Array<number> = []
      yield* openLayer(Work.layerWorker((job, context) =>
        Effect.gen(function*() {
          yield* context.update(data(5))
          seen.push((yield* transact(Work.getData("one"))).done)
          yield* context.updateProgress((now) => ({ ...now, done: now.done + 1 }))
          seen.push((yield* transact(Work.getData("one"))).done)
          yield* transact(Effect.andThen(Transaction.set(["result"], Uint8Array.of(1)), Work.finish(job, data(9))))
        })
      ))
      yield* transact(Work.add("one", data(0)))
      yield* untilState(Work, "one", "finished")
      assert.deepStrictEqual(seen, [5, 6])
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["finished", data(9)])
      assert.deepStrictEqual(yield* transact(Transaction.get(["result"])), Uint8Array.of(1))
    })
  )

  live.slow(
    "a worker runs at most concurrency handlers at once, and runs each job once",
    Effect.gen(function*() {
      const runs = new Map<unknown, number>()
      let now = 0
      let maxConcurrent = 0
      const worker = Work.layerWorker((job) =>
        Effect.gen(function*() {
          runs.set(job.id, (runs.get(job.id) ?? 0) + 1)
          maxConcurrent = Math.max(maxConcurrent, ++now)
          yield* Effect.yieldNow
          now--
        }), { concurrency: 4 })
      yield* transact(
        Effect.forEach(Array.from({ length: 100 }, (_, i) => i), (i) => Work.add(i, data(i), { delay: i }))
      )
      yield* openLayer(worker)
      for (let i = 0; i < 100; i++) yield* untilState(Work, i, "finished")
      assert.deepStrictEqual([...new Set(runs.values())], [1])
      assert.strictEqual(runs.size, 100)
      assert.isAtMost(maxConcurrent, 4)
      assert.deepInclude(yield* transact(Work.counts), { pending: 0, running: 0, finished: 100, dead: 0 })
    })
  )

  live.slow(
    "workers in two processes run each job once",
    Effect.gen(function*() {
      const COUNT = 200
      const runs = new Map<unknown, number>()
      const worker = Work.layerWorker((job) =>
        Effect.sync(() => {
          runs.set(job.id, (runs.get(job.id) ?? 0) + 1)
        }), { concurrency: 8 })
      const done = Effect.forEach(Array.from({ length: COUNT }, (_, i) => i), (i) => untilState(Work, i, "finished"))
      const adding = Effect.forEach(Array.from({ length: COUNT }, (_, i) => i), (i) => transact(Work.add(i, data(i))), {
        concurrency: 20
      })
      const process = inOtherProcess(Effect.andThen(openLayer(worker), done))
      yield* Effect.andThen(adding, Effect.all([process, process], { concurrency: "unbounded" }))
      assert.deepStrictEqual([...new Set(runs.values())], [1])
      assert.strictEqual(runs.size, COUNT)
    })
  )

  live(
    "a handler that fails or dies uses up an attempt, and the job is dead after the last attempt",
    Effect.gen(function*() {
      const attempts: Array<number> = []
      const Flaky = Jobs.make("flaky", { data: Data, retry: Schedule.spaced("1 milli"), maxAttempts: 3 })
      yield* openLayer(Flaky.layerWorker((job) => {
        if (job.id === "passes" && job.attempt === 3) return Effect.void
        if (job.id === "dies") attempts.push(job.attempt)
        return job.attempt === 1 ? Effect.fail("failed") : Effect.die(new Error("died"))
      }))
      yield* transact(Effect.andThen(Flaky.add("dies", data(1)), Flaky.add("passes", data(1))))
      yield* untilState(Flaky, "dies", "dead")
      yield* untilState(Flaky, "passes", "finished")
      assert.deepStrictEqual(attempts, [1, 2, 3])
      const [dead] = (yield* transact(Flaky.list({ state: "dead" }))).items
      assert.include(dead!.error, "died")
    })
  )

  live(
    "a result that does not match the schema is dropped, and the job keeps its data and the reason",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data: Data, maxAttempts: 1 })
      yield* transact(Once.add("one", data(1)))
      yield* openLayer(Once.layerWorker(() => Effect.succeed({ wrong: true } as any)))
      assert.deepInclude(yield* Once.awaitEnd("one"), { state: "finished", data: data(1) })
      assert.include((yield* transact(Once.list({ state: "finished" }))).items[0]!.error, "does not match")
    })
  )

  live(
    "a handler's context can be copied or wrapped and still returns the same signal",
    Effect.gen(function*() {
      const seen = yield* Deferred.make<ReadonlyArray<AbortSignal>>()
      yield* openLayer(Work.layerWorker((_, context) => {
        const wrapped = [context, { ...context }, new Proxy(context, {}), Object.create(context) as typeof context]
        return Effect.asVoid(Deferred.succeed(seen, wrapped.map(({ signal }) => signal)))
      }))
      yield* transact(Work.add("one", data(1)))
      const [first, ...others] = yield* Deferred.await(seen)
      assert.instanceOf(first, AbortSignal)
      assert.deepStrictEqual(others.map((signal) => signal === first), [true, true, true])
    })
  )

  live(
    "a handler whose job is removed is interrupted immediately, and its signal is aborted",
    Effect.gen(function*() {
      // The next heartbeat is a day away.
      const LongLease = Jobs.make("long lease", { data: Data, leaseTimeout: "3 days" })
      const started = yield* Deferred.make<AbortSignal>()
      const interrupted = yield* Deferred.make<void>()
      yield* openLayer(LongLease.layerWorker((job, { signal }) =>
        job.id === "next"
          ? Effect.void
          : Effect.andThen(Deferred.succeed(started, signal), Effect.never).pipe(
            Effect.onInterrupt(() => Deferred.succeed(interrupted, undefined))
          )
      ))
      yield* transact(LongLease.add("one", data(1)))
      const signal = yield* Deferred.await(started)
      yield* inOtherProcess(transact(LongLease.remove("one")))
      yield* atOnce(Deferred.await(interrupted))
      assert.match(signal.reason.message, /the job was removed/)
      yield* transact(LongLease.add("next", data(1)))
      yield* untilState(LongLease, "next", "finished")
      assert.strictEqual((yield* Effect.flip(transact(LongLease.getState("one"))))._tag, "JobNotFound")
    })
  )

  live(
    "a request that outlives a failed attempt is aborted before the next attempt starts",
    Effect.gen(function*() {
      const signals: Array<AbortSignal> = []
      const seen: Array<ReadonlyArray<boolean>> = []
      const Retried = Jobs.make("work", { data: Data, retry: Schedule.forever })
      yield* openLayer(Retried.layerWorker(({ attempt }, { signal }) => {
        signals.push(signal)
        seen.push(signals.map(({ aborted }) => aborted))
        return attempt === 1 ? Effect.timeout(Effect.never, 1) : Effect.void
      }))
      yield* transact(Retried.add("one", data(1)))
      yield* untilState(Retried, "one", "finished")
      assert.deepStrictEqual(seen, [[false], [true, false]])
      assert.isFalse(signals[1]!.aborted)
    })
  )

  live(
    "a handler whose job is removed and added again in one commit is interrupted before the new job runs",
    Effect.gen(function*() {
      const LongLease = Jobs.make("long lease", { data: Data, leaseTimeout: "3 days" })
      const started = yield* Deferred.make<void>()
      const interrupted = yield* Deferred.make<void>()
      const events: Array<string> = []
      yield* openLayer(LongLease.layerWorker(
        (job) =>
          job.data.done === 2
            ? Effect.sync(() => void events.push("new"))
            : Effect.andThen(Deferred.succeed(started, undefined), Effect.never).pipe(
              Effect.onInterrupt(() => {
                events.push("old ended")
                return Deferred.succeed(interrupted, undefined)
              })
            ),
        { concurrency: 2 }
      ))
      yield* transact(LongLease.add("one", data(1)))
      yield* Deferred.await(started)
      yield* transact(Effect.andThen(LongLease.remove("one"), LongLease.add("one", data(2))))
      yield* untilState(LongLease, "one", "finished")
      yield* Deferred.await(interrupted)
      assert.deepStrictEqual(events, ["old ended", "new"])
    })
  )

  // The lease tests advance the clock only as fast as heartbeats commit, so a slow store cannot fail them.
  timed(
    "a worker claims, renews and completes many jobs with ids and concurrency keys of maximum length",
    0,
    Effect.gen(function*() {
      const COUNT = 250
      const TIMEOUT = 30_000
      const Long = Jobs.make("long", { data: Data, leaseTimeout: TIMEOUT })
      const longId = (n: number) => `${"x".repeat(ID_LIMIT_BYTES - 20)}${n}`
      const concurrencyKey = "k".repeat(ID_LIMIT_BYTES - 20)
      for (let first = 0; first < COUNT; first += 50) {
        yield* transact(
          Effect.forEach(
            Array.from({ length: 50 }, (_, i) => first + i),
            (n) => Long.add(longId(n), data(n), { concurrencyKey })
          )
        )
      }
      let running = 0
      const all = yield* Deferred.make<void>()
      const renewed = yield* Deferred.make<void>()
      yield* openLayer(Long.layerWorker(
        () => {
          if (++running === COUNT) Deferred.doneUnsafe(all, Effect.void)
          return Deferred.await(renewed)
        },
        { concurrency: COUNT }
      ))
      yield* Deferred.await(all)
      const stamps = oldestHeartbeat("long")
      // Every lease has been renewed once the oldest heartbeat changes.
      const before = yield* stamps
      yield* TestClock.adjust(TIMEOUT / 3)
      yield* Effect.repeat(Effect.andThen(TestClock.adjust(1), stamps), { while: (now) => now === before })
      yield* Deferred.succeed(renewed, undefined)
      for (let n = 0; n < COUNT; n++) yield* Effect.scoped(untilState(Long, longId(n), "finished"))
      assert.strictEqual(running, COUNT)
    })
  )

  timed(
    "a healthy job that runs for ten lease timeouts runs once, on its first worker",
    0,
    Effect.gen(function*() {
      const TIMEOUT = 30_000
      const Long = Jobs.make("long", { data: Data, leaseTimeout: TIMEOUT })
      let runs = 0
      const started = yield* Deferred.make<void>()
      const gate = yield* Deferred.make<void>()
      const worker = Long.layerWorker(() => {
        runs++
        return Effect.andThen(
          Deferred.succeed(started, undefined),
          Effect.as(Deferred.await(gate), Jobs.finalData(data(2)))
        )
      })
      yield* transact(Long.add("one", data(1)))
      yield* openLayer(worker)
      yield* Deferred.await(started)
      const other = yield* Effect.forkChild(
        inOtherProcess(Effect.scoped(Effect.andThen(openLayer(worker), untilState(Long, "one", "finished"))))
      )
      const heartbeat = oldestHeartbeat("long")
      for (const end = 10 * TIMEOUT; (yield* Clock.currentTimeMillis) < end;) {
        const before = yield* heartbeat
        yield* TestClock.adjust(TIMEOUT / 3)
        // The clock must keep advancing for the backoff between transaction attempts.
        yield* Effect.repeat(Effect.andThen(TestClock.adjust(1), heartbeat), { while: (now) => now === before })
      }
      yield* Deferred.succeed(gate, undefined)
      yield* Fiber.join(other)
      assert.deepStrictEqual(yield* stateAndData(Long, "one"), ["finished", data(2)])
      assert.strictEqual(runs, 1)
      assert.strictEqual((yield* transact(Long.list())).items[0]!.attempts, 1)
    })
  )

  live(
    "a graceful shutdown lets running handlers end and claims no more jobs",
    Effect.gen(function*() {
      const started = yield* Deferred.make<void>()
      const gate = yield* Deferred.make<void>()
      const close = yield* openLayer(
        Work.layerWorker(() =>
          Effect.andThen(Deferred.succeed(started, undefined), Effect.as(Deferred.await(gate), Jobs.finalData(data(5))))
        )
      )
      yield* transact(Effect.andThen(Work.add("one", data(1)), Work.add("two", data(2))))
      yield* Deferred.await(started)
      yield* Effect.all([close, Effect.andThen(Effect.yieldNow, Deferred.succeed(gate, undefined))], {
        concurrency: "unbounded"
      })
      const states = yield* transact(Effect.all([Work.getState("one"), Work.getState("two")]))
      assert.deepStrictEqual(states.toSorted(), ["finished", "pending"])
    })
  )

  live(
    "a graceful shutdown releases unfinished jobs without counting the attempt, even if a handler is stuck",
    Effect.gen(function*() {
      const started = yield* Deferred.make<void>()
      const stuck = yield* Deferred.make<AbortSignal>()
      const close = yield* openLayer(Work.layerWorker((job, { signal }) =>
        job.id === "stuck"
          ? Effect.uninterruptible(Effect.andThen(Deferred.succeed(stuck, signal), Effect.never))
          : Effect.andThen(Deferred.succeed(started, undefined), Effect.never), { concurrency: 2, shutdownGrace: 0 }))
      yield* transact(Effect.andThen(Work.add("slow", data(1)), Work.add("stuck", data(2))))
      yield* Deferred.await(started)
      const signal = yield* Deferred.await(stuck)
      yield* close
      assert.isTrue(signal.aborted)
      assert.deepInclude(yield* transact(Work.counts), { pending: 2, running: 0, finished: 0, dead: 0 })
      const again = [yield* acceptNow(Work), yield* acceptNow(Work)]
      // After a conflict, a claim picks one of the next few jobs, so either job can come first.
      assert.deepStrictEqual(again.map((job) => `${job!.id} ${job!.attempt}`).toSorted(), ["slow 1", "stuck 1"])
    })
  )

  live(
    "a job that is resubmitted while its handler runs is run again with the new data",
    Effect.gen(function*() {
      const started = yield* Deferred.make<void>()
      const gate = yield* Deferred.make<void>()
      const seen: Array<number> = []
      yield* openLayer(Work.layerWorker((job) =>
        Effect.gen(function*() {
          seen.push(job.data.done)
          yield* Deferred.succeed(started, undefined)
          yield* Deferred.await(gate)
        })
      ))
      yield* transact(Work.add("one", data(1)))
      yield* Deferred.await(started)
      yield* transact(Work.resubmit("one", { data: data(2) }))
      yield* Deferred.succeed(gate, undefined)
      yield* untilState(Work, "one", "finished")
      assert.deepStrictEqual(seen, [1, 2])
    })
  )

  live.nightly(
    "thousands of jobs with expired leases are rescued in bounded batches, and 1,000 live leases are unaffected",
    Effect.gen(function*() {
      const expired = byTier({ quick: 3_000, full: 20_000 })
      // The timeout is longer than claiming these jobs takes on a busy machine.
      const options = { data: Data, leaseTimeout: "20 seconds" } as const
      const Mass = Jobs.make("mass", options)
      const add = (from: number, count: number) =>
        inBatches(Array.from({ length: count }, (_, i) => from + i), (id) => Mass.add(id, data(id)))
      const allRun = yield* Deferred.make<void>()
      let running = 0
      // These jobs are claimed by a worker that renews their leases.
      yield* add(0, 1_000)
      const handler = Effect.suspend(() =>
        Effect.andThen(++running === 1_000 ? Deferred.succeed(allRun, undefined) : Effect.void, Effect.never)
      )
      const close = yield* openLayer(Mass.layerWorker(() => handler, { concurrency: 1_000, shutdownGrace: 0 }))
      yield* Deferred.await(allRun)
      // These jobs are claimed and never get a heartbeat.
      yield* add(1_000, expired)
      const model = Model.make("mass", options)
      const runtime = yield* acquireTypeRuntime(model)
      const request = { limit: 500, maxScheduledTime: undefined }
      const dead = yield* Effect.replicateEffect(
        transactClaim(runtime, (tx, claimed) => claimJobs(runtime, model, tx, request, claimed), () => {}),
        expired / request.limit
      )
      assert.strictEqual(dead.flatMap(({ jobs }) => jobs).length, expired)
      const last = yield* Mass.subscribe(dead.at(-1)!.jobs.at(-1)!.job.id)
      yield* Jobs.wait(last, { state: "pending" })
      // On a slow store, the first jobs were claimed again before the last ones were claimed.
      yield* Effect.repeat(Effect.delay(transact(Mass.counts), 500), { while: (counts) => counts.running > 1_000 })
      assert.deepInclude(yield* transact(Mass.counts), { pending: expired, running: 1_000, finished: 0, dead: 0 })
      const { items } = yield* transact(Mass.list({ state: "running", limit: 1_000 }))
      assert.isTrue(items.every((job) => (job.id as number) < 1_000 && job.attempts === 1))
      yield* close
      assert.strictEqual((yield* transact(Mass.counts)).running, 0)
    }),
    300_000
  )

  live(
    "a job with an expired lease goes to the next worker, and the previous lease owner gets Halt",
    Effect.gen(function*() {
      const ShortLease = Jobs.make("short lease", { data: Data, leaseTimeout: SHORT_LEASE })
      yield* transact(ShortLease.add("one", data(1)))
      const late = Option.getOrThrow(yield* ShortLease.accept())
      yield* inOtherProcess(
        Effect.andThen(
          openLayer(ShortLease.layerWorker((job) => Effect.succeed(Jobs.finalData(data(job.attempt))))),
          untilState(ShortLease, "one", "finished")
        )
      )
      assert.strictEqual((yield* Effect.flip(transact(ShortLease.finish(late, data(99)))))._tag, "Halt")
      assert.deepStrictEqual(yield* stateAndData(ShortLease, "one"), ["finished", data(2)])
    })
  )
})
