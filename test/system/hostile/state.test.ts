/** Fuzzes the rows of a state by changing, removing and adding rows. The result must be rejected or round-trip. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Result, Schema } from "effect"
import { StateCodec, Tuple } from "effect-dgen"
import type { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { packValue } from "../../../src/internal/base/encoding/codec.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { makeCodec, testLayer, transactOnState } from "../../server/state/support.ts"
import { makeRandom, seed } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { mutateBytes, randomValue } from "./bytes.ts"

const RUNS = byTier({ quick: 500, full: 3_000 })
/** Test timeout, in milliseconds. */
const LIMIT_MILLIS = 60_000

const Entry = Schema.Union([
  Schema.Struct({ id: Schema.String, _tag: Schema.Literal("a"), n: Schema.Int }),
  Schema.Struct({ id: Schema.String, _tag: Schema.Literal("b"), at: Schema.Date })
])

const State = Schema.Struct({
  list: Schema.Array(Entry),
  byName: Schema.Record(
    Schema.String,
    StateCodec.assigns(Schema.Struct({ text: Schema.String, data: Schema.Uint8Array }))
  ),
  nested: Schema.Struct({ items: Schema.Array(Schema.Struct({ id: Schema.String })), json: Schema.Json }),
  note: Schema.optionalKey(Schema.String)
})

const codec = makeCodec(State)

const valid: (typeof State)["Type"] = {
  list: [{ id: "1", _tag: "a", n: 1 }, { id: "2", _tag: "b", at: new Date(0) }],
  byName: { x: { text: "long", data: Uint8Array.of(1, 2) }, toString: { text: "", data: new Uint8Array(0) } },
  nested: { items: [{ id: "a" }, { id: "b" }], json: { a: [1, null] } },
  note: "n"
}

interface Row {
  readonly key: Uint8Array
  readonly value: Uint8Array
}

const readRows = (prefix: Uint8Array) =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const { begin, end } = Tuple.range([], prefix)
    return Effect.map(
      tx.getRange(begin, end),
      (rows) => rows.map(({ key, value }): Row => ({ key: key.subarray(prefix.length), value }))
    )
  })

const replace = (prefix: Uint8Array, rows: ReadonlyArray<Row>) =>
  Effect.map(CurrentAttempt, (tx) => {
    const { begin, end } = Tuple.range([], prefix)
    tx.clearRange(begin, end)
    for (const { key, value } of rows) tx.set(new Uint8Array(Buffer.concat([prefix, key])), value)
  })

const corruptRows = (random: SeededRandom, rows: ReadonlyArray<Row>): ReadonlyArray<Row> => {
  const out = [...rows]
  for (let left = random.between(1, 3); left > 0; left--) {
    const at = random.between(0, out.length - 1)
    const row = out[at]
    if (row === undefined) break
    switch (random.between(0, 4)) {
      case 0:
        out.splice(at, 1)
        break
      case 1:
        out[at] = { key: row.key, value: mutateBytes(random, row.value) }
        break
      case 2:
        out[at] = { key: row.key, value: packValue(randomValue(random)) }
        break
      case 3:
        out[at] = { key: mutateBytes(random, row.key), value: row.value }
        break
      case 4:
        out.push({ key: mutateBytes(random, row.key), value: out[random.between(0, out.length - 1)]!.value })
    }
  }
  return out
}

describe("corrupt state rows", () => {
  it.effect(
    `fuzzed rows either decode to a state that round-trips or are rejected (seed ${seed})`,
    () =>
      Effect.gen(function*() {
        const random = makeRandom(8)
        yield* transactOnState((prefix) => codec.write(prefix, undefined, valid))
        const rows = yield* transactOnState(readRows)
        let accepted = 0
        for (let run = 0; run < RUNS; run++) {
          const changedRows = corruptRows(random, rows)
          const formatRun = () =>
            `run ${run}: ${
              changedRows.map(({ key, value }) =>
                `${Buffer.from(key).toString("hex")}=${Buffer.from(value).toString("hex")}`
              ).join(" ")
            }`
          const read = yield* Effect.result(
            transactOnState((prefix) => Effect.andThen(replace(prefix, changedRows), codec.read(prefix)))
          )
          if (Result.isFailure(read)) {
            assert.strictEqual(read.failure._tag, "StateError", formatRun())
            continue
          }
          if (read.success === undefined) continue
          accepted++
          const { value } = read.success
          const again = yield* transactOnState((prefix) =>
            Effect.andThen(codec.write(prefix, undefined, value), codec.read(prefix))
          )
          assert.deepStrictEqual(again!.value, value, formatRun())
        }
        assert.isAbove(accepted, 0)
      }).pipe(Effect.provide(testLayer)),
    LIMIT_MILLIS
  )
})
