/** The reads of a definition's log that projections make. */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { allReads } from "../../runtime/eager.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import type { EventLogDefinition } from "../definition/model.ts"
import type { ProjectedEvent } from "../definition/projections.ts"
import { decodeEvent, makeOrderRowDecoder, positionOfId, type StoredEvent } from "../storage/eventEntry.ts"
import { type DefinitionEventKeys, isBelowFloor, positionKey } from "../storage/eventLayout.ts"
import { orderRangeAfter, readOrderedEvents } from "../storage/eventLog.ts"

/** Maximum size of the events in a batch, unless it has only one. A transaction can write ten times as much. */
const MAX_BATCH_BYTES = 1_000_000

export interface LogPage {
  /** The decoded events. The page ends before the first event that cannot be decoded. */
  readonly events: ReadonlyArray<ProjectedEvent<unknown>>
  /** The first event of each server, or the event that `error` refers to. */
  readonly firstEvents: ReadonlyArray<StoredEvent>
  /** The position from which the next page is read. */
  readonly end: Uint8Array
  readonly hasMore: boolean
  /** The time of the first event, whether or not it can be decoded. */
  readonly oldestMillis: number | undefined
  /** Why the first event cannot be read, if it cannot. */
  readonly error: Error | undefined
  /** A value that each kill of one of the definition's servers changes. */
  readonly killVersion: Uint8Array
}

const NO_BYTES = new Uint8Array()

const toAfter = (position: Uint8Array): Uint8Array | undefined => position.length === 0 ? undefined : position

/** Reads up to `limit` events after a position, with snapshot reads. */
export const readLogPage = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: DefinitionEventKeys,
  schemas: EventLogDefinition,
  position: Uint8Array,
  limit: number
): Effect.fn.Return<LogPage> {
  const [killVersion = NO_BYTES, read] = yield* allReads([
    tx.get(keys.killWatch, true),
    Effect.result(readOrderedEvents(tx, keys, toAfter(position), limit, MAX_BATCH_BYTES))
  ])
  const events: Array<ProjectedEvent<unknown>> = []
  const firstEvents = new Map<object, StoredEvent>()
  const oldestMillis = Result.getOrUndefined(read)?.events[0]?.timeMillis
  const toPage = (end: Uint8Array, hasMore: boolean, error?: Error): LogPage => ({
    events,
    firstEvents: [...firstEvents.values()],
    end,
    hasMore,
    oldestMillis,
    error,
    killVersion
  })
  // Unlike a failure of the store, damage persists, so it is retried under the projection's schedule.
  if (Result.isFailure(read)) return toPage(position, true, new Error(read.failure.message))
  let end = position
  for (const stored of read.success.events) {
    const entry = decodeEvent(schemas, stored)
    if (Result.isFailure(entry) && events.length > 0) return toPage(end, true)
    if (!firstEvents.has(stored.log)) firstEvents.set(stored.log, stored)
    if (Result.isFailure(entry)) return toPage(end, true, entry.failure)
    events.push({ tuid: stored.log.tuid, ...entry.success })
    end = positionOfId(stored.id)
  }
  return toPage(read.success.position ?? position, read.success.hasMore)
})

/** Makes the transaction that has read a page conflict with a kill of one of its servers. */
export const conflictWithKills = (tx: Attempt, { firstEvents }: LogPage): void => {
  for (const { log } of firstEvents) tx.addReadConflict(Bytes.singleKeyRange(log.floor))
}

/**
 * Returns whether a server of a page that an earlier transaction has read was killed since. The transaction conflicts
 * with any later kill. It depends on only one key, because a caller-managed transaction checks each key under a lock.
 */
export const hasKilledServer = (tx: Attempt, keys: DefinitionEventKeys, page: LogPage): Effect.Effect<boolean> =>
  Effect.flatMap(tx.get(keys.killWatch), (killVersion = NO_BYTES) => {
    if (Tuple.equalsBytes(killVersion, page.killVersion)) return Effect.succeed(false)
    const reads = page.firstEvents.map(({ id, log }) =>
      Effect.map(
        allReads([tx.get(log.floor, true), tx.get(positionKey(log.events, positionOfId(id)), true)]),
        ([floor, row]) => row === undefined || isBelowFloor(positionOfId(id), floor)
      )
    )
    return Effect.map(allReads(reads), (results) => results.includes(true))
  })

/** Counts up to `limit` events after a position, and returns the time of the first. The reads are snapshot reads. */
export const readBacklog = (
  tx: Attempt,
  keys: DefinitionEventKeys,
  position: Uint8Array,
  limit: number
): Effect.Effect<{ readonly count: number; readonly oldestMillis: number | undefined }> => {
  const { begin, end } = orderRangeAfter(keys, toAfter(position))
  return Effect.map(tx.getRange(begin, end, { limit, snapshot: true }), (rows) => ({
    count: rows.length,
    oldestMillis: rows[0] && makeOrderRowDecoder(keys)(rows[0].value)?.timeMillis
  }))
}
