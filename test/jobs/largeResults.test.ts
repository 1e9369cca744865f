/** A result that is too large to copy outlives its retention for as long as a dependent needs it. */
import { assert } from "@effect/vitest"
import { type Duration, Effect, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { ResultReaders } from "../../src/internal/jobs/storage/parents.ts"
import { inTable } from "../support/matchers.ts"
import { memoryTest } from "./queues.ts"
import { acceptNow, allKeys, openLayer } from "./support.ts"

const { transact } = Tenant

const LARGE = "x".repeat(70_000)

const setUp = Effect.fnUntraced(function*(finished: Duration.Input, dependents = 1, data = LARGE) {
  const Pages = Jobs.make("pages", { data: Schema.String, retention: { finished } })
  const Books = Jobs.make("books", { data: Schema.Null, maxAttempts: 1, leaseTimeout: "1 day" })
  yield* transact(Effect.gen(function*() {
    yield* Pages.add(1, data)
    for (let id = 0; id < dependents; id++) yield* Books.add(id, null, { dependsOn: { job: Pages, id: 1 } })
  }))
  yield* openLayer(Pages.layerWorker(() => Effect.void))
  const later = <A, E, R>(read: Effect.Effect<A, E, R>) => Effect.delay(read, "70 minutes")
  return {
    Books,
    nextBook: Effect.map(acceptNow(Books), (job) => job!),
    assertKept: (id: Jobs.Job<null>["id"]) =>
      later(Effect.map(transact(Books.results(id, Pages)), ([page]) => assert.strictEqual(page!.data, data))),
    assertGone: later(Effect.gen(function*() {
      assert.isEmpty((yield* transact(Pages.list())).items)
      assert.isFalse((yield* allKeys).some(({ key }) => inTable(ResultReaders)(key)))
    }))
  }
})

for (const retention of [0, "1 minute"] as const) {
  memoryTest(`a large result with the retention ${retention} stays until its dependent has finished`, function*() {
    const { assertGone, assertKept, Books, nextBook } = yield* setUp(retention)
    yield* assertKept(0)
    const running = yield* nextBook
    yield* assertKept(0)
    yield* transact(Books.fail(running, "out of paper"))
    yield* assertKept(0)
    yield* transact(Books.requeue(0))
    yield* transact(Books.finish(yield* nextBook))
    yield* assertGone
  })
}

memoryTest("a large result stays for the last of many dependents, and goes when that one is removed", function*() {
  const { assertGone, assertKept, Books, nextBook } = yield* setUp(0, 150)
  yield* assertKept(149)
  for (let count = 0; count < 149; count++) yield* transact(Books.finish(yield* nextBook))
  const last = yield* nextBook
  yield* assertKept(last.id)
  yield* transact(Books.remove(last.id))
  yield* assertGone
})

memoryTest("a small result does not keep its parent, because the dependent has a copy", function*() {
  const { assertGone, assertKept } = yield* setUp("1 minute", 1, "small")
  yield* assertGone
  yield* assertKept(0)
})
