/**
 * Tests locks of hosted servers, and host shutdown while handlers are running. Both must behave as for started servers.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Option, Schedule, Schema, Scope } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { controlledProcess } from "../../support/commits.ts"
import { idle } from "../../support/idle.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { atOnce } from "../../support/within.ts"
import { inTenant, makeTests, otherTenantLayer, until } from "../support.ts"

class Journal extends DgenServer.Service<Journal>()("Journal", {
  state: Schema.Array(Schema.String),
  hosted: true,
  messages: {
    Append: DgenServer.cast({ payload: Schema.String }),
    Log: DgenServer.call({ success: Schema.Array(Schema.String) }),
    Work: DgenServer.call({ success: Schema.Int, locks: true }),
    WorkCast: DgenServer.cast({ locks: true })
  },
  actions: { Notify: Schema.String }
}) {}

const behaviour = Journal.behaviour({
  init: () => Effect.succeed([]),
  handlers: {
    Append: (line, state) => DgenServer.noReply([...state, line], [Journal.action("Notify", line)]),
    Log: (_, state) => DgenServer.reply(state, state),
    Work: (_, state) => DgenServer.lock(state),
    WorkCast: (_, state) => DgenServer.lock(state)
  }
})

interface Work {
  readonly locked?: (attempt: number) => Effect.Effect<void>
  readonly notify?: (line: string) => Effect.Effect<void>
}

/** Runs a host until `close` is called or the test ends. */
const host = (work: Work, options: DgenServer.HostOptions = {}) =>
  Effect.gen(function*() {
    const run = (attempt: number) => work.locked?.(attempt) ?? Effect.void
    const layer = Journal.layerHost(behaviour, {
      lockTimeout: "1 minute",
      shutdownGrace: 30,
      restart: undefined,
      ...options
    })
      .pipe(
        Layer.provide([
          Journal.layerLocked({
            Work: (_, state, { attempt }) =>
              Effect.as(run(attempt), DgenServer.reply(attempt, [...state, `worked ${attempt}`])),
            WorkCast: (_, state, { attempt }) =>
              Effect.as(run(attempt), DgenServer.noReply([...state, `worked ${attempt}`]))
          }),
          Journal.layerActions({ Notify: (line) => work.notify?.(line) ?? Effect.void })
        ])
      )
    const scope = yield* Scope.fork(yield* Effect.scope)
    yield* Effect.addFinalizer(() => Scope.close(scope, Exit.void))
    const context = yield* Layer.buildWithScope(Layer.fresh(layer), scope)
    return { context, close: Scope.close(scope, Exit.void) }
  })

const blockingEffects: { readonly [description: string]: Effect.Effect<never> } = {
  "never finishes": Effect.never,
  "cannot be interrupted": Effect.uninterruptible(Effect.never)
}

const address = { tuid: ["journal", 7] }

storeSuite((name, backend) => {
  const test = makeTests(backend, "hosted locks")

  describe(`${name}: locks of hosted servers`, () => {
    for (const [description, run] of Object.entries(blockingEffects)) {
      for (const path of ["queued", "inline"] as const) {
        test(
          `a locked handler (${path}) that ${description} does not block host shutdown, and its message is not lost`,
          Effect.gen(function*() {
            const started = yield* Deferred.make<void>()
            const first = yield* host({ locked: () => Effect.andThen(Deferred.succeed(started, undefined), run) })
            const sender = path === "inline" ? undefined : yield* otherTenantLayer
            const journal = yield* sender === undefined
              ? Journal.client(address)
              : inTenant(sender)(Journal.client(address))
            const call = yield* Effect.forkChild(journal.call("Work", undefined, { timeout: "20 seconds" }))
            yield* Deferred.await(started)
            assert.strictEqual(yield* journal.queueLength, 1)
            yield* first.close
            assert.isFalse(yield* journal.locked)
            assert.strictEqual(yield* journal.queueLength, 1)
            yield* host({})
            assert.deepStrictEqual(yield* until(journal.call("Log"), (log) => log.length > 0), ["worked 1"])
            yield* Fiber.interrupt(call)
          })
        )
      }
      test(
        `an action that ${description} does not block host shutdown`,
        Effect.gen(function*() {
          const started = yield* Deferred.make<void>()
          const first = yield* host({ notify: () => Effect.andThen(Deferred.succeed(started, undefined), run) })
          const journal = yield* Journal.client(address)
          yield* journal.castAll([["Append", "a"], ["Append", "b"]])
          yield* Deferred.await(started)
          yield* first.close
          yield* host({})
          assert.deepStrictEqual(yield* until(journal.call("Log"), (log) => log.length > 1), ["a", "b"])
        })
      )
    }
    test(
      "a locked handler that finishes within the host's shutdownGrace is committed",
      Effect.gen(function*() {
        const started = yield* Deferred.make<void>()
        const release = yield* Deferred.make<void>()
        const locked = () => Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(release))
        const first = yield* host({ locked }, { shutdownGrace: "1 minute" })
        const journal = yield* Journal.client(address)
        yield* journal.cast("WorkCast")
        yield* Deferred.await(started)
        const closing = yield* Effect.forkChild(first.close, { startImmediately: true })
        yield* Deferred.succeed(release, undefined)
        yield* Fiber.join(closing)
        assert.deepStrictEqual(yield* journal.state, ["worked 1"])
        assert.strictEqual(yield* journal.queueLength, 0)
      })
    )
    for (const when of ["before", "during"] as const) {
      test(
        `the next host finds a message that was sent ${when} the commit that releases a lock`,
        Effect.gen(function*() {
          const [started, release] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
          const locked = () => Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(release))
          const process = yield* controlledProcess
          const first = yield* process.run(host({ locked }, { shutdownGrace: "1 minute" }))
          const journal = yield* Journal.client(address)
          yield* journal.cast("WorkCast")
          yield* Deferred.await(started)
          // A closing host takes no further message, so the next one depends on the ready marker.
          const closing = yield* Effect.forkChild(first.close, { startImmediately: true })
          const held = yield* process.hold("worked")
          if (when === "before") yield* journal.cast("Append", "next")
          yield* Effect.andThen(Deferred.succeed(release, undefined), held.reached)
          if (when === "during") yield* journal.cast("Append", "next")
          yield* Effect.andThen(held.release, Fiber.join(closing))
          yield* host({})
          const state = yield* atOnce(until(journal.state, (lines) => lines?.length === 2))
          assert.deepStrictEqual(state, ["worked 1", "next"])
        })
      )
    }
    test(
      "a host retries a locked handler that crashes",
      Effect.gen(function*() {
        let runs = 0
        const die = Effect.suspend(() => {
          runs++
          return Effect.die(new Error("connection reset"))
        })
        yield* host({ locked: (attempt) => attempt === 1 ? die : Effect.void }, { deadLetterThreshold: 3 })
        const journal = yield* Journal.client(address)
        yield* journal.cast("WorkCast")
        assert.deepStrictEqual(yield* until(journal.state, (state) => state?.length === 1), ["worked 2"])
        assert.strictEqual(runs, 1)
      })
    )
    test(
      "a host retries a crashed locked handler on the restart schedule, even if another message arrives earlier",
      Effect.gen(function*() {
        let delays = 0
        const release = yield* Deferred.make<void>()
        const crashed = yield* Deferred.make<void>()
        const restart = Schedule.tap(Schedule.forever, () =>
          Effect.andThen(
            Effect.sync(() => void delays++),
            Effect.andThen(Deferred.succeed(crashed, undefined), Deferred.await(release))
          ))
        const attempts: Array<number> = []
        const locked = (attempt: number) =>
          Effect.suspend(() => attempts.push(attempt) === 1 ? Effect.die(new Error("reset")) : Effect.void)
        yield* host({ locked }, { deadLetterThreshold: 3, restart })
        const journal = yield* Journal.client(address)
        yield* journal.cast("WorkCast")
        yield* Deferred.await(crashed)
        yield* journal.cast("Append", "meanwhile")
        yield* idle
        assert.deepStrictEqual(attempts, [1])
        yield* Deferred.succeed(release, undefined)
        yield* until(journal.state, (state) => state?.length === 2)
        assert.deepStrictEqual([delays, attempts], [1, [1, 2]])
      })
    )
    test(
      "a host dead-letters a message whose locked handler always crashes",
      Effect.gen(function*() {
        yield* host({ locked: () => Effect.die(new Error("connection reset")) }, { deadLetterThreshold: 2 })
        const journal = yield* Journal.client(address)
        const error: any = yield* Effect.flip(journal.call("Work"))
        assert.deepStrictEqual([error._tag, error.attempts], ["DeadLettered", 2])
        const letters = (yield* Tenant.transact(DgenQueue.peekDeadLetters(Journal.queue(address)))).items
        assert.deepStrictEqual(letters.map(({ attempts, tag }) => [tag, attempts]), [["Work", 2]])
      })
    )
    test(
      "an operator's unlock interrupts a hosted server's locked handler, and the message is handled again",
      Effect.gen(function*() {
        const started = yield* Deferred.make<void>()
        yield* host({
          locked: (attempt) =>
            attempt === 1 ? Effect.andThen(Deferred.succeed(started, undefined), Effect.never) : Effect.void
        })
        const journal = yield* Journal.client(address)
        yield* journal.cast("WorkCast")
        yield* Deferred.await(started)
        assert.isTrue(Option.isSome(yield* Tenant.transact(Admin.servers.lock("Journal", address.tuid))))
        yield* Tenant.transact(Admin.servers.unlock("Journal", address.tuid))
        assert.deepStrictEqual(yield* until(journal.state, (state) => state?.length === 1), ["worked 2"])
      })
    )
    for (const from of ["an action", "a locked handler"]) {
      test(
        `a queued call from ${from} to its own hosted server fails immediately with WouldDeadlock`,
        Effect.gen(function*() {
          const outcome = yield* Deferred.make<string>()
          const tenant = yield* otherTenantLayer
          const hostTenant = yield* CurrentTenant
          // The call must use the host's tenant layer. A call through another layer is enqueued without deadlock
          // detection.
          const reenter = Effect.gen(function*() {
            const journal = yield* Journal.client(address)
            const exit = yield* Effect.exit(journal.call("Log"))
            const tag = Exit.isFailure(exit) ? (exit.cause.reasons[0] as any).error?._tag : "replied"
            yield* Deferred.succeed(outcome, tag)
          }).pipe(Effect.provideService(CurrentTenant, hostTenant), Effect.orDie)
          yield* host({ locked: () => reenter, notify: (line) => line === "reenter" ? reenter : Effect.void })
          const journal = yield* inTenant(tenant)(Journal.client(address))
          yield* from === "an action"
            ? journal.castAll([["Append", "reenter"], ["Append", "b"]])
            : journal.cast("WorkCast")
          const tag = yield* atOnce(Deferred.await(outcome))
          assert.strictEqual(tag, "WouldDeadlock")
        })
      )
    }
  })
})
