/** Tests invalid input, which must fail with a typed error and write nothing. */
import { assert } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Option, Result, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { dieOnMistake } from "../../src/internal/base/diagnostics/mistakes.ts"
import { DATA_LIMIT_BYTES, ID_LIMIT_BYTES } from "../../src/internal/jobs/definition/model.ts"
import { failWithDefect } from "../support/defects.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, Data, data, removeOldestDead, untyped } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data })
const Other = Jobs.make("other", { data: Data })
const Texts = Jobs.make("texts", { data: Schema.String })
const raw = untyped(Work)

/** Invalid calls from untyped code, each with the expected error tag and the option that the error must name. */
const badCalls: ReadonlyArray<readonly [string, () => Effect.Effect<any, any, any>, string, string?]> = [
  ["data that does not match the schema", () => raw.add!("a", { url: 1 }), "InvalidData"],
  ["missing data", () => raw.add!("a"), "InvalidData"],
  ["a missing id", () => raw.add!(undefined, data(1)), "InvalidOption", "id"],
  ["an id that is a plain object", () => raw.add!({}, data(1)), "InvalidOption", "id"],
  ["an id with a lone surrogate", () => raw.add!("\ud800", data(1)), "InvalidOption", "id"],
  ["an id that is too long", () => raw.add!("a".repeat(ID_LIMIT_BYTES), data(1)), "InvalidOption", "id"],
  ["an unparsable scheduledAt", () => raw.add!("a", data(1), { scheduledAt: "soon" }), "InvalidOption", "scheduledAt"],
  ["a scheduledAt of NaN", () => raw.add!("a", data(1), { scheduledAt: NaN }), "InvalidOption", "scheduledAt"],
  ["an out-of-range scheduledAt", () => raw.add!("a", data(1), { scheduledAt: 1e300 }), "InvalidOption", "scheduledAt"],
  ["an unparsable delay", () => raw.add!("a", data(1), { delay: "soon" }), "InvalidOption", "delay"],
  [
    "a duration as scheduledAt",
    () => raw.add!("a", data(1), { scheduledAt: { days: 1 } }),
    "InvalidOption",
    "scheduledAt"
  ],
  ["a date as delay", () => raw.add!("a", data(1), { delay: new Date() }), "InvalidOption", "delay"],
  ["a delay of NaN", () => raw.add!("a", data(1), { delay: NaN }), "InvalidOption", "delay"],
  ["an infinite delay", () => raw.add!("a", data(1), { delay: "Infinity" }), "InvalidOption", "delay"],
  ["both scheduledAt and delay", () => raw.add!("a", data(1), { delay: 1, scheduledAt: 1 }), "InvalidOption", "delay"],
  ["a fractional priority", () => raw.add!("a", data(1), { priority: 0.5 }), "InvalidOption", "priority"],
  ["an out-of-range priority", () => raw.add!("a", data(1), { priority: 101 }), "InvalidOption", "priority"],
  ["an unknown ifExists", () => raw.add!("a", data(1), { ifExists: "replace" }), "InvalidOption", "ifExists"],
  [
    "an invalid concurrencyKey",
    () => raw.add!("a", data(1), { concurrencyKey: {} }),
    "InvalidOption",
    "concurrencyKey"
  ],
  ["add options that are not an object", () => raw.add!("a", data(1), 5), "InvalidOption", "options"],
  ["an unparsable lease timeout", () => raw.setLeaseTimeout!("never"), "InvalidOption", "leaseTimeout"],
  ["an infinite lease timeout", () => raw.setLeaseTimeout!("Infinity"), "InvalidOption", "leaseTimeout"],
  ["a lease timeout too short for heartbeats", () => raw.setLeaseTimeout!(1), "InvalidOption", "leaseTimeout"],
  ["a list limit of 0", () => raw.list!({ limit: 0 }), "InvalidOption", "limit"],
  ["list options that are not an object", () => raw.list!(null), "InvalidOption", "options"],
  [
    "removeOldestDead options that are not an object",
    () => dieOnMistake(removeOldestDead(Work, null as any)),
    "InvalidOption",
    "options"
  ],
  ["an unknown state", () => raw.list!({ state: "lost" }), "InvalidOption", "state"]
]

jobsSuite("validation", ({ live, timed }) => {
  for (const [title, call, tag, option] of badCalls) {
    live(
      `a job operation with ${title} is rejected and writes nothing`,
      Effect.gen(function*() {
        const before = (yield* allKeys).length
        const error = yield* Effect.flip(failWithDefect(transact(call())))
        assert.strictEqual(error._tag, tag)
        assert.strictEqual(error.type, "work")
        assert.include(error.message, "work")
        if (option !== undefined) assert.strictEqual(error.option, option)
        assert.strictEqual((yield* allKeys).length, before)
      })
    )
  }

  live(
    "an error about an option shows what is wrong with a negative delay, and with a number in a string",
    Effect.gen(function*() {
      const addLater = (delay: unknown) => failWithDefect(transact(raw.add!("a", data(1), { delay })))
      assert.match((yield* Effect.flip(addLater(-5))).message, /at least 0 .*, not -5$/)
      assert.match((yield* Effect.flip(addLater("5000"))).message, /, not "5000"$/)
      const worker = Work.layerWorker(() => Effect.void, { concurrency: "5" as any })
      assert.match((yield* Effect.flip(Layer.build(worker))).message, /an integer from 1 to 10000, not "5"$/)
    })
  )

  live(
    "a malformed cursor of a job list is a typed error",
    Effect.gen(function*() {
      const error = yield* Effect.flip(transact(Work.list({ cursor: "x" })))
      assert.deepInclude(error, { _tag: "InvalidOption", option: "cursor" })
    })
  )

  live(
    "invalid worker and schedule options fail with InvalidOption",
    Effect.gen(function*() {
      const run = () => Effect.void
      const layers = [
        [Work.layerWorker(undefined as unknown as typeof run), "handler"],
        [Work.layerWorker(run, { concurrency: 0 }), "concurrency"],
        [Work.layerWorker(run, { concurrency: 1e9 }), "concurrency"],
        [Work.layerWorker(run, { shutdownGrace: "soon" as any }), "shutdownGrace"],
        [Work.layerWorker(run, { maxAttempts: 3 } as any), "maxAttempts"],
        [Work.layerWorker(run, { retry: 5 } as any), "retry"],
        [Work.layerWorker(run, null as any), "options"],
        [Work.layerCron("c", null as any), "options"],
        [Work.layerCron("c", { cron: "* * * * *", data: 5 as any }), "data"],
        [Work.layerCron("", { cron: "* * * * *", data: data(1) }), "name"],
        [Work.layerCron("c", { cron: "every day", data: data(1) }), "cron"],
        [Work.layerCron("c", { cron: "0 0 30 2 *", data: data(1) }), "cron"],
        [Work.layerCron("c", { cron: "* * * * *", timeZone: "Mars/Base", data: data(1) }), "timeZone"],
        [Work.layerCron("c", { cron: "0 0 31 2 *", data: data(1) }), "cron"],
        [Work.layerCron("c", { cron: "__proto__", data: data(1) }), "cron"],
        [Work.layerCron("c", { cron: "@never", data: data(1) }), "cron"],
        [Work.layerCron("c".repeat(5_000), { cron: "* * * * *", data: data(1) }), "name"],
        [Work.layerCron("c", { cron: "* * * * *", missedLimit: 0, data: data(1) }), "missedLimit"],
        [Work.layerCron("c", { cron: "* * * * *", catchUpWindow: -1, data: data(1) }), "catchUpWindow"],
        [Work.layerCron("c", { cron: "* * * * *", onDstGap: "later" as any, data: data(1) }), "onDstGap"],
        [Work.layerCron("c", { cron: "* * * * *", onDstOverlap: "never" as any, data: data(1) }), "onDstOverlap"],
        [Work.layerCron("c", { cron: "* * * * *", missed: "some" as any, data: data(1) }), "missed"],
        [Work.layerCron("c", { cron: "* * * * *", priority: 1e3, data: data(1) }), "priority"]
      ] as const
      for (const [layer, option] of layers) {
        const built: Effect.Effect<unknown, Jobs.InvalidOption, Tenant.Tenant> = Effect.scoped(Layer.build(layer))
        const error = yield* Effect.flip(built)
        assert.deepStrictEqual([error._tag, error.option], ["InvalidOption", option])
      }
      assert.strictEqual((yield* allKeys).length, 0)
    })
  )

  live(
    "invalid options of accept and wait fail with InvalidOption",
    Effect.gen(function*() {
      const errors = [
        yield* Effect.flip(Work.accept(null as any)),
        yield* Effect.flip(Work.accept({ timeout: "soon" as any })),
        yield* Effect.flip(Work.accept({ maxScheduledTime: "soon" }))
      ]
      assert.deepStrictEqual(errors.map((error) => error._tag), ["InvalidOption", "InvalidOption", "InvalidOption"])
      yield* transact(Work.add("one", data(1)))
      const subscription = yield* Work.subscribe("one")
      const error = yield* Effect.flip(Jobs.wait(subscription, { timeout: "soon" as any }))
      assert.strictEqual(error._tag, "InvalidOption")
      const unknown = yield* Effect.flip(Jobs.wait(subscription, { state: "done" as any }))
      assert.deepStrictEqual([unknown._tag, (unknown as Jobs.InvalidOption).option], ["InvalidOption", "state"])
      assert.isTrue(Option.isNone(yield* Jobs.wait([])))
    })
  )

  live(
    "wait and unsubscribe reject a value that is not a subscription",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(1)))
      const subscription = yield* Work.subscribe("one")
      const waitError = (...args: ReadonlyArray<unknown>) => Effect.flip(untyped(Jobs).wait!(...args))
      for (const invalid of [null, undefined, 5, "one", {}, { "~effect-dgen/Jobs/Subscription": 5 }]) {
        for (const subscriptions of [invalid, [invalid], [subscription, invalid]]) {
          const error = yield* waitError(subscriptions)
          assert.deepStrictEqual([error._tag, error.option], ["InvalidOption", "subscriptions"])
          assert.include(error.message, "subscribe")
          assert.notInclude(error.message, "undefined")
        }
        const exit = yield* Effect.exit(Jobs.unsubscribe(invalid as any))
        const defect = Exit.isFailure(exit) ? Cause.squash(exit.cause) : undefined
        assert.instanceOf(defect, Jobs.InvalidOption)
      }
      for (const options of [null, 5]) {
        assert.strictEqual((yield* waitError(subscription, options)).option, "options")
      }
      yield* Jobs.unsubscribe(subscription)
    })
  )

  live(
    "a transaction can continue after catching a rejected job operation",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(1)))
      const added = yield* transact(
        Effect.catchTag(Work.add("one", data(2)), "JobExists", () => Work.add("two", data(2)))
      )
      assert.strictEqual(added, "added")
      assert.deepStrictEqual(yield* transact(Work.getData("one")), data(1))
      assert.deepStrictEqual(yield* transact(Work.getData("two")), data(2))
      assert.deepInclude(yield* transact(Work.counts), { pending: 2, running: 0, finished: 0, dead: 0 })
    })
  )

  live(
    "a lease operation dies on a value that is not a claimed job, and writes nothing",
    Effect.gen(function*() {
      const before = yield* allKeys
      for (const call of [raw.update!(undefined), raw.finish!({ type: "work", id: "a" })]) {
        const defect = yield* Effect.catchDefect(transact(call), Effect.succeed)
        assert.deepInclude(defect, { _tag: "InvalidOption", type: "work", option: "job" })
      }
      assert.lengthOf(yield* allKeys, before.length)
    })
  )

  live(
    "finish dies on a job of another type and leaves that job running",
    Effect.gen(function*() {
      yield* transact(Other.add("one", data(1)))
      const job = Option.getOrThrow(yield* Other.accept())
      const defect = yield* Effect.catchDefect(transact(Work.finish(job)), Effect.succeed)
      assert.deepInclude(defect, { _tag: "InvalidOption", option: "job" })
      assert.strictEqual(yield* transact(Other.getState("one")), "running")
    })
  )

  live(
    "updateProgress dies on a non-function, and the job stays leased",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(1)))
      const job = (yield* acceptNow(Work))!
      const defect = yield* Effect.catchDefect(transact(Work.updateProgress(job, 5 as any)), Effect.succeed)
      assert.deepInclude(defect, { _tag: "InvalidOption", option: "change" })
      yield* transact(Work.finish(job))
    })
  )

  live(
    "reading, removing, resubmitting, requeuing or subscribing to a missing job fails with JobNotFound",
    Effect.gen(function*() {
      const calls: ReadonlyArray<Effect.Effect<unknown, { readonly _tag: string }, Tenant.Tenant>> = [
        transact(Work.getData("none")),
        transact(Work.getState("none")),
        transact(Work.remove("none")),
        transact(Work.resubmit("none")),
        transact(Work.requeue("none")),
        Effect.scoped(Work.subscribe("none"))
      ]
      for (const call of calls) assert.strictEqual((yield* Effect.flip(call))._tag, "JobNotFound")
    })
  )

  live.slow(
    "large data stays intact through every change, and data over the limit fails with JobTooLarge",
    Effect.gen(function*() {
      const long = (letter: string, bytes: number) => letter.repeat(bytes)
      yield* transact(Texts.add("one", long("a", 3_900_000)))
      const job = Option.getOrThrow(yield* Texts.accept())
      assert.strictEqual(job.data, long("a", 3_900_000))
      yield* transact(Texts.update(job))
      yield* transact(Texts.resubmit("one", { data: long("b", 3_900_000) }))
      assert.strictEqual(yield* transact(Texts.getData("one")), long("a", 3_900_000))
      yield* transact(Texts.finish(job, "short"))
      assert.strictEqual(yield* transact(Texts.getData("one")), long("b", 3_900_000))
      yield* transact(Texts.resubmit("one", { data: "short again" }))
      assert.strictEqual(yield* transact(Texts.getData("one")), "short again")
      // No chunks of the large data remain.
      assert.isBelow((yield* allKeys).reduce((sum, { key, value }) => sum + key.length + value.length, 0), 1_000)
      const error = yield* Effect.flip(transact(Texts.add("two", long("c", DATA_LIMIT_BYTES))))
      assert.deepStrictEqual([error._tag, (error as Jobs.JobTooLarge).id], ["JobTooLarge", "two"])
      assert.strictEqual((yield* Effect.flip(transact(Texts.getState("two"))))._tag, "JobNotFound")
    })
  )

  live(
    "a job with undecodable data is dead after undecodableGrace, records the reason and blocks no other jobs",
    Effect.gen(function*() {
      const Older = Jobs.make("work", { data: Schema.String })
      const Work = Jobs.make("work", { data: Data, undecodableGrace: 0 })
      yield* transact(Older.add("old", "text", { scheduledAt: 1 }))
      yield* transact(Work.add("new", data(1)))
      const error = yield* Effect.flip(transact(Work.getData("old")))
      assert.strictEqual(error._tag, "UndecodableData")
      const job = Option.getOrThrow(yield* Work.accept())
      assert.strictEqual(job.id, "new")
      const { items } = yield* transact(Work.list({ state: "dead" }))
      assert.deepStrictEqual(items.map(({ id }) => id), ["old"])
      assert.isTrue(Result.isFailure(items[0]!.data))
      assert.include(items[0]!.error, "cannot be decoded")
      yield* transact(Work.resubmit("old", { data: data(2) }))
      assert.deepStrictEqual((yield* acceptNow(Work))!.data, data(2))
    })
  )

  timed(
    "a job with undecodable data waits ten minutes for a version that can decode it, and is then dead",
    Date.UTC(2030, 0, 1),
    Effect.gen(function*() {
      const Older = Jobs.make("work", { data: Schema.Struct({ url: Schema.String }), maxAttempts: 3 })
      yield* transact(Older.add("one", { url: "a.png" }))
      yield* transact(Older.add("two", { url: "b.png" }))
      assert.isUndefined(yield* acceptNow(Work))
      const waiting = yield* transact(Work.list())
      assert.deepStrictEqual(waiting.items.map(({ attempts, state }) => [state, attempts]), [
        ["pending", 0],
        ["pending", 0]
      ])
      assert.include(waiting.items[0]!.error, "done")
      yield* TestClock.adjust("9 minutes")
      assert.isUndefined(yield* acceptNow(Work))
      // A process that still runs the older version claims the job. This counts as the first attempt.
      yield* TestClock.adjust("30 seconds")
      const job = (yield* acceptNow(Older))!
      assert.deepStrictEqual([job.id, job.attempt], ["one", 1])
      yield* transact(Older.finish(job))
      yield* TestClock.adjust("30 seconds")
      assert.isUndefined(yield* acceptNow(Work))
      const { items: [dead] } = yield* transact(Work.list({ state: "dead" }))
      assert.strictEqual(dead!.id, "two")
      assert.include(dead!.error, "done")
    })
  )

  timed(
    "a version that cannot decode due jobs leaves them to one that can, although it always tries first",
    Date.UTC(2030, 0, 1),
    Effect.gen(function*() {
      const Other = Jobs.make("work", { data: Schema.String })
      const ids = Array.from({ length: 30 }, (_, id) => id)
      yield* transact(Effect.forEach(ids, (id) => Other.add(id, "text")))
      assert.isUndefined(yield* acceptNow(Work))
      yield* TestClock.adjust("1 second")
      yield* transact(Work.add("own", data(1)))
      assert.strictEqual((yield* acceptNow(Work))?.id, "own")
      for (const id of ids) {
        assert.isUndefined(yield* acceptNow(Work))
        assert.deepInclude(yield* acceptNow(Other), { id, attempt: 1 })
      }
    })
  )

  timed(
    "an undecodable job that is resubmitted with valid data can be claimed immediately",
    Date.UTC(2030, 0, 1),
    Effect.gen(function*() {
      const Older = Jobs.make("work", { data: Schema.String })
      yield* transact(Older.add("one", "text"))
      assert.isUndefined(yield* acceptNow(Work))
      yield* transact(Work.resubmit("one", { data: data(2) }))
      assert.deepStrictEqual((yield* acceptNow(Work))!.data, data(2))
    })
  )
})
