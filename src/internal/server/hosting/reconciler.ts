/**
 * A slow background scan that repairs what would otherwise leave a hosted server waiting forever. Hosts never look into
 * every server. They find one only by its _ready marker_, the key that says that it has work now, or by its _alarm_,
 * which says when it will. About once a minute, a _pass_ checks a few rows for three faults:
 *
 * - A server has messages but no ready marker. Or it has no alarm for a timer, or for deleting the expired key of a
 *   caller that awaited a reply (a _waiting marker_).
 * - An alarm is _skewed_: further ahead than its repeating timer allows. If a process whose clock is a year ahead sets
 *   an hourly timer, that timer would be silent for a year. The pass fires the alarm.
 * - A transaction that kept conflicting has asked a server's other writers to wait, and has ended without deleting that
 *   _backoff request_.
 *
 * Owner: one fiber per tenant layer. It starts with the layer's first host, runs in the layer's scope and survives
 * store failures.
 *
 * 1. A pass normally costs a fixed number of reads, whatever the number of servers, and need not run on time. It reads more in
 *    two cases. If a page of alarms contains a skewed alarm, the pass also reads the next page. If this process's clock
 *    was set back, the pass reads all alarms.
 * 2. Each pass continues the scan of the servers, and the scan of each definition's alarms. A scan that reaches its end
 *    starts again. The passes stop when the tenant has had no commit for a whole _round_: the time until every scan has
 *    covered everything once. (Scans of different lengths may never end in the same pass.)
 * 3. Tenant layers that have written since their last pass share a stored cursor. An idle one keeps its cursor in
 *    memory, because storing it would be a commit, and would keep the others scanning.
 * 4. The reconciler does no work of a server, but marks it ready or sets its alarm. Marking a server that has no work
 *    costs one empty batch.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { MAX_CLOCK_SKEW_MILLIS } from "../../base/recurrence/missed.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import { readNotificationCounts } from "../../queue/notificationLog.ts"
import * as Queue from "../../queue/queue.ts"
import { getIndexKeys, type IndexKeys, markReady, SHARD_COUNT } from "../../queue/readyIndex.ts"
import { CurrentLocalHosts } from "../../store/messaging/localHosts.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { runSweeper } from "../../store/tenant/sweeper.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../store/transaction/attempt/service.ts"
import { runTransaction, transact } from "../../store/transaction/retries/retryLoop.ts"
import { ensureExpiryDueBy, openAgenda, readAgenda } from "../storage/agenda/access.ts"
import { nextWaitingMarkerExpiry } from "../storage/expiry/waitingMarkerExpiry.ts"
import { type Address, Backoff, firstServer, ServerKeys, serversPrefix } from "../storage/layout/layout.ts"
import { alarmKey, type AlarmRow, Alarms, dueMillisOf, readEachShard, shardRange } from "../storage/rows/alarmIndex.ts"
import * as Header from "../storage/rows/header.ts"
import { findSkewedTimers } from "../storage/timers/fire.ts"
import { readFirstDue } from "../storage/timers/read.ts"

/** Average interval between a process's passes, and so the time to find a skewed alarm. */
const PASS_INTERVAL_MILLIS = 60_000

/** Number of servers checked in one pass. */
const SERVERS_PER_PASS = 10

/** Number of alarms read in one transaction. */
const ALARMS_PER_PAGE = 10

/** Number of a definition's backoff requests that one pass checks. */
const BACKOFFS_PER_PASS = 100

/** A backoff request that stays for this long has outlasted the longest backoff and the attempt for which it was made. */
const ABANDONED_BACKOFF_MILLIS = 10_000

/**
 * Starts the tenant layer's reconciler unless it is already running. Passes are skipped while the layer has no hosts.
 */
export const startReconciler = (tenant: TenantRuntime): Effect.Effect<void> =>
  tenant.tasks.request("reconciler", reconcileLoop(tenant))

/**
 * The state of the alarm scans, by definition name. An alarm's key is `[shard, due time, tuid]`, where a shard is a
 * group of servers.
 */
interface AlarmScans {
  readonly cursors: Map<string, Uint8Array>
  /** The stored counts of notifications to hosts at the last check. A change means that there may be new alarms. */
  readonly counts: Map<string, string>
}

/** The position of the server scan. */
interface ServerScan {
  readonly cursor: Uint8Array | undefined
  /** Whether the scan has been at the first server in this round. */
  readonly hasSeenFirst: boolean
  /** Whether it has since reached the last server. */
  readonly hasSeenAll: boolean
}

const reconcileLoop = Effect.fnUntraced(function*(tenant: TenantRuntime): Effect.fn.Return<never> {
  const alarmScans: AlarmScans = { cursors: new Map(), counts: new Map() }
  const hosts = Context.get(tenant.services, CurrentLocalHosts)
  const clock = yield* Clock.Clock
  let previousOffset = clockOffset(clock)
  const isClockSetBack = () => previousOffset - clockOffset(clock) > MAX_CLOCK_SKEW_MILLIS
  let scan: ServerScan = { cursor: undefined, hasSeenFirst: true, hasSeenAll: true }
  // Their alarms are still to be covered in this round.
  let uncoveredDefinitions: ReadonlyArray<string> = []
  const hasRoundEnded = () => scan.hasSeenAll && uncoveredDefinitions.length === 0
  let writesAtLastPass = tenant.writes.count
  const pass = Effect.gen(function*() {
    const hosted = [...hosts?.keys() ?? []]
    if (hosted.length === 0) return
    if (hasRoundEnded()) {
      scan = { ...scan, hasSeenFirst: false, hasSeenAll: false }
      alarmScans.cursors.clear()
      uncoveredDefinitions = hosted
    }
    const offset = clockOffset(clock)
    const isFullScan = isClockSetBack()
    const isIdle = writesAtLastPass === tenant.writes.count
    writesAtLastPass = tenant.writes.count
    // A pass is idempotent, so it needs no commit marker to tell whether an unanswered commit was applied.
    const target = { ...tenant, commitMarkers: undefined }
    scan = yield* transact(target, reconcileServers(new Set(hosted), scan, { isIdle }), { isPoll: true })
    for (const name of hosted) yield* reconcileAlarms(target, name, alarmScans, { isFullScan })
    uncoveredDefinitions = uncoveredDefinitions.filter((name) => hosted.includes(name) && alarmScans.cursors.has(name))
    previousOffset = offset
    yield* clearAbandonedBackoffs(target, hosted)
  })
  return yield* runSweeper(tenant, {
    component: "hosts",
    name: "the reconciler",
    pollMillis: PASS_INTERVAL_MILLIS,
    isJittered: true,
    firstPollMillis: PASS_INTERVAL_MILLIS,
    isCaughtUp: () => hosts === undefined || hosts.size === 0 || (hasRoundEnded() && !isClockSetBack()),
    pass: () => Effect.as(pass, Infinity)
  })
})

/**
 * A transaction that has requested a backoff can end without a write, or crash. The server's next writer then clears the request,
 * but there may be none. Clearing a request that is in use would make its transaction conflict.
 */
const clearAbandonedBackoffs = Effect.fnUntraced(function*(tenant: TenantRuntime, names: ReadonlyArray<string>) {
  const read = (tx: Attempt) =>
    allReads(names.map((name) => Backoff.in(tx.prefix, [name]).range(tx, { limit: BACKOFFS_PER_PASS, snapshot: true })))
  const requests = (yield* runTransaction(tenant, read)).flat()
  if (requests.length === 0) return
  yield* Effect.sleep(ABANDONED_BACKOFF_MILLIS)
  const clearUnchanged = Effect.fnUntraced(function*(tx: Attempt) {
    const ids = new Set(requests.map(({ value }) => value?.id))
    // A request is only advice, so clearing one that is written concurrently does less harm than conflicts would.
    for (const { rawKey, value } of (yield* read(tx)).flat()) if (ids.has(value?.id)) tx.clear(rawKey)
  })
  yield* runTransaction(tenant, clearUnchanged)
})

/** Wall-clock time minus monotonic time. The value changes when the wall clock is adjusted. */
const clockOffset = (clock: Clock.Clock): number => clock.currentTimeMillisUnsafe() - monotonicMillis(clock)

export const ReconcilerCursor = Table.make(Table.Library, "reconciler", {
  key: [],
  value: Value.bytes,
  about: "The key at which the reconciler's scan of the servers continues."
})

/** Checks the next `SERVERS_PER_PASS` servers. An idle layer stores no cursor, because that commit would keep others scanning. */
const reconcileServers = Effect.fnUntraced(
  function*(
    hosted: ReadonlySet<string>,
    scan: ServerScan,
    { isIdle }: { readonly isIdle: boolean }
  ): Effect.fn.Return<ServerScan, never, Transaction> {
    const tx = yield* CurrentAttempt
    const { begin, end } = Tuple.range([], serversPrefix(tx.prefix))
    const stored = ReconcilerCursor.in(tx.prefix, [])
    const ownCursor = isIdle ? scan.cursor : undefined
    const start = ownCursor ?? (yield* stored.get(tx, [])) ?? begin
    let cursor = start
    for (let count = 0; count < SERVERS_PER_PASS; count++) {
      const found = yield* firstServer(tx, { begin: cursor, end })
      cursor = found?.next ?? begin
      if (found === undefined) break
      if (found.address !== undefined && hosted.has(found.address.name)) yield* reconcileServer(tx, found.address)
    }
    if (!isIdle && !Tuple.equalsBytes(cursor, start)) stored.set(tx, [], cursor)
    const hasSeenFirst = scan.hasSeenFirst || Tuple.equalsBytes(start, begin)
    return { cursor, hasSeenFirst, hasSeenAll: scan.hasSeenAll || (hasSeenFirst && cursor === begin) }
  }
)

/** Marks a server ready if it has pending work but no ready marker, or a timer but no alarm. */
const reconcileServer = Effect.fnUntraced(function*(tx: Attempt, { name, tuid }: Address) {
  const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: true })
  const [readyMarker, header, [item], expiryMillis, dueMillis] = yield* allReads([
    tx.get(keys.ref.readyKey, "snapshot"),
    tx.get(keys.header, "snapshot"),
    Queue.peek(tx, keys, 1),
    nextWaitingMarkerExpiry(tx, keys),
    readFirstDue(tx, keys)
  ])
  // The waiting markers of a ready server are normally about to be cleared by their replies.
  if (readyMarker === undefined || expiryMillis <= tx.timeMillis) yield* ensureExpiryDueBy(tx, keys, expiryMillis)
  if (readyMarker !== undefined) return
  if (item !== undefined || Header.countLockedMessages(Header.tryDecode(header)) > 0) return markReady(tx, keys.ref)
  if (dueMillis === Infinity) return
  const { alarmMillis = Infinity } = yield* readAgenda(tx, keys)
  const hasAlarm = alarmMillis <= dueMillis &&
    (yield* tx.get(alarmKey(keys.ref, alarmMillis), "snapshot")) !== undefined
  if (!hasAlarm) yield* fireAlarm(tx, keys)
})

/** Fires a server's alarm, which marks it ready. The agenda is the server's row with its timers and its alarm. */
const fireAlarm = (tx: Attempt, keys: ServerKeys) => Effect.map(openAgenda(tx, keys), (agenda) => agenda.fireAlarm())

/**
 * Finds skewed alarms and marks their servers ready. It continues a backward scan of the alarm index where the previous
 * pass stopped, and checks the latest alarms, those due furthest in the future, which are the most likely to be skewed.
 */
const reconcileAlarms = Effect.fnUntraced(
  function*(
    tenant: TenantRuntime,
    name: string,
    { counts, cursors }: AlarmScans,
    { isFullScan }: { readonly isFullScan: boolean }
  ) {
    const indexes = getIndexKeys(tenant.prefix, name)
    const scan = Effect.fnUntraced(function*(start: Uint8Array | undefined) {
      let page = yield* runTransaction(tenant, (tx) => reconcileAlarmPage(tx, indexes, start))
      while (page.next !== undefined) {
        if (!isFullScan && !page.foundSkewed) break
        const { next } = page
        page = yield* runTransaction(tenant, (tx) => reconcileAlarmPage(tx, indexes, next))
      }
      return page.next
    })
    const cursor = isFullScan ? undefined : cursors.get(name)
    const nextCursor = yield* scan(cursor)
    if (nextCursor === undefined) cursors.delete(name)
    else cursors.set(name, nextCursor)
    const hasSeenAll = cursor === undefined && nextCursor === undefined
    if (hasSeenAll) return
    const latest = yield* runTransaction(tenant, (tx) => reconcileLatestAlarms(tx, indexes, counts.get(name)))
    for (let shard = 0; latest.foundSkewed && shard < SHARD_COUNT; shard++) yield* scan(shardRange(indexes, shard).end)
    counts.set(name, latest.counts)
  }
)

/** Checks the latest alarms. That takes a read of each shard, and is left out unless a host has been notified meanwhile. */
const reconcileLatestAlarms = Effect.fnUntraced(
  function*(tx: Attempt, indexes: IndexKeys, previousCounts: string | undefined) {
    const counts = yield* readNotificationCounts(tx, indexes)
    const shards = counts === previousCounts
      ? []
      : yield* readEachShard(tx, indexes, { limit: ALARMS_PER_PAGE, reverse: true })
    const rows = shards.flat().sort((a, b) => dueMillisOf(b) - dueMillisOf(a)).slice(0, ALARMS_PER_PAGE)
    return { counts, foundSkewed: yield* fireSkewedAlarms(tx, indexes, rows) }
  }
)

/** Checks one page of alarms, backwards from `end` or from the end of the index. `next` is the end of the next page. */
const reconcileAlarmPage = Effect.fnUntraced(function*(tx: Attempt, indexes: IndexKeys, end: Uint8Array | undefined) {
  const rows = yield* Alarms.of(indexes).range(tx, { end, limit: ALARMS_PER_PAGE, reverse: true, snapshot: true })
  return { foundSkewed: yield* fireSkewedAlarms(tx, indexes, rows), next: rows[ALARMS_PER_PAGE - 1]?.rawKey }
})

/** Returns whether any of the alarms was skewed. */
const fireSkewedAlarms = Effect.fnUntraced(function*(tx: Attempt, { name }: IndexKeys, rows: ReadonlyArray<AlarmRow>) {
  let foundSkewed = false
  for (const { key, rawKey } of rows.filter(Table.isIntact)) {
    const keys = new ServerKeys(tx.prefix, key[2], { name, hosted: true })
    if ((yield* findSkewedTimers(tx, keys)).length === 0) continue
    foundSkewed = true
    // Read the alarm with a read conflict. It no longer exists if the server was killed or another process fired it.
    if ((yield* tx.get(rawKey)) !== undefined) yield* fireAlarm(tx, keys)
  }
  return foundSkewed
})
