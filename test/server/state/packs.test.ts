/** Tests changes of a state whose rows are in packs. A draft is stored in packs at any size, which keeps this quick. */
import { assert, it } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Backend } from "effect-dgen"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { makeCodec, testLayer, transactOnState } from "./support.ts"

const codec = makeCodec(Schema.Record(Schema.String, Schema.String))

const read = Effect.map(transactOnState(codec.read), (stored) => stored?.value)

it.effect("packs replace the earlier rows, and each later change or removal of an entry is kept", () =>
  Effect.gen(function*() {
    yield* transactOnState((prefix) => codec.write(prefix, undefined, { earlier: "" }))
    // "a" fills the first pack, "b" and "c" share the second, and "d" is too large for a pack.
    const first = { a: "a".repeat(40_000), b: "b", c: "c", d: "d".repeat(70_000) }
    let stored = yield* transactOnState((prefix) =>
      withAttempt((tx) => codec.replaceIn(tx, prefix, first, undefined, codec.draft(tx, prefix, first)))
    )
    assert.deepStrictEqual(yield* read, first)
    for (const value of [{ ...first, b: "new" }, { a: first.a, b: "new" }, {}]) {
      stored = yield* transactOnState((prefix) => codec.write(prefix, stored, value))
      assert.deepStrictEqual(yield* read, value)
    }
  }).pipe(Effect.provide(testLayer)))

it.effect("a draft is stored as a difference if the transaction has no room for all of it", () =>
  Effect.gen(function*() {
    const large = "x".repeat(1_000_000)
    yield* transactOnState((prefix) => codec.write(prefix, undefined, { large }))
    const next = { large, added: "new" }
    yield* transactOnState((prefix) =>
      withAttempt((tx) => {
        tx.size = Backend.TRANSACTION_LIMIT_BYTES - large.length
        return codec.replaceIn(tx, prefix, next, undefined, codec.draft(tx, prefix, next))
      })
    )
    assert.deepStrictEqual(yield* read, next)
  }).pipe(Effect.provide(testLayer)))
