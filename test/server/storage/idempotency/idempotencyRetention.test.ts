/** Tests the retention of idempotency records on a test clock, and their cost in reads and writes. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Exit, Layer, Logger, Metric, Schema } from "effect"
import { Admin, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { getServerMetrics } from "../../../../src/internal/server/definition/telemetry/metrics.ts"
import { Agendas } from "../../../../src/internal/server/storage/agenda/row.ts"
import { DroppedCasts } from "../../../../src/internal/server/storage/idempotency/droppedCasts.ts"
import { recordKey } from "../../../../src/internal/server/storage/idempotency/records.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { bytes } from "../../../support/driver.ts"
import { itVirtual } from "../../../support/itVirtual.ts"
import { inTable } from "../../../support/matchers.ts"
import { assertConsistent } from "../../../support/races.ts"
import { jumpTo, pass } from "../../../support/virtualTime.ts"
import { IDEMPOTENCY_TABLES, interceptedTenant, overwrite, serverKeys, until } from "../../support.ts"
import { keyRows, kinds, tuid } from "./support.ts"

const inMemory = <A, E>(effect: Effect.Effect<A, E, any>): Effect.Effect<A, E> =>
  effect.pipe(
    Effect.scoped,
    Effect.provide(Tenant.layer(["keys"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
    Effect.provide(Logger.layer([]))
  ) as Effect.Effect<A, E>

const pay = { item: "pay" }

describe("idempotency retention", () => {
  for (const [kind, { client, run }] of Object.entries(kinds)) {
    it.effect(`idempotency records of a ${kind} server are deleted idempotencyRetention after their result`, () =>
      inMemory(Effect.gen(function*() {
        yield* run()
        const server = yield* client
        yield* server.call("Pay", pay, { idempotencyKey: "a" })
        yield* pass("30 minutes")
        yield* server.cast("Note", { item: "b", times: 1 }, { idempotencyKey: "b" })
        yield* pass("29 minutes")
        assert.strictEqual(yield* server.call("Pay", pay, { idempotencyKey: "a" }), "pay 1")
        assert.strictEqual((yield* server.result("a"))._tag, "Done")
        assert.deepStrictEqual(yield* keyRows, [2, 0, 2, 0, 0])
        yield* pass("2 minutes")
        assert.deepStrictEqual(yield* server.result("a"), { _tag: "Unknown" })
        assert.deepStrictEqual(yield* keyRows, [1, 0, 1, 0, 0])
        yield* pass("1 hour")
        yield* pass("1 minute")
        assert.deepStrictEqual(yield* keyRows, [0, 0, 0, 0, 0])
        assert.strictEqual(yield* server.call("Pay", pay, { idempotencyKey: "a" }), "pay 3")
      })))
    it.effect(`a key of a ${kind} server that is used again after its record was damaged is kept for a whole retention`, () =>
      inMemory(Effect.gen(function*() {
        yield* run()
        const server = yield* client
        yield* server.call("Pay", pay, { idempotencyKey: "a" })
        yield* pass("30 minutes")
        const key = recordKey(yield* serverKeys(tuid, kind === "hosted" ? "HostedCheckout" : "Checkout"), "a")
        yield* overwrite([{ op: "set", key, value: Uint8Array.of(0xc1) }])
        assert.strictEqual(yield* server.call("Pay", pay, { idempotencyKey: "a" }), "pay 2")
        yield* pass("59 minutes")
        // The index entry of the damaged record has expired, and only it is gone.
        assert.deepStrictEqual(yield* keyRows, [1, 0, 1, 0, 0])
        assert.strictEqual(yield* server.call("Pay", pay, { idempotencyKey: "a" }), "pay 2")
      })))
    it.effect(`idempotency records of a ${kind} server expire without delaying its timers`, () =>
      inMemory(Effect.gen(function*() {
        yield* run()
        const server = yield* client
        yield* server.call("Pay", pay, { idempotencyKey: "a" })
        for (const delay of ["30 minutes", "90 minutes"] as const) {
          yield* server.castLater("Note", { item: delay, times: 1 }, { delay, id: delay })
        }
        yield* pass("31 minutes")
        assert.deepStrictEqual((yield* server.state)?.done, ["pay", "30 minutes 1"])
        yield* pass("30 minutes")
        assert.deepStrictEqual((yield* keyRows)[0], 0)
        yield* pass("30 minutes")
        assert.deepStrictEqual((yield* server.state)?.done, ["pay", "30 minutes 1", "90 minutes 1"])
      })))
  }

  const checkout = Effect.andThen(kinds.started.run(), kinds.started.client)

  itVirtual("a dropped cast is counted in a metric, and stops being a problem after a week", () =>
    inMemory(
      Effect.gen(function*() {
        const dropCast = Effect.scoped(Effect.gen(function*() {
          const server = yield* checkout
          yield* server.castAll(
            ["a", "b"].map((item) => ["Note", { item, times: 1 }, { idempotencyKey: "key" }] as const)
          )
          yield* server.call("Count")
        }))
        const problems = Effect.map(
          Admin.tenants.problems(),
          ({ items }) => items.filter(({ _tag }) => _tag === "droppedCasts")
        )
        const counters = Tenant.transact(withAttempt((tx) => DroppedCasts.in(tx.prefix, ["Checkout"]).range(tx)))
        const start = yield* Clock.currentTimeMillis
        yield* dropCast
        assert.strictEqual((yield* Metric.value(getServerMetrics("Checkout").droppedCasts)).count, 1)
        yield* jumpTo(start + 167 * 3_600_000)
        assert.lengthOf(yield* problems, 1)
        yield* jumpTo(start + 169 * 3_600_000)
        assert.lengthOf(yield* problems, 0)
        yield* dropCast
        assert.deepStrictEqual((yield* counters).map(({ value }) => value), [1])
      }).pipe(Effect.provideService(Metric.MetricRegistry, new Map()))
    ), "20000 minutes")

  it.effect("a long reply is deleted with its idempotency record", () =>
    inMemory(Effect.gen(function*() {
      yield* (yield* checkout).call("Pay", { item: "long" }, { idempotencyKey: "a" })
      yield* pass("62 minutes")
      assert.deepStrictEqual(yield* keyRows, [0, 0, 0, 0, 0])
    })))

  it.effect("the done and the freed records of a terminated server expire", () =>
    inMemory(Effect.gen(function*() {
      const server = yield* checkout
      yield* server.call("Pay", pay, { idempotencyKey: "done" })
      yield* Effect.forkChild(server.call("Later", pay, { idempotencyKey: "freed" }))
      yield* Effect.all([pass(1), server.call("End", pay), pass("12 minutes"), assertConsistent, pass("50 minutes")])
      assert.deepStrictEqual(yield* keyRows, [0, 0, 0, 0, 0])
    })))

  it.effect("an expired key is free before its record is deleted, and its next use leaves nothing of that record", () =>
    inMemory(Effect.gen(function*() {
      const server = yield* checkout
      // After deleting the record of "a", the sweeper pauses for ten seconds.
      yield* server.call("Pay", pay, { idempotencyKey: "a" })
      yield* pass("2 seconds")
      yield* server.call("Pay", { item: "long" }, { idempotencyKey: "b" })
      yield* pass("3603 seconds")
      assert.strictEqual((yield* keyRows)[0], 1)
      assert.strictEqual(yield* server.call("Pay", pay, { idempotencyKey: "b" }), "pay 3")
      assert.deepStrictEqual(yield* keyRows, [1, 0, 1, 0, 0])
      yield* assertConsistent
    })))

  it.effect("the expiry of damaged records neither stops the sweep nor frees a key that is in use again", () =>
    inMemory(Effect.gen(function*() {
      const [server, keys] = [yield* checkout, yield* serverKeys(tuid, "Checkout")]
      for (const idempotencyKey of ["a", "b"]) {
        yield* server.call("Pay", pay, { idempotencyKey })
        yield* overwrite([{ op: "set", key: recordKey(keys, idempotencyKey), value: Uint8Array.of(0xc1) }])
      }
      yield* Effect.forkChild(server.call("Later", pay, { idempotencyKey: "b" }))
      yield* pass("62 minutes")
      assert.strictEqual((yield* keyRows)[2], 0)
      yield* server.call("Reply", { item: "late" })
      assert.deepStrictEqual(yield* server.result("b"), { _tag: "Done", exit: Exit.succeed("late") })
    })))
})

const many = {
  state: Schema.Int,
  messages: { Count: DgenServer.cast(), Read: DgenServer.call({ success: Schema.Int }) },
  idempotencyRetention: "1 hour"
} as const
class Many extends DgenServer.Service<Many>()("Many", many) {}
class ManyHosted extends DgenServer.Service<ManyHosted>()("ManyHosted", { ...many, hosted: true }) {}
const counting = {
  Count: (_: void, n: number) => DgenServer.noReply(n + 1),
  Read: (_: void, n: number) => DgenServer.reply(n, n)
}

describe("large numbers of idempotency records", () => {
  const runs = {
    started: Effect.as(
      Many.start(Many.behaviour({ init: Effect.succeed(0), handlers: counting }), { tuid, consumeK: 500 }),
      undefined
    ),
    hosted: Effect.asVoid(Layer.build(ManyHosted.layerHost(
      ManyHosted.behaviour({ init: Effect.succeed(0), handlers: counting }),
      { consumeK: 500 }
    )))
  }
  for (const [kind, run] of Object.entries(runs)) {
    it.effect(`1,800 idempotency records of a ${kind} server that expire at the same time are all deleted`, () =>
      inMemory(Effect.gen(function*() {
        yield* run
        const server = kind === "started" ? yield* Many.client({ tuid }) : yield* ManyHosted.client({ tuid })
        const casts = Array.from({ length: 1_800 }, (_, i) => ["Count", undefined, { idempotencyKey: `${i}` }] as const)
        yield* server.castAll(casts)
        yield* server.castAll(casts)
        yield* until(server.state, (state) => state === 1_800)
        yield* until(server.queueLength, (length) => length === 0)
        assert.deepStrictEqual(yield* keyRows, [1_800, 0, 1_800, 0, 0])
        yield* pass("61 minutes")
        yield* until(keyRows, ([rows]) => rows === 0)
        assert.deepStrictEqual(yield* keyRows, [0, 0, 0, 0, 0])
        assert.strictEqual(yield* server.state, 1_800)
      })))
  }
})

class Plain extends DgenServer.Service<Plain>()("Plain", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }), Count: DgenServer.cast() }
}) {}

const plain = Plain.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, n) => DgenServer.reply(n + 1, n + 1), Count: (_, n) => DgenServer.noReply(n + 1) }
})

describe("the cost of idempotency keys", () => {
  for (const consumeK of [1, 5]) {
    it.effect(`an idempotency key costs two rows, and a message without a key costs none (consumeK ${consumeK})`, () =>
      inMemory(Effect.gen(function*() {
        const seen = { read: [] as Array<string>, written: [] as Array<string> }
        const keyName = (key: Uint8Array) => Buffer.from(key).toString("latin1")
        const tenant = yield* interceptedTenant({
          gets: (key) => seen.read.push(keyName(key)),
          reads: (begin) => seen.read.push(keyName(begin)),
          before: ({ mutations }) =>
            Effect.sync(() => {
              for (const mutation of mutations) {
                seen.written.push(keyName("key" in mutation ? mutation.key : mutation.begin))
              }
            })
        })
        const server = yield* Effect.provideContext(Plain.start(plain, { tuid: ["Plain"], consumeK }), tenant)
        const idempotencyNames = (names: ReadonlyArray<string>) =>
          names.filter((name) => inTable(...IDEMPOTENCY_TABLES)(bytes(name)))
        yield* server.call("Add")
        yield* server.cast("Count")
        yield* until(server.queueLength, (length) => length === 0)
        assert.deepStrictEqual([idempotencyNames(seen.read), idempotencyNames(seen.written)], [[], []])
        assert.isEmpty(seen.written.map(bytes).filter(inTable(Agendas)))
        assert.isAbove(seen.written.length, 0)
        seen.read.length = seen.written.length = 0
        yield* server.call("Add", { idempotencyKey: "a" })
        const written = seen.written.flatMap((name) => /idem[A-Za-z]*|agenda|expiry/.exec(name) ?? [])
        assert.deepStrictEqual(written.sort(), ["expiry", "idem"])
        seen.written.length = 0
        assert.strictEqual(yield* server.call("Add", { idempotencyKey: "a" }), 3)
        assert.deepStrictEqual(idempotencyNames(seen.written), [])
        assert.deepStrictEqual(yield* server.result("a"), { _tag: "Done", exit: Exit.succeed(3) })
      })))
  }
})
