/**
 * Tells tests and `Tenant.runUntilIdle` whether a server still has work, so that they neither return too early nor wait
 * forever. They ask two questions (`store/tenant/idleChecks.ts`): an `IdleCheck` describes the work that is unfinished
 * now, and a `DueCheck` returns the time of the next work, or `NOW` while some is in progress.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Queue from "../../../queue/queue.ts"
import { type DueCheck, type IdleCheck, MAX_AWAITED_RETRY_MILLIS, NOW } from "../../../store/tenant/idleChecks.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import { tryDecode } from "../../storage/rows/header.ts"
import { readFirstDue } from "../../storage/timers/read.ts"
import { isEnded, type ServerInstance } from "../instance/instance.ts"

export const RUNNING_WORK = "a handler or an action is running"

/** Describes a server's lock, its queued messages and a due timer. `name` identifies the server. */
export const describeStoredWork = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys, name: string) {
  const lines: Array<string> = []
  const lock = tryDecode(yield* tx.get(keys.header, "snapshot"))?.lock
  if (lock !== undefined) lines.push(`${name}: "${lock.tag}" holds the lock`)
  const [head] = yield* Queue.peek(tx, keys, 1)
  if (head !== undefined) {
    const failures = head.attempts > 0 ? `; failed delivery attempts of the first: ${head.attempts}` : ""
    lines.push(`${name}: messages in the queue: ${yield* Queue.length(tx, keys)}${failures}`)
  }
  if ((yield* readFirstDue(tx, keys)) <= tx.timeMillis) lines.push(`${name}: a timer is due`)
  return lines
})

/** The idle check of a started server. Stored work counts only while this process consumes it. */
export const checkStartedServer = (server: ServerInstance): IdleCheck =>
  Effect.suspend(() => {
    const { inFlight, keys, name, options, tenant } = server
    // `inFlight` also counts a consumer that only waits for messages, which is not work.
    const waitingCount = server.isConsumerIdle ? 1 : 0
    const running = inFlight.count > waitingCount ? [`${name}: ${RUNNING_WORK}`] : []
    if (!options.consume || isEnded(server)) return Effect.succeed(running)
    const storedWork = runTransaction(tenant, (tx) => describeStoredWork(tx, keys, name))
    return Effect.map(storedWork, (stored) => stored.length > 0 ? stored : running)
  })

/** The times until which servers wait before they try a failed message or an unreadable state again. */
export const retryTimes = new WeakMap<ServerInstance, number>()

/**
 * Records a long delay before a retry, so that `runUntilIdle` can return instead of waiting for it. A short delay is
 * not recorded, and so counts as work in progress.
 */
export const recordRetryTime = (server: ServerInstance, nowMillis: number, delayMillis: number): void => {
  if (delayMillis > MAX_AWAITED_RETRY_MILLIS) retryTimes.set(server, nowMillis + delayMillis)
}

/** Returns whether a handler or an action is running. A consumer that waits for messages or a retry does not count. */
export const isRunning = (server: ServerInstance, nowMillis: number): boolean => {
  const waitsToRetry = (retryTimes.get(server) ?? NOW) > nowMillis
  const waitingCount = server.isConsumerIdle || waitsToRetry ? 1 : 0
  return server.inFlight.count > waitingCount
}

/** Returns the time at which a server next has stored work. Messages that wait for a lock are due when it expires. */
export const readDueMillis = (tx: Attempt, keys: ServerKeys, lockTimeoutMillis: number, server?: ServerInstance) =>
  Effect.map(
    allReads([tx.get(keys.header, "snapshot"), Queue.peek(tx, keys, 1), readFirstDue(tx, keys)]),
    ([header, [head], timerMillis]) => {
      const lock = tryDecode(header)?.lock
      const headMillis = head === undefined ? Infinity : NOW
      const queueMillis = lock === undefined ? headMillis : lock.millis + lockTimeoutMillis
      const retryMillis = server && retryTimes.get(server)
      return Math.max(Math.min(queueMillis, timerMillis), retryMillis ?? NOW)
    }
  )

/** Returns when a started server next has work in this process, or `Infinity` if it has none. */
export const dueOfStartedServer = (server: ServerInstance): DueCheck => () =>
  Effect.flatMap(Clock.currentTimeMillis, (nowMillis) => {
    const { keys, options, tenant } = server
    if (isRunning(server, nowMillis)) return Effect.succeed(NOW)
    if (!options.consume || isEnded(server)) return Effect.succeed(Infinity)
    return runTransaction(tenant, (tx) => readDueMillis(tx, keys, options.lockTimeoutMillis, server))
  })
