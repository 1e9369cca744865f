/** Tests that a schedule neither loses nor repeats a run when operators, deploys and other processes change it. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { controlledProcess, overtake } from "../support/commits.ts"
import { backUp } from "../support/races.ts"
import { withClockOffset } from "../support/setClock.ts"
import { acceptAll, makeWork, memoryTest } from "./queues.ts"
import { acceptNow, openLayer } from "./support.ts"

const { transact } = Tenant
const work = makeWork({ maxAttempts: 1, leaseTimeout: "1 hour" })
const request = transact(Admin.schedules.run("work", "report"))

/** Virtual time starts half a minute after this time. */
const NOON = Date.UTC(2030, 0, 15, 12)
const minute = (count: number) => NOON + count * 60_000
const sleepUntil = (millis: number) => Effect.flatMap(Clock.currentTimeMillis, (now) => Effect.sleep(millis - now))

/** Runs the schedule, by default every minute. Returns an effect that stops it. */
const start = (options?: Partial<Parameters<typeof work.layerCron>[1]>) =>
  Effect.tap(openLayer(work.layerCron("report", { cron: "* * * * *", data: "", ...options })), Effect.sleep(10))

const countPending = Effect.map(Effect.delay(transact(work.counts), 100), ({ pending }) => pending)

describe("a requested run", () => {
  memoryTest("it is not lost to a concurrent request", function*() {
    yield* Effect.flatten(start())
    yield* Effect.andThen(overtake(request, request), start())
    assert.strictEqual(yield* countPending, 2)
  })

  memoryTest("it is not lost to a concurrent occurrence", function*() {
    yield* Effect.andThen(Effect.flatten(start()), sleepUntil(minute(1.5)))
    yield* overtake(start(), request, "cron")
    assert.strictEqual(yield* countPending, 2)
  })

  memoryTest("it is not lost to a concurrent resubmit of an earlier job", function*() {
    const stop = yield* start()
    const id = yield* request
    const job = yield* Effect.delay(Effect.andThen(stop, acceptNow(work)), 100)
    yield* transact(work.finish(job!))
    yield* Effect.andThen(overtake(transact(work.resubmit(id)), request), start())
    assert.strictEqual(yield* countPending, 2)
  })

  memoryTest("it gets its own job in the millisecond of an occurrence", function*() {
    yield* Effect.andThen(Effect.flatten(start()), sleepUntil(minute(1)))
    yield* Effect.andThen(request, start())
    assert.strictEqual(yield* countPending, 2)
  })

  memoryTest("it is not repeated after its job was removed", function*() {
    yield* Effect.andThen(start(), request)
    assert.strictEqual(yield* Effect.delay(work.removeAll(), 100), 1)
    yield* sleepUntil(minute(1))
    assert.strictEqual(yield* countPending, 1)
  })
})

describe("overlap: skip", () => {
  const finishAll = Effect.flatMap(
    Effect.delay(acceptAll(work), 100),
    Effect.forEach((job) => transact(work.finish(job)))
  )

  memoryTest("an occurrence beside a job is skipped, and a requested run starts as soon as that job ends", function*() {
    yield* Effect.all([start({ overlap: "skip" }), sleepUntil(minute(2.5)), request])
    const job = yield* acceptNow(work)
    assert.strictEqual(yield* countPending, 0)
    yield* transact(work.finish(job!))
    assert.strictEqual(yield* countPending, 1)
  })

  for (const ifExists of ["resubmit", "replaceIfEnded"] as const) {
    memoryTest(`no job is added beside an older one that runs again through ${ifExists}`, function*() {
      const [, older] = yield* Effect.all([start({ overlap: "skip" }), request, finishAll, request, finishAll])
      yield* Effect.andThen(transact(work.add(older, "", { ifExists })), sleepUntil(minute(1)))
      assert.strictEqual(yield* countPending, 1)
    })
  }
})

describe("an occurrence", () => {
  memoryTest("it is not repeated by a later process after its job was removed", function*() {
    const stop = yield* start({ missed: "all" })
    yield* Effect.all([sleepUntil(minute(1.5)), stop, work.removeAll(), start({ missed: "all" })])
    assert.strictEqual(yield* countPending, 0)
  })

  memoryTest("it gets its job after the store has lost the schedule", function*() {
    const { restore } = yield* Effect.andThen(acceptNow(work), backUp)
    yield* Effect.all([start(), restore, sleepUntil(minute(2))])
    assert.isAbove(yield* countPending, 0)
  })

  memoryTest("it gets no job while the schedule is removed", function*() {
    yield* Effect.all([start(), transact(Admin.schedules.remove("work", "report")), sleepUntil(minute(2))])
    assert.strictEqual(yield* countPending, 0)
  })

  memoryTest("it gets no job if it has passed, with later ones, before its expression was deployed", function*() {
    yield* Effect.all([Effect.flatten(start()), sleepUntil(minute(3.5)), start({ cron: "1-9 * * * *", missed: "all" })])
    assert.strictEqual(yield* countPending, 0)
  })

  memoryTest("it gets its job if it precedes the next occurrence of the replaced expression", function*() {
    yield* Effect.all([Effect.flatten(start()), start({ cron: "0,45 * * * * *" }), sleepUntil(minute(0.75))])
    assert.strictEqual(yield* countPending, 1)
  })

  memoryTest(
    "it gets its job after a short outage that ends a time without occurrences longer than catchUpWindow",
    function*() {
      const rare = start({ cron: "6,7 * * * *", catchUpWindow: "5 minutes" })
      const stop = yield* rare
      yield* Effect.all([sleepUntil(minute(5)), stop, sleepUntil(minute(6.5)), rare])
      assert.strictEqual(yield* countPending, 1)
    }
  )

  memoryTest("it gets no job if its replaced expression returns after more than catchUpWindow", function*() {
    const original = start({ missed: "all", catchUpWindow: "5 minutes" })
    yield* Effect.all([Effect.flatten(original), Effect.flatten(start({ cron: "30 * * * *" }))])
    yield* Effect.andThen(sleepUntil(minute(10.5)), original)
    assert.strictEqual(yield* countPending, 0)
  })

  memoryTest("runUntilIdle waits for its job if the first commit of the schedule is slow", function*() {
    yield* Effect.andThen(Effect.flatten(start()), sleepUntil(minute(1.5)))
    const process = yield* controlledProcess
    yield* Effect.forkChild(Effect.delay((yield* process.hold("cron")).release, 100))
    yield* process.run(Effect.andThen(start(), Tenant.runUntilIdle()))
    assert.strictEqual((yield* transact(work.counts)).pending, 1)
  })

  memoryTest("runUntilIdle adds its job although the timers of a frozen process have stood still", function*() {
    const clock = { aheadMillis: 0 }
    const process = yield* withClockOffset(clock, controlledProcess)
    yield* withClockOffset(clock, process.run(start()))
    clock.aheadMillis = 40_000
    yield* withClockOffset(clock, process.run(Tenant.runUntilIdle({ timeout: 500 })))
    assert.strictEqual(yield* countPending, 1)
  })
})
