/** Describes the unfinished work of a server, for the idle checks of consumers and hosts (`tenant/idleChecks.ts`). */
import * as Effect from "effect/Effect"
import * as Queue from "../../queue/queue.ts"
import type { IdleCheck } from "../../tenant/idleChecks.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import { isEnded, type ServerInstance } from "../dispatch/instance.ts"
import { tryDecode } from "../storage/header.ts"
import type { ServerKeys } from "../storage/layout.ts"
import { readFirstTimer } from "../timers/fire.ts"

export const RUNNING_WORK = "a handler or an action is running"

/** Describes a server's lock, its queued messages and a due timer. `name` identifies the server. */
export const describeStoredWork = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys, name: string) {
  const lines: Array<string> = []
  const lock = tryDecode(yield* tx.get(keys.header, true))?.lock
  if (lock !== undefined) lines.push(`${name}: "${lock.tag}" holds the lock`)
  const [head] = yield* Queue.peek(tx, keys, 1)
  if (head !== undefined) {
    const failures = head.attempts > 0 ? `; failed delivery attempts of the first: ${head.attempts}` : ""
    lines.push(`${name}: messages in the queue: ${yield* Queue.length(tx, keys)}${failures}`)
  }
  if (((yield* readFirstTimer(tx, keys))?.due ?? Infinity) <= tx.timeMillis) lines.push(`${name}: a timer is due`)
  return lines
})

/** The idle check of a started server. Stored work counts only while this process consumes it. */
export const checkStartedServer = (server: ServerInstance): IdleCheck =>
  Effect.suspend(() => {
    const { inFlight, keys, name, options, tenant } = server
    const running = inFlight.count > Number(server.isConsumerIdle) ? [`${name}: ${RUNNING_WORK}`] : []
    return !options.consume || isEnded(server) ? Effect.succeed(running) : Effect.map(
      transact(tenant, withAttempt((tx) => describeStoredWork(tx, keys, name))),
      (stored) => stored.length > 0 ? stored : running
    )
  })
