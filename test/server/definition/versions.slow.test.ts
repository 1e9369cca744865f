/**
 * Tests a consumer that finds messages from another version of the application. It backs off long enough for a
 * deployment to finish. Uses the memory backend and a test clock.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Logger, Schema, Scope } from "effect"
import { type Backend, DgenQueue, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { idle } from "../../support/idle.ts"
import { byTier } from "../../support/tier.ts"
import { pass } from "../../support/virtualTime.ts"
import { captureLogs, fastRestart, inTenant, otherTenantLayer } from "../support.ts"

const itWithTestClock = (
  title: string,
  test: Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) =>
  it.effect(title, () =>
    test.pipe(
      Effect.scoped,
      Effect.provide(Tenant.layer(["versions"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
      Effect.provide(Logger.layer([]))
    ))

const state = Schema.Array(Schema.String)

class Old extends DgenServer.Service<Old>()("Cart", {
  state,
  messages: {
    Add: DgenServer.cast({ payload: { item: Schema.String } }),
    Ask: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }),
    Count: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.info({ payload: { item: Schema.String } })
  }
}) {}

/** The next version of the application. It adds messages and changes the payload schema of `Add`. */
class New extends DgenServer.Service<New>()("Cart", {
  state,
  messages: {
    Add: DgenServer.cast({ payload: { item: Schema.Union([Schema.String, Schema.Struct({ sku: Schema.Int })]) } }),
    Extra: DgenServer.cast({ payload: { item: Schema.String } }),
    ExtraCall: DgenServer.call({ success: Schema.Int }),
    Ask: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }),
    Count: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.info({ payload: { item: Schema.String } })
  }
}) {}

type Items = ReadonlyArray<string>

const old = Old.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: ({ item }, items) => DgenServer.noReply([...items, item]),
    Ask: ({ item }, items) => DgenServer.reply(items.length + 1, [...items, item]),
    Count: (_, items) => DgenServer.reply(items.length, items),
    Note: ({ item }, items) => DgenServer.noReply([...items, item])
  }
})

const add = ({ item }: { readonly item: unknown }, items: Items) => DgenServer.noReply([...items, JSON.stringify(item)])

const next = New.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: add,
    Extra: add,
    ExtraCall: (_, items) => DgenServer.reply(items.length, items),
    Ask: ({ item }, items) => DgenServer.reply(items.length + 1, [...items, item]),
    Count: (_, items) => DgenServer.reply(items.length, items),
    Note: ({ item }, items) => DgenServer.noReply([...items, item])
  }
})

const tuid = ["Cart"]

const startOld = (options: DgenServer.Options = {}) =>
  Old.start(old, { tuid, ...fastRestart, deadLetterThreshold: 3, ...options })

const deadLetters = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(Old.queue())), (page) => page.items)

/** Effects that send a message which the old version cannot decode. */
const undecodableMessages: {
  readonly [description: string]: Effect.Effect<unknown, any, Tenant.Tenant | Backend.Backend>
} = {
  "a message with an unknown tag": Effect.flatMap(New.client(), (client) => client.cast("Extra", { item: "x" })),
  "a message with an incompatible payload": Effect.flatMap(
    New.client(),
    (client) => client.cast("Add", { item: { sku: 1 } })
  )
}

describe("undecodable messages", () => {
  for (const [description, send] of Object.entries(undecodableMessages)) {
    for (const consumeK of [1, 10]) {
      itWithTestClock(
        `${description} blocks the queue for ten minutes and is then dead-lettered (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const logs = captureLogs()
          const server = yield* startOld({ consumeK }).pipe(Effect.provide(logs.layer))
          const client = yield* inTenant(yield* otherTenantLayer)(Old.client())
          yield* client.cast("Add", { item: "before" })
          yield* pass("1 seconds")
          yield* send
          yield* client.cast("Add", { item: "behind" })
          yield* pass("1 seconds")
          // An inline call is enqueued behind the undecodable message.
          const call = yield* Effect.forkChild(server.call("Ask", { item: "call" }, { timeout: "1 hour" }))
          yield* pass("9 minutes")
          assert.deepStrictEqual(yield* deadLetters, [])
          assert.deepStrictEqual(yield* server.state, ["before"])
          // Out-of-band messages are still handled.
          assert.strictEqual(yield* server.priorityCall("Count"), 1)
          yield* server.info("Note", { item: "info" })
          assert.deepStrictEqual(yield* server.state, ["before", "info"])
          yield* pass("58 seconds")
          assert.deepStrictEqual(yield* deadLetters, [])
          assert.strictEqual(logs.count("The queue waits for a compatible version"), 1)
          assert.strictEqual(logs.count("crashed"), 0)
          yield* pass("10 seconds")
          const [letter] = yield* deadLetters
          assert.strictEqual(letter!.attempts, 3)
          assert.deepStrictEqual(yield* server.state, ["before", "info", "behind", "call"])
          assert.strictEqual(yield* Fiber.join(call), 4)
        })
      )
    }
    itWithTestClock(
      `${description} stops blocking the queue once a newer version has handled it`,
      Effect.gen(function*() {
        const server = yield* startOld()
        yield* send
        yield* server.cast("Add", { item: "behind" })
        yield* pass("5 minutes")
        const scope = yield* Scope.fork(yield* Effect.scope)
        yield* inTenant(yield* otherTenantLayer)(
          Effect.provideService(New.start(next, { tuid, ...fastRestart, deadLetterThreshold: 1 }), Scope.Scope, scope)
        )
        yield* idle
        yield* Scope.close(scope, Exit.void)
        yield* pass("31 seconds")
        yield* server.cast("Add", { item: "after" })
        yield* pass("1 seconds")
        assert.deepStrictEqual(yield* deadLetters, [])
        assert.strictEqual((yield* server.state)?.at(-1), "after")
        assert.strictEqual(yield* server.queueLength, 0)
      })
    )
  }

  itWithTestClock(
    "undecodableGrace starts when any consumer first sees the message",
    Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Effect.scope)
      yield* Effect.provideService(startOld(), Scope.Scope, scope)
      const client = yield* New.client()
      yield* client.cast("Extra", { item: "x" })
      yield* pass("6 minutes")
      yield* Scope.close(scope, Exit.void)
      yield* inTenant(yield* otherTenantLayer)(startOld({ deadLetterThreshold: 1 }))
      yield* pass("3 minutes")
      assert.deepStrictEqual(yield* deadLetters, [])
      yield* pass("61 seconds")
      assert.strictEqual((yield* deadLetters).length, 1)
    })
  )

  itWithTestClock(
    "an undecodable call fails with DeadLettered after a custom undecodableGrace",
    Effect.gen(function*() {
      yield* startOld({ undecodableGrace: "1 minute", deadLetterThreshold: 1 })
      const client = yield* New.client()
      const call = yield* Effect.forkChild(Effect.flip(client.call("ExtraCall", undefined, { timeout: "1 hour" })))
      yield* pass("59 seconds")
      assert.deepStrictEqual(yield* deadLetters, [])
      yield* pass("2 seconds")
      assert.strictEqual((yield* Fiber.join(call))._tag, "DeadLettered")
    })
  )

  itWithTestClock(
    "an undecodableGrace of zero dead-letters immediately, and an infinite one never does",
    Effect.gen(function*() {
      const client = yield* New.client()
      const scope = yield* Scope.fork(yield* Effect.scope)
      yield* Effect.provideService(startOld({ undecodableGrace: "Infinity" }), Scope.Scope, scope)
      yield* client.cast("Extra", { item: "x" })
      yield* pass(byTier({ quick: "5 hours", full: "2 days" } as const))
      assert.deepStrictEqual(yield* deadLetters, [])
      yield* Scope.close(scope, Exit.void)
      yield* startOld({ undecodableGrace: 0 })
      yield* pass("1 seconds")
      assert.strictEqual((yield* deadLetters).length, 1)
    })
  )

  it.effect("start fails with InvalidOption for an invalid undecodableGrace", () =>
    Effect.gen(function*() {
      for (const undecodableGrace of [-1, "a while", NaN] as ReadonlyArray<any>) {
        const error = yield* Effect.flip(startOld({ undecodableGrace }))
        assert.deepInclude(error, { _tag: "InvalidOption", option: "undecodableGrace" })
      }
    }).pipe(
      Effect.scoped,
      Effect.provide(Tenant.layer(["versions"]).pipe(Layer.provide(MemoryBackend.layer)))
    ))
})
