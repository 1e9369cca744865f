/** Checks that a host keeps serving other servers and callers while one server is locked, stops, or delays shutdown. */
import { assert, describe } from "@effect/vitest"
import { Duration, Effect, Exit, Fiber, Layer, Schema, Scope } from "effect"
import { DgenServer } from "effect-dgen"
import { inTenant, interceptedTenant } from "../../server/support.ts"
import { host, hostLayer, makeClients, tenant, test as simulated } from "./counters.ts"

const concurrently = { concurrency: "unbounded" } as const
const longTimeout = { timeout: "10 minutes" } as const

/** Another tenant layer whose commits are slow, so that several are in flight at once. */
const slowTenant = interceptedTenant({ before: () => Effect.sleep("5 millis") })

const test: typeof simulated = (title, program) =>
  simulated(title, (world) => Effect.flatMap(slowTenant, (context) => inTenant(context)(program(world))))

/** Returns a locked handler that takes one second, and a record of how many ran concurrently. */
const makeConcurrencyProbe = () => {
  const seen = { now: 0, max: 0 }
  const wait = Effect.gen(function*() {
    seen.max = Math.max(seen.max, ++seen.now)
    yield* Effect.sleep("1 second")
    seen.now--
  })
  return { seen, wait }
}

describe("maxLocked", () => {
  for (const where of ["another process", "the host's process"]) {
    test(`maxLocked limits concurrent calls from ${where}`, () =>
      Effect.gen(function*() {
        const { seen, wait } = makeConcurrencyProbe()
        const layer = hostLayer({ maxLocked: 3 }, wait)
        if (where === "another process") yield* inTenant(yield* slowTenant)(Layer.build(layer))
        else yield* Layer.build(layer)
        yield* Effect.forEach(
          yield* makeClients(100),
          (counter) => counter.call("Wait", true, longTimeout),
          concurrently
        )
        assert.strictEqual(seen.max, 3)
      }))
  }

  test("all servers waiting for a lock permit proceed, even behind servers that no longer need one", (world) =>
    Effect.gen(function*() {
      const layer = hostLayer({ maxLocked: 1 }, Effect.sleep("10 seconds"))
      yield* world.spawn("host", Effect.provide(Layer.launch(layer), tenant))
      const counters = yield* makeClients(6)
      const calls = yield* Effect.forEach(
        counters,
        (counter, index) => Effect.delay(Effect.forkChild(counter.call("Wait", index === 0, longTimeout)), "1 second")
      )
      yield* counters[1]!.kill
      yield* Fiber.joinAll(calls.slice(2))
    }))
})

describe("a hosted server that stops", () => {
  for (const consumeK of [1, 7]) {
    test(`a hosted server that stops fails only that call, and later calls get replies (consumeK ${consumeK})`, () =>
      Effect.gen(function*() {
        yield* Layer.build(hostLayer({ consumeK }))
        const counter = (yield* makeClients(1))[0]!
        const [stopped, ...counts] = yield* Effect.all(
          [Effect.flip(counter.call("Stop")), counter.call("Count"), counter.call("Count")],
          concurrently
        )
        assert.deepStrictEqual([stopped._tag, counts.toSorted()], ["ServerStopped", [2, 3]])
      }))
  }
})

describe("a host", () => {
  test("a host hands over its servers when shutdown begins, regardless of shutdownGrace", (world) =>
    Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Effect.scope)
      yield* Layer.buildWithScope(hostLayer({ shutdownGrace: "5 minutes" }, Effect.never), scope)
      const [slow, ...others] = yield* makeClients(30)
      yield* Effect.forkChild(slow!.call("Wait", true, longTimeout))
      yield* world.spawn("other host", host)
      yield* Effect.sleep("30 seconds")
      yield* Effect.forkChild(Scope.close(scope, Exit.void), { startImmediately: true })
      yield* Effect.sleep(1)
      yield* Effect.forEach(
        others,
        (counter) => counter.call("Count", undefined, { timeout: "4 seconds" }),
        concurrently
      )
    }))

  test("a host uses one shutdownGrace for all of its durable action types", () =>
    Effect.gen(function*() {
      class Sender extends DgenServer.Service<Sender>()("Sender", {
        hosted: true,
        state: Schema.Int,
        messages: { Go: DgenServer.cast({ payload: Schema.Boolean }) },
        actions: { Email: DgenServer.durable(), Sms: DgenServer.durable() }
      }) {}
      const layer = Sender.layerHost(Sender.behaviour({
        init: Effect.succeed(0),
        handlers: { Go: (isEmail) => DgenServer.noReply(1, [isEmail ? Sender.action("Email") : Sender.action("Sms")]) }
      })).pipe(Layer.provide(Sender.layerActions({ Email: () => Effect.never, Sms: () => Effect.never })))
      const scope = yield* Scope.fork(yield* Effect.scope)
      yield* Layer.buildWithScope(layer, scope)
      for (const isEmail of [true, false]) {
        yield* (yield* Sender.client({ tuid: ["sender", isEmail] })).cast("Go", isEmail)
      }
      yield* Effect.sleep("1 second")
      const [took] = yield* Effect.timed(Scope.close(scope, Exit.void))
      assert.approximately(Duration.toSeconds(took), 10, 1)
    }))

  test("only one of two hosts of a definition that are built concurrently in a process starts", () =>
    Effect.gen(function*() {
      const exits = yield* Effect.forEach(
        [hostLayer(), hostLayer()],
        (layer) => Effect.exit(Layer.build(layer)),
        concurrently
      )
      assert.lengthOf(exits.filter(Exit.isSuccess), 1)
    }))
})
