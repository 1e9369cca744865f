/** Redaction masks, in process and as tools read them from the store. */
import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Result, Schema } from "effect"
import { getCodec } from "../../../src/internal/base/encoding/codec.ts"
import { getMask } from "../../../src/internal/base/redaction/deriveMask.ts"
import { type Mask, redact } from "../../../src/internal/base/redaction/mask.ts"
import { mergeMasks } from "../../../src/internal/base/redaction/maskVersions.ts"
import { decodeMask, encodeMask } from "../../../src/internal/base/redaction/storedMask.ts"
import { toDisplayValue } from "../../../src/internal/tools/admin/display/values.ts"
import { generateSample, type Sample, SECRET } from "../../support/secretSchemas.ts"

const seed = Arbitrary.schema(Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 2 ** 31 })))
const options = { arbitrary: { runs: 100 } }

const stored = (mask: Mask) => decodeMask(encodeMask(mask))
const encodeSample = ({ schema, value }: Sample) => Result.getOrThrow(getCodec(schema).encode(value))
const shown = (mask: Mask, data: unknown) =>
  JSON.stringify(toDisplayValue(data, 0, { mask: stored(mask), values: true }))

const Password = Schema.Redacted(Schema.String)

describe("redaction masks", () => {
  it.prop("a mask hides every secret of a generated schema and shows its other fields", { seed }, ({ seed }) => {
    const sample = generateSample(seed)
    const [mask, data] = [getMask(sample.schema), encodeSample(sample)]
    for (const text of [shown(mask, data), JSON.stringify(redact(mask, data))]) {
      assert.notInclude(text, SECRET)
      for (const visible of sample.visible) assert.include(text, visible)
    }
  }, options)

  it.prop("merged masks of two application versions hide the secrets of both, and converge", { seed }, ({ seed }) => {
    const samples = [generateSample(seed, 2), generateSample(seed + 1, 2)]
    const merged = samples.reduce((before: Mask, { schema }) => stored(mergeMasks(before, getMask(schema))), [])
    for (const sample of samples) {
      assert.notInclude(shown(merged, encodeSample(sample)), SECRET)
      assert.deepStrictEqual(encodeMask(mergeMasks(merged, getMask(sample.schema))), encodeMask(merged))
    }
  }, options)

  it("a mask of an infinite schema is bounded, and hides data beyond its limits", () => {
    const tree = (): Schema.Codec<any, any> =>
      Schema.Struct({
        left: Schema.optionalKey(Schema.suspend(tree)),
        right: Schema.optionalKey(Schema.suspend(tree)),
        name: Schema.String,
        password: Password
      })
    let data: object = { name: "leaf", password: SECRET }
    for (let depth = 0; depth < 45; depth++) data = { left: data, name: `level ${44 - depth}.`, password: SECRET }
    const mask = getMask(tree())
    assert.isBelow(JSON.stringify(encodeMask(mask)).length, 10_000)
    assert.notInclude(shown(mask, data), SECRET)
    assert.include(shown(mask, data), "level 5.")
  })
})
