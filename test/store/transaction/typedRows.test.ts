/** A typed row behaves like the write of its bytes, but is encoded only when they are needed. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { MemoryBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { keyAfter } from "../../../src/internal/base/encoding/singleKey.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"

const layer = Layer.provide(Tenant.layer(["typedRows"]), MemoryBackend.layer)

const setUp = Effect.map(CurrentAttempt, (tx) => {
  const encoded: Array<number> = []
  const encode = (row: number) => {
    encoded.push(row)
    return Uint8Array.of(row)
  }
  return { tx, key: Tuple.pack(["row"], tx.keyspace.userPrefix), encoded, encoder: { encode, maxBytes: () => 1 } }
})

it.effect("only the last typed row that was not rolled back is encoded and committed", () =>
  Effect.gen(function*() {
    const encoded = yield* Tenant.transact(Effect.map(setUp, ({ encoded, encoder, key, tx }) => {
      tx.setRow(key, 1, encoder)
      tx.setRow(key, 2, encoder)
      const rollBack = tx.savepoint()
      tx.setRow(key, 3, encoder)
      rollBack()
      assert.strictEqual(tx.writtenRow(key, encoder), 2)
      return encoded
    }))
    assert.deepStrictEqual(encoded, [2])
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["row"])), Uint8Array.of(2))
  }).pipe(Effect.provide(layer)))

it.effect("reads, additions and clears apply to the bytes of a typed row", () =>
  Tenant.transact(Effect.gen(function*() {
    const { encoded, encoder, key, tx } = yield* setUp
    tx.setRow(key, 1, encoder)
    assert.isUndefined(tx.writtenRow(key, { ...encoder }))
    assert.deepStrictEqual(yield* tx.get(key), Uint8Array.of(1))
    assert.deepStrictEqual(yield* tx.getRange(key, keyAfter(key)), [{ key, value: Uint8Array.of(1) }])
    tx.add(key, Uint8Array.of(4))
    assert.isUndefined(tx.writtenRow(key, encoder))
    assert.deepStrictEqual(yield* tx.get(key), Uint8Array.of(5))
    tx.setRow(key, 6, encoder)
    tx.clearRange(key, keyAfter(key))
    assert.isUndefined(tx.writtenRow(key, encoder))
    assert.deepStrictEqual(encoded, [1])
  })).pipe(Effect.provide(layer)))

it.effect("a typed row counts towards the size of its transaction like its bytes", () =>
  Tenant.transact(Effect.map(setUp, ({ encoder, key, tx }) => {
    const before = tx.size
    tx.set(key, Uint8Array.of(1))
    const writeBytes = tx.size - before
    tx.setRow(key, 1, encoder)
    assert.strictEqual(tx.size, before + 2 * writeBytes)
  })).pipe(Effect.provide(layer)))
