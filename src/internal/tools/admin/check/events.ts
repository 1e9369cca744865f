/**
 * The rules of `Admin.tenants.check` for event logs (`server/features/events/layout.ts`). Each event has a readable
 * row, a complete body and an order row: its entry in the index of all events of the definition, which projections and
 * retention follow. Every other row of a log needs its event, or the log's head, a key that exists while the log has
 * any row.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Tuple from "../../../../Tuple.ts"
import { sameValue } from "../../../backend/shared/values.ts"
import { unpackValue } from "../../../base/encoding/codec.ts"
import {
  decodeEventRow,
  decodeEventSize,
  encodeCursor,
  eventId,
  isDamagedOrderRow,
  makeOrderRowDecoder,
  MAX_INLINE_BYTES
} from "../../../server/features/events/entry.ts"
import {
  EventBodies,
  EventOrder,
  Events,
  getEventKeys,
  getEventLogKeys,
  LastTrimmed,
  LogHeads,
  positionOf,
  Terminated
} from "../../../server/features/events/layout.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { type CheckedRow, rule } from "./rule.ts"

type LogRow = CheckedRow<readonly [string, Tuple.Tuple], unknown, unknown>

/** Requires the log's head. Killing a server finds its log by that key, and would otherwise leave the events behind. */
const checkHead = (tx: Attempt, { expect, path }: LogRow) =>
  expect(
    LogHeads.in(tx.prefix, path).has(tx, [], "snapshot"),
    "missing",
    "the event log has data but is not marked as existing, so killing the server would leave its events behind"
  )

const eventRule = rule(
  Events,
  Effect.fnUntraced(function*(tx, { key, path: [name, tuid], rawKey, report, value }) {
    const log = getEventLogKeys(tx.prefix, name, tuid)
    const position = positionOf(rawKey)
    const event = decodeEventRow(log, position, value)
    const subject = `the event ${encodeCursor(event)}`
    let { contents } = event
    if (event.size > MAX_INLINE_BYTES) {
      const body = yield* EventBodies.of(log).read(tx, key, "snapshot")
      if (body === undefined) return report("chunks", `${subject} has lost its contents, so it cannot be read`)
      if (body.damage) return
      contents = body.value
    }
    if (contents === undefined || Result.isFailure(unpackValue(contents))) {
      return report("unreadable", `${subject} cannot be decoded`)
    }
    const order = yield* EventOrder.of(log.shared).get(tx, key, "snapshot")
    if (sameValue(order && eventId(position, order), event.id)) return
    report(
      "missing",
      `${subject} is missing from the list of all events of its definition, so projections and retention miss it`
    )
  }),
  decodeEventSize
)

export const EVENT_RULES = [
  eventRule,
  rule(Events, checkHead),
  rule(LastTrimmed, checkHead),
  rule(Terminated, checkHead),
  rule(
    EventBodies,
    (tx, { expect, key, path }) =>
      expect(
        Events.in(tx.prefix, path).has(tx, key, "snapshot"),
        "orphan",
        "the event log has a part of an event that does not exist, so that event may be lost"
      )
  ),
  rule(EventOrder, (tx, { expect, key, path: [name], rawKey, report, value }) => {
    const row = makeOrderRowDecoder(getEventKeys(tx.prefix, name))({ key: rawKey, value })
    if (isDamagedOrderRow(row)) {
      report(
        "unreadable",
        "an entry in the list of the definition's events cannot be decoded, so projections may miss an event"
      )
      return
    }
    const problem = `an event of server ${printElement(row.log.tuid)} is listed ` +
      "for projections but does not exist, so it may be lost"
    return expect(Events.of(row.log).has(tx, key, "snapshot"), "orphan", problem)
  })
]
