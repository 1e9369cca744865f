/** Runs each row of the table of outcomes in docs/guides/servers.md, and the defaults of durable actions and `find`. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { until, untilTrue } from "../../support/until.ts"
import { downtime, scenario } from "../scenario.ts"
import { testOutcomes } from "./table.ts"
import { simulated } from "./world.ts"

class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Add: DgenServer.call({ success: Schema.Int }),
    AddLater: DgenServer.cast(),
    Call: DgenServer.call({ error: Refused }),
    Cast: DgenServer.cast(),
    Notify: DgenServer.cast()
  },
  actions: { Mail: DgenServer.durable({ payload: Schema.Null }) },
  indexes: { count: DgenServer.index((count) => [[count]]) }
}) {}

/** Returns a host whose handlers of `Call` and `Cast` run `fault` before they change the state, and counts those runs. */
const makeHost = (fault: Effect.Effect<unknown, Refused> = Effect.void, mail: Effect.Effect<void> = Effect.void) => {
  const runs = { count: 0 }
  const run = Effect.andThen(Effect.sync(() => runs.count++), fault)
  const behaviour = Counter.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Add: (_, count) => DgenServer.reply(count + 1, count + 1),
      AddLater: (_, count) => DgenServer.noReply(count + 1),
      Call: (_, count) => Effect.as(run, DgenServer.reply(undefined, count + 100)),
      Cast: (_, count) => Effect.as(Effect.orDie(run), DgenServer.noReply(count + 100)),
      Notify: (_, count) => DgenServer.noReply(count, [Counter.action("Mail", null)])
    }
  })
  return { runs, host: Layer.provide(Counter.layerHost(behaviour), Counter.layerActions({ Mail: () => mail })) }
}

const client = Counter.client({ tuid: ["a"] })
const throwing = Effect.sync(() => JSON.parse("{"))

const errorOf = <R>(call: Effect.Effect<unknown, { readonly _tag: string }, R>) =>
  Effect.map(Effect.flip(call), ({ _tag }) => _tag)

const secondsOf = <E, R>(effect: Effect.Effect<unknown, E, R>) =>
  Effect.flatMap(
    Clock.currentTimeMillis,
    (start) => Effect.map(Effect.andThen(effect, Clock.currentTimeMillis), (end) => (end - start) / 1_000)
  )

testOutcomes("docs/guides/servers.md", simulated, {
  *"A call's handler fails with its declared error"(start) {
    const { host, runs } = makeHost(Effect.fail(new Refused()))
    const counter = yield* Effect.andThen(start(host), client)
    assert.strictEqual(yield* errorOf(counter.call("Call")), "Refused")
    yield* Effect.sleep("1 minute")
    assert.deepStrictEqual([runs.count, yield* counter.call("Add")], [1, 1])
  },

  *"A call's handler throws"(start) {
    const { host, runs } = makeHost(throwing)
    const counter = yield* Effect.andThen(start(host), client)
    assert.strictEqual(yield* errorOf(counter.call("Call")), "DeadLettered")
    assert.deepStrictEqual([runs.count, yield* counter.call("Add")], [5, 1])
  },

  *"A cast's handler throws"(start) {
    const { host, runs } = makeHost(throwing)
    const counter = yield* Effect.andThen(start(host), client)
    yield* Effect.all([counter.call("Add"), counter.cast("Cast"), counter.cast("AddLater"), Effect.sleep("5 minutes")])
    const earlierRuns = runs.count
    yield* Effect.sleep("2 minutes")
    assert.isAbove(runs.count, Math.max(5, earlierRuns))
    assert.strictEqual(yield* counter.state, 1)
  },

  *"A handler waits for a promise or a sleep"(start) {
    for (const [id, wait] of [Effect.promise(() => new Promise(() => {})), Effect.sleep("1 millis")].entries()) {
      const [process, counter] = yield* Effect.all([start(makeHost(wait).host), Counter.client({ tuid: [id] })])
      yield* Effect.all([counter.call("Add"), counter.cast("Cast"), counter.cast("AddLater"), Effect.sleep("1 second")])
      const { items } = yield* Tenant.transact(Admin.servers.queue("Counter", [id]))
      assert.include(JSON.stringify(items[0]), "ImpureHandler")
      yield* Effect.sleep("1 minute")
      assert.strictEqual(yield* counter.state, 1)
      const fixed = yield* Effect.andThen(process.kill, start(makeHost().host))
      yield* until(counter.state, (count) => count === 102)
      yield* fixed.kill
    }
  },

  *"A call gets no reply for 5 seconds"(start) {
    const counter = yield* client
    const timesOut = Effect.map(errorOf(counter.call("Add")), (tag) => assert.strictEqual(tag, "CallTimeout"))
    assert.closeTo(yield* secondsOf(timesOut), 5, 0.1)
    yield* start(makeHost().host)
    yield* until(counter.state, (count) => count === 1)
  },

  *"The host's process crashes"(start) {
    const process = yield* start(makeHost().host)
    yield* Effect.all([start(makeHost().host), Effect.sleep("10 seconds")])
    // With so many servers, each of the two hosts has some.
    const counters = yield* Effect.forEach(Array.from({ length: 20 }).keys(), (id) => Counter.client({ tuid: [id] }))
    yield* Effect.forEach(counters, (counter) => counter.cast("AddLater"), { concurrency: "unbounded" })
    yield* process.kill
    const addAll = Effect.forEach(counters, (counter) => counter.call("Add"), { concurrency: "unbounded" })
    assert.closeTo(yield* secondsOf(addAll), 2, 1)
    for (const counter of counters) assert.strictEqual(yield* counter.state, 2)
  },

  *"You send a message twice"(start) {
    const counter = yield* Effect.andThen(start(makeHost().host), client)
    const [plain, keyed] = [counter.call("Add"), counter.call("Add", undefined, { idempotencyKey: "key" })]
    assert.deepStrictEqual(yield* Effect.all([plain, plain, keyed, keyed, counter.state]), [1, 2, 3, 3, 3])
  }
})

scenario("a server remembers an idempotency key for 24 hours", function*() {
  const call = Effect.flatMap(client, (counter) => counter.call("Add", undefined, { idempotencyKey: "key" }))
  const add = Effect.provide(call, Layer.fresh(makeHost().host))
  const replies = [add, Effect.andThen(downtime("23 hours"), add), Effect.andThen(downtime("2 hours"), add)]
  assert.deepStrictEqual(yield* Effect.all(replies), [1, 1, 2])
})

simulated("after a crash, a durable action and those behind it wait for its lease of 30 seconds", function*(start) {
  let mails = 0
  const send = Effect.sync(() => void mails++)
  const process = yield* start(makeHost(Effect.void, Effect.andThen(send, Effect.never)).host)
  const counter = yield* client
  yield* Effect.all([counter.cast("Notify"), counter.cast("Notify"), untilTrue(() => mails === 1)])
  yield* Effect.andThen(process.kill, start(makeHost(Effect.void, send).host))
  assert.closeTo(yield* secondsOf(untilTrue(() => mails > 1)), 35, 5.1)
  yield* untilTrue(() => mails === 3)
})

simulated("find returns 100 items, unless its limit says otherwise", function*(start) {
  yield* start(makeHost().host)
  for (let id = 0; id < 101; id++) yield* (yield* Counter.client({ tuid: [id] })).call("Add")
  const find = (limit?: number) => Tenant.transact(Counter.find("count", { prefix: [1], limit }))
  assert.lengthOf((yield* find()).items, 100)
  assert.lengthOf((yield* find(1_000)).items, 101)
  assert.isFalse(yield* Effect.isSuccess(Effect.sandbox(find(1_001))))
})
