/**
 * A durable semaphore. `Acquire` replies when a permit is available. Waiting callers are stored in the state, so they
 * get their replies even if the server restarts in the meantime.
 *
 * Do not call `Acquire` from a workflow's activity: the waiters would fill the worker's slots, and the holder could not
 * continue. See "Share a mutex between workflows" in `docs/guides/operating-workflows.md`.
 */
import { Console, Effect, Exit, Fiber, Schema, Scope } from "effect"
import { DgenServer } from "effect-dgen"
import { temporaryTenant } from "./support/temporaryStore.ts"

class Semaphore extends DgenServer.Service<Semaphore>()("Semaphore", {
  state: Schema.Struct({
    free: Schema.Int,
    waiting: Schema.Array(DgenServer.From)
  }),
  messages: {
    Acquire: DgenServer.call(),
    Release: DgenServer.cast()
  }
}) {}

const behaviour = Semaphore.behaviour({
  init: Effect.succeed({ free: 1, waiting: [] }),
  handlers: {
    // If a permit is free, reply immediately. Otherwise store the caller, so that a later `Release` can reply.
    Acquire: (_, state, { from }) =>
      state.free > 0
        ? DgenServer.reply(undefined, { ...state, free: state.free - 1 })
        : DgenServer.noReply({ ...state, waiting: from === undefined ? state.waiting : [...state.waiting, from] }),
    Release: Effect.fnUntraced(function*(_, state) {
      const [next, ...waiting] = state.waiting
      if (next === undefined) return DgenServer.noReply({ ...state, free: state.free + 1 })
      yield* Semaphore.replyTo(next, Exit.void)
      return DgenServer.noReply({ ...state, waiting })
    })
  }
})

const program = Effect.gen(function*() {
  // The client does not depend on a running server, so its calls keep waiting across the restart.
  const client = yield* Semaphore.client()
  const startServer = Effect.gen(function*() {
    const scope = yield* Scope.make()
    yield* Semaphore.start(behaviour, { tuid: ["Semaphore"] }).pipe(Scope.provide(scope))
    return Scope.close(scope, Exit.void)
  })
  const awaitWaiters = (waiting: number) =>
    Effect.repeat(client.state, { until: (state) => state?.waiting.length === waiting })

  const stopFirst = yield* startServer
  yield* client.call("Acquire")
  yield* Console.log("caller 1 has the permit")
  const waiters = yield* Effect.forEach([2, 3], (caller) =>
    Effect.forkChild(
      client.call("Acquire", undefined, { timeout: "1 minute" }).pipe(
        Effect.andThen(Console.log(`caller ${caller} has the permit`))
      )
    ).pipe(Effect.tap(() => awaitWaiters(caller - 1))))
  yield* Console.log("callers 2 and 3 are waiting, and the server stops")
  yield* stopFirst

  const stopSecond = yield* startServer
  yield* Console.log("the server restarts, and caller 1 releases the permit")
  yield* client.cast("Release")
  yield* Fiber.join(waiters[0]!)
  yield* client.cast("Release")
  yield* Fiber.join(waiters[1]!)
  yield* stopSecond
})

await Effect.runPromise(program.pipe(Effect.provide(temporaryTenant("semaphore"))))
