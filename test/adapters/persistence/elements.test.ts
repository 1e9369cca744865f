/** What becomes of the elements of a persisted queue, above all when a taker, its layer or a cleanup ends midway. */
import { assert } from "@effect/vitest"
import { Duration, Effect, Exit, Fiber, Schedule, Scope } from "effect"
import { Admin, DgenPersistence, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { JobRows } from "../../../src/internal/jobs/storage/row.ts"
import { clearing, controlledProcess, overtake } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"
import { counts, open, scenario } from "./support.ts"

const retrySchedule = Schedule.spaced(1)

race("takers see the same elements and attempts as with Effect's in-memory queue", function*() {
  const stores = [DgenPersistence.layerPersistedQueue, PersistedQueue.layerStoreMemory]
  const [seen, expected] = yield* Effect.forEach(stores, scenario, { concurrency: 2 })
  assert.deepStrictEqual(seen, expected)
})

race("an element is not delivered again after a deploy has lowered its attempts", function*() {
  const [before, after] = [yield* open({ maxAttempts: 3, retrySchedule }), yield* open({ maxAttempts: 1 })]
  yield* Effect.andThen(before.queue.offer("mail"), Effect.flip(before.queue.take(() => Effect.fail("refused"))))
  assert.deepStrictEqual([yield* after.poll, (yield* counts).dead], [undefined, 1])
})

race("a take without attempts fails, and leaves the elements alone", function*() {
  const { queue, store } = yield* open()
  yield* queue.offer("mail")
  const take = store.take({ name: "mails", maxAttempts: 0, retryDelay: () => Effect.succeed(Duration.zero) })
  assert.include((yield* Effect.flip(take)).message, "maxAttempts must be at least 1")
  assert.strictEqual((yield* counts).pending, 1)
})

race("a failure during a pause does not use the last attempt", function*() {
  const { hold, next, queue } = yield* open({ maxAttempts: 1 })
  const { end } = yield* Effect.andThen(queue.offer("mail"), hold)
  yield* Effect.all([Tenant.transact(Admin.tenants.pause()), end(Exit.fail("paused"))])
  assert.strictEqual((yield* Effect.andThen(Tenant.transact(Admin.tenants.resume()), next)).attempts, 1)
})

race("a slow taker keeps its element, and completes it after its layer has closed", function*() {
  const scope = yield* Scope.fork(yield* Effect.scope)
  const { hold, queue } = yield* Scope.provide(open(), scope)
  const { end } = yield* Effect.andThen(queue.offer("mail"), hold)
  yield* Effect.flip(Effect.timeout((yield* open()).next, "50 seconds"))
  yield* Effect.andThen(Scope.close(scope, Exit.void), end(Exit.void))
  assert.strictEqual((yield* counts).finished, 1)
})

race("runUntilIdle waits for the element that the only taker is processing", function*() {
  const { hold, queue } = yield* open()
  const { end } = yield* Effect.andThen(queue.offer("mail"), hold)
  yield* Effect.forkChild(Effect.delay(end(Exit.void), "2 seconds"))
  yield* Tenant.runUntilIdle()
  assert.include(yield* counts, { running: 0, finished: 1 })
})

race("an element that was claimed for a taker that has left is released before the layer closes", function*() {
  const [{ next, queue }, other] = [yield* open(), yield* controlledProcess]
  yield* queue.offer("mail", { id: "invoice" })
  const [claim, release] = [yield* other.hold("invoice"), yield* other.hold("invoice")]
  const taker = yield* Effect.forkChild((yield* other.run(open())).next)
  yield* Effect.andThen(claim.reached, Fiber.interrupt(taker))
  yield* Effect.forkChild(Effect.forEach([claim, release], (held) => Effect.delay(held.release, 400)))
  yield* other.stop
  assert.strictEqual((yield* counts).pending, 1)
  assert.strictEqual((yield* next).attempts, 1)
})

const cleanUp = Effect.flatMap(
  open(),
  ({ store }) => store.cleanup({ timeToLive: Duration.zero, failedTimeToLive: undefined })
)
const offer = Effect.flatMap(
  open(),
  ({ queue }) => queue.offer("mail", { id: "invoice", deduplicate: "untilExecuted" })
)

race("a cleanup spares a finished element that is offered again before it commits", function*() {
  yield* Effect.andThen(offer, (yield* open()).next)
  yield* overtake(cleanUp, offer, clearing("invoice"))
  assert.include(yield* counts, { pending: 1, finished: 0 })
})

race("a take fails when its tenant layer closes, and so does a later one", function*() {
  const other = yield* controlledProcess
  const { next } = yield* other.run(open())
  yield* Effect.all([Effect.flip(next), Effect.delay(other.stop, 100)], { concurrency: 2 })
  assert.include((yield* Effect.flip(next)).message, "the layer has closed")
})

race("an element that cannot be decoded is kept as dead, without a retry", function*() {
  const { poll, store } = yield* open()
  yield* Effect.andThen(store.offer({ name: "mails", id: "number", element: 1, isCustomId: true }), poll)
  assert.strictEqual((yield* counts).dead, 1)
})

race("an element that is too large is a defect only for a DurableQueue, which would offer it forever", function*() {
  const { store } = yield* open()
  const exits = yield* Effect.forEach(
    ["mails", "DurableQueue/mails"],
    (name) => Effect.exit(store.offer({ name, id: "large", element: "x".repeat(4_000_001), isCustomId: true }))
  )
  assert.deepStrictEqual(exits.map(Exit.hasDies), [false, true])
})

race("a cleanup leaves a damaged element as it is, and removes the others", function*() {
  const { next, queue } = yield* open()
  yield* Effect.all([offer, next, queue.offer("intact"), next])
  const replaceRow = (value: Uint8Array) =>
    backgroundStep((tx) => {
      const key = JobRows.in(tx.prefix, [["PersistedQueue", "mails"]]).pack(["invoice"])
      return Effect.tap(tx.get(key), Effect.sync(() => tx.set(key, value)))
    })
  const intact = yield* replaceRow(Uint8Array.of(0xc1))
  yield* Effect.andThen(cleanUp, replaceRow(intact!))
  assert.strictEqual((yield* counts).finished, 1)
})
