/** Tests that a due job is found after the events that could hide it from claims, or leave a worker asleep. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Fiber, Option, Schema } from "effect"
import { Backend, Jobs, Tenant } from "effect-dgen"
import { controlledProcess, failWith, interceptCommits, LEASE } from "../support/commits.ts"
import { race } from "../support/races.ts"
import { withClockOffset } from "../support/setClock.ts"
import { acceptAll, addJobs, customers, makeWork, NO_KEY, Runs } from "./queues.ts"
import { acceptNow, openLayer } from "./support.ts"

const { transact } = Tenant
const work = makeWork()

describe("a job with a concurrency key", () => {
  race("it starts although another one with the same due time was removed", function*() {
    const [removed, kept] = yield* addJobs(work, "key", 2, { delay: 100 })
    yield* Effect.andThen(transact(work.remove(removed!)), acceptNow(work))
    assert.strictEqual((yield* Effect.delay(acceptNow(work), 100))?.id, kept)
  })

  race("it starts although conflicts have made claims take the jobs of its key out of order", function*() {
    const process = yield* Effect.andThen(addJobs(work, "key", 5), controlledProcess)
    const claim = yield* process.hold(LEASE)
    const loser = yield* Effect.forkChild(process.run(acceptAll(work)))
    yield* Effect.all([claim.reached, acceptNow(work), claim.release])
    assert.lengthOf(yield* Fiber.join(loser), 4)
  })

  race("it starts after a claim has queued it by giving up on its parent", function*() {
    const strict = makeWork({ undecodableGrace: 0 })
    yield* transact(Jobs.make("work", { data: Schema.Int }).add("parent", 1, { concurrencyKey: "key" }))
    const [child] = yield* addJobs(strict, "key", 1, { dependsOn: { job: work, id: "parent" }, onParentFailure: "run" })
    assert.strictEqual((yield* acceptNow(strict))?.id, child)
  })

  race("it starts after a deploy has changed the limits of more held keys than one claim resumes", function*() {
    const keys = customers(34)
    const pausedUntil = (yield* Clock.currentTimeMillis) + 500
    yield* transact(Effect.forEach(keys, (concurrencyKey) => work.setLimits({ concurrencyKey, pausedUntil })))
    yield* Effect.all([addJobs(work, keys), acceptNow(work), addJobs(work, keys, 1, { priority: 1 })])
    const runs = new Runs()
    yield* Effect.andThen(runs.startWorker(makeWork({ maxRunningPerConcurrencyKey: 5 }), 30), Effect.sleep(2_000))
    assert.lengthOf(runs.starts, 68)
  })
})

describe("accept", () => {
  for (const key of ["a key", NO_KEY]) {
    race(`it gets a job with ${key} that it has left to a claim of its process which then fails`, function*() {
      let failures = 0
      const backend = interceptCommits(
        yield* Backend.Backend,
        (_, commit) => failures-- > 0 ? Effect.delay(failWith("InvalidArgument"), 20) : commit
      )
      const process = yield* Effect.provideService(controlledProcess, Backend.Backend, backend)
      yield* addJobs(work, key)
      failures = 1
      yield* Effect.forkChild(process.run(acceptNow(work)))
      const job = yield* Effect.timeout(Effect.delay(process.run(work.accept()), 10), 100)
      assert.isTrue(Option.isSome(job))
    })
  }

  race("it releases a job whose claim commits after the caller was interrupted", function*() {
    const process = yield* Effect.andThen(addJobs(work, NO_KEY), controlledProcess)
    const claim = yield* process.hold(LEASE)
    const caller = yield* Effect.forkChild(process.run(work.accept()))
    yield* Effect.all([claim.reached, Fiber.interrupt(caller), claim.release, Effect.sleep(10)])
    assert.strictEqual((yield* acceptNow(work))?.attempt, 1)
  })
})

describe("a worker", () => {
  race("it starts another job as soon as the maxRunning of its type is raised", function*() {
    const runs = new Runs(() => "1 hour")
    yield* Effect.all([addJobs(work, NO_KEY, 2), runs.startWorker(makeWork({ maxRunning: 1 }), 2), Effect.sleep(100)])
    yield* Effect.andThen(transact(work.setLimits({ maxRunning: 2 })), Effect.sleep(100))
    assert.lengthOf(runs.starts, 2)
  })

  race("it gives the slot of a removed job to the next one, although the handler ignores that", function*() {
    const [first, second] = yield* addJobs(work, NO_KEY, 2)
    yield* openLayer(work.layerWorker(({ id }) => id === first ? Effect.uninterruptible(Effect.never) : Effect.void))
    yield* Effect.andThen(Effect.delay(transact(work.remove(first!)), 10), Effect.sleep(100))
    assert.strictEqual(yield* transact(work.getState(second!)), "finished")
  })

  for (const reason of ["Conflict", "InvalidArgument"] as const) {
    race(`it runs the jobs that must run alone after the claim of one has failed with ${reason}`, function*() {
      const work = makeWork({ leaseTimeout: 500, maxAttempts: 2 })
      yield* Effect.all([addJobs(work, NO_KEY, 2), acceptNow(work), acceptNow(work), Effect.sleep(1_000)])
      const process = yield* controlledProcess
      const claim = yield* process.fail(reason, LEASE)
      yield* Effect.all([
        process.run(openLayer(work.layerWorker(() => Effect.void))),
        claim.reached,
        Effect.sleep(1_000)
      ])
      assert.strictEqual((yield* transact(work.counts)).finished, 2)
    })
  }

  race("it runs a job that must run alone after such a job of another type has ended", function*() {
    const types = ["a", "b"].map((name) => Jobs.make(name, { data: Schema.String, leaseTimeout: 500, maxAttempts: 2 }))
    for (const type of types) yield* Effect.all([addJobs(type, NO_KEY), acceptNow(type), Effect.sleep(1_000)])
    for (const type of types) yield* openLayer(type.layerWorker(() => Effect.sleep(100)))
    yield* Effect.sleep(500)
    for (const type of types) assert.strictEqual((yield* transact(type.counts)).finished, 1)
  })

  race("it starts a full batch at once, and no second one in the place of a job that is removed", function*() {
    const [first] = yield* addJobs(work, NO_KEY, 4)
    let batches = 0
    const handler = () => Effect.andThen(Effect.sync(() => batches++), Effect.never)
    yield* openLayer(work.layerBatchWorker(handler, { maxJobs: 2, maxWait: 100, concurrency: 1, shutdownGrace: 0 }))
    yield* Effect.sleep(10)
    assert.strictEqual(batches, 1)
    yield* Effect.andThen(transact(work.remove(first!)), Effect.sleep(500))
    assert.strictEqual(batches, 1)
  })

  race("it runs a due job in runUntilIdle, although the timers of its frozen process have stood still", function*() {
    const clock = { aheadMillis: 0 }
    const process = yield* withClockOffset(clock, controlledProcess)
    yield* addJobs(work, NO_KEY, 1, { delay: "20 seconds" })
    yield* withClockOffset(clock, process.run(openLayer(work.layerWorker(() => Effect.void))))
    yield* Effect.sleep(10)
    clock.aheadMillis = 30_000
    yield* withClockOffset(clock, process.run(Tenant.runUntilIdle({ timeout: 500 })))
    assert.strictEqual((yield* transact(work.counts)).finished, 1)
  })
})
