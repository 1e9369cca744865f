/** Tests that changes of limits reach the waiting jobs, and that the rows of limits are bounded and disappear. */
import { assert } from "@effect/vitest"
import { Cause, Clock, Duration, Effect, Exit } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { virtualOnly } from "../support/suiteTime.ts"
import {
  acceptAll,
  addJobs,
  assertConsistent,
  customers,
  makeWork,
  NO_KEY,
  Runs,
  StoreCounts,
  typeRows
} from "./queues.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, inOtherProcess, openLayer, untyped } from "./support.ts"

const { transact } = Tenant

const Work = makeWork()
const TEN_A_MINUTE = { limit: 10, window: "1 minute" } as const

jobsSuite("limits", ({ live }) => {
  const [test, slowTest] = [virtualOnly(live), virtualOnly(live.slow)]

  test(
    "the removed backlog of a key uses up none of its later rate",
    Effect.gen(function*() {
      const work = makeWork({ rateLimitPerConcurrencyKey: TEN_A_MINUTE })
      const runs = new Runs()
      yield* addJobs(work, "key", 200)
      yield* runs.startWorker(work, 20)
      yield* Effect.delay(work.removeAll(), "1 second")
      yield* Effect.delay(addJobs(work, "key"), "1 minute")
      yield* Effect.sleep("1 second")
      assert.lengthOf(runs.starts, 11)
    })
  )

  test(
    "an idle worker continues a key that has reached its rate in a worker that then stops",
    Effect.gen(function*() {
      const rateLimitPerConcurrencyKey = { limit: 1, window: "1 minute" } as const
      const work = makeWork({ maxRunningPerConcurrencyKey: 1, rateLimitPerConcurrencyKey })
      const runs = new Runs(() => "5 seconds")
      yield* addJobs(work, "key", 2)
      const stop = yield* runs.startWorker(work, 5)
      yield* Effect.delay(runs.startWorker(work, 5), "1 second")
      yield* Effect.delay(stop, "10 seconds")
      yield* Effect.sleep("1 minute")
      assert.lengthOf(runs.starts, 2)
    })
  )

  for (const means of ["setLimits", "a deploy"]) {
    test(
      `a rate per key that ${means} raises reaches the backlog at once`,
      Effect.gen(function*() {
        const work = makeWork({ rateLimitPerConcurrencyKey: TEN_A_MINUTE })
        const rateLimit = { limit: 100, window: "1 minute" } as const
        const runs = new Runs()
        yield* addJobs(work, "key", 150)
        const stop = yield* runs.startWorker(work, 20)
        yield* Effect.sleep("1 second")
        assert.lengthOf(runs.starts, 10)
        if (means === "setLimits") yield* transact(work.setLimits({ concurrencyKey: "key", rateLimit }))
        else yield* Effect.andThen(stop, runs.startWorker(makeWork({ rateLimitPerConcurrencyKey: rateLimit }), 20))
        yield* Effect.sleep("1 second")
        assert.lengthOf(runs.starts, 100)
        yield* Effect.sleep("1 minute")
        assert.lengthOf(runs.starts, 150)
      })
    )
  }

  slowTest(
    "a deploy that raises maxRunningPerConcurrencyKey reaches every held key beside an old worker, without a busy loop",
    Effect.gen(function*() {
      const [before, after] = [1, 2].map((limit) => makeWork({ maxRunningPerConcurrencyKey: limit }))
      const [runs, counts] = [new Runs(() => "1 hour"), new StoreCounts()]
      yield* addJobs(before!, customers(100), 3)
      yield* counts.of(runs.startWorker(before!, 101))
      yield* Effect.sleep("1 second")
      yield* counts.of(runs.startWorker(after!, 101))
      yield* Effect.sleep("5 seconds")
      assert.deepStrictEqual(new Set(customers(100).map((key) => runs.running(key))), new Set([2]))
      counts.commits = 0
      yield* Effect.sleep("5 seconds")
      assert.isBelow(counts.commits, 20)
      yield* assertConsistent
    })
  )

  for (const scope of [{}, { concurrencyKey: "key" }]) {
    test(
      `the maxRunning of ${
        "concurrencyKey" in scope ? "a key" : "a type"
      } overrides the definition's until it is cleared`,
      Effect.gen(function*() {
        const work = makeWork("concurrencyKey" in scope ? { maxRunningPerConcurrencyKey: 2 } : { maxRunning: 2 })
        const runs = new Runs(() => "10 seconds")
        const runningAfter = (maxRunning: number | null, seconds: number) =>
          Effect.andThen(
            transact(work.setLimits({ ...scope, maxRunning })),
            Effect.delay(Effect.sync(() => runs.running("key")), 1_000 * seconds)
          )
        yield* addJobs(work, "key", 30)
        yield* runs.startWorker(work, 8)
        yield* Effect.sleep("1 second")
        assert.strictEqual(yield* runningAfter(5, 1), 5)
        assert.strictEqual(yield* runningAfter(Infinity, 1), 8)
        assert.strictEqual((yield* transact(work.getLimits(scope.concurrencyKey))).maxRunning, Infinity)
        assert.strictEqual(yield* runningAfter(1, 11), 1)
        assert.strictEqual(yield* runningAfter(null, 1), 2)
        assert.isUndefined((yield* transact(work.getLimits(scope.concurrencyKey))).maxRunning)
      })
    )
  }

  test(
    "a handler that is answered with 429 pauses only its customer, who continues at the end of the pause",
    Effect.gen(function*() {
      const pausedUntil = (yield* Clock.currentTimeMillis) + 20_000
      const starts: Array<readonly [string, "before" | "after"]> = []
      yield* addJobs(Work, "throttled", 2)
      yield* openLayer(Work.layerWorker(
        Effect.fnUntraced(function*({ data }) {
          starts.push([data, (yield* Clock.currentTimeMillis) < pausedUntil ? "before" : "after"])
          if (starts.length === 1) yield* transact(Work.setLimits({ concurrencyKey: data, pausedUntil }))
        }),
        { concurrency: 1 }
      ))
      yield* Effect.delay(addJobs(Work, "other"), "1 second")
      yield* Effect.sleep("20 seconds")
      assert.deepStrictEqual(starts, [["throttled", "before"], ["other", "before"], ["throttled", "after"]])
    })
  )

  test(
    "clearing a pause wakes a waiting worker, and leaves the other limits of the key",
    Effect.gen(function*() {
      const runs = new Runs(() => "1 hour")
      yield* transact(Work.setLimits({ concurrencyKey: "key", maxRunning: 2, pausedUntil: "2100-01-01T00:00:00Z" }))
      yield* Effect.all([addJobs(Work, "key", 3), runs.startWorker(Work, 5), Effect.sleep("1 second")])
      assert.strictEqual(runs.running("key"), 0)
      yield* Effect.andThen(transact(Work.setLimits({ concurrencyKey: "key", pausedUntil: null })), Effect.sleep(500))
      assert.strictEqual(runs.running("key"), 2)
    })
  )

  live(
    "invalid limits are an InvalidOption that names the option, and change nothing",
    Effect.gen(function*() {
      yield* transact(Work.setLimits({ concurrencyKey: "key", maxRunning: 3, rateLimit: TEN_A_MINUTE }))
      const before = yield* typeRows
      const cases: ReadonlyArray<readonly [string, object]> = [
        ...[0, -1, 1.5, NaN, "2"].map((maxRunning) => ["maxRunning", { maxRunning }] as const),
        ["rateLimit", { concurrencyKey: "key", maxRunning: 1, rateLimit: { limit: 0, window: "1 second" } }],
        ["rateLimit", { rateLimit: { limit: 1, window: 0 } }],
        ["rateLimit", { rateLimit: { limit: 1 } }],
        ["pausedUntil", { concurrencyKey: "key", pausedUntil: "soon" }],
        ["pausedUntil", { concurrencyKey: "key", pausedUntil: Number.MAX_SAFE_INTEGER }],
        ["pausedUntil", { pausedUntil: 0 }],
        ["concurrencyKey", { concurrencyKey: undefined, maxRunning: 1 }],
        ["concurrencyKey", { concurrencyKey: {}, maxRunning: 1 }],
        ["maxRuning", { maxRuning: 1 }]
      ]
      for (const [option, changes] of cases) {
        const exit = yield* transact(Effect.exit(untyped(Work).setLimits!(changes) as Effect.Effect<void>))
        const error = Exit.isFailure(exit) ? Cause.squash(exit.cause) : undefined
        assert.instanceOf(error, Jobs.InvalidOption, JSON.stringify(changes))
        assert.include((error as Error).message, option)
      }
      assert.deepStrictEqual(yield* typeRows, before)
      assert.deepStrictEqual(yield* transact(Work.getLimits("key")), {
        maxRunning: 3,
        rateLimit: { limit: 10, window: Duration.minutes(1) },
        pausedUntil: undefined
      })
    })
  )

  test(
    "the rows of a key disappear once it has no jobs, no limits and no start within its window",
    Effect.gen(function*() {
      const work = makeWork({ maxRunningPerConcurrencyKey: 1, rateLimitPerConcurrencyKey: TEN_A_MINUTE, retention: 0 })
      const keysWithRows = Effect.map(
        typeRows,
        (rows) => new Set(rows.flatMap(({ key }) => key.filter((part) => `${part}`.startsWith("key "))))
      )
      yield* new Runs(() => 100).startWorker(work, 4)
      yield* addJobs(work, ["key that ran", "key with limits", "key with a pause"], 3)
      yield* transact(work.setLimits({ concurrencyKey: "key with limits", maxRunning: 2 }))
      const pausedUntil = (yield* Clock.currentTimeMillis) + 5_000
      yield* transact(work.setLimits({ concurrencyKey: "key with a pause", pausedUntil }))
      const [removed, moved] = yield* addJobs(work, ["key of a removed job", "key of a moved job"], 1, {
        delay: "9 days"
      })
      yield* Effect.sleep("1 second")
      yield* transact(Effect.all([work.remove(removed!), work.move(moved!, { concurrencyKey: undefined })]))
      yield* Effect.sleep("90 seconds")
      assert.deepStrictEqual(yield* keysWithRows, new Set(["key with limits"]))
      yield* transact(work.setLimits({ concurrencyKey: "key with limits", maxRunning: null }))
      assert.deepStrictEqual(yield* keysWithRows, new Set())
    })
  )

  test(
    "the rows of a key disappear if its held jobs are removed during a long pause that is then cleared",
    Effect.gen(function*() {
      yield* transact(Work.setLimits({ concurrencyKey: "acme", pausedUntil: "2100-01-01T00:00:00Z" }))
      yield* Effect.all([addJobs(Work, "acme", 3), new Runs().startWorker(Work, 1), Effect.sleep("1 second")])
      const rowsOfKey = Effect.map(typeRows, (rows) => rows.filter(({ key }) => key.includes("acme")))
      assert.isNotEmpty(yield* rowsOfKey)
      yield* Work.removeAll()
      yield* Effect.andThen(
        transact(Work.setLimits({ concurrencyKey: "acme", pausedUntil: null })),
        Effect.sleep(2_000)
      )
      assert.deepStrictEqual(yield* rowsOfKey, [])
    })
  )

  /** Lets a claim in another process read, then commits `change`, and only then lets the claim commit. */
  const claimAround = Effect.fnUntraced(
    function*(work: typeof Work, change: Effect.Effect<unknown, unknown, Tenant.Tenant>) {
      const counts = new StoreCounts()
      const claim = Effect.gen(function*() {
        yield* transact(work.counts)
        counts.beforeCommit = () => once
        return yield* acceptNow(work)
      })
      const once = yield* Effect.cached(
        Effect.orDie(Effect.provideContext(change, yield* Effect.context<Tenant.Tenant>()))
      )
      const job = yield* counts.of(inOtherProcess(claim))
      assert.isAbove(counts.commits, 0)
      yield* assertConsistent
      return [...job === undefined ? [] : [job], ...yield* acceptAll(work)].map(({ data }) => data)
    }
  )

  for (const [kind, options] of [["an immediate", {}], ["a scheduled", { scheduledAt: 0 }]] as const) {
    live(
      `${kind} job that is added while a claim removes the marker of its key is not stranded`,
      Effect.gen(function*() {
        yield* addJobs(Work, "key")
        assert.deepStrictEqual(yield* claimAround(Work, addJobs(Work, "key", 1, options)), ["key", "key"])
      })
    )
  }

  for (const event of ["a run ends", "its limit is raised"]) {
    live(
      `a key is not stranded if ${event} while a claim holds it`,
      Effect.gen(function*() {
        const work = makeWork({ maxRunningPerConcurrencyKey: 1 })
        // The first limits of any key also change the type's settings, with which every claim conflicts.
        yield* transact(work.setLimits({ concurrencyKey: "other", maxRunning: 1 }))
        yield* addJobs(work, "key", 2)
        const first = (yield* acceptNow(work))!
        const change = event === "a run ends"
          ? work.finish(first)
          : work.setLimits({ concurrencyKey: "key", maxRunning: 2 })
        assert.deepStrictEqual(yield* claimAround(work, transact(change)), ["key"])
      })
    )
  }

  slowTest(
    "a rate above 1,000 is reached and never exceeded, and its row stays small",
    Effect.gen(function*() {
      const [limit, window] = [1_200, 60_000]
      const work = makeWork({
        rateLimit: { limit, window },
        rateLimitPerConcurrencyKey: { limit, window },
        retention: 0
      })
      const runs = new Runs(() => 100)
      yield* Effect.replicateEffect(Effect.suspend(() => addJobs(work, "key", 100)), 15)
      yield* runs.startWorker(work, 3)
      yield* Effect.sleep(window - 1_000)
      assert.lengthOf(runs.starts, limit)
      const logs = (yield* typeRows).filter(({ key }) => key[0] === "rate")
      assert.deepStrictEqual(logs.map(({ value }) => value.length < 4_000), [true, true])
      yield* Effect.sleep("15 seconds")
      const starts = runs.startsOf("key")
      assert.lengthOf(starts, 1_500)
      // A handler starts a moment after its claim has read the clock.
      assert.isAtLeast(Math.min(...starts.slice(limit).map((millis, index) => millis - starts[index]!)), window - 20)
    })
  )

  test(
    "a type's rate that setLimits raises or clears reaches a worker that waits for the window",
    Effect.gen(function*() {
      const work = makeWork({ rateLimit: TEN_A_MINUTE })
      const runs = new Runs()
      yield* transact(work.setLimits({ rateLimit: { limit: 2, window: "1 minute" } }))
      yield* Effect.all([addJobs(work, [NO_KEY, "key"], 10), runs.startWorker(work, 20), Effect.sleep("1 second")])
      assert.lengthOf(runs.starts, 2)
      yield* Effect.andThen(transact(work.setLimits({ rateLimit: null })), Effect.sleep("1 second"))
      assert.lengthOf(runs.starts, 10)
    })
  )
})
