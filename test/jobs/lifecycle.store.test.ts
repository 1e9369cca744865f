/** Tests the lifecycle of a job, without workers. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Option, Result, Schedule, Schema } from "effect"
import { DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { TestClock } from "effect/testing"
import { failWithDefect } from "../support/defects.ts"
import { idle } from "../support/idle.ts"
import { inBatches } from "../support/inBatches.ts"
import { atOnce } from "../support/within.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, Data, data, inOtherProcess, pass, removeOldestDead, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data })
const ShortLease = Jobs.make("short lease", { data: Data, leaseTimeout: SHORT_LEASE })

const accepted = <A>(type: Jobs.JobType<A>) => Effect.map(type.accept(), Option.getOrThrow)
const stateAndData = <A>(type: Jobs.JobType<A>, id: string) =>
  transact(Effect.all([type.getState(id), type.getData(id)]))

/** Adds a job with `data(1)` and moves it to `state`. Returns the claimed job, or undefined if the state is pending. */
const addInState = Effect.fnUntraced(function*(id: string, state: Jobs.JobState) {
  const Once = Jobs.make("work", { data: Data, maxAttempts: 1 })
  yield* transact(Once.add(id, data(1)))
  if (state === "pending") return undefined
  const job = yield* accepted(Once)
  if (state === "finished") yield* transact(Once.finish(job))
  if (state === "dead") yield* transact(Once.fail(job, "no"))
  assert.strictEqual(yield* transact(Once.getState(id)), state)
  return job
})

jobsSuite("lifecycle", ({ live, timed }) => {
  live(
    "a job is added, claimed, updated and finished",
    Effect.gen(function*() {
      assert.strictEqual(yield* transact(Work.add("one", data(0))), "added")
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["pending", data(0)])
      const job = yield* accepted(Work)
      assert.deepStrictEqual([job.type, job.id, job.data, job.attempt], ["work", "one", data(0), 1])
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["running", data(0)])
      const updated = yield* transact(Work.update(job, data(1)))
      assert.deepStrictEqual(updated.data, data(1))
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["running", data(1)])
      yield* transact(Work.finish(updated, data(2)))
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["finished", data(2)])
      assert.deepInclude(yield* transact(Work.counts), { pending: 0, running: 0, finished: 1, dead: 0 })
    })
  )

  live(
    "properties that are not in the schema are dropped from a job's data",
    Effect.gen(function*() {
      const more = (done: number) => ({ ...data(done), more: true })
      yield* transact(Work.add("one", more(1)))
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["pending", data(1)])
      const job = yield* transact(Work.update(yield* accepted(Work), more(2)))
      assert.deepStrictEqual(job.data, data(2))
      assert.deepStrictEqual((yield* transact(Work.updateProgress(job, () => more(2)))).data, data(2))
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["running", data(2)])
      yield* transact(Work.finish(job, more(3)))
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["finished", data(3)])
    })
  )

  live(
    "an old version that updates and finishes a job keeps the fields that only the new version knows",
    Effect.gen(function*() {
      const Old = Jobs.make("versions", { data: Data })
      const New = Jobs.make("versions", { data: Schema.Struct({ ...Data.fields, to: Schema.optional(Schema.String) }) })
      yield* transact(New.add(0, { ...data(0), to: "ada" }))
      // A worker leaves a job with an undeclared field to another version, unless the job is older than its own start.
      yield* Effect.sleep("10 millis")
      const job = (yield* inOtherProcess(acceptNow(Old)))!
      yield* inOtherProcess(transact(Old.update(job, data(1))))
      assert.deepStrictEqual(yield* transact(New.getData(0)), { ...data(1), to: "ada" })
      yield* inOtherProcess(transact(Old.finish(job, data(2))))
      assert.deepStrictEqual(yield* transact(New.getData(0)), { ...data(2), to: "ada" })
    })
  )

  live(
    "update and finish without data keep the stored data, and updateProgress derives new data from it",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(5)))
      const job = yield* transact(Work.update(yield* accepted(Work)))
      const further = yield* transact(Work.updateProgress(job, (now) => ({ ...now, done: now.done + 1 })))
      assert.deepStrictEqual(further.data, data(6))
      yield* transact(Work.finish(job))
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["finished", data(6)])
    })
  )

  live(
    "several operations on a job can run in one transaction",
    Effect.gen(function*() {
      const read = yield* transact(Effect.andThen(Work.add("one", data(1)), Work.getData("one")))
      assert.deepStrictEqual(read, data(1))
      const job = yield* accepted(Work)
      yield* transact(Effect.flatMap(Work.update(job, data(2)), (updated) => Work.finish(updated)))
      assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["finished", data(2)])
      assert.deepStrictEqual(
        yield* transact(Effect.gen(function*() {
          yield* Work.resubmit("one", { data: data(3) })
          yield* Work.resubmit("one", { data: data(4) })
          return [yield* Work.getState("one"), yield* Work.getData("one"), yield* Work.counts]
        })),
        ["pending", data(4), { pending: 1, due: 1, delayed: 0, running: 0, finished: 0, dead: 0 }]
      )
    })
  )

  live(
    "a job that is added and removed in one transaction leaves no job keys",
    Effect.gen(function*() {
      yield* transact(Work.add("other", data(0)))
      const before = yield* allKeys
      yield* transact(Effect.andThen(Work.add("one", data(1)), Work.remove("one")))
      const names = (rows: typeof before) => rows.map(({ key }) => Buffer.from(key).toString("latin1"))
      const left = names(yield* allKeys).filter((key) => !names(before).includes(key))
      // Only a watch key and the type's counters, which cancel out, remain.
      assert.isTrue(left.every((key) => /count|watch|retention/i.test(key)), left.join())
      assert.deepInclude(yield* transact(Work.counts), { pending: 1, running: 0, finished: 0, dead: 0 })
    })
  )

  live(
    "a job is added atomically with the other writes of its transaction",
    Effect.gen(function*() {
      const both = Effect.andThen(Transaction.set(["row"], Uint8Array.of(1)), Work.add("one", data(1)))
      const error = yield* Effect.flip(transact(Effect.andThen(both, Effect.fail("no" as const))))
      assert.strictEqual(error, "no")
      assert.strictEqual((yield* Effect.flip(transact(Work.getState("one"))))._tag, "JobNotFound")
      yield* transact(both)
      assert.deepStrictEqual(yield* transact(Transaction.get(["row"])), Uint8Array.of(1))
      assert.strictEqual(yield* transact(Work.getState("one")), "pending")
    })
  )

  live(
    "a server's handler adds a job atomically with its state, and only once if the handler runs again",
    Effect.gen(function*() {
      class Orders extends DgenServer.Service<Orders>()("Orders", {
        state: Schema.Number,
        messages: { Order: DgenServer.call({ success: Schema.Number }) }
      }) {}
      let crashes = 1
      const orders = yield* Orders.start(
        Orders.behaviour({
          init: Effect.succeed(0),
          handlers: {
            Order: (_, state) =>
              Effect.gen(function*() {
                yield* Work.add(state, data(state))
                if (crashes-- > 0) return yield* Effect.die("injected crash")
                return DgenServer.reply(state, state + 1)
              })
          }
        }),
        { tuid: ["orders"], restart: Schedule.forever }
      )
      yield* orders.call("Order")
      yield* orders.call("Order")
      const { items } = yield* transact(Work.list())
      assert.deepStrictEqual(items.map(({ id, state }) => [id, state]), [[0, "pending"], [1, "pending"]])
    })
  )

  for (const state of ["pending", "running", "finished", "dead"] as const) {
    live(
      `adding the id of a ${state} job fails, is ignored or resubmits the job, depending on ifExists`,
      Effect.gen(function*() {
        const job = yield* addInState("one", state)
        const error = yield* Effect.flip(transact(Work.add("one", data(2))))
        assert.deepStrictEqual([error._tag, (error as Jobs.JobExists).id], ["JobExists", "one"])
        assert.include(error.message, "\"one\"")
        assert.strictEqual(yield* transact(Work.add("one", data(2), { ifExists: "ignore" })), "ignored")
        assert.deepStrictEqual(yield* stateAndData(Work, "one"), [state, data(1)])
        assert.strictEqual(yield* transact(Work.add("one", data(3), { ifExists: "resubmit" })), "resubmitted")
        if (job !== undefined && state === "running") {
          // The running attempt keeps its data until it ends.
          assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["running", data(1)])
          assert.isTrue(yield* transact(Work.isResubmitted(job)))
          yield* transact(Work.finish(job, data(9)))
        }
        assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["pending", data(3)])
        const again = yield* accepted(Work)
        assert.deepStrictEqual([again.data, again.attempt, again.isResubmitted], [data(3), 1, false])
        yield* transact(Work.finish(again))
        assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["finished", data(3)])
      })
    )
    live(
      `resubmitting a ${state} job without data keeps the data`,
      Effect.gen(function*() {
        const job = yield* addInState("one", state)
        const now = yield* transact(Work.resubmit("one"))
        assert.strictEqual(now, state === "running" ? "running" : "pending")
        if (job !== undefined && state === "running") yield* transact(Work.finish(job, data(9)))
        assert.deepStrictEqual(yield* stateAndData(Work, "one"), ["pending", state === "running" ? data(9) : data(1)])
      })
    )
  }

  for (const state of ["pending", "running"] as const) {
    live(
      `repeating an identical resubmit of a ${state} job changes nothing`,
      Effect.gen(function*() {
        yield* addInState("one", state)
        const request = { scheduledAt: Date.UTC(2200, 0), data: data(2) }
        yield* transact(Work.resubmit("one", request))
        const before = yield* allKeys
        yield* transact(Work.resubmit("one", request))
        yield* transact(Work.resubmit("one", { scheduledAt: request.scheduledAt }))
        yield* transact(Work.add("one", request.data, { scheduledAt: request.scheduledAt, ifExists: "resubmit" }))
        // The order of the properties does not matter.
        const Loose = Jobs.make("work", { data: Schema.Record(Schema.String, Schema.Unknown) })
        const { done, url } = request.data
        yield* transact(Loose.resubmit("one", { data: { done, url } }))
        yield* transact(Loose.resubmit("one", { data: { url, done } }))
        assert.deepStrictEqual(yield* allKeys, before)
        yield* transact(Work.resubmit("one", { data: data(3) }))
        assert.notDeepEqual(yield* allKeys, before)
      })
    )
  }

  live(
    "a job that is resubmitted while running waits for its new due time",
    Effect.gen(function*() {
      const job = (yield* addInState("one", "running"))!
      const far = Date.UTC(2200, 0)
      yield* transact(Work.resubmit("one", { scheduledAt: far }))
      const updated = yield* transact(Work.update(job))
      assert.isTrue(updated.isResubmitted)
      yield* transact(Work.finish(updated))
      assert.strictEqual(yield* transact(Work.getState("one")), "pending")
      assert.isUndefined(yield* acceptNow(Work))
      assert.strictEqual((yield* transact(Work.list())).items[0]!.scheduledAt.epochMilliseconds, far)
    })
  )

  live(
    "a lease owner can resubmit its own job",
    Effect.gen(function*() {
      const job = (yield* addInState("one", "running"))!
      assert.isFalse(yield* transact(Work.isResubmitted(job)))
      const resubmitted = yield* transact(Work.resubmitJob(job))
      assert.isTrue(resubmitted.isResubmitted)
      assert.strictEqual(yield* transact(Work.getState("one")), "running")
      yield* transact(Work.finish(resubmitted, data(7)))
      assert.deepStrictEqual((yield* accepted(Work)).data, data(7))
    })
  )

  live.slow(
    "a worker that lost its lease gets Halt, and its transactions write nothing",
    Effect.gen(function*() {
      yield* transact(ShortLease.add("one", data(1)))
      const late = yield* accepted(ShortLease)
      // The lease expires without a heartbeat, and another process claims the job.
      const owner = yield* inOtherProcess(accepted(ShortLease))
      assert.deepStrictEqual([owner.id, owner.attempt], ["one", 2])
      const writes: Array<Effect.Effect<unknown, unknown, Transaction.Transaction>> = [
        ShortLease.update(late, data(8)),
        ShortLease.finish(late, data(9)),
        ShortLease.resubmitJob(late)
      ]
      for (const write of writes) {
        const error = yield* Effect.flip(
          transact(Effect.andThen(Transaction.set(["mine"], Uint8Array.of(1)), Effect.asVoid(write)))
        )
        assert.deepInclude(error, { _tag: "Halt", id: "one" })
      }
      assert.isUndefined(yield* transact(Transaction.get(["mine"])))
      assert.isFalse(yield* transact(ShortLease.isResubmitted(late)))
      yield* transact(ShortLease.finish(owner, data(3)))
      assert.deepStrictEqual(yield* stateAndData(ShortLease, "one"), ["finished", data(3)])
      assert.strictEqual((yield* Effect.flip(transact(ShortLease.finish(owner))))._tag, "Halt")
    })
  )

  live(
    "the lease owner of a removed job gets Halt, even if the id was added again",
    Effect.gen(function*() {
      const job = (yield* addInState("one", "running"))!
      yield* transact(Work.remove("one"))
      assert.strictEqual((yield* Effect.flip(transact(Work.update(job))))._tag, "Halt")
      assert.strictEqual((yield* Effect.flip(transact(Work.getState("one"))))._tag, "JobNotFound")
      yield* transact(Work.add("one", data(5)))
      const other = yield* accepted(Work)
      assert.strictEqual((yield* Effect.flip(transact(Work.finish(job))))._tag, "Halt")
      assert.deepStrictEqual(other.data, data(5))
    })
  )

  live(
    "a removed pending job is never claimed or listed",
    Effect.gen(function*() {
      yield* addInState("one", "pending")
      yield* transact(Work.remove("one"))
      assert.isUndefined(yield* acceptNow(Work))
      assert.strictEqual((yield* Effect.flip(transact(Work.remove("one"))))._tag, "JobNotFound")
      assert.deepStrictEqual(yield* transact(Work.list()), { items: [], cursor: undefined })
    })
  )

  live(
    "failed attempts are counted and retried on the retry schedule, and the job is dead when the schedule ends",
    Effect.gen(function*() {
      const Twice = Jobs.make("twice", {
        data: Data,
        retry: Schedule.spaced("10 millis").pipe(Schedule.upTo({ times: 2 }))
      })
      yield* transact(Twice.add("one", data(1)))
      for (const attempt of [1, 2]) {
        const job = yield* accepted(Twice)
        assert.strictEqual(job.attempt, attempt)
        assert.strictEqual(yield* transact(Twice.fail(job, new Error("broken"))), "pending")
      }
      const last = yield* accepted(Twice)
      assert.strictEqual(yield* transact(Twice.fail(last, "last failure")), "dead")
      const { items } = yield* transact(Twice.list({ state: "dead" }))
      assert.deepStrictEqual([items.length, items[0]!.attempts, items[0]!.error], [1, 3, "last failure"])
      assert.isTrue(yield* transact(Twice.requeue("one")))
      assert.isFalse(yield* transact(Twice.requeue("one")))
      assert.strictEqual((yield* accepted(Twice)).attempt, 1)
    })
  )

  live(
    "the retry backoff grows with each attempt",
    Effect.gen(function*() {
      const Slow = Jobs.make("slow", { data: Data, retry: Schedule.exponential("1 hour") })
      yield* transact(Slow.add("one", data(1)))
      for (const hours of [1, 2, 4]) {
        const job = Option.getOrThrow(yield* Slow.accept({ maxScheduledTime: Date.UTC(2200, 0) }))
        const failed = yield* Clock.currentTimeMillis
        yield* transact(Slow.fail(job, "no"))
        const { scheduledAt } = (yield* transact(Slow.list())).items[0]!
        assert.approximately(scheduledAt.epochMilliseconds - failed, hours * 3_600_000, 5_000)
      }
    })
  )

  live(
    "a job is dead when the lease of its last attempt expires",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data: Data, leaseTimeout: SHORT_LEASE, maxAttempts: 1 })
      yield* transact(Once.add("one", data(1)))
      const job = yield* accepted(Once)
      const subscription = yield* Once.subscribe("one")
      const change = Option.getOrThrow(yield* Jobs.wait(subscription, { state: "dead" }))
      assert.deepStrictEqual(change.data, data(1))
      assert.strictEqual((yield* Effect.flip(transact(Once.finish(job))))._tag, "Halt")
    })
  )

  live.nightly(
    "requeueAll and removeAll filter many jobs by state and predicate, in bounded batches",
    Effect.gen(function*() {
      // The first lease must outlast the other 419 claims, which a slow store delays.
      const Once = Jobs.make("once", { data: Data, maxAttempts: 1, leaseTimeout: "1 hour" })
      const all = Array.from({ length: 450 }, (_, i) => i)
      yield* inBatches(all, (i) => Once.add(i, data(i)))
      yield* inBatches(yield* Effect.replicateEffect(accepted(Once), 420), (job) => Once.fail(job, "no"))
      const isSelected = (job: Jobs.ListedJob<typeof Data.Type>) =>
        Result.isSuccess(job.data) && job.data.success.done >= 10
      assert.strictEqual(yield* Once.requeueAll({ where: isSelected }), 410)
      assert.deepInclude(yield* transact(Once.counts), { pending: 440, running: 0, finished: 0, dead: 10 })
      assert.strictEqual(yield* Once.removeAll({ state: "pending", where: ({ id }) => id !== 440 }), 439)
      assert.strictEqual(yield* Once.removeAll({ state: "dead" }), 10)
      assert.deepStrictEqual((yield* transact(Once.list())).items.map(({ id }) => id), [440])
      const job = yield* accepted(Once)
      yield* transact(Once.finish(job))
      assert.strictEqual(yield* Once.requeueAll(), 0)
      assert.strictEqual(yield* Once.requeueAll({ state: "finished" }), 1)
      assert.strictEqual(yield* Once.removeAll(), 1)
      assert.deepInclude(yield* transact(Once.counts), { pending: 0, running: 0, finished: 0, dead: 0 })
      assert.strictEqual((yield* Effect.flip(Once.requeueAll({ state: "running" }))).message.includes("state"), true)
    })
  )

  live(
    "move changes the priority or concurrency key of a pending job, but not of a running job",
    Effect.gen(function*() {
      const Keyed = Jobs.make("keyed", { data: Data, maxRunningPerConcurrencyKey: 1 })
      yield* transact(Effect.forEach(["a", "b", "c"], (id) => Keyed.add(id, data(1), { concurrencyKey: "k" })))
      assert.isTrue(yield* transact(Keyed.move("c", { priority: 5 })))
      const first = yield* accepted(Keyed)
      assert.strictEqual(first.id, "c")
      assert.isFalse(yield* transact(Keyed.move("c", { priority: 7 })))
      // The other jobs wait until they get another concurrency key.
      assert.isUndefined(yield* acceptNow(Keyed))
      assert.isTrue(yield* transact(Keyed.move("b", { concurrencyKey: "l" })))
      assert.deepStrictEqual([(yield* acceptNow(Keyed))?.id, yield* acceptNow(Keyed)], ["b", undefined])
      assert.isTrue(yield* transact(Keyed.move("a", { concurrencyKey: undefined })))
      assert.strictEqual((yield* acceptNow(Keyed))?.id, "a")
      yield* transact(Keyed.finish(first))
      const error = yield* Effect.flip(failWithDefect(transact(Keyed.move("c", { priority: 1_000 }))))
      assert.strictEqual(error._tag, "InvalidOption")
      assert.strictEqual((yield* Effect.flip(transact(Keyed.move("none", {}))))._tag, "JobNotFound")
    })
  )

  live(
    "removeOldestDead removes dead jobs in bounded batches",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data: Data, maxAttempts: 1 })
      for (const id of ["a", "b", "c"]) {
        yield* transact(Once.add(id, data(1)))
        yield* transact(Once.fail(yield* accepted(Once), "no"))
      }
      assert.strictEqual(yield* transact(removeOldestDead(Once, { limit: 2 })), 2)
      assert.deepStrictEqual((yield* transact(Once.list())).items.map((job) => job.id), ["c"])
      assert.strictEqual(yield* transact(removeOldestDead(Once)), 1)
      assert.strictEqual(yield* transact(removeOldestDead(Once)), 0)
    })
  )

  live(
    "a released job is pending immediately, and the attempt is not counted",
    Effect.gen(function*() {
      const job = (yield* addInState("one", "running"))!
      yield* transact(Work.release(job))
      assert.strictEqual((yield* atOnce(accepted(Work))).attempt, 1)
    })
  )

  live(
    "job types and ids can be any tuple element, and distinct elements never collide",
    Effect.gen(function*() {
      const names = ["a", ["a"], 1, ["a", 1], [], null, Uint8Array.of(1, 2)] as const
      const types = names.map((name) => Jobs.make(name as any, { data: Schema.String }))
      for (const [i, type] of types.entries()) {
        for (const [j, id] of names.entries()) yield* transact(type.add(id as any, `${i} ${j}`))
      }
      for (const [i, type] of types.entries()) {
        for (const [j, id] of names.entries()) assert.strictEqual(yield* transact(type.getData(id as any)), `${i} ${j}`)
        assert.strictEqual((yield* transact(type.counts)).pending, names.length)
      }
      const job = yield* accepted(types[3]!)
      yield* transact(types[3]!.finish(job))
      assert.deepInclude(yield* transact(types[1]!.counts), { pending: 7, running: 0, finished: 0, dead: 0 })
    })
  )

  live(
    "finished jobs are removed after their retention, or immediately if the retention is 0",
    Effect.gen(function*() {
      const Brief = Jobs.make("brief", { data: Data, leaseTimeout: SHORT_LEASE, retention: "1 milli" })
      yield* transact(Brief.add("one", data(1)))
      const subscription = yield* Brief.subscribe("one")
      yield* transact(Brief.finish(yield* accepted(Brief)))
      assert.isTrue(Option.isSome(yield* Jobs.wait(subscription, { state: "removed" })))
      assert.deepInclude(yield* transact(Brief.counts), { pending: 0, running: 0, finished: 0, dead: 0 })
      const Unretained = Jobs.make("gone", { data: Data, retention: 0 })
      yield* transact(Unretained.add("one", data(1)))
      yield* transact(Unretained.finish(yield* accepted(Unretained)))
      assert.strictEqual((yield* Effect.flip(transact(Unretained.getState("one"))))._tag, "JobNotFound")
    })
  )

  const DAY = 24 * 3_600_000
  const retentions = [
    [undefined, 7 * DAY, Infinity],
    [{ dead: "1 hour" }, 7 * DAY, DAY / 24],
    ["1 day", DAY, Infinity],
    [{ finished: "2 hours", dead: "1 day" }, DAY / 12, DAY]
  ] as const
  for (const [retention, finishedMillis, deadMillis] of retentions) {
    timed(
      `finished and dead jobs are removed when their retention (${JSON.stringify(retention) ?? "default"}) ends`,
      Date.UTC(2030, 0, 1),
      Effect.gen(function*() {
        const Once = Jobs.make("once", { data: Data, maxAttempts: 1, retention })
        const start = Date.UTC(2030, 0, 1)
        yield* inOtherProcess(Effect.gen(function*() {
          yield* transact(Effect.andThen(Once.add("a", data(1)), Once.add("b", data(1))))
          yield* transact(Once.finish(yield* accepted(Once)))
          yield* transact(Once.fail(yield* accepted(Once), "no"))
        }))
        const ends = [["a", finishedMillis], ["b", deadMillis]] as const
        for (const [id, millis] of ends.filter(([, millis]) => millis < Infinity).toSorted(([, x], [, y]) => x - y)) {
          // A process that starts a minute early removes nothing. The next process removes the job.
          yield* TestClock.setTime(start + millis - 60_000)
          yield* inOtherProcess(Effect.andThen(acceptNow(Once), idle))
          assert.include(["finished", "dead"], yield* transact(Once.getState(id)))
          yield* TestClock.setTime(start + millis + 1)
          yield* inOtherProcess(Effect.gen(function*() {
            const isThere = Effect.map(transact(Once.list()), ({ items }) => items.some((job) => job.id === id))
            yield* Effect.forkChild(Once.accept())
            // The clock must keep advancing, because a store's own delays also use it.
            yield* Effect.repeat(Effect.andThen(pass("1 second"), isThere), { until: (there) => !there })
          }))
        }
        const dead = deadMillis === Infinity ? 1 : 0
        assert.deepInclude(yield* transact(Once.counts), { pending: 0, running: 0, finished: 0, dead })
      })
    )
  }

  live(
    "paging through list returns every job once, with any state filter",
    Effect.gen(function*() {
      yield* transact(Effect.forEach(Array.from({ length: 25 }, (_, i) => i), (i) => Work.add(i, data(i))))
      const running = yield* Effect.replicateEffect(accepted(Work), 12)
      yield* transact(Effect.forEach(running.slice(0, 5), (job) => Work.finish(job)))
      const pages = Effect.fnUntraced(function*(state: Jobs.JobState | undefined) {
        const ids: Array<unknown> = []
        let cursor: string | undefined
        do {
          const page: Jobs.Page<Jobs.ListedJob<unknown>> = yield* transact(Work.list({ state, limit: 4, cursor }))
          assert.isAtMost(page.items.length, 4)
          for (const job of page.items) {
            ids.push(job.id)
            if (state !== undefined) assert.strictEqual(job.state, state)
          }
          cursor = page.cursor
        } while (cursor !== undefined)
        return ids
      })
      const range = (from: number, to: number) => Array.from({ length: to - from }, (_, i) => from + i)
      assert.deepStrictEqual(yield* pages(undefined), range(0, 25))
      assert.deepStrictEqual(yield* pages("pending"), range(12, 25))
      assert.deepStrictEqual(yield* pages("running"), range(5, 12))
      assert.deepStrictEqual(yield* pages("finished"), range(0, 5))
      assert.deepStrictEqual(yield* pages("dead"), [])
    })
  )
})
