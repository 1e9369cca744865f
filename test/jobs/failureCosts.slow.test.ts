/** Tests that a transaction which ends many attempts does not take a round trip for each of them. */
import { assert } from "@effect/vitest"
import { Array, Effect, Latch, Layer, Schedule, Schema } from "effect"
import { Admin, DgenServer, Jobs, Tenant } from "effect-dgen"
import { open as openQueue } from "../adapters/persistence/support.ts"
import { remoteTenant } from "../support/remoteLink.ts"
import { until } from "../support/until.ts"
import { acceptAll, assertConsistent, makeWork, memoryTest, type Work } from "./queues.ts"
import { openLayer } from "./support.ts"

const { transact } = Tenant

const JOBS = 30
const IDS = Array.range(1, JOBS)

/** It is too large for the job's row, so reading it takes a further request. */
const LARGE = "x".repeat(2_000)

/** A transaction needs a few round trips, whatever the number of its jobs. */
const MAX_ROUND_TRIPS = 12

const IN_A_DAY = Schedule.spaced("1 day")

/** Runs `operation` in a process to which the store is remote, and checks each of that process's commits. */
const assertFewRoundTrips = Effect.fnUntraced(function*<E, R>(operation: Effect.Effect<unknown, E, R>) {
  const { context, link } = yield* remoteTenant
  yield* Effect.provide(operation, context)
  assert.isNotEmpty(link.roundTrips)
  assert.isAtMost(Math.max(...link.roundTrips), MAX_ROUND_TRIPS)
  yield* assertConsistent
})

/** Returns an effect that waits until it has been run for all jobs, so that these end together. */
const makeBarrier = () => {
  const all = Latch.makeUnsafe()
  let arrived = 0
  return Effect.suspend(() => ++arrived === JOBS ? Effect.asVoid(all.open) : all.await)
}

class Orders extends DgenServer.Service<Orders>()("Orders", {
  hosted: true,
  state: Schema.Null,
  messages: { Place: DgenServer.call(), Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.String) }) },
  actions: { Charge: DgenServer.durable({ payload: Schema.String, retry: IN_A_DAY }) }
}) {}

const Next = Jobs.make("next", { data: Schema.Null })

const addEach = (work: Work, data: string, optionsOf: (id: number) => Jobs.AddOptions<string> = () => ({})) =>
  transact(Effect.forEach(IDS, (id) => work.add(id, data, optionsOf(id)), { discard: true }))

/** Each adds jobs whose ends have to read more than their rows. */
const KINDS: Record<string, (work: Work) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  "large data": (work) => addEach(work, LARGE),
  "concurrency keys": (work) => addEach(work, "", (id) => ({ concurrencyKey: id })),
  "continuations": (work) => addEach(work, LARGE, (id) => ({ onEnd: Orders.continuation("Ended", { tuid: [id] }) })),
  "dependents": (work) =>
    Effect.andThen(
      addEach(work, LARGE),
      transact(Effect.forEach(IDS, (id) => Next.add(id, null, { dependsOn: { job: work, id } })))
    )
}

const untilNoneRuns = (work: Work) => until(transact(work.counts), ({ due, running }) => due + running === 0)

for (const [kind, add] of Object.entries(KINDS)) {
  for (const [fate, maxAttempts] of [["are retried", 5], ["die", 1]] as const) {
    const work = makeWork({ maxAttempts, retry: IN_A_DAY, leaseTimeout: "5 seconds" })

    memoryTest(`failed jobs with ${kind} that ${fate} share their round trips`, function*() {
      yield* add(work)
      const barrier = makeBarrier()
      const worker = work.layerWorker(() => Effect.andThen(barrier, Effect.fail("refused")), { concurrency: JOBS })
      yield* assertFewRoundTrips(Effect.andThen(openLayer(worker), untilNoneRuns(work)))
    })

    memoryTest(`rescued jobs with ${kind} that ${fate} share their round trips`, function*() {
      yield* add(work)
      yield* Effect.scoped(Effect.flatMap(remoteTenant, ({ context }) => Effect.provide(acceptAll(work), context)))
      const worker = work.layerWorker(() => Effect.void, { concurrency: JOBS })
      yield* assertFewRoundTrips(Effect.andThen(openLayer(worker), Effect.sleep("10 seconds")))
      assert.include(yield* transact(work.counts), maxAttempts === 1 ? { dead: JOBS } : { finished: JOBS })
    })
  }

  const work = makeWork({ maxAttempts: 1 })

  for (const state of ["pending", "running"]) {
    memoryTest(`the removal of ${state} jobs with ${kind} shares its round trips`, function*() {
      yield* add(work)
      if (state === "running") yield* acceptAll(work)
      yield* assertFewRoundTrips(Effect.map(work.removeAll(), (count) => assert.strictEqual(count, JOBS)))
    })
  }

  memoryTest(`the requeue of dead jobs with ${kind} shares its round trips`, function*() {
    yield* add(work)
    yield* Effect.flatMap(acceptAll(work), Effect.forEach((job) => transact(work.fail(job, "refused"))))
    yield* assertFewRoundTrips(Effect.map(work.requeueAll(), (count) => assert.strictEqual(count, JOBS)))
  })

  memoryTest(`concurrent calls of fail for jobs with ${kind} share their round trips`, function*() {
    const retried = makeWork({ retry: IN_A_DAY })
    yield* add(retried)
    const jobs = yield* acceptAll(retried)
    yield* assertFewRoundTrips(transact(Effect.forEach(jobs, (job) => retried.fail(job, "no"), { concurrency: JOBS })))
  })
}

memoryTest("the jobs of a failed batch share their round trips", function*() {
  const work = makeWork({ retry: IN_A_DAY })
  yield* addEach(work, LARGE)
  const worker = work.layerBatchWorker(() => Effect.fail("refused"), { maxJobs: JOBS })
  yield* assertFewRoundTrips(Effect.andThen(openLayer(worker), untilNoneRuns(work)))
})

memoryTest("jobs that a shutdown releases after a resubmit with large data share their round trips", function*() {
  const work = makeWork()
  yield* addEach(work, "")
  yield* assertFewRoundTrips(Effect.gen(function*() {
    const stop = yield* openLayer(work.layerWorker(() => Effect.never, { concurrency: JOBS, shutdownGrace: 0 }))
    yield* until(transact(work.counts), ({ running }) => running === JOBS)
    yield* transact(Effect.forEach(IDS, (id) => work.resubmit(id, { data: LARGE }), { concurrency: JOBS }))
    yield* stop
  }))
  assert.include(yield* transact(work.counts), { due: JOBS })
})

memoryTest("failed elements of a persisted queue share their round trips", function*() {
  const barrier = makeBarrier()
  yield* assertFewRoundTrips(Effect.gen(function*() {
    const { queue } = yield* openQueue({ retrySchedule: IN_A_DAY })
    yield* Effect.forEach(IDS, () => queue.offer(LARGE))
    const take = queue.take(() => Effect.andThen(barrier, Effect.fail("refused")))
    yield* Effect.forEach(IDS, () => Effect.flip(take), { concurrency: JOBS })
  }))
})

const orders = Orders.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Place: () => DgenServer.reply(undefined, null, [Orders.action("Charge", LARGE)]),
    Ended: () => DgenServer.noReply(null)
  }
})

const FAILURES = [["are retried", "refused"], ["die", new Jobs.PermanentFailure({ cause: "refused" })]] as const

for (const [fate, error] of FAILURES) {
  memoryTest(`failed durable actions that ${fate} share their round trips`, function*() {
    const barrier = makeBarrier()
    const actions = Orders.layerActions({ Charge: () => Effect.andThen(barrier, Effect.fail(error)) })
    yield* assertFewRoundTrips(Effect.gen(function*() {
      yield* openLayer(Layer.provide(Orders.layerHost(orders), actions))
      yield* Effect.forEach(IDS, (id) => Effect.flatMap(Orders.client({ tuid: [id] }), (order) => order.call("Place")))
      yield* Effect.sleep("1 second")
      const { items } = yield* transact(
        Admin.durableActions.list(Orders, { state: fate === "die" ? "dead" : "pending" })
      )
      assert.lengthOf(items.filter(({ attempts }) => attempts === 1), JOBS)
      if (fate === "are retried") return
      assert.strictEqual(yield* Admin.durableActions.requeueAll(Orders), JOBS)
      yield* Effect.sleep("1 second")
      assert.strictEqual(yield* Admin.durableActions.removeAll(Orders), JOBS)
    }))
  })
}

memoryTest("a claim and a list read several megabytes of data without a round trip for each job", function*() {
  const work = makeWork()
  yield* addEach(work, "x".repeat(100_000))
  // The write makes the list's transaction count.
  yield* assertFewRoundTrips(transact(Effect.andThen(work.list(), Next.add(0, null))))
  const worker = work.layerBatchWorker(() => Effect.fail(new Jobs.RetryAfter({ delay: "1 day" })), { maxJobs: JOBS })
  yield* assertFewRoundTrips(Effect.andThen(openLayer(worker), untilNoneRuns(work)))
})
