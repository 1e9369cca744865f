/**
 * The two indexes that order a definition's servers by the time at which each next needs attention. They let a process
 * find what is due among millions of servers without loading them. A shard is a group of servers, and hosts divide the
 * shards among themselves.
 *
 * - A hosted server's _alarm_ is due when its next timer fires.
 * - A server's _expiry alarm_ is due when its next idempotency record or waiting marker (the key of a caller that awaits
 *   a reply) expires (`agenda/expiry.ts`). These have an index of their own, so that no timer waits behind them.
 */
import * as Array from "effect/Array"
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { type IndexKeys, type ServerRef, SHARD_COUNT } from "../../queue/readyIndex.ts"
import { DefinitionSpace } from "../../queue/spaces.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"

/** An index with fewer alarms than this is read with one request, instead of one for each shard. */
const SMALL_INDEX_ALARMS = 8

export const Alarms = Table.make(DefinitionSpace, "alarm", {
  key: [Key.integer("shard"), Key.number("due time"), Key.tuid],
  value: Value.bytes,
  about: "The alarm index."
})

export const ExpiryAlarms = Table.make(DefinitionSpace, "expiry", {
  key: [Key.integer("shard"), Key.number("due time"), Key.tuid],
  value: Value.bytes,
  about: "The servers that have idempotency records or waiting markers to delete, by the time of that."
})

export type AlarmRow = Table.Row<readonly [shard: number, dueMillis: number, tuid: Tuple.Tuple], Uint8Array>

/** Returns the key of a server's entry in the alarm index, or in that of the expiry alarms. */
export const alarmKey = ({ indexes, shard, tuid }: ServerRef, millis: number, index = Alarms): Uint8Array =>
  index.of(indexes).pack([shard, Math.floor(millis), tuid])

/** Returns the due time of an entry in the alarm index. A malformed entry is due at once, so that it is deleted. */
export const dueMillisOf = ({ key }: AlarmRow): number => key?.[1] ?? 0

/** Returns the keys of a shard. The shards leave no gaps, so that a malformed entry belongs to one too. */
export const shardRange = (indexes: IndexKeys, shard: number, index = Alarms): Tuple.KeyRange =>
  index.of(indexes).bounds({
    from: shard === 0 ? undefined : [shard],
    before: shard === SHARD_COUNT - 1 ? undefined : [shard + 1]
  })

interface EndOptions {
  readonly limit: number
  /** Whether to read the latest alarms instead of the earliest. */
  readonly reverse?: boolean
  /** Default: `Alarms`. */
  readonly index?: typeof Alarms
  /** The shards to read. The others count as empty. Default: all. */
  readonly shards?: ReadonlyArray<number> | undefined
}

/** Reads up to `limit` alarms from one end of each shard, without a read conflict. The result is indexed by shard. */
export const readEachShard = (
  tx: Attempt,
  indexes: IndexKeys,
  { index = Alarms, shards, ...options }: EndOptions
): Effect.Effect<ReadonlyArray<ReadonlyArray<AlarmRow>>> => {
  const alarms = index.of(indexes)
  return Effect.flatMap(alarms.range(tx, { limit: SMALL_INDEX_ALARMS, snapshot: true }), (first) => {
    if (first.length === 0) return Effect.succeed<ReadonlyArray<ReadonlyArray<AlarmRow>>>([])
    return allReads(Array.makeBy(SHARD_COUNT, (shard): Effect.Effect<ReadonlyArray<AlarmRow>> => {
      if (shards?.includes(shard) === false) return Effect.succeed([])
      const { begin, end } = shardRange(indexes, shard, index)
      const isBefore = (key: Uint8Array) => (row: AlarmRow) => Tuple.compareBytes(row.rawKey, key) < 0
      const mayHaveMore = first.length === SMALL_INDEX_ALARMS && first.every(isBefore(end))
      if (mayHaveMore) return alarms.range(tx, { ...options, begin, end, snapshot: true })
      const rows = Array.dropWhile(first.filter(isBefore(end)), isBefore(begin))
      return Effect.succeed((options.reverse ? rows.toReversed() : rows).slice(0, options.limit))
    }))
  })
}

/** Reads the earliest alarm of each shard, and returns the earliest of them first. */
export const readNextAlarms = (
  tx: Attempt,
  indexes: IndexKeys,
  index = Alarms
): Effect.Effect<ReadonlyArray<AlarmRow>> =>
  Effect.map(
    readEachShard(tx, indexes, { limit: 1, index }),
    (shards) => shards.flat().sort((a, b) => dueMillisOf(a) - dueMillisOf(b))
  )
