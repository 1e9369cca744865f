/** Tests that work on jobs which does not fit into one transaction is completed by the next ones. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { MAX_BATCH_BYTES } from "../../src/internal/jobs/storage/batchLimits.ts"
import { addJobs, makeWork, memoryTest, NO_KEY, typeRows } from "./queues.ts"
import { acceptNow, openLayer } from "./support.ts"

const { transact } = Tenant
const work = makeWork({ maxAttempts: 1 })
const FULL_BATCH = "x".repeat(MAX_BATCH_BYTES)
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
    yield* transact(work.finish(parent, "x".repeat(59_000)))
    assert.deepInclude(yield* countsSoon, { due: 75, delayed: 0 })
    assert.isEmpty((yield* typeRows).filter(({ key }) => key[0] === "outcome"))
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

  memoryTest("it removes more than a page of dependents before their parent can make one dead", function*() {
    yield* Effect.andThen(transact(work.add("parent", "")), addJobs(work, NO_KEY, 201, after("parent")))
    assert.strictEqual(yield* work.removeAll({ state: "pending" }), 202)
  })
})

memoryTest("a worker stores a result that is larger than a batch", function*() {
  yield* Effect.andThen(addJobs(work, NO_KEY), openLayer(work.layerWorker(() => Effect.succeed(FULL_BATCH))))
  assert.deepInclude(yield* countsSoon, { finished: 1 })
})
