/**
 * Reads the input of a projection, which is a handler that follows the events of all servers of a definition, for
 * example to fill a SQL table. The input has two sources, which this file merges in commit order: the events, and the
 * _deletions_, which tell the projection's `onDelete` that a server was killed.
 *
 * A kill erases a server's events, but not at once. It stores a _floor_, the position up to which they count as erased.
 * This file also detects a kill after a page was read, so that a projection does not commit data that was just erased.
 */
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { InvalidTuid } from "../../definition/errors/errors.ts"
import type { Definition } from "../../definition/model/model.ts"
import type { ProjectedDeletion, ProjectedEvent } from "../../definition/types/projections.ts"
import {
  decodeEvent,
  decodePage,
  encodeCursor,
  isDamagedOrderRow,
  makeOrderRowDecoder,
  positionOfId,
  type StoredEvent
} from "../../features/events/entry.ts"
import { type DefinitionEventKeys, isBelowFloor, type Position, positionKey } from "../../features/events/layout.ts"
import { orderRangeAfter, readOrderedEvents } from "../../features/events/log.ts"
import { Deletions, type ProjectionKeys, type ProjectionRow } from "../../features/events/projectionRows.ts"
import { decodeTuid } from "../../storage/layout/tuid.ts"

/** Maximum size of the events in a batch, unless it has only one. A transaction can write ten times as much. */
const MAX_BATCH_BYTES = 1_000_000

/** Maximum number of deletions in a batch. */
const MAX_DELETIONS = 64

/** Consecutive events, or consecutive deletions. */
export interface LogPage {
  /** The decoded events or deletions. The page ends before the first one that cannot be decoded. */
  readonly items: ReadonlyArray<ProjectedEvent<unknown, unknown> | ProjectedDeletion<unknown>>
  /** The stored form of the items, or of the one that `error` refers to. */
  readonly entries: ReadonlyArray<StoredEvent>
  readonly isDeletion: boolean
  /** The position from which the next page is read. */
  readonly end: Position
  readonly hasMore: boolean
  /** Why the first entry cannot be decoded, if it cannot. */
  readonly error: Error | undefined
  /** A value that each kill of one of the definition's servers changes. */
  readonly killVersion: Uint8Array
}

const NO_BYTES = new Uint8Array()

/** Reads the first deletions that a projection has not consumed, with a snapshot read. */
export const readDeletions = (tx: Attempt, { events, name }: ProjectionKeys, limit = MAX_DELETIONS) =>
  Effect.mapEager(
    Deletions.of(events).range(tx, { within: [name], limit, snapshot: true }),
    (rows) => rows.flatMap(({ rawKey: key, value }) => value ? [{ key, value }] : []).map(makeOrderRowDecoder(events))
  )

const decodeDeletion = (stored: StoredEvent): Result.Result<Omit<ProjectedDeletion, "tuid">, Error> =>
  isDamagedOrderRow(stored)
    ? Result.fail(new Error("the stored deletion is damaged"))
    : Result.succeed({ cursor: encodeCursor(stored), time: DateTime.makeUnsafe(stored.timeMillis) })

/**
 * Reads from the index that lists the events of all the definition's servers in commit order, with one row for each.
 */
const readOrderRows = (tx: Attempt, keys: DefinitionEventKeys, after: Position | undefined, limit: number) => {
  const { begin, end } = orderRangeAfter(keys, after)
  return tx.getRange(begin, end, { limit, snapshot: true })
}

/**
 * Reads up to `limit` events between a position and the first of the `deletions`, with snapshot reads. If there are none,
 * it returns the deletions before the next event.
 */
export const readLogPage = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: DefinitionEventKeys,
  definition: Definition,
  position: Position,
  deletions: ReadonlyArray<StoredEvent>,
  limit: number
): Effect.fn.Return<LogPage> {
  const [killVersion = NO_BYTES, read] = yield* allReads([
    tx.get(keys.killWatch, "snapshot"),
    readOrderedEvents(tx, keys, position, limit, MAX_BATCH_BYTES, deletions[0] && positionOfId(deletions[0].id))
  ])
  const isDeletion = deletions.length > 0 && read.events.length === 0 && !read.hasMore
  let stored = read.events
  if (isDeletion) {
    const nextRows = yield* readOrderRows(tx, keys, read.position, 1)
    const [nextEvent] = nextRows.map(makeOrderRowDecoder(keys))
    stored = deletions.slice(0, limit).filter(({ id }) =>
      nextEvent === undefined || Buffer.compare(id, nextEvent.id) < 0
    )
  }
  const decode = (event: StoredEvent) =>
    Result.flatMap(
      isDeletion ? decodeDeletion(event) : decodeEvent(definition.events!, event),
      (entry) =>
        Result.mapBoth(decodeTuid(definition, event.log.tuid), {
          onSuccess: (tuid) => ({ tuid, ...entry }),
          onFailure: (problem) => new InvalidTuid({ server: definition.name, problem })
        })
    )
  const decoded = decodePage(stored, decode)
  const items = Result.getOrElse(decoded, () => [])
  // If the first entry cannot be decoded, the page consists of that entry and its `error`.
  const entries = stored.slice(0, Math.max(1, items.length))
  const endsAtLastEntry = isDeletion || entries.length < stored.length
  const end = endsAtLastEntry ? positionOfId(entries.at(-1)!.id) : read.position!
  const error = Result.isFailure(decoded) ? decoded.failure : undefined
  return {
    items,
    entries,
    isDeletion,
    end,
    hasMore: endsAtLastEntry || read.hasMore || deletions.length > 0,
    error,
    killVersion
  }
})

/**
 * Returns the first event of each server in a page. A page of deletions has none, because a kill erases only events.
 */
const firstEvents = ({ entries, isDeletion }: LogPage): ReadonlyArray<StoredEvent> =>
  isDeletion ? [] : Array.from(Map.groupBy(entries, ({ log }) => log).values(), (events) => events[0]!)

/** Makes the transaction that has read a page conflict with a kill of one of its servers. */
export const conflictWithKills = (tx: Attempt, page: LogPage): void => {
  for (const { log } of firstEvents(page)) tx.addReadConflict(singleKeyRange(log.floor))
}

/**
 * Returns whether a server of a page that an earlier transaction has read was killed since. The transaction conflicts
 * with any later kill. It depends on only one key, because a SQL transaction, as in `layerProjectionSql`, checks each
 * key under a lock.
 */
export const hasKilledServer = (tx: Attempt, keys: DefinitionEventKeys, page: LogPage): Effect.Effect<boolean> =>
  Effect.flatMap(tx.get(keys.killWatch), (killVersion = NO_BYTES) => {
    if (Tuple.equalsBytes(killVersion, page.killVersion)) return Effect.succeed(false)
    const reads = firstEvents(page).map(({ id, log }) =>
      Effect.map(
        allReads([tx.get(log.floor, "snapshot"), tx.get(positionKey(log.events, positionOfId(id)), "snapshot")]),
        ([floor, row]) => row === undefined || isBelowFloor(positionOfId(id), floor)
      )
    )
    return Effect.map(allReads(reads), (results) => results.includes(true))
  })

/** Counts up to `limit` unconsumed events and as many deletions, and returns the time of the oldest, with snapshot reads. */
export const readBacklog = (tx: Attempt, keys: ProjectionKeys, position: Position, limit: number) =>
  Effect.map(
    allReads([readOrderRows(tx, keys.events, position, limit), readDeletions(tx, keys, limit)]),
    ([rows, deletions]) => {
      const first = [...rows.slice(0, 1).map(makeOrderRowDecoder(keys.events)), ...deletions.slice(0, 1)]
      // The time of a damaged row is 0.
      const oldestMillis = first.sort((a, b) => Buffer.compare(a.id, b.id))[0]?.timeMillis || undefined
      return { count: rows.length + deletions.length, oldestMillis }
    }
  )

/**
 * Returns the event or deletion that blocks a projection. It is known once it has failed alone in its batch, and
 * `failure.isolated` is then its position. Returns `undefined` if there is none, or if the event's server has been
 * killed since, which erases its events.
 */
export const readIsolated = Effect.fnUntraced(
  function*(tx: Attempt, keys: ProjectionKeys, row: ProjectionRow | undefined) {
    const position = row?.failure?.isolated
    if (!position?.length) return undefined
    for (const prefix of [keys.events.order, keys.deletions]) {
      const key = positionKey(prefix, position)
      const value = yield* tx.get(key, "snapshot")
      if (value === undefined) continue
      const entry = { ...makeOrderRowDecoder(keys.events)({ key, value }), isDeletion: prefix === keys.deletions }
      if (entry.isDeletion || !isBelowFloor(position, yield* tx.get(entry.log.floor, "snapshot"))) return entry
    }
    return undefined
  }
)
