/**
 * Estimates since when the oldest due job of a type has waited, so that the gauges and the admin tools can show a
 * backlog. PostgreSQL's views take their own sample in SQL (`backend/postgres/sql/jobViewParts.ts`).
 *
 * Each concurrency key has its own queue, and there can be too many to read. The estimate therefore samples a few keys
 * from each of three tables (`storage/readyKeys.ts`):
 *
 * - `ReadyMarkers`: the keys that may have due jobs
 * - `WakeEntries`: the keys with a delayed job, by its due time
 * - `HoldEnds`: the keys that are _held_ because they have reached a limit, by the time at which they may run again
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Table from "../../store/table/table.ts"
import type { JobScope } from "../definition/model.ts"
import { hasKeys, HoldEnds, ReadyMarkers, WakeEntries } from "../storage/readyKeys.ts"
import { readLevels } from "./queueCursor.ts"

/**
 * The number of concurrency keys that a sample reads from each end of the ready markers, where the extreme priorities
 * are.
 */
const SAMPLED_KEYS = 8

/** Returns the due time of the first job of each level of a queue. A level is one priority of one kind of job. */
const readDueTimes = (jobScope: JobScope, concurrencyKey: Tuple.Element | undefined) =>
  Effect.map(readLevels(jobScope, concurrencyKey), (levels) => levels.map(({ first }) => first.scheduledAt))

/** Holds are grouped by the limits that the definition had. A sample reads this many groups, and holds of each. */
const SAMPLED_HOLD_GROUPS = 4
const SAMPLED_HOLDS = 8

/**
 * Returns since when a key has been able to run although it is still held, or `Infinity`. Only a claim ends a hold whose time
 * has come, so such a backlog has no ready marker while the type is paused or has no worker.
 */
const earliestEndedHold = Effect.fnUntraced(function*(jobScope: JobScope) {
  const { keys, tx } = jobScope
  const times: Array<number> = []
  let after: readonly [number] | undefined
  for (let groups = 0; groups < SAMPLED_HOLD_GROUPS; groups++) {
    const rows = (yield* HoldEnds.of(keys).range(tx, { after, limit: SAMPLED_HOLDS, snapshot: true })).filter(
      Table.isIntact
    )
    for (const { key: [, endMillis, key] } of rows.filter(({ key }) => key[1] <= tx.timeMillis)) {
      times.push(...(yield* readDueTimes(jobScope, key)).map((millis) => Math.max(endMillis, millis)))
    }
    if (rows.length < SAMPLED_HOLDS) break
    after = [rows.at(-1)!.key[0]]
  }
  return Math.min(...times)
})

const sampleDueTimesOfKeys = Effect.fnUntraced(function*(jobScope: JobScope) {
  const { keys, tx } = jobScope
  if (!(yield* hasKeys(jobScope))) return []
  const readyMarkers = ReadyMarkers.of(keys)
  const [endedHold, [firstDelayed], ...sampled] = yield* allReads([
    earliestEndedHold(jobScope),
    WakeEntries.of(keys).range(tx, { limit: 1, snapshot: true }),
    readyMarkers.range(tx, { limit: SAMPLED_KEYS, snapshot: true }),
    readyMarkers.range(tx, { limit: SAMPLED_KEYS, reverse: true, snapshot: true })
  ])
  const times = yield* allReads(
    sampled.flat().filter(Table.isIntact).map(({ key: [, , , concurrencyKey] }) =>
      readDueTimes(jobScope, concurrencyKey)
    )
  )
  return [endedHold, firstDelayed?.key?.[0] ?? Infinity, ...times.flat()]
})

/** Returns the earliest due time among the jobs without a key and those of the sampled keys, or `Infinity`. */
export const earliestDueTime = (jobScope: JobScope): Effect.Effect<number> =>
  Effect.map(
    allReads([readDueTimes(jobScope, undefined), sampleDueTimesOfKeys(jobScope)]),
    (times) => Math.min(...times.flat())
  )
