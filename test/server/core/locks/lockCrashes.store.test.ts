/**
 * Tests locked handlers that crash. The message is retried like any crashed message, or dead-lettered at once.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Schedule } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { QueueItems } from "../../../../src/internal/queue/layout.ts"
import { LockedMessages } from "../../../../src/internal/server/storage/layout/layout.ts"
import { inTable } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, makeTests, scan, until } from "../../support.ts"
import { finishWork, type LockedHandler, LockServer, startLockServer } from "./lockServer.ts"

/** Creates a locked handler that crashes on its first `times` attempts. */
const crashingHandler = (times: number, die: Effect.Effect<never> = Effect.die(new Error("connection reset"))) => {
  const attempts: Array<number> = []
  const ids = new Set<string>()
  const locked: LockedHandler = (item, state, context) =>
    Effect.suspend(() => {
      attempts.push(context.attempt)
      ids.add(context.id)
      return attempts.length <= times ? die : Effect.succeed(finishWork(item, state, context))
    })
  return { attempts, ids, locked }
}

const letters = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(LockServer.queue())), (page) => page.items)

/** Asserts that the message is stored neither in the queue nor under the lock. */
const assertNoMessageStored = Effect.gen(function*() {
  assert.isFalse((yield* scan(["LockServer"])).some(inTable(LockedMessages, QueueItems)))
})

const crashes: { readonly [how: string]: Effect.Effect<never> } = {
  "dies": Effect.die(new Error("connection reset")),
  "throws": Effect.sync(() => {
    throw new Error("connection reset")
  }),
  "awaits a rejected promise": Effect.promise(() => Promise.reject(new Error("connection reset"))),
  "interrupts itself": Effect.interrupt
}

storeSuite((name, backend) => {
  const live = makeTests(backend, "lock crashes")

  describe(`${name}: locked handler crashes`, () => {
    for (const [how, crash] of Object.entries(crashes)) {
      live(
        `a cast whose locked handler ${how} once is retried, and the attempt is counted`,
        Effect.gen(function*() {
          const { attempts, ids, locked } = crashingHandler(1, crash)
          const server = yield* startLockServer(locked, { deadLetterThreshold: 3 })
          yield* server.cast("WorkCast", { item: "a" })
          yield* until(server.queueLength, (length) => length === 0)
          assert.deepStrictEqual(attempts, [1, 2])
          assert.strictEqual(ids.size, 1)
          assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock a", "done a"])
          assert.isFalse(yield* server.locked)
          yield* assertNoMessageStored
        })
      )
    }
    for (const consumeK of [1, 3]) {
      live(
        `a call whose locked handler crashes gets the reply of the attempt that succeeds (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const { attempts, locked } = crashingHandler(2)
          const server = yield* startLockServer(locked, { deadLetterThreshold: 3, consumeK })
          assert.strictEqual(yield* server.call("Work", { item: "a" }), "a 3")
          assert.deepStrictEqual(attempts, [1, 2, 3])
        })
      )
      live(
        `a call whose locked handler keeps crashing fails with DeadLettered (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const { attempts, locked } = crashingHandler(Infinity)
          const notifications: Array<string> = []
          const server = yield* startLockServer(locked, { deadLetterThreshold: 2, consumeK }).pipe(
            Effect.provide(
              LockServer.layerDeadLetter(({ attempts, cause, tag }) =>
                Effect.sync(() => void notifications.push(`${tag} ${attempts} ${cause.includes("connection reset")}`))
              )
            )
          )
          const error: any = yield* Effect.flip(server.call("Work", { item: "a" }))
          assert.deepStrictEqual([error._tag, error.attempts], ["DeadLettered", 2])
          assert.include(error.cause, "connection reset")
          assert.deepStrictEqual(attempts, [1, 2])
          const [letter] = yield* letters
          assert.deepStrictEqual([letter!.tag, letter!.payload, letter!.attempts], ["Work", { item: "a" }, 2])
          yield* until(Effect.sync(() => notifications), (lines) => lines.length > 0)
          assert.deepStrictEqual(notifications, ["Work 2 true"])
          assert.strictEqual(yield* server.queueLength, 0)
          assert.isFalse(yield* server.locked)
          yield* assertNoMessageStored
        })
      )
    }
    live(
      "a locked outcome that cannot be written counts as a failed attempt",
      Effect.gen(function*() {
        const server = yield* startLockServer(
          () => Effect.succeed(DgenServer.noReply({ log: [7], count: 0 } as any)),
          { deadLetterThreshold: 2 }
        )
        assert.strictEqual((yield* Effect.flip(server.call("Work", { item: "a" })))._tag, "DeadLettered")
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock a"])
      })
    )
    live(
      "after a locked handler crashes, the next message is handled first and the restart schedule applies",
      Effect.gen(function*() {
        const { locked } = crashingHandler(1)
        let delays = 0
        const restart = Schedule.tap(Schedule.forever, () => Effect.sync(() => void delays++))
        const sender = yield* startLockServer(locked, { consume: false })
        yield* sender.castAll([["WorkCast", { item: "a" }], ["Note", { item: "b" }]])
        const server = yield* startLockServer(locked, { deadLetterThreshold: 3, restart })
        yield* until(server.queueLength, (length) => length === 0)
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "b", "lock a", "done a"])
        assert.strictEqual(delays, 1)
      })
    )
    live(
      "after every commit, a message whose locked handler crashes is queued, under the lock or dead-lettered",
      Effect.gen(function*() {
        const { locked } = crashingHandler(Infinity)
        const counts: Array<number> = []
        const countMessages = Effect.gen(function*() {
          const queue = LockServer.queue()
          return (yield* DgenQueue.length(queue)) + (yield* DgenQueue.deadLetterCount(queue))
        })
        const sender = yield* startLockServer(locked, { consume: false })
        yield* sender.cast("WorkCast", { item: "a" })
        const poller = yield* Effect.forkChild(Effect.forever(
          Effect.flatMap(Tenant.transact(countMessages), (count) => {
            counts.push(count)
            return Effect.yieldNow
          })
        ))
        yield* startLockServer(locked, { deadLetterThreshold: 4 })
        yield* until(letters, (found) => found.length === 1)
        yield* Fiber.interrupt(poller)
        assert.isAbove(counts.length, 0)
        assert.deepStrictEqual([...new Set(counts)], [1])
      })
    )
    for (const [how, crash] of Object.entries(crashes)) {
      live(
        `without a threshold, a cast whose locked handler ${how} is not retried, and can be requeued as a dead letter`,
        Effect.gen(function*() {
          const { attempts, locked } = crashingHandler(1, crash)
          const logs = captureLogs()
          const server = yield* startLockServer(locked).pipe(Effect.provide(logs.layer))
          yield* server.cast("WorkCast", { item: "a" }, { idempotencyKey: "a" })
          yield* until(server.queueLength, (length) => length === 0)
          assert.deepStrictEqual(attempts, [1])
          const kept = yield* letters
          assert.deepStrictEqual(kept.map(({ payload, tag }) => [tag, payload]), [["WorkCast", { item: "a" }]])
          assert.strictEqual(logs.count("dead-lettering the message"), 1)

          yield* Tenant.transact(DgenQueue.requeue(LockServer.queue(), kept[0]!.id))
          assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock a", "done a"])
        })
      )
    }
    for (const operation of ["priorityCall", "priorityCast", "info"] as const) {
      live(
        `an out-of-band message (${operation}) whose locked handler crashes is dropped, and its sender gets HandlerCrashed`,
        Effect.gen(function*() {
          const { attempts, locked } = crashingHandler(Infinity)
          const server = yield* startLockServer(locked, { deadLetterThreshold: 3 })
          const tag = { priorityCall: "Work", priorityCast: "WorkCast", info: "WorkInfo" }[operation]
          const send = server[operation] as (
            tag: string,
            payload: unknown
          ) => Effect.Effect<unknown, DgenServer.CallError>
          assert.strictEqual((yield* Effect.flip(send(tag, { item: "a" })))._tag, "HandlerCrashed")
          assert.deepStrictEqual(attempts, [1])
          assert.strictEqual(yield* server.queueLength, 0)
        })
      )
    }
    live(
      "a message is requeued only once if its locked handler crashes after an operator broke the lock",
      Effect.gen(function*() {
        const begun = yield* Deferred.make<void>()
        const attempts: Array<number> = []
        const locked: LockedHandler = (item, state, context) =>
          Effect.gen(function*() {
            attempts.push(context.attempt)
            if (context.attempt > 1) return finishWork(item, state, context)
            yield* Deferred.succeed(begun, undefined)
            return yield* Effect.onInterrupt(Effect.never, () => Effect.die(new Error("too late")))
          })
        const server = yield* startLockServer(locked, { deadLetterThreshold: 3 })
        yield* server.cast("WorkCast", { item: "a" })
        yield* Deferred.await(begun)
        yield* Tenant.transact(Admin.servers.unlock("LockServer", ["LockServer"]))
        yield* until(server.queueLength, (length) => length === 0)
        assert.deepStrictEqual(attempts, [1, 2])
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock a", "done a"])
      })
    )
    live.startedOnly("a host does not start without a lockTimeout")(
      "a server whose messages lock and whose locks are never broken says so when it starts",
      Effect.gen(function*() {
        const logs = captureLogs()
        const start = (options: DgenServer.Options) =>
          Effect.scoped(Effect.asVoid(startLockServer(() => Effect.never, options))).pipe(Effect.provide(logs.layer))
        yield* start({ lockTimeout: "1 minute" })
        assert.strictEqual(logs.count("lockTimeout"), 0)
        yield* start({})
        assert.strictEqual(logs.count("lockTimeout"), 1)
        yield* start({ lockTimeout: "Infinity" })
        assert.strictEqual(logs.count("lockTimeout"), 2)
      })
    )
  })
})
