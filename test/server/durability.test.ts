/** Tests that no caller gets an answer, and no side effect starts, before its commit is durable. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { clearing, controlledProcess } from "../support/commits.ts"
import { race } from "../support/races.ts"
import { captureLogs } from "./support.ts"

class Till extends DgenServer.Service<Till>()("Till", {
  hosted: true,
  state: Schema.String,
  messages: {
    Pay: DgenServer.call({ transactional: true }),
    Print: DgenServer.cast(),
    Audit: DgenServer.call({ locks: true }),
    Wait: DgenServer.call()
  },
  actions: { Receipt: {} }
}) {}

const behaviour = Till.behaviour({
  init: Effect.succeed("open"),
  handlers: {
    Pay: () => Effect.as(Effect.log("handled"), DgenServer.reply(undefined, "changed")),
    Print: () => DgenServer.noReply("changed", [Till.action("Receipt", {})]),
    Audit: () => DgenServer.lock("changed"),
    Wait: (_, state) => DgenServer.noReply(state)
  }
})

const setup = Effect.gen(function*() {
  const process = yield* controlledProcess
  const logs = captureLogs()
  const context = yield* Layer.build(
    Layer.mergeAll(
      Till.layerActions({ Receipt: () => Effect.log("handled") }),
      Till.layerLocked({ Audit: (_, state) => Effect.as(Effect.log("handled"), DgenServer.reply(undefined, state)) })
    ).pipe(Layer.provideMerge(logs.layer))
  )
  const run = <A, E, R>(effect: Effect.Effect<A, E, R>) => process.run(Effect.provide(effect, context))
  return { ...process, logs, run }
})

const address = { tuid: ["till"] }
const client = Till.client(address)
const start = Effect.flatMap(
  Layer.build(Till.layerHost(behaviour, { lockTimeout: "1 minute" })),
  (host) => Effect.provide(Till.hosted(address), host)
)

/** The call is sent before the host starts, so that it cannot be handled inline. */
const queuedCall = Effect.gen(function*() {
  yield* Effect.forkScoped(Effect.delay(start, 10))
  yield* (yield* client).call("Pay")
})

const requests = {
  "a queued call in the consumer's process": queuedCall,
  "an inline call": Effect.flatMap(start, (till) => Effect.delay(till.call("Pay"), 10)),
  "a priority call": Effect.flatMap(start, (till) => till.priorityCall("Pay")),
  "callTx": Effect.andThen(start, Tenant.transact(behaviour.callTx("Pay", undefined, address))),
  "a locked handler": Effect.flatMap(start, (till) => till.call("Audit")),
  "an action": Effect.flatMap(start, (till) => Effect.andThen(till.cast("Print"), Effect.sleep(500)))
}

for (const [name, request] of Object.entries(requests)) {
  race(`${name} shows no result until its commit is durable`, function*() {
    const { holdDurability, logs, run } = yield* setup
    const held = yield* holdDurability("changed")
    const caller = yield* Effect.forkChild(run<unknown, unknown, Effect.Services<typeof start>>(request))
    yield* Effect.andThen(held.reached, Effect.sleep(100))
    const early = { hasReturned: caller.pollUnsafe() !== undefined, logs: logs.count("handled") }
    yield* Effect.andThen(held.release, Fiber.join(caller))
    assert.deepStrictEqual(early, { hasReturned: false, logs: 0 })
    assert.strictEqual(logs.count("handled"), 1)
  })
}

race("a cast returns only when its commit is durable", function*() {
  const { holdDurability, run } = yield* setup
  const held = yield* holdDurability("Print")
  const sender = yield* Effect.forkChild((yield* run(client)).cast("Print"))
  yield* Effect.andThen(held.reached, Effect.sleep(100))
  assert.isUndefined(sender.pollUnsafe())
  yield* Effect.andThen(held.release, Fiber.join(sender))
})

race("a waiting call learns of a kill only when the kill is durable", function*() {
  const { holdDurability, run } = yield* setup
  const till = yield* run(client)
  const caller = yield* Effect.forkChild(Effect.flip(till.call("Wait")))
  const held = yield* Effect.delay(holdDurability(clearing("Till")), 100)
  yield* Effect.all([Effect.forkChild(till.kill), held.reached, Effect.sleep(100)])
  assert.isUndefined(caller.pollUnsafe())
  yield* held.release
  assert.strictEqual((yield* Fiber.join(caller))._tag, "ServerKilled")
})
