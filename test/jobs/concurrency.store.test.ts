/** Tests the order and timing of claims, and concurrency limits. */
import { assert } from "@effect/vitest"
import { Clock, Deferred, Duration, Effect, Fiber, Option, Schedule, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { idle } from "../support/idle.ts"
import { outlastingStore } from "../support/suiteTime.ts"
import { atOnce } from "../support/within.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, Data, data, inOtherProcess, openLayer, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data })
const FAR = Date.UTC(2200, 0)

const ids = <A>(jobs: ReadonlyArray<Jobs.Job<A>>) => jobs.map((job) => job.id)
const drain = <A>(type: Jobs.JobType<A>) =>
  Effect.gen(function*() {
    const jobs: Array<Jobs.Job<A>> = []
    for (;;) {
      const job = yield* acceptNow(type)
      if (job === undefined) return jobs
      jobs.push(job)
    }
  })

jobsSuite("claim order, concurrency limits and timing", ({ live, timed }) => {
  live(
    "due jobs are claimed in order of due time, and future jobs are not claimed",
    Effect.gen(function*() {
      const now = yield* Clock.currentTimeMillis
      yield* transact(Effect.all([
        Work.add("future", data(1), { scheduledAt: FAR }),
        Work.add("now", data(1)),
        Work.add("an hour ago", data(1), { scheduledAt: now - 3_600_000 }),
        Work.add("long ago", data(1), { scheduledAt: new Date(0) }),
        Work.add("before all", data(1), { scheduledAt: -5 }),
        Work.add("delayed", data(1), { delay: "1 day" })
      ]))
      assert.deepStrictEqual(ids(yield* drain(Work)), ["before all", "long ago", "an hour ago", "now"])
      const next = Option.getOrThrow(yield* Work.accept({ maxScheduledTime: FAR }))
      assert.strictEqual(next.id, "delayed")
      assert.isTrue(Option.isNone(yield* Work.accept({ maxScheduledTime: FAR - 1, timeout: 0 })))
      assert.strictEqual(Option.getOrThrow(yield* Work.accept({ maxScheduledTime: new Date(FAR) })).id, "future")
    })
  )

  live(
    "jobs with the same due time are each claimed once",
    Effect.gen(function*() {
      yield* transact(Effect.forEach(["a", "b", "c"], (id) => Work.add(id, data(1), { scheduledAt: 1_000 })))
      assert.deepStrictEqual(ids(yield* drain(Work)), ["a", "b", "c"])
    })
  )

  live(
    "higher priorities are claimed first regardless of due time, and a priority without due jobs blocks no other",
    Effect.gen(function*() {
      yield* transact(Effect.all([
        Work.add("urgent, later", data(1), { priority: 100, scheduledAt: FAR }),
        Work.add("low", data(1), { priority: -100, scheduledAt: 1 }),
        Work.add("normal 2", data(1), { scheduledAt: 2 }),
        Work.add("normal 1", data(1), { scheduledAt: 1 }),
        Work.add("high", data(1), { priority: 7 })
      ]))
      assert.deepStrictEqual(ids(yield* drain(Work)), ["high", "normal 1", "normal 2", "low"])
    })
  )

  timed(
    "a waiting worker wakes at the earliest due time, not at the next poll",
    0,
    Effect.gen(function*() {
      yield* transact(Work.add("later", data(1), { delay: "10 minutes" }))
      yield* transact(Work.add("soon", data(1), { delay: "1 minute" }))
      const fiber = yield* Effect.forkChild(Work.accept())
      yield* idle
      yield* TestClock.adjust("59 seconds")
      assert.isUndefined(fiber.pollUnsafe())
      assert.strictEqual((yield* transact(Work.counts)).pending, 2)
      yield* TestClock.adjust("1 seconds")
      assert.strictEqual(Option.getOrThrow(yield* Fiber.join(fiber)).id, "soon")
    })
  )

  live(
    "a waiting worker wakes when its own process or another process adds a job",
    Effect.gen(function*() {
      for (const push of [transact(Work.add("here", data(1))), inOtherProcess(transact(Work.add("there", data(1))))]) {
        const fiber = yield* Effect.forkChild(Work.accept())
        yield* idle
        yield* push
        assert.isTrue(Option.isSome(yield* Fiber.join(fiber)))
      }
    })
  )

  live(
    "accept returns None at its timeout when no job is due",
    Effect.gen(function*() {
      assert.isTrue(Option.isNone(yield* Work.accept({ timeout: "20 millis" })))
      yield* transact(Work.add("one", data(1)))
      assert.isTrue(Option.isSome(yield* Work.accept({ timeout: 0 })))
    })
  )

  live(
    "a job that was claimed for an interrupted caller returns to pending",
    Effect.gen(function*() {
      yield* transact(Effect.forEach(Array.from({ length: 20 }, (_, i) => i), (i) => Work.add(i, data(i))))
      let claimed = 0
      for (let i = 0; i < 30; i++) {
        const fiber = yield* Effect.forkChild(Work.accept())
        for (let step = 0; step < i % 10; step++) yield* Effect.yieldNow
        yield* Fiber.interrupt(fiber)
        if (fiber.pollUnsafe()?._tag === "Success") claimed++
      }
      assert.deepInclude(yield* transact(Work.counts), {
        pending: 20 - claimed,
        running: claimed,
        finished: 0,
        dead: 0
      })
    })
  )

  live(
    "concurrent workers in several processes claim each job once",
    Effect.gen(function*() {
      const COUNT = 200
      yield* transact(Effect.forEach(Array.from({ length: COUNT }, (_, i) => i), (i) => Work.add(i, data(i))))
      const process = inOtherProcess(
        Effect.map(
          Effect.all(Array.from({ length: 8 }, () => drain(Work)), { concurrency: "unbounded" }),
          (parts) => parts.flat()
        )
      )
      const parts = yield* Effect.all([process, process, process], { concurrency: "unbounded" })
      const taken = parts.flat().map((job) => job.id as number).sort((a, b) => a - b)
      assert.deepStrictEqual(taken, Array.from({ length: COUNT }, (_, i) => i))
    })
  )

  live(
    "no job of a paused type is claimed until the type is resumed, and running jobs continue",
    Effect.gen(function*() {
      yield* transact(Effect.andThen(Work.add("one", data(1)), Work.add("two", data(2))))
      const job = (yield* acceptNow(Work))!
      yield* transact(Work.pause)
      assert.isTrue(yield* transact(Work.isPaused))
      assert.isUndefined(yield* inOtherProcess(acceptNow(Work)))
      yield* transact(Work.finish(job))
      const fiber = yield* Effect.forkChild(Work.accept())
      yield* idle
      yield* inOtherProcess(transact(Work.resume))
      assert.strictEqual(Option.getOrThrow(yield* Fiber.join(fiber)).id, "two")
    })
  )

  live(
    "a stored lease timeout overrides the definition's in every process",
    Effect.gen(function*() {
      const get = Effect.map(transact(Work.getLeaseTimeout), Duration.toMillis)
      assert.strictEqual(yield* get, 30_000)
      yield* transact(Work.setLeaseTimeout("250 millis"))
      assert.strictEqual(yield* inOtherProcess(get), 250)
      yield* transact(Work.add("one", data(1)))
      yield* Work.accept()
      // No heartbeat is sent, so the job is pending again after the stored timeout.
      assert.strictEqual(Option.getOrThrow(yield* Work.accept()).attempt, 2)
      yield* transact(Work.pause)
      assert.strictEqual(yield* get, 250)
    })
  )

  const ahead = Date.UTC(2030, 0, 1, 0, 0, 5)
  const behind = Date.UTC(2030, 0, 1)
  const dueImmediately: Record<string, (id: string) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
    "that is added": (id) => transact(Work.add(id, data(1))),
    "that is added with a zero delay": (id) => transact(Work.add(id, data(1), { delay: 0 })),
    "that is resubmitted": (id) =>
      Effect.gen(function*() {
        yield* transact(Work.add(id, data(1)))
        yield* transact(Work.finish((yield* acceptNow(Work))!))
        yield* transact(Work.resubmit(id))
      }),
    "that is resubmitted while running": (id) =>
      Effect.gen(function*() {
        yield* transact(Work.add(id, data(1)))
        const job = (yield* acceptNow(Work))!
        yield* transact(Work.resubmit(id))
        yield* transact(Work.finish(job))
      }),
    "that is requeued": (id) =>
      Effect.gen(function*() {
        const Once = Jobs.make("work", { data: Data, maxAttempts: 1 })
        yield* transact(Once.add(id, data(1)))
        yield* transact(Once.fail((yield* acceptNow(Once))!, "no"))
        yield* transact(Once.requeue(id))
      }),
    "that is retried without a delay": (id) =>
      Effect.gen(function*() {
        const Eager = Jobs.make("work", { data: Data, retry: Schedule.forever })
        yield* transact(Eager.add(id, data(1)))
        yield* transact(Eager.fail((yield* acceptNow(Eager))!, "no"))
      })
  }
  for (const [description, makeDue] of Object.entries(dueImmediately)) {
    timed(
      `a job ${description} by a process whose clock is ahead is claimed immediately, in commit order`,
      ahead,
      Effect.gen(function*() {
        yield* makeDue("z, ahead")
        yield* TestClock.setTime(behind)
        yield* transact(Work.add("y, behind", data(1)))
        yield* transact(Work.add("urgent", data(1), { priority: 1 }))
        yield* transact(Work.add("a, behind", data(1)))
        assert.deepStrictEqual(ids(yield* drain(Work)), ["urgent", "z, ahead", "y, behind", "a, behind"])
      })
    )
  }

  timed(
    "jobs of a held key that were due immediately run in commit order, regardless of clock skew",
    ahead,
    Effect.gen(function*() {
      const Keyed = Jobs.make("keyed", { data: Data, maxRunningPerConcurrencyKey: 1, leaseTimeout: "1 hour" })
      const add = (id: string, options?: Jobs.AddOptions) =>
        transact(Keyed.add(id, data(1), { concurrencyKey: "k", ...options }))
      yield* add("first")
      const first = (yield* acceptNow(Keyed))!
      yield* add("z, ahead")
      yield* TestClock.setTime(behind)
      yield* add("y, behind")
      yield* add("low", { priority: -1 })
      yield* add("scheduled", { scheduledAt: behind + 2_000 })
      yield* TestClock.setTime(behind + 3_000)
      yield* add("a, behind")
      yield* add("urgent", { priority: 1 })
      // The key is held.
      assert.isUndefined(yield* acceptNow(Keyed))
      assert.strictEqual((yield* transact(Keyed.list({ state: "pending" }))).items.length, 6)
      yield* transact(Keyed.finish(first))
      const order: Array<unknown> = []
      for (let job = yield* acceptNow(Keyed); job !== undefined; job = yield* acceptNow(Keyed)) {
        order.push(job.id)
        yield* transact(Keyed.finish(job))
      }
      assert.deepStrictEqual(order.filter((id) => id !== "scheduled"), [
        "urgent",
        "z, ahead",
        "y, behind",
        "a, behind",
        "low"
      ])
      assert.include(order, "scheduled")
    })
  )

  timed(
    "immediate and scheduled jobs are claimed interleaved, in order of due time",
    behind,
    Effect.gen(function*() {
      for (let i = 0; i < 40; i++) {
        yield* TestClock.setTime(behind + 10 * i)
        yield* transact(Work.add(`immediate ${i}`, data(i)))
        yield* transact(Work.add(`scheduled ${i}`, data(i), { scheduledAt: behind + 10 * i + 5 }))
        yield* transact(Work.add(`later ${i}`, data(i), { scheduledAt: behind + 3_600_000 }))
      }
      yield* TestClock.setTime(behind + 1_000)
      const expected = Array.from({ length: 40 }, (_, i) => [`immediate ${i}`, `scheduled ${i}`]).flat()
      assert.deepStrictEqual(ids(yield* drain(Work)), expected)
    })
  )

  timed(
    "an immediate job added under a fast clock is claimed before jobs that become due after the next job was added",
    ahead,
    Effect.gen(function*() {
      yield* transact(Work.add("ahead", data(1)))
      yield* TestClock.setTime(behind)
      yield* transact(Work.add("behind", data(1)))
      yield* transact(Effect.forEach([1, 2], (i) => Work.add(`at ${i}`, data(1), { scheduledAt: behind + i })))
      yield* TestClock.setTime(behind + 5)
      assert.deepStrictEqual(ids(yield* drain(Work)), ["ahead", "behind", "at 1", "at 2"])
    })
  )

  live(
    "a shortened lease timeout applies to an existing lease without heartbeats, even in a process that is already waiting",
    Effect.gen(function*() {
      const LongLease = Jobs.make("long lease", { data: Data, leaseTimeout: "5 minutes" })
      yield* transact(LongLease.add("one", data(1)))
      yield* LongLease.accept()
      yield* inOtherProcess(Effect.gen(function*() {
        // The rescuer of this process has seen the lease and sleeps for a fraction of five minutes.
        assert.isTrue(Option.isNone(yield* LongLease.accept({ timeout: "300 millis" })))
        yield* inOtherProcess(transact(LongLease.setLeaseTimeout("200 millis")))
        assert.strictEqual(Option.getOrThrow(yield* LongLease.accept({ timeout: "20 seconds" })).attempt, 2)
      }))
    })
  )

  live(
    "shortening the lease timeout does not expire the lease of a live worker",
    Effect.gen(function*() {
      const LongLease = Jobs.make("long lease", { data: Data, leaseTimeout: "5 minutes" })
      yield* transact(LongLease.add("one", data(1)))
      const started = yield* Deferred.make<void>()
      const worker = LongLease.layerWorker(() => Effect.andThen(Deferred.succeed(started, undefined), Effect.never))
      yield* inOtherProcess(Effect.gen(function*() {
        yield* openLayer(worker)
        yield* Deferred.await(started)
        yield* transact(LongLease.setLeaseTimeout(outlastingStore(500)))
        assert.isTrue(Option.isNone(yield* inOtherProcess(LongLease.accept({ timeout: "5 seconds" }))))
        const { items } = yield* transact(LongLease.list())
        assert.deepStrictEqual(items.map(({ attempts, state }) => [state, attempts]), [["running", 1]])
      }))
    })
  )

  live(
    "at most maxRunning jobs of a type run at once, and freed capacity wakes a waiting worker",
    Effect.gen(function*() {
      const Two = Jobs.make("two", { data: Data, maxRunning: 2 })
      yield* transact(Effect.forEach([1, 2, 3, 4], (id) => Two.add(id, data(id))))
      const [first, second] = yield* drain(Two)
      assert.deepInclude(yield* transact(Two.counts), { pending: 2, running: 2, finished: 0, dead: 0 })
      const fiber = yield* Effect.forkChild(inOtherProcess(Two.accept()))
      yield* idle
      yield* transact(Two.finish(first!))
      assert.strictEqual(Option.getOrThrow(yield* Fiber.join(fiber)).id, 3)
      assert.isUndefined(yield* acceptNow(Two))
      yield* transact(Two.remove(second!.id))
      assert.strictEqual((yield* acceptNow(Two))!.id, 4)
    })
  )

  live(
    "at most maxRunningPerConcurrencyKey jobs of a key run at once, and other keys are not blocked",
    Effect.gen(function*() {
      const Keyed = Jobs.make("keyed", { data: Data, maxRunningPerConcurrencyKey: 1 })
      const add = (id: string, concurrencyKey: string) => Keyed.add(id, data(1), { concurrencyKey, scheduledAt: 1 })
      yield* transact(
        Effect.all([add("a1", "a"), add("a2", "a"), add("a3", "a"), add("b1", "b"), Keyed.add("c", data(1))])
      )
      const first = yield* drain(Keyed)
      assert.sameMembers(ids(first), ["a1", "b1", "c"])
      const a1 = first.find(({ id }) => id === "a1")
      assert.deepStrictEqual((yield* transact(Keyed.list({ state: "pending" }))).items.map((job) => job.id), [
        "a2",
        "a3"
      ])
      const fiber = yield* Effect.forkChild(inOtherProcess(Keyed.accept()))
      yield* idle
      yield* transact(Keyed.finish(a1!))
      const a2 = Option.getOrThrow(yield* Fiber.join(fiber))
      assert.strictEqual(a2.id, "a2")
      assert.isUndefined(yield* acceptNow(Keyed))
      // Removing a running job also frees its capacity.
      yield* transact(Keyed.remove("a2"))
      assert.strictEqual((yield* acceptNow(Keyed))!.id, "a3")
    })
  )

  live(
    "a job of a held key starts when the job before it leaves the queue without running",
    Effect.gen(function*() {
      const Keyed = Jobs.make("keyed", { data: Data, maxRunningPerConcurrencyKey: 1, leaseTimeout: SHORT_LEASE })
      yield* transact(
        Effect.forEach(["a", "b", "c", "d"], (id) => Keyed.add(id, data(1), { concurrencyKey: 5, scheduledAt: 1 }))
      )
      const [a] = yield* drain(Keyed)
      yield* transact(Keyed.finish(a!))
      // Job b is next, and is removed before it runs.
      yield* transact(Keyed.remove("b"))
      const c = (yield* acceptNow(Keyed))!
      assert.strictEqual(c.id, "c")
      yield* transact(Keyed.remove("c"))
      yield* transact(Keyed.resubmit("d", { scheduledAt: FAR }))
      assert.isUndefined(yield* acceptNow(Keyed))
      yield* transact(Keyed.resubmit("d", { scheduledAt: 1 }))
      assert.strictEqual((yield* acceptNow(Keyed))!.id, "d")
      assert.strictEqual(Option.getOrThrow(yield* Keyed.accept()).attempt, 2)
    })
  )

  live(
    "a job of a held key does not wait for the undecodable jobs before it",
    Effect.gen(function*() {
      const Old = Jobs.make("keyed", { data: Schema.Int, maxRunningPerConcurrencyKey: 1 })
      const New = Jobs.make("keyed", { data: Schema.Union([Schema.Int, Schema.String]) })
      yield* inOtherProcess(transact(
        Effect.forEach([0, "new", "new", 0], (data, id) => New.add(id, data, { concurrencyKey: 5, scheduledAt: 1 }))
      ))
      const [first] = yield* drain(Old)
      yield* transact(Old.finish(first!))
      assert.strictEqual(Option.getOrUndefined(yield* atOnce(Old.accept({ timeout: "1 minute" })))?.id, 3)
    })
  )
})
