/** Tests that a server's guarantees hold when handlers, schemas and senders misbehave. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Schema, SchemaGetter } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import { storeSuite } from "../support/storeSuite.ts"
import { type Run, startFailureServer } from "./core/deadLetters/failureServer.ts"
import * as DgenServer from "./hostable.ts"
import { failureOf, fastRestart, makeTests } from "./support.ts"

/** Returns an integer schema that throws when it encodes the value `encode` or decodes the value `decode`. */
const ThrowingInt = (encode: number, decode: number) => {
  const throwAt = (bad: number) =>
    SchemaGetter.transform((value: number) => {
      if (value === bad) throw new RangeError(`no ${bad} here`)
      return value
    })
  return Schema.Int.pipe(
    Schema.decodeTo(Schema.Int, { decode: throwAt(decode), encode: throwAt(encode) })
  )
}

class ThrowingSchemas extends DgenServer.Service<ThrowingSchemas>()("ThrowingSchemas", {
  state: Schema.Struct({ log: Schema.Array(Schema.Int) }),
  messages: {
    Put: DgenServer.cast({ payload: ThrowingInt(1, 2) }),
    Ask: DgenServer.call({ payload: ThrowingInt(1, 2), success: ThrowingInt(3, 4) }),
    Stop: DgenServer.call(),
    Log: DgenServer.call({ success: Schema.Array(Schema.Int) })
  }
}) {}

const behaviour = ThrowingSchemas.behaviour({
  init: Effect.succeed({ log: [] }),
  handlers: {
    Put: (n, { log }) => DgenServer.noReply({ log: [...log, n] }),
    Ask: (n, { log }) => DgenServer.reply(n, { log: [...log, n] }),
    Stop: (_, state) => DgenServer.stop(Object.create(null), state),
    Log: (_, state) => DgenServer.reply(state.log, state)
  }
})

const startServer = (options: DgenServer.Options = {}) =>
  ThrowingSchemas.start(behaviour, { ...fastRestart, tuid: ["ThrowingSchemas"], ...options })

storeSuite((name, backend) => {
  const live = makeTests(backend, "hostile")
  describe(`${name}: misbehaving applications`, () => {
    for (const consumeK of [1, 10]) {
      live(
        `a payload whose schema throws during decoding is treated as a poison message (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* startServer({ consumeK, deadLetterThreshold: 2 })
          yield* server.castAll([["Put", 7], ["Put", 2], ["Put", 8]])
          assert.deepStrictEqual(yield* server.call("Log"), [7, 8])
          const [letter] = (yield* Tenant.transact(DgenQueue.peekDeadLetters(ThrowingSchemas.queue()))).items
          assert.include(letter!.cause, "no 2 here")
          assert.strictEqual(letter!.attempts, 2)
          const error = yield* Effect.flip(server.call("Ask", 2))
          // An inline call decodes the payload immediately. A queued call becomes a poison message.
          assert.strictEqual(error._tag, consumeK === 1 ? "InvalidPayload" : "DeadLettered")
          const cast = yield* Effect.flip(server.priorityCast("Put", 2))
          assert.strictEqual(cast._tag, "InvalidPayload")
          assert.include(cast.message, "no 2 here")
        })
      )
      live(
        `a reply whose schema throws fails the call and does not block the queue (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* startServer({ consumeK })
          const encoding = yield* Effect.flip(server.call("Ask", 3))
          assert.strictEqual(encoding._tag, "DeadLettered")
          const decoding = yield* Effect.flip(server.call("Ask", 4))
          assert.strictEqual(decoding._tag, "HandlerCrashed")
          assert.include(decoding.message, "The call has taken effect")
          assert.deepStrictEqual(yield* server.call("Log"), [4])
        })
      )
      live(
        `a payload whose schema throws during encoding is rejected and not sent (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* startServer({ consumeK })
          for (const run of [server.call("Ask", 1), server.cast("Put", 1), server.priorityCast("Put", 1)]) {
            const error = yield* Effect.flip(run as Effect.Effect<unknown, DgenServer.CallError>)
            assert.strictEqual(error._tag, "InvalidPayload")
          }
          assert.strictEqual(yield* server.queueLength, 0)
        })
      )
      live(
        `a stop outcome whose reason is not a string stops the handle (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* startServer({ consumeK })
          assert.strictEqual((yield* Effect.flip(server.call("Stop")))._tag, "ServerStopped")
        })
      )
    }
    for (const consumeK of [1, 10]) {
      live(
        `a call with an oversized payload or a malformed string is rejected, whether inline or queued (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const runs: Array<Run> = []
          const server = yield* startFailureServer({ consumeK }, runs)
          const large = yield* Effect.flip(server.call("Ask", { item: "x".repeat(6_000_000), does: "" }))
          assert.strictEqual(large._tag, "PayloadTooLarge")
          const malformed = yield* Effect.flip(server.call("Ask", { item: 7 as never, does: "" }))
          assert.strictEqual(malformed._tag, "InvalidPayload")
          assert.deepStrictEqual(runs, [])
        })
      )
    }
    live.startedOnly("a hosted server is evicted instead of ending")(
      "calls that wait behind a call that stops the handle are not handled",
      Effect.gen(function*() {
        const server = yield* startServer()
        const [before, leave, ...after] = yield* Effect.forEach(
          [server.call("Ask", 11), server.call("Stop"), server.call("Ask", 12), server.call("Ask", 13)],
          (call) => Effect.forkChild(call as Effect.Effect<unknown, DgenServer.CallError>, { startImmediately: true })
        )
        assert.strictEqual(yield* Fiber.join(before!), 11)
        for (const call of [leave!, ...after]) {
          assert.strictEqual((yield* failureOf(call))._tag, "ServerStopped")
        }
        assert.deepStrictEqual((yield* server.state)!.log, [11])
      })
    )
  })
})
