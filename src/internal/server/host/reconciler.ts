/**
 * A slow look for what no bell leads to: servers that have something to do and no entry, those with a timer and no wake-up,
 * and wake-ups that a wrong clock has put further ahead than their timers can reach.
 *
 * Owner: one fiber a tenant layer, in its scope, from its first host on. It goes on after failures of the store.
 *
 * 1. A look costs a few reads, however many servers there are. Nothing depends on its hour. It goes on through the wake-ups
 *    as long as it finds wrong ones, and through all of them when the clock of this process was set back.
 * 2. How far the servers have been looked through is in the store and is read for conflict: of several processes one gets on
 *    at a time, and each server's turn comes (rule H10).
 * 3. It gives servers an entry, and changes nothing else: whoever runs them finds what there is to do. One that has nothing
 *    to do costs its host an empty batch.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Random from "effect/Random"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Queue from "../../queue/queue.ts"
import { CLOCK_DIFFERENCE_MILLIS } from "../../recurrence/occurrences.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { libraryPrefix } from "../../tenant/layout.ts"
import { CurrentLocalHosts } from "../../tenant/localHosts.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import * as Header from "../storage/header.ts"
import { type Address, firstServer, ServerKeys, serversPrefix } from "../storage/layout.ts"
import { decodeAlarm, fireAlarm } from "../storage/alarmIndex.ts"
import { markReady, getIndexKeys, decodeIndexTuid } from "../storage/readyIndex.ts"
import { beyondReach, firstTimer } from "../timers/fire.ts"

/** A wrong clock costs about a minute (rule T2). Every process of a tenant looks so often, and up to half as long again. */
const PASS_INTERVAL_MILLIS = 50_000

/** Servers that one look goes through. */
const SERVERS_PER_PASS = 10

/** Wake-ups of a definition that one look reads: at the far end, and further on. */
const ALARMS_PER_PAGE = 10

const startedTenants = new WeakSet<object>()

/** Looks again and again, as long as the tenant's layer has hosts. */
export const startReconciler = (tenant: TenantRuntime): Effect.Effect<void> =>
  Effect.suspend(() => {
    if (startedTenants.has(tenant)) return Effect.void
    startedTenants.add(tenant)
    const run = keepRunning("hosts", "the look for servers without an entry", reconcileLoop(tenant))
    return Effect.asVoid(Effect.forkIn(Effect.interruptible(run), tenant.scope))
  })

/** Where the look at the wake-ups of each definition goes on. */
type AlarmCursors = Map<string, Uint8Array>

const reconcileLoop = Effect.fnUntraced(function*(tenant: TenantRuntime): Effect.fn.Return<never> {
  const cursors: AlarmCursors = new Map()
  const hosts = Context.get(tenant.services, CurrentLocalHosts)
  let previousOffset = yield* clockOffset
  const pass = Effect.gen(function*() {
    const hosted = [...hosts?.keys() ?? []]
    if (hosted.length === 0) return
    const offset = yield* clockOffset
    yield* transact(tenant, reconcileServers(new Set(hosted)))
    for (const name of hosted) yield* reconcileAlarms(tenant, name, cursors, previousOffset - offset > CLOCK_DIFFERENCE_MILLIS)
    previousOffset = offset
  })
  const loggedPass = Effect.catchCause(
    pass,
    (cause) => logWarning("the look for servers without an entry failed, it is tried again", cause)
  )
  const pause = Effect.flatMap(Random.nextBetween(PASS_INTERVAL_MILLIS, 1.5 * PASS_INTERVAL_MILLIS), (millis) => Effect.sleep(millis))
  return yield* Effect.forever(Effect.andThen(pause, loggedPass))
})

/** What the clock shows, less the time that has passed: it changes when the clock is set. */
const clockOffset = Effect.map(
  Clock.Clock,
  (clock) => clock.currentTimeMillisUnsafe() - Number(clock.monotonicTimeNanosUnsafe() / 1_000_000n)
)

const cursorKey = (tenant: Uint8Array): Uint8Array => Tuple.pack(["reconciler"], libraryPrefix(tenant))

/** Goes through some servers (2). */
const reconcileServers = Effect.fnUntraced(
  function*(hosted: ReadonlySet<string>): Effect.fn.Return<void, never, Transaction> {
    const tx = yield* CurrentAttempt
    const { begin, end } = Tuple.range([], serversPrefix(tx.prefix))
    let cursor = (yield* tx.get(cursorKey(tx.prefix))) ?? begin
    for (let count = 0; count < SERVERS_PER_PASS; count++) {
      const found = yield* firstServer(tx, { begin: cursor, end })
      cursor = found?.next ?? begin
      if (found === undefined) break
      if (found.address !== undefined && hosted.has(found.address.name)) yield* reconcileServer(tx, found.address)
    }
    tx.set(cursorKey(tx.prefix), cursor)
  }
)

/** Gives a server an entry that it should have and has not. */
const reconcileServer = Effect.fnUntraced(function*(tx: Attempt, { name, tuid }: Address) {
  const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: true })
  const [readyMarker, header, [item], timer] = yield* Effect.all([
    tx.get(keys.ref.readyKey, true),
    tx.get(keys.header, true),
    Queue.peek(tx, keys, 1),
    firstTimer(tx, keys)
  ], { concurrency: "unbounded" })
  if (readyMarker !== undefined) return
  if (item !== undefined || hasLockedMessage(header)) return markReady(tx, keys.ref)
  if (timer === undefined) return
  const alarmMillis = decodeAlarm(yield* tx.get(keys.alarm, true))
  const alarmKey = keys.ref.indexes.alarmKey(alarmMillis ?? 0, tuid)
  const hasAlarm = alarmMillis !== undefined && alarmMillis <= timer.due && (yield* tx.get(alarmKey, true)) !== undefined
  if (!hasAlarm) fireAlarm(tx, keys, alarmKey)
})

/** Whether a server is locked, or has messages that are kept beside its queue. */
const hasLockedMessage = (bytes: Uint8Array | undefined): boolean => {
  const header = bytes === undefined ? undefined : Result.getOrUndefined(Header.decode(bytes))
  return header !== undefined && Header.countLockedMessages(header) > 0
}

/** Wakes servers whose first timer lies further ahead than it can reach: at the far end first, and further on each time. */
const reconcileAlarms = Effect.fnUntraced(
  function*(tenant: TenantRuntime, name: string, cursors: AlarmCursors, isFullScan: boolean) {
    const scan = Effect.fnUntraced(function*(start: Uint8Array | undefined) {
      let page = yield* transact(tenant, reconcileAlarmPage(name, start))
      while (page.next !== undefined) {
        if (!isFullScan && !page.foundSkewed) break
        page = yield* transact(tenant, reconcileAlarmPage(name, page.next))
      }
      return page.next
    })
    const afterLatest = yield* scan(undefined)
    const nextCursor = afterLatest && (yield* scan(cursors.get(name) ?? afterLatest))
    if (nextCursor === undefined) cursors.delete(name)
    else cursors.set(name, nextCursor)
  }
)

/** Does so for the wake-ups before one, or at the far end. Succeeds with where to go on, and whether it found some. */
const reconcileAlarmPage = Effect.fnUntraced(function*(name: string, until: Uint8Array | undefined) {
  const tx = yield* CurrentAttempt
  const indexes = getIndexKeys(tx.prefix, name)
  const { begin, end } = Tuple.range([], indexes.alarms)
  const rows = yield* tx.getRange(begin, until ?? end, { limit: ALARMS_PER_PAGE, reverse: true, snapshot: true })
  let foundSkewed = false
  for (const { key } of rows) {
    const tuid = decodeIndexTuid(key, indexes.alarms, 1)
    if (tuid === undefined) continue
    const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: true })
    if ((yield* beyondReach(tx, keys)).length === 0) continue
    foundSkewed = true
    // as one that is due: it is gone if the server is, or was woken by another process
    if ((yield* tx.get(key)) !== undefined) fireAlarm(tx, keys, key)
  }
  return { foundSkewed, next: rows.length < ALARMS_PER_PAGE ? undefined : rows.at(-1)!.key }
})
