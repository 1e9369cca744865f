/** Tests that a tenant's key prefix is never given to another tenant (rule R28). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import { createHash } from "node:crypto"
import { pathKey, PREFIX_BYTES, REMOVALS_KEY, toPrefix } from "../../src/internal/backend/shared/directory.ts"
import * as Counters from "../../src/internal/base/encoding/counters.ts"
import { inTenant, makeTests } from "../server/support.ts"
import { withDriver } from "../support/driver.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { hostedCall } from "./operations.ts"

/** Opens a new tenant whose hash begins with a zero byte, as one in 256 does. Such a hash is too small for a prefix. */
const openWithSmallHash = Effect.gen(function*() {
  const backend = yield* Backend.Backend
  const removals = Counters.decode(yield* withDriver(backend, (driver) => driver.get(REMOVALS_KEY)))
  for (let number = 0;; number++) {
    const path = [...(yield* Tenant.Tenant).path, `${removals}.${number}`]
    const [firstByte] = createHash("sha256").update(Tuple.pack([pathKey(path), removals, 0])).digest()
    if (firstByte === 0) return { path, run: inTenant(yield* Layer.build(Tenant.layer(path))) }
  }
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "prefixes")

  describe(`${store}: key prefixes`, () => {
    test(
      "a tenant that is created after the removal of another works at once",
      Effect.gen(function*() {
        for (let round = 0; round < 3; round++) {
          const use = Effect.gen(function*() {
            const { path, run } = yield* openWithSmallHash
            assert.strictEqual(yield* run(Effect.flatten(hostedCall)), 1)
            return path
          })
          yield* Tenant.remove(yield* Effect.scoped(use))
        }
      })
    )

    test(
      "the layer of a removed tenant cannot read or write the keys of a later tenant",
      Effect.gen(function*() {
        const set = (value: number) => Tenant.transact(Transaction.set(["key"], Uint8Array.of(value)))
        const get = Tenant.transact(Transaction.get(["key"]))
        const removed = yield* openWithSmallHash
        yield* Effect.andThen(removed.run(set(1)), Tenant.remove(removed.path))
        const later = yield* openWithSmallHash
        yield* later.run(set(2))
        assert.strictEqual((yield* Effect.flip(removed.run(get))).reason._tag, "Closed")
        assert.strictEqual((yield* Effect.flip(removed.run(set(3)))).reason._tag, "Closed")
        assert.deepStrictEqual(yield* later.run(get), Uint8Array.of(2))
      })
    )
  })
})

it("random bytes that begin with zero give different prefixes of the same length", () => {
  const prefixes = [0, 1, 255].map((last) => Buffer.from(toPrefix(Uint8Array.of(0, 0, 0, 0, 0, last))).toString("hex"))
  assert.strictEqual(new Set(prefixes).size, prefixes.length)
  for (const prefix of prefixes) assert.lengthOf(prefix, 2 * PREFIX_BYTES)
})
