/**
 * Says whether a host still has work, so that a test does not assert too early, and `Tenant.runUntilIdle` does not
 * return while messages wait (`store/tenant/idleChecks.ts`).
 *
 * The host's memory is not enough for that, because the host may not have been notified of all work yet. So this module
 * also reads the store: the _ready markers_, which name the servers with work, and the _alarms_, which say when their
 * timers are due and their records expire.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { getIndexKeys, ReadyMarkers } from "../../queue/readyIndex.ts"
import * as Table from "../../store/table/table.ts"
import { type DueCheck, type IdleCheck, NOW } from "../../store/tenant/idleChecks.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { describeStoredWork, isRunning, readDueMillis, RUNNING_WORK } from "../core/consumer/pendingWork.ts"
import { readExpiryMillis } from "../storage/expiry/expiry.ts"
import { formatTuid, ServerKeys } from "../storage/layout/layout.ts"
import { dueMillisOf, readNextAlarms } from "../storage/rows/alarmIndex.ts"
import type { Host } from "./host.ts"

/** Number of lines after which a check reads no further servers. */
const MAX_LINES = 20

/** Describes the work of the definition's ready servers, whichever host they are placed on, and a due alarm. */
const describeReadyServers = Effect.fnUntraced(function*(tx: Attempt, host: Host) {
  const { definition } = host
  const indexes = getIndexKeys(tx.prefix, definition.name)
  const lines: Array<string> = []
  const describedServers = new Set<string>()
  // A ready marker alone is not work, because a busy server keeps its marker for some time.
  for (const { key } of yield* ReadyMarkers.of(indexes).range(tx, { snapshot: true })) {
    // The key is `[shard, tuid]`, or `undefined` if it is damaged.
    const tuid = key?.[1]
    if (tuid === undefined) continue
    const keys = new ServerKeys(tx.prefix, tuid, definition)
    const name = `${definition.name} ${formatTuid(tuid)}`
    const work = yield* describeStoredWork(tx, keys, name)
    if (work.length > 0) describedServers.add(name)
    lines.push(...work)
    if (lines.length >= MAX_LINES) break
  }
  if ((yield* readExpiryMillis(tx, host.tenant, host.definition.name)) <= tx.timeMillis) {
    lines.push(`${definition.name}: expired rows are being deleted`)
  }
  const [alarm] = yield* readNextAlarms(tx, indexes)
  const isDue = alarm !== undefined && dueMillisOf(alarm) <= tx.timeMillis
  return { describedServers, lines: isDue ? [...lines, `${definition.name}: a timer is due`] : lines }
})

/** For tests: describes each piece of unfinished work in one line. The host is idle if there is none. */
export const checkHost = (host: Host): IdleCheck =>
  Effect.map(runTransaction(host.tenant, (tx) => describeReadyServers(tx, host)), ({ describedServers, lines }) => {
    const running = host.activations.servers.filter(({ inFlight, name }) =>
      !inFlight.isIdle && !describedServers.has(name)
    )
    return [...lines, ...running.map(({ name }) => `${name}: ${RUNNING_WORK}`)]
  })

/** Number of ready servers that one transaction of `findDueMillis` reads. */
const PAGE_ROWS = 32

/**
 * Returns the earliest due time of the alarms and of the ready servers from the key `begin` on. It wakes the host for
 * the due work that it finds, and then reads no further page.
 */
const findDueMillis = (host: Host, begin?: Uint8Array): Effect.Effect<number, BackendError> => {
  const read = Effect.fnUntraced(function*(tx: Attempt) {
    const indexes = getIndexKeys(tx.prefix, host.definition.name)
    const [[alarm], expiryMillis, rows] = yield* allReads([
      readNextAlarms(tx, indexes),
      readExpiryMillis(tx, host.tenant, host.definition.name),
      ReadyMarkers.of(indexes).range(tx, { begin, limit: PAGE_ROWS, snapshot: true })
    ])
    const alarmMillis = alarm === undefined ? Infinity : dueMillisOf(alarm)
    if (alarmMillis <= tx.timeMillis) host.scanAlarms()
    const times = yield* allReads(
      rows.filter(Table.isIntact).map(({ key: [, tuid], value }) => {
        const keys = new ServerKeys(tx.prefix, tuid, host.definition)
        const packed = Tuple.pack(tuid)
        const server = host.activations.get(packed)?.server
        return Effect.map(readDueMillis(tx, keys, host.config.options.lockTimeoutMillis, server), (millis) => {
          if (millis <= tx.timeMillis) host.resume(packed, value)
          return millis
        })
      })
    )
    const millis = Math.min(alarmMillis, ...times)
    return {
      millis: Math.min(millis, expiryMillis),
      continueAfter: millis > tx.timeMillis ? rows[PAGE_ROWS - 1] : undefined
    }
  })
  return Effect.flatMap(runTransaction(host.tenant, read), ({ continueAfter, millis }) =>
    continueAfter === undefined
      ? Effect.succeed(millis)
      : Effect.map(findDueMillis(host, keyAfter(continueAfter.rawKey)), (rest) => Math.min(millis, rest)))
}

/**
 * For `Tenant.runUntilIdle`: returns the time of the host's next work, and starts what is due. The other hosts may be
 * dead or frozen, so this one takes all servers (`placeAll`) until that call's scope closes.
 */
export const dueOfHost = (host: Host): DueCheck => (callScope) =>
  Effect.flatMap(
    Effect.andThen(host.placeAll(callScope), Clock.currentTimeMillis),
    (now) =>
      host.activations.servers.some((server) => isRunning(server, now)) ? Effect.succeed(NOW) : findDueMillis(host)
  )
