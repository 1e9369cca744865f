/** Tests each server option: its default, its effect and its validation. */
import { assert, describe } from "@effect/vitest"
import { Duration, Effect, Exit, Layer, Schedule, Schema } from "effect"
import { StateCodec } from "effect-dgen"
import { CONSUME_K_LIMIT } from "../../../src/internal/server/definition/options/optionRules.ts"
import { MAX_CALL_TIMEOUT_MILLIS } from "../../../src/internal/store/table/limits.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import * as DgenServer from "../hostable.ts"
import { captureLogs, inTenant, interceptedTenant, makeTests, scan, serverKeys, touches, until } from "../support.ts"

class Plain extends DgenServer.Service<Plain>()("Plain", {
  // The annotation keeps the state out of the header, so that each load shows as a range read.
  state: StateCodec.assigns(Schema.Struct({ items: Schema.Array(Schema.String) })),
  messages: {
    Add: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }),
    AddCast: DgenServer.cast({ payload: { item: Schema.String } })
  }
}) {}

const plain = (first: ReadonlyArray<string> = []) =>
  Plain.behaviour({
    init: Effect.succeed({ items: first }),
    handlers: {
      Add: ({ item }, { items }, { attempt }) => {
        if (item === "crash" && attempt < 8) throw new Error("crash")
        return DgenServer.reply(items.length + 1, { items: [...items, item] })
      },
      AddCast: ({ item }, { items }) => DgenServer.noReply({ items: [...items, item] })
    }
  })

const start = ({ first, ...options }: DgenServer.Options & { readonly first?: ReadonlyArray<string> } = {}) =>
  Plain.start(plain(first), { tuid: ["Plain"], ...options })

const invalidValues: { readonly [option: string]: ReadonlyArray<unknown> } = {
  consume: ["yes", 1, {}],
  reset: ["yes", 0, {}],
  deadLetterThreshold: [0, -1, 1.5, NaN, -Infinity, "3", {}],
  consumeK: [0, -1, 1.5, NaN, Infinity, CONSUME_K_LIMIT + 1, "5", {}],
  lockTimeout: [0, -1, NaN, "soon", "-1 seconds", "0 millis", {}, true],
  shutdownGrace: [-1, NaN, "soon", "-1 seconds", {}, true],
  actionTimeout: [0, -1, NaN, "soon", "-1 seconds", "0 millis", {}, true],
  cache: ["yes", 1, {}],
  restart: ["soon", 5, {}, () => "1 second"]
}

storeSuite((name, backend) => {
  const live = makeTests(backend, "options")

  describe(`${name}: options`, () => {
    for (const [option, values] of Object.entries(invalidValues)) {
      live(
        `an invalid ${option} is rejected by name, and nothing is written`,
        Effect.gen(function*() {
          for (const value of values) {
            const error: any = yield* Effect.flip(start({ [option]: value }))
            assert.deepStrictEqual([error._tag, error.server, error.option], ["InvalidOption", "Plain", option])
            assert.include(error.message, option)
            const layer = Plain.layer(plain(), { [option]: value } as DgenServer.Options)
            const built: any = yield* Effect.flip(Effect.scoped(Layer.build(layer)))
            assert.deepStrictEqual([built._tag, built.option], ["InvalidOption", option])
          }
          assert.deepStrictEqual(yield* scan(["Plain"]), [])
        })
      )
    }
    live(
      "shutdownGrace accepts zero and infinite durations",
      Effect.forEach(
        [0, "0 seconds", "0 millis", { seconds: 0 }, Duration.zero, Duration.infinity] as const,
        (grace) =>
          Effect.scoped(Effect.flatMap(start({ shutdownGrace: grace }), (server) => server.call("Add", { item: "a" }))),
        { discard: true }
      )
    )
    live(
      "options that are undefined are accepted",
      Effect.gen(function*() {
        const missing = Object.fromEntries(Object.keys(invalidValues).map((option) => [option, undefined]))
        const server = yield* start(missing as DgenServer.Options)
        assert.strictEqual(yield* server.call("Add", { item: "a" }), 1)
      })
    )
    live(
      "an invalid call timeout is rejected by name, and nothing is sent",
      Effect.gen(function*() {
        const server = yield* start({ consume: false })
        const client = yield* Plain.client()
        const over = MAX_CALL_TIMEOUT_MILLIS + 1
        for (const timeout of [0, -1, NaN, "soon", over, Infinity, {}] as Array<any>) {
          for (const call of [server.call, server.priorityCall, client.call]) {
            const error: any = yield* Effect.flip(call("Add", { item: "a" }, { timeout }))
            assert.deepStrictEqual([error._tag, error.option], ["InvalidOption", "timeout"])
          }
        }
        assert.strictEqual(yield* server.queueLength, 0)
        assert.deepStrictEqual(yield* server.state, { items: [] })
      })
    )
    live(
      "consume defaults to true, and a handle with consume false only sends",
      Effect.gen(function*() {
        const sender = yield* start({ consume: false })
        yield* sender.cast("AddCast", { item: "a" })
        assert.strictEqual(
          (yield* Effect.flip(sender.call("Add", { item: "b" }, { timeout: "20 millis" })))._tag,
          "CallTimeout"
        )
        assert.strictEqual(yield* sender.queueLength, 2)
        yield* start()
        yield* until(sender.queueLength, (length) => length === 0)
        assert.deepStrictEqual(yield* sender.state, { items: ["a", "b"] })
      })
    )
    live(
      "reset defaults to false, and true replaces the state with the result of init and preserves the queue",
      Effect.gen(function*() {
        yield* Effect.scoped(Effect.flatMap(start({ first: ["1"] }), (server) => server.call("Add", { item: "a" })))
        const stored = yield* Effect.scoped(
          Effect.flatMap(
            start({ first: ["2"], consume: false }),
            (server) => Effect.andThen(server.cast("AddCast", { item: "b" }), server.state)
          )
        )
        assert.deepStrictEqual(stored, { items: ["1", "a"] })
        const reset = yield* start({ first: ["3"], reset: true, consume: false })
        assert.deepStrictEqual(yield* reset.state, { items: ["3"] })
        const server = yield* start({ first: ["4"] })
        yield* until(server.queueLength, (length) => length === 0)
        assert.deepStrictEqual(yield* server.state, { items: ["3", "b"] })
      })
    )
    live(
      "a running handle continues with the new state after a reset",
      Effect.gen(function*() {
        const server = yield* start()
        assert.strictEqual(yield* server.call("Add", { item: "a" }), 1)
        yield* start({ first: ["x", "y"], reset: true, consume: false })
        assert.strictEqual(yield* server.call("Add", { item: "b" }), 3)
        assert.deepStrictEqual(yield* server.state, { items: ["x", "y", "b"] })
      })
    )
    for (const cache of [undefined, true, false]) {
      live(
        `with cache ${cache}, the state is ${
          cache === false ? "" : "not "
        }read again when no other handle has changed it`,
        Effect.gen(function*() {
          const { state } = yield* serverKeys(["Plain"])
          let reads = 0
          const isState = touches(state)
          const tenant = yield* interceptedTenant({
            reads: (begin) => {
              if (isState({ op: "clear", key: begin })) reads++
            }
          })
          const server = yield* inTenant(tenant)(start({ cache }))
          yield* server.call("Add", { item: "first" })
          reads = 0
          for (let i = 2; i <= 6; i++) assert.strictEqual(yield* server.call("Add", { item: `${i}` }), i)
          yield* server.cast("AddCast", { item: "cast" })
          yield* until(server.queueLength, (length) => length === 0)
          assert.strictEqual(reads > 0, cache === false)
          // Writes by another handle are always seen.
          const other = yield* start()
          assert.strictEqual(yield* other.call("Add", { item: "other" }), 8)
          assert.strictEqual(yield* server.call("Add", { item: "last" }), 9)
        })
      )
    }
    live(
      "by default the consumer restarts indefinitely, with short delays at first",
      Effect.gen(function*() {
        const server = yield* start()
        const logs = captureLogs()
        const call = server.call("Add", { item: "crash" }, { timeout: "100 millis" })
        assert.strictEqual((yield* Effect.flip(call))._tag, "CallTimeout")
        // The handle is still running and the message is still queued.
        assert.strictEqual(yield* server.queueLength, 1)
        assert.strictEqual(yield* server.priorityCall("Add", { item: "a" }), 1)
        assert.strictEqual(logs.count("schedule is exhausted"), 0)
      })
    )
    live(
      "restart accepts any Effect Schedule",
      Effect.gen(function*() {
        const restart = Schedule.max([Schedule.exponential("1 millis"), Schedule.recurs(20)])
        const server = yield* start({ restart, deadLetterThreshold: Infinity })
        assert.strictEqual(yield* server.call("Add", { item: "crash" }), 1)
      })
    )
    live(
      "the tuid of a server started with layer defaults to the definition's name",
      Effect.gen(function*() {
        const handle = yield* Effect.provide(Plain, Plain.layer(plain(["layer"])))
        assert.deepStrictEqual(handle.tuid, ["Plain"])
        const exit = yield* Effect.exit(handle.call("Add", { item: "a" }))
        assert.isTrue(Exit.isFailure(exit))
        const client = yield* Plain.client()
        assert.deepStrictEqual(yield* client.state, { items: ["layer"] })
      })
    )
  })
})
