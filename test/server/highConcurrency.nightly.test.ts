/** Tests high concurrency: thousands of waiting inline calls, long chains of servers, and timer bursts. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Fiber, Latch, Layer, Schema } from "effect"
import { Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { Agendas } from "../../src/internal/server/storage/agenda/row.ts"
import { States } from "../../src/internal/server/storage/layout/layout.ts"
import { Alarms } from "../../src/internal/server/storage/rows/alarmIndex.ts"
import { memoryWithCommitHook } from "../support/driver.ts"
import { bytes } from "../support/driver.ts"
import { inTable } from "../support/matchers.ts"

const numbers = (length: number) => Array.from({ length }, (_, i) => i + 1)

/** Returns a tenant layer that calls `onRow` for each row that a range read returns. */
const tenantOn = (store: typeof MemoryBackend.layer, onRow: (key: string) => void = () => {}) =>
  Tenant.layer(["concurrency"]).pipe(
    Layer.provide(Layer.effect(
      Backend.Backend,
      Effect.map(Backend.Backend, (backend) => ({
        ...backend,
        begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
          ...driver,
          getRange: (...args) =>
            Effect.tap(
              driver.getRange(...args),
              (rows) => Effect.sync(() => rows.forEach(({ key }) => onRow(Buffer.from(key).toString("latin1"))))
            )
        }))
      }))
    )),
    Layer.provide(store)
  )

describe("concurrent inline calls", () => {
  class Sequence extends DgenServer.Service<Sequence>()("Sequence", {
    state: Schema.Int,
    messages: { Next: DgenServer.call({ success: Schema.Int }) },
    actions: { Notify: Schema.Int }
  }) {}

  const sequenceBehaviour = Sequence.behaviour({
    init: Effect.succeed(0),
    handlers: { Next: (_, n) => DgenServer.reply(n + 1, n + 1, [Sequence.action("Notify", n + 1)]) }
  })

  const started = (notified: Array<number>) =>
    Effect.provide(
      Sequence.start(sequenceBehaviour, { tuid: ["sequence"] }),
      Sequence.layerActions({ Notify: (n) => Effect.sync(() => void notified.push(n)) })
    )

  it.effect("5,000 concurrent inline calls get their replies in order without rereading the state", () => {
    const gate = Latch.makeUnsafe(true)
    const read: Array<string> = []
    return Effect.gen(function*() {
      const server = yield* started([])
      yield* server.call("Next")
      yield* gate.close
      read.length = 0
      const calls = yield* Effect.forEach(
        numbers(5_000),
        () => Effect.forkChild(server.call("Next"), { startImmediately: true })
      )
      yield* gate.open
      assert.deepStrictEqual(yield* Fiber.joinAll(calls), numbers(5_001).slice(1))
      assert.lengthOf(read.map(bytes).filter(inTable(States)), 0)
    }).pipe(
      Effect.scoped,
      Effect.provide(tenantOn(memoryWithCommitHook((_, commit) => gate.whenOpen(commit)), (key) => read.push(key)))
    )
  })

  it.effect("an inline call is not starved by later callers that call in a loop", () => {
    const gate = Latch.makeUnsafe(true)
    return Effect.gen(function*() {
      const server = yield* started([])
      yield* gate.close
      const first = yield* Effect.forkChild(server.call("Next"), { startImmediately: true })
      const callRepeatedly = Effect.gen(function*() {
        let last = 0
        while (first.pollUnsafe() === undefined && last < 2_000) last = yield* server.call("Next")
        return last
      })
      const others = yield* Effect.replicateEffect(Effect.forkChild(callRepeatedly, { startImmediately: true }), 2)
      yield* gate.open
      assert.isBelow(Math.max(...yield* Fiber.joinAll(others)), 2_000)
    }).pipe(Effect.scoped, Effect.provide(tenantOn(memoryWithCommitHook((_, commit) => gate.whenOpen(commit)))))
  })

  it.effect("the actions of one caller's inline calls start in order, even if the first call had to wait", () => {
    const gate = Latch.makeUnsafe(true)
    return Effect.gen(function*() {
      const notified: Array<number> = []
      const server = yield* started(notified)
      yield* gate.close
      const caller = yield* Effect.forkChild(Effect.replicateEffect(server.call("Next"), 3), { startImmediately: true })
      yield* gate.open
      yield* Fiber.join(caller)
      yield* server.stop()
      assert.deepStrictEqual(notified, [1, 2, 3])
    }).pipe(Effect.scoped, Effect.provide(tenantOn(memoryWithCommitHook((_, commit) => gate.whenOpen(commit)))))
  })
})

describe("stack safety", () => {
  const LINKS = 1_500
  const InMemory = Layer.provide(Tenant.layer(["concurrency"]), MemoryBackend.layer)

  class Link extends DgenServer.Service<Link>()("Link", {
    state: Schema.Int,
    messages: { Pass: DgenServer.cast(), Count: DgenServer.call({ success: Schema.Int }) },
    actions: { Notify: Schema.Int }
  }) {}

  const link = Link.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Pass: (_, n, { tuid: [at] }) =>
        at === LINKS
          ? DgenServer.noReply(n, [Link.action("Notify", n)])
          : Effect.as(Link.castTx("Pass", undefined, { tuid: [Number(at) + 1] }), DgenServer.noReply(n)),
      Count: (_, n) => DgenServer.reply(n + 1, n + 1, [Link.action("Notify", n + 1)])
    }
  })

  const started = (at: number, Notify: (n: number) => Effect.Effect<void>) =>
    Effect.provide(Link.start(link, { tuid: [at] }), Link.layerActions({ Notify }))

  it.effect("a long chain of servers that forward a message does not overflow the stack", () =>
    Effect.gen(function*() {
      const arrived = yield* Latch.make()
      const links = yield* Effect.forEach(numbers(LINKS), (at) => started(at, () => Effect.asVoid(arrived.open)))
      yield* links[0]!.cast("Pass")
      yield* arrived.await
    }).pipe(Effect.scoped, Effect.provide(InMemory)))

  it.effect("a long chain of calls made from actions does not overflow the stack", () =>
    Effect.gen(function*() {
      const arrived = yield* Latch.make()
      const count: Effect.Effect<number> = Effect.suspend(() => Effect.orDie(server.call("Count")))
      const server = yield* started(1, (n) => n < LINKS ? Effect.asVoid(count) : Effect.asVoid(arrived.open))
      assert.strictEqual(yield* count, 1)
      yield* arrived.await
    }).pipe(Effect.scoped, Effect.provide(InMemory)))

  it.effect("a long run queue of hosted servers does not overflow the stack", () =>
    Effect.gen(function*() {
      class Greeter extends DgenServer.Service<Greeter>()("Greeter", {
        state: Schema.Int,
        hosted: true,
        messages: { Greet: DgenServer.cast() },
        actions: { Notify: Schema.Int }
      }) {}
      const greeterBehaviour = Greeter.behaviour({
        init: Effect.succeed(0),
        handlers: { Greet: (_, n) => DgenServer.noReply(n + 1, [Greeter.action("Notify", n)]) }
      })
      const [gate, all] = [yield* Latch.make(), yield* Latch.make()]
      let notified = 0
      const Notify = () =>
        gate.whenOpen(Effect.suspend(() => ++notified === LINKS ? Effect.asVoid(all.open) : Effect.void))
      yield* Layer.build(
        Layer.provide(Greeter.layerHost(greeterBehaviour, { concurrency: 1 }), Greeter.layerActions({ Notify }))
      )
      for (const n of numbers(LINKS)) yield* Tenant.transact(Greeter.castTx("Greet", { tuid: [n] }))
      yield* gate.open
      yield* all.await
    }).pipe(Effect.scoped, Effect.provide(InMemory)))
})

describe("timers of hosted servers", () => {
  class Alarm extends DgenServer.Service<Alarm>()("Alarm", {
    state: Schema.Int,
    hosted: true,
    messages: { Fire: DgenServer.cast() }
  }) {}

  const setTimers = (count: number, at: number) =>
    Effect.forEach(numbers(count), (n) => Tenant.transact(Alarm.castLaterTx("Fire", undefined, { at, tuid: [at, n] })))

  /** Starts a host. `allFired` advances the clock until `count` servers have handled their timer. */
  const startHost = Effect.fnUntraced(function*(count: number) {
    const all = yield* Deferred.make<void>()
    const fired = new Set<string>()
    const host = yield* Layer.build(Alarm.layerHost(Alarm.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Fire: (_, n, { tuid }) => {
          if (fired.add(String(tuid)).size === count) Deferred.doneUnsafe(all, Effect.void)
          return DgenServer.noReply(n + 1)
        }
      }
    })))
    const advancing = Effect.raceFirst(Deferred.await(all), Effect.forever(TestClock.adjust(10)))
    return { host, allFired: Effect.map(advancing, () => fired.size) }
  })

  it.effect(
    "5,000 timers that are due at once are all handled, although the run queue holds fewer servers",
    () =>
      Effect.gen(function*() {
        const { allFired } = yield* startHost(5_000)
        yield* setTimers(5_000, 100)
        yield* TestClock.adjust(50)
        assert.strictEqual(yield* allFired, 5_000)
      }).pipe(Effect.scoped, Effect.provide(tenantOn(MemoryBackend.layer)))
  )

  it.effect("firing a due timer does not read the alarms of all timers that are not due", () => {
    const read = new Set<string>()
    return Effect.gen(function*() {
      yield* Effect.andThen(setTimers(500, 1_000_000), setTimers(1, 100))
      yield* (yield* startHost(1)).allFired
      assert.isBelow([...read].map(bytes).filter(inTable(Alarms, Agendas)).length, 50)
    }).pipe(Effect.scoped, Effect.provide(tenantOn(MemoryBackend.layer, (key) => read.add(key))))
  })

  it.effect("a host's client can set, list and cancel timers", () =>
    Effect.gen(function*() {
      const alarm = yield* Effect.provide(Alarm.hosted({ tuid: ["one"] }), (yield* startHost(1)).host)
      yield* alarm.castLater("Fire", undefined, { delay: "1 hour", id: "soon" })
      assert.deepStrictEqual((yield* alarm.timers).map(({ id }) => id), ["soon"])
      assert.isTrue(yield* alarm.cancelTimer("soon"))
    }).pipe(Effect.scoped, Effect.provide(tenantOn(MemoryBackend.layer))))
})
