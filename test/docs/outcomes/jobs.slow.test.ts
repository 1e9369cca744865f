/** Runs each row of the table of outcomes in docs/guides/jobs.md, and the defaults that the guide states. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Layer, Schedule, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { until, untilTrue } from "../../support/until.ts"
import { downtime, listing, load, runFor, scenario } from "../scenario.ts"
import { testOutcomes } from "./table.ts"
import { simulated } from "./world.ts"

const PAGE = "docs/guides/jobs.md"

const Mails = Jobs.make("mails", { data: Schema.String })

const add = (id: number, data = "first") => Tenant.transact(Mails.add(id, data))
const stateOf = (id: number) => Tenant.transact(Mails.getState(id))

/** Returns a worker with this handler, and the times at which its attempts have started. */
const recording = (handler: Effect.Effect<void, unknown>, type = Mails) => {
  const starts: Array<number> = []
  const record = Effect.map(Clock.currentTimeMillis, (now) => starts.push(now))
  return { starts, worker: type.layerWorker(() => Effect.andThen(record, handler)) }
}

const secondsBetween = (times: ReadonlyArray<number>) => times.slice(1).map((time, i) => (time - times[i]!) / 1_000)

/** The jitter shortens each delay by up to half. */
const assertDefaultRetries = (starts: ReadonlyArray<number>) => {
  const delays = secondsBetween(starts)
  assert.isAbove(delays.length, 12)
  assert.closeTo(delays[0]!, 1, 0.5)
  for (const delay of delays.slice(10)) assert.closeTo(delay, 225, 76)
}

testOutcomes(PAGE, simulated, {
  *"The handler fails with an error"(start) {
    const { starts, worker } = recording(Effect.fail("down"))
    yield* Effect.all([add(1), start(worker), Effect.sleep("30 minutes")])
    assertDefaultRetries(starts)
    assert.notStrictEqual(yield* stateOf(1), "dead")
  },

  *"The handler throws, or its promise rejects"(start) {
    const throwing = Effect.sync(() => JSON.parse("{"))
    const rejecting = Effect.promise(() => Promise.reject(new Error("down")))
    for (const [id, handler] of [throwing, rejecting].entries()) {
      const { starts, worker } = recording(handler)
      const [, process] = yield* Effect.all([add(id), start(worker), Effect.sleep("30 minutes")])
      assertDefaultRetries(starts)
      assert.notStrictEqual(yield* stateOf(id), "dead")
      yield* Effect.andThen(process.kill, Tenant.transact(Mails.remove(id)))
    }
  },

  *"The handler hangs"(start) {
    const { starts, worker } = recording(Effect.never)
    yield* Effect.all([add(1), add(2), start(worker), Effect.sleep("10 minutes")])
    assert.deepStrictEqual([starts.length, yield* stateOf(1), yield* stateOf(2)], [1, "running", "pending"])
  },

  *"The worker's process crashes"(start) {
    const [first, second] = [recording(Effect.never), recording(Effect.void)]
    const [, process] = yield* Effect.all([add(1), start(first.worker), untilTrue(() => first.starts.length === 1)])
    yield* Effect.andThen(process.kill, start(second.worker))
    yield* until(stateOf(1), (state) => state === "finished")
    assert.closeTo(secondsBetween([...first.starts, ...second.starts])[0]!, 35, 5)
  },

  *"The handler blocks the event loop for a minute"(start) {
    let runs = 0
    const startWorker = Effect.gen(function*() {
      const block: Effect.Effect<void> = Effect.suspend(() => (runs++, process.freeze(60_000)))
      const process = yield* start(Mails.layerWorker(() => Effect.andThen(block, Effect.sleep("1 second"))))
    })
    yield* Effect.all([startWorker, startWorker, startWorker, add(1), Effect.sleep("10 minutes")])
    assert.deepStrictEqual([runs, yield* stateOf(1)], [5, "dead"])
  },

  *"You add a job with an id that is in use"(start) {
    const refusal = Effect.map(Effect.flip(add(1, "second")), ({ _tag }) => _tag)
    yield* add(1)
    assert.strictEqual(yield* refusal, "JobExists")
    yield* start(recording(Effect.void).worker)
    assert.deepInclude(yield* Mails.awaitEnd(1), { state: "finished", data: "first" })
    assert.strictEqual(yield* refusal, "JobExists")
  }
})

scenario("a job's id is free again 7 days after the job has finished", function*() {
  const { worker } = recording(Effect.void)
  yield* Effect.all([add(1), runFor(worker, "1 second"), downtime("167 hours"), runFor(worker, "5 minutes")])
  assert.isFalse(yield* Effect.isSuccess(add(1)))
  yield* Effect.all([downtime("2 hours"), runFor(worker, "5 minutes")])
  assert.strictEqual(yield* add(1), "added")
})

simulated("the worker's retry and maxAttempts apply, and not those of the process that adds the job", function*(start) {
  const Sender = Jobs.make("mails", { data: Schema.String, maxAttempts: 1 })
  const Worker = Jobs.make("mails", { data: Schema.String, maxAttempts: 3, retry: Schedule.spaced("1 minute") })
  const { starts, worker } = recording(Effect.fail("down"), Worker)
  yield* Effect.andThen(Tenant.transact(Sender.add(1, "")), start(worker))
  assert.strictEqual((yield* Sender.awaitEnd(1)).state, "dead")
  assert.deepStrictEqual(secondsBetween(starts).map(Math.round), [60, 60])
})

simulated("after a crash, a process that waits for the job can apply its own maxAttempts", function*(start) {
  const Sender = Jobs.make("mails", { data: Schema.String, maxAttempts: 1 })
  const first = recording(Effect.never)
  const [, process] = yield* Effect.all([add(1), start(first.worker), untilTrue(() => first.starts.length === 1)])
  yield* process.kill
  assert.strictEqual((yield* Sender.awaitEnd(1)).state, "dead")
})

scenario("a cron expression without a time zone is in UTC, whatever the machine's zone is", function*() {
  const zone = process.env["TZ"]
  yield* Effect.addFinalizer(() =>
    Effect.sync(() => zone === undefined ? delete process.env["TZ"] : process.env["TZ"] = zone)
  )
  process.env["TZ"] = "Asia/Tokyo"
  assert.strictEqual(new Date(0).getHours(), 9)
  // Virtual time starts just after 12:00 UTC.
  const schedule = Mails.layerCron("daily", { cron: "2 12 * * *", data: (due) => new Date(due).toISOString() })
  const times: Array<string> = []
  const worker = Mails.layerWorker(({ data }) => Effect.sync(() => void times.push(data)))
  yield* runFor(Layer.merge(schedule, worker), "3 minutes")
  assert.deepStrictEqual(times, ["2030-01-15T12:02:00.000Z"])
})

const thumbnails = await load(
  "Thumbnails, ThumbnailWorker, use: (request) => resize = request",
  `import { Effect, Schedule, Schema } from "effect"\nimport { Jobs } from "effect-dgen"`,
  listing(PAGE, "const ThumbnailWorker").replace("const resize", "let resize")
)

scenario("the guide's job with a request that hangs aborts it four times, and is then dead", function*() {
  const clock = yield* Clock.Clock
  const aborts: Array<number> = []
  thumbnails.use((_: string, signal: AbortSignal) =>
    new Promise(() => signal.addEventListener("abort", () => aborts.push(clock.currentTimeMillisUnsafe())))
  )
  yield* Tenant.transact(thumbnails.Thumbnails.add(1, { file: "a.png" }))
  yield* runFor(thumbnails.ThumbnailWorker, "5 minutes")
  assert.deepStrictEqual(secondsBetween(aborts).map(Math.round), [10 + 30, 20 + 30, 40 + 30])
  assert.strictEqual(yield* Tenant.transact(thumbnails.Thumbnails.getState(1)), "dead")
})
