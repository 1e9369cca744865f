/**
 * Deletes the expired idempotency records of started servers that have terminated, and so have no consumer or host to
 * do it. Termination writes an alarm to the definition's alarm index, and the next start of the server deletes that
 * alarm.
 *
 * Owner: one fiber per definition and tenant layer. It runs in the layer's scope, from the first start of one of the
 * definition's servers.
 *
 * 1. A server's alarm is read with a read conflict, so only one of several processes handles it.
 * 2. If the manifest says that the definition is hosted, its alarms are left to its hosts, because they also represent
 *    timers.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Latch from "effect/Latch"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { backgroundLoop, cappedBackoff } from "../../runtime/backgroundLoop.ts"
import { sleepBeforePoll } from "../../runtime/polling.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { requestTask } from "../../tenant/tasks.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { decodeAlarm, decodeAlarmKey, moveAlarm } from "../storage/alarmIndex.ts"
import { sweep } from "../storage/idempotencyRecords.ts"
import { ServerKeys } from "../storage/layout.ts"
import * as Manifest from "../storage/manifest.ts"
import { decodeIndexTuid, getIndexKeys } from "../storage/readyIndex.ts"

/** Interval at which the alarm index is polled for servers that terminated in other processes, in milliseconds. */
const POLL_INTERVAL_MILLIS = 60_000

/** Maximum number of servers per transaction. Up to 100 records are deleted for each server. */
const MAX_SERVERS_PER_BATCH = 20

/** The latch that wakes each expiry fiber, by definition name. */
const latches = memoize((_tenant: TenantRuntime) => new Map<string, Latch.Latch>())

/** Wakes the expiry fiber of a definition after this process has written an alarm. */
export const notifyExpiry = (tenant: TenantRuntime, name: string): void => void latches(tenant).get(name)?.openUnsafe()

/** Starts the expiry fiber of a definition, unless it is already running in this tenant layer. */
export const startExpiry = (tenant: TenantRuntime, name: string): Effect.Effect<void> => {
  const step = Effect.gen(function*() {
    const latch = Latch.makeUnsafe(false)
    latches(tenant).set(name, latch)
    const waitMillis = yield* transact(tenant, processDueAlarms(name))
    if (waitMillis <= 0) return
    const due = Effect.sleep(Math.ceil(waitMillis))
    yield* Effect.raceAllFirst([latch.await, sleepBeforePoll(POLL_INTERVAL_MILLIS), due])
  })
  const retry = cappedBackoff("1 second", POLL_INTERVAL_MILLIS)
  const options = { component: "expiry", name: `${name}: the expiry of idempotency records`, retry } as const
  return requestTask(tenant, `expiry ${name}`, backgroundLoop(options, step))
}

/**
 * Processes up to `MAX_SERVERS_PER_BATCH` due alarms. Returns the delay in milliseconds before the alarm index should
 * be read again.
 */
const processDueAlarms = Effect.fnUntraced(function*(name: string): Effect.fn.Return<number, never, Transaction> {
  const tx = yield* CurrentAttempt
  const { alarms } = getIndexKeys(tx.prefix, name)
  const { begin, end } = Tuple.range([], alarms)
  const rows = yield* tx.getRange(begin, end, { limit: MAX_SERVERS_PER_BATCH, snapshot: true })
  if (rows.length === 0) return Infinity
  if (Manifest.decode(yield* tx.get(Manifest.manifestKey(tx.prefix, name), true))?.hosted === true) return Infinity
  for (const [index, { key }] of rows.entries()) {
    const millis = decodeAlarmKey(key, alarms)
    if (millis > tx.timeMillis) return index === 0 ? millis - tx.timeMillis : 0
    tx.clear(key)
    const tuid = decodeIndexTuid(key, alarms, 1)
    if (tuid !== undefined) yield* expireServerRecords(tx, new ServerKeys(tx.prefix, tuid, { name, hosted: false }))
  }
  return 0
})

/** Deletes expired records of one server, and moves its alarm to the next expiry (invariant 1). */
const expireServerRecords = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys) {
  const alarmMillis = decodeAlarm(yield* tx.get(keys.alarm))
  if (alarmMillis === undefined) return
  const { sweptCount, dueMillis } = yield* sweep(tx, keys)
  // A damaged entry in the expiry index can stay overdue forever. If nothing was deleted, delay the next alarm to avoid
  // a busy loop.
  const earliest = tx.timeMillis + (sweptCount === 0 ? POLL_INTERVAL_MILLIS : 0)
  moveAlarm(tx, keys, alarmMillis, dueMillis === Infinity ? undefined : Math.max(dueMillis, earliest))
})
