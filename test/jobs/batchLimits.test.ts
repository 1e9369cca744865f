/** Tests that work on jobs which does not fit into one transaction is completed by the next ones. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { MAX_BATCH_BYTES } from "../../src/internal/jobs/storage/batchLimits.ts"
import { Outcomes } from "../../src/internal/jobs/storage/parents.ts"
import { clearing, controlledProcess, overtake } from "../support/commits.ts"
import { inTable } from "../support/matchers.ts"
import { acceptAll, addJobs, makeWork, memoryTest, NO_KEY, StoreCounts, typeRows } from "./queues.ts"
import { acceptNow, inOtherProcess, openLayer } from "./support.ts"

const { transact } = Tenant
const work = makeWork({ maxAttempts: 1 })
const FULL_BATCH = "x".repeat(MAX_BATCH_BYTES)
/** A result that is just small enough to be copied to each dependent. */
const LARGE_RESULT = "x".repeat(59_000)
const after = (id: string | number) => ({ dependsOn: { job: work, id } })
const startParent = Effect.map(Effect.andThen(transact(work.add("parent", "")), acceptNow(work)), (job) => job!)
const countsSoon = Effect.delay(transact(work.counts), 100)

describe("dependents", () => {
  memoryTest("one becomes due although its parent ends in a transaction that is already large", function*() {
    const parent = yield* Effect.tap(startParent, addJobs(work, NO_KEY, 1, after("parent")))
    yield* transact(Effect.andThen(work.add("large", FULL_BATCH), work.finish(parent)))
    assert.deepInclude(yield* countsSoon, { due: 2, delayed: 0 })
  })

  memoryTest("all become due although the copies of their parent's result fill several transactions", function*() {
    const parent = yield* Effect.tap(startParent, addJobs(work, NO_KEY, 75, after("parent")))
    yield* transact(work.finish(parent, LARGE_RESULT))
    assert.deepInclude(yield* countsSoon, { due: 75, delayed: 0 })
    assert.isEmpty((yield* typeRows).filter(({ key }) => inTable(Outcomes)(key)))
  })

  memoryTest("the copies of a result leave room for the other writes of the parent's transaction", function*() {
    const parent = yield* Effect.tap(startParent, addJobs(work, NO_KEY, 100, after("parent")))
    const addLarge = Effect.forEach(["a", "b", "c"], (id) => work.add(id, FULL_BATCH))
    yield* transact(Effect.andThen(work.finish(parent, LARGE_RESULT), addLarge))
    assert.deepInclude(yield* countsSoon, { due: 103 })
  })

  memoryTest("many parents can end in a transaction that has no room for the copies of their results", function*() {
    const parents = yield* Effect.andThen(addJobs(work, NO_KEY, 13), acceptAll(work))
    for (const { id } of parents) yield* addJobs(work, NO_KEY, 2, after(Number(id)))
    const addLarge = Effect.forEach(["a", "b", "c", "d"], (id) => work.add(id, FULL_BATCH))
    yield* transact(Effect.andThen(addLarge, Effect.forEach(parents, (job) => work.finish(job, LARGE_RESULT))))
    assert.deepInclude(yield* countsSoon, { due: 30 })
  })

  memoryTest("runUntilIdle runs those that a later transaction makes due", function*() {
    const process = yield* controlledProcess
    const parent = yield* Effect.tap(process.run(startParent), addJobs(work, NO_KEY, 1, after("parent")))
    const resolution = yield* process.fail("DiskFull", clearing("outcome"))
    yield* process.run(transact(Effect.andThen(work.add("large", FULL_BATCH), work.finish(parent))))
    yield* resolution.reached
    yield* process.run(Effect.provide(Tenant.runUntilIdle(), work.layerWorker(() => Effect.void)))
    assert.deepInclude(yield* transact(work.counts), { finished: 3 })
  })

  memoryTest("a removal reaches the child of the last of many, although no process claims jobs", function*() {
    yield* transact(work.add("parent", ""))
    const children = yield* addJobs(work, NO_KEY, 101, after("parent"))
    yield* addJobs(work, NO_KEY, 1, after(children.at(-1)!))
    yield* transact(work.remove("parent"))
    assert.deepInclude(yield* countsSoon, { pending: 0, dead: 102 })
  })
})

describe("removeAll", () => {
  memoryTest("it returns to a parent whose dependent has used up a transaction, and then continues", function*() {
    yield* transact(Effect.all([work.add("a", ""), work.add("b", ""), work.add("c", FULL_BATCH, after("a"))]))
    assert.strictEqual(yield* work.removeAll({ where: () => true }), 3)
    assert.isEmpty((yield* transact(work.list())).items)
  })

  memoryTest("it finishes the last job of its scan, although that takes another transaction", function*() {
    yield* transact(Effect.all([work.add("b", ""), work.add("a", FULL_BATCH, after("b"))]))
    assert.strictEqual(yield* work.removeAll({ where: ({ id }) => id === "b" }), 1)
  })

  memoryTest("it does not read the many parents of all dependents in one transaction", function*() {
    const parents = yield* addJobs(work, NO_KEY, 50)
    yield* addJobs(work, NO_KEY, 45, { dependsOn: parents.map((id) => ({ job: work, id })) })
    const [store, waiting] = [new StoreCounts(), [] as Array<number>]
    const counts = Effect.provide(transact(work.counts), yield* Effect.context<Tenant.Tenant>())
    store.beforeCommit = () => Effect.map(counts, ({ pending }) => waiting.push(pending - parents.length))
    assert.strictEqual(yield* store.of(inOtherProcess(work.removeAll())), 95)
    assert.isTrue(waiting.some((count) => count > 0 && count < 45))
  })

  memoryTest("it removes more than a page of dependents before their parent can make one dead", function*() {
    yield* Effect.andThen(transact(work.add("parent", "")), addJobs(work, NO_KEY, 201, after("parent")))
    assert.strictEqual(yield* work.removeAll({ state: "pending" }), 202)
  })
})

describe("requeueAll", () => {
  const addDeadParent = Effect.flatMap(startParent, (job) => transact(work.fail(job, "failed")))

  memoryTest("it requeues dependents whose copies of a result do not fit into one transaction", function*() {
    yield* Effect.all([addDeadParent, addJobs(work, NO_KEY, 180, after("parent")), transact(work.requeue("parent"))])
    yield* transact(work.finish((yield* acceptNow(work))!, LARGE_RESULT))
    assert.strictEqual(yield* work.requeueAll(), 180)
  })

  memoryTest("it does not requeue a parent twice that dies again before its last dependent is reached", function*() {
    yield* Effect.andThen(addDeadParent, Effect.delay(addJobs(work, NO_KEY, 200, after("parent")), 10))
    yield* Effect.delay(transact(work.add("straggler", "", after("parent"))), 10)
    const dieAgain = Effect.flatMap(acceptNow(work), (job) => transact(work.fail(job!, "failed")))
    yield* overtake(work.requeueAll(), Effect.delay(dieAgain, 10), "straggler")
    assert.strictEqual(yield* transact(work.getState("parent")), "dead")
  })
})

memoryTest("a worker stores a result that is larger than a batch", function*() {
  yield* Effect.andThen(
    addJobs(work, NO_KEY),
    openLayer(work.layerWorker(() => Effect.succeed(Jobs.finalData(FULL_BATCH))))
  )
  assert.deepInclude(yield* countsSoon, { finished: 1 })
})
