/**
 * Checks the event logs (`server/storage/eventLayout.ts`). Each event has a readable row, a complete body and an order
 * row, and every other row of a log belongs to an event or to the log's head. Each page uses its own transaction.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import { unpackValue } from "../../../encoding/codec.ts"
import * as Ranges from "../../../encoding/tuple/ranges.ts"
import {
  decodeEventRow,
  encodeCursor,
  eventId,
  ID_BYTES,
  isSameEvent,
  makeOrderRowDecoder,
  MAX_INLINE_BYTES
} from "../../../server/storage/eventEntry.ts"
import {
  type DefinitionEventKeys,
  EventLogKeys,
  eventsPrefix,
  getEventKeys,
  POSITION_BYTES,
  positionKey,
  positionOf
} from "../../../server/storage/eventLayout.ts"
import { decodeProjectionRow, isProjectionName } from "../../../server/storage/projectionRows.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import * as Chunks from "../../../transaction/chunks.ts"
import { formatAddress, formatElement } from "../tupleSyntax.ts"
import type { CheckPage, Finding, FindingKind } from "./finding.ts"

type Problem = readonly [FindingKind, string] | undefined

/** Checks one page of the event keys of all definitions. */
export const checkEvents = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  limit: number
): Effect.fn.Return<CheckPage> {
  const { begin, end } = Ranges.subtree(eventsPrefix(tx.prefix))
  const rows = yield* tx.getRange(from ?? begin, end, { limit, snapshot: true })
  const found = yield* Effect.forEach(rows, (row) => checkRow(tx, row, begin.length), { concurrency: 16 })
  return {
    findings: found.flat(),
    checkedCount: rows.length,
    next: rows.length < limit ? undefined : Bytes.keyAfter(rows.at(-1)!.key)
  }
})

const toFindings = (scope: Finding["scope"], subject: string, found: Problem): ReadonlyArray<Finding> =>
  found === undefined ? [] : [{ kind: found[0], scope, subject, problem: found[1] }]

const checkRow = Effect.fnUntraced(function*(tx: Attempt, row: KeyValue, offset: number) {
  const [name, kind, subject, ...rest] = Result.getOrElse(Tuple.unpackResult(row.key, offset), (): Tuple.Tuple => [])
  if (typeof name !== "string") {
    const key = formatElement(new Uint8Array(row.key.subarray(offset)))
    return toFindings("tenant", "", ["unknown", `unknown key among the event keys: ${key}`])
  }
  const keys = getEventKeys(tx.prefix, name)
  if ((kind === "log" || kind === "killed") && Array.isArray(subject)) {
    const log = new EventLogKeys(keys, subject)
    const problem = kind === "log" ? yield* checkLogRow(tx, log, row, rest) : checkFloor(row)
    return toFindings("server", formatAddress(name, subject), problem)
  }
  const problem: Problem = kind === "order" && subject instanceof Tuple.Versionstamp && rest.length === 0
    ? yield* checkOrderRow(tx, keys, row)
    : kind === "projection"
    ? checkProjectionKey(subject, rest, row)
    : kind === "watch"
    ? undefined
    : ["unknown", "unknown key among the definition's event keys"]
  return toFindings("definition", name, problem)
})

const checkProjectionKey = (kind: Tuple.Element | undefined, rest: Tuple.Tuple, { value }: KeyValue): Problem => {
  const isNamed = rest.length === 1 && isProjectionName(rest[0])
  if (kind === "version" && rest.length === 0 || kind === "signal" && isNamed) return undefined
  if (kind !== "row" || !isNamed) return ["unknown", "unknown key among the definition's projections"]
  return decodeProjectionRow(value) === undefined
    ? ["unreadable", `the cursor of the projection ${formatElement(rest[0]!)} is damaged: reset or remove it`]
    : undefined
}

const checkFloor = ({ value }: KeyValue): Problem =>
  value.length === 1 + POSITION_BYTES ? undefined : ["unreadable", "the record of the killed events is damaged"]

const checkOrderRow = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: DefinitionEventKeys,
  { key, value }: KeyValue
): Effect.fn.Return<Problem> {
  const log = makeOrderRowDecoder(keys)(value)?.log
  if (log === undefined) return ["unreadable", "a row of the events' order index cannot be decoded"]
  return (yield* tx.get(positionKey(log.events, positionOf(key)), true)) === undefined
    ? ["orphan", `the order index refers to an event of ${formatElement(log.tuid)} that does not exist`]
    : undefined
})

const checkLogRow = Effect.fnUntraced(function*(
  tx: Attempt,
  log: EventLogKeys,
  row: KeyValue,
  [kind, stamp, ...chunk]: Tuple.Tuple
): Effect.fn.Return<Problem> {
  if (stamp === undefined && kind === "head") return undefined
  if (stamp === undefined && (kind === "trimmed" || kind === "terminated")) {
    if (kind === "trimmed" && row.value.length !== ID_BYTES) {
      return ["unreadable", "the record of the last trimmed event is damaged"]
    }
    return yield* checkHead(tx, log)
  }
  if (!(stamp instanceof Tuple.Versionstamp) || (kind === "event" ? chunk.length > 0 : kind !== "body")) {
    return ["unknown", "unknown key in the event log"]
  }
  if (kind === "event") return (yield* checkEvent(tx, log, row)) ?? (yield* checkHead(tx, log))
  return (yield* tx.get(Tuple.pack([stamp], log.events), true)) === undefined
    ? ["orphan", "the event log has a chunk of an event that does not exist"]
    : undefined
})

/** A kill finds a log by its head. */
const checkHead = (tx: Attempt, log: EventLogKeys): Effect.Effect<Problem> =>
  Effect.map(
    tx.get(log.head, true),
    (head) => head === undefined ? ["missing", "the event log has no head"] : undefined
  )

const checkEvent = Effect.fnUntraced(function*(
  tx: Attempt,
  log: EventLogKeys,
  { key, value }: KeyValue
): Effect.fn.Return<Problem> {
  const position = positionOf(key)
  const event = decodeEventRow(log, position, value)
  const subject = `the event ${encodeCursor(event)}`
  let { contents } = event
  if (event.size > MAX_INLINE_BYTES) {
    const body = yield* Chunks.read(tx, positionKey(log.bodies, position), true)
    if (body === undefined || body.problem !== undefined) {
      return ["chunks", `${subject}: ${body?.problem ?? "it has no chunks"}`]
    }
    contents = body.bytes
  }
  if (contents === undefined || Result.isFailure(unpackValue(contents))) {
    return ["unreadable", `${subject} cannot be decoded`]
  }
  const order = yield* tx.get(positionKey(log.shared.order, position), true)
  return isSameEvent(order && eventId(position, order), event.id)
    ? undefined
    : ["missing", `${subject} is not in the order index, so projections and retention miss it`]
})
