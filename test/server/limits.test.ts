/** Tests handlers that exceed the transaction's time limit, and slow actions, on a test clock. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Logger, Schedule, Schema, Scope } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { captureLogs, until } from "./support.ts"

class Busy extends DgenServer.Service<Busy>()("Busy", {
  state: Schema.Int,
  messages: {
    Do: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    DoCast: DgenServer.cast({ payload: Schema.String }),
    DoInfo: DgenServer.info({ payload: Schema.String }),
    Update: DgenServer.call({ payload: Schema.String, success: Schema.Int, locks: true })
  },
  actions: { Act: Schema.String }
}) {}

/** Effects that never end and never block: they only yield to the scheduler. */
const endless: { readonly [mode: string]: Effect.Effect<never> } = {
  "yields forever": Effect.forever(Effect.yieldNow),
  "yields forever and is uninterruptible": Effect.uninterruptible(Effect.forever(Effect.yieldNow)),
  "yields forever in its interruption handler": Effect.onInterrupt(
    Effect.forever(Effect.yieldNow),
    () => Effect.forever(Effect.yieldNow)
  )
}

const makeBehaviour = (endless: Effect.Effect<never>, init: Effect.Effect<number> = Effect.succeed(0)) => {
  const run = (mode: string) => mode === "endless" ? endless : Effect.void
  return Busy.behaviour({
    init,
    handlers: {
      Do: (mode, state) => Effect.as(run(mode), DgenServer.reply(state + 1, state + 1)),
      DoCast: (mode, state) => Effect.as(run(mode), DgenServer.noReply(state + 1, [Busy.action("Act", mode)])),
      DoInfo: (mode, state) => Effect.as(run(mode), DgenServer.noReply(state + 1, [Busy.action("Act", mode)])),
      Update: (_, state) => DgenServer.lock(state)
    }
  })
}

const makeHandlers = (endless: Effect.Effect<never>, act: Effect.Effect<void> = Effect.void) =>
  Layer.merge(
    Busy.layerActions({ Act: (mode) => mode === "act" ? act : Effect.void }),
    Busy.layerLocked({
      Update: (mode) =>
        Effect.succeed(
          DgenServer.update((state: number) =>
            Effect.as(mode === "endless" ? endless : Effect.void, DgenServer.reply(state + 1, state + 1))
          )
        )
    })
  )

const start = (endless: Effect.Effect<never>, options: DgenServer.Options = {}, act?: Effect.Effect<void>) =>
  Busy.start(makeBehaviour(endless), {
    tuid: ["busy", 7],
    restart: Schedule.forever,
    lockTimeout: "1 hour",
    ...options
  })
    .pipe(Effect.provide(makeHandlers(endless, act)))

/** Advances the clock one second at a time until the effect completes. */
const advanceUntilDone = <A, E>(effect: Effect.Effect<A, E>) =>
  Effect.gen(function*() {
    const fiber = yield* Effect.forkChild(effect, { startImmediately: true })
    for (let i = 0; i < 100 && fiber.pollUnsafe() === undefined; i++) {
      yield* TestClock.adjust("1 second")
    }
    return yield* Fiber.join(fiber)
  })

const inMemory = <A, E>(test: Effect.Effect<A, E, Tenant.Tenant | Scope.Scope>) =>
  test.pipe(
    Effect.scoped,
    Effect.provide(Tenant.layer(["limits"]).pipe(Layer.provide(MemoryBackend.layer))),
    Effect.provide(Logger.layer([]))
  )

describe("handler timeouts", () => {
  for (const [mode, run] of Object.entries(endless)) {
    it.effect(`a handler that ${mode} fails with HandlerTimeout for every way of sending`, () =>
      inMemory(Effect.gen(function*() {
        const waits = { timeout: "10 minutes" } as const
        for (const consumeK of [1, 5]) {
          const server = yield* start(run, { deadLetterThreshold: 2, consumeK })
          const senders = {
            call: [server.call("Do", "endless", waits), "DeadLettered"],
            update: [server.call("Update", "endless", waits), "DeadLettered"],
            priorityCall: [server.priorityCall("Do", "endless", waits), "HandlerCrashed"],
            priorityUpdate: [server.priorityCall("Update", "endless", waits), "HandlerCrashed"],
            priorityCast: [server.priorityCast("DoCast", "endless"), "HandlerCrashed"],
            info: [server.info("DoInfo", "endless"), "HandlerCrashed"]
          } as const
          for (const [method, [send, tag]] of Object.entries(senders)) {
            const error: any = yield* advanceUntilDone(
              Effect.flip(send as Effect.Effect<unknown, DgenServer.CallError>)
            )
            assert.strictEqual(error._tag, tag, method)
            assert.include(error.message, "HandlerTimeout", method)
            assert.include(error.message, "Do less work per message", method)
          }
          assert.strictEqual(yield* server.priorityCall("Do", "a"), 1)
          yield* server.kill
        }
      })))
  }
  it.effect("an init that exceeds the time limit fails with HandlerTimeout, and the server is not created", () =>
    inMemory(Effect.gen(function*() {
      const run = endless["yields forever"]!
      const starting = Busy.start(makeBehaviour(run, run), { tuid: ["busy", 7] }).pipe(
        Effect.provide(makeHandlers(run))
      )
      const exit: any = yield* advanceUntilDone(Effect.provide(Effect.exit(starting), yield* Effect.context<any>()))
      assert.strictEqual(exit.cause.reasons[0].defect._tag, "HandlerTimeout")
      assert.strictEqual(exit.cause.reasons[0].defect.tag, "init")
      assert.isUndefined(yield* Effect.flatMap(Busy.client({ tuid: ["busy", 7] }), (client) => client.state))
    })))
  it.effect("a handler that never ends does not block its scope from closing", () =>
    inMemory(Effect.gen(function*() {
      const begun = yield* Deferred.make<void>()
      const scope = yield* Scope.fork(yield* Effect.scope)
      const run = Effect.andThen(Deferred.succeed(begun, undefined), endless["yields forever"]!)
      const server = yield* start(run).pipe(Effect.provideService(Scope.Scope, scope))
      yield* server.cast("DoCast", "endless")
      yield* Deferred.await(begun)
      yield* advanceUntilDone(Scope.close(scope, Exit.void))
      assert.strictEqual(yield* server.queueLength, 1)
    })))
  it.effect("a handler timeout counts only against its own message, and the rest of the batch is handled", () =>
    inMemory(Effect.gen(function*() {
      const sender = yield* start(endless["yields forever"]!, { consume: false })
      const messages = ["a", "b", "endless", "c"].map((mode) => ["DoCast", mode] as const)
      yield* sender.castAll(messages)
      const server = yield* start(endless["yields forever"]!, { consumeK: 10, deadLetterThreshold: 1 })
      yield* advanceUntilDone(until(server.queueLength, (length) => length === 0))
      assert.strictEqual(yield* server.state, 3)
    })))
})

describe("slow actions", () => {
  it.effect("a slow action is logged by name at growing intervals", () =>
    inMemory(Effect.gen(function*() {
      const logs = captureLogs()
      const warned = () => logs.count("has been running for")
      const server = yield* start(Effect.never, { shutdownGrace: 0 }, Effect.never).pipe(Effect.provide(logs.layer))
      yield* server.cast("DoCast", "act")
      yield* until(server.queueLength, (length) => length === 0)
      yield* TestClock.adjust("29 seconds")
      assert.strictEqual(warned(), 0)
      yield* TestClock.adjust("1 second")
      assert.strictEqual(warned(), 1)
      for (const part of ["Busy", "busy", "7", "Act", "30 s"]) assert.include(logs.lines.at(-1), part)
      yield* TestClock.adjust("59 seconds")
      assert.strictEqual(warned(), 1)
      yield* TestClock.adjust("1 second")
      assert.strictEqual(warned(), 2)
      yield* TestClock.adjust("119 seconds")
      assert.strictEqual(warned(), 2)
      yield* TestClock.adjust("1 second")
      assert.strictEqual(warned(), 3)
    })))
  it.effect("an action is treated as crashed at actionTimeout, and the next message is handled", () =>
    inMemory(Effect.gen(function*() {
      for (const act of [Effect.never, Effect.uninterruptible(Effect.never), Effect.forever(Effect.yieldNow)]) {
        const logs = captureLogs()
        const options = { actionTimeout: "3 seconds", shutdownGrace: 0 } as const
        const server = yield* start(Effect.never, options, act).pipe(Effect.provide(logs.layer))
        yield* server.castAll([["DoCast", "act"], ["DoCast", "a"]])
        yield* until(server.queueLength, (length) => length === 1)
        yield* TestClock.adjust("2 seconds")
        assert.strictEqual(logs.count("actionTimeout"), 0)
        yield* advanceUntilDone(until(server.queueLength, (length) => length === 0))
        assert.strictEqual(logs.count("crashed"), 1)
        assert.strictEqual(logs.count("actionTimeout"), 1)
        yield* server.kill
      }
    })))
  it.effect("an action without actionTimeout runs until shutdownGrace has elapsed on the Effect clock", () =>
    inMemory(Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Effect.scope)
      const server = yield* start(Effect.never, {}, Effect.never).pipe(Effect.provideService(Scope.Scope, scope))
      yield* server.cast("DoCast", "act")
      yield* until(server.queueLength, (length) => length === 0)
      const closing = yield* Effect.forkChild(Scope.close(scope, Exit.void), { startImmediately: true })
      yield* TestClock.adjust("9 seconds")
      assert.isUndefined(closing.pollUnsafe())
      yield* TestClock.adjust("1 second")
      yield* Fiber.join(closing)
    })))
})
