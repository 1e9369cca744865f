/**
 * Tests two versions of an application whose limits per key differ. The old one holds a key that is at its limit. The new
 * one would allow that key another job, but something else keeps it from starting the job. Two clocks can disagree about a
 * limit in the same way.
 */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Backend, Jobs } from "effect-dgen"
import { interceptCommits } from "../support/commits.ts"
import { withClockOffset } from "../support/setClock.ts"
import { addJobs, assertConsistent, makeWork, memoryTest, Runs, StoreCounts, type Work } from "./queues.ts"
import { acceptNow } from "./support.ts"

const OPTIONS = { maxAttempts: 2, leaseTimeout: "1 minute" } as const
const Old = makeWork({ ...OPTIONS, maxRunningPerConcurrencyKey: 1 })
const NEW = { ...OPTIONS, maxRunningPerConcurrencyKey: 2 }

const SECONDS = 3

/**
 * Starts an old worker that runs a job of the key and holds a second one, and then a worker of `work`. Returns their commits
 * in the next `SECONDS`.
 */
const countCommits = Effect.fnUntraced(function*(runs: Runs, work: Work) {
  const counts = new StoreCounts()
  // The new worker hears late of its own commits, so the old one has held the key again before the next claim.
  const slow = interceptCommits(yield* Backend.Backend, (_, commit) => Effect.tap(commit, Effect.sleep(10)))
  yield* addJobs(Old, "key", 2)
  yield* Effect.andThen(counts.of(runs.startWorker(Old, 5)), Effect.sleep(100))
  yield* Effect.provideService(counts.of(runs.startWorker(work, 5)), Backend.Backend, slow)
  yield* Effect.sleep(100)
  counts.commits = 0
  yield* Effect.sleep(1_000 * SECONDS)
  assert.strictEqual(runs.running("key"), 1)
  yield* assertConsistent
  return counts.commits
})

memoryTest("a worker whose rate is used up leaves the holds of another version until it has room", function*() {
  const runs = new Runs(() => "1 hour")
  const rated = makeWork({ ...NEW, rateLimit: { limit: 1, window: "10 seconds" } })
  yield* Effect.andThen(addJobs(rated, "other"), acceptNow(rated))
  assert.strictEqual(yield* countCommits(runs, rated), 0)
  yield* Effect.sleep("7 seconds")
  assert.strictEqual(runs.running("key"), 2)
})

memoryTest("a worker that cannot decode a held key's job does not end the hold in a busy loop", function*() {
  const other = Jobs.make("work", { data: Schema.String.check(Schema.isMinLength(10)), ...NEW })
  const commits = yield* countCommits(new Runs(() => "1 hour"), other)
  assert.isAtMost(commits, 10 * SECONDS)
})

memoryTest("two workers whose clocks differ do not end and remake a hold in a busy loop", function*() {
  const work = makeWork({ ...OPTIONS, rateLimitPerConcurrencyKey: { limit: 1, window: "10 seconds" } })
  const slow = interceptCommits(yield* Backend.Backend, (_, commit) => Effect.tap(commit, Effect.sleep(10)))
  const [runs, counts] = [new Runs(() => "1 hour"), new StoreCounts()]
  // After an expired lease, a job's last attempt runs alone. The worker whose clock is ahead then starts no other job.
  yield* Effect.andThen(addJobs(work, "crashed"), acceptNow(work))
  const start = Effect.provideService(counts.of(runs.startWorker(work, 5)), Backend.Backend, slow)
  yield* withClockOffset({ aheadMillis: 5_000 }, start)
  while (runs.running("crashed") === 0) yield* Effect.sleep("1 second")
  yield* Effect.andThen(addJobs(work, "key", 2), counts.of(runs.startWorker(work, 5)))
  // From now on, the key's rate has room by one clock, but not by the other. A further job wakes both workers.
  yield* Effect.andThen(Effect.sleep("5500 millis"), addJobs(work, "key"))
  counts.commits = 0
  yield* Effect.sleep(1_000 * SECONDS)
  assert.isAtMost(counts.commits, 10 * SECONDS)
  yield* Effect.sleep("2 seconds")
  assert.strictEqual(runs.running("key"), 2)
})

memoryTest("a job starts after the old worker has replaced the new version's hold and shut down", function*() {
  const rate = { ...OPTIONS, rateLimitPerConcurrencyKey: { limit: 1, window: "10 seconds" } } as const
  const [before, after] = [makeWork(rate), makeWork({ ...rate, maxRunningPerConcurrencyKey: 1 })]
  const runs = new Runs(() => "5 seconds")
  const stopOld = yield* runs.startWorker(before, 1)
  yield* Effect.andThen(addJobs(before, "key", 2), Effect.sleep("1 second"))
  // The new worker holds the key until the first job ends, so it sleeps without a time limit.
  yield* runs.startWorker(after, 1)
  // The old worker ends that job, and holds the key until its rate has room.
  yield* Effect.andThen(Effect.sleep("5 seconds"), stopOld)
  yield* Effect.sleep("5 seconds")
  assert.lengthOf(runs.startsOf("key"), 2)
  yield* assertConsistent
})
