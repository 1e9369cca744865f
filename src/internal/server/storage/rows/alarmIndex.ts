/**
 * Two indexes that sort a definition's work by the time at which it is due, so that a process finds what is due among
 * millions of servers without loading them.
 *
 * - `Alarms` has each hosted server's _alarm_: the time at which its next timer fires.
 * - `Expiries` has the times at which rows must be deleted (`expiry/expiry.ts`). It is a separate index, so that no
 *   timer waits behind deletions.
 *
 * Each key begins with a _shard_, a group of servers, so that a host reads only the shards that it runs.
 */
import * as Array from "effect/Array"
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { type IndexKeys, type ServerRef, SHARD_COUNT } from "../../../queue/readyIndex.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** An index with fewer entries than this is read with one request, instead of one for each shard. */
const SMALL_INDEX_ENTRIES = 8

export const Alarms = Table.make(DefinitionSpace, "alarm", {
  key: [Key.integer("shard"), Key.number("due time"), Key.tuid],
  value: Value.bytes,
  about: "The alarm index."
})

export const Expiries = Table.make(DefinitionSpace, "expiry", {
  key: [Key.integer("shard"), Key.integer("due time"), Key.tuid, Key.string("idempotency key")],
  value: Value.empty,
  about:
    "The expiry index: the done and free idempotency records, and under the empty key the expiry alarm of a server's waiting markers."
})

/**
 * Each remembered idempotency key has its own entry in `Expiries`. A server has one more entry, its _expiry alarm_, for
 * the rows that say that a caller awaits a reply (waiting markers), which a crashed caller leaves behind. That entry
 * has this value in place of an idempotency key, which is never empty.
 */
export const EXPIRY_ALARM = ""

/** What the keys of both indexes begin with. */
export type TimedKey = readonly [shard: number, dueMillis: number, tuid: Tuple.Tuple, ...rest: Tuple.Tuple]

type TimeIndex<K extends TimedKey, V> = Table.Table<typeof DefinitionSpace, K, V>

type AlarmKey = readonly [shard: number, dueMillis: number, tuid: Tuple.Tuple]

export type AlarmRow = Table.Row<AlarmKey, Uint8Array>

export type ExpiryRow = Table.Row<readonly [...AlarmKey, idempotencyKey: string], null>

/** Returns the key of a server's entry in the alarm index. */
export const alarmKey = ({ indexes, shard, tuid }: ServerRef, millis: number): Uint8Array =>
  Alarms.of(indexes).pack([shard, Math.floor(millis), tuid])

/** Returns the key of an entry in the expiry index. `key` is an idempotency key or `EXPIRY_ALARM`. */
export const expiryKey = ({ indexes, shard, tuid }: ServerRef, millis: number, key: string): Uint8Array =>
  Expiries.of(indexes).pack([shard, Math.floor(millis), tuid, key])

/** Returns the due time of an entry. A malformed entry is due at once, so that it is deleted. */
export const dueMillisOf = ({ key }: Table.Row<TimedKey, unknown>): number => key?.[1] ?? 0

/** Returns the keys of a shard. The shards leave no gaps, so that a malformed entry belongs to one too. */
export const shardRange = (indexes: IndexKeys, shard: number, index: Table.AnyTable = Alarms): Tuple.KeyRange =>
  index.of(indexes).bounds({
    from: shard === 0 ? undefined : [shard],
    before: shard === SHARD_COUNT - 1 ? undefined : [shard + 1]
  })

interface ShardReadOptions<K extends TimedKey, V> {
  readonly limit: number
  /** Whether to read the latest entries instead of the earliest. */
  readonly reverse?: boolean
  /** Default: `Alarms`. */
  readonly index?: TimeIndex<K, V>
  /** The shards to read. The others count as empty. Default: all. */
  readonly shards?: ReadonlyArray<number> | undefined
}

/** Reads up to `limit` entries from one end of each shard, without a read conflict. The result is indexed by shard. */
export const readEachShard = <K extends TimedKey = AlarmKey, V = Uint8Array>(
  tx: Attempt,
  indexes: IndexKeys,
  { index = Alarms as Table.AnyTable, shards, ...options }: ShardReadOptions<K, V>
): Effect.Effect<ReadonlyArray<ReadonlyArray<Table.Row<K, V>>>> => {
  type Row = Table.Row<K, V>
  const entries = index.of(indexes)
  return Effect.flatMap(entries.range(tx, { limit: SMALL_INDEX_ENTRIES, snapshot: true }), (firstRows) => {
    if (firstRows.length === 0) return Effect.succeed<ReadonlyArray<ReadonlyArray<Row>>>([])
    return allReads(Array.makeBy(SHARD_COUNT, (shard): Effect.Effect<ReadonlyArray<Row>> => {
      if (shards?.includes(shard) === false) return Effect.succeed([])
      const { begin, end } = shardRange(indexes, shard, index)
      const isBefore = (key: Uint8Array) => (row: Row) => Tuple.compareBytes(row.rawKey, key) < 0
      const mayHaveMore = firstRows.length === SMALL_INDEX_ENTRIES && firstRows.every(isBefore(end))
      if (mayHaveMore) return entries.range(tx, { ...options, begin, end, snapshot: true })
      const rows = Array.dropWhile(firstRows.filter(isBefore(end)), isBefore(begin))
      return Effect.succeed((options.reverse ? rows.toReversed() : rows).slice(0, options.limit))
    }))
  })
}

/** Reads the earliest entry of each shard, and returns the earliest of them first. */
export const readNextAlarms = <K extends TimedKey = AlarmKey, V = Uint8Array>(
  tx: Attempt,
  indexes: IndexKeys,
  index: TimeIndex<K, V> = Alarms as Table.AnyTable
): Effect.Effect<ReadonlyArray<Table.Row<K, V>>> =>
  Effect.map(
    readEachShard(tx, indexes, { limit: 1, index }),
    (shards) => shards.flat().sort((a, b) => dueMillisOf(a) - dueMillisOf(b))
  )
