/** Tests that the cost of a claim depends neither on a backlog nor on the number of concurrency keys. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { addJobs, customers, makeWork, memoryTest as test, NO_KEY, Runs, StoreCounts, type Work } from "./queues.ts"
import { acceptNow, inOtherProcess } from "./support.ts"

const { transact } = Tenant

/** Runs `prepare` in a new tenant, and then counts what another process needs to claim `count` jobs one by one. */
const measure = (name: string, work: Work, count: number, prepare: Effect.Effect<unknown, unknown, Tenant.Tenant>) =>
  Effect.gen(function*() {
    const counts = new StoreCounts()
    yield* prepare
    const jobs = yield* counts.of(inOtherProcess(Effect.replicateEffect(acceptNow(work), count)))
    assert.notInclude(jobs, undefined)
    return counts
  }).pipe(Effect.provide(Tenant.layer([name])))

for (
  const [limit, options] of [
    ["maxRunningPerConcurrencyKey", { maxRunningPerConcurrencyKey: 1 }],
    ["rateLimitPerConcurrencyKey", { rateLimitPerConcurrencyKey: { limit: 1, window: "1 hour" } }]
  ] as const
) {
  test(`a job behind 50 or 2,000 jobs of a key at its ${limit} costs the same`, function*() {
    const work = makeWork(options)
    const behind = (backlog: number) =>
      measure(
        `${backlog}`,
        work,
        1,
        Effect.all([addJobs(work, "large", backlog), acceptNow(work), addJobs(work, "small")])
      )
    const [few, many] = [yield* behind(50), yield* behind(2_000)]
    assert.deepStrictEqual([many.commits, many.writes], [few.commits, few.writes])
    // The process's maintenance may or may not read a watch key again before it stops.
    assert.isAtMost(many.reads, few.reads + 1)
    assert.isAtMost(many.commits, 2)
  })
}

test("claims among 1,000 keys cost no more than among 50", function*() {
  const work = makeWork()
  const among = (keys: number) => measure(`${keys}`, work, 20, addJobs(work, customers(keys), 2))
  const [few, many] = [yield* among(50), yield* among(1_000)]
  assert.strictEqual(many.commits, few.commits)
  assert.isAtMost(many.reads, 1.1 * few.reads)
})

test("keys that are held, or whose jobs are not due, cost later claims nothing", function*() {
  const work = makeWork()
  const beside = (keys: number) =>
    measure(
      `${keys}`,
      work,
      5,
      Effect.all([
        transact(
          Effect.forEach(customers(keys), (concurrencyKey) => work.setLimits({ concurrencyKey, pausedUntil: 9e12 }))
        ),
        addJobs(work, customers(keys)),
        addJobs(work, customers(keys).map((key) => `later ${key}`), 1, { delay: "1 hour" }),
        work.accept({ timeout: "1 second" }),
        addJobs(work, "active", 5)
      ])
    )
  const [few, many] = [yield* beside(20), yield* beside(700)]
  assert.strictEqual(many.commits, few.commits)
  assert.isAtMost(many.reads, 1.1 * few.reads)
})

test("accept without a wait finds a job behind more emptied keys than one claim visits", function*() {
  const work = makeWork()
  yield* Effect.andThen(addJobs(work, customers(1_100)), work.removeAll())
  yield* addJobs(work, NO_KEY, 1, { priority: -1 })
  assert.isDefined(yield* acceptNow(work))
})

test("a job without a key takes at most 6.5 writes in a batch, from its add to its end", function*() {
  const work = makeWork({ retention: 0 })
  const [runs, counts] = [new Runs(), new StoreCounts()]
  yield* counts.of(inOtherProcess(addJobs(work, NO_KEY, 1_000)))
  yield* Effect.andThen(counts.of(runs.startWorker(work, 100)), Effect.sleep("1 second"))
  assert.lengthOf(runs.starts, 1_000)
  assert.isAtMost(counts.writes / 1_000, 6.5)
})

test("a producer that adds to a key before every commit of a claim does not starve that claim", function*() {
  const work = makeWork()
  const counts = new StoreCounts()
  const context = yield* Effect.context<Tenant.Tenant>()
  // The key keeps its ready marker and has no due job, so each attempt could remove the marker.
  yield* Effect.andThen(addJobs(work, "busy"), work.removeAll())
  yield* addJobs(work, "waiting", 2)
  const produce = Effect.suspend(() => addJobs(work, "busy", 1, { scheduledAt: 9e12 - counts.commits }))
  const claim = Effect.suspend(() => {
    counts.beforeCommit = () => Effect.orDie(Effect.provideContext(produce, context))
    return acceptNow(work)
  })
  assert.isDefined(yield* counts.of(inOtherProcess(claim)))
  assert.strictEqual(counts.conflicts, 1)
})
