/** Tests subscriptions to the changes of a job. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Option, Schedule, Scope, Stream } from "effect"
import { Jobs, Tenant, Tuple } from "effect-dgen"
import { vi } from "vitest"
import { getJobKeys } from "../../src/internal/jobs/definition/model.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { Attempt } from "../../src/internal/store/transaction/attempt/attempt.ts"
import { idle } from "../support/idle.ts"
import { inBatches } from "../support/inBatches.ts"
import { atOnce } from "../support/within.ts"
import { jobsSuite } from "./suite.ts"
import { Data, data, inOtherProcess } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data, maxAttempts: 1 })

const accepted = Effect.map(Work.accept(), Option.getOrThrow)
const next = (
  subscription: Jobs.Subscription<typeof Data.Type>,
  options?: { readonly state?: Jobs.JobState | "removed" }
) =>
  Effect.map(Jobs.wait(subscription, options), (change) => {
    const { data, id, state } = Option.getOrThrow(change)
    assert.strictEqual(id, subscription.id)
    return [state, data?.done] as const
  })

jobsSuite("subscriptions", ({ live }) => {
  live(
    "changes and awaitEnd give the attempt, and why it has failed",
    Effect.gen(function*() {
      const Twice = Jobs.make("twice", { data: Data, maxAttempts: 2, retry: Schedule.forever })
      const current = Effect.map(Stream.runHead(Twice.changes("one")), Option.getOrThrow)
      const fail = (error: string) =>
        Effect.flatMap(Twice.accept(), (job) => transact(Twice.fail(Option.getOrThrow(job), error)))
      yield* transact(Twice.add("one", data(0)))
      assert.deepInclude(yield* current, { state: "pending", attempt: 0, error: "" })
      yield* fail("timeout")
      assert.deepInclude(yield* current, { state: "pending", attempt: 1, error: "timeout" })
      const [end] = yield* Effect.all([Twice.awaitEnd("one"), fail("no codec")], { concurrency: 2 })
      assert.deepInclude(end, { state: "dead", attempt: 2, error: "no codec" })
    })
  )

  for (const where of ["the same process", "another process"] as const) {
    const inProcess = where === "the same process"
      ? <A, E, R>(effect: Effect.Effect<A, E, R>) => effect
      : inOtherProcess
    live(
      `a subscriber sees each state change and data change made by ${where}`,
      Effect.gen(function*() {
        yield* transact(Work.add("one", data(0)))
        const subscription = yield* Work.subscribe("one")
        assert.deepStrictEqual([subscription.type, subscription.id], ["work", "one"])
        assert.deepStrictEqual([subscription.state, subscription.data], ["pending", data(0)])
        const job = yield* inProcess(accepted)
        assert.deepStrictEqual(yield* next(subscription), ["running", 0])
        yield* inProcess(transact(Work.update(job, data(1))))
        assert.deepStrictEqual(yield* next(subscription), ["running", 1])
        yield* inProcess(transact(Work.finish(job, data(2))))
        assert.deepStrictEqual(yield* next(subscription), ["finished", 2])
        yield* inProcess(transact(Work.resubmit("one", { data: data(3) })))
        assert.deepStrictEqual(yield* next(subscription), ["pending", 3])
        yield* inProcess(Effect.flatMap(accepted, (again) => transact(Work.fail(again, "no"))))
        assert.deepStrictEqual(yield* next(subscription, { state: "dead" }), ["dead", 3])
        yield* inProcess(transact(Work.remove("one")))
        assert.deepStrictEqual(yield* next(subscription), ["removed", undefined])
        // A subscription reports nothing after a removal.
        yield* inProcess(transact(Work.add("one", data(9))))
        assert.isTrue(Option.isNone(yield* Jobs.wait(subscription)))
      })
    )

    for (const [wanted, end] of [["finished", "dead"], ["dead", "finished"], ["running", "dead"]] as const) {
      live(
        `a wait for a job to be ${wanted} ends when the job is made ${end} by ${where}`,
        Effect.gen(function*() {
          yield* transact(Work.add("one", data(0)))
          const job = yield* accepted
          const subscription = yield* Work.subscribe("one")
          if (wanted === "running") assert.deepStrictEqual(yield* next(subscription, { state: wanted }), ["running", 0])
          const fiber = yield* Effect.forkChild(next(subscription, { state: wanted }))
          yield* idle
          yield* inProcess(Effect.asVoid(transact(end === "dead" ? Work.fail(job, "no") : Work.finish(job))))
          assert.deepStrictEqual(yield* Fiber.join(fiber), [end, 0])
          // That change has been delivered, so the next wait blocks until a new change.
          const again = yield* Effect.forkChild(next(subscription, { state: "pending" }))
          yield* inProcess(transact(Work.resubmit("one")))
          assert.deepStrictEqual(yield* Fiber.join(again), ["pending", 0])
        })
      )
    }

    live(
      `waiting for a dead job to finish returns immediately, unless ${where} has requeued the job`,
      Effect.gen(function*() {
        yield* transact(Work.add("one", data(0)))
        yield* transact(Work.fail(yield* accepted, "no"))
        const subscription = yield* Work.subscribe("one")
        assert.deepStrictEqual(yield* atOnce(next(subscription, { state: "finished" })), ["dead", 0])
        const another = yield* Work.subscribe("one")
        yield* inProcess(transact(Work.requeue("one")))
        const fiber = yield* Effect.forkChild(next(another, { state: "finished" }))
        yield* inProcess(Effect.flatMap(accepted, (job) => transact(Work.finish(job, data(1)))))
        assert.deepStrictEqual(yield* Fiber.join(fiber), ["finished", 1])
      })
    )

    live(
      `a waiting subscriber wakes on a change made by ${where}`,
      Effect.gen(function*() {
        yield* transact(Work.add("one", data(0)))
        const subscription = yield* Work.subscribe("one")
        const changes = [
          Effect.asVoid(accepted),
          transact(Work.resubmit("one")).pipe(Effect.andThen(transact(Work.remove("one"))), Effect.orDie)
        ]
        for (const [i, state] of (["running", "removed"] as const).entries()) {
          const fiber = yield* Effect.forkChild(next(subscription))
          yield* idle
          assert.isUndefined(fiber.pollUnsafe())
          yield* inProcess(changes[i]!)
          assert.strictEqual((yield* Fiber.join(fiber))[0], state)
        }
      })
    )
  }

  for (const state of ["pending", "running", "finished", "dead"] as const) {
    live(
      `a subscription to a ${state} job starts in that state and misses no later change`,
      Effect.gen(function*() {
        yield* transact(Work.add("one", data(0)))
        const job = state === "pending" ? undefined : yield* accepted
        if (state === "finished") yield* transact(Work.finish(job!))
        if (state === "dead") yield* transact(Work.fail(job!, "no"))
        const subscription = yield* Work.subscribe("one")
        assert.strictEqual(subscription.state, state)
        assert.isTrue(Option.isNone(yield* Jobs.wait(subscription, { timeout: "5 millis" })))
        // A wait for the current state returns it, but only once.
        assert.deepStrictEqual(yield* next(subscription, { state }), [state, 0])
        assert.isTrue(Option.isNone(yield* Jobs.wait(subscription, { state, timeout: "5 millis" })))
        yield* transact(Work.remove("one"))
        assert.deepStrictEqual(yield* next(subscription, { state }), ["removed", undefined])
      })
    )
  }

  live(
    "a subscription that is created concurrently with changes eventually sees the latest data",
    Effect.gen(function*() {
      for (let i = 0; i < 30; i++) {
        yield* transact(Work.add(i, data(0), { scheduledAt: Date.UTC(2200, 0) }))
        const [subscription] = yield* Effect.all([
          Effect.andThen(Effect.replicateEffect(Effect.yieldNow, i % 6), Work.subscribe(i)),
          transact(Work.resubmit(i, { data: data(1) })),
          Effect.andThen(Effect.replicateEffect(Effect.yieldNow, i % 5), transact(Work.resubmit(i, { data: data(2) })))
        ], { concurrency: "unbounded" })
        const latest = yield* transact(Work.getData(i))
        let seen = subscription.data
        while (seen.done !== latest.done) {
          seen = Option.getOrThrow(yield* Jobs.wait(subscription, { timeout: "5 seconds" })).data!
        }
        assert.isTrue(Option.isNone(yield* Jobs.wait(subscription, { timeout: 0 })))
      }
    })
  )

  live(
    "every subscriber of a job gets its latest state, and subscribers of other jobs get nothing",
    Effect.gen(function*() {
      yield* transact(Effect.all([Work.add("one", data(0)), Work.add("two", data(0), { delay: "1 day" })]))
      const [a, b, other] = yield* Effect.all([Work.subscribe("one"), Work.subscribe("one"), Work.subscribe("two")])
      const remoteChange = yield* inOtherProcess(Effect.gen(function*() {
        const c = yield* Work.subscribe("one")
        const job = yield* accepted
        yield* transact(Work.finish(job, data(7)))
        return yield* next(c, { state: "finished" })
      }))
      assert.deepStrictEqual(remoteChange, ["finished", 7])
      const both = yield* Effect.all([next(a, { state: "finished" }), next(b, { state: "finished" })], {
        concurrency: "unbounded"
      })
      assert.deepStrictEqual(both, [["finished", 7], ["finished", 7]])
      assert.isTrue(Option.isNone(yield* Jobs.wait(other, { timeout: "5 millis" })))
    })
  )

  live(
    "a change to one job does not read the other subscribed jobs",
    Effect.gen(function*() {
      const ids = Array.from({ length: 20 }, (_, i) => i)
      yield* transact(Effect.forEach(ids, (id) => Work.add(id, data(0), { delay: "1 day" })))
      const [first] = yield* Effect.forEach(ids, (id) => Work.subscribe(id))
      yield* idle
      const get = yield* Effect.acquireRelease(
        Effect.sync(() => vi.spyOn(Attempt.prototype, "get")),
        (spy) => Effect.sync(() => spy.mockRestore())
      )
      yield* inOtherProcess(transact(Work.resubmit(0, { data: data(1) })))
      assert.deepStrictEqual(yield* next(first!), ["pending", 1])
      yield* idle
      const keys = getJobKeys((yield* CurrentTenant).prefix, "work")
      const wasRead = (id: number) => get.mock.calls.some(([key]) => Tuple.equalsBytes(key, keys.job(id)))
      assert.deepStrictEqual(ids.filter(wasRead), [0])
    })
  )

  live(
    "a subscriber receives a removal even if the id was added again before it waited, and a new one sees the new job",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(0)))
      const [early, late] = yield* Effect.all([Work.subscribe("one"), Work.subscribe("one")])
      yield* transact(Work.remove("one"))
      assert.deepStrictEqual(yield* next(early), ["removed", undefined])
      yield* transact(Work.add("one", data(1)))
      const fresh = yield* Work.subscribe("one")
      assert.deepStrictEqual(fresh.data, data(1))
      yield* accepted
      assert.deepStrictEqual(yield* next(fresh), ["running", 1])
      assert.deepStrictEqual(yield* next(late), ["removed", undefined])
    })
  )

  for (const [state, done] of [["finished", 1], ["dead", 0], ["removed", undefined]] as const) {
    live(
      `awaitEnd waits through a retry, and returns when another process has made the job ${state}`,
      Effect.gen(function*() {
        const Twice = Jobs.make("twice", { data: Data, maxAttempts: 2, retry: Schedule.spaced(0) })
        const attempt = Effect.map(Twice.accept(), Option.getOrThrow)
        yield* transact(Twice.add("one", data(0)))
        const fiber = yield* Effect.forkChild(Twice.awaitEnd("one"))
        yield* transact(Twice.fail(yield* attempt, "no"))
        const job = yield* attempt
        yield* idle
        assert.isUndefined(fiber.pollUnsafe())
        const end = { finished: Twice.finish(job, data(1)), dead: Twice.fail(job, "no"), removed: Twice.remove("one") }
        yield* inOtherProcess(transact<unknown, unknown>(end[state]))
        const change = yield* Fiber.join(fiber)
        assert.deepStrictEqual([change.id, change.state, change.data?.done], ["one", state, done])
        // The job has ended, so the next call does not wait.
        const again = yield* Effect.catchTag(Twice.awaitEnd("one"), "JobNotFound", () => Effect.undefined)
        assert.deepStrictEqual(again, state === "removed" ? undefined : change)
      })
    )
  }

  live(
    "awaitEnd fails when its tenant layer closes",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(0)))
      const fiber = yield* inOtherProcess(Effect.tap(Effect.forkDetach(Work.awaitEnd("one")), () => idle))
      const error = yield* Effect.flip(Fiber.join(fiber))
      assert.strictEqual(error._tag === "BackendError" && error.reason._tag, "Closed")
    })
  )

  live(
    "a wait on several subscriptions returns the first change",
    Effect.gen(function*() {
      yield* transact(Effect.all([Work.add("one", data(1)), Work.add("two", data(2), { delay: "1 day" })]))
      const both = yield* Effect.all([Work.subscribe("one"), Work.subscribe("two")])
      const fiber = yield* Effect.forkChild(Jobs.wait(both))
      yield* transact(Work.remove("two"))
      const change = Option.getOrThrow(yield* Fiber.join(fiber))
      assert.deepStrictEqual([change.id, change.state], ["two", "removed"])
      yield* accepted
      assert.strictEqual(Option.getOrThrow(yield* Jobs.wait(both)).id, "one")
    })
  )

  live(
    "after unsubscribe or the end of its scope, a subscription returns None and its pending waits end",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(1)))
      const subscription = yield* Work.subscribe("one")
      const fiber = yield* Effect.forkChild(Jobs.wait(subscription))
      yield* idle
      yield* Jobs.unsubscribe(subscription)
      assert.isTrue(Option.isNone(yield* Fiber.join(fiber)))
      yield* accepted
      assert.isTrue(Option.isNone(yield* Jobs.wait(subscription)))
      yield* Jobs.unsubscribe(subscription)
      const scope = yield* Scope.fork(yield* Effect.scope)
      const scoped = yield* Scope.provide(Work.subscribe("one"), scope)
      yield* Scope.close(scope, Exit.void)
      assert.isTrue(Option.isNone(yield* Jobs.wait(scoped)))
    })
  )

  live(
    "a wait on a subscription whose tenant layer has closed fails instead of hanging",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(1)))
      const scope = yield* Effect.scope
      const subscription = yield* inOtherProcess(Scope.provide(Work.subscribe("one"), scope))
      const error = yield* Effect.flip(Jobs.wait(subscription))
      assert.strictEqual(error._tag, "BackendError")
    })
  )

  live(
    "the stream of changes starts with the current state and ends after the job is removed",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(0)))
      const seen: Array<string> = []
      const fiber = yield* Work.changes("one").pipe(
        Stream.runForEach((change) =>
          Effect.gen(function*() {
            seen.push(change.state)
            if (change.state === "pending") yield* accepted
            if (change.state === "running") yield* transact(Work.remove("one"))
          })
        ),
        Effect.forkChild
      )
      yield* Fiber.join(fiber)
      assert.deepStrictEqual(seen, ["pending", "running", "removed"])
    })
  )

  live.slow(
    "1,200 subscribers are all notified, in bounded batches",
    Effect.gen(function*() {
      const ids = Array.from({ length: 1_200 }, (_, i) => i)
      yield* inBatches(ids, (id) => Work.add(id, data(0), { delay: "1 day" }))
      const subscriptions = yield* Effect.forEach(ids, (id) => Work.subscribe(id), { concurrency: 50 })
      yield* inOtherProcess(transact(Effect.forEach(ids, (id) => Work.remove(id), { concurrency: "unbounded" })))
      const changes = yield* Effect.forEach(subscriptions, (subscription) => next(subscription), {
        concurrency: "unbounded"
      })
      assert.isTrue(changes.every(([state]) => state === "removed"))
    })
  )
})
