/** Tests claims, cleaners and workers that another process overtakes. */
import { assert, describe } from "@effect/vitest"
import { Clock, Duration, Effect, Latch } from "effect"
import { Backend, Tenant, Transaction } from "effect-dgen"
import { getModel } from "../../src/internal/jobs/definition/model.ts"
import { cleanKeys, type KeyWork } from "../../src/internal/jobs/maintenance/keyCleaner.ts"
import { retainTypeRuntime } from "../../src/internal/jobs/maintenance/typeRuntime.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { clearing, type CommitHook, controlledProcess, interceptCommits, LEASE, overtake } from "../support/commits.ts"
import { race } from "../support/races.ts"
import { untilTrue } from "../support/until.ts"
import { acceptAll, addJobs, makeWork, type Work } from "./queues.ts"
import { acceptNow, openLayer, setClock } from "./support.ts"

const { transact } = Tenant
const ONE_A_SECOND = { limit: 1, window: "1 second" } as const

describe("claims", () => {
  const limits = {
    maxRunning: 1,
    maxRunningPerConcurrencyKey: 1,
    rateLimit: ONE_A_SECOND,
    rateLimitPerConcurrencyKey: ONE_A_SECOND
  }
  for (const [option, limit] of Object.entries(limits)) {
    race(`two claims of different jobs do not exceed ${option}`, function*() {
      const work = makeWork({ [option]: limit })
      // The first `accept` stores the type's retention, over which the two claims would conflict anyway.
      yield* Effect.andThen(acceptNow(work), addJobs(work, "key", 2))
      const rival = Effect.andThen(addJobs(work, "key", 1, { priority: 1 }), acceptNow(work))
      yield* overtake(acceptNow(work), rival, LEASE)
      assert.strictEqual((yield* transact(work.counts)).running, 1)
    })
  }

  race("a claim obeys a limit that was lowered before its commit", function*() {
    const work = makeWork()
    const limitTo = (maxRunning: number) => transact(work.setLimits({ concurrencyKey: "key", maxRunning }))
    yield* Effect.all([limitTo(5), addJobs(work, "key", 3), acceptNow(work)])
    yield* overtake(acceptNow(work), limitTo(1), LEASE)
    assert.strictEqual((yield* transact(work.counts)).running, 1)
  })

  for (const job of ["an immediate job", "a scheduled job"]) {
    race(`${job} starts if it is added while a claim takes the last of its key`, function*() {
      const work = makeWork()
      yield* Effect.andThen(acceptNow(work), addJobs(work, "key"))
      const scheduledAt = job === "a scheduled job" ? yield* Clock.currentTimeMillis : undefined
      yield* overtake(acceptNow(work), addJobs(work, "key", 1, { scheduledAt }), LEASE)
      assert.isDefined(yield* acceptNow(work))
    })
  }

  race("a claim obeys a pause that began before its commit", function*() {
    const work = makeWork()
    yield* addJobs(work, "key")
    const [job] = yield* overtake(acceptNow(work), transact(work.pause), LEASE)
    assert.isUndefined(job)
  })
})

describe("a concurrency key at its limit", () => {
  const work = makeWork({ maxRunningPerConcurrencyKey: 1 })
  const raiseLimit = transact(work.setLimits({ concurrencyKey: "key", maxRunning: 5 }))
  const addAndAccept = (priority = 0) => Effect.andThen(addJobs(work, "key", 1, { priority }), acceptNow(work))

  race("it continues if a claim holds it while its run ends", function*() {
    const job = yield* addAndAccept()
    yield* overtake(transact(work.finish(job!)), addAndAccept())
    assert.isDefined(yield* acceptNow(work))
  })

  race("it continues if a claim holds it while its limit is raised", function*() {
    yield* Effect.andThen(addAndAccept(), overtake(raiseLimit, addAndAccept()))
    assert.isDefined(yield* acceptNow(work))
  })

  race("it continues if its run ends before the commit of the claim that holds it", function*() {
    const job = yield* Effect.tap(addAndAccept(), addJobs(work, "key"))
    const [next] = yield* overtake(acceptNow(work), transact(work.finish(job!)), "hold-end")
    assert.isDefined(next)
  })

  race("all of its priorities continue after two claims have held it at once", function*() {
    yield* Effect.andThen(addAndAccept(), addJobs(work, "key"))
    yield* overtake(acceptNow(work), addAndAccept(-1), "hold-end")
    assert.lengthOf(yield* Effect.andThen(raiseLimit, acceptAll(work)), 2)
  })
})

describe("limits", () => {
  const work = makeWork()

  for (const [owner, key] of [["type", undefined], ["key", "key"]] as const) {
    const of = key === undefined ? {} : { concurrencyKey: key }
    const limitTo = (maxRunning: number) => transact(work.setLimits({ ...of, maxRunning }))

    race(`a change of the rate of a ${owner} does not undo a change of its maxRunning`, function*() {
      yield* limitTo(5)
      yield* overtake(transact(work.setLimits({ ...of, rateLimit: ONE_A_SECOND })), limitTo(1))
      assert.strictEqual((yield* transact(work.getLimits(key))).maxRunning, 1)
    })

    race(`a transaction does not act on outdated limits of a ${owner}`, function*() {
      const [limits] = yield* overtake(transact(Effect.tap(work.getLimits(key), work.add("a", ""))), limitTo(1))
      assert.strictEqual(limits.maxRunning, 1)
    })
  }
})

describe("dependents", () => {
  const work = makeWork()
  const addChild = (id: string) => transact(work.add(id, "", { dependsOn: { job: work, id: "parent" } }))

  // Only the first dependent changes the row of its parent.
  for (const [child, siblings] of [["first", []], ["second", ["first"]]] as const) {
    for (const slow of ["add", "end"]) {
      race(`a ${child} dependent runs if it is added as its parent ends, and the ${slow} commits last`, function*() {
        const parent = yield* Effect.andThen(transact(work.add("parent", "")), acceptNow(work))
        for (const id of siblings) yield* addChild(id)
        const [add, end] = [addChild(child), transact(work.finish(parent!))]
        yield* slow === "add" ? overtake(add, end) : overtake(end, add)
        assert.sameMembers((yield* acceptAll(work)).map(({ id }) => id), [...siblings, child])
      })
    }
  }
})

describe("the cleaner", () => {
  const addAndAccept = (work: Work) => Effect.andThen(addJobs(work, "key"), acceptNow(work))
  const clean = Effect.fnUntraced(function*(work: Work, only: Partial<KeyWork>) {
    const model = getModel(work)!
    const runtime = yield* retainTypeRuntime(yield* CurrentTenant, model)
    const nothing = { hasCounts: false, hasPastDelayCounts: false, nextExpiryAt: Infinity }
    yield* cleanKeys(runtime, model, { ...nothing, ...only }, yield* Clock.currentTimeMillis)
  })

  race("a job that starts while its key's count of zero is deleted counts towards the limit", function*() {
    const work = makeWork({ maxRunningPerConcurrencyKey: 1 })
    const first = yield* controlledProcess
    const job = yield* first.run(addAndAccept(work))
    yield* Effect.andThen(first.stop, transact(work.finish(job!)))
    yield* overtake(clean(work, { hasCounts: true }), addAndAccept(work))
    assert.isUndefined(yield* addAndAccept(work))
  })

  race("a job that starts while its key's expired rate log is deleted counts towards the limit", function*() {
    const work = makeWork({ rateLimitPerConcurrencyKey: ONE_A_SECOND })
    const first = yield* controlledProcess
    yield* Effect.all([first.run(addAndAccept(work)), first.stop, Effect.sleep(1_500)])
    const rival = yield* controlledProcess
    // The rival's own cleaner would conflict with the slow one.
    yield* rival.hold(clearing("expir"))
    yield* overtake(clean(work, { nextExpiryAt: 0 }), rival.run(addAndAccept(work)))
    assert.isUndefined(yield* addAndAccept(work))
  })

  for (const [concurrencyKey, others] of [["paused", ["a", "b", "c"]], ["other", []]] as const) {
    race(`a limit that the ${concurrencyKey} key gets while an ended pause is deleted applies`, function*() {
      const work = makeWork()
      const limit = (concurrencyKey: string) => transact(work.setLimits({ concurrencyKey, maxRunning: 1 }))
      for (const key of others) yield* limit(key)
      yield* transact(work.setLimits({ concurrencyKey: "paused", pausedUntil: (yield* Clock.currentTimeMillis) + 50 }))
      yield* Effect.delay(overtake(clean(work, { nextExpiryAt: 0 }), limit(concurrencyKey)), 100)
      assert.lengthOf(yield* Effect.andThen(addJobs(work, concurrencyKey, 2), acceptAll(work)), 1)
    })
  }

  race("a job that is scheduled while the empty count of its time is deleted counts as delayed", function*() {
    const work = makeWork()
    const add = transact(work.add("a", "", { scheduledAt: (yield* Clock.currentTimeMillis) + 100 }))
    yield* Effect.andThen(add, transact(work.remove("a")))
    yield* overtake(clean(work, { hasPastDelayCounts: true }), add)
    assert.deepInclude(yield* transact(work.counts), { due: 0, delayed: 1 })
  })
})

describe("leases", () => {
  const work = makeWork({ leaseTimeout: "1 second" })
  const add = (...ids: Array<string>) => transact(Effect.forEach(ids, (id) => work.add(id, "")))
  const replace = (...ids: Array<string>) =>
    Effect.andThen(transact(Effect.forEach(ids, (id) => work.remove(id))), add(...ids))
  const takeOver = Effect.andThen(replace("a"), acceptNow(work))

  /** The data of a job with an additional first run, whose handler ends only after the next run has started. */
  const LINGERS = "lingers"

  /** Starts a process whose handlers never end. */
  const startWorker = Effect.gen(function*() {
    const process = yield* controlledProcess
    const runs: Array<{ readonly id: unknown; readonly signal: AbortSignal; readonly overlaps: boolean }> = []
    const running = () => runs.filter(({ signal }) => !signal.aborted).map(({ id }) => id)
    yield* process.run(openLayer(work.layerWorker((job, { signal }) => {
      const { data, id } = job
      if (data === LINGERS) {
        return Effect.andThen(
          transact(Effect.andThen(work.resubmit(id, { data: "" }), work.finish(job))),
          Effect.sleep(5)
        )
      }
      runs.push({ id, signal, overlaps: running().includes(id) })
      return Effect.never
    }, { concurrency: 5, shutdownGrace: 0 })))
    yield* Effect.sleep(10)
    return { ...process, runs }
  })

  race("the outcome of an earlier run does not finish the next run", function*() {
    yield* add("a")
    const [, job] = yield* overtake(openLayer(work.layerWorker(() => Effect.void)), takeOver, clearing(LEASE))
    yield* Effect.sleep(100)
    yield* transact(work.finish(job!))
  })

  race("a job that is resubmitted while its run ends runs again", function*() {
    const job = yield* Effect.andThen(add("a"), acceptNow(work))
    yield* overtake(transact(work.finish(job!)), transact(work.add("a", "again", { ifExists: "resubmit" })))
    assert.strictEqual((yield* acceptNow(work))?.data, "again")
  })

  race("a handler is aborted although its job is already running again elsewhere", function*() {
    const worker = yield* Effect.andThen(add("a"), startWorker)
    yield* Effect.andThen(worker.whileAsleep(takeOver), Effect.sleep(500))
    assert.isTrue(worker.runs[0]!.signal.aborted)
  })

  race("a handler is aborted when its worker cannot renew the lease", function*() {
    const worker = yield* Effect.andThen(add("a"), startWorker)
    assert.isTrue(yield* worker.whileAsleep(Effect.map(Effect.sleep(3_000), () => worker.runs[0]!.signal.aborted)))
  })

  for (const [run, data] of [["second", ""], ["third", LINGERS]] as const) {
    race(`a worker that claims a job for a ${run} run aborts its earlier handler first`, function*() {
      // The worker checks its leases in a transaction without writes, which must not end before the claim.
      const checks = Latch.makeUnsafe(true)
      const hook: CommitHook = ({ mutations }, commit) => mutations.length === 0 ? checks.whenOpen(commit) : commit
      const backend = interceptCommits(yield* Backend.Backend, hook, { includesReadOnly: true })
      yield* transact(work.add("a", data))
      const worker = yield* Effect.provideService(startWorker, Backend.Backend, backend)
      yield* worker.whileAsleep(Effect.all([add("b"), Effect.sleep(10), replace("a"), checks.close]))
      yield* Effect.all([Effect.sleep(100), checks.open, untilTrue(() => worker.runs.length === 3)])
      assert.isFalse(worker.runs.some(({ overlaps }) => overlaps))
    })
  }

  race("a handler is aborted when its worker cannot renew the lease, and stalls again and again", function*() {
    const clock = yield* Clock.Clock
    const sleep = (duration: Duration.Duration) => clock.sleep(Duration.sum(duration, Duration.millis(200)))
    const late = { ...setClock(clock).offsetClock, sleep }
    const worker = yield* Effect.andThen(add("a"), Effect.provideService(startWorker, Clock.Clock, late))
    assert.isTrue(yield* worker.whileAsleep(Effect.map(Effect.sleep(3_000), () => worker.runs[0]!.signal.aborted)))
  })

  race("a handler does not start if another one has blocked the process for longer than the lease", function*() {
    const [clock, process, started] = [yield* Clock.Clock, yield* controlledProcess, [] as Array<unknown>]
    const monotonicTimeNanosUnsafe = () => clock.monotonicTimeNanosUnsafe() + (started.length > 0 ? 5_000_000_000n : 0n)
    const blocked = {
      ...setClock(clock).offsetClock,
      monotonicTimeNanosUnsafe,
      monotonicTimeNanos: Effect.sync(monotonicTimeNanosUnsafe)
    }
    const worker = work.layerWorker(({ id }) => Effect.sync(() => void started.push(id)), { concurrency: 2 })
    yield* process.run(Effect.provideService(openLayer(worker), Clock.Clock, blocked))
    const claim = yield* Effect.delay(process.hold(LEASE), 10)
    yield* Effect.andThen(add("a", "b"), claim.reached)
    const early = yield* process.whileAsleep(
      Effect.map(Effect.andThen(claim.release, Effect.sleep(100)), () => [...started])
    )
    assert.deepStrictEqual(early, ["a"])
  })

  race("a handler does not start if its lease has expired before the claim is acknowledged", function*() {
    const worker = yield* startWorker
    const claim = yield* worker.holdDurability(LEASE)
    yield* Effect.andThen(add("a"), claim.reached)
    const next = yield* startWorker
    yield* untilTrue(() => next.runs.length > 0)
    yield* worker.whileAsleep(Effect.andThen(claim.release, Effect.sleep(100)))
    assert.isEmpty(worker.runs)
  })

  for (const [event, asleepMillis] of [["is renewed", 0], ["expires", 4_000]] as const) {
    race(`jobs keep running when a lease record that still names their earlier runs ${event}`, function*() {
      const old = yield* Effect.andThen(add("a", "b", "c"), startWorker)
      const next = yield* old.whileAsleep(
        Effect.tap(Effect.andThen(replace("a", "b"), startWorker), Effect.sleep(asleepMillis))
      )
      yield* Effect.sleep(4_000)
      assert.deepStrictEqual(next.runs.slice(0, 2).map(({ signal }) => signal.aborted), [false, false])
    })
  }

  race("an owner keeps a lease that it renews before the rescuer commits", function*() {
    const process = yield* controlledProcess
    const job = yield* Effect.andThen(add("a"), process.run(acceptNow(work)))
    const rescue = yield* process.hold(clearing(LEASE))
    yield* Effect.all([rescue.reached, transact(work.update(job!)), rescue.release, transact(work.finish(job!))])
  })

  race("an owner keeps a lease that it may have failed to renew because the store refused writes", function*() {
    const process = yield* controlledProcess
    const job = yield* Effect.andThen(add("a"), process.run(acceptNow(work)))
    const rescue = yield* process.fail("Unavailable", clearing(LEASE))
    yield* Effect.all([rescue.reached, Effect.sleep(700), transact(work.finish(job!))])
  })

  race("a job runs again if the store has lost the commit in which its handler finished it", function*() {
    let isLost = false
    const forgetful = interceptCommits(yield* Backend.Backend, ({ mutations }, commit) => {
      if (isLost || !mutations.some((write) => write.op === "add" && Buffer.from(write.key).includes("paid"))) {
        return commit
      }
      isLost = true
      return Effect.succeed(new Uint8Array(10))
    })
    const process = yield* Effect.provideService(controlledProcess, Backend.Backend, forgetful)
    const worker = work.layerWorker((job) => transact(Effect.andThen(Transaction.add(["paid"], 1), work.finish(job))))
    yield* Effect.all([add("a"), process.run(openLayer(worker)), Effect.sleep(4_000)])
    assert.deepStrictEqual([isLost, (yield* transact(Transaction.get(["paid"])))?.[0]], [true, 1])
  })
})
