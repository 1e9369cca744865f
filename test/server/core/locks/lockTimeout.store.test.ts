/** Tests that `lockTimeout` bounds how long a lock is held when only the lock's owner runs the server (rule R18). */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber } from "effect"
import { storeSuite } from "../../../support/storeSuite.ts"
import { makeTests, until } from "../../support.ts"
import {
  finishWork,
  lockBehaviour,
  type LockedHandler,
  LockServer,
  lockServerHandlers,
  startLockServer
} from "./lockServer.ts"

const lockTimeout = "500 millis"

/** One wait of this length fits in `lockTimeout`, and two do not. */
const SLOW_MILLIS = 300

/** Creates a locked handler that hangs in its first `times` runs. */
const makeHangingHandler = (times: number, hang: Effect.Effect<never> = Effect.never) => {
  const events: Array<string> = []
  let runs = 0
  const locked: LockedHandler = (item, state, context) =>
    Effect.suspend(() => {
      events.push(`attempt ${context.attempt}`)
      return ++runs > times
        ? Effect.succeed(finishWork(item, state, context))
        : Effect.onInterrupt(hang, () => Effect.sync(() => events.push("interrupted")))
    })
  return { events, locked }
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "lock timeout")

  describe(`${name}: lockTimeout without another consumer`, () => {
    for (const [path, consumeK] of [["an inline", 1], ["a queued", 2]] as const) {
      test(
        `the lock of ${path} call expires, its handler is interrupted and the call is handled again`,
        Effect.gen(function*() {
          const { events, locked } = makeHangingHandler(1)
          const server = yield* startLockServer(locked, { lockTimeout, consumeK })
          assert.strictEqual(yield* server.call("Work", { item: "a" }), "a 2")
          assert.deepStrictEqual(events, ["attempt 1", "interrupted", "attempt 2"])
        })
      )
    }
    test(
      "a lock expires even if its handler cannot be interrupted",
      Effect.gen(function*() {
        const { locked } = makeHangingHandler(1, Effect.uninterruptible(Effect.never))
        const server = yield* startLockServer(locked, { lockTimeout })
        yield* server.cast("WorkCast", { item: "a" })
        yield* until(server.state, (state) => state?.log.includes("done a") === true)
      })
    )
    test(
      "a lock expires while an action of an earlier message in its batch hangs",
      Effect.gen(function*() {
        const { events, locked } = makeHangingHandler(0)
        const [begun, go] = [Deferred.makeUnsafe<void>(), Deferred.makeUnsafe<void>()]
        const onAction = () => Effect.andThen(Deferred.succeed(begun, undefined), Deferred.await(go))
        const server = yield* LockServer.start(lockBehaviour, { tuid: ["LockServer"], lockTimeout, consumeK: 2 }).pipe(
          Effect.provide(lockServerHandlers(locked, onAction))
        )
        yield* server.castAll([["Note", { item: "notify" }], ["WorkCast", { item: "a" }]])
        yield* Deferred.await(begun)
        yield* until(server.locked, (isLocked) => !isLocked)
        yield* Deferred.succeed(go, undefined)
        yield* until(server.queueLength, (length) => length === 0)
        assert.deepStrictEqual(events, ["attempt 2"])
      })
    )
    test(
      "the actions of earlier messages in its batch count towards the timeout of a lock",
      Effect.gen(function*() {
        const { events, locked } = makeHangingHandler(0)
        const slow: LockedHandler = (item, state, context) =>
          Effect.delay(locked(item, state, context), context.attempt === 1 ? SLOW_MILLIS : 0)
        const server = yield* LockServer.start(lockBehaviour, { tuid: ["LockServer"], lockTimeout, consumeK: 2 }).pipe(
          Effect.provide(lockServerHandlers(slow, () => Effect.sleep(SLOW_MILLIS)))
        )
        yield* server.castAll([["Note", { item: "notify" }], ["WorkCast", { item: "a" }]])
        yield* until(server.queueLength, (length) => length === 0)
        assert.deepStrictEqual(events, ["attempt 2"])
      })
    )
    test(
      "a rerun of the locked handler does not restart the timeout of its lock",
      Effect.gen(function*() {
        const begun = Deferred.makeUnsafe<void>()
        const locked: LockedHandler = (item, state, context) =>
          Effect.as(
            Effect.andThen(Deferred.succeed(begun, undefined), Effect.sleep(context.attempt === 1 ? SLOW_MILLIS : 0)),
            finishWork(item, state, context)
          )
        const server = yield* startLockServer(locked, { lockTimeout })
        const call = yield* Effect.forkChild(server.call("Work", { item: "a" }))
        yield* Deferred.await(begun)
        yield* server.info("NoteInfo", { item: "overlaps" })
        assert.strictEqual(yield* Fiber.join(call), "a 2")
      })
    )
    for (const consume of [true, false]) {
      test(
        `the lock of a priority call expires, and its sender receives LockFenced (consume ${consume})`,
        Effect.gen(function*() {
          const { events, locked } = makeHangingHandler(1)
          const server = yield* startLockServer(locked, { lockTimeout, consume })
          const error = yield* Effect.flip(server.priorityCall("Work", { item: "a" }))
          assert.strictEqual(error._tag, "LockFenced")
          assert.deepStrictEqual(events, ["attempt 1", "interrupted"])
          assert.isFalse(yield* server.locked)
        })
      )
    }
    test(
      "a message whose locked handler always hangs is dead-lettered, and the dead-letter handler runs",
      Effect.gen(function*() {
        const { locked } = makeHangingHandler(Infinity)
        const reported = yield* Deferred.make<number>()
        const server = yield* startLockServer(locked, { lockTimeout, deadLetterThreshold: 2 }).pipe(
          Effect.provide(
            LockServer.layerDeadLetter(({ attempts }) => Effect.asVoid(Deferred.succeed(reported, attempts)))
          )
        )
        const call = yield* Effect.forkChild(Effect.flip(server.call("Work", { item: "a" })))
        assert.strictEqual(yield* Deferred.await(reported), 2)
        assert.strictEqual((yield* Fiber.join(call))._tag, "DeadLettered")
        assert.strictEqual(yield* server.call("Count", { by: 1 }), 1)
      })
    )
  })
})
