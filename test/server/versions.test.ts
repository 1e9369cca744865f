/**
 * A consumer that meets messages of another version of its program: it steps back from them, for so long that a
 * deployment has ended. Under a clock that the tests set, in memory.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Logger, Schema, Scope } from "effect"
import { type Backend, DgenServer, DgenQueue, MemoryBackend, Tenant } from "effect-dgen"
import { otherTenantLayer, fastRestart, inTenant, captureLogs } from "../suites/server/support.ts"
import { idle } from "../support/idle.ts"
import { byTier } from "../support/tier.ts"
import { pass } from "../support/virtualTime.ts"

const itWithTestClock = (title: string, test: Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>) =>
  it.effect(title, () =>
    test.pipe(
      Effect.scoped,
      Effect.provide(Tenant.layer(["versions"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
      Effect.provide(Logger.layer([]))
    ))

const state = Schema.Array(Schema.String)

class Old extends DgenServer.Service<Old>()("Till", {
  state,
  messages: {
    Add: DgenServer.cast({ payload: { item: Schema.String } }),
    Ask: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }),
    Look: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.info({ payload: { item: Schema.String } })
  }
}) {}

/** The next version of the application: a new message, and one whose payload has another form. */
class New extends DgenServer.Service<New>()("Till", {
  state,
  messages: {
    Add: DgenServer.cast({ payload: { item: Schema.Union([Schema.String, Schema.Struct({ sku: Schema.Int })]) } }),
    Extra: DgenServer.cast({ payload: { item: Schema.String } }),
    ExtraCall: DgenServer.call({ success: Schema.Int }),
    Ask: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }),
    Look: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.info({ payload: { item: Schema.String } })
  }
}) {}

type Items = ReadonlyArray<string>

const old = Old.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: ({ item }, items) => DgenServer.noReply([...items, item]),
    Ask: ({ item }, items) => DgenServer.reply(items.length + 1, [...items, item]),
    Look: (_, items) => DgenServer.reply(items.length, items),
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
    Look: (_, items) => DgenServer.reply(items.length, items),
    Note: ({ item }, items) => DgenServer.noReply([...items, item])
  }
})

const tuid = ["Till"]

const startOld = (options: DgenServer.Options = {}) =>
  Old.start(old, { tuid, ...fastRestart, deadLetterThreshold: 3, ...options })

const deadLetters = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(Old.queue())), (page) => page.items)

/** A message as a version after this one may write it, before all that is pushed. */
const undecodableMessages: { readonly [description: string]: Effect.Effect<unknown, any, Tenant.Tenant | Backend.Backend> } = {
  "a message that it does not know": Effect.flatMap(New.client(), (client) => client.cast("Extra", { item: "x" })),
  "a payload of another schema": Effect.flatMap(New.client(), (client) => client.cast("Add", { item: { sku: 1 } }))
}

describe("a consumer that meets", () => {
  for (const [description, send] of Object.entries(undecodableMessages)) {
    for (const consumeK of [1, 10]) {
      itWithTestClock(
        `${description} leaves it alone for ten minutes, and what is behind it; then it fails (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const logs = captureLogs()
          const server = yield* startOld({ consumeK }).pipe(Effect.provide(logs.layer))
          const client = yield* inTenant(yield* otherTenantLayer)(Old.client())
          yield* client.cast("Add", { item: "before" })
          yield* pass("1 seconds")
          yield* send
          yield* client.cast("Add", { item: "behind" })
          yield* pass("1 seconds")
          // an inline call joins the queue
          const call = yield* Effect.forkChild(server.call("Ask", { item: "call" }, { timeout: "1 hour" }))
          yield* pass("9 minutes")
          assert.deepStrictEqual(yield* deadLetters, [])
          assert.deepStrictEqual(yield* server.state, ["before"])
          // what goes past the queue is served
          assert.strictEqual(yield* server.priorityCall("Look"), 1)
          yield* server.info("Note", { item: "info" })
          assert.deepStrictEqual(yield* server.state, ["before", "info"])
          yield* pass("58 seconds")
          assert.deepStrictEqual(yield* deadLetters, [])
          assert.strictEqual(logs.count("this version cannot read"), 1)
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
      `${description} goes on as soon as another version has taken it`,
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
    "one counts from the first meeting, whoever met it",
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
    "one for another time, if it is told so; the caller hears of the end",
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
    "one with no grace at once, and one without an end never",
    Effect.gen(function*() {
      const client = yield* New.client()
      const scope = yield* Scope.fork(yield* Effect.scope)
      yield* Effect.provideService(startOld({ undecodableGrace: "Infinity" }), Scope.Scope, scope)
      yield* client.cast("Extra", { item: "x" })
      yield* pass(byTier({ quick: "5 hours", full: "10 days" } as const))
      assert.deepStrictEqual(yield* deadLetters, [])
      yield* Scope.close(scope, Exit.void)
      yield* startOld({ undecodableGrace: 0 })
      yield* pass("1 seconds")
      assert.strictEqual((yield* deadLetters).length, 1)
    })
  )

  it.effect("a grace that is none refuses the start", () =>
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
