/**
 * Deletes two kinds of rows that would otherwise accumulate in a definition's servers, without loading the servers:
 *
 * - idempotency records, after their retention, once no message that is older than their expiry is queued;
 * - waiting markers, which say that a caller awaits a reply. A caller that crashes leaves its marker behind.
 *
 * A background loop (a sweeper) finds them in the definition's expiry index, which is divided into shards, and ordered
 * by time. Each record has its own entry, so deleting it writes no other row of its server. All waiting markers of a
 * server share one entry, its _expiry alarm_. A call whose reply is deferred sets that alarm. Other calls do not,
 * because handling them clears their markers. In case a marker stays anyway, a slow scan of the started servers sets
 * the alarm.
 *
 * Owner: each host runs a sweeper for its shards. Started servers have no host, so a tenant layer that has started one
 * runs the scan, and a sweeper for all shards.
 *
 * 1. The index is read without a read conflict, and each entry is cleared by its key, so new entries cause no conflict
 *    and are never lost. The record or the expiry alarm is read with one, so only one of several processes handles it.
 * 2. A batch takes the earliest due entries of each shard. It clears each of them, even a stale or damaged one, so
 *    none hides the others.
 * 3. A server with more expired waiting markers than one transaction deletes goes behind the other entries that are
 *    due.
 */
import * as Effect from "effect/Effect"
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { MAX_CLEANUP_ITEMS } from "../../../base/scheduling/workClass.ts"
import { recordMetric } from "../../../base/telemetry/defects.ts"
import type { DefinitionInfo } from "../../../queue/inbox.ts"
import { getIndexKeys, type IndexKeys, SHARD_COUNT } from "../../../queue/readyIndex.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import { addIdleCheck } from "../../../store/tenant/idleChecks.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { runSweeper } from "../../../store/tenant/sweeper.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { Definition } from "../../definition/model/model.ts"
import { getServerMetrics } from "../../definition/telemetry/metrics.ts"
import { ensureExpiryDueBy, openAgenda } from "../agenda/access.ts"
import { type DueEntry, removeExpired } from "../idempotency/records.ts"
import { ServerKeys } from "../layout/layout.ts"
import {
  dueMillisOf,
  Expiries,
  EXPIRY_ALARM,
  type ExpiryRow,
  readEachShard,
  readNextAlarms
} from "../rows/alarmIndex.ts"
import { nextWaitingMarkerExpiry, sweepWaitingMarkers } from "./waitingMarkerExpiry.ts"

/** Interval at which the index is polled for new entries. A shorter retention reduces it, down to `MIN_DELAY_MILLIS`. */
const POLL_INTERVAL_MILLIS = 60_000

/** The time between two passes is a tenth of the retention, within these bounds, so that a trickle of records forms batches. */
const MIN_DELAY_MILLIS = 1_000
const MAX_DELAY_MILLIS = 10_000

/**
 * Moving an expiry alarm can conflict with a server's calls. This exceeds the number of conflicts after which a
 * transaction asks the other writers of a busy server to wait.
 */
const MAX_ATTEMPTS = 8

/** Interval between two steps of the scan. */
const SCAN_INTERVAL_MILLIS = 30 * 60_000

const SERVERS_PER_SCAN = 100

const wakeKey = ({ prefix }: TenantRuntime, name: string): Uint8Array => Expiries.in(prefix, [name]).prefix

/** Makes the sweepers of a definition in this process read its expiry index. */
export const notifyExpiry = (tenant: TenantRuntime, name: string): void =>
  tenant.backend.notifier.notify(Bytes.toLatin1(wakeKey(tenant, name)))

/** Returns when the earliest entry of a definition's expiry index is due, or `Infinity`. */
export const nextRecordRemoval = (tx: Attempt, name: string): Effect.Effect<number> =>
  Effect.map(
    readNextAlarms(tx, getIndexKeys(tx.prefix, name), Expiries),
    ([first]) => first === undefined ? Infinity : Math.max(0, dueMillisOf(first))
  )

/** Like `nextRecordRemoval`. If that time has come, the sweeper is woken, which may not have polled yet. */
export const readExpiryMillis = (tx: Attempt, tenant: TenantRuntime, name: string): Effect.Effect<number> =>
  Effect.map(nextRecordRemoval(tx, name), (millis) => {
    if (millis <= tx.timeMillis) notifyExpiry(tenant, name)
    return millis
  })

/** Handles the due entries of the given shards, or of all, until the fiber is interrupted. */
export const runExpiry = (
  tenant: TenantRuntime,
  definition: Definition,
  getShards?: () => ReadonlyArray<number>
): Effect.Effect<never> => {
  const { idempotencyRetentionMillis: retentionMillis, name } = definition
  const indexPrefix = wakeKey(tenant, name)
  return runSweeper(tenant, {
    component: "expiry",
    name: `${name}: the deletion of expired idempotency records and records of waiting callers`,
    // A record is much cheaper to delete than a job, and each batch reads every shard.
    batchSize: 2 * MAX_CLEANUP_ITEMS,
    maxAttempts: MAX_ATTEMPTS,
    pollMillis: Math.min(POLL_INTERVAL_MILLIS, Math.max(MIN_DELAY_MILLIS, retentionMillis)),
    // A poll then finds a new record by the time that it expires.
    maxPollMillis: Math.max(POLL_INTERVAL_MILLIS, retentionMillis),
    minDelayMillis: Math.min(MAX_DELAY_MILLIS, Math.max(MIN_DELAY_MILLIS, retentionMillis / 10)),
    wakeKey: indexPrefix,
    concern: (key) => Ranges.inSubtree(key, indexPrefix),
    pass: (batch) =>
      Effect.flatMap(
        batch((tx, limit) => sweep(tx, definition, getShards?.(), tx.pageSize(limit))),
        ({ dueMillis, keyCount }) => Effect.as(recordMetric(getServerMetrics(name).keysRemoved, keyCount), dueMillis)
      )
  })
}

/** Starts the sweepers for a definition's started servers, unless they are already running in this tenant layer. */
export const startExpiry = (tenant: TenantRuntime, definition: Definition): Effect.Effect<void> => {
  const { name } = definition
  let cursor: string | undefined
  const scan = runSweeper(tenant, {
    component: "expiry",
    name: `${name}: the scan for expired records of waiting callers`,
    batchSize: SERVERS_PER_SCAN,
    pollMillis: SCAN_INTERVAL_MILLIS,
    firstPollMillis: SCAN_INTERVAL_MILLIS,
    isCaughtUp: () => cursor === undefined,
    pass: (batch) =>
      Effect.map(batch((tx, limit) => setMissingAlarms(tx, definition, cursor, limit)), (next) => {
        cursor = next
        return Infinity
      })
  })
  const sweepers = Effect.all([runExpiry(tenant, definition), scan], { concurrency: "unbounded" })
  // A short-lived process waits for the rows that have expired, and asks for no further run because of the others.
  const due = runTransaction(
    tenant,
    (tx) => Effect.map(readExpiryMillis(tx, tenant, name), (millis) => millis <= tx.timeMillis ? millis : Infinity)
  )
  const run = Effect.andThen(addIdleCheck(tenant, Effect.succeed([]), () => due), sweepers)
  return tenant.tasks.request(`expiry ${name}`, Effect.scoped(run))
}

/** Checks up to `limit` servers from `cursor`, and returns the next cursor unless it has reached the last server. */
const setMissingAlarms = Effect.fnUntraced(
  function*(tx: Attempt, definition: DefinitionInfo, cursor: string | undefined, limit: number) {
    const page = yield* ServerSpace.children(tx, [], { within: [definition.name], cursor, limit })
    for (const { key } of page.items) {
      if (key === undefined) continue
      const keys = new ServerKeys(tx.prefix, key[1], definition)
      yield* ensureExpiryDueBy(tx, keys, yield* nextWaitingMarkerExpiry(tx, keys))
    }
    return page.cursor
  }
)

/** Returns up to `limit` due entries of the shards, and the earliest time at which another can be due. */
const readDue = Effect.fnUntraced(function*(
  tx: Attempt,
  indexes: IndexKeys,
  shards: ReadonlyArray<number> | undefined,
  limit: number
) {
  const isDue = (row: ExpiryRow) => dueMillisOf(row) <= tx.timeMillis
  const readPages = (selected: typeof shards, rowCount: number) => {
    const size = 1 + Math.ceil(rowCount / (selected?.length || SHARD_COUNT))
    return Effect.map(
      readEachShard(tx, indexes, { index: Expiries, limit: size, shards: selected }),
      // A further entry can follow the last one of a full page.
      (pages) => pages.map((rows) => ({ rows, nextMillis: rows.length < size ? Infinity : dueMillisOf(rows.at(-1)!) }))
    )
  }
  let pages = yield* readPages(shards, limit)
  // One busy server can have all the records. If most of the batch is unused, the shards that have more divide it.
  const shardsWithMore = pages.flatMap(({ nextMillis }, shard) => nextMillis <= tx.timeMillis ? [shard] : [])
  if (shardsWithMore.length > 0 && pages.flatMap(({ rows }) => rows.filter(isDue)).length < limit / 2) {
    const longer = yield* readPages(shardsWithMore, limit)
    pages = pages.map((page, shard) => shardsWithMore.includes(shard) ? longer[shard]! : page)
  }
  const rows = pages.flatMap(({ rows }) => rows).sort((a, b) => dueMillisOf(a) - dueMillisOf(b))
  const due = rows.slice(0, limit).filter(isDue)
  const left = [...rows.slice(due.length).map(dueMillisOf), ...pages.map(({ nextMillis }) => nextMillis)]
  return { due, nextMillis: Math.min(...left) }
})

/** Handles the earliest due entries. Returns the number of deleted records (`keyCount`), and when to read again. */
const sweep = Effect.fnUntraced(function*(
  tx: Attempt,
  definition: Definition,
  shards: ReadonlyArray<number> | undefined,
  limit: number
) {
  const { due, nextMillis } = yield* readDue(tx, getIndexKeys(tx.prefix, definition.name), shards, limit)
  const byServer = new Map<string, { readonly keys: ServerKeys; readonly entries: Array<DueEntry> }>()
  const withAlarm: Array<ServerKeys> = []
  for (const { key: entry, rawKey } of due) {
    tx.clear(rawKey)
    if (entry === undefined) continue
    const [, removalMillis, tuid, key] = entry
    const keys = new ServerKeys(tx.prefix, tuid, definition)
    if (key === EXPIRY_ALARM) withAlarm.push(keys)
    else getOrCreate(byServer, keys.prefixString, () => ({ keys, entries: [] })).entries.push({ key, removalMillis })
  }
  const waitingMarkersPerServer = Math.floor(limit / withAlarm.length)
  const [removed, swept] = yield* allReads([
    allReads([...byServer.values()].map(({ entries, keys }) => removeExpired(tx, keys, entries))),
    allReads(withAlarm.map((keys) => sweepServer(tx, keys, waitingMarkersPerServer)))
  ])
  // A server's agenda holds its timers and alarms. One that is no longer used shrinks back to a single row. That step
  // gives up if another fiber writes meanwhile, so it follows the concurrent sweeps.
  for (const { agenda } of swept) yield* agenda.packIfUnused()
  return {
    keyCount: removed.reduce((sum, count) => sum + count, 0),
    dueMillis: Math.min(nextMillis, ...swept.map(({ dueMillis }) => dueMillis))
  }
})

/** Deletes up to `limit` expired waiting markers of one server, and moves its expiry alarm. */
const sweepServer = (tx: Attempt, keys: ServerKeys, limit: number) =>
  Effect.mapEager(
    // The commit checks `keys.backoff` for a request to let another writer go first. Prefetching it saves a round trip.
    allReads([openAgenda(tx, keys), sweepWaitingMarkers(tx, keys, limit), tx.prefetch(() => [keys.backoff])]),
    ([agenda, dueMillis]) => {
      // The caller has cleared the entry, which must be written again even if its time stays the same.
      agenda.setExpiry(Infinity)
      agenda.setExpiry(Math.max(dueMillis, tx.timeMillis))
      return { agenda, dueMillis }
    }
  )
