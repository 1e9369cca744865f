/** Tests corrupt job rows and index entries. Each must affect only its own job. */
import { assert } from "@effect/vitest"
import { Clock, Deferred, Duration, Effect, Exit, Fiber, Option } from "effect"
import { Jobs, Tenant, Tuple } from "effect-dgen"
import { packValue } from "../../src/internal/base/encoding/codec.ts"
import { Ended, type JobKeys, Scheduled } from "../../src/internal/jobs/definition/layout.ts"
import { getJobKeys } from "../../src/internal/jobs/definition/model.ts"
import { Heartbeats, Leases } from "../../src/internal/jobs/storage/leaseRecords.ts"
import { Dependents, DependentsIds, Outcomes, Parents as ParentRows } from "../../src/internal/jobs/storage/parents.ts"
import { JobChunks, JobRows } from "../../src/internal/jobs/storage/row.ts"
import { StoredSettings } from "../../src/internal/jobs/storage/settings.ts"
import type { AnyTable } from "../../src/internal/store/table/table.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { overwrite } from "../server/support.ts"
import { inTable } from "../support/matchers.ts"
import { until } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, Data, data, openLayer, removeOldestDead, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", {
  data: Data,
  leaseTimeout: SHORT_LEASE,
  maxRunningPerConcurrencyKey: 1,
  retention: "1 milli"
})

const keys = Effect.map(CurrentTenant, ({ prefix }) => getJobKeys(prefix, "work"))
const EMPTY = new Uint8Array(0)

/** Writes raw bytes to a key. */
const put = (key: (keys: JobKeys) => Uint8Array, value: Uint8Array) =>
  Effect.flatMap(keys, (at) => overwrite([{ op: "set", key: key(at), value }]))

/** Returns a valid job row with some fields replaced, by index. */
const row = (fields: { readonly [index: number]: unknown } = {}): Uint8Array =>
  packValue(
    [1, 0, null, 0, 1, 0, null, 0, null, 1, 0, 0, "", 1, -1, Uint8Array.of(1), []].map((field, i) =>
      i in fields ? fields[i] : field
    )
  )

/** Returns a job row with the given optional fields. */
const rowWithExtras = (extras: unknown): Uint8Array => row({ 16: extras })

const rows: { readonly [name: string]: Uint8Array } = {
  "nothing": EMPTY,
  "garbage": Uint8Array.of(0xff, 0xc1, 1, 2, 3),
  "an unknown format": row({ 0: 2 }),
  "an unknown state": row({ 1: 9 }),
  "a state that names a built-in property": row({ 1: "length" }),
  "a running state without a fencing token": row({ 1: 1 }),
  "an invalid priority": row({ 3: "high" }),
  "an invalid time": row({ 4: "soon" }),
  "an invalid sequence": row({ 5: true }),
  "an invalid resubmission": row({ 6: 5 }),
  "an invalid attempt count": row({ 7: "1" }),
  "an invalid concurrency key": row({ 8: Uint8Array.of(0xff) }),
  "an oversized concurrency key": row({ 8: Tuple.pack(["x".repeat(20_000)]) }),
  "an invalid error": row({ 12: 5 }),
  "data shorter than its declared length": row({ 13: 100 }),
  "an invalid count of expired leases": rowWithExtras(["expiredLeases", "x"]),
  "an optional field without a name": rowWithExtras([1, 1]),
  "an optional field without a value": rowWithExtras(["expiredLeases"])
}

const pendingEntries: ReadonlyArray<(keys: JobKeys) => Uint8Array> = [
  (keys) => Tuple.pack([0, null, 3, -100, 1], Scheduled.prefixOf(keys)),
  (keys) => Tuple.pack([0, null, 3, "first", 1, 0, "a"], Scheduled.prefixOf(keys)),
  (keys) => new Uint8Array(Buffer.concat([Scheduled.of(keys).pack([0, null]), Uint8Array.of(0x14, 0xff, 0xff)]))
]

const writeCorruptJobs = Effect.fnUntraced(function*(at: (keys: JobKeys, id: string) => Uint8Array) {
  for (const [name, value] of Object.entries(rows)) {
    yield* put((keys) => keys.job(name), value)
    yield* put((keys) => at(keys, name), EMPTY)
  }
})

/** The kinds of key that store dependencies. */
const DEPENDENCY_TABLES = [ParentRows, DependentsIds, Dependents, Outcomes]

const dependencyRows = (table: AnyTable) => Effect.map(allKeys, (all) => all.filter(({ key }) => inTable(table)(key)))

const garbage = [EMPTY, Uint8Array.of(0xc1), packValue("x"), packValue([1, 2]), packValue([EMPTY, 5, "waiting", 1])]

jobsSuite("corrupt data", ({ live }) => {
  for (const table of DEPENDENCY_TABLES) {
    live(
      `a corrupt ${table.name[0]} key does not prevent jobs with dependencies from ending or being removed`,
      Effect.forEach(garbage, (value, round) =>
        Effect.gen(function*() {
          const Parents = Jobs.make(["parents", round], { data: Data, maxAttempts: 1 })
          const Children = Jobs.make(["children", round], { data: Data, maxAttempts: 1 })
          const dependsOn = [{ job: Parents, id: 1 }, { job: Parents, id: 2 }]
          yield* transact(Effect.gen(function*() {
            for (const id of [1, 2]) yield* Parents.add(id, data(id))
            yield* Children.add("dies", data(1), { dependsOn })
            yield* Children.add("runs", data(1), { dependsOn, onParentFailure: "run" })
            yield* Children.add("last", data(1), { dependsOn: { job: Children, id: "dies" } })
          }))
          // Simulates an outcome that has not reached all dependents yet.
          const { prefix } = yield* CurrentTenant
          if (table === Outcomes) yield* put(() => Outcomes.in(prefix, [["parents", round]]).pack([1, 1]), value)
          for (const { key } of yield* dependencyRows(table)) yield* overwrite([{ op: "set", key, value }])
          const parent = (yield* acceptNow(Parents))!
          assert.isTrue(Exit.isSuccess(yield* Effect.exit(transact(Parents.finish(parent)))))
          assert.isTrue(Exit.isSuccess(yield* Effect.exit(transact(Children.parents("runs")))))
          assert.isTrue(Exit.isSuccess(yield* Effect.exit(transact(Children.results("runs", Parents)))))
          yield* transact(Parents.remove(2))
          // Despite the corruption, the outcomes of both parents reached the dependents.
          const counts = yield* transact(Children.counts)
          assert.deepInclude(counts, { pending: 1, running: 0, finished: 0, dead: 2 })
          assert.strictEqual((yield* acceptNow(Children))!.id, "runs")
          yield* Children.requeueAll()
          assert.strictEqual(yield* Children.removeAll(), 3)
          assert.strictEqual(yield* Parents.removeAll(), 1)
        }), { discard: true })
    )
  }

  live(
    "a dependents entry that identifies no job is cleared",
    Effect.gen(function*() {
      const Parents = Jobs.make("parents", { data: Data })
      const Children = Jobs.make("children", { data: Data })
      yield* transact(Effect.gen(function*() {
        yield* Parents.add(1, data(1))
        yield* Children.add("s", data(1), { dependsOn: { job: Parents, id: 1 } })
      }))
      const [entry] = yield* dependencyRows(Dependents)
      for (const end of [[0xff], [0x02, 0xff, 0x00], [0x15]]) {
        const key = new Uint8Array(Buffer.concat([entry!.key.subarray(0, -3), Uint8Array.from(end)]))
        yield* overwrite([{ op: "set", key, value: entry!.value }])
      }
      yield* transact(Parents.finish((yield* acceptNow(Parents))!))
      assert.strictEqual((yield* dependencyRows(Dependents)).length, 0)
      assert.strictEqual((yield* acceptNow(Children))!.id, "s")
    })
  )

  live(
    "corrupt settings fall back to the definition's lease timeout",
    Effect.gen(function*() {
      for (const value of [packValue(["soon", false]), packValue([-1, false]), packValue([[], 1]), packValue(7)]) {
        yield* put((keys) => StoredSettings.prefixOf(keys), value)
        assert.strictEqual(Duration.toMillis(yield* transact(Work.getLeaseTimeout)), SHORT_LEASE)
        assert.isFalse(yield* transact(Work.isPaused))
      }
    })
  )

  live(
    "corrupt pending jobs block neither workers nor accept, and their rows are retained",
    Effect.gen(function*() {
      yield* writeCorruptJobs((keys, id) => Scheduled.of(keys).pack([0, null, 3, -5, 1, 0, id]))
      for (const entry of pendingEntries) yield* put(entry, EMPTY)
      yield* transact(Work.add("good", data(1)))
      const job = (yield* acceptNow(Work))!
      assert.strictEqual(job.id, "good")
      yield* transact(Work.finish(job))
      const done = yield* Deferred.make<void>()
      yield* openLayer(Work.layerWorker(() => Deferred.succeed(done, undefined).pipe(Effect.asVoid)))
      yield* transact(Work.add("next", data(1)))
      yield* Deferred.await(done)
      const failure = yield* Effect.exit(transact(Work.getState("an unknown format")))
      assert.strictEqual(failure._tag, "Failure")
    })
  )

  live(
    "corrupt running jobs do not stop the rescuer from rescuing other jobs",
    Effect.gen(function*() {
      const stamp = (n: number) => Uint8Array.of(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, n)
      let n = 0
      for (const [name, value] of Object.entries(rows)) {
        const at = n++
        yield* put((keys) => keys.job(name), value)
        yield* put((keys) => Leases.of(keys).pack(["job", name]), Tuple.pack([name], stamp(at)))
        yield* put((keys) => Heartbeats.of(keys).pack([stamp(at)]), Tuple.pack(["job", name]))
      }
      yield* put((keys) => Heartbeats.of(keys).pack([stamp(n)]), Uint8Array.of(0xff))
      yield* put((keys) => Heartbeats.of(keys).pack([stamp(n + 1)]), EMPTY)
      for (const id of ["a", "b", "c"]) yield* transact(Work.add(id, data(1)))
      yield* Effect.replicateEffect(Work.accept(), 3)
      const again = yield* Effect.replicateEffect(Work.accept(), 3)
      assert.deepStrictEqual(again.map((job) => Option.getOrThrow(job).attempt), [2, 2, 2])
    })
  )

  live(
    "corrupt finished and dead jobs block neither retention, removal nor listing",
    Effect.gen(function*() {
      yield* writeCorruptJobs((keys, id) => Ended.of(keys).pack(["finished", 1, id]))
      yield* put((keys) => Tuple.pack(["finished"], Ended.prefixOf(keys)), EMPTY)
      yield* put((keys) => Tuple.pack(["finished", "x"], Ended.prefixOf(keys)), EMPTY)
      yield* put((keys) => Tuple.pack(["finished", 1, "none"], Ended.prefixOf(keys)), EMPTY)
      yield* put((keys) => Tuple.pack(["dead", 1, "none"], Ended.prefixOf(keys)), EMPTY)
      yield* put((keys) => Ended.of(keys).pack(["dead", 1, "garbage"]), EMPTY)
      yield* transact(Work.add("one", data(1)))
      const page = yield* transact(Work.list())
      assert.deepStrictEqual(page.items.map(({ id }) => id), ["one"])
      yield* Effect.scoped(Effect.gen(function*() {
        const subscription = yield* Work.subscribe("one")
        yield* transact(Work.finish((yield* acceptNow(Work))!))
        assert.strictEqual(Option.getOrThrow(yield* Jobs.wait(subscription, { state: "removed" })).state, "removed")
      }))
      yield* transact(Work.add("two", data(1)))
      const job = (yield* acceptNow(Work))!
      const Once = Jobs.make("work", { data: Data, maxAttempts: 1 })
      assert.strictEqual(yield* transact(Once.fail(job, "no")), "dead")
      let removed = 0
      for (let count = -1; count !== 0; removed += count) count = yield* transact(removeOldestDead(Work))
      assert.strictEqual((yield* Effect.flip(transact(Work.getState("two"))))._tag, "JobNotFound")
      assert.isAtMost(removed, 2)
    })
  )

  live(
    "a corrupt waiting job does not block the other jobs of its concurrency key",
    Effect.gen(function*() {
      for (const id of ["a", "b", "c"]) yield* transact(Work.add(id, data(1), { concurrencyKey: "k" }))
      const first = (yield* acceptNow(Work))!
      assert.isUndefined(yield* acceptNow(Work))
      yield* put((keys) => keys.job("b"), Uint8Array.of(0xff))
      yield* transact(Work.finish(first))
      const next = (yield* acceptNow(Work))!
      assert.strictEqual(next.id, "c")
      yield* transact(Work.finish(next))
    })
  )

  for (const [name, corruptRow] of Object.entries(rows)) {
    live(
      `a job whose row contains ${name} can be removed and leaves no keys`,
      Effect.gen(function*() {
        // Adds one job in each state, with chunked data.
        const long = { url: "x".repeat(200_000), done: 1 }
        const Once = Jobs.make("work", { data: Data, leaseTimeout: "1 second", maxAttempts: 1 })
        const zeroCounts = { pending: 0, due: 0, delayed: 0, running: 0, finished: 0, dead: 0 }
        for (const id of ["running", "dead", "finished", "pending"]) {
          yield* transact(Once.add(id, long))
          if (id === "pending") continue
          const job = (yield* acceptNow(Once))!
          if (id === "dead") yield* transact(Once.fail(job, "no"))
          if (id === "finished") yield* transact(Once.finish(job))
        }
        for (const id of Object.keys(zeroCounts)) {
          yield* put((keys) => keys.job(id), corruptRow)
          yield* transact(Once.remove(id))
          assert.strictEqual((yield* Effect.flip(transact(Once.getState(id))))._tag, "JobNotFound")
        }
        assert.strictEqual((yield* transact(Once.counts)).running, 0)
        // The other jobs are counted until a claim, a removal of dead jobs or the cleaner finds their stale index
        // entries.
        assert.isUndefined(yield* acceptNow(Work))
        yield* transact(removeOldestDead(Work))
        yield* until(transact(Work.counts), (counts) => counts.finished === 0)
        assert.deepStrictEqual(yield* transact(Work.counts), zeroCounts)
        const at = yield* keys
        const entries = [JobRows, JobChunks, Scheduled, Leases, Heartbeats, Ended].map((table) => table.prefixOf(at))
        const left = (yield* allKeys).filter(({ key }) =>
          entries.some((prefix) => Tuple.equalsBytes(key.subarray(0, prefix.length), prefix))
        )
        assert.deepStrictEqual(left, [])
      })
    )
  }

  live(
    "a corrupt job that was removed can be added again, and is listed once in its new state",
    Effect.gen(function*() {
      yield* transact(Work.add("one", data(1), { delay: "1 day" }))
      yield* put((keys) => keys.job("one"), EMPTY)
      const subscription = yield* transact(Work.add("other", data(1), { delay: "1 day" })).pipe(
        Effect.andThen(Work.subscribe("other"))
      )
      yield* transact(Effect.andThen(Work.remove("one"), Work.add("one", data(2), { delay: "2 days" })))
      for (const state of [undefined, "pending"] as const) {
        const { items } = yield* transact(Work.list({ state }))
        assert.deepStrictEqual(items.map(({ data, id }) => [id, data._tag]).toSorted(), [
          ["one", "Success"],
          ["other", "Success"]
        ])
      }
      // The stale index entry of the corrupt job is due first, and belongs to no job.
      const next = Option.getOrThrow(
        yield* Work.accept({ maxScheduledTime: (yield* Clock.currentTimeMillis) + 3 * 86_400_000 })
      )
      assert.strictEqual(next.id, "other")
      assert.deepInclude(yield* transact(Work.counts), { pending: 1, running: 1, finished: 0, dead: 0 })
      assert.strictEqual(Option.getOrThrow(yield* Jobs.wait(subscription)).state, "running")
    })
  )

  live(
    "the stale entry of a removed job blocks no job of its concurrency key, and stops being counted",
    Effect.gen(function*() {
      const One = Jobs.make("work", { data: Data, maxRunningPerConcurrencyKey: 1 })
      yield* transact(
        Effect.forEach(["a", "b", "c"], (id) => One.add(id, data(1), { concurrencyKey: "k", scheduledAt: 1 }))
      )
      const first = (yield* acceptNow(One))!
      assert.isUndefined(yield* acceptNow(One))
      yield* put((keys) => keys.job("b"), EMPTY)
      yield* transact(One.remove("b"))
      assert.strictEqual((yield* transact(One.counts)).pending, 2)
      yield* transact(One.finish(first))
      assert.strictEqual((yield* acceptNow(One))!.id, "c")
      assert.deepInclude(yield* transact(One.counts), { pending: 0, running: 1, finished: 1, dead: 0 })
    })
  )

  live(
    "removing a corrupt running job notifies its subscribers, halts its lease owner and frees its capacity",
    Effect.gen(function*() {
      const One = Jobs.make("work", { data: Data, maxRunning: 1, maxRunningPerConcurrencyKey: 1 })
      yield* transact(
        Effect.forEach(["a", "b", "c"], (id) => One.add(id, data(1), { concurrencyKey: "k", scheduledAt: 1 }))
      )
      const first = (yield* acceptNow(One))!
      const subscription = yield* One.subscribe("a")
      yield* put((keys) => keys.job("a"), row({ 1: 9, 8: Tuple.pack(["k"]) }))
      const waiting = yield* Effect.forkChild(One.accept(), { startImmediately: true })
      yield* transact(One.remove("a"))
      assert.strictEqual(Option.getOrThrow(yield* Jobs.wait(subscription, { state: "removed" })).state, "removed")
      const second = Option.getOrThrow(yield* Fiber.join(waiting))
      assert.strictEqual(second.id, "b")
      assert.isUndefined(yield* acceptNow(One))
      assert.strictEqual((yield* Effect.flip(transact(One.finish(first))))._tag, "Halt")
      yield* transact(One.finish(second))
      assert.strictEqual((yield* acceptNow(One))!.id, "c")
    })
  )

  live(
    "a worker loses the lease of a job whose row becomes corrupt, and other leases and subscribers are unaffected",
    Effect.gen(function*() {
      const started = yield* Deferred.make<void>()
      const lost = yield* Deferred.make<void>()
      const gate = yield* Deferred.make<void>()
      let runs = 0
      yield* openLayer(Work.layerWorker((job) => {
        if (job.id === "corrupt") {
          return Deferred.succeed(started, undefined).pipe(
            Effect.andThen(Effect.never),
            Effect.onInterrupt(() => Deferred.succeed(lost, undefined))
          )
        }
        runs++
        return Effect.andThen(Deferred.await(gate), Effect.void)
      }, { concurrency: 2 }))
      yield* transact(Work.add("corrupt", data(1)))
      yield* transact(Work.add("good", data(1)))
      yield* Deferred.await(started)
      const subscription = yield* Work.subscribe("good")
      yield* Work.subscribe("corrupt")
      yield* put((keys) => keys.job("corrupt"), Uint8Array.of(0xff))
      yield* Deferred.await(lost)
      yield* Deferred.succeed(gate, undefined)
      assert.isTrue(Option.isSome(yield* Jobs.wait(subscription, { state: "removed" })))
      assert.strictEqual(runs, 1)
    })
  )
})
