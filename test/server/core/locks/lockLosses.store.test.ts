/**
 * Tests locks whose owner finishes too late or never. The lock is broken, its owner cannot commit, and its message is
 * not lost (rule R18).
 */
import { assert, describe } from "@effect/vitest"
import { Clock, Deferred, Effect, Exit, Fiber, Option, Scope } from "effect"
import { Admin, DgenQueue, type DgenServer, Tenant } from "effect-dgen"
import { LockedMessages } from "../../../../src/internal/server/storage/layout/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import type { LockInfo } from "../../../../src/internal/tools/admin/servers/problems.ts"
import { inTable } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { withoutHost } from "../../hostable.ts"
import {
  captureLogs,
  failureOf,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  scan,
  serverKeys,
  touches,
  until
} from "../../support.ts"
import { finishWork, type LockedHandler, LockServer, makeBlockingHandler, startLockServer } from "./lockServer.ts"

/**
 * Short enough to keep the tests fast, but longer than the lock owner's commit takes on a busy disk. The clock keeps
 * advancing for waiting consumers while that commit is synced.
 */
const lockTimeout = "1 second" as const

/** Starts the same server in a separate tenant layer. */
const startInOtherLayer = (locked: LockedHandler, options: DgenServer.Options = {}) =>
  Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startLockServer(locked, options)))

/** Creates a locked handler that finishes immediately and records its runs. */
const immediateHandler = () => {
  const runs: Array<string> = []
  const locked: LockedHandler = (item, state, context) =>
    Effect.sync(() => {
      runs.push(`${item} ${context.attempt}`)
      return finishWork(item, state, context)
    })
  return { runs, locked }
}

const readLock = Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"]))

/** Asserts that neither the lock nor its message is still stored. */
const assertNoLockStored = Effect.gen(function*() {
  assert.isTrue(Option.isNone(yield* readLock))
  assert.isFalse((yield* scan(["LockServer"])).some(inTable(LockedMessages)))
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "losses")

  describe(`${name}: broken locks`, () => {
    // A commit of several megabytes needs a longer timeout.
    for (const [item, lockTimeout] of [["small", "1 second"], ["x".repeat(3_000_000), "4 seconds"]] as const) {
      live(
        `another consumer handles the message of a lock owner that never finishes (${item.length} bytes)`,
        Effect.gen(function*() {
          const { begun, locked } = yield* makeBlockingHandler
          const stalled = yield* startInOtherLayer(locked)
          const client = yield* LockServer.client()
          const call = yield* Effect.forkChild(client.call("Work", { item }, { timeout: "20 seconds" }))
          yield* begun
          assert.isTrue(yield* client.locked)
          // A stopping handle keeps its lock for the grace period, and does not take the message again once the lock is
          // broken.
          yield* Effect.forkChild(stalled.stop(), { startImmediately: true })
          // The new consumer finds the lock held and has no work. Only the lock timeout wakes it.
          const { locked: other, runs } = immediateHandler()
          const server = yield* startLockServer(other, { lockTimeout })
          assert.strictEqual(yield* Fiber.join(call), `${item} 2`)
          assert.deepStrictEqual(runs, [`${item} 2`])
          const short = item.slice(0, 9)
          assert.deepStrictEqual(yield* server.call("Log"), [`lock ${short}`, `lock ${short}`, `done ${short}`])
          yield* assertNoLockStored
        })
      )
    }
    live(
      "when a lock owner never finishes, waiting messages are handled in order and its message is handled once",
      Effect.gen(function*() {
        const { begun, locked } = yield* makeBlockingHandler
        yield* withoutHost(startInOtherLayer(locked))
        const { locked: other } = immediateHandler()
        const server = yield* startLockServer(other, { lockTimeout, consumeK: 3 })
        yield* Effect.forkChild(
          LockServer.client().pipe(Effect.flatMap((client) => client.cast("WorkCast", { item: "a" })))
        )
        yield* Effect.raceFirst(begun, until(server.priorityCall("Log"), (log) => log.includes("done a")))
        yield* server.castAll([["Note", { item: "1" }], ["Note", { item: "2" }]])
        const log = yield* until(server.priorityCall("Log"), (log) => log.includes("done a") && log.includes("2"))
        assert.deepStrictEqual(log.filter((line) => line === "1" || line === "2"), ["1", "2"])
        assert.strictEqual(log.filter((line) => line === "done a").length, 1)
      })
    )
    live(
      "breaking a lock requeues its message in the same commit, and the owner is interrupted and writes nothing",
      Effect.gen(function*() {
        const { begun, locked } = yield* makeBlockingHandler
        const client = yield* LockServer.client()
        const logs = captureLogs()
        const interrupted = yield* Deferred.make<void>()
        const slow = yield* startInOtherLayer(
          (item, state, context) =>
            Effect.onInterrupt(locked(item, state, context), () => Deferred.succeed(interrupted, undefined)),
          { shutdownGrace: 0 }
        ).pipe(withoutHost, Effect.provide(logs.layer))
        const call = yield* Effect.forkChild(client.call("Work", { item: "a" }, { timeout: "20 seconds" }))
        assert.strictEqual((yield* begun).attempt, 1)
        const { locked: other, runs } = immediateHandler()
        const { header } = yield* serverKeys(["LockServer"])
        const lengths: Array<number> = []
        const context = yield* Effect.context<Tenant.Tenant>()
        const tenant = yield* interceptedTenant({
          after: ({ mutations }) =>
            mutations.some(touches(header))
              ? Effect.map(Effect.provideContext(Effect.orDie(client.queueLength), context), (length) => {
                lengths.push(length)
              })
              : Effect.void
        })
        // The timeout is long enough to stop the first handle, should that handle take the message again.
        yield* inTenant(tenant)(startLockServer(other, { lockTimeout: "3 seconds" }))
        yield* Deferred.await(interrupted)
        // Either consumer may take the message next. In both cases it is the second attempt.
        yield* Effect.raceFirst(Fiber.join(call), until(client.locked, (locked) => locked))
        yield* slow.stop()
        assert.strictEqual(yield* Fiber.join(call), "a 2")
        assert.deepStrictEqual(runs, ["a 2"])
        assert.isTrue(lengths.every((length) => length <= 1))
        assert.strictEqual(lengths[0], 1)
        yield* until(Effect.sync(() => logs.count("was broken")), (count) => count >= 1)
        yield* assertNoLockStored
      })
    )
    live(
      "an inline call whose lock is broken is handled again, and its caller gets the reply",
      Effect.gen(function*() {
        const begun = yield* Deferred.make<void>()
        const ids = new Set<string>()
        const locked: LockedHandler = (item, state, context) =>
          Effect.gen(function*() {
            ids.add(context.id)
            if (context.attempt > 1) return finishWork(item, state, context)
            yield* Deferred.succeed(begun, undefined)
            return yield* Effect.never
          })
        const server = yield* withoutHost(startLockServer(locked))
        const call = yield* Effect.forkChild(server.call("Work", { item: "a" }, { timeout: "20 seconds" }))
        yield* Deferred.await(begun)
        assert.strictEqual(yield* server.queueLength, 1)
        yield* startInOtherLayer(locked, { lockTimeout, consumeK: 3 })
        assert.strictEqual(yield* Fiber.join(call), "a 2")
        assert.strictEqual(ids.size, 1)
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock a", "done a"])
        assert.strictEqual(yield* server.queueLength, 0)
        yield* assertNoLockStored
      })
    )
    live(
      "a priority call whose lock is broken fails with LockFenced and is not requeued",
      Effect.gen(function*() {
        const { begun, locked } = yield* makeBlockingHandler
        const server = yield* withoutHost(startLockServer(locked))
        const call = yield* Effect.forkChild(server.priorityCall("Work", { item: "a" }, { timeout: "20 seconds" }))
        yield* begun
        yield* startInOtherLayer(immediateHandler().locked, { lockTimeout })
        const error: any = yield* failureOf(call)
        assert.deepStrictEqual([error._tag, error.requeued], ["LockFenced", false])
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a"])
        assert.strictEqual(yield* server.queueLength, 0)
        yield* assertNoLockStored
      })
    )
    live(
      "a message whose locked handler always exceeds the lock timeout is dead-lettered",
      Effect.gen(function*() {
        const attempts: Array<number> = []
        const locked: LockedHandler = (_item, _state, context) =>
          Effect.gen(function*() {
            attempts.push(context.attempt)
            // Runs until the lock is broken.
            return yield* Effect.never
          })
        const options = { lockTimeout, deadLetterThreshold: 2 }
        const logs = captureLogs()
        const one = yield* startLockServer(locked, { ...options, consumeK: 2 }).pipe(Effect.provide(logs.layer))
        yield* startInOtherLayer(locked, options).pipe(Effect.provide(logs.layer))
        const error: any = yield* Effect.flip(one.call("Work", { item: "a" }, { timeout: "20 seconds" }))
        assert.deepStrictEqual([error._tag, error.attempts], ["DeadLettered", 2])
        assert.deepStrictEqual(attempts, [1, 2])
        const letters = (yield* Tenant.transact(DgenQueue.peekDeadLetters(LockServer.queue()))).items
        assert.deepStrictEqual(letters.map(({ attempts, payload, tag }) => [tag, payload, attempts]), [
          ["Work", { item: "a" }, 2]
        ])
        assert.deepStrictEqual(yield* one.call("Log"), ["lock a", "lock a"])
        yield* until(Effect.sync(() => logs.count("times and was dead-lettered")), (count) => count === 1)
        yield* assertNoLockStored
      })
    )
    for (
      const [how, end] of [
        ["closing the scope", (_server: unknown, scope: Scope.Closeable) => Scope.close(scope, Exit.void)],
        ["stop", (server: { readonly stop: () => Effect.Effect<void> }) => server.stop()]
      ] as const
    ) {
      live.startedOnly("calls in the host's process are inline, and end with the host")(
        `a message whose lock is released by ${how} is handled at the next start, with no failed attempt`,
        Effect.gen(function*() {
          const { begun, locked } = yield* makeBlockingHandler
          const scope = yield* Scope.fork(yield* Effect.scope)
          const server = yield* startLockServer(locked, { deadLetterThreshold: 1, shutdownGrace: 0 }).pipe(
            Effect.provideService(Scope.Scope, scope)
          )
          const client = yield* LockServer.client()
          const call = yield* Effect.forkChild(client.call("Work", { item: "a" }, { timeout: "20 seconds" }))
          yield* begun
          yield* server.cast("Note", { item: "queued" })
          yield* end(server as any, scope)
          assert.isFalse(yield* client.locked)
          assert.strictEqual(yield* client.queueLength, 2)
          const { locked: other, runs } = immediateHandler()
          const again = yield* startLockServer(other)
          assert.strictEqual(yield* Fiber.join(call), "a 1")
          assert.deepStrictEqual(runs, ["a 1"])
          assert.deepStrictEqual(yield* again.call("Log"), ["lock a", "queued", "lock a", "done a"])
          yield* assertNoLockStored
          yield* Scope.close(scope, Exit.void)
        })
      )
      live.startedOnly("calls in the host's process are inline, and end with the host")(
        `an inline call whose lock is released by ${how} fails with ServerStopped and is handled at the next start`,
        Effect.gen(function*() {
          const { begun, locked } = yield* makeBlockingHandler
          const scope = yield* Scope.fork(yield* Effect.scope)
          const server = yield* startLockServer(locked, { shutdownGrace: 0 }).pipe(
            Effect.provideService(Scope.Scope, scope)
          )
          const call = yield* Effect.forkChild(server.call("Work", { item: "a" }))
          const { id } = yield* begun
          yield* server.cast("Note", { item: "queued" })
          yield* end(server as any, scope)
          assert.strictEqual((yield* failureOf(call))._tag, "ServerStopped")
          const client = yield* LockServer.client()
          assert.isFalse(yield* client.locked)
          yield* Scope.close(scope, Exit.void)
          assert.deepStrictEqual(yield* client.state, { log: ["lock a"], count: 0 })
          assert.strictEqual(yield* client.queueLength, 2)
          const ids: Array<string> = []
          const again = yield* startLockServer((item, state, context) =>
            Effect.sync(() => {
              ids.push(`${context.id} ${context.attempt}`)
              return finishWork(item, state, context)
            })
          )
          yield* until(again.queueLength, (length) => length === 0)
          assert.deepStrictEqual(ids, [`${id} 1`])
          assert.deepStrictEqual(yield* again.call("Log"), ["lock a", "queued", "lock a", "done a"])
          yield* assertNoLockStored
        })
      )
    }
    for (const inline of [true, false]) {
      live(
        `when an operator breaks a lock, the message is requeued and the owner is interrupted (${
          inline ? "inline" : "queued"
        } call)`,
        Effect.gen(function*() {
          const runs: Array<string> = []
          const begun = yield* Deferred.make<void>()
          const server = yield* startLockServer((item, state, context) =>
            Effect.gen(function*() {
              runs.push(`${item} ${context.attempt}`)
              if (context.attempt > 1) return finishWork(item, state, context)
              yield* Deferred.succeed(begun, undefined)
              return yield* Effect.never
            })
          )
          const client = yield* LockServer.client()
          const call = yield* Effect.forkChild((inline ? server : client).call("Work", { item: "a" }))
          yield* Deferred.await(begun)
          assert.isTrue(yield* Tenant.transact(Admin.servers.unlock("LockServer", ["LockServer"])))
          assert.strictEqual(yield* Fiber.join(call), "a 2")
          assert.deepStrictEqual(runs, ["a 1", "a 2"])
          assert.isFalse(yield* Tenant.transact(Admin.servers.unlock("LockServer", ["LockServer"])))
          assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock a", "done a"])
          yield* assertNoLockStored
        })
      )
    }
    live(
      "reading or breaking the lock of a server that does not exist fails with NameNotFound",
      Effect.gen(function*() {
        yield* startLockServer(() => Effect.never)
        for (const operation of [Admin.servers.lock, Admin.servers.unlock]) {
          const error = yield* Effect.flip(
            Tenant.transact<unknown, { readonly _tag: string }>(operation("LockServer", ["missing"]))
          )
          assert.deepInclude<object>(error, { _tag: "NameNotFound", kind: "server" })
        }
        assert.deepStrictEqual(yield* scan(["missing"]), [])
        const error = yield* Effect.flip(Tenant.transact(Admin.servers.lock("LockServer", [])))
        assert.deepInclude(error, { _tag: "InvalidOption", option: "tuid" })
      })
    )
    live(
      "a rerun of a locked handler keeps the token and the acquisition time of its lock",
      Effect.gen(function*() {
        const { begun, go, locked } = yield* makeBlockingHandler
        const tenant = yield* CurrentTenant
        const currentLock = Effect.provideService(Effect.map(readLock, Option.getOrThrow), CurrentTenant, tenant)
        const seen: Array<LockInfo> = []
        const server = yield* startLockServer((item, state, context) =>
          Effect.andThen(Effect.map(Effect.orDie(currentLock), (lock) => seen.push(lock)), locked(item, state, context))
        )
        const call = yield* Effect.forkChild(server.call("Work", { item: "a" }))
        yield* begun
        yield* server.priorityCast("Note", { item: "b" })
        yield* until(Clock.currentTimeMillis, (now) => now > seen[0]!.acquiredAt.epochMilliseconds)
        assert.deepStrictEqual(yield* currentLock, seen[0])
        yield* go
        yield* Fiber.join(call)
        assert.deepStrictEqual(seen, [seen[0], seen[0]])
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "b", "done a"])
      })
    )
  })
})
