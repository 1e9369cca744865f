/** Tests the effects of a held lock and its normal release (rules R18, R20). */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Exit, Fiber, Latch, Option } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant, Transaction } from "effect-dgen"
import { LockedMessages } from "../../../../src/internal/server/storage/layout/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { commitWith } from "../../../support/commits.ts"
import { inTable } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, inTenant, interceptedTenant, makeTests, scan, until, waitingCalls } from "../../support.ts"
import { appendLog, finishWork, LockServer, makeBlockingHandler, Refused, startLockServer } from "./lockServer.ts"

/** The kinds of call that can take the lock. */
const modes = {
  queued: { options: { consumeK: 7 }, operation: "call" },
  inline: { options: {}, operation: "call" },
  priority: { options: {}, operation: "priorityCall" }
} as const

storeSuite((name, backend) => {
  const live = makeTests(backend, "locks")

  describe(`${name}: locks`, () => {
    for (const [mode, { operation, options }] of Object.entries(modes)) {
      describe(`${mode} calls`, () => {
        live(
          "a lock blocks only queued messages, until the state, the reply and the release commit together",
          Effect.gen(function*() {
            const { begun, go, locked } = yield* makeBlockingHandler
            const server = yield* startLockServer(locked, options)
            const call = yield* Effect.forkChild(server[operation]("Work", { item: "a" }))
            yield* begun
            assert.isTrue(yield* server.locked)
            yield* server.cast("Note", { item: "queued" })
            const waiting = yield* Effect.forkChild(server.call("Count", { by: 2 }))
            // The message under the lock counts towards the queue length, unless it bypassed the queue.
            const length = mode === "priority" ? 2 : 3
            yield* until(server.queueLength, (now) => now === length)
            assert.strictEqual(yield* Tenant.transact(DgenQueue.length(LockServer.queue())), length)
            yield* server.priorityCast("Note", { item: "priority" })
            yield* server.info("NoteInfo", { item: "info" })
            assert.strictEqual(yield* server.priorityCall("Count", { by: 1 }), 1)
            assert.deepStrictEqual(yield* server.priorityCall("Log"), ["lock a", "priority", "info"])
            assert.strictEqual(yield* server.queueLength, length)
            yield* go
            // The locked handler and the priority messages changed the same field, so the handler runs again on the new
            // state.
            assert.strictEqual(yield* Fiber.join(call), "a 1")
            assert.strictEqual(yield* Fiber.join(waiting), 3)
            assert.isFalse(yield* server.locked)
            assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "priority", "info", "done a", "queued"])
          })
        )
        live(
          "one commit stores a locked handler's state, releases the lock and answers the caller",
          Effect.gen(function*() {
            const { begun, go, locked } = yield* makeBlockingHandler
            const [reached, release, later] = [yield* Latch.make(), yield* Latch.make(), yield* Latch.make(true)]
            const storesState = commitWith("done a")
            const tenant = yield* interceptedTenant({
              before: (request) =>
                storesState(request)
                  ? Effect.all([later.close, reached.open, release.await], { discard: true })
                  : later.await
            })
            const server = yield* inTenant(tenant)(startLockServer(locked, options))
            yield* Effect.addFinalizer(() => Effect.andThen(release.open, later.open))
            const observe = Effect.all([server.locked, Effect.map(server.state, (state) => state!.log)])
            const call = yield* Effect.forkChild(server[operation]("Work", { item: "a" }))
            yield* Effect.all([begun, go, reached.await])
            assert.deepStrictEqual(yield* observe, [true, ["lock a"]])
            assert.isUndefined(call.pollUnsafe())
            // All later commits are held, so what follows is the effect of this one.
            yield* release.open
            assert.strictEqual(yield* Fiber.join(call), "a 1")
            assert.deepStrictEqual(yield* observe, [false, ["lock a", "done a"]])
          })
        )
        live(
          "an operator can inspect a held lock",
          Effect.gen(function*() {
            const { begun, go, locked } = yield* makeBlockingHandler
            const server = yield* startLockServer(locked, options)
            assert.isTrue(Option.isNone(yield* Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"]))))
            const before = yield* Clock.currentTimeMillis
            const call = yield* Effect.forkChild(server[operation]("Work", { item: "a" }))
            yield* begun
            const lock = Option.getOrThrow(yield* Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"])))
            assert.strictEqual(lock.tag, "Work")
            assert.strictEqual(lock.kind, "call")
            assert.strictEqual(lock.attempts, mode === "priority" ? undefined : 0)
            assert.isAtLeast(lock.acquiredAt.epochMilliseconds, before)
            assert.isAtMost(lock.acquiredAt.epochMilliseconds, yield* Clock.currentTimeMillis)
            assert.match(lock.token, /^[0-9a-f]+$/)
            yield* go
            yield* Fiber.join(call)
            assert.isTrue(Option.isNone(yield* Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"]))))
          })
        )
        live(
          "a locked handler's declared error fails the call and leaves the state that was committed with the lock",
          Effect.gen(function*() {
            const server = yield* startLockServer((item) => Effect.fail(new Refused({ item })), options)
            const error = yield* Effect.flip(server[operation]("Work", { item: "a" }))
            assert.deepStrictEqual([error._tag, (error as Refused).item], ["Refused", "a"])
            assert.isFalse(yield* server.locked)
            assert.deepStrictEqual(yield* server.call("Log"), ["lock a"])
          })
        )
        const crashError = operation === "priorityCall" ? "HandlerCrashed" : "DeadLettered"
        live(
          `a locked handler that throws is not rerun, and its caller gets ${crashError}`,
          Effect.gen(function*() {
            let runs = 0
            const server = yield* startLockServer(() => {
              runs++
              throw new Error("locked handler failed")
            }, options)
            const error = yield* Effect.flip(server[operation]("Work", { item: "a" }))
            assert.strictEqual(error._tag, crashError)
            assert.include(error.message, "locked handler failed")
            assert.isFalse(yield* server.locked)
            assert.deepStrictEqual(yield* server.call("Log"), ["lock a"])
            assert.strictEqual(runs, 1)
            assert.isFalse((yield* scan(["LockServer"])).some(inTable(LockedMessages)))
          })
        )
        live(
          "a locked handler that interrupts itself is treated as crashed",
          Effect.gen(function*() {
            let runs = 0
            const server = yield* startLockServer(() => {
              runs++
              return Effect.interrupt
            }, options)
            const error = yield* Effect.flip(server[operation]("Work", { item: "a" }))
            assert.strictEqual(error._tag, crashError)
            assert.deepStrictEqual(yield* server.call("Log"), ["lock a"])
            assert.strictEqual(runs, 1)
          })
        )
        live(
          "an update outcome is applied to the current state",
          Effect.gen(function*() {
            const { begun, go, locked } = yield* makeBlockingHandler
            const server = yield* startLockServer((item, state, context) =>
              Effect.as(
                locked(item, state, context),
                DgenServer.update((fresh) =>
                  finishWork(item, appendLog(fresh, "of", String(fresh.log.length)), context) as any
                )
              ), options)
            const call = yield* Effect.forkChild(server[operation]("Work", { item: "a" }))
            yield* begun
            yield* server.priorityCast("Note", { item: "meanwhile" })
            yield* go
            assert.strictEqual(yield* Fiber.join(call), "a 1")
            assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "meanwhile", "of 2", "done a"])
          })
        )
        live(
          "an update outcome that fails with the declared error or crashes releases the lock",
          Effect.gen(function*() {
            const server = yield* startLockServer((item) =>
              Effect.succeed(DgenServer.update(() => {
                if (item === "dies") throw new Error("no update")
                return Effect.fail(new Refused({ item }))
              })), options)
            assert.strictEqual((yield* Effect.flip(server[operation]("Work", { item: "a" })))._tag, "Refused")
            const crashed = yield* Effect.flip(server[operation]("Work", { item: "dies" }))
            assert.strictEqual(crashed._tag, crashError)
            assert.include(crashed.message, "no update")
            assert.isFalse(yield* server.locked)
            assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock dies"])
          })
        )
        live(
          "a locked outcome that cannot be written fails the call and releases the lock",
          Effect.gen(function*() {
            const outcomes: Record<string, () => any> = {
              state: () => DgenServer.noReply({ log: [7], count: 0 }),
              value: () => DgenServer.update(() => Effect.as(Transaction.set(["k"], new Uint8Array(200_000)), 1)),
              nothing: () => undefined
            }
            const server = yield* startLockServer((item) => Effect.sync(() => outcomes[item]!()), options)
            for (const item of Object.keys(outcomes)) {
              assert.strictEqual(
                (yield* Effect.flip(server[operation]("Work", { item })))._tag,
                crashError,
                item
              )
              assert.isFalse(yield* server.locked)
            }
            assert.deepStrictEqual(yield* server.call("Log"), ["lock state", "lock value", "lock nothing"])
          })
        )
        live(
          "the message handler or the locked handler can reply before the lock is released",
          Effect.gen(function*() {
            const tenant = yield* CurrentTenant
            const server = yield* startLockServer((item, state, { from }) =>
              Effect.as(
                Effect.orDie(Effect.provideService(
                  Tenant.transact(LockServer.replyTo(from!, Exit.succeed(`early ${item}`))),
                  CurrentTenant,
                  tenant
                )),
                item === "twice" ? DgenServer.reply("late", appendLog(state, "twice")) : DgenServer.noReply(state)
              ), options)
            const replies = { a: "early a", twice: "early twice", answered: "at once" }
            for (const [item, reply] of Object.entries(replies)) {
              assert.strictEqual(yield* server[operation]("Work", { item }), reply)
              yield* until(server.locked, (locked) => !locked)
            }
            assert.deepStrictEqual(yield* waitingCalls(["LockServer"]), [])
          })
        )
        live.startedOnly("a hosted server is evicted instead of ending")(
          "a stop outcome from a locked handler stops the handle",
          Effect.gen(function*() {
            const server = yield* startLockServer(
              (item, state) => Effect.succeed(DgenServer.stop("the end", appendLog(state, item))),
              options
            )
            const error = yield* Effect.flip(server[operation]("Work", { item: "a" }))
            assert.strictEqual(error._tag, "ServerStopped")
            assert.include(error.message, "the end")
            assert.strictEqual((yield* Effect.flip(server.call("Log")))._tag, "ServerStopped")
            const again = yield* startLockServer(() => Effect.never)
            assert.deepStrictEqual(yield* again.call("Log"), ["lock a", "a"])
          })
        )
        live(
          "a locked handler preserves concurrent changes to fields that it did not change",
          Effect.gen(function*() {
            const { begun, go, locked, runs } = yield* makeBlockingHandler
            const server = yield* startLockServer(locked, options)
            const call = yield* Effect.forkChild(server[operation]("Work", { item: "a" }))
            yield* begun
            yield* server.priorityCall("Count", { by: 5 })
            yield* go
            yield* Fiber.join(call)
            assert.deepStrictEqual(runs, ["a 1"])
            assert.deepStrictEqual(yield* server.state, { log: ["lock a", "done a"], count: 5 })
          })
        )
        live(
          "a locked handler is rerun at most five times while other messages change the same field",
          Effect.gen(function*() {
            let runs = 0
            const logs = captureLogs()
            const times: Array<number> = []
            const tenant = yield* CurrentTenant
            const since = Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"])).pipe(
              Effect.map((lock) => Option.getOrThrow(lock).acquiredAt.epochMilliseconds),
              Effect.provideService(CurrentTenant, tenant)
            )
            const other = yield* startLockServer(() => Effect.never, { consume: false })
            const server = yield* startLockServer(
              (item, state, context) =>
                Effect.gen(function*() {
                  runs++
                  if (context.attempt > 1) return finishWork(item, state, context)
                  times.push(yield* since)
                  yield* other.priorityCast("Note", { item: `${runs}` })
                  return finishWork(item, state, context)
                }).pipe(Effect.catch((error) => error instanceof Refused ? Effect.fail(error) : Effect.die(error))),
              options
            ).pipe(Effect.provide(logs.layer))
            const call = yield* Effect.exit(Effect.provide(server[operation]("Work", { item: "a" }), logs.layer))
            assert.deepStrictEqual([logs.count("6 times in a row"), logs.count("was broken")], [1, 0])
            assert.deepStrictEqual(times, [...times].sort((a, b) => a - b))
            if (mode !== "priority") {
              assert.deepStrictEqual(call, Exit.succeed("a 2"))
              assert.strictEqual(runs, 7)
            } else {
              const error: any = Exit.isFailure(call) ? call.cause.reasons[0] : undefined
              assert.deepStrictEqual([error.error._tag, error.error.requeued], ["LockFenced", false])
              assert.strictEqual(runs, 6)
            }
            const notes = ["1", "2", "3", "4", "5", "6"]
            const log: ReadonlyArray<string> = yield* server.call("Log")
            assert.deepStrictEqual(log.filter((line) => /^\d$/.test(line)), notes)
            assert.strictEqual(log.filter((line) => line === "done a").length, mode === "priority" ? 0 : 1)
            assert.isFalse(yield* server.locked)
          })
        )
      })
    }
  })
})
