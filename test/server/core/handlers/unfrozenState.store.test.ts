/** Freezing protects neither bytes nor an instance of the application's class, so a sample of the runs compares them. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Option, Schema, SchemaTransformation } from "effect"
import { DgenServer, Transaction } from "effect-dgen"
import { remoteTenant } from "../../../support/remoteLink.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, fromStore, inTenant, makeTests, until } from "../../support.ts"

class Game {
  readonly #moves: Set<string>
  constructor(text: string) {
    this.#moves = new Set(text.split(" "))
  }
  move(move: string): this {
    this.#moves.add(move)
    return this
  }
  toString(): string {
    return [...this.#moves].join(" ")
  }
}

let encodings = 0

const GameFromText = Schema.String.pipe(Schema.decodeTo(
  Schema.instanceOf(Game),
  SchemaTransformation.transform({ decode: (text) => new Game(text), encode: (game) => (encodings++, String(game)) })
))

/** A text whose encoding begins with the result of `prefix`, such as a nonce or the time. */
const prefixed = (prefix: () => number) =>
  Schema.String.pipe(Schema.decodeTo(
    Schema.String,
    SchemaTransformation.transform({ decode: (text) => text.split(":")[1]!, encode: (text) => `${prefix()}:${text}` })
  ))

type Code = (state: any, payload: number) => any

const keep: Code = (state) => DgenServer.reply(undefined, { ...state, runs: state.runs + 1 })

/** Defines a server whose handlers run the functions in `code`, which a test can replace. */
const makeBox = (fields: Record<string, Schema.Codec<any, any>>, first: () => object) => {
  const State = Schema.Struct({ runs: Schema.Int, ...fields })
  const call = DgenServer.call({ payload: Schema.Int, error: Schema.String })
  class Box extends DgenServer.Service<Box>()("Box", {
    state: State,
    messages: { Run: call, Read: call, Lock: DgenServer.call({ locks: true }), Act: DgenServer.call() },
    actions: { Run: {} }
  }) {}
  const code = { pure: keep, read: keep, locked: keep, action: (_state: any): unknown => undefined }
  const behaviour = Box.behaviour({
    init: Effect.sync(() => ({ runs: 0, ...first() })),
    handlers: {
      Run: (payload, state) => code.pure(state, payload) as never,
      Read: (payload, state) => code.read(state, payload) as never,
      Lock: (_, state) => DgenServer.lock(state),
      Act: (_, state) => DgenServer.reply(undefined, state, [Box.action("Run", {})])
    }
  })
  const effects = Layer.merge(
    Box.layerLocked({ Lock: (_, state) => code.locked(state, 0) as never }),
    Box.layerActions({ Run: (_, { state }) => Effect.sync(() => void code.action(state)) })
  )
  const start = Effect.provide(Box.start(behaviour, { tuid: ["Box"], consumeK: 10, deadLetterThreshold: 1 }), effects)
  const client = Box.client({ tuid: ["Box"] })
  const stored = fromStore(Effect.flatMap(client, (box) => Effect.map(box.state, (state): any => state)))
  return { client, code, start, stored, toJson: Schema.encodeSync(Schema.toCodecJson(State)) }
}

const makeGameBox = (text = "") =>
  makeBox({ game: GameFromText, text: Schema.String }, () => ({ game: new Game("e4"), text }))

/** A schema, its first value, a change in place, and the field that the error names. */
const CHANGES: Record<string, readonly [Schema.Codec<any, any>, () => unknown, (part: any) => unknown, string]> = {
  "an instance of a class": [GameFromText, () => new Game("e4"), (game) => game.move("e5"), "part"],
  "an instance in a record": [
    Schema.Record(Schema.String, Schema.Option(GameFromText)),
    () => ({ final: Option.some(new Game("e4")) }),
    (games) => games.final.value.move("e5"),
    "part.final.value"
  ],
  "bytes in a record": [
    Schema.Record(Schema.String, Schema.Uint8Array),
    () => ({ friday: new Uint8Array(10) }),
    (shows) => shows.friday[7] = 1,
    "part.friday"
  ],
  "bytes that exceed a handler's credit": [Schema.Uint8Array, () => new Uint8Array(900_000), (b) => b[7] = 1, "part"]
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "unfrozen state")

  describe(`${name}: a part of a state that cannot be frozen`, () => {
    for (const [kind, [part, first, change, field]] of Object.entries(CHANGES)) {
      ;(kind.includes("credit") ? test.slow : test)(
        `a change in place of ${kind} is refused each time, and the next handler does not see it`,
        Effect.gen(function*() {
          const { code, start, toJson } = makeBox({ part }, () => ({ part: first() }))
          const box = yield* start
          for (const outcome of [keep, () => Effect.fail("illegal"), keep]) {
            code.pure = (state) => (change(state.part), outcome(state, 0))
            const error = String(yield* Effect.flip(box.priorityCall("Run", 0)))
            assert.include(error, `"Run" was mutated in place (the field "${field}" has changed)`)
          }
          let seen: unknown
          code.read = (state) => (seen = toJson(state), keep(state, 0))
          yield* box.call("Read", 0)
          assert.deepStrictEqual(seen, toJson({ runs: 0, part: first() } as never))
        })
      )
    }

    test(
      "fields whose encoding differs each time neither count as a change, nor hide one",
      Effect.gen(function*() {
        let [nonce, time] = [0, 0]
        const { code, start } = makeBox(
          { sealed: prefixed(() => nonce++), signed: prefixed(() => time), game: GameFromText },
          () => ({ sealed: "iban", signed: "token", game: new Game("e4") })
        )
        const box = yield* start
        code.pure = (state) => (time++, keep(state, 0))
        yield* Effect.andThen(box.call("Run", 0), box.call("Run", 0))
        code.pure = (state) => (time++, state.game.move("e5"), keep(state, 0))
        assert.include(String(yield* Effect.flip(box.priorityCall("Run", 0))), `the field "game" has changed`)
      })
    )

    test.slow(
      "only a sample of the later runs is compared, and a handler that the sample has caught never escapes again",
      Effect.gen(function*() {
        const { code, start } = makeGameBox("x".repeat(10_000))
        const box = yield* start
        const run = (times: number) => Effect.replicateEffect(Effect.exit(box.priorityCall("Run", 0)), times)
        yield* run(110)
        encodings = 0
        yield* run(400)
        // One run in 200 encodes the state, before and after the handler.
        assert.strictEqual(encodings, 4)
        let moves = 0
        code.pure = (state) => (state.game.move(`${moves++}`), keep(state, 0))
        const isRefused = (yield* run(350)).map(Exit.isFailure)
        assert.isAtMost(isRefused.indexOf(true), 201)
        assert.notInclude(isRefused.slice(isRefused.indexOf(true)), false)
      })
    )

    test(
      "a change that a look-ahead has already made in the shared state is still refused",
      Effect.gen(function*() {
        const { client, code, start, stored } = makeGameBox("x".repeat(300_000))
        // This uses up the credit of "Read", so that only "Run" is compared.
        yield* Effect.scoped(Effect.flatMap(start, (box) => Effect.replicateEffect(box.call("Read", 0), 4)))
        code.read = (state, n) => Effect.as(Transaction.get([n]), keep(state, n))
        code.pure = (state) => (state.game.move("e5"), keep(state, 0))
        const box = yield* client
        const send = (tag: "Run" | "Read", n: number) =>
          Effect.tap(
            Effect.forkChild(Effect.exit(box.call(tag, n, { timeout: "1 minute" }))),
            until(box.queueLength, (length) => length === n)
          )
        const calls = [yield* send("Read", 1), yield* send("Run", 2), yield* send("Read", 3)]
        yield* inTenant((yield* remoteTenant).context)(start)
        assert.deepStrictEqual((yield* Fiber.joinAll(calls)).map(Exit.isSuccess), [true, false, true])
        assert.strictEqual((yield* stored).runs, 6)
      })
    )

    test(
      "a locked handler's change of an instance is stored, an action's is forgotten, and both are logged",
      Effect.gen(function*() {
        const { code, start, stored } = makeGameBox()
        const logs = captureLogs()
        const box = yield* Effect.provide(start, logs.layer)
        code.locked = (state) => (state.game.move("e5"), DgenServer.reply(undefined, state))
        code.action = (state) => state.game.move("resigns")
        yield* Effect.provide(Effect.andThen(box.call("Lock"), box.call("Act")), logs.layer)
        yield* until(Effect.sync(() => logs.count("has changed the state in place")), (count) => count === 2)
        let seen = ""
        code.read = (state) => (seen = String(state.game), keep(state, 0))
        yield* box.call("Read", 0)
        assert.deepStrictEqual([seen, String((yield* stored).game)], ["e4 e5", "e4 e5"])
      })
    )
  })
})
