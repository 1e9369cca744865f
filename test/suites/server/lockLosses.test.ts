/**
 * What becomes of a lock whose holder does not come back, or comes back too late: it is broken, its holder fenced, and
 * its message not lost (rules R18, R19).
 */
import { assert, describe } from "@effect/vitest"
import { Clock, Deferred, Effect, Exit, Fiber, Option, Scope } from "effect"
import { Admin, type DgenServer, DgenQueue, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../../src/internal/tenant/service.ts"
import { storeSuite } from "../store.ts"
import { LockServer, finishWork, makeBlockingHandler, type LockedHandler, startLockServer } from "./lockServer.ts"
import { otherTenantLayer, failureOf, inTenant, captureLogs, serverKeys, scan, interceptedTenant, makeTests, touches, until } from "./support.ts"

/**
 * Short, so that tests end soon, and longer than a holder's commit takes on a disk that others use, too: while it is synced,
 * time goes on for who waits for its lock.
 */
const lockTimeout = "1 second" as const

/** The same server in a tenant layer of its own. */
const startInOtherLayer = (locked: LockedHandler, options: DgenServer.Options = {}) =>
  Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startLockServer(locked, options)))

/** A locked handler that ends at once, and remembers what it ran. */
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

/** Nothing of a lock, or of its message, is left. */
const assertNoLockStored = Effect.gen(function*() {
  assert.isTrue(Option.isNone(yield* readLock))
  assert.isFalse((yield* scan(["LockServer"])).some(([kind]) => kind === "lock"))
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "losses")

  describe(`${name}: broken locks`, () => {
    // a commit of megabytes takes its time as well
    for (const [item, lockTimeout] of [["small", "1 second"], ["x".repeat(3_000_000), "4 seconds"]] as const) {
      live(
        `of a holder that never comes back: another consumer handles the message (${item.length} bytes)`,
        Effect.gen(function*() {
          const { begun, locked } = yield* makeBlockingHandler
          const stalled = yield* startInOtherLayer(locked)
          const client = yield* LockServer.client()
          const call = yield* Effect.forkChild(client.call("Work", { item }, { timeout: "20 seconds" }))
          yield* begun
          assert.isTrue(yield* client.locked)
          // it keeps its lock for its grace, and does not take the message again when that is broken
          yield* Effect.forkChild(stalled.stop(), { startImmediately: true })
          // it finds the lock held and nothing to do; only time wakes it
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
      "of a holder that never comes back, with messages that wait: they are handled first",
      Effect.gen(function*() {
        const { begun, locked } = yield* makeBlockingHandler
        yield* startInOtherLayer(locked)
        const { locked: other } = immediateHandler()
        const server = yield* startLockServer(other, { lockTimeout, consumeK: 3 })
        yield* Effect.forkChild(LockServer.client().pipe(Effect.flatMap((client) => client.cast("WorkCast", { item: "a" }))))
        yield* Effect.raceFirst(begun, until(server.priorityCall("Log"), (log) => log.includes("done a")))
        yield* server.castAll([["Note", { item: "1" }], ["Note", { item: "2" }]])
        const log = yield* until(server.priorityCall("Log"), (log) => log.includes("done a") && log.includes("2"))
        assert.isBelow(log.indexOf("1"), log.indexOf("2"))
        assert.strictEqual(log.filter((line) => line === "done a").length, 1)
      })
    )
    live(
      "put their message back in the same commit, wherever it came from; the holder is interrupted and writes nothing",
      Effect.gen(function*() {
        const { begun, locked } = yield* makeBlockingHandler
        const client = yield* LockServer.client()
        const logs = captureLogs()
        const interrupted = yield* Deferred.make<void>()
        const slow = yield* startInOtherLayer((item, state, context) =>
          Effect.onInterrupt(locked(item, state, context), () => Deferred.succeed(interrupted, undefined))
        ).pipe(Effect.provide(logs.layer))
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
        // long enough for the other process to stop when it is the one that takes it next
        yield* inTenant(tenant)(startLockServer(other, { lockTimeout: "3 seconds" }))
        yield* Deferred.await(interrupted)
        // whoever takes it next: it is the second attempt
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
      "of an inline call: it is handled again, and its caller has the answer",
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
        const server = yield* startLockServer(locked)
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
      "of a priority message: its caller is told, nothing is put back",
      Effect.gen(function*() {
        const { begun, locked } = yield* makeBlockingHandler
        const server = yield* startLockServer(locked)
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
      "of a handler that is always too slow: its message ends among the dead letters",
      Effect.gen(function*() {
        const attempts: Array<number> = []
        const locked: LockedHandler = (_item, _state, context) =>
          Effect.gen(function*() {
            attempts.push(context.attempt)
            // as slow as it takes for its lock to be broken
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
        ["the scope that closes", (_server: unknown, scope: Scope.Closeable) => Scope.close(scope, Exit.void)],
        ["stop", (server: { readonly stop: () => Effect.Effect<void> }) => server.stop()]
      ] as const
    ) {
      live.startedOnly("calls in the host's process are inline, and end with the host")(
        `by ${how}: the message is handled at the next start, with no attempt counted`,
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
        `by ${how}, of an inline call: its caller is told, and the message is handled at the next start`,
        Effect.gen(function*() {
          const { begun, locked } = yield* makeBlockingHandler
          const scope = yield* Scope.fork(yield* Effect.scope)
          const server = yield* startLockServer(locked, { shutdownGrace: 0 }).pipe(Effect.provideService(Scope.Scope, scope))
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
        `by an operator: the message is queued again, the holder interrupted (${inline ? "inline" : "queued"} call)`,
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
      "of a server that does not exist: there is nothing to see and nothing to break",
      Effect.gen(function*() {
        yield* startLockServer(() => Effect.never)
        for (const operation of [Admin.servers.lock, Admin.servers.unlock]) {
          const error = yield* Effect.flip(Tenant.transact<unknown, { readonly _tag: string }>(operation("LockServer", ["nobody"])))
          assert.strictEqual(error._tag, "ServerNotFound")
        }
        assert.deepStrictEqual(yield* scan(["nobody"]), [])
        const error = yield* Effect.flip(Tenant.transact(Admin.servers.lock("LockServer", [])))
        assert.deepInclude(error, { _tag: "InvalidOption", option: "tuid" })
      })
    )
    live(
      "do not come too soon for a handler that runs again: each run has the whole time, under one token",
      Effect.gen(function*() {
        const { begun, go, locked } = yield* makeBlockingHandler
        const tenant = yield* CurrentTenant
        const currentLock = Effect.provideService(Effect.map(readLock, Option.getOrThrow), CurrentTenant, tenant)
        const seen: Array<Admin.LockInfo> = []
        const server = yield* startLockServer((item, state, context) =>
          Effect.andThen(Effect.map(Effect.orDie(currentLock), (lock) => seen.push(lock)), locked(item, state, context))
        )
        const call = yield* Effect.forkChild(server.call("Work", { item: "a" }))
        yield* begun
        yield* server.priorityCast("Note", { item: "b" })
        // the lock's time is that of its acquisition until the handler has to run again, later
        yield* until(Clock.currentTimeMillis, (now) => now > seen[0]!.since.epochMilliseconds)
        assert.deepStrictEqual(yield* currentLock, seen[0])
        yield* go
        yield* Fiber.join(call)
        assert.strictEqual(seen.length, 2)
        assert.strictEqual(seen[1]!.token, seen[0]!.token)
        assert.isAbove(seen[1]!.since.epochMilliseconds, seen[0]!.since.epochMilliseconds)
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "b", "done a"])
      })
    )
  })
})
