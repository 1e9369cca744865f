/** Tests the options of an event log, and event logs under a test clock and across a restore. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Logger, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { DgenTest, Simulation } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { chats, errorTag, follow } from "./support.ts"

describe("event logs", () => {
  it("invalid event options are rejected when the definition is created", () => {
    const define = (options: object) => () =>
      DgenServer.Service()("Chat", { state: Schema.Int, messages: {}, ...options })
    assert.throws(define({ events: { text: Schema.String } }), TypeError, "Chat: events must be a schema")
    assert.throws(define({ eventRetention: "1 day" }), TypeError, "Chat: eventRetention requires")
    assert.throws(define({ events: Schema.Int, eventRetention: 0 }), TypeError, "eventRetention must be a positive")
  })

  it.effect("under TestClock, events are trimmed when their retention ends and not before", () =>
    Effect.gen(function*() {
      const { client, host, texts } = chats("30 days")
      yield* host
      yield* (yield* client).call("Say", ["a"])
      yield* TestClock.adjust("29 days")
      yield* DgenTest.awaitIdle()
      assert.deepStrictEqual(yield* texts(), ["a"])
      yield* TestClock.adjust("1 day")
      yield* DgenTest.awaitIdle()
      assert.deepStrictEqual(yield* texts(), [])
      yield* TestClock.adjust("365 days")
    }).pipe(Effect.provide(DgenTest.layer())))

  it.live("a cursor whose event a restore has lost expires, and earlier cursors stay valid", () =>
    Simulation.run({ seed: 1 }, (world) => {
      const { append, client, read, texts } = chats()
      const program = Effect.gen(function*() {
        yield* append(["kept"])
        const restore = yield* world.backup
        yield* append(["lost"])
        const [kept, lost] = (yield* read()).items.map(({ cursor }) => cursor)
        const follower = yield* follow((yield* client).events())
        yield* follower.take(2)
        yield* restore
        assert.strictEqual(yield* errorTag(follower.take()), "CursorExpired")
        yield* append(["new"])
        assert.strictEqual(yield* errorTag(read({ cursor: lost })), "CursorExpired")
        assert.deepStrictEqual(yield* texts({ cursor: kept }), ["new"])
      })
      const process = world.spawn("test", Effect.provide(Effect.scoped(program), Tenant.layer(["events"])))
      return Effect.flatMap(process, ({ exit }) => Effect.flatten(exit))
    }).pipe(Effect.provide(Logger.layer([]))))
})
