/**
 * Counts the casts that a definition's servers have dropped, because their idempotency key was already used for a
 * different message. A call fails in that case, but nobody waits for a cast, so only an operator can notice the loss.
 *
 * 1. The cast itself is not stored. It may be a retry whose payload has changed, and a requeue would then pay twice.
 * 2. The counters name no tuid and no key, which a purge would have to erase. The log has those.
 * 3. There is one counter for each hour and tag. A write reads nothing, so it causes no conflict between servers. It
 *    deletes the counters that are older than a week, which bounds their number.
 */
import * as Effect from "effect/Effect"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

const HOUR_MILLIS = 3_600_000

const RETENTION_HOURS = 7 * 24

export const DroppedCasts = Table.make(DefinitionSpace, "droppedCasts", {
  key: [Key.integer("hour since 1970"), Key.string("tag")],
  value: Value.counter,
  about: "The number of casts that were dropped, because their idempotency key belongs to a different message."
})

const hourOf = ({ timeMillis }: Attempt): number => Math.floor(timeMillis / HOUR_MILLIS)

export const countDroppedCast = (tx: Attempt, name: string, tag: string): void => {
  const counters = DroppedCasts.in(tx.prefix, [name])
  const { begin, end } = counters.bounds({ before: [hourOf(tx) - RETENTION_HOURS] })
  tx.clearRange(begin, end)
  counters.add(tx, [hourOf(tx), tag], 1)
}

export interface DroppedCastSummary {
  readonly count: number
  readonly tags: ReadonlyArray<string>
  /** The start of the hour of the first one, or `undefined` if there is none. */
  readonly sinceMillis: number | undefined
}

/** Sums the counters of the last week. */
export const readDroppedCasts = (tx: Attempt, name: string): Effect.Effect<DroppedCastSummary> =>
  Effect.map(
    DroppedCasts.in(tx.prefix, [name]).range(tx, { from: [hourOf(tx) - RETENTION_HOURS], snapshot: true }),
    (stored) => {
      const rows = stored.filter(Table.isIntact)
      return {
        count: rows.reduce((sum, { value }) => sum + value, 0),
        tags: [...new Set(rows.map(({ key: [, tag] }) => tag))],
        sinceMillis: rows[0] && rows[0].key[0] * HOUR_MILLIS
      }
    }
  )

/** Deletes the counters, and returns the number of casts that `readDroppedCasts` reported. */
export const clearDroppedCasts = (tx: Attempt, name: string): Effect.Effect<number> =>
  Effect.map(readDroppedCasts(tx, name), ({ count }) => {
    DroppedCasts.in(tx.prefix, [name]).clear(tx, [])
    return count
  })
