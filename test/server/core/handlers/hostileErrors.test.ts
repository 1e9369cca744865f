/**
 * Tests handlers that throw hostile values, which themselves throw when inspected. Counting, logging, replies and
 * storage must still work.
 */
import { assert, describe } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Logger, Metric, References, Schedule, Schema } from "effect"
import { DgenQueue, Tenant, Transaction } from "effect-dgen"
import { CurrentAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { hostileNames, hostileValues, isPresentable } from "../../../support/hostileValues.ts"
import { pushRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { byTier } from "../../../support/tier.ts"
import { atOnce } from "../../../support/within.ts"
import * as DgenServer from "../../hostable.ts"
import { fastRestart, makeTests, until, waitingCalls } from "../../support.ts"
import { CrashServer, startCrashServer } from "../deadLetters/crashServer.ts"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Int,
  messages: { Increment: DgenServer.cast(), BadState: DgenServer.cast(), Log: DgenServer.call({ success: Schema.Int }) }
}) {}

const counterHandlers = {
  Increment: (_: void, n: number) => DgenServer.noReply(n + 1),
  BadState: () => DgenServer.noReply("none" as unknown as number),
  Log: (_: void, n: number) => DgenServer.reply(n, n)
}

type CrashHandle = Effect.Success<ReturnType<typeof startCrashServer>>

const counterBehaviour = Counter.behaviour({ init: Effect.succeed(0), handlers: counterHandlers })

const letters = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(CrashServer.queue())), (page) => page.items)

const kinds = byTier({ quick: hostileNames.filter((_, index) => index % 4 === 0), full: hostileNames })

/** Creates loggers that serialize everything they receive, and a function that counts matching lines. */
const inspectingLogger = () => {
  const lines: Array<string> = []
  const layer = Logger.layer([
    Logger.make(({ cause, message }) => void lines.push(JSON.stringify([message, cause]) + Cause.pretty(cause))),
    Logger.formatJson
  ])
  // Repeated failures are logged only at this level, and once more in a summary.
  const debug = Layer.succeed(References.MinimumLogLevel, "Debug")
  const count = (part: string) => lines.filter((line) => line.includes(part) && !line.includes("like this:")).length
  return { layer: Layer.merge(layer, debug), count }
}

storeSuite((name, backend) => {
  const live = makeTests(backend, "hostile errors")
  /** Declares a test that runs for each kind of hostile value, with its own server and log. */
  const each = (
    title: string,
    options: DgenServer.Options,
    test: (
      kind: string,
      server: CrashHandle,
      count: (part: string) => number
    ) => Effect.Effect<void, any, any>
  ) =>
    live(
      title,
      Effect.gen(function*() {
        const log = inspectingLogger()
        const server = yield* startCrashServer(options).pipe(Effect.provide(log.layer))
        for (const [index, kind] of kinds.entries()) {
          yield* Effect.provide(test(kind, server, log.count), log.layer)
          assert.strictEqual(yield* server.call("Ping"), index + 1, kind)
          assert.strictEqual(yield* server.queueLength, 0)
        }
        assert.deepStrictEqual(yield* waitingCalls(["CrashServer"]), [])
      }) as Effect.Effect<void, any, any>
    )

  describe(`${name}: handlers that throw hostile values`, () => {
    for (const consumeK of [1, 5]) {
      each(
        `a call that throws a hostile value is counted and dead-lettered, and its caller is notified (consumeK ${consumeK})`,
        { consumeK, deadLetterThreshold: 2 },
        Effect.fnUntraced(function*(kind, server, count) {
          const before = { crash: count("handling \\\"CrashCall\\\""), dead: count("times and was dead-lettered") }
          const error: any = yield* Effect.flip(server.call("CrashCall", kind))
          assert.deepStrictEqual([error._tag, error.attempts], ["DeadLettered", 2], kind)
          assert.isTrue(isPresentable(error.cause), kind)
          const letter = (yield* letters).at(-1)!
          assert.strictEqual(letter.payload, kind)
          assert.isTrue(isPresentable(letter.cause), kind)
          assert.strictEqual(count("handling \\\"CrashCall\\\"") - before.crash, 2, kind)
          yield* until(Effect.sync(() => count("times and was dead-lettered")), (total) => total === before.dead + 1)
        })
      )
    }
    each(
      "an inline call that throws a hostile value is dead-lettered immediately at a threshold of 1",
      { deadLetterThreshold: 1 },
      Effect.fnUntraced(function*(kind, server) {
        assert.strictEqual((yield* atOnce(Effect.flip(server.call("CrashCall", kind))))._tag, "DeadLettered", kind)
      })
    )
    each(
      "a cast that throws a hostile value is dead-lettered, even if the dead-letter handler throws it too",
      { consumeK: 3, deadLetterThreshold: 2 },
      Effect.fnUntraced(function*(kind, server, count) {
        const before = count("the dead-letter handler crashed")
        const lettersBefore = (yield* letters).length
        yield* server.cast("CrashCast", kind)
        yield* until(letters, (all) => all.length === lettersBefore + 1)
        yield* until(Effect.sync(() => count("the dead-letter handler crashed")), (total) => total === before + 1)
      })
    )
    for (
      const [mode, send] of [
        ["priority", (server: CrashHandle, kind: string) => server.priorityCall("CrashCall", kind)],
        ["priority cast", (server: CrashHandle, kind: string) => server.priorityCast("CrashCast", kind)],
        ["info", (server: CrashHandle, kind: string) => server.info("CrashInfo", kind)],
        ["locked", (server: CrashHandle, kind: string) => server.call("CrashLocked", kind)],
        ["queued locked", (server: CrashHandle, kind: string) => server.call("CrashLocked", kind)]
      ] as const
    ) {
      each(
        `a hostile value thrown by an out-of-band or locked handler is logged and reported to the sender (${mode})`,
        mode === "queued locked" ? { consumeK: 5 } : {},
        Effect.fnUntraced(function*(kind, server, count) {
          const before = count("crashed;")
          const error: any = yield* Effect.flip(send(server, kind) as Effect.Effect<unknown, unknown>)
          assert.strictEqual(error._tag, mode.endsWith("locked") ? "DeadLettered" : "HandlerCrashed", kind)
          assert.isTrue(isPresentable(error.cause), kind)
          assert.strictEqual(count("crashed;") - before, 1, kind)
          assert.isFalse(yield* server.locked, kind)
        })
      )
    }
    live.slow(
      "a hostile value thrown by an action is logged, and later actions run",
      Effect.gen(function*() {
        const log = inspectingLogger()
        const acted: Array<string> = []
        const server = yield* startCrashServer({ consumeK: 2 }, { onAction: (kind) => void acted.push(kind) }).pipe(
          Effect.provide(log.layer)
        )
        for (const kind of hostileNames) yield* server.call("CrashAction", kind)
        yield* until(Effect.sync(() => log.count("\\\"Throw\\\" crashed")), (total) => total === hostileNames.length)
        assert.deepStrictEqual(acted, hostileNames)
      })
    )
    live.slow(
      "a hostile value thrown by init fails only that start",
      Effect.gen(function*() {
        for (const kind of hostileNames) {
          const crashing = Counter.behaviour({
            init: Effect.suspend((): never => {
              throw hostileValues[kind]!()
            }),
            handlers: counterHandlers
          })
          assert.isTrue(
            Exit.isFailure(yield* Effect.exit(Effect.scoped(Counter.start(crashing, { tuid: ["Counter"] })))),
            kind
          )
        }
        const server = yield* Counter.start(counterBehaviour, { tuid: ["Counter"] })
        assert.strictEqual(yield* server.call("Log"), 0)
      })
    )
    live(
      "a hostile stop reason is reported as a string",
      Effect.gen(function*() {
        for (const kind of hostileNames) {
          const server = yield* startCrashServer()
          const error: any = yield* Effect.flip(server.call("Stop", kind))
          assert.strictEqual(error._tag, "ServerStopped", kind)
          assert.isTrue(isPresentable(error.reason), kind)
        }
      })
    )
    live.startedOnly("a hosted server is evicted instead of ending")(
      "an internal error in a consumer stops the handle, and is logged and counted",
      Effect.gen(function*() {
        const log = inspectingLogger()
        const internalErrors = Effect.map(Metric.snapshot, (metrics): number => {
          const found = metrics.find(({ attributes, id }) =>
            id === "effect_dgen_internal_errors_total" && (attributes as any)?.component === "consumer"
          )
          return (found?.state as any)?.count ?? 0
        })
        const before = yield* internalErrors
        const restart = Object.defineProperty(Object.create(Schedule.forever), "step", {
          get() {
            throw new Error("no schedule")
          }
        })
        const server = yield* startCrashServer({ restart, consumeK: 2 }).pipe(Effect.provide(log.layer))
        const error: any = yield* Effect.flip(server.call("Ping"))
        assert.strictEqual(error._tag, "ServerStopped")
        assert.include(error.reason, "internal error")
        assert.strictEqual(
          log.count("CrashServer [\\\"CrashServer\\\"]: the consumer failed with an internal error"),
          1
        )
        assert.strictEqual((yield* internalErrors) - before, 1)
      })
    )
    live.slow(
      "a commit hook that throws a hostile value affects neither other hooks nor the transaction",
      Effect.gen(function*() {
        const log = inspectingLogger()
        for (const kind of hostileNames) {
          const ran: Array<string> = []
          const throwHostileValue = (): never => {
            throw hostileValues[kind]!()
          }
          yield* Tenant.transact(Effect.flatMap(CurrentAttempt, (tx) => {
            tx.onPreCommitted.push(throwHostileValue, () => ran.push("accepted"))
            tx.onCommit.push(throwHostileValue, () => ran.push("committed"))
            return Transaction.set(["hooks"], Uint8Array.of(1))
          })).pipe(Effect.provide(log.layer))
          assert.deepStrictEqual(ran, ["accepted", "committed"], kind)
        }
        assert.strictEqual(log.count("a commit hook threw"), 2 * hostileNames.length)
      })
    )
  })

  describe(`${name}: handlers that return hostile values`, () => {
    class Sheet extends DgenServer.Service<Sheet>()("Sheet", {
      state: Schema.Struct({ rows: Schema.Array(Schema.Struct({ id: Schema.String })) }),
      messages: {
        Keep: DgenServer.call({ payload: Schema.String }),
        Return: DgenServer.call({ payload: Schema.String }),
        Fail: DgenServer.call({ payload: Schema.String, error: Schema.Struct({ n: Schema.Int }) }),
        Lock: DgenServer.call({ payload: Schema.String, locks: true }),
        Ask: DgenServer.call({ payload: Schema.String }),
        Ping: DgenServer.call()
      },
      actions: { Print: Schema.Struct({ n: Schema.Int }) }
    }) {}
    const hostile = (kind: string): any => hostileValues[kind]!()
    const sheet = Sheet.behaviour({
      init: Effect.succeed({ rows: [] }),
      handlers: {
        Keep: (kind) => DgenServer.reply(undefined, hostile(kind)),
        Return: hostile,
        Fail: (kind) => Effect.fail(hostile(kind)),
        Lock: (_, state) => DgenServer.lock(state),
        Ask: (kind, state) => DgenServer.reply(undefined, state, [Sheet.action("Print", hostile(kind))]),
        Ping: (_, state) => DgenServer.reply(undefined, state)
      }
    })
    for (const consumeK of [1, 5]) {
      live.slow(
        `a handler that returns a hostile value crashes, and later messages are handled (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const options = {
            ...fastRestart,
            tuid: ["Sheet"],
            consumeK,
            deadLetterThreshold: 2,
            lockTimeout: "1 minute"
          } as const
          const server = yield* Sheet.start(sheet, options).pipe(Effect.provide([
            Sheet.layerActions({ Print: () => Effect.void }),
            Sheet.layerLocked({
              Lock: (kind) => DgenServer.reply(undefined, { rows: [{ id: "a" }, hostile(kind)] })
            })
          ]))
          for (const kind of kinds) {
            for (const tag of ["Keep", "Return", "Fail", "Lock", "Ask"] as const) {
              const error: any = yield* Effect.flip(server.call(tag, kind) as Effect.Effect<void, unknown>)
              assert.include(["DeadLettered", "HandlerCrashed"], error._tag, `${tag}: ${kind}`)
              assert.isTrue(isPresentable(error.cause), `${tag}: ${kind}`)
            }
            for (const tag of ["Keep", "Return", "Ask"] as const) {
              const error: any = yield* Effect.flip(server.priorityCall(tag, kind) as Effect.Effect<void, unknown>)
              assert.strictEqual(error._tag, "HandlerCrashed", `${tag}: ${kind}`)
            }
            yield* server.call("Ping")
          }
          assert.deepStrictEqual(yield* server.state, { rows: [] })
          assert.strictEqual(yield* server.queueLength, 0)
        })
      )
    }
  })

  describe(`${name}: crash logs`, () => {
    for (const consumeK of [1, 5]) {
      live(
        `the crash log names the message whose state cannot be stored (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const log = inspectingLogger()
          const sender = yield* Counter.start(counterBehaviour, { tuid: ["Counter", 7], consume: false })
          yield* sender.castAll([["Increment"], ["BadState"], ["Increment"]])
          const server = yield* Counter.start(counterBehaviour, {
            tuid: ["Counter", 7],
            consumeK,
            deadLetterThreshold: 2,
            ...fastRestart
          })
            .pipe(Effect.provide(log.layer))
          assert.strictEqual(yield* server.call("Log"), 2)
          assert.strictEqual(log.count("handling \\\"BadState\\\" crashed"), 2)
          assert.strictEqual(log.count("handling \\\"state\\\""), 0)
          assert.isAtLeast(log.count("Counter [\\\"Counter\\\",7]: "), 3)
        })
      )
    }
    live(
      "the crash log identifies an undecodable message",
      Effect.gen(function*() {
        const log = inspectingLogger()
        yield* Counter.start(counterBehaviour, { tuid: ["Counter"], deadLetterThreshold: 1, ...fastRestart }).pipe(
          Effect.provide(log.layer)
        )
        yield* Tenant.transact(pushRaw(Counter.queue(), [Uint8Array.of(0xc1)]))
        yield* until(
          Effect.sync(() => log.count("handling an undecodable message crashed")),
          (total) => total === 1
        )
      })
    )
  })
})
