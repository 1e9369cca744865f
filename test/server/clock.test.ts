/**
 * Tests time-dependent server behaviour on a test clock. Uses only the memory backend, because file I/O needs real
 * time.
 */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Fiber, Layer, Logger, type Scope } from "effect"
import { type Backend, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { TestClock } from "effect/testing"
import * as Header from "../../src/internal/server/storage/rows/header.ts"
import { MAX_CALL_TIMEOUT_MILLIS } from "../../src/internal/store/table/limits.ts"
import { idle } from "../support/idle.ts"
import { pass } from "../support/virtualTime.ts"
import {
  failureBehaviour,
  FailureServer,
  type Run,
  startFailureServer,
  submitMessages
} from "./core/deadLetters/failureServer.ts"
import {
  finishWork,
  type LockedHandler,
  LockServer,
  makeBlockingHandler,
  startLockServer
} from "./core/locks/lockServer.ts"
import {
  failureOf,
  inTenant,
  interceptedTenant,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  serverKeys,
  waitingCalls
} from "./support.ts"

const itWithTestClock = (
  title: string,
  test: Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) =>
  it.effect(title, () =>
    test.pipe(
      Effect.provide(Tenant.layer(["clock"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
      Effect.provide(Logger.layer([]))
    ))

describe("lock timeouts", () => {
  const startElsewhere = (...args: Parameters<typeof startLockServer>) =>
    Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startLockServer(...args)))

  itWithTestClock(
    "a lock never expires by default",
    Effect.gen(function*() {
      const { begun, go, locked } = yield* makeBlockingHandler
      yield* startElsewhere(locked)
      const server = yield* startLockServer(locked)
      const call = yield* Effect.forkChild(server.call("Work", { item: "a" }, { timeout: "1 hour" }))
      yield* begun
      yield* pass("50 minutes")
      assert.isTrue(yield* server.locked)
      yield* go
      assert.strictEqual(yield* Fiber.join(call), "a 1")
    })
  )
  /** A locked handler that hangs on the first attempt. `begun` completes when that attempt has started. */
  const hangsOnce = Effect.map(Deferred.make<void>(), (begun) => {
    const runs: Array<string> = []
    const locked: LockedHandler = (item, state, context) => {
      runs.push(`${item} ${context.attempt}`)
      return context.attempt === 1
        ? Effect.andThen(Deferred.succeed(begun, undefined), Effect.never)
        : Effect.succeed(finishWork(item, state, context))
    }
    return { begun: Deferred.await(begun), locked, runs }
  })

  itWithTestClock(
    "a lock is broken exactly at lockTimeout, and its message is handled again immediately",
    Effect.gen(function*() {
      const { begun, locked, runs } = yield* hangsOnce
      yield* startElsewhere(locked)
      const client = yield* LockServer.client()
      const call = yield* Effect.forkChild(client.call("Work", { item: "a" }, { timeout: "1 hour" }))
      yield* begun
      yield* startLockServer(locked, { lockTimeout: "10 minutes" })
      yield* pass("599 seconds")
      assert.isTrue(yield* client.locked)
      assert.strictEqual(yield* client.queueLength, 1)
      assert.deepStrictEqual(runs, ["a 1"])
      yield* pass("1 seconds")
      assert.strictEqual(yield* Fiber.join(call), "a 2")
      assert.isFalse(yield* client.locked)
      assert.deepStrictEqual(runs, ["a 1", "a 2"])
      assert.strictEqual(yield* client.queueLength, 0)
    })
  )
  itWithTestClock(
    "a consumer that starts later breaks an expired lock immediately",
    Effect.gen(function*() {
      const { begun, locked } = yield* hangsOnce
      yield* startElsewhere(locked)
      const client = yield* LockServer.client()
      const call = yield* Effect.forkChild(client.call("Work", { item: "a" }, { timeout: "2 hours" }))
      yield* begun
      yield* pass("1 hour")
      assert.isTrue(yield* client.locked)
      yield* startLockServer(locked, { lockTimeout: "1 hour" })
      assert.strictEqual(yield* Fiber.join(call), "a 2")
    })
  )
  itWithTestClock(
    "a lock whose owner's clock is ahead is broken lockTimeout after the consumer first saw it",
    Effect.gen(function*() {
      const { begun, locked } = yield* hangsOnce
      yield* startElsewhere(locked)
      const client = yield* LockServer.client()
      const call = yield* Effect.forkChild(client.call("Work", { item: "a" }, { timeout: "24 hours" }))
      yield* begun
      const { header } = yield* serverKeys(["LockServer"])
      const [row] = yield* rowsUnder(header)
      const stored: any = Header.decode(row!.value)
      const lock = { ...stored.success.lock, millis: 365 * 24 * 60 * 60 * 1_000 }
      yield* overwrite([{ op: "set", key: header, value: Header.encode({ ...stored.success, lock }) }])
      yield* startLockServer(locked, { lockTimeout: "10 minutes" })
      yield* pass("599 seconds")
      assert.isTrue(yield* client.locked)
      yield* pass("1 seconds")
      assert.strictEqual(yield* Fiber.join(call), "a 2")
    })
  )
  itWithTestClock(
    "a server's scope closes while the clock is frozen",
    Effect.gen(function*() {
      const { begun, locked } = yield* hangsOnce
      const client = yield* LockServer.client()
      yield* Effect.scoped(Effect.gen(function*() {
        yield* startLockServer(locked, { shutdownGrace: "20 millis" })
        yield* client.cast("WorkCast", { item: "a" })
        yield* begun
      }))
      assert.isFalse(yield* client.locked)
      assert.strictEqual(yield* client.queueLength, 1)
    })
  )
})

describe("call timeouts", () => {
  itWithTestClock(
    "a call times out after five seconds by default",
    Effect.gen(function*() {
      const server = yield* startFailureServer({ consume: false })
      const call = yield* Effect.forkChild(server.call("Log"))
      yield* pass("4999 millis")
      assert.isUndefined(call.pollUnsafe())
      yield* pass("1 millis")
      const error: any = yield* failureOf(call)
      assert.deepStrictEqual([error._tag, error.timeoutMillis], ["CallTimeout", 5_000])
    })
  )
  itWithTestClock(
    "waiting markers of dead callers are deleted only when they are older than the maximum call timeout",
    Effect.gen(function*() {
      const keys = yield* serverKeys(["FailureServer"])
      const writeWaitingMarker = (millis: number, id: number) =>
        overwrite([{ op: "set", key: keys.waitingKey(millis, new Uint8Array(20), id), value: Uint8Array.of(1) }])
      const hour = 60 * 60 * 1_000
      yield* TestClock.adjust("1000 hours")
      const server = yield* startFailureServer()
      const now = 1_000 * hour
      const limit = MAX_CALL_TIMEOUT_MILLIS
      for (let i = 0; i < 600; i++) yield* writeWaitingMarker(now - limit - 2 * hour - i, i)
      yield* writeWaitingMarker(now - limit, 1_000)
      yield* writeWaitingMarker(now - 1, 1_001)
      // A consumer sweeps when it is idle, and each sweep deletes a limited number of waiting markers.
      for (let i = 0; i < 4; i++) {
        yield* pass("11 minutes")
        yield* server.castAll(submitMessages(`${i}`))
        yield* idle
      }
      const left = (yield* waitingCalls(["FailureServer"])).map((row) => Tuple.unpack(row.key, keys.waiting.length)[2])
      assert.deepStrictEqual(left, [1_000, 1_001])
    })
  )
})

describe("consumer restart backoff", () => {
  itWithTestClock(
    "a crashing consumer restarts quickly at first and backs off to every thirty seconds",
    Effect.gen(function*() {
      const runs: Array<Run> = []
      const server = yield* FailureServer.start(failureBehaviour(runs), { tuid: ["FailureServer"] })
      yield* server.castAll(submitMessages(["a", "crash"]))
      yield* idle
      assert.strictEqual(runs.length, 1)
      yield* pass("24 millis")
      assert.strictEqual(runs.length, 1)
      yield* pass("26 millis")
      assert.strictEqual(runs.length, 2)
      for (let i = 0; i < 60; i++) yield* pass("1 seconds")
      const early = runs.length
      assert.isAtLeast(early, 9)
      assert.isAtMost(early, 14)
      for (let i = 0; i < 20; i++) yield* pass("30 seconds")
      assert.isAtLeast(runs.length - early, 19)
      assert.isAtMost(runs.length - early, 41)
    })
  )
})

describe("fallback polls", () => {
  itWithTestClock(
    "the fallback polls of idle servers are spread over time",
    Effect.gen(function*() {
      let polls = 0
      const countingTenant = yield* interceptedTenant({ watched: () => Effect.sync(() => void polls++) })
      const count = 200
      for (let i = 0; i < count; i++) {
        yield* inTenant(countingTenant)(FailureServer.start(failureBehaviour(), { tuid: ["idle", i] }))
      }
      yield* idle
      polls = 0
      const pollsPerMinute: Array<number> = []
      for (let minute = 0; minute < 30; minute++) {
        yield* pass("1 minute")
        pollsPerMinute.push(polls)
        polls = 0
      }
      const all = pollsPerMinute.reduce((sum, minutePolls) => sum + minutePolls, 0)
      assert.isAtLeast(all, count)
      assert.isAtMost(Math.max(...pollsPerMinute), count / 5)
    })
  )
})
