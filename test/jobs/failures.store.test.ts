/** Tests failed attempts with unusual errors and unusual retry schedules. */
import { assert } from "@effect/vitest"
import { Deferred, Effect, Option, Schedule } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { hostileValues, isPresentable } from "../support/hostileValues.ts"
import { containing } from "../support/matchers.ts"
import { until } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, Data, data, openLayer, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data, maxAttempts: 1 })

/** Errors that are hard to format or store. */
const errors: { readonly [name: string]: unknown } = {
  ...Object.fromEntries(Object.entries(hostileValues).map(([name, make]) => [name, make()])),
  "a surrogate pair at the truncation point": "a".repeat(3_999) + "\u{1f600}",
  "a lone surrogate": "\ud800",
  "an object that throws when it is read": {
    toString() {
      throw new Error("unreadable")
    },
    get message() {
      throw new Error("unreadable")
    }
  },
  "an object without a prototype": Object.create(null),
  "a symbol": Symbol("x"),
  "nothing": undefined
}

const schedules: { readonly [name: string]: Schedule.Schedule<unknown, unknown> } = {
  "has an infinite delay": Schedule.spaced("Infinity"),
  "throws": Schedule.addDelay(Schedule.forever, () => Effect.die("schedule defect"))
}

jobsSuite("failures", ({ live }) => {
  for (const [name, error] of Object.entries(errors)) {
    live.slow(
      `a job that fails with ${name} becomes dead with a printable error, through fail and in a worker`,
      Effect.gen(function*() {
        yield* transact(Work.add("manual", data(1)))
        const job = (yield* acceptNow(Work))!
        assert.strictEqual(yield* transact(Work.fail(job, error)), "dead")
        yield* openLayer(Work.layerWorker(() => Effect.fail(error)))
        yield* transact(Work.add("worked", data(1)))
        const subscription = yield* Work.subscribe("worked")
        yield* Jobs.wait(subscription, { state: "dead" })
        const { items } = yield* transact(Work.list({ state: "dead" }))
        for (const { error } of items) assert.isTrue(isPresentable(error))
        assert.deepStrictEqual(new Set(items.map(({ id }) => id)), new Set(["manual", "worked"]))
      })
    )
  }

  live.slow(
    "a handler that returns a non-Effect fails its job and blocks no other jobs",
    Effect.gen(function*() {
      const results: ReadonlyArray<() => unknown> = [
        ...Object.values(hostileValues),
        () => 5,
        () => undefined,
        () => Promise.resolve()
      ]
      let next = 0
      const handler = (): Effect.Effect<any> => results[next++ % results.length]!() as any
      for (const worker of [Work.layerWorker(handler), Work.layerBatchWorker(handler, { maxJobs: 1 })]) {
        const close = yield* openLayer(worker)
        yield* transact(Effect.forEach(results, (_, i) => Work.add(i, data(i))))
        yield* until(transact(Work.counts), ({ dead }) => dead === results.length)
        yield* close
        assert.strictEqual(yield* Work.removeAll(), results.length)
      }
    })
  )

  for (const [name, retry] of Object.entries(schedules)) {
    live(
      `a job whose retry schedule ${name} is dead after one failure and blocks no other jobs`,
      Effect.gen(function*() {
        const Retried = Jobs.make("work", { data: Data, retry })
        yield* transact(Retried.add("one", data(1)))
        yield* transact(Retried.add("two", data(2)))
        const done = yield* Deferred.make<void>()
        yield* openLayer(
          Retried.layerWorker((job) =>
            job.id === "one" ? Effect.fail("no") : Deferred.succeed(done, undefined).pipe(Effect.asVoid)
          )
        )
        yield* Deferred.await(done)
        const subscription = yield* Retried.subscribe("one")
        yield* Jobs.wait(subscription, { state: "dead" })
        const { items } = yield* transact(Retried.list({ state: "dead" }))
        assert.include(items[0]!.error, "no")
      })
    )
  }

  live(
    "reading a running job does not renew its lease",
    Effect.gen(function*() {
      const ShortLease = Jobs.make("short lease", { data: Data, leaseTimeout: SHORT_LEASE })
      yield* transact(ShortLease.add("one", data(1)))
      const job = Option.getOrThrow(yield* ShortLease.accept())
      const reads = Effect.all([ShortLease.getState("one"), ShortLease.getData("one"), ShortLease.isResubmitted(job)])
      yield* until(transact(reads), ([state]) => state === "pending")
    })
  )

  live(
    "a concurrency key leaves no stored keys after its last job is removed",
    Effect.gen(function*() {
      const Keyed = Jobs.make("work", { data: Data, maxRunningPerConcurrencyKey: 2 })
      const namesKey = containing("key ")
      const hasRows = Effect.map(allKeys, (rows) => rows.some(({ key }) => namesKey(key)))
      const round = Effect.fnUntraced(function*(concurrencyKey: string) {
        for (const id of [1, 2, 3]) yield* transact(Keyed.add(id, data(1), { concurrencyKey }))
        assert.isTrue(yield* hasRows)
        const first = Option.getOrThrow(yield* Keyed.accept())
        const second = Option.getOrThrow(yield* Keyed.accept())
        assert.isUndefined(yield* acceptNow(Keyed))
        yield* transact(Effect.andThen(Keyed.finish(first), Keyed.finish(second)))
        const third = Option.getOrThrow(yield* Keyed.accept())
        yield* transact(Keyed.finish(third))
        for (const id of [1, 2, 3]) yield* transact(Keyed.remove(id))
      })
      for (const key of ["key a", "key b", "key c"]) yield* round(key)
      yield* until(hasRows, (remains) => !remains)
    })
  )
})
