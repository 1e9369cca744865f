/**
 * Deletes the expired idempotency records and waiting markers of a definition's servers, without loading the servers. A
 * waiting marker says that a caller awaits a reply, and a caller that crashes leaves it behind.
 *
 * A server's expiry alarm, its entry in an index by time, says when its next row expires. Each record and each deferred
 * call sets it, and a slow scan of the started servers sets it for any other marker.
 *
 * Owner: each host runs a sweeper for its shards. A tenant layer runs one for all shards, and the scan, from the first
 * start of one of the definition's servers.
 *
 * 1. A server's expiry alarm is read with a read conflict, so only one of several processes handles it.
 * 2. A server with more expired rows than one transaction deletes goes behind the other servers that are due.
 * 3. Any other server is not visited again for a while (`revisitMillis`). A visit rewrites the server's agenda and its
 *    alarm, and can conflict with its calls, so it should find several records.
 * 4. Each conflict halves the number of servers in a batch. A batch that keeps conflicting makes the calls to all of its
 *    servers wait, and a wide one over busy servers conflicts nearly always.
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { MAX_CLEANUP_ITEMS } from "../../../base/scheduling/workClass.ts"
import { recordMetric } from "../../../base/telemetry/defects.ts"
import type { DefinitionInfo } from "../../../queue/inbox.ts"
import { getIndexKeys, SHARD_COUNT } from "../../../queue/readyIndex.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import { addIdleCheck } from "../../../store/tenant/idleChecks.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { runSweeper } from "../../../store/tenant/sweeper.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { getServerMetrics } from "../../definition/metrics.ts"
import type { Definition } from "../../definition/model.ts"
import { dueMillisOf, ExpiryAlarms, readEachShard, readNextAlarms } from "../alarmIndex.ts"
import { nextExpiry, sweep } from "../idempotency/records.ts"
import { ServerKeys } from "../layout.ts"
import { ensureExpiryDueBy, openAgenda } from "./access.ts"
import { nextMarkerExpiry, sweepMarkers } from "./markerExpiry.ts"

/** Interval at which the index is polled for new expiry alarms. A shorter retention reduces it, down to `MIN_DELAY_MILLIS`. */
const POLL_INTERVAL_MILLIS = 60_000

/** The minimum time between two passes, so that a steady stream of records is deleted in batches. */
const MIN_DELAY_MILLIS = 1_000

/** It exceeds the number of conflicts after which a transaction asks the other writers of a busy server to wait. */
const MAX_ATTEMPTS = 8

/** The servers that a batch may take in addition to those of the last one, unless it has conflicted (invariant 4). */
const SERVER_LIMIT_STEP = 8

/** With narrower batches, the round trips to a distant store would slow the removal too much. */
const MIN_SERVER_LIMIT = 32

/** A batch with more conflicts halves below `MIN_SERVER_LIMIT`, so that it commits before the waiting calls time out. */
const USUAL_CONFLICTS = 2

/** Interval between two steps of the scan. */
const SCAN_INTERVAL_MILLIS = 30 * 60_000

const SERVERS_PER_SCAN = 100

const revisitMillis = ({ idempotencyRetentionMillis }: Definition): number =>
  Math.min(Math.floor(idempotencyRetentionMillis / 10), POLL_INTERVAL_MILLIS)

const wakeKey = ({ prefix }: TenantRuntime, name: string): Uint8Array => ExpiryAlarms.in(prefix, [name]).prefix

/** Makes the sweepers of a definition in this process read its expiry alarms. */
export const notifyExpiry = (tenant: TenantRuntime, name: string): void =>
  tenant.backend.notifier.notify(Bytes.toLatin1(wakeKey(tenant, name)))

/** Returns the time of the earliest expiry alarm. If it is due, the sweeper is woken, which may not have polled yet. */
export const readExpiryMillis = (tx: Attempt, tenant: TenantRuntime, name: string): Effect.Effect<number> =>
  Effect.map(readNextAlarms(tx, getIndexKeys(tx.prefix, name), ExpiryAlarms), ([first]) => {
    const millis = first === undefined ? Infinity : dueMillisOf(first)
    if (millis <= tx.timeMillis) notifyExpiry(tenant, name)
    return millis
  })

/**
 * Returns when the oldest record of a definition expires, for monitoring. A server with a backlog moves its expiry alarm
 * behind the others in each batch, so its records are read too.
 */
export const nextRecordRemoval = Effect.fnUntraced(function*(tx: Attempt, name: string) {
  const alarms = yield* readNextAlarms(tx, getIndexKeys(tx.prefix, name), ExpiryAlarms)
  const due = alarms.flatMap(({ key }) => key !== undefined && key[1] <= tx.timeMillis ? [key[2]] : [])
  const expiries = due.map((tuid) => nextExpiry(tx, new ServerKeys(tx.prefix, tuid, { name, hosted: false })))
  return Math.max(0, Math.min(...alarms.map(dueMillisOf), ...yield* allReads(expiries)))
})

/** Handles the due expiry alarms of the given shards, or of all, until the fiber is interrupted. */
export const runExpiry = (
  tenant: TenantRuntime,
  definition: Definition,
  getShards?: () => ReadonlyArray<number>
): Effect.Effect<never> => {
  // The servers of a batch share its rows equally. Each gets room for twice as many as those of the last batch had.
  let rowsPerServer = 1
  let serverLimit = MAX_CLEANUP_ITEMS
  const process = (tx: Attempt, limit: number) => {
    const conflicts = tx.history?.conflicts ?? 0
    if (conflicts > 0) serverLimit = Math.max(MIN_SERVER_LIMIT, Math.ceil(serverLimit / 2))
    // A retry that added servers would lose its place among their writers.
    else if (tx.attemptNumber === 1) serverLimit = Math.min(MAX_CLEANUP_ITEMS, serverLimit + SERVER_LIMIT_STEP)
    const maxRows = tx.pageSize(limit)
    const halvings = Math.max(0, conflicts - USUAL_CONFLICTS)
    const maxServers = Math.ceil(Math.min(serverLimit, maxRows / (2 * rowsPerServer)) / 2 ** halvings)
    return processDueAlarms(tx, definition, { shards: getShards?.(), maxServers, maxRows })
  }
  return runSweeper(tenant, {
    component: "expiry",
    name: `${definition.name}: the expiry of idempotency records and waiting markers`,
    // The servers of a batch use about half of their room.
    batchSize: 2 * MAX_CLEANUP_ITEMS,
    maxAttempts: MAX_ATTEMPTS,
    pollMillis: Math.min(POLL_INTERVAL_MILLIS, Math.max(MIN_DELAY_MILLIS, definition.idempotencyRetentionMillis)),
    // A poll then finds a new record by the time that it expires.
    maxPollMillis: Math.max(POLL_INTERVAL_MILLIS, definition.idempotencyRetentionMillis),
    minDelayMillis: MIN_DELAY_MILLIS,
    wakeKey: wakeKey(tenant, definition.name),
    pass: (batch) =>
      Effect.flatMap(batch(process), (result) => {
        rowsPerServer = result.rowsPerServer
        return Effect.as(recordMetric(getServerMetrics(definition.name).keysRemoved, result.keyCount), result.dueMillis)
      })
  })
}

/** Starts the sweepers for a definition's started servers, unless they are already running in this tenant layer. */
export const startExpiry = (tenant: TenantRuntime, definition: Definition): Effect.Effect<void> => {
  const { name } = definition
  let cursor: string | undefined
  const scan = runSweeper(tenant, {
    component: "expiry",
    name: `${name}: the scan for expired waiting markers`,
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
      yield* ensureExpiryDueBy(tx, keys, yield* nextMarkerExpiry(tx, keys))
    }
    return page.cursor
  }
)

interface BatchBounds {
  readonly shards: ReadonlyArray<number> | undefined
  readonly maxServers: number
  readonly maxRows: number
}

/** Handles the earliest due alarms. `dueMillis` is the time at which the index should be read again. */
const processDueAlarms = Effect.fnUntraced(function*(
  tx: Attempt,
  definition: Definition,
  { maxRows, maxServers, shards }: BatchBounds
) {
  const limit = 1 + Math.ceil(maxServers / (shards?.length || SHARD_COUNT))
  const pages = yield* readEachShard(tx, getIndexKeys(tx.prefix, definition.name), {
    index: ExpiryAlarms,
    limit,
    shards
  })
  const rows = pages.flat().sort((a, b) => dueMillisOf(a) - dueMillisOf(b))
  const due = rows.slice(0, maxServers).filter((row) => dueMillisOf(row) <= tx.timeMillis)
  // A damaged index can name a server twice, and two concurrent sweeps would both count its records.
  const servers = new Map<string, ServerKeys>()
  for (const { key, rawKey } of due) {
    tx.clear(rawKey)
    const keys = key && new ServerKeys(tx.prefix, key[2], definition)
    if (keys !== undefined) servers.set(keys.prefixString, keys)
  }
  const share = Math.floor(maxRows / servers.size)
  const visits = yield* allReads(Array.from(servers.values(), (keys) => visit(tx, definition, keys, share)))
  // Packing gives up if another fiber writes meanwhile, so it follows the concurrent visits.
  for (const { agenda } of visits) yield* agenda.packIfUnused()
  // A further alarm can follow the last one of a full page.
  const left = [...rows.slice(due.length), ...pages.flatMap((page) => page[limit - 1] ?? [])]
  const sweptCount = visits.reduce((sum, { sweptCount }) => sum + sweptCount, 0)
  return {
    keyCount: visits.reduce((sum, { keyCount }) => sum + keyCount, 0),
    rowsPerServer: sweptCount > visits.length ? sweptCount / visits.length : 1,
    dueMillis: Math.min(...visits.map(({ dueMillis }) => dueMillis), ...left.map(dueMillisOf))
  }
})

/** Deletes up to `limit` expired records and markers of one server, and moves its expiry alarm. */
const visit = (tx: Attempt, definition: Definition, keys: ServerKeys, limit: number) =>
  Effect.mapEager(
    // The commit reads the backoff key, which would take a round trip of its own.
    allReads([
      openAgenda(tx, keys),
      sweep(tx, keys, limit),
      sweepMarkers(tx, keys, limit),
      tx.prefetch(() => [keys.backoff])
    ]),
    ([agenda, records, markers]) => {
      const nextMillis = Math.min(records.dueMillis, markers.dueMillis)
      const hasBacklog = nextMillis <= tx.timeMillis
      const dueMillis = hasBacklog ? nextMillis : Math.max(nextMillis, tx.timeMillis + revisitMillis(definition))
      // The caller has cleared the entry, which must be written again even if its time stays the same.
      agenda.setExpiry(Infinity)
      agenda.setExpiry(Math.max(dueMillis, tx.timeMillis))
      return { agenda, dueMillis, keyCount: records.sweptCount, sweptCount: records.sweptCount + markers.sweptCount }
    }
  )
