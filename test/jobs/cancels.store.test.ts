/** Tests `cancel`: the ends of a cancelled job, its handler and its dependents, and that a cancel is no failure. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Logger, Result, Schedule, Schema, Stream } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { idle } from "../support/idle.ts"
import { until, untilTrue } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, inOtherProcess, openLayer, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant

const data = Schema.String
const Copies = Jobs.make("copies", { data, retry: Schedule.forever })
const Steps = Jobs.make("steps", { data })

const start = (id: string, type = Copies) =>
  Effect.andThen(transact(type.add(id, "input")), Effect.map(acceptNow(type), (job) => job!))

/** Describes the end of a job, as in `"cancelled input"`. */
const endOf = (id: string | number, type = Copies) =>
  Effect.map(type.awaitEnd(id), ({ data, isCancelled, state }) => `${isCancelled ? "cancelled" : state} ${data}`)

/** Runs a test that must log nothing, and must leave no dead job, no problem and no inconsistency. */
const quietly = <E, R>(test: Effect.Effect<void, E, R>) =>
  Effect.gen(function*() {
    const lines: Array<unknown> = []
    yield* Effect.provide(Effect.andThen(test, idle), Logger.layer([Logger.make(({ message }) => lines.push(message))]))
    assert.deepStrictEqual(lines, [])
    for (const type of [Copies, Steps]) assert.strictEqual((yield* transact(type.counts)).dead, 0)
    assert.notInclude((yield* Admin.tenants.problems()).items.map(({ _tag }) => _tag), "deadJobs")
    assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
  })

jobsSuite("cancels", ({ live }) => {
  live(
    "a pending job is cancelled at once, requeueAll skips it, and requeue revives it with its idempotency key",
    quietly(Effect.gen(function*() {
      const first = yield* start("a")
      yield* transact(Copies.release(first))
      assert.strictEqual(yield* transact(Copies.cancel("a")), "dead")
      assert.strictEqual(yield* transact(Copies.cancel("a")), "dead")
      assert.strictEqual(yield* endOf("a"), "cancelled input")
      assert.deepInclude((yield* transact(Copies.list({ state: "dead" }))).items[0], { id: "a", isCancelled: true })
      assert.strictEqual((yield* transact(Copies.counts)).dead, 0)
      assert.strictEqual(yield* Copies.requeueAll(), 0)
      assert.isUndefined(yield* acceptNow(Copies))

      assert.isTrue(yield* transact(Copies.requeue("a")))
      const second = (yield* acceptNow(Copies))!
      assert.deepInclude(second, { idempotencyKey: first.idempotencyKey, isCancelled: false })
      yield* transact(Copies.finish(second))
      assert.strictEqual(yield* transact(Copies.cancel("a")), "finished")
      assert.strictEqual(yield* endOf("a"), "finished input")
      assert.strictEqual((yield* Effect.flip(transact(Copies.cancel("b"))))._tag, "JobNotFound")
    }))
  )

  live(
    "a cancel does not hide a job that has failed",
    Effect.gen(function*() {
      yield* transact(Copies.fail(yield* start("a"), new Jobs.PermanentFailure({ cause: "no codec" })))
      assert.strictEqual(yield* transact(Copies.cancel("a")), "dead")
      assert.strictEqual(yield* endOf("a"), "dead input")
      assert.strictEqual((yield* transact(Copies.counts)).dead, 1)
    })
  )

  live(
    "a cancelled handler keeps its key's limit and its lease until its clean-up has saved a checkpoint",
    quietly(Effect.gen(function*() {
      const Limited = Jobs.make("copies", { data, maxRunningPerConcurrencyKey: 1, leaseTimeout: SHORT_LEASE })
      const started: Array<unknown> = []
      let reason: unknown
      const mayEnd = yield* Latch.make()
      yield* openLayer(Limited.layerWorker(({ id }, { signal, update }) => {
        started.push(id)
        const cleanUp = Effect.suspend(() => {
          reason = signal.reason
          return Effect.andThen(mayEnd.await, Effect.orDie(update("checkpoint")))
        })
        return id === "a" ? Effect.ensuring(Effect.never, cleanUp) : Effect.void
      }, { concurrency: 2 }))
      for (const id of ["a", "b"]) yield* transact(Limited.add(id, "input", { concurrencyKey: "gpu" }))
      yield* untilTrue(() => started.length === 1)

      assert.strictEqual(yield* inOtherProcess(transact(Limited.cancel("a"))), "running")
      yield* untilTrue(() => reason !== undefined)
      assert.instanceOf(reason, Jobs.Cancelled)
      yield* Effect.sleep(3 * SHORT_LEASE)
      assert.deepStrictEqual(started, ["a"])
      const [change] = yield* Stream.runCollect(Stream.take(Limited.changes("a"), 1))
      assert.deepInclude(change, { state: "running", isCancelled: true })

      yield* mayEnd.open
      assert.strictEqual(yield* endOf("a", Limited), "cancelled checkpoint")
      assert.strictEqual(yield* endOf("b", Limited), "finished input")
      assert.deepStrictEqual(started, ["a", "b"])
    }))
  )

  live(
    "a handler that has succeeded finishes its job, although the cancel arrives during its finalizers",
    quietly(Effect.gen(function*() {
      const mayEnd = yield* Latch.make()
      let closing: AbortSignal | undefined
      yield* openLayer(Copies.layerWorker((_, { signal }) =>
        Effect.addFinalizer(() => {
          closing = signal
          return mayEnd.await
        })
      ))
      yield* transact(Copies.add("a", "input"))
      yield* untilTrue(() => closing !== undefined)
      yield* transact(Copies.cancel("a"))
      yield* untilTrue(() => closing!.aborted)
      yield* mayEnd.open
      assert.strictEqual(yield* endOf("a"), "finished input")
    }))
  )

  live(
    "a batch that has started decides the end of its cancelled jobs",
    quietly(Effect.gen(function*() {
      const [hasStarted, mayEnd] = [yield* Latch.make(), yield* Latch.make()]
      yield* transact(Copies.addAll(["succeeds", "fails"].map((id) => ({ id, data: "input" }))))
      yield* openLayer(Copies.layerBatchWorker((jobs) =>
        Effect.as(
          Effect.andThen(hasStarted.open, mayEnd.await),
          jobs.map(({ id }) => id === "fails" ? Result.fail("refused") : Result.void)
        ), { maxJobs: 2 }))
      yield* hasStarted.await
      yield* transact(Effect.all([Copies.cancel("succeeds"), Copies.cancel("fails")]))
      yield* Effect.sleep("1 second")
      assert.strictEqual((yield* transact(Copies.counts)).running, 2)
      yield* mayEnd.open
      assert.deepStrictEqual([yield* endOf("succeeds"), yield* endOf("fails")], ["finished input", "cancelled input"])
    }))
  )

  live(
    "the signal of a batch is aborted when all its jobs are cancelled, and not before",
    quietly(Effect.gen(function*() {
      let signal: AbortSignal | undefined
      yield* transact(Copies.addAll(["a", "b"].map((id) => ({ id, data: "input" }))))
      yield* openLayer(Copies.layerBatchWorker((_, context) =>
        Effect.callback<void, unknown>((resume) => {
          signal = context.signal
          signal.addEventListener("abort", () => resume(Effect.fail(signal!.reason)))
        }), { maxJobs: 2 }))
      yield* untilTrue(() => signal !== undefined)
      yield* transact(Copies.cancel("a"))
      yield* Effect.sleep("1 second")
      assert.isFalse(signal!.aborted)
      yield* transact(Copies.cancel("b"))
      assert.deepStrictEqual([yield* endOf("a"), yield* endOf("b")], ["cancelled input", "cancelled input"])
      assert.instanceOf(signal!.reason, Jobs.Cancelled)
    }))
  )

  live(
    "a job that waits for its batch is cancelled without running",
    quietly(Effect.gen(function*() {
      yield* openLayer(Copies.layerBatchWorker(() => Effect.die("the batch has started"), { maxWait: "1 hour" }))
      yield* transact(Copies.add("a", "input"))
      yield* until(transact(Copies.getState("a")), (state) => state === "running")
      yield* transact(Copies.cancel("a"))
      assert.strictEqual(yield* endOf("a"), "cancelled input")
    }))
  )

  type End = (job: Jobs.Job<string>) => Effect.Effect<unknown, unknown, Tenant.Tenant>
  const ENDS: Record<string, End> = {
    "a failure": (job) => transact(Copies.fail(job, "broken")),
    "a permanent failure": (job) => transact(Copies.fail(job, new Jobs.PermanentFailure({ cause: "broken" }))),
    "a release": (job) => transact(Copies.release(job)),
    "a postponement": (job) => transact(Effect.andThen(Copies.resubmitJob(job), Copies.finish(job))),
    "an expired lease": () => Effect.void
  }
  for (const [name, end] of Object.entries(ENDS)) {
    live(
      `${name} ends a cancelled job without a retry`,
      quietly(Effect.gen(function*() {
        yield* transact(Copies.setLeaseTimeout(SHORT_LEASE))
        const job = yield* start("a")
        yield* transact(Copies.cancel("a"))
        assert.isTrue((yield* transact(Copies.update(job, "checkpoint"))).isCancelled)
        yield* end(job)
        assert.deepInclude(yield* Copies.awaitEnd("a"), { isCancelled: true, data: "checkpoint", attempt: 1 })
      }))
    )
  }

  live(
    "a cancel prevents the run of an earlier resubmit, and not that of a later one",
    quietly(Effect.gen(function*() {
      const earlier = yield* start("earlier")
      yield* transact(Effect.all([Copies.resubmit("earlier", { data: "x".repeat(5_000) }), Copies.cancel("earlier")]))
      yield* transact(Copies.release(earlier))
      assert.strictEqual(yield* endOf("earlier"), "cancelled input")

      const later = yield* start("later")
      yield* transact(Effect.all([Copies.resubmit("later", { data: "cancelled too" }), Copies.cancel("later")]))
      yield* transact(Copies.resubmit("later"))
      assert.isTrue((yield* transact(Copies.update(later))).isCancelled)
      assert.strictEqual(yield* transact(Copies.fail(later, "aborted")), "pending")
      const next = (yield* acceptNow(Copies))!
      assert.deepInclude(next, { data: "input", attempt: 1, isCancelled: false })
      yield* transact(Copies.finish(next))
      assert.strictEqual(yield* endOf("later"), "finished input")
    }))
  )

  live(
    "replaceIfEnded starts a job again whose cancelled handler has not ended yet",
    quietly(Effect.gen(function*() {
      const first = yield* start("a")
      const add = (data: string) => transact(Copies.add("a", data, { ifExists: "replaceIfEnded" }))
      assert.strictEqual(yield* add("too early"), "ignored")
      yield* transact(Copies.cancel("a"))
      assert.deepStrictEqual([yield* add("again"), yield* add("twice")], ["resubmitted", "ignored"])
      assert.isUndefined(yield* acceptNow(Copies))
      yield* transact(Copies.release(first))
      const next = (yield* acceptNow(Copies))!
      assert.deepInclude(next, { data: "again", isCancelled: false })
      assert.notStrictEqual(next.idempotencyKey, first.idempotencyKey)
    }))
  )

  live(
    "a cancelled handler that calls finish in an uninterruptible region finishes its job",
    quietly(Effect.gen(function*() {
      const mayEnd = yield* Latch.make()
      let running: AbortSignal | undefined
      yield* openLayer(Copies.layerWorker((job, { signal }) => {
        running = signal
        return Effect.uninterruptible(Effect.andThen(mayEnd.await, Effect.asVoid(transact(Copies.finish(job)))))
      }))
      yield* transact(Copies.add("a", "input"))
      yield* untilTrue(() => running !== undefined)
      yield* transact(Copies.cancel("a"))
      yield* untilTrue(() => running!.aborted)
      yield* mayEnd.open
      assert.strictEqual(yield* endOf("a"), "finished input")
    }))
  )

  live(
    "all dependents that fail with a cancelled job are cancelled, also those beyond one transaction and those added later",
    quietly(Effect.gen(function*() {
      const dependsOn = { job: Copies, id: "parent" }
      yield* transact(Copies.add("parent", "input"))
      yield* transact(Steps.addAll(Array.from({ length: 120 }, (_, id) => ({ id, data: "input" })), { dependsOn }))
      yield* transact(Steps.add("grandchild", "input", { dependsOn: { job: Steps, id: 119 } }))
      yield* transact(Steps.add("runs", "input", { dependsOn, onParentFailure: "run" }))
      yield* transact(Copies.cancel("parent"))
      assert.strictEqual(yield* endOf("grandchild", Steps), "cancelled input")
      yield* transact(Steps.add("late", "input", { dependsOn }))
      assert.deepInclude(yield* Steps.awaitEnd("late"), {
        isCancelled: true,
        error: `parent job "parent" of type "copies" was cancelled`
      })
      assert.isFalse(yield* transact(Steps.requeue("late")))
      yield* transact(Steps.resubmit("late"))
      assert.strictEqual(yield* endOf("late", Steps), "cancelled input")
      assert.strictEqual((yield* acceptNow(Steps))?.id, "runs")
    }))
  )

  live(
    "a cancel keeps the last error of a pending or running job, whose dependents are still cancelled",
    Effect.gen(function*() {
      for (const state of ["pending", "running"]) {
        yield* transact(Copies.fail(yield* start(state), new Error("disk full")))
        const attempt = state === "running" ? yield* acceptNow(Copies) : undefined
        yield* transact(Copies.cancel(state))
        if (attempt !== undefined) yield* transact(Copies.release(attempt))
        assert.match((yield* Copies.awaitEnd(state)).error!, /^the job was cancelled\. Its last error: .*disk full/)
        yield* transact(Steps.add(state, "input", { dependsOn: { job: Copies, id: state } }))
        assert.strictEqual(yield* endOf(state, Steps), "cancelled input")
      }
    })
  )

  live(
    "a dependent is dead if its parent fails with the text of a cancel",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data, maxAttempts: 1 })
      yield* transact(Effect.all([Copies.add("a", "input"), Copies.cancel("a")]))
      const parent = yield* start("parent", Once)
      yield* transact(Steps.add("child", "input", { dependsOn: { job: Once, id: "parent" } }))
      yield* transact(Once.fail(parent, (yield* Copies.awaitEnd("a")).error))
      assert.strictEqual(yield* endOf("child", Steps), "dead input")
    })
  )

  live(
    "a job that was cancelled while it waited for its parent waits again after its requeue",
    quietly(Effect.gen(function*() {
      const parent = yield* start("parent")
      yield* transact(Steps.add("child", "input", { dependsOn: { job: Copies, id: "parent" } }))
      yield* transact(Effect.all([Steps.cancel("child"), Steps.requeue("child")]))
      assert.isUndefined(yield* acceptNow(Steps))
      yield* transact(Copies.finish(parent))
      assert.strictEqual((yield* acceptNow(Steps))?.id, "child")
    }))
  )

  live(
    "the problem of dead jobs and their first page without cancelled ones have only those that have failed",
    Effect.gen(function*() {
      for (let id = 0; id < 3; id++) yield* transact(Effect.all([Copies.add(id, "input"), Copies.cancel(id)]))
      yield* Effect.sleep(10)
      yield* transact(Copies.fail(yield* start("a"), new Jobs.PermanentFailure({ cause: "no codec" })))
      const problem = (yield* Admin.tenants.problems()).items.find(({ _tag }) => _tag === "deadJobs")!
      assert.include(problem.description, "1 job is dead")
      assert.include(problem.error, "no codec")
      const page = yield* transact(Admin.jobs.list("copies", { state: "dead", withoutCancelled: true, limit: 1 }))
      assert.deepStrictEqual(page.items.map(({ id }) => id.json), ["a"])
    })
  )
})
