/** Tests the watch loop on a store whose watches the test fires, fails or loses. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Layer } from "effect"
import { Backend, BackendError, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { TestClock } from "effect/testing"
import type { LocalNotifier } from "../../../src/internal/backend/shared/localNotifier.ts"
import * as Bytes from "../../../src/internal/base/encoding/bytes.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { transact } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { waitUntil, type WatchLoop, withWatchLoop } from "../../../src/internal/store/watches/watchLoop.ts"
import { interruptAtEveryStep } from "../../support/interrupting.ts"
import { pass } from "../../support/virtualTime.ts"

const storeError = (reason: BackendError.Reason) => new BackendError.BackendError({ reason })

const setup = Effect.gen(function*() {
  const memory = Context.get(yield* Layer.build(MemoryBackend.layer), Backend.Backend)
  const armed = new Set<Backend.WatchRequest>()
  const store = { armedCount: 0, losesNextResponse: false }
  const begin = Effect.map(memory.begin, (driver): Backend.DriverTransaction => ({
    readVersion: driver.readVersion,
    get: (key) => driver.get(key),
    getRange: (from, to, options) => driver.getRange(from, to, options),
    close: () => driver.close(),
    commit: ({ mutations, readConflicts, watches, writeConflicts }, onPreCommit) =>
      Effect.tap(driver.commit({ mutations, readConflicts, writeConflicts, watches: [] }, onPreCommit), () => {
        if (store.losesNextResponse && watches.length > 0) {
          store.losesNextResponse = false
          return Effect.fail(storeError(new BackendError.CommitUnknown({ message: "lost" })))
        }
        for (const watch of watches) {
          store.armedCount++
          armed.add(watch)
          watch.onCancel = () => armed.delete(watch)
        }
        return Effect.void
      })
  }))
  const backend = Layer.succeed(Backend.Backend, { ...memory, commitCanBeUnknown: true, begin })
  const tenant = yield* Effect.provide(
    CurrentTenant,
    yield* Layer.build(Layer.provide(Tenant.layer(["watch"]), backend))
  )
  const keys = Array.from({ length: 33 }, (_, index) => Tuple.pack([index], tenant.userPrefix))
  const notifier = memory.notifier as LocalNotifier
  /** Repeats `body` in a forked watch loop, and returns the live list of its results. */
  const start = Effect.fnUntraced(function*<A>(body: (tx: Attempt, loop: WatchLoop) => A) {
    const results: Array<A> = []
    const fiber = yield* Effect.forkChild(withWatchLoop(tenant, (loop) => {
      const read = transact(tenant, Effect.map(CurrentAttempt, (tx) => body(tx, loop)))
      return Effect.forever(loop.iterate(Effect.map(read, (result) => results.push(result))))
    }))
    yield* pass(0)
    return { results, fiber }
  })
  return { armed, store, tenant, keys, key: keys[0]!, notifier, start }
})

describe("a watch loop", () => {
  it.effect("replaces only the watch that fired, in one transaction", () =>
    Effect.gen(function*() {
      const { armed, keys, start, store } = yield* setup
      const { fiber, results } = yield* start((tx, loop) => keys.filter((key) => loop.watch(tx, key)))
      Array.from(armed)[7]!.fire()
      yield* pass(0)
      assert.deepStrictEqual(results, [keys, [keys[7]!]])
      assert.deepStrictEqual([store.armedCount, armed.size], [34, 33])
      yield* Fiber.interrupt(fiber)
      assert.isEmpty(armed)
    }))

  it.effect("replaces a lost watch within 30 seconds, even while another key keeps changing", () =>
    Effect.gen(function*() {
      const { key, keys, notifier, start } = yield* setup
      const { results } = yield* start((tx, loop) => loop.watch(tx, key) && loop.watch(tx, keys[1]!))
      for (let i = 0; i < 60; i++) {
        notifier.notify(Bytes.toLatin1(key))
        yield* pass(500)
      }
      assert.include(results.slice(1), true)
    }))

  it.effect("a poll keeps a watch that survives reconnects, and still has its key read", () =>
    Effect.gen(function*() {
      const { armed, key, start, store } = yield* setup
      const { results } = yield* start((tx, loop) => loop.watch(tx, key))
      for (const watch of armed) watch.survivesReconnects = true
      yield* pass("30 seconds")
      assert.isTrue(results[1])
      assert.strictEqual(store.armedCount, 1)
    }))

  it.effect("cancels the watch of a key that an iteration no longer names", () =>
    Effect.gen(function*() {
      const { armed, keys, notifier, start } = yield* setup
      let index = 0
      yield* start((tx, loop) => {
        loop.watch(tx, keys[index++]!)
        loop.wakeAfter(100)
      })
      yield* TestClock.adjust(250)
      assert.deepStrictEqual(Array.from(armed, ({ key }) => key), [keys[2]!])
      assert.strictEqual(notifier.count(Bytes.toLatin1(keys[0]!)), 0)
    }))

  it.effect("does not miss a local notification between its read and its wait", () =>
    Effect.gen(function*() {
      const { key, notifier, tenant } = yield* setup
      let reads = 0
      const read = Effect.sync(() => ++reads === 1 ? void notifier.notify(Bytes.toLatin1(key)) : reads)
      assert.strictEqual(yield* waitUntil(tenant, key, () => read), 2)
    }))

  it.effect("reads again after a commit with an unknown result, whose watches may not be armed", () =>
    Effect.gen(function*() {
      const { armed, key, keys, start, store } = yield* setup
      store.losesNextResponse = true
      yield* start((tx, loop) => {
        tx.set(keys[1]!, key)
        loop.watch(tx, key)
      })
      assert.strictEqual(armed.size, 1)
    }))

  it.effect("does not wait for a key that only a failed attempt named", () =>
    Effect.gen(function*() {
      const { key, start } = yield* setup
      let runs = 0
      const { results } = yield* start((tx, loop) => {
        if (++runs !== 3) loop.watch(tx, key)
        if (runs === 1) loop.wake()
        if (runs === 2) tx.fail(new BackendError.Conflict({ message: "conflict" }))
        return runs
      })
      assert.deepStrictEqual(results, [1, 3, 4])
    }))

  it.effect("fails when the store can no longer watch a key, and cancels its other watches", () =>
    Effect.gen(function*() {
      const { armed, keys, start } = yield* setup
      const { fiber } = yield* start((tx, loop) => keys.map((key) => loop.watch(tx, key)))
      const error = storeError(new BackendError.Unavailable({ message: "down" }))
      Array.from(armed)[0]!.fail(error)
      assert.deepStrictEqual(yield* Fiber.await(fiber), Exit.fail(error))
      assert.isEmpty(armed)
    }))

  it.live("leaves no watch and no listener, wherever it is interrupted", () =>
    Effect.gen(function*() {
      const { armed, key, notifier, tenant } = yield* setup
      const wait = withWatchLoop(tenant, (loop) =>
        loop.iterate(transact(
          tenant,
          Effect.map(CurrentAttempt, (tx) => {
            loop.watch(tx, key)
            loop.wakeAfter(1)
          })
        )))
      yield* interruptAtEveryStep(
        wait,
        () => Effect.sync(() => assert.deepStrictEqual([armed.size, notifier.count(Bytes.toLatin1(key))], [0, 0]))
      )
    }))
})
