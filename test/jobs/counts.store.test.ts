/** Tests how `counts` tells due jobs from delayed ones, and that it cannot be used to enforce a limit. */
import { assert } from "@effect/vitest"
import { Cause, Clock, DateTime, Effect, Exit, Layer, Schedule, Schema } from "effect"
import { Admin, DgenServer, Jobs, Tenant, type Transaction } from "effect-dgen"
import { DelayCounts } from "../../src/internal/jobs/storage/delayCounts.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { makeRandom } from "../support/seed.ts"
import { until } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, pass } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Schema.Null, retry: Schedule.spaced("1 minute") })
const START = Date.UTC(2031, 0, 1)

const dueAndDelayed = Effect.map(transact(Work.counts), ({ delayed, due }) => [due, delayed])
const buckets = transact(withAttempt((tx) => DelayCounts.in(tx.prefix, ["work"]).range(tx)))

class DeskServer extends DgenServer.Service<DeskServer>()("Desk", {
  hosted: true,
  state: Schema.Null,
  messages: {
    Count: DgenServer.call({ success: Schema.Int, transactional: true }),
    Add: DgenServer.call({ payload: Schema.String, transactional: true }),
    Look: DgenServer.cast(),
    Queue: DgenServer.cast({ payload: Schema.String })
  }
}) {}

const Desk = DeskServer.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Count: () => Effect.map(Work.counts, ({ pending }) => DgenServer.reply(pending, null)),
    Add: (id) => Effect.as(Effect.orDie(Work.add(id, null)), DgenServer.reply(undefined, null)),
    Look: () => Effect.as(Work.counts, DgenServer.noReply(null)),
    Queue: (id, _, { attempt }) =>
      Effect.as(Effect.orDie(Work.add(`${id}, attempt ${attempt}`, null)), DgenServer.noReply(null))
  }
})

const at = { tuid: ["desk"] }

type Step = Effect.Effect<unknown, unknown, Transaction.Transaction>

jobsSuite("counts", ({ live, timed }) => {
  timed(
    "a delayed job counts as due from its millisecond on, while the type is paused and has no worker",
    START,
    Effect.gen(function*() {
      yield* transact(
        Effect.andThen(Work.pause, Work.addAll([{ id: 1, data: null }, { id: 2, data: null, delay: 900 }]))
      )
      yield* pass(899)
      const counts = { pending: 2, due: 1, delayed: 1, running: 0, finished: 0, dead: 0 }
      assert.deepStrictEqual(yield* transact(Work.counts), counts)
      assert.deepStrictEqual((yield* transact(Admin.jobs.types())).items.map((type) => type.counts), [counts])
      yield* pass(1)
      assert.deepStrictEqual(yield* dueAndDelayed, [2, 0])
    })
  )

  timed(
    "a job counts as delayed while it waits for its backoff or for its parents",
    START,
    Effect.gen(function*() {
      yield* transact(Work.add("parent", null))
      yield* transact(Work.addAll([1, 2].map((id) => ({ id, data: null })), { dependsOn: { job: Work, id: "parent" } }))
      assert.deepStrictEqual(yield* dueAndDelayed, [1, 2])
      yield* transact(Effect.andThen(Work.fail((yield* acceptNow(Work))!, "no"), Work.remove(2)))
      assert.deepStrictEqual(yield* dueAndDelayed, [0, 2])
      yield* pass(60_000)
      assert.deepStrictEqual(yield* dueAndDelayed, [1, 1])
      yield* transact(Work.finish((yield* acceptNow(Work))!))
      assert.deepStrictEqual(yield* dueAndDelayed, [1, 0])
    })
  )

  timed(
    "the counts agree with a listing while jobs with delays from a millisecond to centuries come, move and go",
    START,
    Effect.gen(function*() {
      const random = makeRandom()
      const magnitude = (bits: number) => Math.ceil(2 ** (random.next() * bits))
      for (let round = 0; round < 30; round++) {
        const id = () => Math.floor(random.next() * 60)
        const jobs = Array.from({ length: 8 }, () => ({ id: id(), data: null, delay: magnitude(round % 2 ? 43 : 18) }))
        yield* transact(Work.addAll(jobs, { ifExists: "resubmit", concurrencyKey: round % 3 || undefined }))
        yield* transact(Effect.ignore(Work.remove(id())))
        yield* pass(magnitude(17))
        const now = yield* Clock.currentTimeMillis
        const { items } = yield* transact(Work.list({ state: "pending" }))
        const delayed = items.filter(({ scheduledAt }) => DateTime.toEpochMillis(scheduledAt) > now).length
        assert.deepStrictEqual(yield* dueAndDelayed, [items.length - delayed, delayed])
      }
    })
  )

  timed(
    "counts reads a few counters for 1,000 jobs that are due at different times",
    START,
    Effect.gen(function*() {
      yield* transact(
        Work.addAll(Array.from({ length: 1_000 }, (_, id) => ({ id, data: null, delay: 1e6 + 100 * id })))
      )
      const [{ delayed }, reads] = yield* transact(
        withAttempt((tx) => Effect.zip(Work.counts, Effect.succeed(tx.reads)))
      )
      assert.strictEqual(delayed, 1_000)
      // The cache reckons 200 bytes for each row and each read.
      assert.isBelow(reads.fetchedBytes, 30 * 200)
    })
  )

  timed(
    "a job that is debounced for a month leaves no counters of its earlier times",
    START,
    Effect.gen(function*() {
      yield* Layer.build(Work.layerWorker(() => Effect.void))
      yield* transact(Work.add("neighbour", null, { delay: "30 days" }))
      for (let i = 0; i < 20; i++) {
        yield* transact(Work.add("debounced", null, { delay: "30 days", ifExists: "resubmit" }))
        yield* pass(1_000)
      }
      yield* pass("1 minute")
      assert.deepStrictEqual((yield* buckets).filter(({ key }) => key![1] < 2).map(({ value }) => value), [1, 1, 1, 1])
      assert.deepStrictEqual(yield* dueAndDelayed, [0, 2])
    })
  )

  live(
    "a transaction that has counted or listed the jobs of a type cannot add one, unless the read was a snapshot",
    Effect.gen(function*() {
      const adds = [Work.add("one", null), Work.addAll([{ id: "one", data: null }]), Desk.callTx("Add", "one", at)]
      // Two definitions of one type share its jobs.
      const twin = Jobs.make("work", { data: Schema.Null })
      const reads = [
        Work.counts,
        twin.counts,
        Work.list(),
        Work.list({ snapshot: false }),
        // The tools know only a type that has been used.
        Effect.andThen(Work.add("first", null), Admin.jobs.list("work")),
        Desk.callTx("Count", undefined, at)
      ]
      for (const read of reads as Array<Step>) {
        for (const add of adds as Array<Step>) {
          const exit = yield* Effect.exit(transact(Effect.andThen(read, add)))
          assert.match(
            Exit.isFailure(exit) ? Cause.pretty(exit.cause) : "",
            /type "work".*Limit a customer's unfinished jobs/
          )
        }
      }
      assert.strictEqual((yield* transact(Work.counts)).pending, 0)
      yield* transact(Effect.andThen(Work.snapshotCounts, Work.add(1, null)))
      yield* transact(Effect.andThen(Work.list({ snapshot: true }), Work.add(2, null)))
      yield* transact(Effect.andThen(Jobs.make("other", { data: Schema.Null }).counts, Work.add(3, null)))
      assert.strictEqual((yield* transact(Effect.andThen(Work.add(4, null), Work.counts))).pending, 4)
    })
  )

  live(
    "a message that counts jobs does not keep the next message of its batch from adding one",
    Effect.gen(function*() {
      const desk = yield* DeskServer.client(at)
      for (const id of ["a", "b", "c"]) yield* Effect.andThen(desk.cast("Look"), desk.cast("Queue", id))
      yield* Layer.build(DeskServer.layerHost(Desk, { consumeK: 6 }))
      assert.strictEqual(yield* desk.call("Count", undefined, { timeout: "1 minute" }), 3)
      const { items } = yield* transact(Work.list())
      assert.deepStrictEqual(items.map(({ id }) => id), ["a, attempt 1", "b, attempt 1", "c, attempt 1"])
    })
  )

  live(
    "a worker's process deletes the counters of times that have passed",
    Effect.gen(function*() {
      yield* transact(Work.addAll([300, 600].map((delay) => ({ id: delay, data: null, delay }))))
      const fine = Effect.map(buckets, (rows) => rows.filter(({ key }) => key![1] === 0).length)
      assert.strictEqual(yield* fine, 2)
      yield* Effect.sleep(1_000)
      yield* Layer.build(Work.layerWorker(() => Effect.void))
      yield* until(fine, (count) => count === 0)
    })
  )
})
