/**
 * Handling of messages that this version of the application cannot decode, typically because another version sent them.
 *
 * 1. A message that another version may be able to decode stays at the head of the queue for `undecodableGrace`,
 *    without a failed delivery attempt. The grace period starts when a consumer first sees the message, and that time
 *    is stored in the queue item. Each consumer also limits the period by its own monotonic clock.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { monotonicTimeMillis } from "../../../base/time/clock.ts"
import type * as Envelopes from "../../../queue/envelope.ts"
import { formatId, formatStamp } from "../../../queue/ids.ts"
import { describeProblem } from "../../../queue/itemHeader.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type DecodeFailure, decodeIncoming, type IncomingMessage } from "../handlers/invoke.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { recordRetryTime } from "./pendingWork.ts"

/** A consumer's wait for an undecodable message. Times are monotonic. */
export interface UndecodableWait {
  readonly itemId: string
  readonly firstSeenMillis: number
  isLogged: boolean
}

/**
 * Initial delay before an undecodable message is read again. The delay grows with the time already waited. If the
 * message is changed or removed, a watch ends the delay early.
 */
const INITIAL_PAUSE_MILLIS = 1_000
const MAX_PAUSE_MILLIS = 30_000

/** Decodes a queue item into a handler's input. */
export const decodeItem = (
  server: ServerInstance,
  item: Queue.Item,
  envelope: Result.Result<Envelopes.Envelope, string>
): Result.Result<IncomingMessage, DecodeFailure> =>
  Result.isSuccess(envelope)
    ? decodeIncoming(server, envelope.success, item.attempts + 1, envelope.success.id ?? formatStamp(item.stamp))
    : Result.fail({ tag: undefined, problem: envelope.failure, mayBeOtherVersion: false })

/**
 * Returns the delay before an undecodable message is read again, or 0 if its grace period has ended. If no consumer has
 * seen the message before, stores the start of the period in the queue item.
 */
export const nextPauseMillis = (
  server: ServerInstance,
  tx: Attempt,
  consumer: { undecodableWait: UndecodableWait | undefined },
  item: Queue.Item,
  problem: string
): Effect.Effect<number> =>
  Effect.flatMap(monotonicTimeMillis, (now) => {
    const { undecodableGraceMillis } = server.options
    const itemId = formatId(server.keys.items, item)
    if (consumer.undecodableWait?.itemId !== itemId) {
      consumer.undecodableWait = { itemId, firstSeenMillis: now, isLogged: false }
    }
    const since = item.firstSeenMillis ?? tx.timeMillis
    const waitedMillis = now - consumer.undecodableWait.firstSeenMillis
    const remainingMillis = undecodableGraceMillis - Math.max(0, tx.timeMillis - since, waitedMillis)
    if (remainingMillis <= 0) return Effect.succeed(0)
    const pauseMillis = Math.min(remainingMillis, INITIAL_PAUSE_MILLIS + waitedMillis, MAX_PAUSE_MILLIS)
    recordRetryTime(server, tx.timeMillis, pauseMillis)
    if (item.firstSeenMillis !== undefined) return Effect.succeed(pauseMillis)
    const failure = { ...describeProblem(problem), millis: tx.timeMillis }
    return Effect.as(
      Queue.updateHeader(tx, item, ({ firstSeenMillis = tx.timeMillis }) => ({ firstSeenMillis, failure })),
      pauseMillis
    )
  })
