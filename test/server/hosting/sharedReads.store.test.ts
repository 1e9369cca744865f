/** The messages of a batch share their reads, and the look-ahead that finds them leaves no trace (rule G3). */
import { assert, describe } from "@effect/vitest"
import { Effect, Latch, Layer, Metric, Option, Random, Schema, Tracer } from "effect"
import { DgenServer, Tenant, Transaction } from "effect-dgen"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { remoteTenant } from "../../support/remoteLink.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { hasRemoteWatches } from "../../support/suiteTime.ts"
import { captureLogs, inTenant, makeTests, until } from "../support.ts"
import { callAll, Entity, entity, FEATURES, layerHosts } from "./features.ts"

const MESSAGES = 40

/** One for the header, one for each level of reads that depend on each other, and two for the end of a batch. */
const MAX_ROUND_TRIPS = 7

class Reader extends DgenServer.Service<Reader>()("Reader", {
  state: Schema.Int,
  messages: { Read: DgenServer.call({ payload: Schema.Int, success: Schema.Int, error: Schema.Literal("absent") }) }
}) {}

type IfAbsent = (n: number) => Effect.Effect<unknown, unknown, Transaction.Transaction>

const reads = Metric.counter("test_reads")

/** Calls a handler that reads an existing key, and runs `ifAbsent` if it is told that the key does not exist. */
const readExistingKeys = Effect.fnUntraced(function*(ifAbsent: IfAbsent, isQueued: boolean) {
  const numbers = [...Array(10).keys()]
  yield* Tenant.transact(Effect.forEach(numbers, (n) => Transaction.set([n], Uint8Array.of(n))))
  const runs = { real: 0, misled: 0 }
  const behaviour = Reader.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Read: Effect.fn("read")(function*(n, count) {
        yield* Effect.log("reading")
        if (!(yield* CurrentAttempt).isLookAhead) runs.real++
        const value = yield* Transaction.get([n])
        if (value === undefined) {
          runs.misled++
          yield* Metric.update(reads, 1)
          yield* ifAbsent(n) as Effect.Effect<unknown, "absent", Transaction.Transaction>
        }
        return DgenServer.reply(value?.[0] ?? -1, count + 1)
      })
    }
  })
  const { context } = yield* remoteTenant
  const start = inTenant(context)(
    Reader.start(behaviour, { tuid: ["Reader"], consumeK: isQueued ? 10 : 1, deadLetterThreshold: 1 })
  )
  const client = isQueued ? yield* Reader.client() : yield* start
  const startLater = isQueued
    ? Effect.andThen(until(client.queueLength, (length) => length === 10), start)
    : Effect.void
  const calls = Effect.forEach(numbers, (n) => client.call("Read", n, { timeout: "1 minute" }), { concurrency: 10 })
  const [replies] = yield* Effect.all([calls, startLater], { concurrency: 2 })
  assert.deepStrictEqual([replies, yield* client.state], [numbers, 10])
  // On the live clock, a slow machine can make the store reject an attempt, and its handlers then run again.
  if (!hasRemoteWatches()) assert.strictEqual(runs.real, 10)
  assert.isAbove(runs.misled, 0)
})

const MISBEHAVIOURS: Record<string, IfAbsent> = {
  "fail": () => Effect.fail("absent"),
  "crash": () => Effect.die("absent"),
  "wait forever": () => Effect.never,
  "yield forever": () => Effect.forever(Effect.yieldNow),
  "read the key until it exists": Effect.fnUntraced(function*(n) {
    while ((yield* Transaction.get([n])) === undefined);
  }),
  "search endlessly for another key": Effect.fnUntraced(function*() {
    for (let n = 100; (yield* Transaction.get([n])) === undefined; n++);
  }),
  "catch its defects and try again": (n) => Effect.forever(Effect.exit(Transaction.get([n]))),
  "write too much": () => Transaction.set(["large"], new Uint8Array(200_000))
}

class Tally extends Schema.Class<Tally>("Tally")({ seen: Schema.Array(Schema.Int) }) {}

class Mutator extends DgenServer.Service<Mutator>()("Mutator", {
  hosted: true,
  state: Schema.Struct({
    count: Schema.Int,
    set: Schema.ReadonlySet(Schema.Int),
    map: Schema.ReadonlyMap(Schema.Int, Schema.Int),
    tally: Schema.Option(Tally)
  }),
  messages: {
    Change: DgenServer.call({
      payload: { numbers: Schema.Array(Schema.Int), forwards: Schema.Boolean },
      success: Schema.Array(Schema.Int),
      transactional: true
    })
  }
}) {}

/** Mutates its payload, adds to the containers of its state, and replies with their sizes. */
const mutator = Mutator.behaviour({
  init: Effect.succeed({
    count: 0,
    set: new Set<number>(),
    map: new Map<number, number>(),
    tally: Option.some(new Tally({ seen: [] }))
  }),
  handlers: {
    Change: Effect.fnUntraced(
      function*({ forwards, numbers }, state: any): Effect.fn.Return<any, never, Transaction.Transaction> {
        const n = (numbers as Array<number>).pop()!
        yield* Transaction.get([n])
        if (forwards) {
          const call: Effect.Effect<any, unknown, Transaction.Transaction> = mutator.callTx(
            "Change",
            { numbers: [n], forwards: false },
            { tuid: ["callee"] }
          )
          return DgenServer.reply(yield* Effect.orDie(call), state)
        }
        const count = state.count + 1
        const set = new Set(state.set).add(n)
        const map = new Map(state.map).set(n, n)
        const seen = [...state.tally.value.seen, n]
        const next = { count, set, map, tally: Option.some(new Tally({ seen })) }
        return DgenServer.reply([n, count, set.size, map.size, seen.length], next)
      }
    )
  }
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "shared reads")

  describe(`${name}: the reads of a batch`, () => {
    for (const { before, result, step, title } of FEATURES) {
      test.slow(
        `direct and queued batches of a message that ${title} take a constant number of round trips`,
        Effect.gen(function*() {
          const { context, link } = yield* remoteTenant
          const hosted = yield* inTenant(context)(Layer.build(Layer.fresh(layerHosts)))
          const inHost = <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) =>
            inTenant(context)(Effect.provide(effect, hosted))
          const client = yield* Entity.client({ tuid: [0] })
          yield* inHost(callAll("insert", "warm-up", 1))
          if (before !== undefined) {
            for (const prefix of ["direct", "queued"]) yield* inHost(callAll(before, prefix, MESSAGES))
          }
          link.roundTrips.length = 0
          assert.deepStrictEqual(yield* inHost(callAll(step, "direct", MESSAGES)), [JSON.stringify([result])])
          const { count } = (yield* client.state)!
          yield* Tenant.transact(Effect.forEach(Array(MESSAGES).keys(), (n) => {
            const id = `queued ${n}`
            return Entity.castTx(
              "Cast",
              { step, id },
              { tuid: [0], ...step === "key" ? { idempotencyKey: `cast ${id}` } : {} }
            )
          }))
          yield* until(client.state, (state) => state!.count === count + MESSAGES)
          assert.isAtMost(Math.max(...link.roundTrips), MAX_ROUND_TRIPS)
          assert.deepStrictEqual(link.repeated, [])
        })
      )
    }

    test.slow(
      "the durable actions of many servers end, and start their successors, in a constant number of round trips",
      Effect.gen(function*() {
        const { context, link } = yield* remoteTenant
        const [gate, sent] = [yield* Latch.make(), new Array<string>()]
        const actions = Entity.layerActions({ Send: (id) => Effect.map(gate.await, () => void sent.push(id)) })
        const hosted = yield* inTenant(context)(
          Layer.build(Layer.fresh(Layer.provide(Entity.layerHost(entity), actions)))
        )
        yield* inTenant(context)(Effect.provide(callAll("action", "id", 3 * MESSAGES, MESSAGES), hosted))
        yield* gate.open
        yield* until(Effect.sync(() => sent.length), (count) => count === 3 * MESSAGES)
        assert.strictEqual(new Set(sent).size, 3 * MESSAGES)
        assert.isAtMost(Math.max(...link.roundTrips), MAX_ROUND_TRIPS)
      })
    )

    test.slow(
      "the timers of many servers fire in a constant number of round trips",
      Effect.gen(function*() {
        const { context, link } = yield* remoteTenant
        const tuids = Array.from({ length: MESSAGES }, (_, n) => [n])
        yield* Tenant.transact(Effect.forEach(tuids, (tuid) => {
          return Entity.castLaterTx("Cast", { step: "plain", id: "" }, { at: 0, tuid })
        }))
        yield* inTenant(context)(Layer.build(Layer.fresh(layerHosts)))
        for (const tuid of tuids) yield* until((yield* Entity.client({ tuid })).state, (state) => state?.count === 1)
        assert.isAtMost(Math.max(...link.roundTrips), MAX_ROUND_TRIPS)
      })
    )

    for (const forwards of [false, true]) {
      test(
        `a ${forwards ? "callee" : "handler"} that mutates its payload applies each change once`,
        Effect.gen(function*() {
          const remote = inTenant((yield* remoteTenant).context)
          const hosted = yield* remote(Layer.build(Layer.fresh(Mutator.layerHost(mutator))))
          const client = yield* remote(Effect.provide(Mutator.hosted({ tuid: ["caller"] }), hosted))
          const numbers = Array.from({ length: MESSAGES }, (_, index) => index + 1)
          const change = (n: number) => client.call("Change", { numbers: [-1, n], forwards })
          const replies = [
            yield* change(1),
            ...yield* Effect.forEach(numbers.slice(1), change, { concurrency: MESSAGES })
          ]
          assert.deepStrictEqual(replies, numbers.map((n) => [n, n, n, n, n]))
        })
      )
    }

    test(
      "a look-ahead finds the keys that derive from a message's id and random numbers, and changes neither",
      Effect.gen(function*() {
        const drawn = new Map<number, Array<string>>()
        const behaviour = Reader.behaviour({
          init: Effect.succeed(0),
          handlers: {
            Read: Effect.fnUntraced(function*(n, count, { id }) {
              const key = `${id} ${yield* Random.next}`
              drawn.set(n, [...drawn.get(n) ?? [], key])
              return yield* Effect.as(Transaction.get([key]), DgenServer.reply(n, count + 1))
            })
          }
        })
        const { context, link } = yield* remoteTenant
        const client = yield* inTenant(context)(Reader.start(behaviour, { tuid: ["Reader"] }))
        yield* Effect.forEach(Array(MESSAGES).keys(), (n) => client.call("Read", n), { concurrency: MESSAGES })
        assert.isAbove([...drawn.values()].flat().length, MESSAGES)
        assert.strictEqual(new Set([...drawn.values()].flat()).size, MESSAGES)
        assert.isAtMost(Math.max(...link.roundTrips), MAX_ROUND_TRIPS)
      })
    )

    test(
      "batches of messages that rewrite large values fetch little more than they use",
      Effect.gen(function*() {
        const [count, size] = [100, 80_000]
        const behaviour = Reader.behaviour({
          init: Effect.succeed(0),
          handlers: {
            Read: Effect.fnUntraced(function*(n, count) {
              const value = yield* Transaction.get([n])
              if (value !== undefined) yield* Transaction.set([n], value)
              return DgenServer.reply(n, count + 1)
            })
          }
        })
        for (let n = 0; n < count; n++) yield* Tenant.transact(Transaction.set([n], new Uint8Array(size)))
        const { context, link } = yield* remoteTenant
        const client = yield* inTenant(context)(Reader.start(behaviour, { tuid: ["Reader"] }))
        const call = (n: number) => client.call("Read", n, { timeout: "1 minute" })
        yield* Effect.forEach(Array(count).keys(), call, { concurrency: count })
        assert.isBelow(link.receivedBytes, 3 * count * size)
      })
    )

    test(
      "a look-ahead annotates no span of the application",
      Effect.gen(function*() {
        const behaviour = Reader.behaviour({
          init: Effect.succeed(0),
          handlers: {
            Read: Effect.fnUntraced(function*(n, count) {
              yield* Effect.annotateCurrentSpan("found", (yield* Transaction.get([n])) !== undefined)
              return DgenServer.reply(n, count + 1)
            })
          }
        })
        const numbers = [...Array(10).keys()]
        yield* Tenant.transact(Effect.forEach(numbers, (n) => Transaction.set([n], Uint8Array.of(n))))
        const { context } = yield* remoteTenant
        const client = yield* inTenant(context)(Reader.start(behaviour, { tuid: ["Reader"] }))
        const spans: Array<Tracer.Span> = []
        const tracer = Tracer.make({ span: (options) => spans[spans.push(new Tracer.NativeSpan(options)) - 1]! })
        yield* Effect.withTracer(Effect.forEach(numbers, (n) => client.call("Read", n), { concurrency: 10 }), tracer)
        const annotated = spans.filter(({ attributes }) => attributes.has("found"))
        assert.deepStrictEqual(
          annotated.map(({ attributes, name }) => [name, attributes.get("found")]),
          numbers.map(() => ["process Reader.Read", true])
        )
      })
    )

    for (const [title, ifAbsent] of Object.entries(MISBEHAVIOURS)) {
      for (const kind of ["direct", "queued"]) {
        test.slow(
          `a wrong guess that makes a ${kind} message ${title} leaves no trace`,
          Effect.gen(function*() {
            const logs = captureLogs()
            const spans: Array<string> = []
            const tracer = Tracer.make({
              span: (options) => (spans.push(options.name), new Tracer.NativeSpan(options))
            })
            const metrics = yield* readExistingKeys(ifAbsent, kind === "queued").pipe(
              // The server logs and counts when its commit is acknowledged. Another layer can read the replies before that.
              Effect.andThen(until(Effect.succeed(logs.lines), (lines) => lines.length > 0)),
              Effect.andThen(Metric.snapshot),
              Effect.provide(logs.layer),
              Effect.withTracer(tracer),
              Effect.provideService(Metric.MetricRegistry, new Map())
            )
            assert.deepStrictEqual(logs.lines.map((line) => line.trim()), Array(10).fill("Info reading"))
            for (const span of ["read", "process Reader.Read"]) {
              assert.lengthOf(spans.filter((name) => name === span), 10)
            }
            const countOf = (name: string) =>
              metrics.flatMap(({ id, state }) =>
                id === name && "count" in state && state.count > 0 ? [state.count] : []
              )
            assert.deepStrictEqual(
              [countOf("effect_dgen_handler_millis"), countOf("effect_dgen_messages_total")],
              [[
                10
              ], [
                10
              ]]
            )
            assert.strictEqual((yield* Metric.value(reads)).count, 0)
          })
        )
      }
    }
  })
})
