/**
 * Deletes the expired idempotency records and waiting markers of a definition's servers, without loading the servers. A
 * waiting marker says that a caller awaits a reply, and a caller that crashes leaves it behind.
 *
 * A server's expiry alarm, its entry in an index by time, says when its next row expires. A hosted server sets it for
 * each record. A started server's consumer deletes records itself, and sets it only at a termination or for a backlog.
 * A deferred call sets it too, and a slow scan of the started servers sets any that is missing.
 *
 * Owner: each host runs a sweeper for its shards. A tenant layer runs one for all shards, and the scan, from the first
 * start of one of the definition's servers.
 *
 * 1. A server's expiry alarm is read with a read conflict, so only one of several processes handles it.
 * 2. A server with more expired rows than one transaction deletes goes behind the other servers that are due.
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { DefinitionInfo } from "../../../queue/inbox.ts"
import { getIndexKeys, SHARD_COUNT } from "../../../queue/readyIndex.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { runSweeper } from "../../../store/tenant/sweeper.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { lookAheadOnMiss } from "../../../store/transaction/reads/lookAhead.ts"
import { CurrentAttempt } from "../../../store/transaction/service.ts"
import type { Definition } from "../../definition/model.ts"
import { type AlarmRow, dueMillisOf, ExpiryAlarms, readEachShard } from "../alarmIndex.ts"
import { nextExpiry } from "../idempotency/records.ts"
import { ServerKeys } from "../layout.ts"
import { ensureExpiryDueBy, openAgenda } from "./access.ts"
import { nextMarkerExpiry, sweepExpired } from "./markerExpiry.ts"

/** Interval at which the index is polled for new expiry alarms. A shorter retention reduces it, down to `MIN_DELAY_MILLIS`. */
const POLL_INTERVAL_MILLIS = 60_000

/** The minimum time between two passes, so that a steady stream of records is deleted in batches. */
const MIN_DELAY_MILLIS = 1_000

/** It exceeds the number of conflicts after which a transaction asks the other writers of a busy server to wait. */
const MAX_ATTEMPTS = 8

/** The fewest servers for which a batch reads. */
const MIN_SERVERS_PER_BATCH = 8

/** Interval between two steps of the scan, and the time for which a consumer may delete its expired records itself. */
const SCAN_INTERVAL_MILLIS = 30 * 60_000

const SERVERS_PER_SCAN = 100

const wakeKey = ({ prefix }: TenantRuntime, name: string): Uint8Array => ExpiryAlarms.in(prefix, [name]).prefix

/** Makes the sweepers of a definition in this process read its expiry alarms. */
export const notifyExpiry = (tenant: TenantRuntime, name: string): void =>
  tenant.backend.notifier.notify(Bytes.toLatin1(wakeKey(tenant, name)))

/** Handles the due expiry alarms of the given shards, or of all, until the fiber is interrupted. */
export const runExpiry = (
  tenant: TenantRuntime,
  definition: Definition,
  getShards?: () => ReadonlyArray<number>
): Effect.Effect<never> => {
  // A few servers with many records fill a batch. It therefore reads for twice as many as the last one has handled.
  let serverCount = 0
  const process = (tx: Attempt, limit: number) => {
    const maxServers = Math.min(limit, Math.max(MIN_SERVERS_PER_BATCH, 2 * serverCount))
    return processDueAlarms(tx, definition, { shards: getShards?.(), maxServers, maxRows: limit })
  }
  return runSweeper(tenant, {
    component: "expiry",
    name: `${definition.name}: the expiry of idempotency records and waiting markers`,
    maxAttempts: MAX_ATTEMPTS,
    pollMillis: Math.min(POLL_INTERVAL_MILLIS, Math.max(MIN_DELAY_MILLIS, definition.idempotencyRetentionMillis)),
    minDelayMillis: MIN_DELAY_MILLIS,
    wakeKey: wakeKey(tenant, definition.name),
    pass: (batch) =>
      Effect.map(batch(process), (result) => {
        serverCount = result.serverCount
        return result.dueMillis
      })
  })
}

/** Starts the sweepers for a definition's started servers, unless they are already running in this tenant layer. */
export const startExpiry = (tenant: TenantRuntime, definition: Definition): Effect.Effect<void> => {
  const { name } = definition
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
  const sweepers = Effect.all([runExpiry(tenant, definition), scan], { concurrency: "unbounded" })
  return tenant.tasks.request(`expiry ${name}`, sweepers)
}

/** Checks up to `limit` servers from `cursor`, and returns the next cursor unless it has reached the last server. */
const setMissingAlarms = Effect.fnUntraced(
  function*(tx: Attempt, definition: DefinitionInfo, cursor: string | undefined, limit: number) {
    const page = yield* ServerSpace.children(tx, [], { within: [definition.name], cursor, limit })
    for (const { key } of page.items) {
      if (key === undefined) continue
      const keys = new ServerKeys(tx.prefix, key[1], definition)
      const [markerMillis, recordMillis] = yield* allReads([nextMarkerExpiry(tx, keys), nextExpiry(tx, keys)])
      yield* ensureExpiryDueBy(tx, keys, Math.min(markerMillis, Math.max(0, recordMillis) + SCAN_INTERVAL_MILLIS))
    }
    return page.cursor
  }
)

interface BatchBounds {
  readonly shards: ReadonlyArray<number> | undefined
  readonly maxServers: number
  /** The number of deleted rows after which the batch takes no further server. */
  readonly maxRows: number
}

/** Handles the earliest due alarms. `dueMillis` is the time at which the index should be read again. */
const processDueAlarms = Effect.fnUntraced(function*(
  tx: Attempt,
  definition: DefinitionInfo,
  { maxRows, maxServers, shards }: BatchBounds
) {
  const limit = tx.pageSize(1 + Math.ceil(maxServers / (shards?.length || SHARD_COUNT)))
  const pages = yield* readEachShard(tx, getIndexKeys(tx.prefix, definition.name), {
    index: ExpiryAlarms,
    limit,
    shards
  })
  const rows = pages.flat().sort((a, b) => dueMillisOf(a) - dueMillisOf(b))
  const due = rows.slice(0, maxServers).filter((row) => dueMillisOf(row) <= tx.timeMillis)
  // `expireEach` handles one server after another. A look-ahead fetches the reads of all of them together.
  if (due.length > 1) lookAheadOnMiss(tx, definition, () => () => expireEach(definition, due, maxRows))
  const movedTo = yield* expireEach(definition, due, maxRows)
  // A further alarm can follow the last one of a full page.
  const left = [...rows.slice(movedTo.length), ...pages.flatMap((page) => page[limit - 1] ?? [])]
  return { serverCount: movedTo.length, dueMillis: Math.min(...movedTo, ...left.map(dueMillisOf)) }
})

/** Handles alarms until it has deleted `maxRows` rows. Returns the time at which each of these servers is next due. */
const expireEach = Effect.fnUntraced(function*(
  definition: DefinitionInfo,
  alarms: ReadonlyArray<AlarmRow>,
  maxRows: number
) {
  const tx = yield* CurrentAttempt
  const times: Array<number> = []
  let rowCount = 0
  for (const { key, rawKey } of alarms) {
    if (rowCount >= maxRows) break
    tx.clear(rawKey)
    const swept = key && (yield* expireServerRows(tx, new ServerKeys(tx.prefix, key[2], definition)))
    rowCount += swept?.sweptCount ?? 0
    times.push(swept?.dueMillis ?? Infinity)
  }
  return times
})

/** Deletes expired rows of one server, and moves its expiry alarm to the next expiry. */
const expireServerRows = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys) {
  const agenda = yield* openAgenda(tx, keys)
  const { dueMillis: firstMillis, markersMillis, sweptCount } = yield* sweepExpired(tx, keys)
  const mayHaveConsumer = !keys.isDefinitionHosted && (yield* tx.get(keys.header, "snapshot")) !== undefined
  // A consumer deletes records itself, and a sweep at every expiry of a record would conflict with it.
  const nextMillis = mayHaveConsumer && firstMillis > tx.timeMillis
    ? Math.min(markersMillis, firstMillis + SCAN_INTERVAL_MILLIS)
    : firstMillis
  // A damaged entry in the expiry index can stay overdue forever. If nothing was deleted, delay the next alarm to avoid
  // a busy loop.
  const dueMillis = sweptCount === 0 ? Math.max(nextMillis, tx.timeMillis + POLL_INTERVAL_MILLIS) : nextMillis
  // The caller has cleared the entry, which must be written again even if its time stays the same.
  agenda.setExpiry(Infinity)
  agenda.setExpiry(Math.max(dueMillis, tx.timeMillis))
  yield* agenda.packIfUnused()
  return { sweptCount, dueMillis }
})
