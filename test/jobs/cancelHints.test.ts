/** Tests the retention of cancelled jobs, and that their count survives the writes of a release that knows no cancel. */
import { assert, describe } from "@effect/vitest"
import { Duration, Effect, Schema, Stream } from "effect"
import { Admin, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { jumpTo } from "../support/virtualTime.ts"
import { asOlderRelease, readHints } from "./cancelHints.ts"
import { acceptNow, harness, openLayer, pass } from "./support.ts"

const { transact } = Tenant
const { live, timed } = harness(MemoryBackend.layer)

const options = { data: Schema.Null, maxAttempts: 1 }
const Copies = Jobs.make("copies", options)

const addCancelled = (ids: ReadonlyArray<string | number>, type = Copies) =>
  transact(Effect.forEach(ids, (id) => Effect.andThen(type.add(id, null), type.cancel(id))))

const failNext = (type = Copies) => Effect.flatMap(acceptNow(type), (job) => transact(type.fail(job!, "broken")))

const addDead = (id: string, type = Copies) => Effect.andThen(transact(type.add(id, null)), failNext(type))

const ids = (type = Copies) => Effect.map(transact(type.list()), ({ items }) => items.map(({ id }) => id))

const deadCount = Effect.map(transact(Copies.counts), ({ dead }) => dead)

const entryCount = Effect.map(transact(readHints(Copies)), ([entries]) => entries.length)

const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (findings) => assert.deepStrictEqual(findings, [])
)

const worker = (type = Copies) => openLayer(type.layerWorker(() => Effect.void))

const skipTo = (time: Duration.Input) => Effect.andThen(jumpTo(Duration.toMillis(time)), pass("2 minutes"))

describe("the retention of cancelled jobs", () => {
  timed(
    "a cancelled job is removed after the retention of finished jobs, and a dead job stays",
    0,
    Effect.gen(function*() {
      yield* Effect.andThen(addDead("dead"), addCancelled(["cancelled"]))
      yield* worker()
      yield* skipTo("6 days")
      assert.deepStrictEqual(yield* ids(), ["cancelled", "dead"])
      yield* skipTo("8 days")
      assert.deepStrictEqual(yield* ids(), ["dead"])
      assert.deepStrictEqual([yield* deadCount, yield* entryCount], [1, 0])
      yield* assertConsistent
    })
  )

  timed(
    "a shorter retention of dead jobs does not remove a cancelled job",
    0,
    Effect.gen(function*() {
      const Brief = Jobs.make("copies", { ...options, retention: { finished: "1 day", dead: "1 hour" } })
      yield* Effect.andThen(addCancelled(["cancelled"], Brief), addDead("dead", Brief))
      yield* worker(Brief)
      yield* skipTo("2 hours")
      assert.deepStrictEqual(yield* ids(), ["cancelled"])
      yield* skipTo("25 hours")
      assert.deepStrictEqual(yield* ids(), [])
    })
  )

  timed(
    "the cancelled jobs of a type without a worker are removed after the stored retention",
    0,
    Effect.gen(function*() {
      const stop = yield* worker(Jobs.make("copies", { ...options, retention: "1 hour" }))
      yield* Effect.all([pass("1 second"), stop, pass("1 minute"), addCancelled(["cancelled"])])
      yield* worker(Jobs.make("other", options))
      yield* skipTo("3 hours")
      assert.deepStrictEqual(yield* ids(), [])
    })
  )
})

describe("the count of cancelled jobs beside an older release", () => {
  for (const count of [3, 1_005]) {
    live(
      `a revived job that fails is counted as dead among ${count} cancelled jobs, and a worker repairs the hints`,
      Effect.gen(function*() {
        yield* addCancelled(Array.from({ length: count }, (_, id) => id))
        yield* asOlderRelease(Copies, Effect.all([Copies.requeue(0), Copies.remove(count - 1)]))
        yield* failNext()
        assert.strictEqual(yield* deadCount, 1)
        yield* assertConsistent

        yield* Effect.andThen(addDead("dead"), asOlderRelease(Copies, Copies.remove("dead")))
        yield* Effect.andThen(worker(), Effect.sleep("1 minute"))
        assert.deepStrictEqual([yield* deadCount, yield* entryCount], [1, count - 2])
        yield* assertConsistent
      })
    )
  }

  live(
    "dead jobs that an older release has removed before the first cancel make no cancelled job count as dead",
    Effect.gen(function*() {
      yield* Effect.andThen(addDead("dead"), asOlderRelease(Copies, Copies.remove("dead")))
      yield* addCancelled(Array.from({ length: 1_001 }, (_, id) => id))
      assert.strictEqual(yield* deadCount, 0)
    })
  )

  live(
    "a job that is cancelled again in the millisecond of its stale entry is counted once",
    Effect.gen(function*() {
      yield* addCancelled(["a"])
      yield* asOlderRelease(Copies, Copies.requeue("a"))
      yield* transact(Copies.cancel("a"))
      yield* assertConsistent
    })
  )
})
