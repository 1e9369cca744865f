/**
 * Tests invalid outcomes from untyped handlers. Each counts as a crash of its own message and affects no other message.
 */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import { fastRestart, makeTests, until } from "../../support.ts"

class Printer extends DgenServer.Service<Printer>()("Printer", {
  state: Schema.Struct({ printed: Schema.Int }),
  messages: {
    Print: DgenServer.cast(),
    PrintLocked: DgenServer.cast({ locks: true }),
    Count: DgenServer.call({ success: Schema.Int })
  },
  actions: { Ship: { copies: Schema.Int } }
}) {}

/** The type to which invalid outcomes are cast. */
type ValidOutcome = DgenServer.NoReply<{ readonly printed: number }>

type UntypedHandler = (state: { readonly printed: number }) => any

const startPrinter = (print: UntypedHandler, bind: UntypedHandler = print) =>
  Printer.start(
    Printer.behaviour({
      init: Effect.succeed({ printed: 0 }),
      handlers: {
        Print: (_, state) => print(state),
        PrintLocked: (_, state) => DgenServer.lock(state),
        Count: (_, state) => DgenServer.reply(state.printed, state)
      }
    }),
    { tuid: ["Printer"], deadLetterThreshold: 2, ...fastRestart }
  ).pipe(
    Effect.provide(Layer.mergeAll(
      Printer.layerActions({ Ship: () => Effect.void }),
      Printer.layerLocked({ PrintLocked: (_, state) => bind(state) as ValidOutcome })
    ))
  )

const action = (tag: any, ...payload: ReadonlyArray<any>) => (Printer.action as any)(tag, ...payload)

const throwing = () => {
  throw new Error("the getter threw")
}

/** Invalid handlers, each with the text that its error must contain. */
const outcomes: { readonly [name: string]: readonly [UntypedHandler, string] } = {
  "nothing": [() => undefined, "must return an outcome"],
  "an outcome without actions": [(state) => ({ _tag: "NoReply", state }), "actions as an array"],
  "actions that are not an array": [(state) => DgenServer.noReply(state, "Ship" as any), "actions as an array"],
  "a null action": [(state) => DgenServer.noReply(state, [null as any]), "does not declare"],
  "an unknown action": [(state) => DgenServer.noReply(state, [action("Unknown")]), "\"Unknown\""],
  "an action with an invalid payload": [
    (state) => DgenServer.noReply(state, [action("Ship", { copies: "2" })]),
    "at \"copies\""
  ],
  "an action without its payload": [(state) => DgenServer.noReply(state, [action("Ship")]), "\"Ship\""],
  "an object with a throwing getter": [
    () => Object.defineProperty({}, "_tag", { get: throwing }),
    "throws when it is read"
  ],
  "an undeclared failure": [() => Effect.fail("torn"), "torn"]
}

const letters = Effect.map(
  Tenant.transact(DgenQueue.peekDeadLetters(Printer.queue({ tuid: ["Printer"] }))),
  (page) => page.items
)

storeSuite((name, backend) => {
  const live = makeTests(backend, "outcomes")

  describe(`${name}: invalid outcomes`, () => {
    for (const [label, [returns, expected]] of Object.entries(outcomes)) {
      live(
        `a message whose handler returns ${label} is dead-lettered at the threshold, and the queue continues`,
        Effect.gen(function*() {
          const server = yield* startPrinter(returns)
          yield* server.cast("Print")
          assert.strictEqual(yield* server.call("Count", undefined, { timeout: "20 seconds" }), 0)
          const [letter, ...others] = yield* letters
          assert.deepStrictEqual([letter?.tag, letter?.attempts, others], ["Print", 2, []])
          assert.include(letter!.cause, expected)
          const error: any = yield* Effect.flip(server.priorityCast("Print"))
          assert.deepStrictEqual([error._tag, error.server, error.tag], ["HandlerCrashed", "Printer", "Print"])
          assert.include(error.message, expected)
        })
      )
      live(
        `the lock is released when a locked handler returns ${label}`,
        Effect.gen(function*() {
          const server = yield* startPrinter(returns)
          yield* server.cast("PrintLocked")
          yield* until(server.queueLength, (length) => length === 0)
          assert.strictEqual(yield* server.call("Count", undefined, { timeout: "20 seconds" }), 0)
          assert.isFalse(yield* server.locked)
          const error: any = yield* Effect.flip(server.priorityCast("PrintLocked"))
          assert.strictEqual(error._tag, "HandlerCrashed")
          assert.include(error.message, expected)
        })
      )
    }
    for (const reason of [Object.create(null), Symbol("because"), { toString: throwing }]) {
      live.startedOnly("a hosted server is evicted instead of ending")(
        `a stop reason that is not a string (${typeof reason}) still stops the handle`,
        Effect.gen(function*() {
          const server = yield* startPrinter((state) => DgenServer.stop(reason, state))
          yield* server.cast("Print")
          yield* until(Effect.exit(server.priorityCast("Print")), (exit) => exit._tag === "Failure")
          const error: any = yield* Effect.flip(server.call("Count"))
          assert.deepStrictEqual([error._tag, typeof error.reason], ["ServerStopped", "string"])
          const again = yield* startPrinter((state) => DgenServer.noReply(state))
          yield* again.stop(reason)
          assert.strictEqual((yield* Effect.flip(again.call("Count")))._tag, "ServerStopped")
        })
      )
    }
  })
})
