/**
 * Decides how many messages share a transaction. Unless the application chose that number with `consumeK`, a batch starts
 * no further handler after its time limit or `MAX_BATCH_BYTES`.
 *
 * A larger batch saves commits, but delays its first reply. A look-ahead is a trial run of the batch that only
 * prefetches what its handlers read (`core/pipeline/lookAhead.ts`).
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import { waitToContinue } from "../../../base/scheduling/scheduler.ts"
import { preciseMonotonicMillis } from "../../../base/time/clock.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exceedsStoreLimits } from "../../../store/transaction/failures/failures.ts"
import type { HandlerInvoker } from "../handlers/purity.ts"
import type { ServerInstance } from "../instance/instance.ts"
import type { BatchProgress } from "./model.ts"
import { type Batch, type MessageSource } from "./model.ts"

/** Maximum number of messages in a batch whose size the application did not choose. */
export const MAX_BATCH_MESSAGES = 1_000

/** Bounds the delay of the first message's reply, and of the servers that wait for the CPU. */
const MAX_BATCH_MILLIS = 20

/**
 * A slow store or a busy event loop delays the reads and the commit of every batch, so short batches would mostly wait while
 * the queue grows. The time limit therefore rises to this multiple of the wait for the first reads, up to `MAX_LOOK_AHEAD_MILLIS`.
 */
const MILLIS_PER_WAITED_MILLI = 4

/** A tenth of the transaction limit, which leaves room for the next message and for the state. */
const MAX_BATCH_BYTES = 1_000_000

/** The time limit of the look-ahead of a batch that has none itself. */
const MAX_LOOK_AHEAD_MILLIS = 200

/** Returns whether the library chooses the size of the batch, and not the application with `consumeK`. */
export const isAdaptive = ({ options }: ServerInstance, { kind }: MessageSource) =>
  kind !== "queue" || options.isAdaptive

/** Returns how long a batch may start further messages, in milliseconds. */
export const timeLimit = (
  server: ServerInstance,
  tx: Attempt,
  invoker: HandlerInvoker,
  source: MessageSource
): number => {
  // Strict mode compares two runs of the body, so the clock must not decide where the batch ends.
  const isTimed = isAdaptive(server, source) && !invoker.isStrict
  if (!isTimed) return tx.isLookAhead ? MAX_LOOK_AHEAD_MILLIS : Infinity
  const { waitedMillis = 0 } = source
  return Math.min(MAX_LOOK_AHEAD_MILLIS, Math.max(MAX_BATCH_MILLIS, MILLIS_PER_WAITED_MILLI * waitedMillis))
}

export const startTimeLimit = (batch: Batch): void => {
  batch.endMillis = preciseMonotonicMillis(batch.invoker.clock) + batch.limitMillis
}

/** Returns whether the batch has the time and the space for another message. */
export const hasRoomForMessage = (batch: Batch): boolean => {
  const { applied, invoker, server, source, tx } = batch
  if (batch.hasLookedAhead) startTimeLimit(batch)
  batch.hasLookedAhead = false
  if (preciseMonotonicMillis(invoker.clock) > batch.endMillis) batch.maxCount = applied.length
  if (applied.length >= batch.maxCount) return false
  return !isAdaptive(server, source) || tx.size <= MAX_BATCH_BYTES
}

/**
 * Returns a wait if other work needs the CPU first. The wait does not count against the time limit. Even the first message
 * may have to wait, because the reads of hundreds of servers can complete together.
 */
export const waitForCpu = (batch: Batch): Effect.Effect<void> | undefined => {
  const { invoker: { clock }, source, tx } = batch
  const wait = source.kind === "transaction" ? undefined : waitToContinue(clock, tx.workClass)
  if (wait === undefined) return undefined
  const waitStartMillis = preciseMonotonicMillis(clock)
  return Effect.mapEager(wait, () => {
    batch.endMillis += preciseMonotonicMillis(clock) - waitStartMillis
  })
}

/**
 * Returns the size of the batch to run after one that has handled `handled` of the `offered` messages. If that batch ended
 * early, the next one probably does too, and would read the rows of the other messages in vain.
 */
export const nextBatchSize = (size: number, offered: number, handled: number): number =>
  Math.min(MAX_BATCH_MESSAGES, 2 * (handled < offered ? handled : size))

/**
 * Returns the size of the batch to run after a failure: the messages before the one that failed, or half of the
 * messages if that is unknown. Returns `undefined` if the first message or the store is at fault.
 */
export const shorterBatchSize = (
  { isFinishing, startedCount }: BatchProgress,
  error: BackendError | { readonly _tag: "Crash" | "Unreadable" | "ServerKilled" }
): number | undefined => {
  const dependsOnBatch = error._tag === "BackendError" ? exceedsStoreLimits(error) : error._tag === "Crash"
  if (!dependsOnBatch || startedCount < 2) return undefined
  return isFinishing ? Math.floor(startedCount / 2) : startedCount - 1
}
