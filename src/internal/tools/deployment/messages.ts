/**
 * Finds the stored messages of servers, so that `Deployment.check` can test whether new code decodes them: those in
 * queues, under locks, in timers and in dead letters. It scans ranges of keys, because a server can have messages
 * without having a state, so no list names all of them.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { decodeHeader } from "../../queue/itemHeader.ts"
import { DeadLetterRows, QueueItems } from "../../queue/layout.ts"
import { ServerSpace } from "../../queue/spaces.ts"
import { Agendas } from "../../server/storage/agenda/row.ts"
import { Timers } from "../../server/storage/agenda/timerRows.ts"
import { LockedMessages, serversPrefix } from "../../server/storage/layout/layout.ts"
import * as Key from "../../store/table/key.ts"
import type * as Table from "../../store/table/table.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import type { CheckedPage } from "./check.ts"
import type { Problem } from "./report.ts"

export interface StoredMessage {
  readonly kind: "message" | "timer" | "deadLetter"
  readonly tuid: Tuple.Tuple
  readonly envelope: Envelopes.Envelope
}

export type InspectMessage = (message: StoredMessage) => ReadonlyArray<Problem>

const source = <V>(
  kind: StoredMessage["kind"],
  table: Table.Table<typeof ServerSpace, any, V>,
  toEnvelopes: (value: V) => ReadonlyArray<Envelopes.Envelope | undefined>
) => {
  const decode = (stored: Chunks.ChunkedValue) => {
    const value = table.value.decode(table.value.isChunked ? Chunks.bytesIfIntact(stored) : stored.bytes)
    return value === undefined ? [] : toEnvelopes(value).filter((envelope) => envelope !== undefined)
  }
  return [table.name[0], { kind, decode }] as const
}

/** The tables that hold messages, by name. */
const SOURCES = new Map([
  source("message", QueueItems, (item) => [Envelopes.tryDecode(item.subarray(decodeHeader(item).length))]),
  source("message", LockedMessages, (envelope) => [envelope]),
  source("timer", Timers, ({ message }) => [Envelopes.tryDecode(message)]),
  // A server's timers are stored together in one row, its agenda, until they move to rows of their own.
  source("timer", Agendas, ({ timers }) => timers.map(({ message }) => Envelopes.tryDecode(message))),
  source("deadLetter", DeadLetterRows, ({ message }) => [Envelopes.tryDecode(message)])
])

const COLUMNS = [...ServerSpace.columns, Key.string("table")]

/** Checks the messages among the first `limit` rows of a range. Damaged ones are left to the consistency check. */
export const checkMessages = (
  tx: Attempt,
  { begin, end }: Tuple.KeyRange,
  limit: number,
  inspect: InspectMessage
): Effect.Effect<CheckedPage<Uint8Array>> =>
  Effect.mapEager(tx.getRange(begin, end, { limit, snapshot: true }), (rows) => {
    const isEnd = rows.length < limit
    const offset = rows.length === 0 ? 0 : serversPrefix(tx.prefix).length
    const problems: Array<Problem> = []
    let messages = 0
    let next = begin
    for (const value of Chunks.assemble(rows, isEnd ? "complete" : "partial")) {
      const key = value.keys.at(-1)!
      const found = Key.unpack(COLUMNS, key, offset)
      const [, tuid, table] = found?.elements ?? []
      const from = SOURCES.get(table as string)
      const skipsTable = found !== undefined && from === undefined
      next = skipsTable ? Ranges.endOf(key.subarray(0, found.offset)) : keyAfter(key)
      if (from === undefined) continue
      for (const envelope of from.decode(value)) {
        if (from.kind === "message" && Envelopes.isExpired(envelope, tx.timeMillis)) continue
        messages++
        problems.push(...inspect({ kind: from.kind, tuid: tuid as Tuple.Tuple, envelope }))
      }
    }
    const isDone = isEnd || Tuple.compareBytes(next, end) >= 0
    return { counts: { messages }, problems, next: isDone ? undefined : next }
  })

/** Like `checkMessages`, but reads more rows if the first message has more chunks than `limit`. */
export const checkAtLeastOne: typeof checkMessages = (tx, range, limit, inspect) =>
  Effect.filterOrElse(
    checkMessages(tx, range, limit, inspect),
    ({ next }) => next !== range.begin,
    () => checkAtLeastOne(tx, range, 2 * limit, inspect)
  )
