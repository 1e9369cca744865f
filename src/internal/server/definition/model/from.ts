/** The schema of `From`, which lets a state store a caller for a deferred reply. */
import * as Schema from "effect/Schema"
import { TupleSchema } from "../../../base/encoding/tuple/schema.ts"
import type * as Model from "./model.ts"

/** The schema of a caller. It is always stored as one value, wherever it appears in a state. */
export const From: Schema.Codec<Model.From, unknown, never, never> = Schema.Struct({
  server: Schema.String,
  tag: Schema.String,
  tuid: TupleSchema,
  process: Schema.Uint8Array,
  id: Schema.Int,
  sentAtMillis: Schema.Int,
  idempotencyKey: Schema.optionalKey(Schema.String),
  messageId: Schema.optionalKey(Schema.String)
})
