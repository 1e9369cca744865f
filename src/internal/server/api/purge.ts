/**
 * Erases the servers under a tuid prefix. A kill deletes a server's state and queue. A purge also deletes its durable
 * actions (stored side effects, kept in its outbox), its events, and other rows that name its tuid.
 *
 * Owner: the calling fiber. A purge stores no progress: the rows that are left are the work that remains, so running it
 * again resumes it.
 *
 * 1. Servers are purged in groups. Each transaction kills the servers of a group and deletes their durable actions, and
 *    is repeated for the servers that had too many. A handler or an action that commits concurrently therefore
 *    conflicts, and cannot leave a message or an action behind.
 * 2. Servers are found through every key range that names a tuid, because a server can have rows but no state.
 * 3. A server of a later group can send a message to a server that is already purged. The scan is therefore repeated until it finds
 *    nothing, but at most `MAX_PASSES` times, because new messages create new servers.
 * 4. A kill leaves the entries of its server's idempotency records in the expiry index. They are erased after the last
 *    kill, and even if no server was found, because an earlier kill or a failed purge can have left them.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { validateFilterOptions } from "../../base/options/filterOptions.ts"
import { BatchSize } from "../../base/runtime/batchSize.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { recordMetric } from "../../base/telemetry/defects.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { traced } from "../../base/telemetry/tracing.ts"
import { limitLog } from "../../queue/notificationLog.ts"
import { decodeIndexTuid, getIndexKeys, LOG_NAMES, ServerList, shardPrefixes } from "../../queue/readyIndex.ts"
import { eraseAuditedServers } from "../../store/monitoring/auditRows.ts"
import * as Table from "../../store/table/table.ts"
import { CurrentTenant, type Tenant, type TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { exceedsStoreLimits } from "../../store/transaction/failures/failures.ts"
import { guardOperation } from "../../store/transaction/guards/operationGuard.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import type { InvalidOption } from "../definition/errors/errors.ts"
import type { AnyCodec } from "../definition/model/model.ts"
import { invalidOption } from "../definition/options/parse.ts"
import { getServerMetrics } from "../definition/telemetry/metrics.ts"
import { getEventKeys, getEventLogKeys } from "../features/events/layout.ts"
import { eraseProjectionErrors, readNonReceivers } from "../features/events/projectionRows.ts"
import { cleanKilledLog } from "../features/events/removal.ts"
import {
  type IndexLayout,
  IndexProblems,
  IndexSpace,
  readBackfill,
  readCatalog,
  ServerEntries,
  writeBackfill
} from "../features/indexes/storage.ts"
import { outboxTuidPrefixes, purgeOutbox, readJobScopes } from "../features/outbox/purge.ts"
import { eraseStaleEntries } from "../storage/expiry/staleEntries.ts"
import { ServerKeys, serversPrefix } from "../storage/layout/layout.ts"
import { removeAll } from "./kill.ts"
import { checkPrefix } from "./validation.ts"

/** Maximum number of scans. Messages can create purged servers again, so a scan may never come up empty. */
const MAX_PASSES = 3

/** Maximum number of servers in a group, and of rows per read of the scan. */
const GROUP_SIZE = 32

/** Number of durable actions that one transaction deletes. It reads each, with up to 100 kB. */
const MAX_ACTIONS = 128

/** Number of index problems (rows that say why a server could not be indexed) that one transaction reads. */
const PROBLEMS_PER_PAGE = 200

/** The part of a key range that the scan has not read. A tuid follows `parent` in each key. */
interface Scan extends Tuple.KeyRange {
  readonly parent: Uint8Array
}

/** Scans every key range that names a tuid, because a server can have rows but no state. */
const makeScans = Effect.fnUntraced(function*(tx: Attempt, name: string, prefix: Tuple.Tuple) {
  const parents = [
    Tuple.pack([name], serversPrefix(tx.prefix)),
    getEventKeys(tx.prefix, name).logs,
    ...yield* outboxTuidPrefixes(tx, name),
    ...shardPrefixes(getIndexKeys(tx.prefix, name))
  ]
  const scans = parents.map((parent): Scan => ({ parent, ...Ranges.nestedSubtree(prefix, parent) }))
  return yield* Effect.filter(
    scans,
    ({ begin, end }) => Effect.map(tx.getRange(begin, end, { limit: 1, snapshot: true }), (rows) => rows.length > 0),
    { concurrency: "unbounded" }
  )
})

/** Returns whether a purge would find a server. */
export const hasServers = (tx: Attempt, name: string, prefix: Tuple.Tuple): Effect.Effect<boolean> =>
  Effect.map(makeScans(tx, name, prefix), (scans) => scans.length > 0)

/** Reads the next group of tuids, and the rest of the scan if there is one. Skips the other rows of each server. */
const readGroup = Effect.fnUntraced(function*(tx: Attempt, { begin, end, parent }: Scan) {
  const tuids: Array<Tuple.Tuple> = []
  while (tuids.length < GROUP_SIZE) {
    const limit = tx.pageSize(GROUP_SIZE - tuids.length)
    const rows = yield* tx.getRange(begin, end, { limit, snapshot: true })
    for (const { key } of rows) {
      if (Buffer.compare(key, begin) < 0) continue
      const tuid = decodeIndexTuid(key, parent)
      if (tuid !== undefined) tuids.push(tuid)
      begin = tuid === undefined ? keyAfter(key) : Ranges.endOf(Tuple.pack([tuid], parent))
    }
    if (rows.length < limit) return { tuids, rest: undefined }
  }
  return { tuids, rest: { begin, end, parent } }
})

/** Deletes the events of a killed server. The kill itself only hides them from readers. */
const deleteEvents = (tenant: TenantRuntime, name: string, tuid: Tuple.Tuple) =>
  Effect.repeat(runTransaction(tenant, (tx) => cleanKilledLog(tx, getEventLogKeys(tx.prefix, name, tuid))), {
    until: ({ isDone }) => isDone
  })

/**
 * Kills servers and deletes their durable actions and events. All count as hosted, because clearing the index entries of
 * a hosted server is harmless for a started one.
 */
const purgeGroup = Effect.fnUntraced(function*(tenant: TenantRuntime, name: string, tuids: ReadonlyArray<Tuple.Tuple>) {
  const definition = { name, hosted: true }
  let servers = tuids.map((tuid) => ({ definition, tenant, keys: new ServerKeys(tenant.prefix, tuid, definition) }))
  while (servers.length > 0) {
    const group = servers
    const limit = Math.floor(MAX_ACTIONS / group.length)
    const unfinished = withAttempt(Effect.fnUntraced(function*(tx: Attempt) {
      const jobScopes = yield* readJobScopes(tx, name)
      const purges = group.map(({ keys }) => purgeOutbox(tx, name, jobScopes, keys.tuid, tx.pageSize(limit)))
      const isDone = yield* Effect.all(purges, { concurrency: "unbounded" })
      return group.filter((_, index) => !isDone[index])
    }))
    const [withEvents, rest] = yield* removeAll(tenant, group, unfinished)
    yield* Effect.forEach(withEvents, ({ keys }) => deleteEvents(tenant, name, keys.tuid), { concurrency: 8 })
    servers = rest
  }
})

/** Purges servers. Groups become smaller if their index entries or waiting calls exceed one transaction. */
const purgeAll = Effect.fnUntraced(function*(tenant: TenantRuntime, name: string, tuids: ReadonlyArray<Tuple.Tuple>) {
  const size = new BatchSize(tuids.length)
  for (let done = 0; done < tuids.length;) {
    const purgeNext = (limit: number) => Effect.as(purgeGroup(tenant, name, tuids.slice(done, done + limit)), limit)
    done += yield* size.fit(purgeNext, exceedsStoreLimits)
  }
})

/**
 * Building (backfilling) or dropping an index scans the servers, and stores the last tuid that it reached. If that tuid
 * is purged, this replaces it with the last one before the prefix.
 */
const rewindScan = Effect.fnUntraced(function*(tx: Attempt, name: string, layout: IndexLayout, prefix: Tuple.Tuple) {
  const last = (yield* readBackfill(tx, layout))?.last
  if (last === undefined || !Ranges.inSubtree(Tuple.pack(last), Tuple.pack(prefix))) return
  const servers = ServerList.in(tx.prefix, [name])
  const end = Ranges.nestedSubtree(prefix, servers.prefix).begin
  const [previous] = yield* servers.range(tx, { end, limit: 1, reverse: true })
  writeBackfill(tx, layout, previous?.key?.[0])
})

/**
 * Removes the purged tuids from the indexes' backfill positions and problem rows. If a problem says that server A wants
 * a unique key that a purged server holds, it is deleted, and A is marked so that a host indexes it again.
 */
const cleanIndexes = Effect.fnUntraced(function*(tenant: TenantRuntime, name: string, prefix: Tuple.Tuple) {
  const packedPrefix = Tuple.pack(prefix)
  for (const { id } of yield* runTransaction(tenant, (tx) => readCatalog(tx, name, "snapshot"))) {
    const layout = IndexSpace.at(tenant.prefix, [name, id])
    yield* runTransaction(tenant, (tx) => rewindScan(tx, name, layout, prefix))
    const cleanPage = Effect.fnUntraced(function*(tx: Attempt, cursor: string | undefined) {
      const page = yield* IndexProblems.of(layout).page(tx, { cursor, limit: PROBLEMS_PER_PAGE, snapshot: false })
      for (const { key: [tuid], rawKey, value: { holder } } of page.items.filter(Table.isIntact)) {
        if (holder === undefined || !Ranges.inSubtree(Tuple.pack(holder), packedPrefix)) continue
        tx.clear(rawKey)
        new ServerEntries(tx, new ServerKeys(tx.prefix, tuid, { name, hosted: true }), id).mark()
      }
      return page.cursor
    })
    let cursor: string | undefined
    do cursor = yield* runTransaction(tenant, (tx) => cleanPage(tx, cursor))
    while (cursor !== undefined)
  }
})

/** Purges the servers that one scan finds, and returns their number. */
const runPass = Effect.fnUntraced(
  function*(tenant: TenantRuntime, name: string, prefix: Tuple.Tuple, onProgress?: (count: number) => void) {
    let count = 0
    for (const first of yield* runTransaction(tenant, (tx) => makeScans(tx, name, prefix))) {
      let scan: Scan | undefined = first
      while (scan !== undefined) {
        const current: Scan = scan
        const { rest, tuids } = yield* runTransaction(tenant, (tx) => readGroup(tx, current))
        yield* purgeAll(tenant, name, tuids)
        yield* recordMetric(getServerMetrics(name).purged, tuids.length)
        count += tuids.length
        onProgress?.(count)
        scan = rest
      }
    }
    return count
  }
)

/**
 * Warns of the projections (consumers of events) without `onDelete`. They keep what they derived from the purged
 * servers, and miss the events that they had not consumed.
 */
const warnOfProjections = Effect.fnUntraced(function*(tenant: TenantRuntime, name: string) {
  const others = yield* runTransaction(tenant, (tx) => readNonReceivers(tx, getEventKeys(tx.prefix, name)))
  if (others.length === 0) return
  yield* logWarning(
    `${name}: the projections ${JSON.stringify(others)} have no onDelete, so they keep what they have derived from ` +
      "the purged servers, and do not receive the events that they had not consumed. Give each the option onDelete"
  )
})

/** Validates the options of a purge. A missing or misspelled prefix must not select all servers. */
const checkPurgeOptions = (
  name: string,
  options: unknown,
  schema?: AnyCodec
): Effect.Effect<Tuple.Tuple, InvalidOption> => {
  const invalid = validateFilterOptions(options, ["prefix"])
  if (invalid !== undefined) return invalidOption(name, invalid.option, invalid.problem)
  return checkPrefix(name, schema, (options as { readonly prefix: unknown }).prefix)
}

/** Implements `purge`. Returns the number of servers that the first pass found. */
export const purge = (
  name: string,
  options: unknown,
  schema?: AnyCodec,
  onProgress?: (count: number) => void
): Effect.Effect<number, InvalidOption | BackendError, Tenant> => {
  const run = Effect.fnUntraced(function*(tenant: TenantRuntime) {
    const prefix = yield* checkPurgeOptions(name, options, schema)
    const count = yield* runPass(tenant, name, prefix, onProgress)
    let found = count
    for (let passes = 1; found > 0 && passes < MAX_PASSES; passes++) {
      found = yield* runPass(tenant, name, prefix)
    }
    yield* eraseStaleEntries(tenant, name, prefix)
    yield* cleanIndexes(tenant, name, prefix)
    yield* Effect.repeat(runTransaction(tenant, (tx) => eraseAuditedServers(tx, name, prefix)), {
      while: (hasMore) => hasMore
    })
    yield* runTransaction(tenant, (tx) => eraseProjectionErrors(tx, name))
    if (count > 0) yield* warnOfProjections(tenant, name)
    yield* tenant.pendingReplies.trim
    // The notification logs contain tuids.
    const indexes = getIndexKeys(tenant.prefix, name)
    yield* runTransaction(tenant, (tx) => allReads(LOG_NAMES.map((log) => limitLog(tx, indexes.log(log), 0))))
    return count
  })
  // The span omits the prefix, because it identifies the data that is being erased.
  const span = () => ({ name: `purge ${name}`, attributes: { server: name } })
  return guardOperation(
    "purge",
    Effect.flatMap(CurrentTenant, (tenant) => traced(run(tenant), span))
  )
}
