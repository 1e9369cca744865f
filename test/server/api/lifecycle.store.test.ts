/** Tests the server lifecycle: init, tuids, reset, scopes and kill. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Option, Schema, Scope } from "effect"
import { Admin, DgenQueue, Tenant, Transaction, Tuple } from "effect-dgen"
import { libraryPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { pushRaw } from "../../support/rawQueue.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { outlastingStore } from "../../support/suiteTime.ts"
import { FailureServer, type Run, startFailureServer, submitMessages } from "../core/deadLetters/failureServer.ts"
import { LockServer, makeBlockingHandler, startLockServer } from "../core/locks/lockServer.ts"
import * as DgenServer from "../hostable.ts"
import {
  defectOf,
  failureOf,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  rowsUnder,
  scan,
  serverKeys,
  touches,
  until
} from "../support.ts"

class Room extends DgenServer.Service<Room>()("Room", {
  state: Schema.Struct({ name: Schema.String }),
  messages: { Name: DgenServer.call({ success: Schema.String }) }
}) {}

const handlers = {
  Name: (_: void, state: { readonly name: string }) => DgenServer.reply(state.name, state)
}

/**
 * Reads the tenant's rows, except for process registrations and FoundationDB's format marker, whose key is the prefix
 * itself.
 */
const written = Effect.gen(function*() {
  const { prefix } = yield* CurrentTenant
  const processesPrefix = Tuple.pack(["p"], libraryPrefix(prefix))
  const rows = yield* rowsUnder(prefix)
  return rows.filter(({ key }) =>
    key.length > prefix.length && Buffer.compare(key.subarray(0, processesPrefix.length), processesPrefix) !== 0
  )
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "life")

  describe(`${name}: starting a server`, () => {
    live(
      "a start whose init fails or dies stores nothing, and the next start runs init again",
      Effect.gen(function*() {
        const set = Transaction.set(["written by init"], Uint8Array.of(1))
        const inits: ReadonlyArray<readonly [Effect.Effect<any, any, Transaction.Transaction>, string]> = [
          [Effect.andThen(set, Effect.fail("no name")), "no name"],
          [Effect.andThen(set, Effect.die(new Error("init crashed"))), "init crashed"],
          [Effect.as(set, { name: 7 }), "name"]
        ]
        for (const [init, problem] of inits) {
          const exit = yield* Effect.exit(Room.start(Room.behaviour({ init, handlers }), { tuid: ["Room"] }))
          assert.include(defectOf(exit), problem)
          assert.deepStrictEqual(yield* written, [])
        }
        let runs = 0
        const init = Effect.sync(() => ({ name: `room ${++runs}` }))
        const room = yield* Room.start(Room.behaviour({ init, handlers }), { tuid: ["Room"] })
        assert.strictEqual(yield* room.call("Name"), "room 1")
      })
    )
    live(
      "start runs init even if a state exists, and ignores its result",
      Effect.gen(function*() {
        let runs = 0
        const behaviour = Room.behaviour({ init: Effect.sync(() => ({ name: `room ${++runs}` })), handlers })
        yield* Effect.scoped(Room.start(behaviour, { tuid: ["Room"] }))
        const room = yield* Room.start(behaviour, { tuid: ["Room"] })
        assert.strictEqual(runs, 2)
        assert.strictEqual(yield* room.call("Name"), "room 1")
      })
    )
    live.startedOnly("only start takes these options")(
      "init receives the tuid and can choose another, which overrides the option",
      Effect.gen(function*() {
        const seen: Array<unknown> = []
        const behaviour = Room.behaviour({
          init: ({ tuid }) =>
            Effect.sync(() => {
              seen.push(tuid)
              return DgenServer.at(["Room", "chosen", 7], { name: String(tuid[1]) })
            }),
          handlers
        })
        const room = yield* Room.start(behaviour, { tuid: ["Room", "optional"] })
        assert.deepStrictEqual(seen, [["Room", "optional"]])
        assert.deepStrictEqual(room.tuid, ["Room", "chosen", 7])
        assert.strictEqual(yield* room.call("Name"), "optional")
        assert.deepStrictEqual(yield* scan(["Room", "optional"]), [])
        const client = yield* Room.client({ tuid: ["Room", "chosen", 7] })
        assert.strictEqual(yield* client.call("Name"), "optional")
        const layered = yield* Effect.scoped(
          Effect.flatMap(Layer.build(Room.layer(behaviour)), (context) => Effect.provideContext(Room, context))
        )
        assert.deepStrictEqual(layered.tuid, ["Room", "chosen", 7])
      })
    )
    live(
      "start fails and writes nothing if init chooses an invalid tuid",
      Effect.gen(function*() {
        for (const tuid of [[], ["\ud800"], "text", [{}]] as Array<any>) {
          const behaviour = Room.behaviour({ init: Effect.succeed(DgenServer.at(tuid, { name: "" })), handlers })
          const error: any = yield* Effect.flip(Room.start(behaviour, { tuid: ["Room"] }))
          assert.strictEqual(error._tag, "InvalidTuid")
        }
        assert.deepStrictEqual(yield* written, [])
      })
    )
    live(
      "reset preserves a held lock and the queue, and the lock owner's outcome is applied to the new state",
      Effect.gen(function*() {
        const { begun, go, locked } = yield* makeBlockingHandler
        const owner = yield* startLockServer(locked)
        const client = yield* LockServer.client()
        const call = yield* Effect.forkChild(client.call("Work", { item: "a" }))
        yield* begun
        yield* owner.priorityCall("Count", { by: 7 })
        yield* client.cast("Note", { item: "queued" })
        const lock = yield* Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"]))
        const reset = yield* Effect.flatMap(
          otherTenantLayer,
          (context) => inTenant(context)(startLockServer(locked, { reset: true }))
        )
        assert.deepStrictEqual(yield* reset.state, { log: [], count: 0 })
        assert.isTrue(yield* reset.locked)
        assert.deepStrictEqual(yield* Tenant.transact(Admin.servers.lock("LockServer", ["LockServer"])), lock)
        assert.isTrue(Option.isSome(lock))
        assert.strictEqual(yield* reset.queueLength, 2)
        yield* go
        assert.strictEqual(yield* Fiber.join(call), "a 1")
        const state = yield* until(reset.state, (state) => state!.log.includes("queued"))
        assert.deepStrictEqual(state, { log: ["done a", "queued"], count: 0 })
      })
    )
  })

  describe(`${name}: stopping and killing a server`, () => {
    live(
      "closing the scope waits for the commit in flight, and no further message is handled",
      Effect.gen(function*() {
        const begun = yield* Deferred.make<void>()
        const go = yield* Deferred.make<void>()
        const { pop } = yield* serverKeys(["FailureServer"])
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            mutations.some(touches(pop))
              ? Effect.andThen(Deferred.succeed(begun, undefined), Deferred.await(go))
              : Effect.void
        })
        const sender = yield* startFailureServer({ consume: false })
        const scope = yield* Scope.fork(yield* Effect.scope)
        yield* inTenant(tenant)(startFailureServer({ consumeK: 2 })).pipe(Effect.provideService(Scope.Scope, scope))
        yield* sender.castAll(submitMessages("a", "b", "c"))
        yield* Deferred.await(begun)
        const closing = yield* Effect.forkChild(Scope.close(scope, Exit.void), { startImmediately: true })
        assert.isUndefined(closing.pollUnsafe())
        yield* Deferred.succeed(go, undefined)
        yield* Fiber.join(closing)
        assert.deepStrictEqual(yield* sender.state, { log: ["a", "b"] })
        assert.strictEqual(yield* sender.queueLength, 1)
      })
    )
    live(
      "closing the scope waits for a priority message in flight",
      Effect.gen(function*() {
        const begun = yield* Deferred.make<void>()
        const go = yield* Deferred.make<void>()
        const { header } = yield* serverKeys(["FailureServer"])
        let hold = false
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            hold && mutations.some(touches(header))
              ? Effect.andThen(Deferred.succeed(begun, undefined), Deferred.await(go))
              : Effect.void
        })
        const scope = yield* Scope.fork(yield* Effect.scope)
        const server = yield* inTenant(tenant)(startFailureServer()).pipe(Effect.provideService(Scope.Scope, scope))
        hold = true
        const call = yield* Effect.forkChild(server.priorityCall("Ask", { item: "a", does: "" }))
        yield* Deferred.await(begun)
        const closing = yield* Effect.forkChild(Scope.close(scope, Exit.void), { startImmediately: true })
        yield* Deferred.succeed(go, undefined)
        yield* Fiber.join(closing)
        assert.strictEqual(yield* Fiber.join(call), 1)
        assert.deepStrictEqual(yield* server.state, { log: ["a"] })
      })
    )
    live(
      "closing a tenant layer fails its open calls with ServerStopped",
      Effect.gen(function*() {
        yield* startFailureServer({ consume: false })
        const scope = yield* Scope.fork(yield* Effect.scope)
        const client = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(FailureServer.client()))
          .pipe(
            Effect.provideService(Scope.Scope, scope)
          )
        const call = yield* Effect.forkChild(client.call("Log"))
        yield* until(client.queueLength, (length) => length === 1)
        yield* Scope.close(scope, Exit.void)
        assert.strictEqual((yield* failureOf(call))._tag, "ServerStopped")
      })
    )
    live.startedOnly("a hosted server is evicted instead of ending")(
      "stop takes effect once, reports its first reason and leaves the server stored",
      Effect.gen(function*() {
        const server = yield* startFailureServer()
        yield* server.stop("lunch")
        yield* server.stop("again")
        for (const run of [server.call("Log"), server.priorityCall("Log")]) {
          const error: any = yield* Effect.flip(run)
          assert.deepStrictEqual([error._tag, error.reason], ["ServerStopped", "lunch"])
        }
        const cast = yield* Effect.flip(server.priorityCast("Submit", { item: "a", does: "" }))
        assert.strictEqual(cast._tag, "ServerStopped")
        yield* server.castAll(submitMessages("a"))
        const again = yield* startFailureServer()
        assert.deepStrictEqual(yield* until(again.call("Log"), (log) => log.length > 0), ["a"])
      })
    )
    live.startedOnly("the next message recreates a killed hosted server")(
      "kill deletes everything despite work in flight, and all waiting callers get ServerKilled",
      Effect.gen(function*() {
        const { begun, go, locked } = yield* makeBlockingHandler
        // Create a dead letter.
        const deadLettering = yield* startLockServer(locked, { deadLetterThreshold: 1 })
        yield* Tenant.transact(pushRaw(LockServer.queue(), [Uint8Array.of(0xc1)]))
        yield* until(Tenant.transact(DgenQueue.deadLetterCount(LockServer.queue())), (count) => count === 1)
        yield* deadLettering.stop()
        // Take the lock in another tenant layer.
        const owner = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startLockServer(locked)))
        const remote = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(LockServer.client()))
        const local = yield* LockServer.client()
        const working = yield* Effect.forkChild(local.call("Work", { item: "x".repeat(300_000) }))
        yield* begun
        // Block a transaction in its commit.
        const { header } = yield* serverKeys(["LockServer"])
        const committing = yield* Deferred.make<void>()
        const commit = yield* Deferred.make<void>()
        let hold = false
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            hold && mutations.some(touches(header))
              ? Effect.andThen(Deferred.succeed(committing, undefined), Deferred.await(commit))
              : Effect.void
        })
        const slow = yield* inTenant(tenant)(startLockServer(locked))
        hold = true
        const inFlight = yield* Effect.forkChild(Effect.flip(slow.info("NoteInfo", { item: "late" })))
        yield* Deferred.await(committing)
        // Add waiting callers: handles and clients, in this tenant layer and in others.
        const server = yield* startLockServer(locked, { consumeK: 3 })
        const idle = yield* Effect.flatMap(
          otherTenantLayer,
          (context) => inTenant(context)(startLockServer(locked, { consumeK: 2 }))
        )
        const waiting = yield* Effect.forEach(
          [server.call, local.call, remote.call, idle.call],
          (call) => Effect.forkChild(call("Count", { by: 1 }))
        )
        yield* server.castAll([["Note", { item: "queued" }], ["Note", { item: "y".repeat(300_000) }]])
        yield* until(server.queueLength, (length) => length === 7)

        yield* server.kill
        assert.deepStrictEqual(yield* scan(["LockServer"]), [])
        assert.strictEqual((yield* failureOf(working))._tag, "ServerKilled")
        for (const call of waiting) assert.strictEqual((yield* failureOf(call))._tag, "ServerKilled")
        for (const run of [server.call("Log"), server.priorityCall("Log")]) {
          assert.strictEqual((yield* Effect.flip(run))._tag, "ServerKilled")
        }
        assert.strictEqual((yield* Effect.flip(server.info("NoteInfo", { item: "a" })))._tag, "ServerKilled")
        // The work in flight cannot recreate the server.
        yield* Deferred.succeed(commit, undefined)
        assert.strictEqual((yield* Fiber.join(inFlight))._tag, "ServerKilled")
        yield* go
        yield* owner.stop()
        yield* slow.stop()
        assert.deepStrictEqual(yield* scan(["LockServer"]), [])
        // A consumer in another tenant layer detects the kill and stops its handle.
        yield* until(
          Effect.exit(idle.call("Log", undefined, { timeout: "50 millis" })),
          (exit) =>
            Exit.isFailure(exit) && exit.cause.reasons.some((reason: any) => reason.error._tag === "ServerKilled")
        )
        // A new start initialises the server again. Calls sent after the kill are in its queue.
        const again = yield* startLockServer(locked)
        assert.deepStrictEqual(yield* again.state, { log: [], count: 0 })
        assert.strictEqual(yield* again.call("Count", { by: 5 }), 5)
        assert.deepStrictEqual((yield* Tenant.transact(DgenQueue.peekDeadLetters(LockServer.queue()))).items, [])
        assert.isFalse(yield* again.locked)
      })
    )
    live(
      "a batch that is in flight during a kill writes nothing",
      Effect.gen(function*() {
        const begun = yield* Deferred.make<void>()
        const go = yield* Deferred.make<void>()
        const { pop } = yield* serverKeys(["FailureServer"])
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            mutations.some(touches(pop))
              ? Effect.andThen(Deferred.succeed(begun, undefined), Deferred.await(go))
              : Effect.void
        })
        const server = yield* startFailureServer({ consume: false })
        const scope = yield* Scope.fork(yield* Effect.scope)
        yield* inTenant(tenant)(startFailureServer({ consumeK: 5 })).pipe(Effect.provideService(Scope.Scope, scope))
        yield* server.castAll(submitMessages("a", "b"))
        yield* Deferred.await(begun)
        yield* server.kill
        yield* Deferred.succeed(go, undefined)
        yield* Scope.close(scope, Exit.void)
        assert.deepStrictEqual(yield* scan(["FailureServer"]), [])
      })
    )
    live.startedOnly("a hosted server is evicted instead of ending")(
      "after stop no message is handled, even in a batch that has begun",
      Effect.gen(function*() {
        const { header } = yield* serverKeys(["FailureServer"])
        let ending: Effect.Effect<void> = Effect.void
        const reading = yield* Deferred.make<void>()
        const tenant = yield* interceptedTenant({
          gets: (key) => void (Buffer.compare(key, header) === 0 && Effect.runFork(ending))
        })
        const runs: Array<Run> = []
        const server = yield* inTenant(tenant)(startFailureServer({}, runs))
        const client = yield* FailureServer.client()
        ending = Effect.andThen(Deferred.succeed(reading, undefined), server.stop())
        yield* client.castAll(submitMessages("late"))
        // The handle is stopped while the consumer reads the header.
        yield* Deferred.await(reading)
        yield* server.stop()
        assert.strictEqual(yield* client.queueLength, 1)
        assert.deepStrictEqual(runs, [])
      })
    )
    live(
      "a handle detects a kill on its next priority message and stops",
      Effect.gen(function*() {
        const server = yield* startFailureServer({ consume: false })
        const other = yield* Effect.flatMap(
          otherTenantLayer,
          (context) => inTenant(context)(startFailureServer({ consume: false }))
        )
        yield* server.kill
        yield* server.kill
        assert.strictEqual((yield* Effect.flip(other.priorityCall("Log")))._tag, "ServerKilled")
        // The handle has detected the kill, so it sends nothing more.
        assert.strictEqual((yield* Effect.flip(other.call("Log")))._tag, "ServerKilled")
        assert.deepStrictEqual(yield* scan(["FailureServer"]), [])
      })
    )
    live(
      "a non-consuming handle detects a kill from another tenant layer when its next call times out",
      Effect.gen(function*() {
        const server = yield* startFailureServer({ consume: false })
        const sender = yield* Effect.flatMap(
          otherTenantLayer,
          (context) => inTenant(context)(startFailureServer({ consume: false }))
        )
        yield* server.kill
        const error = yield* Effect.flip(sender.call("Log", undefined, { timeout: outlastingStore(50) }))
        assert.strictEqual(error._tag, "ServerKilled")
        assert.strictEqual((yield* Effect.flip(sender.call("Log")))._tag, "ServerKilled")
      })
    )
    live.nightly(
      "killing a server with thousands of waiting calls stays within transaction limits",
      Effect.gen(function*() {
        const server = yield* startFailureServer({ consume: false })
        // On the live clock, admission control does not let one tenant layer send all these calls.
        const client = yield* inTenant(yield* otherTenantLayer)(FailureServer.client())
        const calls = yield* Effect.forEach(
          Array.from({ length: 2_500 }, (_, i): typeof client => i % 2 === 0 ? server : client),
          (sender) => Effect.forkChild(Effect.flip(sender.call("Log", undefined, { timeout: "1 minute" })))
        )
        yield* until(server.queueLength, (length) => length === 2_500)
        yield* server.kill
        for (const call of calls) assert.strictEqual((yield* Fiber.join(call))._tag, "ServerKilled")
        assert.deepStrictEqual(yield* scan(["FailureServer"]), [])
      })
    )
    live.slow(
      "kill notifies all remote callers in its first commit, so a crash of the killing process loses nothing",
      Effect.gen(function*() {
        let commits = -Infinity
        // A commit cannot be interrupted, so blocked commits are released when the test ends.
        const seen = yield* Deferred.make<void>()
        const stalling = yield* interceptedTenant({ before: () => commits++ < 1 ? Effect.void : Deferred.await(seen) })
        const killer = yield* inTenant(stalling)(startFailureServer({ consume: false }))
        const count = 1_500
        const callsByLayer = yield* Effect.forEach(
          [otherTenantLayer, otherTenantLayer],
          (other) =>
            Effect.gen(function*() {
              const client = yield* inTenant(yield* other)(FailureServer.client())
              return yield* Effect.forEach(
                Array.from({ length: count }, (_, i) => i),
                () => Effect.forkChild(Effect.flip(client.call("Log", undefined, { timeout: "1 minute" })))
              )
            })
        )
        yield* until(killer.queueLength, (length) => length === callsByLayer.length * count)
        yield* Effect.addFinalizer(() => Deferred.succeed(seen, undefined))
        commits = 0
        yield* Effect.forkChild(killer.kill)
        for (const call of callsByLayer.flat()) assert.strictEqual((yield* Fiber.join(call))._tag, "ServerKilled")
        assert.deepStrictEqual(yield* scan(["FailureServer"]), [])
      })
    )
  })
})
