/** Tests that a hosted server that waits for application code holds no slot, and the limits on such waits. */
import { assert, describe } from "@effect/vitest"
import { Array, Context, Deferred, Effect, Exit, Fiber, Layer, Metric, Schema, Scope } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { idle } from "../../support/idle.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { untilTrue } from "../../support/until.ts"
import { captureLogs, makeTests, until } from "../support.ts"

class Worker extends DgenServer.Service<Worker>()("Worker", {
  state: Schema.Int,
  hosted: true,
  messages: {
    Act: DgenServer.cast({ payload: Schema.String }),
    ActNow: DgenServer.call({ payload: Schema.String }),
    Lock: DgenServer.cast({ locks: true }),
    /** These two request an action, after a locked section if the payload is true. */
    MayLock: DgenServer.cast({ payload: Schema.Boolean, locks: true }),
    MayLockNow: DgenServer.call({ payload: Schema.Boolean, locks: true }),
    Crash: DgenServer.cast(),
    Ping: DgenServer.call()
  },
  actions: { Run: Schema.String }
}) {}

const act = (count: number) => DgenServer.noReply(count + 1, [Worker.action("Run", "")])
const actAndReply = (count: number) => DgenServer.reply(undefined, count + 1, [Worker.action("Run", "")])

const behaviour = Worker.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Act: (label, count) => DgenServer.noReply(count + 1, [Worker.action("Run", label)]),
    ActNow: (label, count) => DgenServer.reply(undefined, count + 1, [Worker.action("Run", label)]),
    Lock: (_, count) => DgenServer.lock(count),
    MayLock: (locks, count) => locks ? DgenServer.lock(count) : act(count),
    MayLockNow: (locks, count) => locks ? DgenServer.lock(count) : actAndReply(count),
    Crash: () => Effect.die(new Error("poison")),
    Ping: (_, count) => DgenServer.reply(undefined, count)
  }
})

const worker = (id: number | string) => Worker.client({ tuid: [id] })

/** Runs a host whose actions, locked handlers and dead-letter handlers all run `run`. */
const host = Effect.fnUntraced(function*(
  options: DgenServer.HostOptions,
  run: (label: string) => Effect.Effect<unknown, unknown, Tenant.Tenant>
) {
  const context = Context.pick(Tenant.Tenant)(yield* Effect.context<Tenant.Tenant>())
  const handle = (label: string) => Effect.asVoid(Effect.orDie(Effect.provideContext(run(label), context)))
  const defaults = { lockTimeout: "1 hour", shutdownGrace: 0, deadLetterThreshold: 1 } as const
  const built = yield* Layer.build(Layer.fresh(
    Worker.layerHost(behaviour, { ...defaults, ...options }).pipe(Layer.provide([
      Worker.layerActions({ Run: handle }),
      Worker.layerLocked({
        Lock: (_, count) => Effect.as(handle("locked"), DgenServer.noReply(count + 1)),
        MayLock: (_, count) => Effect.succeed(act(count)),
        MayLockNow: (_, count) => Effect.succeed(actAndReply(count))
      }),
      Worker.layerDeadLetter(() => handle("dead letter"))
    ]))
  ))
  return (id: number) => Effect.provideContext(Worker.hosted({ tuid: [id] }), built)
})

/** Creates application code that waits until `release` runs. */
const makeGate = Effect.map(Deferred.make<void>(), (released) => {
  const gate = {
    entered: 0,
    run: () => Effect.andThen(Effect.sync(() => gate.entered++), Deferred.await(released)),
    release: Deferred.succeed(released, undefined)
  }
  return gate
})

const limitsReached = (limit: string) =>
  Effect.map(Metric.snapshot, (metrics) => {
    const found = metrics.find(({ attributes, id }) =>
      id === "effect_dgen_host_limits_reached_total" && attributes?.server === "Worker" && attributes.limit === limit
    )
    return found?.type === "Counter" ? Number(found.state.count) : 0
  })

type Client = Effect.Success<ReturnType<typeof worker>>

const waits: Record<string, (client: Client) => Effect.Effect<unknown, unknown>> = {
  "an action": (client) => client.cast("Act", ""),
  "the action of an inline call": (client) => client.call("ActNow", ""),
  "a locked handler": (client) => client.cast("Lock"),
  "a dead-letter handler": (client) => client.cast("Crash")
}

const actionsOfLockingMessages: typeof waits = {
  "a cast that did not lock": (client) => client.cast("MayLock", false),
  "a cast that locked": (client) => client.cast("MayLock", true),
  "an inline call that did not lock": (client) => client.call("MayLockNow", false),
  "an inline call that locked": (client) => client.call("MayLockNow", true)
}

type HostedClient = Effect.Success<ReturnType<typeof Worker.hosted>>

const outOfBandSends: Record<string, (client: HostedClient) => Effect.Effect<unknown, unknown>> = {
  maxActions: (client) => client.priorityCast("Act", ""),
  maxLocked: (client) => client.priorityCast("Lock")
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "waiting")

  describe(`${name}: hosted servers that wait`, () => {
    for (const [description, send] of Object.entries(waits)) {
      test(
        `a server that waits in ${description} does not count against concurrency`,
        Effect.gen(function*() {
          const gate = yield* makeGate
          yield* host({ concurrency: 2 }, gate.run)
          for (const id of Array.range(1, 6)) yield* Effect.flatMap(worker(id), send)
          yield* untilTrue(() => gate.entered === 6)
          const other = yield* worker("other")
          yield* other.cast("Act", "")
          yield* untilTrue(() => gate.entered === 7)
        })
      )
    }
    for (const [description, send] of Object.entries(actionsOfLockingMessages)) {
      test(
        `the action of ${description} does not count against maxLocked`,
        Effect.gen(function*() {
          const gate = yield* makeGate
          yield* host({ maxLocked: 1 }, gate.run)
          for (const id of [1, 2]) yield* Effect.flatMap(worker(id), send)
          yield* untilTrue(() => gate.entered === 2)
        })
      )
    }
    for (const options of [{}, { concurrency: 4, maxActions: 4 }]) {
      const declare = "maxActions" in options ? test : test.nightly
      declare(
        `actions that call servers with actions of their own all complete (${JSON.stringify(options)})`,
        Effect.gen(function*() {
          const callers = "maxActions" in options ? 60 : 600
          let completed = 0
          yield* host(options, (label) =>
            label === "callee" ? Effect.sleep("1 millis") : Effect.gen(function*() {
              const callee = yield* worker(`callee ${Number(label) % 20}`)
              // The cast keeps the call from running inline.
              yield* callee.cast("Act", "callee")
              yield* callee.call("ActNow", "callee", { timeout: "1 minute" })
              completed++
            }))
          yield* Tenant.transact(
            Effect.forEach(Array.range(1, callers), (id) => Worker.castTx("Act", `${id}`, { tuid: [id] }))
          )
          yield* untilTrue(() => completed === callers)
        })
      )
    }
    test(
      "at maxActions a host takes no further messages, logs and counts that, and resumes when an action finishes",
      Effect.gen(function*() {
        const gate = yield* makeGate
        const logs = captureLogs()
        const before = yield* limitsReached("maxActions")
        yield* Effect.provide(host({ concurrency: 1, maxActions: 2 }, gate.run), logs.layer)
        for (const id of [1, 2, 3]) yield* Effect.flatMap(worker(id), (client) => client.cast("Act", ""))
        yield* untilTrue(() => gate.entered === 2)
        const inline = yield* worker(4)
        const call = yield* Effect.forkChild(inline.call("ActNow", ""))
        yield* until(inline.queueLength, (length) => length === 1)
        yield* idle
        assert.strictEqual(gate.entered, 2)
        assert.strictEqual(logs.count("the host has reached maxActions"), 1)
        assert.strictEqual(yield* limitsReached("maxActions"), before + 1)
        yield* gate.release
        yield* Fiber.join(call)
        yield* untilTrue(() => gate.entered === 4)
      })
    )
    for (const [limit, send] of Object.entries(outOfBandSends)) {
      test(
        `an out-of-band message waits at ${limit}, unless its handler needs no permit`,
        Effect.gen(function*() {
          const gate = yield* makeGate
          const hosted = yield* host({ [limit]: 2 }, gate.run)
          const senders = yield* Effect.forEach(
            [1, 2, 3, 4, 5],
            (id) => Effect.forkChild(Effect.flatMap(hosted(id), send))
          )
          yield* untilTrue(() => gate.entered >= 2)
          for (const id of [1, 2, 3, 4, 5]) yield* Effect.flatMap(hosted(id), (client) => client.priorityCall("Ping"))
          yield* idle
          assert.strictEqual(gate.entered, 2)
          yield* gate.release
          yield* Fiber.joinAll(senders)
          yield* untilTrue(() => gate.entered === 5)
        })
      )
      test(
        `an out-of-band message that waits at ${limit} ends when its sender gives up or its host stops`,
        Effect.gen(function*() {
          const gate = yield* makeGate
          const scope = yield* Scope.fork(yield* Scope.Scope)
          const hosted = yield* Scope.provide(host({ [limit]: 1 }, gate.run), scope)
          const fork = (id: number) => Effect.forkChild(Effect.flatMap(hosted(id), send))
          yield* fork(1)
          yield* untilTrue(() => gate.entered === 1)
          const [impatient, patient] = [yield* fork(2), yield* fork(3)]
          for (const id of [2, 3]) yield* Effect.flatMap(hosted(id), (client) => client.priorityCall("Ping"))
          yield* Fiber.interrupt(impatient)
          yield* Scope.close(scope, Exit.void)
          assert.deepInclude(yield* Effect.flip(Fiber.join(patient)), { _tag: "ServerStopped" })
          assert.strictEqual(gate.entered, 1)
        })
      )
    }
    test(
      "an action that waits for its own priority cast does not count against maxActions",
      Effect.gen(function*() {
        let isDone = false
        const hosted: Effect.Success<ReturnType<typeof host>> = yield* host(
          { maxActions: 1 },
          (label) =>
            label === "inner"
              ? Effect.sync(() => isDone = true)
              : Effect.flatMap(hosted(2), (client) => client.priorityCast("Act", "inner"))
        )
        yield* Effect.flatMap(worker(1), (client) => client.cast("Act", "outer"))
        yield* untilTrue(() => isDone)
      })
    )
    test(
      "reaching maxLocked is logged and counted, and an expired lock frees its permit",
      Effect.gen(function*() {
        const gate = yield* makeGate
        const logs = captureLogs()
        const before = yield* limitsReached("maxLocked")
        const run = (label: string) => label === "locked" ? gate.run() : Effect.void
        yield* Effect.provide(host({ maxLocked: 1, lockTimeout: "1 second" }, run), logs.layer)
        for (const id of [1, 2]) yield* Effect.flatMap(worker(id), (client) => client.cast("Lock"))
        yield* untilTrue(() => gate.entered === 2)
        assert.strictEqual(logs.count("the host has reached maxLocked"), 1)
        assert.isAbove(yield* limitsReached("maxLocked"), before)
      })
    )
  })
})
