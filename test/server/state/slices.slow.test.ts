/** Tests the decoding of a large state in time slices, as subscriptions do it. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { MemoryBackend, type StateCodec, Tenant, Tuple } from "effect-dgen"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { makeCodec } from "./support.ts"

type Rows = ReadonlyArray<{ readonly key: Uint8Array; readonly value: Uint8Array }>
type Decode = (prefix: Uint8Array, rows: Rows) => Effect.Effect<{ readonly value: unknown }, StateCodec.StateError>

/** The internal members of a codec, which its declaration omits. */
interface Internals {
  readonly draft: (tx: unknown, prefix: Uint8Array, value: unknown) => { readonly rows: Rows }
  readonly fromRows: Decode
  readonly fromRowsInSlices: Decode
}

const codec = makeCodec(Schema.Struct({
  items: Schema.Array(Schema.Struct({ id: Schema.String, text: Schema.String }))
})) as unknown as Internals

const makeState = (length: number, textOf: (index: number) => string) => ({
  items: Array.from({ length }, (_, index) => ({ id: String(index).padStart(6, "0"), text: textOf(index) }))
})

const encode = (value: ReturnType<typeof makeState>) =>
  Tenant.transact(withAttempt((tx) => {
    const prefix = Tuple.pack(["state"], tx.prefix)
    return Effect.succeed({ prefix, rows: codec.draft(tx, prefix, value).rows })
  })).pipe(Effect.provide(Layer.provide(Tenant.layer(["slices"]), MemoryBackend.layer)))

it.live("decoding a large state in slices lets the event loop run, and returns the same value", () =>
  Effect.gen(function*() {
    const value = makeState(30_000, (index) => "x".repeat(index % 5_000 === 999 ? 200_000 : 20))
    const { prefix, rows } = yield* encode(value)
    let hasLoopRun = false
    setImmediate(() => hasLoopRun = true)
    const stored = yield* codec.fromRowsInSlices(prefix, rows)
    assert.isTrue(hasLoopRun)
    assert.deepStrictEqual(stored.value, value)
  }))

it.effect("decoding in slices reports a missing row like decoding at once", () =>
  Effect.gen(function*() {
    const { prefix, rows } = yield* encode(makeState(2, () => "x".repeat(200_000)))
    for (let index = 0; index < rows.length; index++) {
      const damaged = rows.filter((_, other) => other !== index)
      const [atOnce, inSlices] = yield* Effect.forEach(
        [codec.fromRows, codec.fromRowsInSlices],
        (decode) => Effect.flip(decode(prefix, damaged))
      )
      assert.strictEqual(inSlices!.message, atOnce!.message)
    }
  }))
