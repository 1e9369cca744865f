/** Idempotency fingerprints, and the other places that decide whether two decoded values are the same. */
import { assert, describe, it } from "@effect/vitest"
import * as E from "effect"
import { Effect, Equal, Layer, Option, Random, Result, Schema, SchemaTransformation } from "effect"
import { DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Check } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { getCodec } from "../../../src/internal/base/encoding/codec.ts"
import type { Message } from "../../../src/internal/server/definition/model/model.ts"
import { computeFingerprint, isSameMessage } from "../../../src/internal/server/storage/idempotency/fingerprint.ts"
import { makeCodec } from "../../server/state/support.ts"
import { seed } from "../../support/seed.ts"

type AnySchema = Schema.Codec<any, any>

/** Decodes data as a consumer does, and fingerprints the result. */
const receive = (schema: AnySchema, data: unknown, tag = "Pay") => {
  const value = Result.getOrThrow(getCodec(schema).decode(data))
  return { value, fingerprint: computeFingerprint({ tag, payload: schema } as Message, value, data) }
}

const send = (schema: AnySchema, value: unknown) => receive(schema, Result.getOrThrow(getCodec(schema).encode(value)))

class Box extends Schema.Class<Box>("Box")({ tags: Schema.ReadonlySet(Schema.String) }) {}

/** `Equal.equals` considers all instances equal, because the amount is a private field. */
class Money {
  readonly #cents: number
  constructor(cents: number) {
    this.#cents = cents
  }
  toCents(): number {
    return this.#cents
  }
}

const transformSchema = <A, B>(
  from: Schema.Codec<A, any>,
  to: Schema.Codec<B>,
  decode: (a: A) => B,
  encode: (b: B) => A
) => from.pipe(Schema.decodeTo(to, SchemaTransformation.transform({ decode, encode })))

const Cents = transformSchema(
  Schema.Int,
  Schema.instanceOf(Money),
  (cents) => new Money(cents),
  (money) => money.toCents()
)

/** A schema and a generator of its values. The set of values is small, so that equal pairs are frequent. */
interface Generated {
  readonly schema: AnySchema
  readonly value: () => unknown
}

const generator = (random: () => number) => {
  const pick = <A>(all: ReadonlyArray<A>): A => all[Math.floor(random() * all.length)]!
  const some = <A>(make: () => A) => Array.from({ length: pick([0, 1, 2, 2, 3]) }, make)
  const leaf = (schema: AnySchema, ...values: ReadonlyArray<unknown>) => ({ schema, value: () => pick(values) })
  const name = () => pick(["a", "b", "__proto__"])
  const leaves: ReadonlyArray<Generated> = [
    leaf(Schema.Json, { a: 1 }, [["a", 1]], ["a", 1], {}, [], null, "null", 1, "1", true, "\",\"", ["", ""]),
    leaf(Schema.Json, { a: 1, b: 2 }, { b: 2, a: 1 }, [["a", 1], ["b", 2]], [["b", 2], ["a", 1]]),
    leaf(Schema.String, "", "\ud800", "\ud801", "\ufffd", "\u00e9", "e\u0301"),
    leaf(Schema.Number, 0, -0, NaN, Infinity, -Infinity, 1),
    leaf(Schema.Union([Schema.BigInt, Schema.Finite, Schema.String]), 1n, 1, "1n", "one"),
    leaf(Schema.Uint8Array, Uint8Array.of(), Uint8Array.of(0), Uint8Array.of(1), Uint8Array.of(0, 1)),
    leaf(Schema.Date, new Date(0), new Date(1)),
    leaf(Schema.URL, new URL("https://a.test"), new URL("https://A.test/"), new URL("https://b.test")),
    leaf(
      Schema.Duration,
      E.Duration.millis(1),
      E.Duration.nanos(1_000_000n),
      E.Duration.nanos(1n),
      E.Duration.infinity
    ),
    leaf(Schema.BigDecimal, E.BigDecimal.make(1n, 0), E.BigDecimal.make(10n, 1), E.BigDecimal.make(1n, 1)),
    leaf(Schema.DateTimeUtc, E.DateTime.makeUnsafe(0), E.DateTime.makeUnsafe(1)),
    leaf(Schema.Struct({ a: Schema.optional(Schema.Int) }), {}, { a: 1 }),
    leaf(Box, ...[["a", "b"], ["b", "a"], ["a"]].map((tags) => new Box({ tags: new Set(tags) })))
  ]
  const containers: ReadonlyArray<(of: Generated) => Generated> = [
    ({ schema, value }) => ({ schema: Schema.Array(schema), value: () => some(value) }),
    ({ schema, value }) => ({ schema: Schema.Chunk(schema), value: () => E.Chunk.fromIterable(some(value)) }),
    ({ schema, value }) => ({ schema: Schema.ReadonlySet(schema), value: () => new Set(some(value)) }),
    ({ schema, value }) => ({ schema: Schema.HashSet(schema), value: () => E.HashSet.fromIterable(some(value)) }),
    ({ schema, value }) => ({ schema: Schema.Redacted(schema), value: () => E.Redacted.make(value()) }),
    ({ schema, value }) => ({
      schema: Schema.Option(schema),
      value: () => pick([Option.none(), Option.some(value())])
    }),
    ({ schema, value }) => ({
      schema: Schema.Result(schema, schema),
      value: () => pick([Result.succeed(value()), Result.fail(value())])
    }),
    ({ schema, value }) => ({
      schema: Schema.Record(Schema.String, schema),
      value: () => Object.fromEntries(some(() => [name(), value()]))
    }),
    ({ schema, value }) => ({
      schema: Schema.ReadonlyMap(schema, Schema.Boolean),
      value: () => new Map(some(() => [value(), random() < 0.8] as const))
    }),
    ({ schema, value }) => ({
      schema: Schema.HashMap(Schema.String, schema),
      value: () => E.HashMap.fromIterable(some(() => [name(), value()] as const))
    })
  ]
  const generate = (depth: number): Generated => depth === 0 ? pick(leaves) : pick(containers)(generate(depth - 1))
  return generate
}

describe("idempotency fingerprints", () => {
  it.effect(`two payloads have matching fingerprints exactly when their decoded values are equal (SEED=${seed})`, () =>
    Effect.gen(function*() {
      const random = yield* Random.Random
      const generate = generator(() => random.nextDoubleUnsafe())
      const pairs = { equal: 0, different: 0 }
      for (let round = 0; round < 160; round++) {
        const { schema, value } = generate(round % 4)
        const all = Array.from({ length: 14 }, () => send(schema, value()))
        for (const [at, a] of all.entries()) {
          for (const b of all.slice(at + 1)) {
            const isEqual = Equal.equals(a.value, b.value)
            pairs[isEqual ? "equal" : "different"]++
            if (isEqual === isSameMessage(a.fingerprint, b.fingerprint)) continue
            const shown = [a, b].map((item) => JSON.stringify(getCodec(schema).encode(item.value)))
            assert.fail(`${isEqual ? "two fingerprints for equal" : "one fingerprint for different"} values: ${shown}`)
          }
        }
      }
      assert.isAbove(Math.min(pairs.equal, pairs.different), 1_000)
    }).pipe(Random.withSeed(seed)))

  const SetFromArray = transformSchema(
    Schema.Array(Schema.String),
    Schema.ReadonlySet(Schema.String),
    (items) => new Set(items),
    (set) => [...set]
  )
  const WithDefault = Schema.Struct({ n: Schema.Int.pipe(Schema.withDecodingDefaultKey(Effect.succeed(1))) })
  const Wallet = Schema.Struct({ money: Cents, tags: Schema.ReadonlySet(Schema.String) })
  /** Only the enclosing struct can encode the instance. */
  const Wrapped = transformSchema(
    Schema.Int,
    Schema.Struct({ money: Schema.instanceOf(Money) }),
    (cents) => ({ money: new Money(cents) }),
    ({ money }) => money.toCents()
  )
  const Cyclic = transformSchema(Schema.Int, Schema.Unknown, (n) => {
    const node: Record<string, unknown> = { n }
    return Object.assign(node, { self: node })
  }, (node: any) => node.n)
  const Lossy = transformSchema(Schema.Int, Schema.Int, (n) => n, () => 0)
  const subclass = (Base: new() => object) => {
    class Labelled extends Base {
      label = ""
    }
    const decode = (label: string) => Object.assign(new Labelled(), { label })
    return transformSchema(Schema.String, Schema.instanceOf(Labelled), decode, ({ label }) => label)
  }
  const fakeOption = (value: number) => ({ "~effect/data/Option": "~effect/data/Option", "~effect/Option": 1, value })

  const cases: Record<string, readonly [schema: AnySchema, data: unknown, same: unknown, other: unknown]> = {
    "a number in a string": [Schema.FiniteFromString, "1", "1.0", "1.5"],
    "a time with an offset": [Schema.DateTimeUtc, "2020-01-01T01:00:00+01:00", "2020-01-01T00:00:00Z", "2020-01-02"],
    "a default": [WithDefault, {}, { n: 1 }, { n: 2 }],
    "a tag with a default": [
      Schema.Union(
        ["a", "b"].map((tag) =>
          Schema.Struct({ tag: Schema.Literal(tag).pipe(Schema.withDecodingDefaultKey(Effect.succeed(tag))) })
        )
      ),
      { tag: "a" },
      {},
      { tag: "b" }
    ],
    "an unknown property": [Schema.Struct({ n: Schema.Int }), { n: 1 }, { n: 1, extra: 1 }, { n: 2 }],
    "a set that is sent as an array": [SetFromArray, ["a", "b"], ["b", "a", "b"], ["a"]],
    "a class with private fields": [
      Wallet,
      { money: 1, tags: ["a", "b"] },
      { money: 1, tags: ["b", "a"] },
      { money: 2, tags: ["a", "b"] }
    ],
    "a class that only its parent can encode": [Wrapped, 1, 1, 2],
    "a subclass of Array": [subclass(Array), "a", "a", "b"],
    "a subclass of Map": [subclass(Map), "a", "a", "b"],
    "a subclass of Set": [subclass(Set), "a", "a", "b"],
    "a subclass of Uint8Array": [subclass(Uint8Array), "a", "a", "b"],
    "a cyclic value": [Cyclic, 1, 1, 2],
    "a schema whose encoding loses information": [Lossy, 1, 1, 2],
    "a secret that must not be encoded": [Schema.Redacted(Schema.String, { disallowJsonEncode: true }), "a", "a", "b"],
    "data that imitates an Effect type": [Schema.Json, fakeOption(1), fakeOption(1), fakeOption(2)]
  }
  for (const [label, [schema, data, same, other]] of Object.entries(cases)) {
    it(`the fingerprint of ${label} follows the decoded value`, () => {
      const { fingerprint } = receive(schema, data)
      assert.isTrue(isSameMessage(receive(schema, same).fingerprint, fingerprint))
      assert.isFalse(isSameMessage(receive(schema, other).fingerprint, fingerprint))
    })
  }

  it("the fingerprint depends on the message's tag", () =>
    assert.isFalse(
      isSameMessage(receive(Schema.Int, 1, "Pay").fingerprint, receive(Schema.Int, 1, "Refund").fingerprint)
    ))

  it("the most deeply nested payload that can be sent has a fingerprint", () => {
    const nested = (leaf: number) => Array.from({ length: 498 }).reduce<unknown>((inner) => ({ a: inner }), leaf)
    const [item, two] = [1, 2].map((leaf) => receive(Schema.Any, nested(leaf)).fingerprint)
    assert.isFalse(isSameMessage(item!, two!))
  })
})

const InMemory = Layer.provide(Tenant.layer(["canonical"]), MemoryBackend.layer)

describe("equality of decoded values", () => {
  class Importer extends DgenServer.Service<Importer>()("Importer", {
    state: Schema.Int,
    messages: {
      Import: DgenServer.call({ payload: Schema.Json, success: Schema.Int }),
      Tag: DgenServer.call({ payload: Schema.ReadonlySet(Schema.String), success: Schema.Int })
    }
  }) {}
  const count = (_: unknown, n: number) => DgenServer.reply(n + 1, n + 1)
  const importing = Importer.behaviour({ init: Effect.succeed(0), handlers: { Import: count, Tag: count } })

  it.effect("a call with an entry array does not get the reply of a call with the corresponding object", () =>
    Effect.gen(function*() {
      const importer = yield* Importer.start(importing, { tuid: ["one"] })
      assert.strictEqual(yield* importer.call("Import", { a: 1 }, { idempotencyKey: "k" }), 1)
      assert.strictEqual(
        (yield* Effect.flip(importer.call("Import", [["a", 1]], { idempotencyKey: "k" })))._tag,
        "IdempotencyKeyReused"
      )
    }).pipe(Effect.scoped, Effect.provide(InMemory)))

  it.effect("a queued retry whose set has another order gets the reply of the first, inline call", () =>
    Effect.gen(function*() {
      const importer = yield* Importer.start(importing, { tuid: ["one"] })
      const client = yield* Importer.client({ tuid: ["one"] })
      assert.strictEqual(yield* importer.call("Tag", new Set(["a", "b"]), { idempotencyKey: "k" }), 1)
      assert.strictEqual(yield* client.call("Tag", new Set(["b", "a"]), { idempotencyKey: "k" }), 1)
    }).pipe(Effect.scoped, Effect.provide(InMemory)))

  it.effect("adding a pending job again with an equal set in another order leaves the job unchanged", () =>
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Schema.ReadonlySet(Schema.String) })
      const add = (...tags: ReadonlyArray<string>) =>
        Tenant.transact(
          Effect.andThen(
            Work.add(1, new Set(tags), { ifExists: "resubmit" }),
            Effect.map(Work.getData(1), (data) => [...data])
          )
        )
      yield* add("a", "b")
      assert.deepStrictEqual(yield* add("b", "a"), ["a", "b"])
      assert.deepStrictEqual(yield* add("b", "c"), ["b", "c"])
    }).pipe(Effect.provide(InMemory)))

  it.effect("moving a job to an equal tuple key keeps its slot under the key's rate limit", () =>
    Effect.gen(function*() {
      const Work = Jobs.make("work", {
        data: Schema.Int,
        rateLimitPerConcurrencyKey: { limit: 1, window: "10 seconds" }
      })
      const next = Effect.map(Work.accept({ timeout: 0 }), (job) => Option.getOrUndefined(job)?.id)
      for (const id of [1, 2, 3]) yield* Tenant.transact(Work.add(id, id, { concurrencyKey: ["host", 1] }))
      assert.deepStrictEqual([yield* next, yield* next], [1, undefined])
      yield* Tenant.transact(Work.move(2, { priority: 1, concurrencyKey: ["host", 1] }))
      yield* TestClock.adjust("11 seconds")
      assert.strictEqual(yield* next, 2)
    }).pipe(Effect.provide(InMemory)))

  it.effect("merging a locked handler's state keeps a change that only private fields show", () =>
    Effect.gen(function*() {
      const codec = makeCodec(Schema.Struct({ balance: Cents, note: Schema.String }))
      const state = (cents: number, note = "") => ({ balance: new Money(cents), note })
      const merged = Option.getOrThrow(yield* codec.merge(state(1), state(2), state(1, "fresh")))
      assert.deepStrictEqual([merged.balance.toCents(), merged.note], [2, "fresh"])
      assert.isTrue(Option.isNone(yield* codec.merge(state(1), state(2), state(3))))
    }))

  it("Check.linearizable distinguishes sets with different members", () => {
    const model: Check.Model<ReadonlySet<number>, number, ReadonlySet<number>> = {
      initial: new Set(),
      apply: (state, n) => ({ state: new Set([...state, n]), output: new Set([...state, n]) })
    }
    const history = (member: number) => [{ input: 1, begin: 0, end: 1, output: { value: new Set([member]) } }]
    assert.deepStrictEqual([1, 2].map((member) => Check.linearizable(model, history(member))), [true, false])
  })
})
