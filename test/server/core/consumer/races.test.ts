/** Tests processes whose knowledge of a server's lock is out of date. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { controlledProcess, overtake } from "../../../support/commits.ts"
import { race } from "../../../support/races.ts"
import { withClockOffset } from "../../../support/setClock.ts"
import { makeBlockingHandler, startLockServer } from "../locks/lockServer.ts"

const TUID = ["LockServer"]

/** Locks the server in a process that then misses how an operator unlocks it, and another process locks it again. */
const lockTwice = Effect.fnUntraced(
  function*(meanwhile: (finishOld: Effect.Effect<unknown>) => Effect.Effect<unknown>) {
    const [old, next, process] = [yield* makeBlockingHandler, yield* makeBlockingHandler, yield* controlledProcess]
    let isInterrupted = false
    const owner = yield* process.run(startLockServer(
      (...args) => Effect.onInterrupt(old.locked(...args), () => Effect.sync(() => void (isInterrupted = true))),
      { lockTimeout: "1 second", consume: false }
    ))
    yield* Effect.andThen(Effect.forkChild(Effect.exit(owner.priorityCall("Work", { item: "old" }))), old.begun)
    yield* Effect.sleep(10)
    const server = yield* process.whileAsleep(Effect.gen(function*() {
      yield* Effect.andThen(meanwhile(old.go), Effect.sleep(10))
      yield* Tenant.transact(Admin.servers.unlock("LockServer", TUID))
      const server = yield* startLockServer(next.locked)
      yield* Effect.andThen(server.cast("WorkCast", { item: "new" }), next.begun)
      return server
    }))
    yield* Effect.sleep(100)
    const wasInterrupted = isInterrupted
    yield* next.go
    return { wasInterrupted, log: yield* server.call("Log") }
  }
)

const UNDISTURBED = ["lock old", "lock new", "done new"]

race("a locked handler that ends late neither stores its result nor releases the next lock", function*() {
  assert.deepStrictEqual((yield* lockTwice((finishOld) => finishOld)).log, UNDISTURBED)
})

race("the expiry of an earlier lock does not break the next lock", function*() {
  assert.deepStrictEqual((yield* lockTwice(() => Effect.sleep(1_500))).log, UNDISTURBED)
})

race("a locked handler is interrupted although its server is already locked again", function*() {
  assert.isTrue((yield* lockTwice(() => Effect.void)).wasInterrupted)
})

for (const [end, finishes] of [["release", true], ["expiry", false]] as const) {
  race(`the ${end} of a lock does not end a later lock that commits first`, function*() {
    const [{ begun, go, locked }, process] = [yield* makeBlockingHandler, yield* controlledProcess]
    const next = yield* makeBlockingHandler
    const server = yield* startLockServer(next.locked, { consume: false })
    const owner = yield* process.run(startLockServer(locked, { lockTimeout: "1 second", consume: false }))
    yield* Effect.andThen(Effect.forkChild(owner.priorityCast("WorkCast", { item: "a" })), begun)
    const held = yield* process.hold("header")
    if (finishes) yield* go
    yield* Effect.andThen(held.reached, Tenant.transact(Admin.servers.unlock("LockServer", TUID)))
    const call = yield* Effect.forkChild(server.priorityCall("Work", { item: "b" }))
    yield* Effect.all([next.begun, held.release, next.go])
    assert.strictEqual(yield* Fiber.join(call), "b 1")
  })
}

race("removing a message that has been handled leaves the message that holds the lock now", function*() {
  const { begun, go, locked } = yield* makeBlockingHandler
  const server = yield* startLockServer(locked)
  yield* Effect.andThen(server.cast("WorkCast", { item: "a" }), begun)
  yield* Effect.ignore(Tenant.transact(Admin.messages.remove("LockServer", TUID, "00".repeat(12))))
  yield* go
  assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "done a"])
})

race("an inline call waits for the lock of another process, although the queue is empty", function*() {
  const { begun, go, locked } = yield* makeBlockingHandler
  const server = yield* startLockServer(locked)
  const owner = yield* (yield* controlledProcess).run(startLockServer(locked, { consume: false }))
  yield* Effect.all([Effect.sleep(10), Effect.forkChild(owner.priorityCall("Work", { item: "a" })), begun])
  yield* Effect.forkChild(Effect.delay(go, 100))
  assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "done a"])
})

race("a guest whose version has no locks waits for the lock of a newer version", function*() {
  const [options, address] = [{ hosted: true, state: Schema.Int } as const, { tuid: ["desk"] }]
  const Read = DgenServer.call({ success: Schema.Int })
  class Old extends DgenServer.Service<Old>()("Desk", { ...options, messages: { Read } }) {}
  class New extends DgenServer.Service<New>()("Desk", {
    ...options,
    messages: { Read, Work: DgenServer.cast({ locks: true }) }
  }) {}
  const [init, read] = [Effect.succeed(0), (_: unknown, count: number) => DgenServer.reply(count, count)]
  const behaviour = New.behaviour({ init, handlers: { Read: read, Work: () => DgenServer.lock(1) } })
  const locked = New.layerLocked({ Work: () => Effect.as(Effect.sleep(500), DgenServer.noReply(2)) })
  const host = yield* controlledProcess
  yield* host.run(Layer.build(Layer.provide(New.layerHost(behaviour, { lockTimeout: "1 minute" }), locked)))
  yield* Effect.andThen((yield* host.run(New.client(address))).cast("Work"), Effect.sleep(100))
  yield* Layer.build(Old.layerInline(Old.behaviour({ init, handlers: { Read: read } })))
  assert.strictEqual(yield* (yield* Old.client(address)).call("Read"), 2)
})

race("a consumer fires a timer that is set while another process holds the lock", function*() {
  const { begun, go, locked } = yield* makeBlockingHandler
  const owner = yield* (yield* controlledProcess).run(startLockServer(locked, { consume: false }))
  yield* Effect.all([Effect.forkChild(owner.priorityCall("Work", { item: "a" })), begun, startLockServer(locked)])
  yield* Effect.delay(owner.castLater("Note", { item: "b" }, { delay: 10 }), 10)
  assert.strictEqual(yield* Effect.delay(owner.queueLength, 50), 1)
  yield* go
  assert.deepStrictEqual((yield* Effect.delay(owner.state, 50))?.log, ["lock a", "done a", "b"])
})

race("a consumer does not break the lock of its own inline call when the clock jumps ahead", function*() {
  const [{ begun, go, locked, runs }, offset] = [yield* makeBlockingHandler, { aheadMillis: 0 }]
  const server = yield* withClockOffset(offset, startLockServer(locked, { lockTimeout: "1 second" }))
  yield* Effect.all([Effect.sleep(10), Effect.forkChild(server.call("Work", { item: "a" })), begun])
  offset.aheadMillis = 2_000
  yield* Effect.all([server.cast("Note", { item: "b" }), Effect.sleep(500), go, server.call("Log")])
  assert.deepStrictEqual(runs, ["a 1"])
})

race("a transaction that has found no lock runs again if the server is locked before its commit", function*() {
  const { begun, go, locked } = yield* makeBlockingHandler
  const server = yield* startLockServer(locked)
  const read = Tenant.transact(Effect.tap(Admin.servers.lock("LockServer", TUID), Transaction.add(["reads"], 1)))
  const [lock] = yield* overtake(read, Effect.andThen(server.cast("WorkCast", { item: "a" }), begun))
  yield* go
  assert.strictEqual(lock._tag, "Some")
})
