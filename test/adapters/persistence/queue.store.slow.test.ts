/** Tests Effect's `PersistedQueue` on jobs. */
import { assert, describe, it } from "@effect/vitest"
import {
  Clock,
  Duration,
  Effect,
  Exit,
  Fiber,
  Latch,
  Layer,
  Logger,
  Option,
  Schedule,
  Schema,
  Scope,
  Stream
} from "effect"
import { Admin, BackendError, DgenPersistence, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { PersistedQueue } from "effect/persistence"
import { TestClock } from "effect/testing"
import { allKeys, harness } from "../../jobs/support.ts"
import { inTenant, interceptedTenant, otherTenantLayer } from "../../server/support.ts"
import { idle, tracked } from "../../support/idle.ts"
import { interruptAtEveryStep } from "../../support/interrupting.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { newerState } from "../../support/newerVersion.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { hasRemoteWatches, virtualOnly } from "../../support/suiteTime.ts"
import { until } from "../../support/until.ts"
import { counts, Mails, open, scenario } from "./support.ts"

/** A tenant layer whose commits fail while the latch is closed, as if its process were suspended. */
const freezableTenant = Effect.gen(function*() {
  const latch = Latch.makeUnsafe(true)
  const unavailable = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "frozen" }) })
  return {
    latch,
    context: yield* interceptedTenant({ before: () => latch.isOpen() ? Effect.void : Effect.fail(unavailable) })
  }
})

storeSuite((name, backend) => {
  const { live } = harness(backend)

  describe(`PersistedQueue on ${name}`, () => {
    // These tests wait for leases and timeouts, which needs virtual time.
    const virtual = virtualOnly(live)

    virtual(
      "exits, attempts, delays, de-duplication and cleanup have the same effects as in Effect's in-memory queue",
      Effect.gen(function*() {
        const expected = yield* scenario(PersistedQueue.layerStoreMemory)
        assert.strictEqual(expected.filter((item) => item !== undefined).length, 7)
        assert.deepStrictEqual(yield* scenario(DgenPersistence.layerPersistedQueue), expected)
        assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
      })
    )

    virtual(
      "RetryAfter sets the delay of an element, and PermanentFailure makes it dead",
      Effect.gen(function*() {
        const { poll, queue } = yield* open()
        const failWith = (error: unknown) => Effect.exit(queue.take(() => Effect.die(error)))
        yield* queue.offer("mail")
        yield* Effect.andThen(failWith(new Jobs.RetryAfter({ delay: "5 seconds" })), Effect.sleep("3 seconds"))
        assert.isUndefined(yield* poll)
        yield* failWith(new Jobs.PermanentFailure({ cause: "no mailbox" }))
        assert.strictEqual((yield* counts).dead, 1)
      })
    )

    virtual(
      "an element waits for a minute after NewerVersion, and RetryAfter does not shorten its schedule's delay",
      Effect.gen(function*() {
        const { poll, queue } = yield* open({ retrySchedule: Schedule.spaced("10 seconds") })
        yield* queue.offer("mail")
        for (const [error, millis] of [[new Jobs.RetryAfter({ delay: 1 }), 5_000], [newerState, 55_000]] as const) {
          yield* Effect.andThen(Effect.exit(queue.take(() => Effect.die(error))), Effect.sleep(millis))
          assert.isUndefined(yield* poll)
        }
        assert.strictEqual(yield* queue.take((_, { attempts }) => Effect.succeed(attempts)), 3)
      })
    )

    live.slow(
      "names, ids and elements can be any string, and an element that is too large is rejected",
      Effect.gen(function*() {
        const { next, queue } = yield* open({ name: "\ud83d".repeat(5_000) })
        const items = ["", "\ud83d", "\ud83e", "x".repeat(300_000)].map((id) => ({ value: id, id, attempts: 1 }))
        for (const { id, value } of [...items, ...items]) yield* queue.offer(value, { id })
        assert.strictEqual((yield* Effect.flip(queue.offer("x".repeat(4_000_001))))._tag, "PersistedQueueError")
        assert.deepStrictEqual(yield* Effect.forEach(items, () => next), items)
      })
    )

    live(
      "cleanup reaches a queue whose name is stored as a digest",
      Effect.gen(function*() {
        const { next, queue, store } = yield* open({ name: "x".repeat(257) })
        yield* Effect.andThen(queue.offer("first", { id: "a" }), next)
        yield* store.cleanup({ timeToLive: Duration.zero, failedTimeToLive: undefined })
        yield* Effect.all([queue.offer("again", { id: "a" }), queue.offer("other", { id: "b" })])
        assert.strictEqual((yield* next).value, "again")
      })
    )

    live(
      "the longest names and ids that are stored in keys work, and so do errors of any size and content",
      Effect.gen(function*() {
        const { queue } = yield* open({ name: "€".repeat(256), maxAttempts: 1 })
        const ids = ["€".repeat(256), "\0".repeat(256), "😀".repeat(128)]
        const errors = ["\ud83d", "x".repeat(11_000_000), { toString: () => assert.fail(), id: 1n }]
        for (const id of ids) yield* queue.offer("mail", { id })
        for (const error of errors) yield* Effect.flip(queue.take(() => Effect.fail(error)))
        const Named = Jobs.make(["PersistedQueue", "€".repeat(256)], { data: Schema.String })
        assert.include(yield* Tenant.transact(Named.counts), { dead: 3, running: 0 })
      })
    )

    live.nightly(
      "concurrent takers receive more large elements than one transaction holds",
      Effect.gen(function*() {
        const { queue } = yield* open()
        const values = ["a", "b", "c", "d", "e"].map((letter) => letter.repeat(3_000_000))
        yield* Effect.forEach(values, (value) => queue.offer(value), { concurrency: "unbounded" })
        const take = queue.take((value) => Effect.succeed(values.indexOf(value)))
        const seen = yield* Effect.replicateEffect(take, values.length, { concurrency: "unbounded" })
        assert.deepStrictEqual(seen.toSorted(), [0, 1, 2, 3, 4])
      })
    )

    virtual(
      "a waiting taker and the outcome of a handler survive an outage of the store",
      Effect.gen(function*() {
        const { context, latch } = yield* freezableTenant
        const [frozen, other] = [yield* inTenant(context)(open()), yield* open()]
        yield* other.queue.offer("before")
        const held = yield* frozen.hold
        yield* latch.close
        const ended = yield* Effect.forkScoped(held.end(Exit.void))
        yield* Effect.sleep("10 seconds")
        assert.isUndefined(ended.pollUnsafe())
        yield* latch.open
        yield* Fiber.join(ended)
        assert.strictEqual((yield* counts).finished, 1)
        const taker = yield* Effect.forkScoped(frozen.next)
        yield* Effect.all([
          latch.close,
          other.queue.offer("during", { id: "b" }),
          Effect.sleep("70 seconds"),
          latch.open
        ])
        assert.deepStrictEqual(yield* Fiber.join(taker), { value: "during", id: "b", attempts: 1 })
      })
    )

    live.slow(
      "takers in two processes receive each element once, and a third process cleans up all of them",
      Effect.gen(function*() {
        const queues = [(yield* open()).queue, (yield* inTenant(yield* otherTenantLayer)(open())).queue]
        const values = Array.from({ length: 250 }, (_, index) => String(index))
        const seen: Array<string> = []
        for (let index = 0; index < 20; index++) {
          yield* Effect.forkScoped(
            Effect.forever(queues[index % 2]!.take((value) => Effect.sync(() => seen.push(value))))
          )
        }
        yield* Effect.forEach(values, (value) => queues[0]!.offer(value), { concurrency: 20 })
        yield* until(counts, ({ finished }) => finished === values.length)
        assert.deepStrictEqual(seen.toSorted(), values.toSorted())
        const { store } = yield* inTenant(yield* otherTenantLayer)(open())
        yield* store.cleanup({ timeToLive: Duration.zero, failedTimeToLive: undefined })
        assert.strictEqual((yield* counts).finished, 0)
        assert.isBelow((yield* allKeys).length, 20)
      })
    )

    virtual(
      "a handler keeps its element while its process lives, and cannot settle it after its lease has expired",
      Effect.gen(function*() {
        const { context, latch } = yield* freezableTenant
        const [first, second] = [yield* inTenant(context)(open()), yield* open()]
        yield* first.queue.offer("mail", { id: "a" })
        const stale = yield* first.hold
        const waiting = yield* Effect.forkScoped(second.hold)
        yield* Effect.sleep("50 seconds")
        assert.isUndefined(waiting.pollUnsafe())
        yield* latch.close
        const current = yield* Fiber.join(waiting)
        yield* latch.open
        assert.isTrue(Exit.isSuccess(yield* stale.end(Exit.void)))
        assert.strictEqual((yield* counts).running, 1)
        yield* current.end(Exit.fail("failure"))
        assert.strictEqual((yield* second.next).attempts, 3)
      })
    )

    virtual(
      "takers that end together share the commit of their outcomes",
      Effect.gen(function*() {
        let commits = 0
        const counted = yield* interceptedTenant({ before: () => Effect.sync(() => void commits++) })
        const { hold, queue } = yield* inTenant(counted)(open())
        const held = yield* Effect.replicateEffect(Effect.andThen(queue.offer("mail"), hold), 20)
        commits = 0
        yield* Effect.forEach(held, ({ end }) => end(Exit.void), { concurrency: "unbounded" })
        assert.isAtMost(commits, 2)
        assert.strictEqual((yield* counts).finished, 20)
      })
    )

    virtual(
      "takers that have lost their leases do not keep the outcome of another taker from being recorded",
      Effect.gen(function*() {
        const { hold, queue } = yield* open()
        const ids = Array.from({ length: 8 }, (_, n) => `lost ${n}`)
        for (const id of ids) yield* queue.offer("mail", { id })
        const lost = yield* Effect.replicateEffect(hold, ids.length, { concurrency: "unbounded" })
        const kept = yield* Effect.andThen(queue.offer("mail"), hold)
        for (const id of ids) yield* Tenant.transact(Mails.remove(id))
        // A heartbeat notices the loss.
        yield* Effect.sleep("25 seconds")
        const ended = Effect.forEach([...lost, kept], ({ end }) => end(Exit.void), { concurrency: "unbounded" })
        yield* Effect.timeoutOption(ended, "1 second")
        assert.deepInclude(yield* counts, { running: 0, finished: 1 })
      })
    )

    live(
      "a handler that outlives its layer keeps its element, and completes it",
      Effect.gen(function*() {
        const scope = yield* Scope.fork(yield* Effect.scope)
        const { hold, queue } = yield* Scope.provide(open(), scope)
        const held = yield* Effect.andThen(queue.offer("mail"), hold)
        yield* Scope.close(scope, Exit.void)
        assert.strictEqual((yield* counts).running, 1)
        yield* held.end(Exit.void)
        assert.strictEqual((yield* counts).finished, 1)
      })
    )

    virtualOnly(itVirtual)(
      "a take stops waiting for the store after two minutes, or when its layer has closed",
      Effect.fnUntraced(
        function*() {
          const { context, latch } = yield* freezableTenant
          const scope = yield* Scope.fork(yield* Effect.scope)
          const { hold, queue } = yield* Scope.provide(inTenant(context)(open()), scope)
          const [first, second] = yield* Effect.replicateEffect(Effect.andThen(queue.offer("mail"), hold), 2)
          yield* latch.close
          yield* Effect.timeout(first!.end(Exit.void), "140 seconds")
          const close = Effect.delay(Scope.close(scope, Exit.void), "1 second")
          yield* Effect.timeout(Effect.all([second!.end(Exit.void), close], { concurrency: 2 }), "20 seconds")
          yield* latch.open
        },
        Effect.scoped,
        Effect.provide(Layer.merge(Layer.provideMerge(Tenant.layer(["outage"]), tracked(backend)), Logger.layer([])))
      ),
      "5 minutes"
    )

    virtual(
      "an element whose process stops during the last attempt has failed",
      Effect.gen(function*() {
        const { context, latch } = yield* freezableTenant
        const [first, second] = [yield* inTenant(context)(open({ maxAttempts: 1 })), yield* open({ maxAttempts: 1 })]
        yield* first.queue.offer("mail")
        const { fiber } = yield* first.hold
        yield* latch.close
        const before = yield* Clock.currentTimeMillis
        yield* Fiber.interrupt(fiber)
        assert.isBelow((yield* Clock.currentTimeMillis) - before, 1_000)
        assert.isTrue(Option.isNone(yield* Effect.timeoutOption(second.next, "1 minute")))
        assert.strictEqual((yield* counts).dead, 1)
        yield* latch.open
      })
    )

    live(
      "an element that is claimed for a taker that has left is released before the layer closes",
      Effect.gen(function*() {
        const [isCommitting, mayCommit] = [Latch.makeUnsafe(false), Latch.makeUnsafe(false)]
        const slow = yield* interceptedTenant({ before: () => Effect.andThen(isCommitting.open, mayCommit.await) })
        const { next, queue } = yield* open()
        yield* queue.offer("mail", { id: "a" })
        const scope = yield* Scope.fork(yield* Effect.scope)
        const taker = yield* Effect.forkChild((yield* Scope.provide(inTenant(slow)(open()), scope)).next)
        yield* isCommitting.await
        yield* Fiber.interrupt(taker)
        yield* Effect.all([Scope.close(scope, Exit.void), mayCommit.open], { concurrency: 2 })
        assert.strictEqual((yield* counts).pending, 1)
        assert.deepStrictEqual(yield* next, { value: "mail", id: "a", attempts: 1 })
      })
    )

    virtual(
      "a take that is interrupted at any step uses no attempt and leaves no element running",
      Effect.gen(function*() {
        const { queue } = yield* open({ maxAttempts: 1 })
        const offer = queue.offer("mail", { id: "a", deduplicate: "untilExecuted" })
        yield* offer
        yield* interruptAtEveryStep(queue.take(() => Effect.void), (operations) =>
          Effect.gen(function*() {
            yield* idle
            assert.include(yield* counts, { running: 0, dead: 0 }, `after ${operations} operations`)
            yield* offer
          }))
      })
    )

    it.effect.skipIf(hasRemoteWatches())("queues follow Effect's TestClock", () =>
      Effect.gen(function*() {
        const { next, queue } = yield* open()
        yield* queue.offer("mail", { delay: "30 days" })
        const taker = yield* Effect.forkScoped(next)
        yield* DgenTest.awaitIdle({ timeout: "1 minute" })
        yield* TestClock.adjust("29 days")
        yield* DgenTest.awaitIdle({ timeout: "1 minute" })
        assert.isUndefined(taker.pollUnsafe())
        yield* TestClock.adjust("1 day")
        assert.strictEqual((yield* Fiber.join(taker)).value, "mail")
      }).pipe(
        Effect.scoped,
        Effect.provide(Layer.merge(Layer.provide(Tenant.layer(["test-clock"]), backend), Logger.layer([])))
      ))
  })
})
