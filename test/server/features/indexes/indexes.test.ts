/** Tests of secondary indexes that do not depend on the store. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Layer, Metric, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { sanitizeCause } from "../../../../src/internal/adapters/proxy/server/sanitizeErrors.ts"
import { Current, Unindexed } from "./users.ts"

describe("secondary indexes", () => {
  it("an invalid index definition throws a TypeError that names the problem", () => {
    const define = (options: object) => () =>
      DgenServer.Service<never>()("Pet", { hosted: true, state: Schema.Int, messages: {}, ...options })
    const age = DgenServer.index((state: number) => [[state]])
    assert.throws(define({ hosted: false, indexes: { age } }), TypeError, "hosted: true")
    assert.throws(define({ indexes: { age: () => [] } }), TypeError, "\"age\" must be defined with DgenServer.index")
    assert.throws(define({ indexes: { "": age } }), TypeError, "index name")
    assert.throws(() => DgenServer.index(() => [], { version: 0 }), TypeError, "version")
    assert.throws(() => DgenServer.index(() => [], { uniqe: true } as never), TypeError, "Did you mean unique?")
    assert.throws(() => DgenServer.index("age" as never), TypeError, "function")
  })

  it.effect("awaitIdle waits for a backfill under TestClock and strict mode, and metrics count its work", () =>
    Effect.gen(function*() {
      const count = (name: string) =>
        Effect.map(
          Metric.snapshot,
          (all) =>
            all.filter(({ attributes, id }) => id === name && attributes?.["index"] === "email")
              .reduce((sum, { state }) => sum + Number((state as { readonly count: number }).count), 0)
        )
      yield* Effect.all([Unindexed.write("ada", "a@"), Unindexed.write("bob", "throw")])
      yield* Layer.build(Current.layer())
      yield* DgenTest.awaitIdle()
      assert.strictEqual(yield* count("effect_dgen_index_problems_total"), 1)
      yield* Unindexed.write("bob", "b@")
      yield* DgenTest.awaitIdle()
      assert.deepStrictEqual(yield* Current.emails, ["a@ ada", "b@ bob"])
      assert.isAbove(yield* count("effect_dgen_index_backfills_total"), 0)
    }).pipe(Effect.provideService(Metric.MetricRegistry, new Map()), Effect.provide(DgenTest.layer())))

  it.effect("a batch that changes a key and changes it back leaves only that key, for a stored and a new server", () =>
    Effect.gen(function*() {
      yield* Current.write("ada", "ada@")
      for (const name of ["ada", "bob"]) {
        yield* (yield* Current.client(name)).castAll([["CastEmail", `other ${name}`], ["CastEmail", `${name}@`]])
      }
      yield* Effect.andThen(Layer.build(Current.layer({ consumeK: 10 })), DgenTest.awaitIdle())
      assert.deepStrictEqual(yield* Current.emails, ["ada@ ada", "bob@ bob"])
    }).pipe(Effect.provide(DgenTest.layer())))

  it.effect("a remote caller learns no tuid and no key from a UniqueViolation", () =>
    Effect.gen(function*() {
      yield* Current.write("ada", "secret@")
      const error = yield* Effect.flip(
        Tenant.transact(Current.behaviour.callTx("SetEmail", "secret@", { tuid: ["bob"] }))
      )
      const sent = yield* sanitizeCause(
        { server: "User", tag: "SetEmail", address: 7, key: undefined },
        Cause.fail(error)
      )
      assert.deepStrictEqual(sent, new DgenServer.UniqueViolation({ server: "User", tuid: "7", index: "email" }))
    }).pipe(Effect.provide(DgenTest.layer())))
})
