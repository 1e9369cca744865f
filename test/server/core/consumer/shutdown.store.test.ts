/**
 * Tests shutdown while actions and locked handlers are running. They get the grace period, and shutdown takes bounded
 * time.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Scope } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { pushRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import { captureLogs, failureOf, fastRestart, makeTests, until } from "../../support.ts"
import {
  appendLog,
  finishWork,
  lockBehaviour,
  type LockedHandler,
  LockServer,
  lockServerHandlers,
  makeBlockingHandler,
  startLockServer
} from "../locks/lockServer.ts"

/** Handler bodies that never finish. */
const endlessEffects: { readonly [how: string]: Effect.Effect<never> } = {
  "waits": Effect.never,
  "yields in an endless loop": Effect.forever(Effect.yieldNow),
  "cannot be interrupted": Effect.uninterruptible(Effect.never),
  "hangs when interrupted": Effect.onInterrupt(Effect.never, () => Effect.never)
}

/** A behaviour that requests a `Notify` action for each `Note`, `NoteInfo` and `Count` message. */
const actionBehaviour = LockServer.behaviour({
  init: Effect.succeed({ log: [], count: 0 }),
  handlers: {
    Work: (_, state) => DgenServer.lock(state),
    WorkCast: (_, state) => DgenServer.lock(state),
    WorkInfo: (_, state) => DgenServer.lock(state),
    Note: ({ item }, state) => DgenServer.noReply(appendLog(state, item), [LockServer.action("Notify", { item })]),
    NoteInfo: ({ item }, state) => DgenServer.noReply(appendLog(state, item), [LockServer.action("Notify", { item })]),
    Count: ({ by }, state) => DgenServer.reply(by, state, [LockServer.action("Notify", { item: "count" })]),
    Log: (_, state) => DgenServer.reply(state.log, state)
  }
})

const startWithActions = (
  onAction: (item: string) => Effect.Effect<void>,
  options: DgenServer.Options = {},
  behaviour = actionBehaviour
) =>
  LockServer.start(behaviour, { ...fastRestart, tuid: ["LockServer"], shutdownGrace: 30, ...options }).pipe(
    Effect.provide(lockServerHandlers(() => Effect.never, onAction))
  )

/** Starts a server in a scope that the test can close. */
const inScope = <A, E, R>(start: Effect.Effect<A, E, R>) =>
  Effect.gen(function*() {
    const scope = yield* Scope.fork(yield* Effect.scope)
    const server = yield* Effect.provideService(start, Scope.Scope, scope)
    return { server, close: Scope.close(scope, Exit.void) }
  })

storeSuite((name, backend) => {
  const live = makeTests(backend, "closing")

  describe(`${name}: shutdown`, () => {
    for (const [how, run] of Object.entries(endlessEffects)) {
      // Each abandoned fiber costs one second, so these cases run in fewer modes.
      const isAbandoned = how.startsWith("cannot") || how.startsWith("hangs")
      for (const mode of isAbandoned ? ["cast"] as const : ["cast", "call", "info", "dead letter"] as const) {
        live(
          `an action (${mode}) that ${how} does not block closing the scope`,
          Effect.gen(function*() {
            const begun = yield* Deferred.make<void>()
            const hold = Effect.andThen(Deferred.succeed(begun, undefined), run)
            const start = startWithActions(() => hold, { deadLetterThreshold: 1 }).pipe(
              Effect.provide(LockServer.layerDeadLetter(() => hold))
            )
            const { close, server } = yield* inScope(start)
            if (mode === "cast") yield* server.cast("Note", { item: "a" })
            if (mode === "call") yield* server.call("Count", { by: 1 })
            if (mode === "info") yield* Effect.forkChild(server.info("NoteInfo", { item: "a" }))
            if (mode === "dead letter") {
              yield* Tenant.transact(pushRaw(LockServer.queue(), [Uint8Array.of(0xc1)]))
            }
            yield* Deferred.await(begun)
            yield* close
            // The next handle handles later messages.
            const again = yield* startWithActions(() => Effect.void)
            assert.strictEqual(yield* again.call("Count", { by: 7 }), 7)
          })
        )
      }
      for (const mode of isAbandoned ? ["queued", "inline"] as const : ["queued", "inline", "priority"] as const) {
        live.startedOnly("calls in the host's process are inline, and end with the host", mode === "queued")(
          `a locked handler (${mode} call) that ${how} does not block closing the scope, and only a priority message is lost`,
          Effect.gen(function*() {
            const begun = yield* Deferred.make<void>()
            const locked: LockedHandler = () => Effect.andThen(Deferred.succeed(begun, undefined), run)
            const { close, server } = yield* inScope(
              startLockServer(locked, { shutdownGrace: 30, deadLetterThreshold: 1 })
            )
            const client = yield* LockServer.client()
            const call = yield* Effect.forkChild(
              mode === "queued"
                ? client.call("Work", { item: "a" }, { timeout: "20 seconds" })
                : server[mode === "inline" ? "call" : "priorityCall"]("Work", { item: "a" })
            )
            yield* Deferred.await(begun)
            yield* close
            assert.isFalse(yield* client.locked)
            assert.strictEqual(yield* client.queueLength, mode === "priority" ? 0 : 1)
            if (mode !== "queued") assert.strictEqual((yield* failureOf(call))._tag, "ServerStopped")
            const attempts: Array<number> = []
            const again = yield* startLockServer((item, state, context) =>
              Effect.sync(() => {
                attempts.push(context.attempt)
                return finishWork(item, state, context)
              })
            )
            if (mode === "queued") assert.strictEqual(yield* Fiber.join(call), "a 1")
            yield* until(again.queueLength, (length) => length === 0)
            assert.deepStrictEqual(attempts, mode === "priority" ? [] : [1])
          })
        )
      }
    }
    for (const mode of ["queued", "inline"] as const) {
      live.startedOnly("calls in the host's process are inline, and end with the host", mode === "queued")(
        `a locked handler (${mode} call) that finishes within the grace period is committed`,
        Effect.gen(function*() {
          const { begun, go, locked } = yield* makeBlockingHandler
          const { close, server } = yield* inScope(startLockServer(locked, { shutdownGrace: "1 minute" }))
          const client = yield* LockServer.client()
          const call = yield* Effect.forkChild((mode === "inline" ? server : client).call("Work", { item: "a" }))
          yield* begun
          const closing = yield* Effect.forkChild(close, { startImmediately: true })
          assert.strictEqual((yield* Effect.flip(server.call("Log")))._tag, "ServerStopped")
          yield* client.cast("Note", { item: "late" })
          assert.isTrue(yield* client.locked)
          yield* go
          yield* Fiber.join(closing)
          assert.strictEqual(yield* Fiber.join(call), "a 1")
          assert.deepStrictEqual((yield* client.state)!.log, ["lock a", "done a"])
          assert.isFalse(yield* client.locked)
          assert.strictEqual(yield* client.queueLength, 1)
        })
      )
    }
    live.startedOnly("a hosted server is evicted instead of ending")(
      "running actions share one grace period, which also applies to stop and kill",
      Effect.gen(function*() {
        for (const end of ["stop", "kill"] as const) {
          const begun = yield* Deferred.make<void>()
          let count = 0
          const server = yield* startWithActions(() =>
            Effect.andThen(
              Effect.suspend(() => ++count === 3 ? Deferred.succeed(begun, undefined) : Effect.void),
              Effect.never
            )
          )
          yield* server.cast("Note", { item: "a" })
          yield* Effect.forkChild(server.info("NoteInfo", { item: "b" }))
          yield* server.priorityCall("Count", { by: 1 })
          yield* Deferred.await(begun)
          yield* (end === "stop" ? server.stop() : server.kill)
          assert.notStrictEqual((yield* Effect.flip(server.call("Log")))._tag, "CallTimeout")
        }
      })
    )
    live(
      "an action that is interrupted at shutdown is logged, and the following actions do not run",
      Effect.gen(function*() {
        const begun = yield* Deferred.make<void>()
        const ran: Array<string> = []
        const logs = captureLogs()
        const two = LockServer.behaviour({
          init: Effect.succeed({ log: [], count: 0 }),
          handlers: {
            Work: (_, state) => DgenServer.lock(state),
            WorkCast: (_, state) => DgenServer.lock(state),
            WorkInfo: (_, state) => DgenServer.lock(state),
            Note: (_, state) =>
              DgenServer.noReply(state, [
                LockServer.action("Notify", { item: "one" }),
                LockServer.action("Notify", { item: "two" })
              ]),
            NoteInfo: (_, state) => DgenServer.noReply(state),
            Count: (_, state) => DgenServer.reply(0, state),
            Log: (_, state) => DgenServer.reply(state.log, state)
          }
        })
        const start = startWithActions(
          (item) =>
            Effect.andThen(
              Effect.sync(() => void ran.push(item)),
              Effect.andThen(Deferred.succeed(begun, undefined), Effect.never)
            ),
          {},
          two
        )
        const { close, server } = yield* inScope(Effect.provide(start, logs.layer))
        yield* server.cast("Note", { item: "a" })
        yield* Deferred.await(begun)
        yield* close
        assert.deepStrictEqual(ran, ["one"])
        assert.strictEqual(logs.count("Notify"), 1)
      })
    )
    live(
      "an action can close its own server's scope without deadlocking",
      Effect.gen(function*() {
        const scope = yield* Scope.fork(yield* Effect.scope)
        const ended = yield* Deferred.make<void>()
        const server = yield* startWithActions(
          () => Effect.andThen(Scope.close(scope, Exit.void), Deferred.succeed(ended, undefined)),
          { shutdownGrace: "1 hour" }
        ).pipe(
          Effect.provideService(Scope.Scope, scope)
        )
        yield* server.cast("Note", { item: "a" })
        yield* Deferred.await(ended)
        assert.strictEqual((yield* Effect.flip(server.call("Log")))._tag, "ServerStopped")
      })
    )
    live(
      "the scope closes immediately when nothing is running",
      Effect.gen(function*() {
        const { close, server } = yield* inScope(
          LockServer.start(lockBehaviour, { ...fastRestart, tuid: ["LockServer"], shutdownGrace: "Infinity" }).pipe(
            Effect.provide(lockServerHandlers(() => Effect.never))
          )
        )
        yield* server.call("Count", { by: 1 })
        yield* atOnce(close)
      })
    )
  })
})
