/**
 * The batch transaction, in which a consumer or host takes messages from a server's queue and runs their handlers.
 *
 * 1. A batch takes messages in order from the head of the queue. The new state, the replies and the removal of the
 *    messages commit together.
 * 2. No message is taken while the server is locked. An expired lock is broken, and its message is requeued in the same
 *    commit.
 * 3. A message with a failed delivery attempt runs in its own batch. The messages ahead of it commit first, so another
 *    crash of that message cannot delay them.
 * 4. The pipeline can end a batch early (`core/pipeline/apply.ts`). The remaining messages stay in the queue.
 * 5. A batch also ends before an undecodable message (`undecodable.ts`). While that message waits for a compatible
 *    version of the application, it blocks the queue.
 * 6. A batch that fires timers takes no message. Further timers can become due during every commit, so waiting messages
 *    go first in the next batch.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../../Transaction.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import { recordActivity } from "../../../store/monitoring/activityRecorder.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/service.ts"
import { exemptFromComparison } from "../../../store/transaction/strictMode.ts"
import { prefetchHistory } from "../../features/history/storage.ts"
import type { ServerHeader } from "../../storage/header.ts"
import { clearQueuedKey } from "../../storage/idempotency/queuedKeys.ts"
import { acceptTimerMessage } from "../../storage/timers/validity.ts"
import { firstWaitingMarkers } from "../client/replyDelivery.ts"
import { deadLetterItem } from "../deadLetters/attempts.ts"
import { type DecodeFailure, HandlerCrash, type IncomingMessage } from "../handlers/invoke.ts"
import { type QueueSample, recordGauges, resetGauges } from "../instance/gauges.ts"
import { isEnded, type ServerInstance, UnreadableState } from "../instance/instance.ts"
import { decodeHeaderOrUnreadable, likelyStateReads } from "../instance/record.ts"
import { awaitOrBreakLock } from "../locks/lockExpiry.ts"
import { applyMessages } from "../pipeline/apply.ts"
import { finishTransaction } from "../pipeline/finish.ts"
import type { Delivery } from "../pipeline/model.ts"
import { idempotencyPrefetchKeys } from "../steps/deduplicate.ts"
import { dropIfExpired } from "../steps/expiredMessages.ts"
import { tryClearReadyMarker } from "../steps/readyMarker.ts"
import { checkTimers, millisUntilNextCheck, shouldCheckTimers } from "../steps/timerCheck.ts"
import type { BatchResult, ConsumerState } from "./consumerState.ts"
import { decodeItem, nextPauseMillis } from "./undecodable.ts"

const CONTINUE: BatchResult = { _tag: "Continue", deadLetter: undefined }

/** Returns the transaction body of one batch. */
export const batchBody = (
  server: ServerInstance,
  consumer: ConsumerState
): Effect.Effect<BatchResult, HandlerCrash | UnreadableState, Transaction> =>
  withAttempt((tx, context) => runBatch(server, tx, context, consumer))

const runBatch = Effect.fnUntracedEager(function*(
  server: ServerInstance,
  tx: Attempt,
  context: Context.Context<never>,
  consumer: ConsumerState
): Effect.fn.Return<BatchResult, HandlerCrash | UnreadableState, Transaction> {
  server.waitingTurn = undefined
  // Messages go first after a batch that fired timers, so that timers cannot starve them.
  const isTimerCheckDue = !consumer.hasFiredTimers && shouldCheckTimers(consumer, tx.timeMillis)
  const [headerBytes, head, length] = yield* readHeaderAndQueue(server, tx, consumer, isTimerCheckDue)
  if (headerBytes === undefined && !server.isHosted) return { _tag: "Killed" }
  if (isEnded(server) || !server.tenant.gate.isOpen) return leaveToNextConsumer(tx)
  server.occupancy?.recordStored(length)
  const header = headerBytes && (yield* decodeHeaderOrUnreadable(headerBytes))
  const isEmpty = head.items.length === 0
  const isLocked = header?.lock !== undefined
  const isBusy = !isEmpty && !isLocked

  if (shouldMeasureQueue(consumer, tx.timeMillis)) yield* measureQueue(server, tx, consumer, head, isLocked)
  recordQueueHead(server, head)
  server.hasBacklog = isLocked || !isEmpty

  let hasFiredTimers = false
  if (isTimerCheckDue || !isBusy) hasFiredTimers = yield* checkTimers(server, tx, consumer, header, isBusy)
  if (hasFiredTimers !== consumer.hasFiredTimers) {
    tx.onCommit.push(() => {
      consumer.hasFiredTimers = hasFiredTimers
    })
  }
  if (hasFiredTimers) return CONTINUE
  // Breaking a lock and rejecting a message can call the dead-letter handler, which needs the tuid.
  if ((isLocked || !isEmpty) && server.tuid instanceof UnreadableState) return yield* Effect.fail(server.tuid)
  if (isLocked) return yield* awaitOrBreakLock(server, tx, consumer, header, header.lock)
  if (isEmpty) return yield* becomeIdle(server, tx, consumer, header)
  if (mustCheckExpiry(header, head)) {
    const dropped = yield* dropExpiredHead(server, tx, head)
    if (dropped !== undefined) return dropped
  }
  return yield* processItems(server, tx, context, consumer, header, head)
})

/** Reads the header, the head of the queue and its length. Prefetches, in the same round trip, what later steps read. */
const readHeaderAndQueue = (server: ServerInstance, tx: Attempt, consumer: ConsumerState, isTimerCheckDue: boolean) => {
  const { isHosted, keys } = server
  const likelyReads = () => [
    keys.backoff,
    firstWaitingMarkers(keys, consumer.batchLimit),
    // A host runs a server only when it has work. The consumer of a started server also reads an empty queue.
    ...isHosted ? likelyStateReads(server, tx) : [],
    ...isHosted && (isTimerCheckDue || consumer.mayClearMarker) ? [keys.agenda] : []
  ]
  return allReads([
    tx.get(keys.header),
    Queue.peekBatch(tx, keys, consumer.batchLimit),
    server.occupancy === undefined ? Effect.succeed(0) : Queue.length(tx, keys),
    prefetchHistory(tx, server),
    tx.prefetch(likelyReads)
  ])
}

/** Ends the batch of a server that stopped during the reads. */
const leaveToNextConsumer = (tx: Attempt): BatchResult => {
  exemptFromComparison(tx)
  return CONTINUE
}

/** Ends a batch that found no message. A started server watches its queue, and a hosted one clears its ready marker. */
const becomeIdle = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  header: ServerHeader | undefined
): Effect.Effect<BatchResult> => {
  resetGauges(server)
  if (server.isHosted) return Effect.mapEager(tryClearReadyMarker(server, tx, consumer, undefined), toEmptyResult)
  consumer.watchLoop?.watch(tx, server.keys.push)
  return Effect.succeed({ _tag: "Idle", dueMillis: millisUntilNextCheck(server, consumer, header, tx.timeMillis) })
}

const toEmptyResult = (isMarkerCleared: boolean): BatchResult => ({ _tag: "Empty", isMarkerCleared })

// --- Handling messages ---

type DecodedEnvelope = Result.Result<Envelopes.Envelope, string>

const processItems = Effect.fnUntracedEager(function*(
  server: ServerInstance,
  tx: Attempt,
  context: Context.Context<never>,
  consumer: ConsumerState,
  header: ServerHeader | undefined,
  head: Queue.QueueHead
): Effect.fn.Return<BatchResult, HandlerCrash | UnreadableState, Transaction> {
  const items = isolateFailedItem(head.items)
  consumer.items = items
  const envelopes: Array<DecodedEnvelope> = []
  // Decode lazily and cache the result, because the batch may end at its first message.
  const envelopeAt = (index: number) => {
    envelopes[index] ??= Envelopes.decode(items[index]!.message)
    return envelopes[index]
  }
  const first = decodeItem(server, items[0]!, envelopeAt(0))
  if (Result.isFailure(first)) return yield* handleUndecodable(server, tx, consumer, envelopeAt(0), first.failure)
  const clock = Context.get(context, Clock.Clock)
  if (becameDueLater(tx, clock, envelopeAt(0))) return CONTINUE
  if (!mayRun(tx, consumer, first.success)) return { _tag: "NoLockPermit" }
  recordQueueWait(server, tx, Result.getOrThrow(envelopeAt(0)))

  const next = (index: number): Delivery | undefined => {
    const item = items[index]
    if (item === undefined) return undefined
    if (index > 0 && becameDueLater(tx, clock, envelopeAt(index))) return undefined
    const input = index === 0 ? first : decodeItem(server, item, envelopeAt(index))
    if (Result.isFailure(input) || !mayRun(tx, consumer, input.success)) return undefined
    const { lockCount, payload, timer } = Result.getOrThrow(envelopeAt(index))
    return { input: input.success, data: payload, lockCount, timer, toEnvelope: () => item.message }
  }
  yield* tx.prefetch(() => keysToPrefetch(server, items.length, envelopeAt))
  const waitedMillis = clock.currentTimeMillisUnsafe() - tx.timeMillis
  const source = { kind: "queue", next, waitedMillis, queuedCount: items.length } as const
  const batch = yield* applyMessages(server, tx, context, header, source, consumer)
  const count = batch.applied.length
  const lastItem = items[count - 1]!
  dequeue(server, tx, items.slice(0, count), envelopeAt)
  const { acquired, applied } = yield* finishTransaction(batch)

  const deadLetter = applied.at(-1)!.outcome === "tooManyKeys"
    ? yield* deadLetterItem(server, tx, lastItem, formatTooManyKeys(server))
    : undefined
  const isDrained = head.isEnd && count === head.items.length
  server.hasBacklog = !isDrained || acquired !== undefined
  const isMarkerCleared = server.hasBacklog ? false : yield* tryClearReadyMarker(server, tx, consumer, lastItem)
  return { _tag: "Processed", applied, acquired, deadLetter, isDrained, isMarkerCleared }
})

/**
 * Returns the items that precede the first item with a failed delivery attempt. If that item is at the head of the
 * queue, returns it alone, so that another crash of it aborts no other message.
 */
const isolateFailedItem = (items: ReadonlyArray<Queue.Item>): ReadonlyArray<Queue.Item> => {
  const failedIndex = items.findIndex((item) => item.attempts > 0)
  return failedIndex === -1 ? items : items.slice(0, Math.max(1, failedIndex))
}

/**
 * Returns whether a timer's message became due after the batch began. The batch's time is taken before its snapshot, so
 * the handler would see a time before the due time. The message is left to the next batch.
 */
const becameDueLater = (tx: Attempt, clock: Clock.Clock, envelope: DecodedEnvelope): boolean => {
  const dueMillis = Result.getOrUndefined(envelope)?.timer?.due
  if (dueMillis === undefined || dueMillis <= tx.timeMillis) return false
  exemptFromComparison(tx)
  // A timer that a faster clock has fired must not block the queue.
  return dueMillis <= clock.currentTimeMillisUnsafe()
}

/** Returns whether a message may run now. One that may lock takes the host's lock permit, if one is free. */
const mayRun = (tx: Attempt, consumer: ConsumerState, input: IncomingMessage): boolean => {
  const mayLock = input.message.locks && !Envelopes.isExpired(input, tx.timeMillis)
  if (!mayLock || consumer.lockPermit === undefined) return true
  const hasPermit = consumer.lockPermit.tryAcquire()
  if (!hasPermit) exemptFromComparison(tx)
  return hasPermit
}

/** Removes the handled messages from the queue, and from what counts against its limit. */
const dequeue = (
  { keys, occupancy }: ServerInstance,
  tx: Attempt,
  items: ReadonlyArray<Queue.Item>,
  envelopeAt: (index: number) => DecodedEnvelope
): void => {
  Queue.take(tx, keys, items)
  for (let index = 0; index < items.length; index++) clearQueuedKey(tx, keys, Result.getOrThrow(envelopeAt(index)))
  if (occupancy !== undefined) tx.onCommit.unshift(() => occupancy.recordStored(occupancy.stored - items.length))
}

const formatTooManyKeys = ({ definition: { maxIdempotencyKeys } }: ServerInstance): string =>
  `the server already has ${maxIdempotencyKeys} idempotency keys. Requeue the message when older keys have expired`

/** Handles an undecodable message at the head of the queue. */
const handleUndecodable = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  envelope: DecodedEnvelope,
  undecodable: DecodeFailure
): Effect.fn.Return<BatchResult, HandlerCrash> {
  const item = consumer.items[0]!
  const decoded = Result.getOrUndefined(envelope)
  exemptFromComparison(tx)
  const dropped = yield* dropIfExpired(server, tx, item)
  if (dropped !== undefined) return { _tag: "Continue", ...dropped }
  if (undecodable.isInvalid === true) {
    Queue.take(tx, server.keys, [item])
    return { _tag: "Continue", deadLetter: yield* deadLetterItem(server, tx, item, undecodable.problem) }
  }
  const pauseMillis = undecodable.mayBeOtherVersion
    ? yield* nextPauseMillis(server, tx, consumer, item, undecodable.problem)
    : 0
  if (pauseMillis > 0) {
    consumer.watchLoop?.watch(tx, item.keys[0]!)
    const lifeMillis = (decoded?.expiresMillis ?? Infinity) - tx.timeMillis
    return { _tag: "Idle", dueMillis: lifeMillis > 0 ? Math.min(pauseMillis, lifeMillis) : pauseMillis, undecodable }
  }
  const timer = decoded?.timer
  const isStaleTimer = timer !== undefined && !(yield* acceptTimerMessage(tx, server.keys, timer))
  if (!isStaleTimer) {
    return yield* Effect.fail(new HandlerCrash(undecodable.tag, Cause.die(new Error(undecodable.problem))))
  }
  Queue.take(tx, server.keys, [item])
  return CONTINUE
})

/** Returns the keys of the batch's waiting markers and idempotency records, up to the first message that may lock. */
const keysToPrefetch = (
  server: ServerInstance,
  count: number,
  envelopeAt: (index: number) => DecodedEnvelope
): ReadonlyArray<Uint8Array> => {
  const keys: Array<Uint8Array> = []
  const envelopes: Array<Envelopes.Envelope> = []
  for (let index = 0; index < count; index++) {
    const envelope = envelopeAt(index)
    if (Result.isFailure(envelope)) break
    envelopes.push(envelope.success)
    const { caller, tag } = envelope.success
    if (caller !== undefined) keys.push(server.keys.waitingKey(caller.millis, caller.instance, caller.id))
    if (server.definition.messages.get(tag)?.locks !== false) break
  }
  return [...keys, ...idempotencyPrefetchKeys(server, envelopes.map(({ key }) => ({ key })))]
}

// --- Expiry ---

/**
 * Returns whether the first message's expiry must be checked before the pipeline checks it. An expired message must not
 * run `init`, which may crash, and one that has crashed becomes a dead letter.
 */
const mustCheckExpiry = (header: ServerHeader | undefined, head: Queue.QueueHead): boolean =>
  header === undefined || head.items[0]!.attempts > 0

/** Drops the expired messages at the head of the queue. Returns `undefined` if the first message has not expired. */
const dropExpiredHead = Effect.fnUntracedEager(function*(
  server: ServerInstance,
  tx: Attempt,
  { items }: Queue.QueueHead
): Effect.fn.Return<BatchResult | undefined> {
  const dropped = yield* dropIfExpired(server, tx, items[0]!)
  if (dropped === undefined) return undefined
  for (const item of isolateFailedItem(items).slice(1)) {
    const alsoDropped = yield* dropIfExpired(server, tx, item)
    if (alsoDropped === undefined) break
  }
  return { _tag: "Continue", ...dropped }
})

// --- Gauges ---

/**
 * Interval between measurements of the queue length. A measurement of a long queue costs a round trip, and one per second
 * is enough for dashboards.
 */
const QUEUE_LENGTH_INTERVAL_MILLIS = 1_000

const shouldMeasureQueue = (consumer: ConsumerState, nowMillis: number): boolean =>
  nowMillis - consumer.queueMeasuredMillis >= QUEUE_LENGTH_INTERVAL_MILLIS

/** Updates the gauge of the queue length. Reads the length unless the batch has read the whole queue. */
const measureQueue = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  head: Queue.QueueHead,
  isLocked: boolean
): Effect.Effect<void> => {
  const length = head.isEnd && !isLocked ? Effect.succeed(head.items.length) : Queue.length(tx, server.keys)
  return Effect.mapEager(length, (queueLength) => {
    updateGauges(server, { queueLength })
    consumer.queueMeasuredMillis = tx.timeMillis
  })
}

/** Records the number of messages that a batch has read, because a short backlog can end before the queue is measured. */
const recordQueueHead = ({ definition, tenant }: ServerInstance, head: Queue.QueueHead): void =>
  recordActivity(tenant, "server", definition.name, "maxQueueLength", head.items.length)

const recordQueueWait = (server: ServerInstance, tx: Attempt, oldest: Envelopes.Envelope): void =>
  updateGauges(server, { oldestMillis: Math.max(0, tx.timeMillis - oldest.millis) })

/** Updates the server's gauges, unless the server has stopped in this process. */
const updateGauges = (server: ServerInstance, values: Partial<QueueSample>): void => {
  if (!isEnded(server)) recordGauges(server, values)
}
