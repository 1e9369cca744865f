/**
 * Deletes expired rows that would otherwise stay forever: the idempotency records of servers that have terminated or do
 * not run, and the waiting markers of started servers. A waiting marker says that a caller awaits a reply, and a caller
 * that crashes leaves it behind.
 *
 * A server's alarm, its entry in an index by time, says when its next row expires. A termination and a deferred call
 * set an alarm, and a slow scan of the servers sets any that is missing.
 *
 * Owner: two sweepers per definition and tenant layer. They run in the layer's scope, from the first start of one of the
 * definition's servers.
 *
 * 1. A server's alarm is read with a read conflict, so only one of several processes handles it.
 * 2. If the manifest says that the definition is hosted, its alarms are left to its hosts, because they also represent
 *    timers.
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { DefinitionInfo } from "../../../queue/inbox.ts"
import { getIndexKeys } from "../../../queue/readyIndex.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { runSweeper } from "../../../store/tenant/sweeper.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { Alarms, dueMillisOf, readNextAlarms } from "../alarmIndex.ts"
import { nextExpiry } from "../idempotency/records.ts"
import { ServerKeys } from "../layout.ts"
import { Manifests } from "../manifest.ts"
import { ensureAlarmDueBy, openAgenda } from "./access.ts"
import { nextMarkerExpiry, sweepExpired } from "./markerExpiry.ts"

/** Interval at which the alarm index is polled for servers that terminated in other processes, in milliseconds. */
const POLL_INTERVAL_MILLIS = 60_000

/** Maximum number of servers per transaction. Up to 100 records are deleted for each server. */
const MAX_SERVERS_PER_BATCH = 20

/** Interval between two steps of the scan, and the time for which a consumer may delete its expired records itself. */
const SCAN_INTERVAL_MILLIS = 30 * 60_000

const SERVERS_PER_SCAN = 100

/** Wakes the sweeper of a definition after this process has written an alarm. */
export const notifyExpiry = ({ backend, prefix }: TenantRuntime, name: string): void =>
  backend.notifier.notify(Bytes.toLatin1(Alarms.prefixOf(getIndexKeys(prefix, name))))

/** Starts the sweepers of a definition, unless they are already running in this tenant layer. */
export const startExpiry = (tenant: TenantRuntime, definition: DefinitionInfo): Effect.Effect<void> => {
  const { hosted, name } = definition
  let cursor: string | undefined
  const scan = runSweeper(tenant, {
    component: "expiry",
    name: `${name}: the scan for expired rows`,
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
  const alarms = hosted ? Effect.void : runSweeper(tenant, {
    component: "expiry",
    name: `${name}: the expiry of idempotency records and waiting markers`,
    batchSize: MAX_SERVERS_PER_BATCH,
    pollMillis: POLL_INTERVAL_MILLIS,
    wakeKey: Alarms.in(tenant.prefix, [name]).prefix,
    pass: (batch) => batch((tx, limit) => processDueAlarms(tx, name, limit))
  })
  return tenant.tasks.request(`expiry ${name}`, Effect.all([alarms, scan], { concurrency: "unbounded" }))
}

/** Checks up to `limit` servers from `cursor`, and returns the next cursor unless it has reached the last server. */
const setMissingAlarms = Effect.fnUntraced(
  function*(tx: Attempt, definition: DefinitionInfo, cursor: string | undefined, limit: number) {
    const page = yield* ServerSpace.children(tx, [], { within: [definition.name], cursor, limit })
    for (const { key } of page.items) {
      if (key === undefined) continue
      const keys = new ServerKeys(tx.prefix, key[1], definition)
      const [markerMillis, recordMillis] = yield* allReads([nextMarkerExpiry(tx, keys), nextExpiry(tx, keys)])
      yield* ensureAlarmDueBy(tx, keys, Math.min(markerMillis, Math.max(0, recordMillis) + SCAN_INTERVAL_MILLIS))
    }
    return page.cursor
  }
)

/** Processes up to `limit` due alarms. Returns the time at which the alarm index should be read again. */
const processDueAlarms = Effect.fnUntraced(function*(tx: Attempt, name: string, limit: number) {
  const indexes = getIndexKeys(tx.prefix, name)
  const [any] = yield* Alarms.of(indexes).range(tx, { limit: 1, snapshot: true })
  if (any === undefined) return Infinity
  if ((yield* Manifests.in(tx.prefix, [name]).get(tx, [], "snapshot"))?.hosted === true) return Infinity
  for (const [index, row] of (yield* readNextAlarms(tx, indexes)).slice(0, limit).entries()) {
    const millis = dueMillisOf(row)
    if (millis > tx.timeMillis) return index === 0 ? millis : -Infinity
    tx.clear(row.rawKey)
    const tuid = row.key?.[2]
    if (tuid !== undefined) yield* expireServerRows(tx, new ServerKeys(tx.prefix, tuid, { name, hosted: false }))
  }
  return -Infinity
})

/** Deletes expired rows of one server, and moves its alarm to the next expiry. */
const expireServerRows = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys) {
  const agenda = yield* openAgenda(tx, keys)
  if (agenda.alarmMillis === undefined) return
  agenda.setAlarm(Infinity)
  const [swept, header] = yield* allReads([sweepExpired(tx, keys), tx.get(keys.header, "snapshot")])
  const { markersMillis, sweptCount } = swept
  // A server with a state may have a consumer, with which a sweep at every expiry of a record would conflict.
  const dueMillis = header === undefined || swept.dueMillis <= tx.timeMillis
    ? swept.dueMillis
    : Math.min(markersMillis, swept.dueMillis + SCAN_INTERVAL_MILLIS)
  // A damaged entry in the expiry index can stay overdue forever. If nothing was deleted, delay the next alarm to avoid
  // a busy loop.
  const earliest = tx.timeMillis + (sweptCount === 0 ? POLL_INTERVAL_MILLIS : 0)
  agenda.setAlarm(Math.max(dueMillis, earliest))
  yield* agenda.packIfUnused()
})
