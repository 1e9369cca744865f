/**
 * Tests invalid arguments from untyped callers. Each produces a typed error that names the server, and writes nothing.
 */
import { assert, describe, inject, it } from "@effect/vitest"
import { Effect, Exit, Layer, Schema, SchemaGetter } from "effect"
import { Admin, DgenQueue, Tenant } from "effect-dgen"
import { failWithDefect } from "../../support/defects.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import * as DgenServer from "../hostable.ts"
import { defectOf, fastRestart, makeTests, scan, type Tests } from "../support.ts"

/** A schema that cannot decode the values that it encodes. */
const OneWay = Schema.String.pipe(
  Schema.decodeTo(Schema.Int, { decode: SchemaGetter.transform(() => 0.5), encode: SchemaGetter.transform(String) })
)

class Account extends DgenServer.Service<Account>()("Account", {
  state: Schema.Struct({ total: Schema.Int }),
  messages: {
    Pay: DgenServer.call({ payload: { amount: Schema.Int }, success: Schema.Int }),
    Total: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.cast({ payload: { text: Schema.String } }),
    Keep: DgenServer.cast({ payload: Schema.Any }),
    Asymmetric: DgenServer.call({ payload: OneWay }),
    Tick: DgenServer.info()
  },
  actions: { Print: { text: Schema.String } }
}) {}

class Other extends DgenServer.Service<Other>()("Other", { state: Schema.Int, messages: {} }) {}

const handlers: any = {
  Pay: ({ amount }: any, { total }: any) => DgenServer.reply(total + amount, { total: total + amount }),
  Total: (_: any, state: any) => DgenServer.reply(state.total, state),
  Note: (_: any, state: any) => DgenServer.noReply(state),
  Keep: (_: any, state: any) => DgenServer.noReply(state),
  Asymmetric: (_: any, state: any) => DgenServer.reply(undefined, state),
  Tick: (_: any, state: any) => DgenServer.noReply(state)
}

const behaviour = Account.behaviour({ init: Effect.succeed({ total: 0 }), handlers })

const actions = Account.layerActions({ Print: () => Effect.void })

const tuid = ["Account"]

const untyped: any = Account

const startWith = (behaviour: any, options: any): Effect.Effect<any, any, any> =>
  Effect.provide(Effect.suspend(() => untyped.start(behaviour, options) as Effect.Effect<any, any, any>), actions)

const start = (options: any) => startWith(behaviour, options)

const bare = Object.create(null)
const throwing = Object.defineProperty({}, "amount", {
  enumerable: true,
  get: () => {
    throw new Error("the getter threw")
  }
})
const cycle: any = {}
cycle.cycle = cycle

/** Returns an error's tag, its server and the given fields. */
const summarize = (error: any, ...fields: ReadonlyArray<string>) => [
  error._tag,
  error.server,
  ...fields.map((field) => error[field])
]

storeSuite((name, backend) => {
  const live = makeTests(backend, "bad arguments") as Tests<any>

  /** Declares a test that gets a non-consuming handle and a client, and then asserts that nothing was written. */
  const testWritesNothing = (title: string, test: (server: any, client: any) => Effect.Effect<void, any, any>) =>
    live(
      title,
      Effect.gen(function*() {
        const server = yield* start({ tuid, consume: false })
        const client = yield* Account.client({ tuid })
        const before = yield* scan(tuid)
        yield* test(server, client)
        assert.deepStrictEqual(yield* scan(tuid), before)
        assert.deepStrictEqual(yield* server.state, { total: 0 })
      })
    )

  describe(`${name}: invalid arguments`, () => {
    for (
      const [label, payload, field] of [
        ["undefined", undefined, ""],
        ["null", null, ""],
        ["a string", "5", ""],
        ["a field of the wrong type", { amount: "5" }, "amount"],
        ["a fraction", { amount: 1.5 }, "amount"],
        ["an object without a prototype", bare, "amount"],
        ["an object with a throwing getter", throwing, ""]
      ] as const
    ) {
      testWritesNothing(
        `an invalid payload (${label}) is rejected with the server, message and field`,
        (server, client) =>
          Effect.gen(function*() {
            const expected = ["InvalidPayload", "Account", "Pay", field]
            for (const call of [server.call, server.priorityCall, client.call]) {
              assert.deepStrictEqual(summarize(yield* Effect.flip(call("Pay", payload)), "tag", "field"), expected)
            }
            for (
              const cast of [
                server.castAll([["Note", { text: "fits" }], ["Note", payload]]),
                server.priorityCast("Note", payload),
                client.cast("Note", payload),
                failWithDefect(Tenant.transact(untyped.castTx("Note", payload, { tuid })))
              ]
            ) assert.deepStrictEqual(summarize(yield* Effect.flip(cast), "tag"), ["InvalidPayload", "Account", "Note"])
            assert.strictEqual((yield* Effect.flip<any, any, any>(server.info("Tick", 5)))._tag, "InvalidPayload")
          })
      )
    }
    testWritesNothing(
      "a payload that cannot be stored is rejected with the server and message",
      (server) =>
        Effect.gen(function*() {
          const deep = Array.from({ length: 1_000 }).reduce<unknown>((inside) => [inside], 1)
          for (const payload of [cycle, deep, { a: NaN }, { a: new Map() }, 5n, () => 1, throwing]) {
            const error: any = yield* Effect.flip(server.cast("Keep", payload))
            assert.deepStrictEqual(summarize(error, "tag"), ["InvalidPayload", "Account", "Keep"])
          }
        })
    )
    live(
      "a handle rejects a payload that its schema encodes but cannot decode",
      Effect.gen(function*() {
        const server = yield* start({ tuid })
        for (const call of [server.call, server.priorityCall]) {
          assert.deepStrictEqual(summarize(yield* Effect.flip(call("Asymmetric", 5)), "tag"), [
            "InvalidPayload",
            "Account",
            "Asymmetric"
          ])
        }
      })
    )
    testWritesNothing(
      "an invalid message tag fails with InvalidOption, which names the operation",
      (server) =>
        Effect.gen(function*() {
          for (const tag of [undefined, null, 5, bare, Symbol("x"), "__proto__", "constructor", ["Note"]]) {
            for (const operation of ["call", "cast", "priorityCall", "priorityCast", "info"]) {
              const error: any = yield* Effect.flip(server[operation](tag, {}))
              assert.deepStrictEqual(summarize(error, "option"), ["InvalidOption", "Account", "tag"])
              assert.include(error.message, operation)
            }
          }
        })
    )
    testWritesNothing("castAll rejects an argument that is not a list of messages", (server) =>
      Effect.gen(function*() {
        for (const messages of [undefined, null, "Note", 5, { length: 1 }, [null], [5], ["Note"], [[]]]) {
          for (
            const cast of [
              server.castAll(messages),
              failWithDefect(Tenant.transact(untyped.castAllTx(messages, { tuid })))
            ]
          ) {
            assert.deepStrictEqual(summarize(yield* Effect.flip(cast), "option"), ["InvalidOption", "Account", "tag"])
          }
        }
      }))
    testWritesNothing("invalid call options are rejected", (server, client) =>
      Effect.gen(function*() {
        for (const options of [null, 5, "1 second", { timeout: null }, { timeout: bare }, { timeout: Symbol("x") }]) {
          for (const call of [server.call, server.priorityCall, client.call]) {
            const error = yield* Effect.flip(call("Total", undefined, options))
            assert.deepStrictEqual(summarize(error, "option"), ["InvalidOption", "Account", "timeout"])
          }
        }
      }))
    live.startedOnly("only start takes these options")(
      "an invalid address is rejected and does not fall back to the default tuid",
      Effect.gen(function*() {
        const long = [`${"x".repeat(9_000)}`]
        const wrong = [
          null,
          5,
          "Account",
          ["Account"],
          ...[null, "Account", [], [{}], [undefined], long].map((t) => ({ tuid: t }))
        ]
        for (const address of wrong) {
          const expected = ["InvalidTuid", "Account"]
          assert.deepStrictEqual(summarize(yield* Effect.flip(untyped.client(address))), expected)
          for (
            const transaction of [
              untyped.castTx("Note", { text: "" }, address),
              untyped.castAllTx([["Note", { text: "" }]], address)
            ]
          ) {
            assert.deepStrictEqual(
              summarize(yield* Effect.flip(failWithDefect(Tenant.transact(transaction)))),
              expected
            )
          }
          const error: any = yield* Effect.flip(Tenant.transact(DgenQueue.length(untyped.queue(address))))
          assert.strictEqual(error.reason._tag, "InvalidArgument")
        }
        for (const bad of [undefined, null, "Account", [], [{}], long]) {
          assert.deepStrictEqual(summarize(yield* Effect.flip(start({ tuid: bad }))), ["InvalidTuid", "Account"])
          for (const operation of [Admin.servers.lock, Admin.servers.unlock]) {
            const error = yield* Effect.flip(Tenant.transact<unknown, unknown>(operation("Account", bad as never)))
            assert.deepInclude(error, { _tag: "InvalidOption", option: "tuid" })
          }
        }
        assert.deepStrictEqual(yield* scan(tuid), [])
      })
    )
    live.startedOnly("only start takes these options")(
      "start rejects invalid options and behaviours",
      Effect.gen(function*() {
        for (const options of [undefined, null, 5, "Account"]) {
          const error = yield* Effect.flip(start(options))
          assert.deepStrictEqual(summarize(error, "option"), ["InvalidOption", "Account", "options"])
        }
        for (const option of ["consumeK", "deadLetterThreshold", "lockTimeout", "consume", "cache", "restart"]) {
          for (const value of [null, bare, Symbol("x")]) {
            const error = yield* Effect.flip(start({ tuid, [option]: value }))
            assert.deepStrictEqual(summarize(error, "option"), ["InvalidOption", "Account", option])
          }
        }
        const other = Other.behaviour({ init: Effect.succeed(0), handlers: {} })
        for (const wrong of [undefined, null, 5, {}, other, { init: Effect.succeed({ total: 0 }), handlers }]) {
          const error = yield* Effect.flip(startWith(wrong, { tuid }))
          assert.deepStrictEqual(summarize(error, "option"), ["InvalidOption", "Account", "behaviour"])
          const layer = untyped.layer(wrong).pipe(Layer.provide(actions))
          const built: any = yield* Effect.flip(Effect.scoped(Layer.build(layer as Layer.Layer<any, any, any>)))
          assert.deepStrictEqual(summarize(built, "option"), ["InvalidOption", "Account", "behaviour"])
        }
        assert.deepStrictEqual(yield* scan(tuid), [])
      })
    )
    live(
      "an initial state that does not match the schema is rejected with the server and field",
      Effect.gen(function*() {
        const wrong = untyped.behaviour({ init: Effect.succeed({ total: "0" }), handlers })
        const error = yield* Effect.flip(startWith(wrong, { tuid }))
        assert.deepStrictEqual(summarize(error, "operation", "field"), ["StateError", "Account", "encode", "total"])
        assert.include(error.message, "Account")
        assert.deepStrictEqual(yield* scan(tuid), [])
      })
    )
    live(
      "an init that does not return an Effect dies with a descriptive defect",
      Effect.gen(function*() {
        const promised = untyped.behaviour({ init: async () => ({ total: 0 }), handlers })
        assert.include(
          defectOf(yield* Effect.exit(startWith(promised, { tuid, ...fastRestart }))),
          "init must return an Effect"
        )
      })
    )
    live(
      "replyTo with an invalid caller or exit dies with a descriptive defect",
      Effect.gen(function*() {
        const from = { server: "Account", tag: "Total", tuid, process: new Uint8Array(20), id: 1, sentAtMillis: 1 }
        const replies = [
          ...[undefined, null, "x", {}, { ...from, tuid: "x" }, { ...from, process: "x" }, { ...from, id: {} }]
            .map((caller) => untyped.replyTo(caller, Exit.succeed(1))),
          ...[undefined, 5, {}].map((exit) => untyped.replyTo(from, exit))
        ]
        for (const reply of replies) {
          assert.include(defectOf(yield* Effect.exit(Tenant.transact(reply))), "Account.replyTo")
        }
        assert.deepStrictEqual(yield* scan(tuid), [])
      })
    )
    live(
      "queue operations reject invalid arguments",
      Effect.gen(function*() {
        const queue = Account.queue({ tuid })
        const operations: any = DgenQueue
        const invalid = [
          ...[null, 5, { cursor: 5 }, { cursor: "x" }, { limit: "5" }].map((o) => operations.peekDeadLetters(queue, o)),
          ...["length", "deadLetterCount"].map((operation) => operations[operation](bare))
        ]
        for (const operation of [...invalid.map(Tenant.transact), operations.removeAllDeadLetters(bare)]) {
          const error: any = yield* Effect.flip(operation as Effect.Effect<unknown, unknown, Tenant.Tenant>)
          assert.strictEqual(error.reason._tag, "InvalidArgument")
        }
        for (const id of [undefined, 5, bare, "x"]) {
          const error: any = yield* Effect.flip(Tenant.transact(operations.requeue(queue, id)))
          assert.deepInclude(error, { _tag: "NameNotFound", kind: "dead letter" })
        }
        assert.deepStrictEqual(yield* scan(tuid), [])
      })
    )
  })
})

/** Declares the tests of invalid definitions, which throw a descriptive error when they are created. */
const badDefinitions = () => {
  const define: any = DgenServer.Service()
  const parts: any = DgenServer
  const valid = { state: Schema.Int, messages: {} }
  const cases: { readonly [label: string]: readonly [() => unknown, RegExp] } = {
    "a missing name": [() => define(undefined, valid), /name/],
    "an empty name": [() => define("", valid), /name/],
    "a missing definition": [() => define("X", undefined), /X: the definition/],
    "a missing state schema": [() => define("X", { messages: {} }), /X: the state/],
    "a definition without messages": [() => define("X", { state: Schema.Int }), /X: messages/],
    "a message declared as a plain object": [
      () => define("X", { ...valid, messages: { A: { payload: {} } } }),
      /X: the message "A"/
    ],
    "an action that is not a schema": [
      () => define("X", { ...valid, actions: { A: 5 } }),
      /X: the payload of the action "A"/
    ],
    "a message with null options": [() => parts.info(null), /DgenServer.info/],
    "a payload that is not a schema": [() => parts.cast({ payload: { a: 5 } }), /DgenServer.cast: the payload/],
    "a success type that is not a schema": [() => parts.call({ success: 5 }), /DgenServer.call: success/],
    "an error type that is not a schema": [() => parts.call({ error: "x" }), /DgenServer.call: error/],
    "a locks option that is not a boolean": [() => parts.call({ locks: "yes" }), /DgenServer.call: locks/],
    "a missing behaviour": [() => untyped.behaviour(undefined), /Account: a behaviour/],
    "a behaviour without handlers": [
      () => untyped.behaviour({ init: Effect.succeed({ total: 0 }) }),
      /Account: missing handler/
    ],
    "a behaviour without init": [() => untyped.behaviour({ handlers }), /Account: init/],
    "a missing action handler": [() => untyped.layerActions(undefined), /Account: missing action handler for Print/],
    "a dead-letter handler that is not a function": [
      () => untyped.layerDeadLetter(5),
      /Account: the dead-letter handler/
    ]
  }
  describe("invalid definitions", () => {
    for (const [label, [make, pattern]] of Object.entries(cases)) {
      it(`${label} throws a TypeError immediately`, () => {
        assert.throws(make, TypeError, pattern)
      })
    }
  })
}

if (!inject("hosted")) badDefinitions()

it("a method of the behaviour or of a client, if called on the class, names the object that has it", () => {
  class Tally extends DgenServer.Service<Tally>()("Tally", { hosted: true, state: Schema.Int, messages: {} }) {}
  assert.throws(() => (Tally as any).callTx("Add"), "Tally: callTx is a method of the behaviour")
  assert.throws(() => (Tally as any).call("Add"), "Tally: call is a method of a client")
  assert.throws(() => (Tally as any).cast("Add"), "Tally: cast is a method of a client")
})
