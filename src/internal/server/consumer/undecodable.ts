/**
 * Messages that this version of a program cannot handle: those that another version sent.
 *
 * 1. A message that another version may be able to read stays first in the queue, uncharged, until its grace is over. It
 *    counts from the first meeting, which is written into the item; by a consumer's own clock it does not last longer.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { formatId, formatStamp } from "../../queue/chunks.ts"
import type * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import { type IncomingMessage, decodeIncoming, type DecodeFailure } from "../dispatch/invoke.ts"

/** What a consumer has seen of the message that it steps back from, on its own clock (1). */
export interface UndecodableWait {
  readonly itemId: string
  readonly firstSeenMillis: number
  /** Whether the log has it. */
  isLogged: boolean
  pauseMillis: number
}

/** Between two looks at a message that is left alone; its change is seen at once, where the store can tell of it. */
const INITIAL_PAUSE_MILLIS = 1_000
const MAX_PAUSE_MILLIS = 30_000

/** The message of an item, or why there is none. */
export const decodeItem = (
  server: ServerInstance,
  item: Queue.Item,
  envelope: Result.Result<Envelopes.Envelope, string>
): Result.Result<IncomingMessage, DecodeFailure> =>
  Result.isSuccess(envelope)
    ? decodeIncoming(server, envelope.success, item.attempts + 1, envelope.success.id ?? formatStamp(item.stamp))
    : Result.fail({ tag: undefined, problem: envelope.failure, mayBeOtherVersion: false })

/** For how long a message is still left alone (1). */
export const remainingGraceMillis = (
  server: ServerInstance,
  tx: Attempt,
  consumer: { undecodableWait: UndecodableWait | undefined },
  item: Queue.Item
): Effect.Effect<number> =>
  Effect.flatMap(Clock.monotonicTimeNanos, (nanos) => {
    const { undecodableGraceMillis } = server.options
    const now = Number(nanos / 1_000_000n)
    const itemId = formatId(server.keys.items, item)
    if (consumer.undecodableWait?.itemId !== itemId) consumer.undecodableWait = { itemId, firstSeenMillis: now, isLogged: false, pauseMillis: INITIAL_PAUSE_MILLIS }
    const since = item.firstSeenMillis ?? tx.timeMillis
    const remainingMillis = undecodableGraceMillis - Math.max(0, tx.timeMillis - since, now - consumer.undecodableWait.firstSeenMillis)
    return remainingMillis <= 0 || item.firstSeenMillis !== undefined ? Effect.succeed(remainingMillis) : Effect.as(Queue.recordFirstSeen(tx, item), remainingMillis)
  })

/** How long to wait before the next look: longer each time. */
export const nextPauseMillis = ({ undecodableWait }: { readonly undecodableWait: UndecodableWait | undefined }): number => {
  const { pauseMillis } = undecodableWait!
  undecodableWait!.pauseMillis = Math.min(MAX_PAUSE_MILLIS, 2 * pauseMillis)
  return pauseMillis
}
