/**
 * Reads a server's timers in the order in which they fire, so that callers need not know how they are stored. A few
 * small timers are packed into one row, the agenda. Otherwise the agenda is split, and each timer has rows of its own.
 * All reads are snapshot reads.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { readAgenda } from "../agenda/access.ts"
import type { Agenda, AgendaKeys } from "../agenda/agenda.ts"
import { type StoredTimer, type TimerRow, Timers, toKey, toTimerRow } from "../agenda/timerRows.ts"

const fromPacked = (timer: StoredTimer): TimerRow => ({ timer, due: timer.due, keys: [] })

/** Some timers of a server. `isComplete` is true if the server has no other timers. */
export interface SomeTimers {
  readonly rows: ReadonlyArray<TimerRow>
  readonly isComplete: boolean
}

/**
 * Returns all timers of a packed agenda, or those in the first or the last `limit` rows of a split one. A timer whose chunks
 * are not all among those rows appears as damaged.
 */
export const readSomeTimers = (
  agenda: Agenda,
  limit: number,
  which: "first" | "last" = "first"
): Effect.Effect<SomeTimers> => {
  const reverse = which === "last"
  if (!agenda.isSplit) return Effect.succeed({ rows: agenda.row.timers.map(fromPacked), isComplete: true })
  const timers = Timers.of(agenda.keys)
  const { begin, end } = timers.bounds()
  return Effect.mapEager(agenda.tx.getRange(begin, end, { limit, reverse, snapshot: true }), (stored) => ({
    rows: timers.decode(reverse ? stored.toReversed() : stored).map(toTimerRow),
    isComplete: stored.length < limit
  }))
}

/** Returns the due time of a server's earliest timer, or `Infinity`. */
export const readFirstDue = (tx: Attempt, keys: AgendaKeys): Effect.Effect<number> =>
  Effect.map(
    Effect.flatMap(readAgenda(tx, keys), (agenda) => readSomeTimers(agenda, 1)),
    ({ rows }) => rows[0]?.due ?? Infinity
  )

/** Reads one page of timers. A packed timer gets the key that a split would give it, so a cursor is valid in both forms. */
export const readTimerPage = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: AgendaKeys,
  { cursor, limit }: { readonly cursor?: string | undefined; readonly limit: number }
): Effect.fn.Return<Page<TimerRow>> {
  const timers = Timers.of(keys)
  const [agenda, page] = yield* allReads([readAgenda(tx, keys), timers.page(tx, { cursor, limit })])
  // Only a split agenda should have timer rows, but an operator must also see a stray, damaged one.
  if (agenda.row.timers.length === 0) return { items: page.items.map(toTimerRow), cursor: page.cursor }
  const keyOf = (timer: StoredTimer) => Chunks.chunkKey(timers.pack(toKey(timer)), 1, 1)
  const { begin } = Cursor.narrow(timers.bounds(), timers.prefix, cursor)
  const remaining = agenda.row.timers.filter((timer) => Tuple.compareBytes(begin, keyOf(timer)) <= 0)
  const next = remaining[limit]
  return { items: remaining.slice(0, limit).map(fromPacked), cursor: next && Cursor.encode(keyOf(next), timers.prefix) }
})
