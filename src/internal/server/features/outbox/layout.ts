/**
 * The tables of the outboxes, which keep each server's durable actions in order. The first action, the head, is a job.
 * The others wait here until it ends. `storage.ts` states the invariants.
 */
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { packValue, unpackZeroCopy } from "../../../base/encoding/codec.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { decodeTraceContext, encodeTraceContext, type TraceContext } from "../../../base/telemetry/traceContext.ts"
import { type ContinuationTarget, decodeTarget, encodeTarget } from "../../../jobs/definition/continuation.ts"
import * as Key from "../../../store/table/key.ts"
import { isCount } from "../../../store/table/limits.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"

/** A stored durable action. `id` is its identity, and `data` is the encoded data of its job. */
export interface OutboxEntry {
  readonly id: string
  readonly tag: string
  readonly data: Uint8Array
  readonly trace: TraceContext | undefined
  readonly onEnd?: ContinuationTarget | undefined
  /** The number of times that the action has ended and was requeued. */
  readonly earlierEnds?: number
  /** When a requeued action first became a job. It keeps its idempotency key, so operators must see its whole age. */
  readonly addedAt?: number | undefined
}

const FORMAT = 1

const encodeEntry = ({ addedAt, data, earlierEnds = 0, id, onEnd, tag, trace }: OutboxEntry): Uint8Array =>
  packValue([
    FORMAT,
    id,
    tag,
    data,
    trace === undefined ? null : encodeTraceContext(trace),
    onEnd === undefined ? null : encodeTarget(onEnd),
    earlierEnds,
    ...addedAt === undefined ? [] : [addedAt]
  ])

const decodeEntry = (bytes: Uint8Array): OutboxEntry | undefined => {
  const fields = Result.getOrUndefined(unpackZeroCopy(bytes))
  if (!Array.isArray(fields) || fields[0] !== FORMAT) return undefined
  const [, id, tag, data, trace, target, earlierEnds, addedAt] = fields as Array<unknown>
  const onEnd = decodeTarget(target)
  if (fields.length > 8 || (onEnd === undefined && target !== null) || !isCount(earlierEnds)) return undefined
  if (addedAt !== undefined && typeof addedAt !== "number") return undefined
  if (typeof id !== "string" || id === "") return undefined
  if (typeof tag !== "string" || !isBytes(data)) return undefined
  return { id, tag, data, trace: decodeTraceContext(trace), onEnd, earlierEnds, addedAt }
}

export const Outboxes = Table.space(Table.Library, "a", [Key.string("name")], "The outboxes of a definition")

export const Heads = Table.make(Outboxes, "head", {
  key: [Key.tuid],
  value: Value.fields({ tag: Schema.String, id: Schema.String }),
  about: "The tag and the job id of a server's first durable action."
})

export const NextSequences = Table.make(Outboxes, "next", {
  key: [Key.tuid],
  value: Value.schema(Schema.Natural),
  about: "The sequence number of the next waiting action. It exists while the outbox has a head."
})

export const WaitingActions = Table.make(Outboxes, "row", {
  key: [Key.tuid, Key.integer("sequence number")],
  value: Value.chunked(Value.custom(encodeEntry, decodeEntry)),
  about: "The actions that wait behind the head."
})

export const WaitingCount = Table.make(Outboxes, "rows", {
  key: [],
  value: Value.counter,
  about: "The number of waiting actions of all servers."
})

export const Tags = Table.make(Outboxes, "tag", {
  key: [Key.string("tag")],
  value: Value.counter,
  about: "Each tag that was ever used, with its number of waiting actions."
})
