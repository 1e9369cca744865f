/** Tests calls from actions, locked handlers and dead-letter handlers to their own server. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { pushRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { fastRestart, makeTests, until } from "../../support.ts"
import { appendLog, finishWork, type LockedHandler, LockServer, lockServerHandlers } from "../locks/lockServer.ts"

const behaviour = LockServer.behaviour({
  init: Effect.succeed({ log: [], count: 0 }),
  handlers: {
    Work: (_, state) => DgenServer.lock(state),
    WorkCast: (_, state) => DgenServer.lock(state),
    WorkInfo: (_, state) => DgenServer.lock(state),
    Note: ({ item }, state) =>
      DgenServer.noReply(
        appendLog(state, item),
        item.startsWith("tell") ? [LockServer.action("Notify", { item })] : []
      ),
    NoteInfo: (_, state) => DgenServer.noReply(state, [LockServer.action("Notify", { item: "tell" })]),
    Count: ({ by }, state) =>
      DgenServer.reply(by, state, by > 1 ? [LockServer.action("Notify", { item: "tell" })] : []),
    Log: (_, state) => DgenServer.reply(state.log, state)
  }
})

type Server = LockServer["Service"]
type Request = (server: Server) => Effect.Effect<unknown, unknown, Tenant.Tenant>

/** Starts a server whose actions, locked handlers and dead-letter handler all run `request` against that server. */
const make = (request: Request, options: DgenServer.Options = {}) =>
  Effect.gen(function*() {
    const handle = yield* Deferred.make<Server>()
    const requestExit = yield* Deferred.make<Exit.Exit<unknown, unknown>>()
    const tenant = yield* CurrentTenant
    const runRequest = Effect.flatMap(Deferred.await(handle), (server) =>
      Effect.flatMap(
        Effect.exit(Effect.provideService(request(server), CurrentTenant, tenant)),
        (exit) => Deferred.succeed(requestExit, exit)
      ))
    const locked: LockedHandler = (item, state, context) => Effect.as(runRequest, finishWork(item, state, context))
    const server = yield* LockServer.start(behaviour, { ...fastRestart, tuid: ["LockServer"], ...options }).pipe(
      Effect.provide([
        lockServerHandlers(locked, () => Effect.asVoid(runRequest)),
        LockServer.layerDeadLetter(() => Effect.asVoid(runRequest))
      ])
    )
    yield* Deferred.succeed(handle, server)
    return { server, requestExit: Deferred.await(requestExit) }
  })

/** Longer than the test timeout, so that a deadlock fails the test instead of timing out the call. */
const longTimeout = { timeout: "5 minutes" } as const

const viaClient: Request = () =>
  Effect.flatMap(LockServer.client(), (client) => client.call("Log", undefined, longTimeout))

/** The ways to make a queued call to the same server. */
const callers: { readonly [label: string]: Request } = {
  "a client": viaClient,
  "a child fiber": (server) => Effect.flatMap(Effect.forkChild(viaClient(server)), Fiber.join),
  "a joined detached fiber": (server) => Effect.flatMap(Effect.forkDetach(viaClient(server)), Fiber.join),
  "the handle": (server) => server.call("Log", undefined, longTimeout)
}

const errorOf = (exit: Exit.Exit<unknown, unknown>): any =>
  Exit.isFailure(exit) ? (exit.cause.reasons[0] as any).error : undefined

storeSuite((name, backend) => {
  const live = makeTests(backend, "own calls")

  describe(`${name}: re-entrant calls`, () => {
    for (const [label, request] of Object.entries(callers)) {
      for (
        const from of ["an action", "a locked handler", "a locked handler of an inline call", "a dead-letter handler"]
      ) {
        live(
          `a queued call from ${from} to its own server through ${label} fails with WouldDeadlock`,
          Effect.gen(function*() {
            const inline = from.endsWith("inline call")
            const { requestExit, server } = yield* make(request, { consumeK: inline ? 1 : 3, deadLetterThreshold: 1 })
            const client = yield* LockServer.client()
            if (from === "an action") yield* client.cast("Note", { item: "tell" })
            if (from === "a locked handler") yield* client.cast("WorkCast", { item: "a" })
            if (inline) assert.strictEqual(yield* server.call("Work", { item: "a" }), "a 1")
            if (from === "a dead-letter handler") {
              yield* Tenant.transact(pushRaw(LockServer.queue(), [Uint8Array.of(0xc1)]))
            }
            const error = errorOf(yield* requestExit)
            assert.deepStrictEqual([error?._tag, error?.server, error?.tag], ["WouldDeadlock", "LockServer", "Log"])
            yield* until(client.queueLength, (length) => length === 0)
            // The server continues to handle messages.
            assert.strictEqual(yield* client.call("Count", { by: 1 }), 1)
          })
        )
      }
    }
    live(
      "an action of an inline or out-of-band message can make a queued call to its own server",
      Effect.gen(function*() {
        for (const send of ["call", "priorityCall", "info"] as const) {
          const { requestExit, server } = yield* make(viaClient)
          if (send === "info") yield* server.info("NoteInfo", { item: "a" })
          else yield* server[send]("Count", { by: 2 })
          assert.isTrue(Exit.isSuccess(yield* requestExit), send)
          yield* server.stop()
        }
      })
    )
    live(
      "an action can make inline and priority calls to its own server",
      Effect.gen(function*() {
        const requests: ReadonlyArray<Request> = [
          (server) => server.call("Log", undefined, longTimeout),
          (server) => server.priorityCall("Log", undefined, longTimeout)
        ]
        for (const request of requests) {
          const { requestExit, server } = yield* make(request)
          yield* server.cast("Note", { item: "tell" })
          assert.isTrue(Exit.isSuccess(yield* requestExit))
          yield* server.stop()
        }
      })
    )
    live(
      "a fiber that outlives its action can call the action's server",
      Effect.gen(function*() {
        const result = yield* Deferred.make<Exit.Exit<unknown, unknown>>()
        const go = yield* Deferred.make<void>()
        const { requestExit } = yield* make((server) =>
          Effect.forkDetach(
            Effect.flatMap(
              Effect.exit(Effect.andThen(Deferred.await(go), viaClient(server))),
              (exit) => Deferred.succeed(result, exit)
            )
          ), { consumeK: 3 })
        const client = yield* LockServer.client()
        yield* client.cast("Note", { item: "tell" })
        yield* requestExit
        assert.strictEqual(yield* client.call("Count", { by: 1 }), 1)
        yield* Deferred.succeed(go, undefined)
        assert.isTrue(Exit.isSuccess(yield* Deferred.await(result)))
      })
    )
    live(
      "an action can cast to its own server and call another server of the same definition",
      Effect.gen(function*() {
        const { requestExit, server } = yield* make((self) =>
          Effect.gen(function*() {
            yield* self.cast("Note", { item: "to itself" })
            const other = yield* LockServer.client({ tuid: ["another server"] })
            return yield* other.call("Count", { by: 1 }, longTimeout)
          }), { consumeK: 3 })
        yield* LockServer.start(behaviour, { ...fastRestart, tuid: ["another server"] }).pipe(
          Effect.provide(lockServerHandlers(() => Effect.never))
        )
        yield* server.cast("Note", { item: "tell" })
        assert.deepStrictEqual(yield* requestExit, Exit.succeed(1))
        yield* until(server.state, (state) => state!.log.includes("to itself"))
      })
    )
  })
})
