/** Tests batch workers and the shutdown signal. */
import { assert } from "@effect/vitest"
import { Deferred, Effect, Fiber, type Layer, Logger, Result, Schedule } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { idle } from "../support/idle.ts"
import { until } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { Data, data, openLayer } from "./support.ts"

const { transact } = Tenant

const addAll = <A>(type: Jobs.JobType<A>, count: number, data: (n: number) => A) =>
  transact(
    Effect.forEach(Array.from({ length: count }, (_, i) => i), (i) => type.add(i, data(i), { scheduledAt: 1 + i }))
  )

const untilCounts = <A>(type: Jobs.JobType<A>, predicate: (counts: Jobs.Counts) => boolean) =>
  until(transact(type.counts), predicate)

jobsSuite("batch workers and shutdown", ({ live }) => {
  live(
    "a batch handler receives up to maxJobs jobs in queue order, and each job gets its own result",
    Effect.gen(function*() {
      const Many = Jobs.make("many", { data: Data, retry: Schedule.spaced("1 milli"), maxAttempts: 2 })
      const batches: Array<ReadonlyArray<string>> = []
      yield* addAll(Many, 7, data)
      yield* openLayer(Many.layerBatchWorker(
        (jobs) =>
          Effect.sync(() => {
            batches.push(jobs.map(({ attempt, id }) => `${id}/${attempt}`))
            return jobs.map(({ attempt, data: { done } }): Jobs.BatchResult<{ url: string; done: number }> =>
              done === 1 || (done === 2 && attempt === 1)
                ? Result.fail(`no ${done}`)
                : Result.succeed(done === 3 ? Jobs.finalData(data(30)) : undefined)
            )
          }),
        { maxJobs: 4, maxWait: "10 millis" }
      ))
      yield* untilCounts(Many, ({ dead, finished }) => dead + finished === 7)
      assert.deepStrictEqual(batches[0], ["0/1", "1/1", "2/1", "3/1"])
      assert.isTrue(batches.every((batch) => batch.length <= 4))
      assert.deepStrictEqual(
        batches.flat().toSorted(),
        ["0/1", "1/1", "1/2", "2/1", "2/2", "3/1", "4/1", "5/1", "6/1"]
      )
      const [dead] = (yield* transact(Many.list({ state: "dead" }))).items
      assert.strictEqual(dead!.id, 1)
      assert.include(dead!.error, "no 1")
      assert.deepStrictEqual(yield* transact(Many.getData(3)), data(30))
      assert.deepStrictEqual(yield* transact(Many.getData(2)), data(2))
    })
  )

  live(
    "the log lines of a batch identify its jobs",
    Effect.gen(function*() {
      const Logging = Jobs.make("logging", { data: Data })
      const lines: Array<string> = []
      const logger = Logger.map(Logger.formatLogFmt, (line) => void lines.push(line))
      yield* addAll(Logging, 3, data)
      yield* openLayer(Logging.layerBatchWorker(() => Effect.log("working"), { maxJobs: 2, maxWait: 1 })).pipe(
        Effect.provide(Logger.layer([logger]))
      )
      yield* untilCounts(Logging, ({ finished }) => finished === 3)
      const jobs = lines.filter((line) => line.includes("working")).map((line) =>
        / job="?([^"]*?)"? jobType=logging\b/.exec(line)?.[1]
      )
      assert.deepStrictEqual(jobs, ["0 and 1 more", "2"])
    })
  )

  live(
    "a batch that fails, dies or returns a failure of no particular job fails all its jobs, and any other finishes them",
    Effect.gen(function*() {
      const Bad = Jobs.make("bad", { data: Data, maxAttempts: 1 })
      const outcomes: ReadonlyArray<() => Effect.Effect<any, unknown>> = [
        () => Effect.fail("failed"),
        () => Effect.die("died"),
        () => Effect.succeed([Result.fail("one of them")]),
        () => Effect.succeed(["not a result", "not a result either"]),
        () => Effect.interrupt,
        () => Effect.void
      ]
      let batchIndex = 0
      yield* openLayer(Bad.layerBatchWorker(() => outcomes[batchIndex++]!(), { maxJobs: 2, maxWait: "1 minute" }))
      for (const outcome of outcomes.keys()) {
        yield* transact(Effect.forEach([0, 1], (i) => Bad.add([outcome, i], data(0))))
        yield* untilCounts(Bad, ({ dead, finished }) => dead + finished === 2 * (outcome + 1))
      }
      const { items } = yield* transact(Bad.list({ state: "finished" }))
      assert.sameDeepMembers(items.map(({ id }) => id), [[3, 0], [3, 1], [5, 0], [5, 1]])
    })
  )

  live(
    "a busy batch worker does not claim jobs that would have to wait",
    Effect.gen(function*() {
      const Slow = Jobs.make("slow batch", { data: Data })
      const started = yield* Deferred.make<void>()
      const gate = yield* Deferred.make<void>()
      yield* addAll(Slow, 2, data)
      yield* openLayer(Slow.layerBatchWorker(
        () => Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(gate)),
        { maxJobs: 5, maxWait: 0 }
      ))
      yield* Deferred.await(started)
      yield* transact(Effect.forEach([10, 11, 12], (i) => Slow.add(i, data(i))))
      yield* idle
      assert.deepInclude(yield* transact(Slow.counts), { pending: 3, running: 2, finished: 0, dead: 0 })
      yield* Deferred.succeed(gate, undefined)
      yield* untilCounts(Slow, ({ finished }) => finished === 5)
    })
  )

  live(
    "a batch continues when one of its jobs is removed, and is interrupted when the last one is removed",
    Effect.gen(function*() {
      const Removed = Jobs.make("left", { data: Data, leaseTimeout: "3 days" })
      const started = yield* Deferred.make<void>()
      const interrupted = yield* Deferred.make<void>()
      yield* addAll(Removed, 2, data)
      yield* openLayer(Removed.layerBatchWorker(
        () =>
          Effect.andThen(Deferred.succeed(started, undefined), Effect.never).pipe(
            Effect.onInterrupt(() => Deferred.succeed(interrupted, undefined))
          ),
        { maxJobs: 2 }
      ))
      yield* Deferred.await(started)
      yield* transact(Removed.remove(0))
      yield* idle
      assert.isFalse(yield* Deferred.isDone(interrupted))
      yield* transact(Removed.remove(1))
      yield* Deferred.await(interrupted)
    })
  )

  live(
    "shutdown lets batches end within the grace period and releases the jobs of the other batches",
    Effect.gen(function*() {
      const Shutdown = Jobs.make("ends", { data: Data })
      const handlerBodies = { stops: undefined, waits: Effect.never, stays: Effect.uninterruptible(Effect.never) }
      for (const [how, work] of Object.entries(handlerBodies)) {
        const started = yield* Deferred.make<void>()
        yield* transact(Effect.forEach([0, 1], (i) => Shutdown.add([how, i], data(i))))
        const close = yield* openLayer(Shutdown.layerBatchWorker(
          (_, { stopping }) => Effect.andThen(Deferred.succeed(started, undefined), work ?? stopping),
          { maxJobs: 2, shutdownGrace: work === undefined ? "1 minute" : 0 }
        ))
        yield* Deferred.await(started)
        yield* close
      }
      assert.deepInclude(yield* transact(Shutdown.counts), { pending: 4, running: 0, finished: 2, dead: 0 })
    })
  )

  live(
    "invalid batch worker options fail with InvalidOption",
    Effect.gen(function*() {
      const Many = Jobs.make("invalid", { data: Data })
      const untypedLayer = Many.layerBatchWorker as unknown as (
        ...args: ReadonlyArray<unknown>
      ) => Layer.Layer<never, Jobs.InvalidOption, Tenant.Tenant>
      for (
        const options of [
          { maxJobs: 0 },
          { maxJobs: 1.5 },
          { maxJobs: Infinity },
          { maxWait: "soon" },
          { maxWait: Infinity }
        ]
      ) {
        const error = yield* Effect.flip(openLayer(untypedLayer(() => Effect.void, options)))
        assert.strictEqual(error.option, Object.keys(options)[0])
      }
      const error = yield* Effect.flip(openLayer(untypedLayer(5)))
      assert.strictEqual(error.option, "handler")
    })
  )

  live(
    "a batch ends even if its handler returns a non-Effect or results that throw when read",
    Effect.gen(function*() {
      const hostile: ProxyHandler<object> = {
        get: () => {
          throw new Error("unreadable")
        }
      }
      const handlers: ReadonlyArray<() => unknown> = [
        () => undefined,
        () => [],
        () => 5,
        () => "done",
        async () => {},
        () => Effect.flatMap(Effect.void, () => 5 as any),
        () => Effect.succeed(new Proxy([1, 2], hostile)),
        () => Effect.succeed([new Proxy({}, { ...hostile, has: hostile.get as any }), Result.succeed(undefined)]),
        () => {
          throw new Proxy({}, hostile)
        }
      ]
      for (const [index, handler] of handlers.entries()) {
        const Malformed = Jobs.make(["odd", index], { data: Data, maxAttempts: 1 })
        yield* addAll(Malformed, 2, data)
        const close = yield* openLayer(
          Malformed.layerBatchWorker(handler as () => Effect.Effect<void>, { maxJobs: 2, maxWait: 0 })
        )
        const { dead } = yield* untilCounts(Malformed, ({ dead, finished }) => dead + finished === 2)
        assert.isAbove(dead, 0, String(handler))
        yield* close
      }
    })
  )

  live(
    "a handler is notified of shutdown through stopping and stopSignal, and is not interrupted during the grace period",
    Effect.gen(function*() {
      const Stopping = Jobs.make("stopping", { data: Data })
      const started = yield* Deferred.make<void>()
      const events: Array<string> = []
      const close = yield* openLayer(Stopping.layerWorker((_, context) =>
        Effect.gen(function*() {
          const { signal, stopSignal } = context
          assert.isFalse(stopSignal.aborted)
          const aborted = new Promise<void>((resolve) => stopSignal.addEventListener("abort", () => resolve()))
          yield* Deferred.succeed(started, undefined)
          yield* context.stopping
          yield* Effect.promise(() => aborted)
          events.push(`${stopSignal.aborted} ${signal.aborted} ${context.stopSignal === stopSignal}`)
          yield* context.update(data(5))
        }), { shutdownGrace: "1 minute" }))
      yield* transact(Stopping.add("one", data(1)))
      yield* Deferred.await(started)
      const closing = yield* Effect.forkChild(close)
      yield* Fiber.join(closing)
      assert.deepStrictEqual(events, ["true false true"])
      assert.deepStrictEqual(yield* transact(Effect.all([Stopping.getState("one"), Stopping.getData("one")])), [
        "finished",
        data(5)
      ])
    })
  )
})
