/** Tests that a damaged row, and what its removal leaves behind, neither loses, repeats nor strands another job. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Option, Schema } from "effect"
import { DgenQueue, DgenServer, Jobs, Tenant } from "effect-dgen"
import { packValue, unpackValue } from "../../src/internal/base/encoding/codec.ts"
import { genericJobScope, getJobKeys } from "../../src/internal/jobs/definition/model.ts"
import { MAX_BATCH_JOBS } from "../../src/internal/jobs/storage/batchLimits.ts"
import { Parents } from "../../src/internal/jobs/storage/parents.ts"
import { eraseJob } from "../../src/internal/jobs/storage/removal.ts"
import { controlledProcess, overtake } from "../support/commits.ts"
import { backgroundStep } from "../support/races.ts"
import { acceptAll, customers, makeWork, memoryTest, Runs, typeRows } from "./queues.ts"
import { acceptNow, openLayer } from "./support.ts"

const { transact } = Tenant
const work = makeWork({ leaseTimeout: "1 second", retention: "2 seconds", maxRunningPerConcurrencyKey: 1 })
const dependsOn = { job: work, id: "parent" }
const claimableIds = Effect.map(acceptAll(work), (jobs) => jobs.map(({ id }) => id))
const start = (id: string) => Effect.map(Effect.andThen(transact(work.add(id, "")), acceptNow(work)), (job) => job!)

const PRIORITY_FIELD = 3

/** Gives a job's row an invalid priority. `repair` puts the row back. */
const damage = (id: string) =>
  backgroundStep(Effect.fnUntraced(function*(tx) {
    const key = getJobKeys(tx.prefix, "work").job(id)
    const row = (yield* tx.get(key))!
    const fields = (yield* Effect.fromResult(unpackValue(row))) as ReadonlyArray<unknown>
    tx.set(key, packValue(fields.with(PRIORITY_FIELD, "damaged")))
    return { repair: backgroundStep((tx) => Effect.sync(() => tx.set(key, row))) }
  }))

const damageAndRemove = (id: string) => Effect.andThen(damage(id), transact(work.remove(id)))

describe("a damaged job", () => {
  memoryTest("it is neither overwritten nor dropped from its queue, and runs after a repair", function*() {
    yield* transact(work.add("a", "first", { concurrencyKey: "key" }))
    const { repair } = yield* damage("a")
    yield* Effect.exit(transact(work.add("a", "second")))
    assert.isEmpty(yield* claimableIds)
    assert.strictEqual((yield* Effect.andThen(repair, acceptNow(work)))?.data, "first")
  })

  memoryTest("more than a page of them do not hide the next job", function*() {
    const ids = customers(40)
    yield* transact(Effect.forEach([...ids, "intact"], (id) => work.add(id, "")))
    for (const id of ids) yield* damage(id)
    assert.deepStrictEqual(yield* claimableIds, ["intact"])
  })

  memoryTest("it holds up no other dependent, and gets the outcome of its parent after a repair", function*() {
    const parent = yield* start("parent")
    yield* transact(Effect.forEach(["a", "b"], (id) => work.add(id, "", { dependsOn })))
    const { repair } = yield* damage("a")
    yield* Effect.andThen(transact(work.finish(parent)), Effect.sleep(10))
    assert.deepStrictEqual(yield* claimableIds, ["b"])
    yield* Effect.andThen(repair, Effect.sleep(600))
    assert.deepStrictEqual(yield* claimableIds, ["a"])
  })

  memoryTest("a whole batch of them does not hold up the next dependent", function*() {
    const [parent, ids] = [yield* start("parent"), customers(MAX_BATCH_JOBS)]
    yield* transact(Effect.forEach([...ids, "intact"], (id) => work.add(id, "", { dependsOn })))
    for (const id of ids) yield* damage(id)
    yield* Effect.andThen(transact(work.finish(parent)), Effect.sleep(10))
    assert.deepStrictEqual(yield* claimableIds, ["intact"])
  })

  memoryTest("it runs again after a repair, although its worker has meanwhile renewed the other leases", function*() {
    const runs = new Runs(() => "1 hour")
    yield* transact(Effect.forEach(["a", "b"], (id) => work.add(id, id)))
    yield* runs.startWorker(work, 2)
    const { repair } = yield* Effect.delay(damage("a"), 10)
    yield* Effect.andThen(Effect.delay(repair, 1_000), Effect.sleep(3_000))
    assert.deepStrictEqual(runs.starts.map(({ id }) => id), ["a", "b", "a"])
  })

  memoryTest("its expired lease holds up neither other leases nor runUntilIdle", function*() {
    yield* Effect.all([start("a"), start("b"), damage("a")])
    const process = yield* controlledProcess
    yield* process.run(openLayer(work.layerWorker(() => Effect.void)))
    yield* Effect.andThen(process.run(Tenant.runUntilIdle()), Effect.sleep(1_500))
    const next = Option.getOrThrow(yield* process.run(Tenant.runUntilIdle({ timeout: 500 })))
    assert.isAbove(next.epochMilliseconds, yield* Clock.currentTimeMillis)
    assert.strictEqual(yield* transact(work.getState("b")), "finished")
  })
})

describe("the removal of a damaged job", () => {
  memoryTest("a dead one is no longer counted after the removal of all dead jobs", function*() {
    yield* transact(work.fail(yield* start("a"), new Jobs.PermanentFailure({ cause: "broken" })))
    yield* damageAndRemove("a")
    assert.strictEqual(yield* work.removeAll({ state: "dead" }), 0)
    assert.strictEqual((yield* transact(work.counts)).dead, 0)
  })

  memoryTest("its dependents learn of it", function*() {
    yield* transact(Effect.all([work.add("parent", ""), work.add("child", "", { dependsOn, onParentFailure: "run" })]))
    yield* damageAndRemove("parent")
    assert.deepStrictEqual(yield* claimableIds, ["child"])
  })

  memoryTest("its handler is interrupted at once, and the next job of its concurrency key starts", function*() {
    const runs = new Runs(() => "1 hour")
    yield* transact(Effect.forEach(["a", "b"], (id) => work.add(id, id, { concurrencyKey: "key" })))
    yield* runs.startWorker(work, 2)
    yield* Effect.andThen(Effect.delay(damageAndRemove("a"), 10), Effect.sleep(100))
    assert.deepStrictEqual([runs.running("a"), runs.running("b")], [0, 1])
    assert.strictEqual((yield* transact(work.counts)).running, 1)
  })

  memoryTest("a purge leaves neither its data nor its copy of a parent's result", function*() {
    const parent = yield* start("parent")
    yield* transact(work.add("child", "diagnosis".repeat(200), { dependsOn }))
    yield* transact(Effect.andThen(work.finish(parent, "diagnosis"), work.remove("parent")))
    const copies = Effect.map(typeRows, (rows) => rows.filter(({ value }) => Buffer.from(value).includes("diagnosis")))
    assert.isNotEmpty(yield* copies)
    yield* Effect.andThen(damage("child"), backgroundStep((tx) => eraseJob(genericJobScope(tx, "work"), "child")))
    assert.isEmpty(yield* copies)
  })

  class Inbox extends DgenServer.Service<Inbox>()("Inbox", {
    hosted: true,
    state: Schema.Null,
    messages: { Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.String) }) }
  }) {}

  for (const state of ["pending", "finished"]) {
    memoryTest(`the recipient of its end gets one message in all if it was ${state}`, function*() {
      const address = { tuid: ["ada"] }
      yield* transact(work.add("a", "", { onEnd: Inbox.continuation("Ended", address) }))
      if (state === "finished") yield* transact(work.finish((yield* acceptNow(work))!))
      yield* damageAndRemove("a")
      assert.strictEqual(yield* transact(DgenQueue.length(Inbox.queue(address))), 1)
    })
  }

  memoryTest("a new job with its id does not start when its parent ends", function*() {
    const [parent] = yield* Effect.all([start("parent"), start("other"), transact(work.add("a", "", { dependsOn }))])
    yield* backgroundStep((tx) =>
      Effect.sync(() => tx.set(Parents.in(tx.prefix, ["work"]).pack(["a", 0]), Uint8Array.of(1)))
    )
    yield* transact(Effect.andThen(work.remove("a"), work.add("a", "", { dependsOn: { job: work, id: "other" } })))
    assert.isEmpty(yield* Effect.andThen(transact(work.finish(parent)), claimableIds))
  })

  memoryTest("a new job with its id does not start at its due time", function*() {
    yield* Effect.andThen(transact(work.add("a", "")), damageAndRemove("a"))
    yield* transact(work.add("a", "", { delay: "1 hour" }))
    assert.isEmpty(yield* claimableIds)
  })

  memoryTest("a new job with its id is not removed at the end of its retention", function*() {
    yield* Effect.andThen(transact(work.finish(yield* start("a"))), damageAndRemove("a"))
    yield* Effect.andThen(transact(work.add("a", "")), Effect.sleep("3 seconds"))
    assert.deepStrictEqual(yield* claimableIds, ["a"])
  })

  memoryTest("two claims that find its queue entry count the removal once", function*() {
    yield* Effect.all([acceptNow(work), transact(work.add("a", "")), damageAndRemove("a")])
    yield* Effect.andThen(overtake(acceptNow(work), acceptNow(work)), transact(work.add("b", "")))
    assert.strictEqual((yield* transact(work.counts)).pending, 1)
  })
})

memoryTest("an owner that renews a damaged lease record does not lose its job to the earlier heartbeat", function*() {
  const job = yield* start("a")
  yield* backgroundStep((tx) =>
    Effect.sync(() => tx.set(getJobKeys(tx.prefix, "work").ownLease("a"), Uint8Array.of(1)))
  )
  yield* Effect.replicateEffect(Effect.delay(transact(work.update(job)), 300), 8)
  yield* transact(work.finish(job))
})
