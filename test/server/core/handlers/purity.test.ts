/** Tests which services a handler can access and which effects it can await. */
import { assert, describe } from "@effect/vitest"
import { Clock, Context, DateTime, Deferred, Effect, Fiber, Layer, Option, Random, Schema } from "effect"
import { Tenant, Transaction, type Tuple } from "effect-dgen"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { deadPort } from "../../../support/deadPort.ts"
import { withClockOffset } from "../../../support/setClock.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import {
  captureLogs,
  conflict,
  fastRestart,
  inTenant,
  interceptedTenant,
  makeTests,
  serverKeys,
  touches,
  until
} from "../../support.ts"

type Body = Effect.Effect<unknown, never, Transaction.Transaction>

/** A server whose message payloads name the effect that the handler runs. */
class PurityServer extends DgenServer.Service<PurityServer>()("PurityServer", {
  state: Schema.Struct({ done: Schema.Array(Schema.String) }),
  messages: {
    Do: DgenServer.call({ payload: { label: Schema.String } }),
    DoCast: DgenServer.cast({ payload: { label: Schema.String } }),
    Work: DgenServer.call({ payload: { label: Schema.String }, locks: true })
  }
}) {}

type Options = DgenServer.Options & { readonly tuid?: Tuple.Tuple }

const start = (bodies: { readonly [label: string]: Body }, options: Options = {}, init?: Body) => {
  const run = ({ label }: { readonly label: string }, { done }: { readonly done: ReadonlyArray<string> }) =>
    Effect.as(bodies[label]!, { done: [...done, label] })
  const behaviour = PurityServer.behaviour({
    init: Effect.as(init ?? Effect.void, { done: [] }),
    handlers: {
      Do: (payload, state) => Effect.map(run(payload, state), (after) => DgenServer.reply(undefined, after)),
      DoCast: (payload, state) => Effect.map(run(payload, state), (after) => DgenServer.noReply(after)),
      Work: (_, state) => DgenServer.lock(state)
    }
  })
  const locked = PurityServer.layerLocked({
    Work: (payload) =>
      Effect.succeed(
        DgenServer.update((fresh: { readonly done: ReadonlyArray<string> }) =>
          Effect.map(run(payload, fresh), (after) => DgenServer.reply(undefined, after))
        )
      )
  })
  return PurityServer.start(behaviour, { ...fastRestart, tuid: ["PurityServer"], deadLetterThreshold: 2, ...options })
    .pipe(
      Effect.provide(locked)
    )
}

class ExternalService extends Context.Service<ExternalService, { readonly value: number }>()("ExternalService") {}

const DEAD_URL = `http://127.0.0.1:${await deadPort()}/`

/** Effects that a handler must not await. */
const impure: { readonly [label: string]: Body } = {
  never: Effect.never,
  promise: Effect.promise(() => new Promise(() => {})),
  resolved: Effect.promise(() => Promise.resolve(1)),
  fetch: Effect.ignore(Effect.tryPromise(() => fetch(DEAD_URL))),
  sleep: Effect.sleep("1 millis"),
  "long sleep": Effect.sleep("1 hour"),
  timeout: Effect.ignore(Effect.timeout(Effect.never, "1 millis")),
  callback: Effect.callback((resume) => queueMicrotask(() => resume(Effect.void))),
  immediate: Effect.callback((resume) => void setImmediate(() => resume(Effect.void))),
  "synchronous callback": Effect.callback((resume) => resume(Effect.void)),
  "after a read": Effect.andThen(Transaction.get(["k"]), Effect.promise(() => Promise.resolve(1))),
  "after a yield": Effect.andThen(Effect.yieldNow, Effect.promise(() => Promise.resolve(1))),
  "in a child": Effect.flatMap(Effect.forkChild(Effect.promise(() => Promise.resolve(1))), Fiber.join),
  "a deferred": Effect.flatMap(Deferred.make<void>(), Deferred.await)
}

/** Effects that a handler can run. */
const pure: { readonly [label: string]: Body } = {
  nothing: Effect.void,
  reads: Effect.forEach(["a", "b", "c"], (key) => Transaction.get([key]), { concurrency: "unbounded" }),
  ranges: Effect.all([Transaction.getRange(["a"]), Transaction.get(["b"])], { concurrency: "unbounded" }),
  yields: Effect.repeat(Effect.yieldNow, { times: 5 }),
  children: Effect.flatMap(Effect.forkChild(Effect.andThen(Effect.yieldNow, Transaction.get(["a"]))), Fiber.join),
  races: Effect.raceFirst(Transaction.get(["a"]), Transaction.get(["b"])),
  deferred: Effect.gen(function*() {
    const deferred = yield* Deferred.make<Uint8Array | undefined>()
    yield* Effect.forkChild(Effect.flatMap(Transaction.get(["a"]), (value) => Deferred.succeed(deferred, value)))
    yield* Deferred.await(deferred)
  }),
  writes: Effect.andThen(Transaction.set(["a"], Uint8Array.of(1)), Transaction.get(["a"]))
}

storeSuite((name, backend) => {
  const live = makeTests(backend, "purity")

  describe(`${name}: handler purity`, () => {
    for (const [label, body] of Object.entries(impure)) {
      live(
        `a handler that awaits an external effect (${label}) dies with ImpureHandler`,
        Effect.gen(function*() {
          const server = yield* start({ [label]: body })
          const assertImpure = (
            error: { readonly _tag: string; readonly message: string },
            tag: string,
            expected: string
          ) => {
            assert.strictEqual(error._tag, tag)
            assert.include(error.message, "PurityServer")
            assert.include(error.message, `"${expected}" waited for something outside its transaction`)
          }
          assertImpure(yield* Effect.flip(server.call("Do", { label })), "DeadLettered", "Do")
          assertImpure(yield* Effect.flip(server.priorityCall("Do", { label })), "HandlerCrashed", "Do")
          assertImpure(yield* Effect.flip(server.priorityCast("DoCast", { label })), "HandlerCrashed", "DoCast")
          assertImpure(yield* Effect.flip(server.call("Work", { label })), "DeadLettered", "Work")
          assertImpure(yield* Effect.flip(server.priorityCall("Work", { label })), "HandlerCrashed", "Work")
          assert.deepStrictEqual(yield* server.state, { done: [] })
        })
      )
    }
    for (
      const operation of ["cast", "castAll", "call", "state", "queueLength", "Tenant.transact", "client.call"] as const
    ) {
      live.startedOnly("a process hosts a definition only once")(
        `a handler that uses the non-transactional operation ${operation} crashes`,
        Effect.gen(function*() {
          const context = yield* Effect.context<Tenant.Tenant>()
          const other = yield* start({ x: Effect.void }, { tuid: ["Other"] })
          const client = yield* PurityServer.client({ tuid: ["Other"] })
          const uses: { readonly [label: string]: Effect.Effect<unknown, unknown> } = {
            cast: other.cast("DoCast", { label: "x" }),
            castAll: other.castAll([["DoCast", { label: "x" }]]),
            call: other.call("Do", { label: "x" }),
            "client.call": client.call("Do", { label: "x" }),
            state: other.state,
            queueLength: other.queueLength,
            "Tenant.transact": Effect.provideContext(
              Tenant.transact(Transaction.set(["k"], new Uint8Array(1))),
              context
            )
          }
          const named = operation === "client.call" ? "call" : operation
          const sentence = named === "state" || named === "queueLength" ? "a separate transaction" : named
          const server = yield* start({ [operation]: Effect.orDie(uses[operation]!) })
          for (const call of [server.call, server.priorityCall]) {
            const error = yield* Effect.flip(call("Do", { label: operation }))
            assert.include(error.message, `used ${sentence}, which is not transactional`)
          }
          assert.deepStrictEqual(yield* other.state, { done: [] })
          assert.isUndefined(yield* Tenant.transact(Transaction.get(["k"])))
        })
      )
    }
    live(
      "an init that awaits an external effect dies with ImpureHandler and stores nothing",
      Effect.gen(function*() {
        const exit: any = yield* Effect.exit(start({}, {}, impure["promise"]!))
        assert.strictEqual(exit.cause.reasons[0].defect._tag, "ImpureHandler")
        assert.strictEqual(exit.cause.reasons[0].defect.tag, "init")
        const client = yield* PurityServer.client()
        assert.isUndefined(yield* client.state)
      })
    )
    for (const consumeK of [1, 4]) {
      live(
        `a handler can await its transaction and its own fibers (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* start(pure, { consumeK })
          for (const label of Object.keys(pure)) {
            yield* server.call("Do", { label })
            yield* server.priorityCall("Do", { label })
          }
          yield* server.castAll(Object.keys(pure).map((label) => ["DoCast", { label }] as const))
          yield* until(server.state, (state) => state!.done.length === 3 * Object.keys(pure).length)
        })
      )
    }
    live(
      "a handler can access its transaction and no other service",
      Effect.gen(function*() {
        const seen: Array<unknown> = []
        const probe = Effect.gen(function*() {
          seen.push(Option.isSome(yield* Effect.serviceOption(ExternalService)))
          seen.push(Option.isSome(yield* Effect.serviceOption(CurrentTenant)))
          seen.push(Option.isSome(yield* Effect.serviceOption(CurrentAttempt)))
        })
        const outside = Effect.provideService(ExternalService, { value: 1 })
        const server = yield* start({ probe }).pipe(outside)
        yield* server.call("Do", { label: "probe" }).pipe(outside)
        assert.deepStrictEqual(seen, [false, false, true])
      })
    )
    live(
      "a handler sees a frozen clock, and random numbers that repeat across transaction attempts but differ between messages",
      Effect.gen(function*() {
        const { header } = yield* serverKeys(["PurityServer"])
        let conflicts = 0
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            Effect.suspend(() =>
              mutations.some(touches(header)) && conflicts-- > 0 ? Effect.fail(conflict) : Effect.void
            )
        })
        const attempts: Array<ReadonlyArray<number>> = []
        // The outer clock advances while the handler runs.
        const outer = { aheadMillis: 0 }
        const probe = Effect.gen(function*() {
          const start = yield* Clock.currentTimeMillis
          outer.aheadMillis += 3
          assert.strictEqual(yield* Clock.currentTimeMillis, start)
          assert.strictEqual(DateTime.toEpochMillis(yield* DateTime.now), start)
          assert.strictEqual(yield* Transaction.currentTimeMillis, start)
          attempts.push([yield* Random.next, yield* Random.nextInt, yield* Random.nextIntBetween(0, 1_000_000)])
        })
        const server = yield* inTenant(tenant)(withClockOffset(outer, start({ probe }, { consumeK: 4 })))
        conflicts = 3
        const before = yield* withClockOffset(outer, Clock.currentTimeMillis)
        yield* withClockOffset(outer, server.call("Do", { label: "probe" }))
        assert.strictEqual(attempts.length, 4)
        for (const numbers of attempts) assert.deepStrictEqual(numbers, attempts[0])
        assert.isAtLeast((yield* withClockOffset(outer, Clock.currentTimeMillis)) - before, 12)
        conflicts = 1
        yield* server.priorityCall("Do", { label: "probe" })
        assert.deepStrictEqual(attempts[4], attempts[5])
        const sender = yield* start({ probe }, { consume: false })
        yield* sender.castAll([["DoCast", { label: "probe" }], ["DoCast", { label: "probe" }]])
        yield* until(sender.state, (state) => state!.done.length === 4)
        assert.strictEqual(new Set(attempts.map(([number]) => number)).size, 4)
      })
    )

    describe("handler logs", () => {
      const logTwoLines = Effect.andThen(
        Effect.log("line one"),
        Effect.andThen(Effect.logError("line two"), Transaction.get(["k"]))
      )
      const counts = ({ count }: { readonly count: (part: string) => number }) => [count("line one"), count("line two")]

      for (const operation of ["call", "priorityCall"] as const) {
        for (const consumeK of [1, 3]) {
          live(
            `a handler's logs appear once although the handler ran four times (${operation}, consumeK ${consumeK})`,
            Effect.gen(function*() {
              const { header } = yield* serverKeys(["PurityServer"])
              let conflicts = 0
              let runs = 0
              const tenant = yield* interceptedTenant({
                before: ({ mutations }) =>
                  Effect.suspend(() =>
                    mutations.some(touches(header)) && conflicts-- > 0 ? Effect.fail(conflict) : Effect.void
                  )
              })
              const logs = captureLogs()
              const body = Effect.andThen(Effect.sync(() => void runs++), logTwoLines)
              yield* Effect.gen(function*() {
                const server = yield* inTenant(tenant)(start({ say: body }, { consumeK }))
                conflicts = 3
                yield* server[operation]("Do", { label: "say" })
                assert.strictEqual(runs, 4)
                assert.deepStrictEqual(counts(logs), [1, 1])
              }).pipe(Effect.provide(logs.layer))
            })
          )
        }
      }
      live(
        "a handler's logs appear once for each crash",
        Effect.gen(function*() {
          const logs = captureLogs()
          const crash = Effect.andThen(logTwoLines, Effect.die(new Error("crash")))
          const wide = Effect.andThen(logTwoLines, Transaction.set(["wide"], new Uint8Array(100_001)))
          yield* Effect.gen(function*() {
            const server = yield* start({ crash, wide }, { deadLetterThreshold: 3 })
            yield* Effect.flip(server.call("Do", { label: "crash" }))
            assert.deepStrictEqual(counts(logs), [3, 3])
            yield* Effect.flip(server.priorityCall("Do", { label: "crash" }))
            assert.deepStrictEqual(counts(logs), [4, 4])
            yield* Effect.flip(server.call("Work", { label: "crash" }))
            assert.deepStrictEqual(counts(logs), [7, 7])
            // A write that the store rejects counts as a crash.
            yield* Effect.flip(server.priorityCall("Do", { label: "wide" }))
            assert.deepStrictEqual(counts(logs), [8, 8])
          }).pipe(Effect.provide(logs.layer))
        })
      )
      live(
        "the logs of init appear when it commits or fails",
        Effect.gen(function*() {
          const logs = captureLogs()
          const unused = { Do: Effect.die, DoCast: Effect.die, Work: Effect.die }
          const failing = PurityServer.behaviour({
            init: Effect.andThen(logTwoLines, Effect.fail("no")),
            handlers: unused
          })
          const handlers = Layer.mergeAll(PurityServer.layerLocked({ Work: () => Effect.die("unused") }), logs.layer)
          assert.strictEqual(
            yield* Effect.flip(PurityServer.start(failing, { tuid: ["PurityServer"] }).pipe(Effect.provide(handlers))),
            "no"
          )
          assert.deepStrictEqual(counts(logs), [1, 1])
          yield* start({}, {}, logTwoLines).pipe(Effect.provide(logs.layer))
          assert.deepStrictEqual(counts(logs), [2, 2])
        })
      )
    })
  })
})
