/**
 * Deletes the expired idempotency records of terminated started servers, which have no consumer and no host to do it.
 * Termination leaves a wake-up in the index of the definition, and the next start of the server takes it back.
 *
 * Owner: one fiber per started definition and tenant layer, in the layer's scope, from the definition's first start on.
 *
 * 1. A server's wake-up is read for conflict, so one of several processes handles it.
 * 2. The wake-ups of a definition that is recorded as hosted belong to its hosts: they also stand for timers.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { sweep } from "../storage/idempotencyRecords.ts"
import { ServerKeys } from "../storage/layout.ts"
import * as Manifest from "../storage/manifest.ts"
import { decodeAlarm, moveAlarm } from "../storage/alarmIndex.ts"
import { getIndexKeys, decodeIndexTuid } from "../storage/readyIndex.ts"

/** How often the index is read for servers that terminated in other processes. */
const POLL_INTERVAL_MILLIS = 60_000

/** Servers per transaction. Each deletes up to 100 records. */
const MAX_SERVERS_PER_BATCH = 20

/** The latch that wakes each fiber, by tenant layer and definition name. */
const latches = new WeakMap<object, Map<string, Latch.Latch>>()

/** Starts the fiber of a definition, unless the tenant layer has it. */
export const startExpiry = (tenant: TenantRuntime, name: string): Effect.Effect<void> =>
  Effect.suspend(() => {
    let byName = latches.get(tenant)
    if (byName === undefined) latches.set(tenant, byName = new Map())
    if (byName.has(name)) return Effect.void
    const latch = Latch.makeUnsafe(false)
    byName.set(name, latch)
    const run = keepRunning("expiry", `${name}: the expiry of idempotency records`, loop(tenant, name, latch))
    return Effect.asVoid(Effect.forkIn(Effect.interruptible(run), tenant.scope))
  })

/** Tells the fiber of a definition that this process has written a wake-up. */
export const notifyExpiry = (tenant: TenantRuntime, name: string): void =>
  void latches.get(tenant)?.get(name)?.openUnsafe()

const loop = Effect.fnUntraced(function*(tenant: TenantRuntime, name: string, latch: Latch.Latch) {
  for (;;) {
    latch.closeUnsafe()
    const waitMillis = yield* Effect.catch(
      transact(tenant, expireBatch(name)),
      (error) =>
        Effect.as(logWarning(`${name}: deleting expired idempotency records failed, and is retried`, error), Infinity)
    )
    if (waitMillis > 0) yield* Effect.timeoutOption(latch.await, Math.min(waitMillis, POLL_INTERVAL_MILLIS))
  }
})

/** Handles the first wake-ups that are due. Succeeds with the time until there is more to do. */
const expireBatch = Effect.fnUntraced(function*(name: string): Effect.fn.Return<number, never, Transaction> {
  const tx = yield* CurrentAttempt
  const { alarms } = getIndexKeys(tx.prefix, name)
  const { begin, end } = Tuple.range([], alarms)
  const rows = yield* tx.getRange(begin, end, { limit: MAX_SERVERS_PER_BATCH, snapshot: true })
  if (rows.length === 0) return Infinity
  if (Manifest.decode(yield* tx.get(Manifest.manifestKey(tx.prefix, name), true))?.hosted === true) return Infinity
  for (const [index, { key }] of rows.entries()) {
    const millis = Result.getOrUndefined(Tuple.unpackResult(key, alarms.length))?.[0]
    if (typeof millis === "number" && millis > tx.timeMillis) return index === 0 ? millis - tx.timeMillis : 0
    tx.clear(key)
    const tuid = decodeIndexTuid(key, alarms, 1)
    if (tuid !== undefined) yield* expire(tx, new ServerKeys(tx.prefix, tuid, { name, hosted: false }))
  }
  return 0
})

/** Deletes expired records of one server, and moves its wake-up to the next expiry (1). */
const expire = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys) {
  const alarmMillis = decodeAlarm(yield* tx.get(keys.alarm))
  if (alarmMillis === undefined) return
  const { sweptCount, dueMillis } = yield* sweep(tx, keys)
  // A damaged row can be overdue and never be swept: it must not keep the loop busy.
  const earliest = tx.timeMillis + (sweptCount === 0 ? POLL_INTERVAL_MILLIS : 0)
  moveAlarm(tx, keys, alarmMillis, dueMillis === Infinity ? undefined : Math.max(dueMillis, earliest))
})
