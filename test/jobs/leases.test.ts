/** Tests that a live owner keeps its lease until its outcome is stored, so that its job does not run twice. */
import { assert, describe } from "@effect/vitest"
import { Clock, Duration, Effect, Latch } from "effect"
import { Admin, Backend, BackendError, Jobs, Tenant, type Transaction } from "effect-dgen"
import { makeClock } from "../../src/internal/base/time/clock.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import {
  clearing,
  type CommitHook,
  commitWith,
  controlledProcess,
  failWith,
  interceptCommits,
  LEASE,
  setting
} from "../support/commits.ts"
import { backUp, race } from "../support/races.ts"
import { withClockOffset } from "../support/setClock.ts"
import { acceptAll, addJobs, makeWork, NO_KEY, Runs } from "./queues.ts"
import { acceptNow, inOtherProcess, openLayer } from "./support.ts"

const { transact } = Tenant
const work = makeWork({ leaseTimeout: "1 second" })
const add = (id: string) => transact(work.add(id, id))
const start = (id: string) => Effect.map(Effect.andThen(add(id), acceptNow(work)), (job) => job!)

const processWith = (hook: CommitHook) =>
  Effect.updateService(controlledProcess, Backend.Backend, (backend) => interceptCommits(backend, hook))

const withSlowCommits = Effect.updateService(
  Backend.Backend,
  (backend) => interceptCommits(backend, (_, commit) => Effect.delay(commit, 10))
)

/** Starts a worker whose event loop `stall` blocks for five seconds. */
const startStallingWorker = Effect.fnUntraced(function*(runs: Runs) {
  const clock = yield* Clock.Clock
  let stalledNanos = 0n
  // The timers that are due during a stall fire together at its end.
  const resumed = Latch.makeUnsafe()
  const sleep = (duration: Duration.Duration) =>
    Effect.raceFirst(clock.sleep(duration), Duration.toSeconds(duration) < 5 ? resumed.await : Effect.never)
  const stalling = makeClock(
    () => clock.currentTimeMillisUnsafe(),
    () => clock.monotonicTimeNanosUnsafe() + stalledNanos,
    sleep
  )
  yield* Effect.provideService(withSlowCommits(runs.startWorker(work, 1)), Clock.Clock, stalling)
  return { stall: Effect.andThen(Effect.sync(() => stalledNanos += 5_000_000_000n), resumed.release) }
})

const tooLarge = Effect.fail(
  new BackendError.BackendError({ reason: new BackendError.TransactionTooLarge({ message: "" }) })
)

type Operations = Record<string, (job: Jobs.Job<string>) => Effect.Effect<unknown, unknown, Transaction.Transaction>>

describe("renewals", () => {
  const renewals: Operations = {
    "update with data": (job) => work.update(job, "progress"),
    "resubmitJob": (job) => work.resubmitJob(job)
  }
  for (const [name, renew] of Object.entries(renewals)) {
    race(`${name} renews the lease`, function*() {
      const job = yield* start("a")
      yield* Effect.replicateEffect(Effect.delay(transact(renew(job)), 600), 4)
      assert.strictEqual(yield* transact(work.getState("a")), "running")
    })
  }

  race("a worker renews its lease while other leases are revoked all the time", function*() {
    const runs = new Runs(() => "1 hour")
    yield* Effect.andThen(add("a"), runs.startWorker(work, 1))
    yield* Effect.replicateEffect(Effect.delay(Effect.andThen(start("b"), transact(work.remove("b"))), 200), 10)
    assert.deepStrictEqual([runs.starts.length, runs.running("a")], [1, 1])
  })

  race("a worker renews its lease after each of several stalls that outlast it", function*() {
    const runs = new Runs(() => "1 hour")
    const { stall } = yield* Effect.andThen(add("a"), startStallingWorker(runs))
    yield* Effect.replicateEffect(Effect.all([Effect.sleep(100), stall, Effect.sleep(400)]), 2)
    assert.deepStrictEqual([runs.starts.length, runs.running("a")], [1, 1])
  })

  race("a worker renews a lease after a stall, although no renewal followed the stall of an earlier job", function*() {
    const runs = new Runs(() => "1 hour")
    let isFull = false
    const backend = interceptCommits(yield* Backend.Backend, (_, commit) => isFull ? failWith("DiskFull") : commit)
    const { stall } = yield* Effect.provideService(startStallingWorker(runs), Backend.Backend, backend)
    yield* Effect.andThen(add("a"), Effect.sleep(100))
    isFull = true
    yield* Effect.all([stall, Effect.sleep(100), transact(work.remove("a")), Effect.sleep(500)])
    isFull = false
    yield* Effect.all([Effect.sleep(500), add("b"), Effect.sleep(100), stall, Effect.sleep(400)])
    assert.deepStrictEqual([runs.startsOf("b").length, runs.running("b")], [1, 1])
  })

  race("a worker keeps a lease that is already older than a shortened timeout", function*() {
    const [long, runs] = [makeWork({ leaseTimeout: "1 hour" }), new Runs(() => "1 hour")]
    yield* Effect.all([add("a"), withSlowCommits(runs.startWorker(long, 1)), Effect.sleep(5_000)])
    yield* Effect.all([transact(long.setLeaseTimeout("1 second")), acceptNow(long), Effect.sleep(6_000)])
    assert.deepStrictEqual([runs.starts.length, runs.running("a")], [1, 1])
  })

  race("a job keeps its only attempt if its lease runs out while the store refuses renewals", function*() {
    let [isFull, runs] = [false, 0]
    const process = yield* processWith((_, commit) => isFull ? failWith("DiskFull") : commit)
    const once = makeWork({ leaseTimeout: "1 second", maxAttempts: 1 })
    const worker = once.layerWorker(() => ++runs === 1 ? Effect.never : Effect.void)
    yield* Effect.all([add("a"), process.run(openLayer(worker)), Effect.sleep(10)])
    isFull = true
    yield* Effect.sleep(1_500)
    isFull = false
    assert.strictEqual(yield* Effect.delay(transact(work.getState("a")), 1_000), "finished")
  })

  race("a late renewal leaves the lease of the job's next owner, which can therefore expire", function*() {
    const old = yield* Effect.andThen(add("a"), controlledProcess)
    yield* Effect.andThen(
      old.run(openLayer(work.layerWorker(() => Effect.never, { shutdownGrace: 0 }))),
      Effect.sleep(10)
    )
    yield* old.whileAsleep(Effect.all([Effect.sleep(400), transact(work.remove("a")), start("a")]))
    yield* Effect.all([Effect.sleep(10), old.stop, Effect.sleep(2_000)])
    assert.strictEqual((yield* acceptNow(work))?.attempt, 2)
  })
})

describe("the rescuer", () => {
  race("it does not count the time for which its own process has stalled", function*() {
    const process = yield* controlledProcess
    const job = yield* process.run(start("a"))
    yield* Effect.all([Effect.sleep(300), process.whileAsleep(Effect.sleep(3_000)), Effect.sleep(10)])
    yield* transact(work.finish(job))
  })

  race("it gives an owner a whole timeout after the store has lost a renewal", function*() {
    const job = yield* start("a")
    const { restore } = yield* backUp
    yield* Effect.all([Effect.sleep(900), transact(work.update(job)), restore, Effect.sleep(800)])
    yield* transact(work.finish(job))
  })

  race("it gives an owner a whole timeout after the store accepts writes again", function*() {
    let isFull = false
    const process = yield* processWith((_, commit) => isFull ? failWith("DiskFull") : commit)
    const job = yield* process.run(start("a"))
    isFull = true
    yield* Effect.sleep(2_200)
    isFull = false
    yield* Effect.delay(transact(work.finish(job)), 950)
  })

  race("it gives an owner time to learn of a shortened timeout", function*() {
    const job = yield* Effect.andThen(transact(work.setLeaseTimeout("1 hour")), start("a"))
    yield* Effect.delay(transact(work.setLeaseTimeout("1 second")), 5_000)
    yield* Effect.delay(transact(work.finish(job)), 2_000)
  })

  race("it expires a lease that was taken just as it was about to stop for lack of work", function*() {
    const reads = Latch.makeUnsafe(true)
    const hook: CommitHook = ({ mutations }, commit) => mutations.length === 0 ? reads.whenOpen(commit) : commit
    const backend = interceptCommits(yield* Backend.Backend, hook, { includesReadOnly: true })
    const process = yield* Effect.provideService(controlledProcess, Backend.Backend, backend)
    yield* Effect.all([process.run(work.accept({ timeout: 10 })), reads.close, Effect.sleep(300)])
    yield* Effect.all([process.run(start("a")), reads.open, Effect.sleep(2_000)])
    assert.strictEqual(yield* transact(work.getState("a")), "pending")
  })

  race("it expires a lease in runUntilIdle, although an earlier process had a fast clock", function*() {
    const invoke = inOtherProcess(Effect.provide(Tenant.runUntilIdle(), work.layerWorker(() => Effect.void)))
    yield* Effect.andThen(inOtherProcess(start("a")), withClockOffset({ aheadMillis: 3_600_000 }, invoke))
    yield* Effect.all([invoke, Effect.sleep(1_100), invoke])
    assert.strictEqual(yield* transact(work.getState("a")), "finished")
  })

  race("it gets past a job whose expiry the store always refuses", function*() {
    let isRefusing = false
    const storesJob = commitWith((write) => write.op === "set" && Buffer.from(write.value).includes("refused"))
    const process = yield* processWith((request, commit) => isRefusing && storesJob(request) ? tooLarge : commit)
    yield* process.run(Effect.andThen(start("refused"), start("other")))
    isRefusing = true
    yield* Effect.sleep("10 seconds")
    assert.deepStrictEqual((yield* acceptAll(work)).map(({ id }) => id), ["other"])
  })
})

describe("outcomes", () => {
  const ends: Operations = {
    finish: (job) => work.finish(job),
    fail: (job) => work.fail(job, "failed"),
    release: (job) => work.release(job)
  }
  for (const [name, end] of Object.entries(ends)) {
    race(`a handler that has called ${name} is not interrupted, even if its job runs again`, function*() {
      let [runs, hasEnded] = [0, false]
      const handler = Effect.fnUntraced(function*(job: Jobs.Job<string>) {
        if (++runs > 1) return
        yield* Effect.andThen(transact(end(job)), Effect.sleep(1_500))
        hasEnded = true
      })
      yield* Effect.all([add("a"), openLayer(work.layerWorker(handler, { concurrency: 2 })), Effect.sleep(1_600)])
      assert.isTrue(hasEnded)
    })
  }

  race("a handler is not interrupted while its own finish is slow to become durable", function*() {
    const process = yield* Effect.andThen(add("a"), controlledProcess)
    const finish = yield* process.holdDurability("ended")
    let hasEnded = false
    const worker = work.layerWorker((job) => Effect.map(transact(work.finish(job)), () => void (hasEnded = true)))
    yield* Effect.all([process.run(openLayer(worker)), finish.reached, Effect.sleep(1_500), finish.release])
    yield* Effect.sleep(10)
    assert.isTrue(hasEnded)
  })

  race("a job whose handler has ended keeps its lease while the commit of its outcome is slow", function*() {
    const process = yield* Effect.andThen(add("a"), controlledProcess)
    const outcome = yield* process.hold("ended")
    yield* Effect.andThen(process.run(openLayer(work.layerWorker(() => Effect.void))), outcome.reached)
    assert.isUndefined(yield* Effect.ensuring(Effect.delay(acceptNow(work), 2_000), outcome.release))
  })

  race("jobs whose common completion conflicts all finish after one run", function*() {
    const process = yield* Effect.andThen(addJobs(work, NO_KEY, 20), controlledProcess)
    const completion = yield* process.fail("Conflict", clearing(LEASE))
    let runs = 0
    yield* process.run(openLayer(work.layerWorker(() => Effect.sync(() => void runs++), { concurrency: 20 })))
    yield* Effect.all([completion.reached, Effect.sleep(200), addJobs(work, NO_KEY), Effect.sleep(200)])
    assert.deepStrictEqual([runs, (yield* transact(work.counts)).finished], [21, 21])
  })

  const refusals = [["is too large", tooLarge, 1], ["meets a full disk", failWith("DiskFull"), 3]] as const
  for (const [event, refusal, times] of refusals) {
    race(`a job keeps its result if a transaction that stores it ${event}, and a later one commits`, function*() {
      let refused = 0
      const storesResult = commitWith(setting("result"))
      const process = yield* processWith((request, commit) =>
        storesResult(request) && refused++ < times ? refusal : commit
      )
      yield* Effect.all([
        add("a"),
        process.run(openLayer(work.layerWorker(() => Effect.succeed(Jobs.finalData("result")))))
      ])
      assert.strictEqual(yield* Effect.delay(transact(work.getData("a")), 900), "result")
    })
  }

  race("a job does not start, and keeps its only attempt, if its tenant is paused during its claim", function*() {
    const process = yield* Effect.andThen(add("a"), controlledProcess)
    const claim = yield* process.hold(LEASE)
    yield* process.run(openLayer(makeWork({ maxAttempts: 1 }).layerWorker(() => Effect.void)))
    yield* Effect.all([claim.reached, transact(Admin.tenants.pause()), Effect.sleep(100), claim.release])
    assert.strictEqual(yield* Effect.delay(transact(work.getState("a")), 100), "pending")
  })

  for (const [cause, state] of [["the pause", "pending"], ["its own error", "dead"]] as const) {
    race(`a job whose only attempt fails of ${cause} while its tenant is paused is ${state}`, function*() {
      const { gate } = yield* CurrentTenant
      const fail = Effect.fail(state === "pending" ? gate.refusal : cause)
      const worker = makeWork({ maxAttempts: 1 }).layerWorker(() => Effect.delay(fail, 100))
      yield* Effect.all([add("a"), openLayer(worker), Effect.sleep(10), transact(Admin.tenants.pause())])
      assert.strictEqual(yield* Effect.delay(transact(work.getState("a")), 200), state)
    })
  }
})

race("a prefetched job that is removed neither starts nor keeps its slot", function*() {
  const ids = yield* addJobs(work, NO_KEY, 30)
  const elsewhere = Effect.provideContext(yield* Effect.context<Tenant.Tenant>())
  const started: Array<number> = []
  let removed: number | undefined
  const worker = work.layerWorker(
    Effect.fnUntraced(function*({ id }) {
      started.push(Number(id))
      const next = Number(id) + 1
      if (removed !== undefined || (yield* elsewhere(transact(work.getState(next)))) !== "running") return
      removed = next
      yield* Effect.andThen(elsewhere(transact(work.remove(next))), Effect.sleep(5))
    }),
    { concurrency: 1 }
  )
  yield* withSlowCommits(inOtherProcess(Effect.provide(Effect.sleep(1_000), worker)))
  assert.isDefined(removed)
  assert.deepStrictEqual(started, ids.filter((id) => id !== removed))
})
