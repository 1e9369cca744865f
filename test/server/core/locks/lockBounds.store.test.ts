/** Tests which messages a held lock excludes, and which events do not release it (rules R11, R20). */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Option } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { outlastingStore } from "../../../support/suiteTime.ts"
import { failureOf, inTenant, makeTests, otherTenantLayer, until, waitingCalls } from "../../support.ts"
import {
  appendLog,
  finishWork,
  type LockedHandler,
  LockServer,
  makeBlockingHandler,
  startLockServer
} from "./lockServer.ts"

storeSuite((name, backend) => {
  const live = makeTests(backend, "lock bounds")

  describe(`${name}: lock exclusion`, () => {
    live(
      "an out-of-band message that requests a held lock fails with Locked and writes nothing",
      Effect.gen(function*() {
        const { begun, go, locked } = yield* makeBlockingHandler
        const server = yield* startLockServer(locked)
        const call = yield* Effect.forkChild(server.call("Work", { item: "a" }))
        yield* begun
        const other = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startLockServer(locked)))
        for (const handle of [server, other]) {
          for (
            const run of [
              handle.priorityCall("Work", { item: "b" }),
              handle.priorityCast("WorkCast", { item: "b" }),
              handle.info("WorkInfo", { item: "b" })
            ]
          ) {
            const error = yield* Effect.flip(run as Effect.Effect<unknown, DgenServer.CallError>)
            assert.strictEqual(error._tag, "Locked")
          }
        }
        assert.isUndefined(yield* Tenant.transact(Transaction.get(["locked by", "b"])))
        const lock = Option.getOrThrow(yield* Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"])))
        assert.strictEqual(lock.tag, "Work")
        yield* go
        assert.strictEqual(yield* Fiber.join(call), "a 1")
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "done a"])
      })
    )
    live(
      "a call that would run inline waits in the queue while the lock is held",
      Effect.gen(function*() {
        const { begun, go, locked, runs } = yield* makeBlockingHandler
        const server = yield* startLockServer(locked)
        const first = yield* Effect.forkChild(server.call("Work", { item: "a" }))
        yield* begun
        const second = yield* Effect.forkChild(server.call("Work", { item: "b" }))
        // The queue length includes the message that holds the lock.
        yield* until(server.queueLength, (length) => length === 2)
        yield* go
        assert.strictEqual(yield* Fiber.join(first), "a 1")
        assert.strictEqual(yield* Fiber.join(second), "b 1")
        assert.deepStrictEqual(runs, ["a 1", "b 1"])
      })
    )
    live(
      "a lock ends its batch: earlier messages are committed and later messages wait",
      Effect.gen(function*() {
        const seen: Array<ReadonlyArray<string>> = []
        const server = yield* startLockServer((item, state, context) =>
          Effect.sync(() => {
            seen.push(state.log)
            return finishWork(item, state, context)
          }), { consumeK: 10 })
        yield* server.castAll([
          ["Note", { item: "before" }],
          ["WorkCast", { item: "a" }],
          ["Note", { item: "between" }],
          ["WorkCast", { item: "b" }],
          ["Note", { item: "after" }]
        ])
        const log = yield* until(server.priorityCall("Log"), (log) => log.includes("after"))
        assert.deepStrictEqual(log, ["before", "lock a", "done a", "between", "lock b", "done b", "after"])
        assert.deepStrictEqual(seen, [["before", "lock a"], ["before", "lock a", "done a", "between", "lock b"]])
      })
    )
    live(
      "a priority cast or info that locks completes with its locked handler, and fails if that handler crashes",
      Effect.gen(function*() {
        const kinds: Array<string> = []
        const server = yield* startLockServer((item, state, context) =>
          Effect.sync(() => {
            kinds.push(context.kind)
            assert.isUndefined(context.from)
            if (item === "dies") throw new Error("locked handler failed")
            return finishWork(item, state, context)
          })
        )
        yield* server.priorityCast("WorkCast", { item: "a" })
        yield* server.info("WorkInfo", { item: "b" })
        assert.deepStrictEqual(kinds, ["cast", "info"])
        assert.deepStrictEqual(yield* server.priorityCall("Log"), ["lock a", "done a", "lock b", "done b"])
        const cast = yield* Effect.flip(server.priorityCast("WorkCast", { item: "dies" }))
        assert.strictEqual(cast._tag, "HandlerCrashed")
        const info = yield* Effect.flip(server.info("WorkInfo", { item: "dies" }))
        assert.strictEqual(info._tag, "HandlerCrashed")
      })
    )
    live(
      "with several consumers, only one lock is held at a time and no queued message runs during it",
      Effect.gen(function*() {
        let active = 0
        let maxActive = 0
        const lengths: Array<readonly [number, number]> = []
        const locked: LockedHandler = (item, state, context) =>
          Effect.gen(function*() {
            maxActive = Math.max(maxActive, ++active)
            const before = (yield* Effect.orDie(readLog)).length
            yield* Effect.yieldNow
            const after = (yield* Effect.orDie(readLog)).length
            lengths.push([before, after])
            active--
            return finishWork(item, state, context)
          })
        const client = yield* LockServer.client()
        const readLog = Effect.map(client.state, (state) => state!.log)
        const handles = [yield* startLockServer(locked), yield* startLockServer(locked, { consumeK: 5 })]
        for (const options of [{}, { consumeK: 3 }]) {
          handles.push(
            yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startLockServer(locked, options)))
          )
        }
        yield* Effect.forEach(
          Array.from({ length: 24 }, (_, i) => i),
          (i) => {
            const handle = handles[i % handles.length]!
            return i % 3 === 0
              ? handle.call("Work", { item: `work ${i}` }, { timeout: "20 seconds" })
              : handle.cast("Note", { item: `note ${i}` })
          },
          { concurrency: "unbounded", discard: true }
        )
        const log = yield* until(readLog, (log) => log.length === 32)
        assert.strictEqual(maxActive, 1)
        assert.deepStrictEqual(lengths.filter(([before, after]) => before !== after), [])
        assert.strictEqual(new Set(log).size, 32)
        for (const [i, line] of log.entries()) {
          if (line.startsWith("lock")) assert.strictEqual(log[i + 1], line.replace("lock", "done"))
        }
      })
    )
    for (const operation of ["call", "priorityCall"] as const) {
      live(
        `a ${operation} that is interrupted before its locked handler defers the reply leaves no waiting marker`,
        Effect.gen(function*() {
          const { begun, go, locked } = yield* makeBlockingHandler
          const server = yield* startLockServer((item, state, context) =>
            Effect.as(locked(item, state, context), DgenServer.noReply(appendLog(state, "later")))
          )
          const call = yield* Effect.forkChild(server[operation]("Work", { item: "a" }))
          yield* begun
          yield* Fiber.interrupt(call)
          yield* go
          yield* until(server.locked, (locked) => !locked)
          yield* until(waitingCalls(["LockServer"]), (rows) => rows.length === 0)
          assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "later"])
        })
      )
    }
    live(
      "the timeout of an inline call does not interrupt its locked handler",
      Effect.gen(function*() {
        const { begun, go, locked } = yield* makeBlockingHandler
        const server = yield* startLockServer(locked)
        const timeout = yield* Effect.forkChild(server.call("Work", { item: "a" }, { timeout: outlastingStore(20) }))
        yield* begun
        assert.strictEqual((yield* failureOf(timeout))._tag, "CallTimeout")
        assert.isTrue(yield* server.locked)
        yield* go
        assert.deepStrictEqual(yield* until(server.priorityCall("Log"), (log) => log.length === 2), [
          "lock a",
          "done a"
        ])
        yield* until(server.locked, (locked) => !locked)
      })
    )
  })
})
