/** Tests that a server's guarantees hold when the store fails at a critical moment, or under concurrent writes. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Schema, Scope } from "effect"
import { Backend, BackendError, Jobs, Tenant } from "effect-dgen"
import { isPauseWatch } from "../../../support/pauseWatch.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { hasRemoteWatches } from "../../../support/suiteTime.ts"
import * as DgenServer from "../../hostable.ts"
import {
  conflict,
  fastRestart,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  scan,
  serverKeys,
  touches,
  until
} from "../../support.ts"
import { type Run, startFailureServer, submitMessages } from "../deadLetters/failureServer.ts"
import { LockServer, makeBlockingHandler, startLockServer } from "../locks/lockServer.ts"

const diskFull = new BackendError.BackendError({ reason: new BackendError.DiskFull({ message: "injected by a test" }) })

const Work = Jobs.make("work", { data: Schema.String })

class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}

class Producer extends DgenServer.Service<Producer>()("Producer", {
  state: Schema.Int,
  messages: {
    AddJob: DgenServer.call({ payload: Schema.Boolean, error: Refused }),
    AddJobLater: DgenServer.cast({ payload: Schema.Boolean })
  }
}) {}

const producer = Producer.behaviour({
  init: Effect.succeed(0),
  handlers: {
    AddJob: Effect.fnUntraced(function*(refuse, state) {
      yield* Work.add(`given ${refuse}`, "data")
      if (refuse) return yield* new Refused()
      return DgenServer.reply(undefined, state + 1)
    }),
    AddJobLater: (_, state) => DgenServer.noReply(state)
  }
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "stores")
  describe(`${name}: store failures`, () => {
    live(
      "a lock release that hits a full disk is retried until there is free space",
      Effect.gen(function*() {
        const { header } = yield* serverKeys(["LockServer"])
        let rejections = 0
        let isFull = false
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) => {
            if (!isFull || !mutations.some(touches(header))) return Effect.void
            if (++rejections >= 2) isFull = false
            return Effect.fail(diskFull)
          }
        })
        const { begun, go, locked } = yield* makeBlockingHandler
        const server = yield* inTenant(tenant)(startLockServer(locked, { consumeK: 5 }))
        const call = yield* Effect.forkChild(server.call("Work", { item: "a" }, { timeout: "10 seconds" }))
        yield* begun
        isFull = true
        yield* go
        assert.strictEqual(yield* Fiber.join(call), "a 1")
        assert.isFalse(yield* server.locked)
        assert.strictEqual(rejections, 2)
      })
    )
    live.startedOnly("a host backs off from a state that it cannot read")(
      "if the state is unreadable when a lock is released, the message is requeued and the lock is freed",
      Effect.gen(function*() {
        const { begun, go, locked } = yield* makeBlockingHandler
        const server = yield* startLockServer(locked, { consumeK: 5, cache: false })
        const call = yield* Effect.forkChild(Effect.exit(server.call("Work", { item: "a" }, { timeout: "3 seconds" })))
        yield* begun
        const { state } = yield* serverKeys(["LockServer"])
        yield* overwrite([{
          op: "set",
          key: Buffer.concat([state, Buffer.from("\x15\x01\x02count\x00\x14\x15\x01\x15\x01", "latin1")]),
          value: Uint8Array.of(0xc1)
        }])
        yield* go
        const exit = yield* Fiber.join(call)
        assert.strictEqual(JSON.stringify(exit).match(/ServerStopped|CallTimeout|HandlerCrashed/)?.[0], "ServerStopped")
        const again = yield* LockServer.client()
        assert.isFalse(yield* again.locked)
        assert.strictEqual(yield* again.queueLength, 1)
      })
    )
    live.startedOnly("the next message recreates a killed hosted server")(
      "an inline call that conflicts with a kill is not queued and leaves no keys",
      Effect.gen(function*() {
        const committing = yield* Deferred.make<void>()
        const commit = yield* Deferred.make<void>()
        const { header } = yield* serverKeys(["FailureServer"])
        let hold = false
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            hold && mutations.some(touches(header))
              ? Effect.andThen(Deferred.succeed(committing, undefined), Deferred.await(commit))
              : Effect.void
        })
        const other = yield* startFailureServer({ consume: false })
        const server = yield* inTenant(tenant)(startFailureServer())
        hold = true
        const call = yield* Effect.forkChild(Effect.flip(server.call("Ask", { item: "a", does: "" })))
        yield* Deferred.await(committing)
        yield* other.kill
        assert.deepStrictEqual(yield* scan(["FailureServer"]), [])
        hold = false
        yield* Deferred.succeed(commit, undefined)
        assert.strictEqual((yield* Fiber.join(call))._tag, "ServerKilled")
        assert.deepStrictEqual(yield* scan(["FailureServer"]), [])
      })
    )
    live.slow(
      "a batch that conflicts repeatedly is halved until it commits, with no failed attempts",
      Effect.gen(function*() {
        const { items } = yield* serverKeys(["FailureServer"])
        // Simulates out-of-band messages that change the state faster than a large batch can commit.
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            mutations.filter((mutation) => mutation.op === "clear" && touches(items)(mutation)).length > 4
              ? Effect.fail(conflict)
              : Effect.void
        })
        const runs: Array<Run> = []
        const sender = yield* startFailureServer({ consume: false })
        const names = Array.from({ length: 100 }, (_, i) => `${i}`)
        yield* sender.castAll(submitMessages(...names))
        yield* inTenant(tenant)(startFailureServer({ consumeK: 100, deadLetterThreshold: 1 }, runs))
        yield* until(sender.queueLength, (length) => length === 0)
        assert.deepStrictEqual((yield* sender.state)!.log, names)
        assert.deepStrictEqual(new Set(runs.map(({ attempt }) => attempt)), new Set([1]))
      })
    )
    for (const consumeK of [1, 3]) {
      live(
        `a job added by a handler that fails with its declared error is rolled back (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* Producer.start(producer, { ...fastRestart, tuid: ["Producer"], consumeK })
          assert.strictEqual((yield* Effect.flip(server.call("AddJob", true)))._tag, "Refused")
          yield* server.call("AddJob", false)
          assert.strictEqual(yield* Tenant.transact(Work.getState("given false")), "pending")
          assert.strictEqual((yield* Effect.flip(Tenant.transact(Work.getState("given true"))))._tag, "JobNotFound")
        })
      )
    }
    live(
      "closing the scope between a poll and the following wait leaks no watch",
      Effect.gen(function*() {
        const watching = yield* Deferred.make<void>()
        const go = yield* Deferred.make<void>()
        const open = new Set<unknown>()
        const tenant = yield* interceptedTenant({
          watched: (requests) => {
            if (requests.every(isPauseWatch)) return Effect.void
            for (const request of requests) {
              const { fire, onCancel } = request
              const ending = (run: (() => void) | undefined) => () => void (open.delete(request), run?.())
              open.add(Object.assign(request, { fire: ending(fire), onCancel: ending(onCancel) }))
            }
            return Effect.andThen(Deferred.succeed(watching, undefined), Deferred.await(go))
          }
        })
        const scope = yield* Scope.fork(yield* Effect.scope)
        yield* inTenant(tenant)(startFailureServer()).pipe(Effect.provideService(Scope.Scope, scope))
        yield* Deferred.await(watching)
        const closing = yield* Effect.forkChild(Scope.close(scope, Exit.void), { startImmediately: true })
        yield* Deferred.succeed(go, undefined)
        yield* Fiber.join(closing)
        assert.strictEqual(open.size, 0)
      })
    )
    live.startedOnly("the next message recreates a killed hosted server")(
      "kill completes under constant calls from two handles, and all calls fail with ServerKilled",
      Effect.gen(function*() {
        const server = yield* startFailureServer({ consumeK: 10 })
        const other = yield* Effect.flatMap(
          otherTenantLayer,
          (context) => inTenant(context)(startFailureServer({ consumeK: 3 }))
        )
        // On the live clock and with the default timeout, a slow store would make a call fail with `Overloaded`.
        const options = hasRemoteWatches() ? { timeout: "1 minute" } as const : {}
        const callers = yield* Effect.forEach(
          Array.from({ length: 64 }, (_, i) => i),
          (i) => {
            const call = (i % 2 === 0 ? server : other).call("Ask", { item: `${i}`, does: "" }, options)
            return Effect.forkChild(Effect.flip(Effect.forever(call)))
          }
        )
        yield* until(server.state, (state) => (state?.log.length ?? 0) > 200)
        yield* server.kill
        for (const fiber of callers) assert.strictEqual((yield* Fiber.join(fiber))._tag, "ServerKilled")
        assert.isUndefined(yield* server.state)
      })
    )

    const outage = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "injected" }) })
    const unknown = new BackendError.BackendError({ reason: new BackendError.CommitUnknown({ message: "injected" }) })
    const kills: Array<
      [title: string, isSplit: boolean, attempts: number, fault: (n: number) => BackendError.BackendError | false]
    > = [
      ["a kill that outlasts an outage is still one commit", false, 21, (n) => n <= 20 && outage],
      [
        "a kill that conflicts once after an outage is one commit",
        false,
        17,
        (n) => n < 16 ? outage : n === 16 && conflict
      ],
      ["a kill that always conflicts completes despite an outage", true, 17, (n) => n === 16 ? outage : conflict],
      [
        "a kill that always conflicts completes despite an unknown commit",
        true,
        17,
        (n) => n === 1 ? unknown : conflict
      ]
    ]
    for (const [title, expectsSplit, attempts, fault] of kills) {
      live(
        title,
        Effect.gen(function*() {
          const keys = yield* serverKeys(["FailureServer"])
          let [commits, isSplit] = [0, false]
          const tenant = yield* interceptedTenant({
            before: ({ mutations }) => {
              const clear = mutations.filter((write) => write.op === "clearRange")
                .find(({ begin }) => Buffer.compare(begin, keys.prefix) === 0)
              if (clear === undefined) return Effect.void
              isSplit ||= Buffer.compare(clear.end, keys.agenda) === 0
              const error = !isSplit && fault(++commits)
              return error ? Effect.fail(error) : Effect.void
            }
          }).pipe(Effect.updateService(Backend.Backend, (store) => ({ ...store, commitCanBeUnknown: true })))
          const server = yield* inTenant(tenant)(startFailureServer())
          yield* server.kill
          assert.deepStrictEqual([isSplit, commits, yield* server.state], [expectsSplit, attempts, undefined])
        })
      )
    }
  })
})
