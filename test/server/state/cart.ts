/** Three versions of a state schema, and the migrations between them. */
import { Schema } from "effect"

export const V1 = Schema.Struct({ lines: Schema.Array(Schema.String), note: Schema.optional(Schema.String) })
export const V2 = Schema.Struct({
  items: Schema.Array(Schema.Struct({ id: Schema.String, count: Schema.Int })),
  total: Schema.Int
})
export const V3 = Schema.Struct({
  items: Schema.Record(Schema.String, Schema.Int),
  total: Schema.Int,
  owner: Schema.NullOr(Schema.String)
})

export const toV2 = (v1: typeof V1.Type): typeof V2.Type => ({
  ...v1,
  items: v1.lines.map((id) => ({ id, count: 1 })),
  total: v1.lines.length
})
export const toV3 = (v2: typeof V2.Type): typeof V3.Type => ({
  items: Object.fromEntries(v2.items.map(({ count, id }) => [id, count])),
  total: v2.total,
  owner: null
})
