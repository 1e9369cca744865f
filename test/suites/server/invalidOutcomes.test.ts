/** What handlers of programs without types return: a crash of their own message, which is counted, and of no other. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import { storeSuite } from "../store.ts"
import * as DgenServer from "./hostable.ts"
import { fastRestart, makeTests, until } from "./support.ts"

class Printer extends DgenServer.Service<Printer>()("Printer", {
  state: Schema.Struct({ printed: Schema.Int }),
  messages: {
    Print: DgenServer.cast(),
    PrintLocked: DgenServer.cast({ locks: true }),
    Count: DgenServer.call({ success: Schema.Int })
  },
  actions: { Ship: { copies: Schema.Int } }
}) {}

/** What a handler should return: the types are told that it does. */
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
  throw new Error("it does not want to be seen")
}

/** What is returned, and what the error says about it. */
const outcomes: { readonly [name: string]: readonly [UntypedHandler, string] } = {
  "nothing": [() => undefined, "must return an outcome"],
  "a promise": [async (state) => DgenServer.noReply(state), "must return an outcome"],
  "no actions": [(state) => ({ _tag: "NoReply", state }), "actions as an array"],
  "actions that are no list": [(state) => DgenServer.noReply(state, "Ship" as any), "actions as an array"],
  "an action that is none": [(state) => DgenServer.noReply(state, [null as any]), "is not its own"],
  "an unknown action": [(state) => DgenServer.noReply(state, [action("Unknown")]), "\"Unknown\""],
  "an action's wrong payload": [
    (state) => DgenServer.noReply(state, [action("Ship", { copies: "2" })]),
    "at \"copies\""
  ],
  "an action's missing payload": [(state) => DgenServer.noReply(state, [action("Ship")]), "\"Ship\""],
  "what throws when it is read": [() => Object.defineProperty({}, "_tag", { get: throwing }), "cannot be read"],
  "an undeclared failure": [() => Effect.fail("torn"), "torn"]
}

const letters = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(Printer.queue({ tuid: ["Printer"] }))), (page) => page.items)

storeSuite((name, backend) => {
  const live = makeTests(backend, "outcomes")

  describe(`${name}: outcomes that are none`, () => {
    for (const [label, [returns, expected]] of Object.entries(outcomes)) {
      live(
        `${label}: the message dies at its threshold, and the queue goes on`,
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
        `${label}, of a locked handler: the lock ends`,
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
        `a reason to stop that is no text (${typeof reason}): the handle stops all the same`,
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
