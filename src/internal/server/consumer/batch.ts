/**
 * The batch transaction, in which a consumer or host takes messages from a server's queue and runs their handlers.
 *
 * 1. A batch takes messages in order from the head of the queue. The new state, the replies and the removal of the
 *    messages commit together (rule R2).
 * 2. No message is taken while the server is locked. An expired lock is broken, and its message is requeued in the same
 *    commit (rules R18, R19).
 * 3. A message with a failed delivery attempt runs in its own batch. The messages ahead of it commit first, so another
 *    crash of that message cannot delay them (rule R12).
 * 4. A message that acquires the lock is the last of its batch.
 * 5. A batch also ends before an undecodable message (`undecodable.ts`). While that message waits for a compatible
 *    version of the application, it blocks the queue.
 * 6. A batch ends before a message whose handler casts to a full queue, so that earlier messages do not wait for
 *    capacity.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { formatStamp } from "../../queue/ids.ts"
import * as Queue from "../../queue/queue.ts"
import { allReads, isResolved } from "../../runtime/eager.ts"
import { isTimeSliceOver, nextTimeSlice } from "../../runtime/timeSlice.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { withAttempt } from "../../transaction/service.ts"
import { watchKey } from "../../transaction/watch.ts"
import { setCurrentServer } from "../client/enqueue.ts"
import * as Replies from "../client/replyCodec.ts"
import { markDeferred, prefetchWaitingMarkers, replyIfWaiting } from "../client/replyDelivery.ts"
import type { MessageActions } from "../dispatch/actions.ts"
import { type QueueSample, recordGauges, resetGauges } from "../dispatch/gauges.ts"
import {
  decodeHeaderOrUnreadable,
  type HeaderChange,
  isEnded,
  loadOrInit,
  makeStateNormalizer,
  save,
  type ServerInstance,
  stop,
  stopKilled,
  UnreadableState
} from "../dispatch/instance.ts"
import {
  type DecodeFailure,
  encodeResultReply,
  handle,
  HandlerCrash,
  type HandlerResult,
  type IncomingMessage
} from "../dispatch/invoke.ts"
import { record } from "../dispatch/metrics.ts"
import { PureRunner } from "../dispatch/purity.ts"
import {
  deduplicate,
  idempotencyHeaderChange,
  idempotencyPrefetchKeys,
  updateIdempotencyRecord
} from "../idempotency/deduplicate.ts"
import { terminate } from "../lifecycle/terminate.ts"
import { enqueueDurableActions, prepareActions, type PreparedDurableAction } from "../outbox/enqueue.ts"
import { writeDeadLetter } from "../recovery/requeue.ts"
import type { ServerHeader, ServerLock } from "../storage/header.ts"
import { acceptTimerMessage, fireDueTimers } from "../timers/fire.ts"
import { type BatchResult, type ConsumerState, millisUntilNextTimer } from "./consumerState.ts"
import { type AcquiredLock, acquireLock } from "./lockedHandler.ts"
import { awaitOrBreakLock } from "./lockWait.ts"
import { prefetchForClearing, tryClearReadyMarker } from "./readyMarker.ts"
import { decodeItem, nextPauseMillis, remainingGraceMillis } from "./undecodable.ts"

/**
 * Interval between measurements of the queue length. A measurement costs two reads, and one measurement per second is
 * enough for dashboards.
 */
const QUEUE_LENGTH_INTERVAL_MILLIS = 1_000

/** Interval at which a busy consumer checks for timers that other transactions have set. */
const TIMER_CHECK_INTERVAL_MILLIS = 1_000

/** Interval at which an idle consumer checks for idempotency records that other transactions have completed. */
const EXPIRY_CHECK_INTERVAL_MILLIS = 60 * 60_000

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
  const [headerBytes, peeked] = yield* allReads([
    tx.get(server.keys.header),
    // Read one extra message to detect whether the batch reaches the end of the queue.
    Queue.peek(tx, server.keys, server.isHosted ? consumer.batchLimit + 1 : consumer.batchLimit),
    prefetchWaitingMarkers(tx, server.keys),
    prefetchForClearing(server, tx, consumer)
  ])
  if (headerBytes === undefined && !server.isHosted) return { _tag: "Killed" }
  // The server stopped during the reads. Leave the messages for the next consumer.
  if (isEnded(server)) return { _tag: "Continue", deadLetter: undefined }
  if (tx.timeMillis - consumer.queueMeasuredMillis >= QUEUE_LENGTH_INTERVAL_MILLIS) {
    yield* measureQueueLength(server, tx, consumer)
  }
  const header = headerBytes && (yield* decodeHeaderOrUnreadable(headerBytes))
  const isLockedOrEmpty = header?.lock !== undefined || peeked.length === 0
  if (isLockedOrEmpty || shouldCheckTimers(consumer, tx.timeMillis)) {
    const { processedCount, dueMillis, keysDueMillis } = yield* fireDueTimers(
      server,
      tx,
      header?.hasIdempotencyRecords === true,
      consumer
    )
    consumer.timers = { dueMillis: processedCount > 0 ? 0 : dueMillis, checkedMillis: tx.timeMillis }
    server.nextExpiryMillis = keysDueMillis
    if (processedCount > 0) return { _tag: "Continue", deadLetter: undefined }
  }
  if (header?.lock !== undefined) return yield* awaitOrBreakLock(server, tx, consumer, header, header.lock)
  if (peeked.length === 0) resetGauges(server)
  if (peeked.length === 0 && server.isHosted) {
    return { _tag: "Empty", isMarkerCleared: yield* tryClearReadyMarker(server, tx, consumer, undefined) }
  }
  if (peeked.length === 0) {
    const dueMillis = Math.min(
      millisUntilNextTimer(consumer, tx.timeMillis),
      millisUntilNextExpiry(server, header, tx.timeMillis)
    )
    return { _tag: "Idle", watch: watchKey(tx, server.keys.push), dueMillis }
  }
  const items = isolateFailedItem(peeked.slice(0, consumer.batchLimit))
  return yield* Effect.catchDefect(
    processItems(server, tx, new PureRunner(server, tx, context), consumer, header, items, peeked.length),
    // The defect did not come from a handler, so it counts as a crash of the whole batch. The batch is then halved
    // until the failure can be attributed to one message.
    (defect) => {
      const tags = items.flatMap((item) => envelopeTags(Envelopes.decode(item.message)))
      return Effect.fail(new HandlerCrash(tags, Cause.die(defect), consumer.logs, undefined))
    }
  )
})

/** Returns whether a known timer is due, or enough time has passed that an earlier timer may have been set. */
const shouldCheckTimers = ({ timers }: ConsumerState, nowMillis: number): boolean =>
  nowMillis >= timers.dueMillis || Math.abs(nowMillis - timers.checkedMillis) >= TIMER_CHECK_INTERVAL_MILLIS

/**
 * Returns the time until the next check for expired idempotency records. The wait is capped, because other transactions
 * can complete records whose expiry this consumer does not know. A late check only delays their deletion.
 */
const millisUntilNextExpiry = (
  { nextExpiryMillis }: ServerInstance,
  header: ServerHeader | undefined,
  nowMillis: number
): number => {
  if (nextExpiryMillis === Infinity) {
    return header?.hasIdempotencyRecords === true
      ? EXPIRY_CHECK_INTERVAL_MILLIS
      : Infinity
  }
  return Math.min(EXPIRY_CHECK_INTERVAL_MILLIS, Math.max(1, nextExpiryMillis - nowMillis))
}

/** Updates the server's gauges, unless the server has stopped in this process. */
const updateGauges = (server: ServerInstance, values: Partial<QueueSample>): void => {
  if (!isEnded(server)) recordGauges(server, values)
}

const measureQueueLength = (server: ServerInstance, tx: Attempt, consumer: ConsumerState): Effect.Effect<void> =>
  Effect.map(Queue.length(tx, server.keys), (length) => {
    consumer.queueMeasuredMillis = tx.timeMillis
    updateGauges(server, { queueLength: length })
  })

/**
 * Returns the items that precede the first item with a failed delivery attempt. If that item is at the head of the
 * queue, returns it alone (invariant 3).
 */
const isolateFailedItem = (items: ReadonlyArray<Queue.Item>): ReadonlyArray<Queue.Item> => {
  const failedIndex = items.findIndex((item) => item.attempts > 0)
  return failedIndex === -1 ? items : items.slice(0, Math.max(1, failedIndex))
}

const processItems = Effect.fnUntracedEager(function*(
  server: ServerInstance,
  tx: Attempt,
  runner: PureRunner,
  consumer: ConsumerState,
  header: ServerHeader | undefined,
  items: ReadonlyArray<Queue.Item>,
  /** Number of messages read from the queue. If the batch takes this many, it has reached the end of the queue. */
  peekedCount: number
): Effect.fn.Return<BatchResult, HandlerCrash | UnreadableState, Transaction> {
  const { logs } = runner
  setCurrentServer(tx, server.definition, server.tuid)
  consumer.items = items
  consumer.logs = logs
  const loaded = yield* loadOrInit(server, runner, header)
  const decoded: Array<Result.Result<Envelopes.Envelope, string>> = []
  // Decode lazily and cache the result, because the batch may end at its first message.
  const envelopeAt = (index: number) => decoded[index] ??= Envelopes.decode(items[index]!.message)
  yield* tx.prefetch(() => keysToPrefetch(server, items.length, envelopeAt))
  const actions: Array<MessageActions> = []
  const durable: Array<PreparedDurableAction> = []
  const outcomes: Array<HandlerResult["outcome"] | "staleTimer" | "duplicate"> = []
  const toStoredState = makeStateNormalizer(server, loaded)
  let state = loaded.state
  let takenCount = 0
  let hasIdempotencyKeys = false
  // A deferred reply requires a stored server. A new server is therefore stored even if it still has its initial state.
  let hasDeferredReply = false
  let last:
    | { readonly handled: HandlerResult; readonly item: Queue.Item; readonly input: AcquiredLock["input"] }
    | undefined
  for (const [index, item] of items.entries()) {
    consumer.currentIndex = index
    const envelope = envelopeAt(index)
    const message = decodeItem(server, item, envelope)
    if (Result.isFailure(message) && message.failure.isInvalid === true) {
      if (index > 0) break
      return yield* deadLetterItem(server, tx, item, envelope, message.failure.problem)
    }
    if (Result.isFailure(message) && message.failure.mayBeOtherVersion) {
      if (index > 0) break
      const idle = yield* waitForCompatibleVersion(server, tx, consumer, item, message.failure)
      if (idle !== undefined) return idle
    }
    if (mayLock(server, envelope) && consumer.lockPermit?.tryAcquire() === false) {
      if (index === 0) return { _tag: "NoLockPermit" }
      break
    }
    const { timer } = Result.getOrElse(envelope, () => ({ timer: undefined }))
    const idempotencyKey = Result.isSuccess(message) ? message.success.key : undefined
    const rollback = timer === undefined && idempotencyKey === undefined ? undefined : runner.savepoint()
    if (timer !== undefined && !(yield* acceptTimerMessage(tx, server.keys, timer))) {
      takenCount++
      outcomes.push("staleTimer")
      continue
    }
    if (idempotencyKey !== undefined && Result.isSuccess(message)) {
      const lookup = yield* deduplicateItem(server, tx, message.success, envelope)
      if (lookup === "deadLetter" && index > 0) {
        rollback?.()
        break
      }
      if (lookup === "deadLetter") return yield* deadLetterItem(server, tx, item, envelope, formatTooManyKeys(server))
      if (lookup === "skip") {
        takenCount++
        outcomes.push("duplicate")
        continue
      }
      hasIdempotencyKeys = true
    }
    if (index > 0 && isTimeSliceOver(runner.clock)) yield* nextTimeSlice
    state = toStoredState(state)
    const processing = processItem(server, tx, runner, envelope, message, index, state)
    const result = isResolved(processing) ? processing.value : yield* Effect.catch(
      Effect.catchDefect(
        processing,
        (defect) => Effect.fail(new HandlerCrash(envelopeTags(envelope), Cause.die(defect), logs, index))
      ),
      (error) => error.queueFull !== undefined && index > 0 ? Effect.undefined : Effect.fail(error)
    )
    if (result === undefined) {
      // Also roll back the writes to the message's timer generation and idempotency record.
      rollback?.()
      break
    }
    const { handled, input, prepared } = result
    takenCount++
    hasDeferredReply ||= input.caller !== undefined && handled.reply === undefined && !handled.stopped
    state = handled.state
    if (prepared.ordinary.length > 0) actions.push({ id: input.id, span: handled.span, requests: prepared.ordinary })
    durable.push(...prepared.durable)
    outcomes.push(handled.outcome)
    if (handled.stopped || handled.locks || handled.terminates) {
      last = { handled, item, input }
      break
    }
  }
  Queue.take(tx, server.keys, items.slice(0, takenCount))
  const lock = last?.handled.locks ? acquireLock(server, tx, last.input, last.item) : undefined
  const saved = last?.handled.terminates === true
    ? yield* terminate(server, tx, state)
    : yield* Effect.mapErrorEager(
      save(
        server,
        tx,
        loaded,
        state,
        toHeaderChange(lock, idempotencyHeaderChange(server, loaded.header, hasIdempotencyKeys)),
        lock !== undefined || hasDeferredReply
      ),
      (error) => {
        if (error instanceof UnreadableState) return error
        const tags = items.slice(0, takenCount).flatMap((_, index) => envelopeTags(envelopeAt(index)))
        return new HandlerCrash(tags, Cause.die(error), logs, takenCount === 1 ? 0 : undefined)
      }
    )
  yield* enqueueDurableActions(server, tx, durable)
  const isMarkerCleared = lock === undefined && takenCount === peekedCount &&
    (yield* tryClearReadyMarker(server, tx, consumer, items[takenCount - 1]))
  tx.onCommit.push(() => {
    for (const outcome of outcomes) record(server, server.metrics.outcome(outcome), 1)
  })
  // These hooks run before replies are delivered. When a caller receives its reply, the logs are therefore already
  // written, and a requested stop has taken effect.
  tx.onCommit.unshift(() => logs.flush())
  if (last?.handled.terminates === true && !server.isHosted) tx.onCommit.unshift(() => stopKilled(server))
  if (last?.handled.stopped) tx.onCommit.unshift(() => stop(server, formatValue(last.handled.stopReason)))
  return {
    _tag: "Processed",
    state: saved.state,
    actions,
    acquired: lock && { lock, input: last!.input, span: last!.handled.span, ...saved },
    count: takenCount,
    isDrained: takenCount === peekedCount,
    isMarkerCleared
  }
})

/** Combines a new lock and an idempotency change into one header change. */
const toHeaderChange = (
  lock: ServerLock | undefined,
  idempotencyChange: HeaderChange | undefined
): HeaderChange | undefined => lock === undefined ? idempotencyChange : { lock, ...idempotencyChange }

/**
 * Looks up a message's idempotency key and returns what to do with the message. A skipped call receives its reply here.
 * A cast that would exceed `maxIdempotencyKeys` must be dead-lettered.
 */
const deduplicateItem = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  input: IncomingMessage,
  envelope: Result.Result<Envelopes.Envelope, string>
): Effect.fn.Return<"handle" | "skip" | "deadLetter"> {
  const payload = Result.getOrUndefined(envelope)?.payload
  const lookup = yield* deduplicate(server, tx, { ...input, key: input.key! }, input.id, payload)
  if (lookup._tag === "Fresh") return "handle"
  if (lookup._tag === "TooManyKeys" && input.message.kind !== "call") return "deadLetter"
  const reply = lookup._tag === "TooManyKeys" ? Replies.tooManyKeys(server.definition.maxIdempotencyKeys) : lookup.reply
  if (input.caller !== undefined) yield* replyIfWaiting(server.keys, tx, input.caller, reply)
  return "skip"
})

const formatTooManyKeys = ({ definition: { maxIdempotencyKeys } }: ServerInstance): string =>
  `the server already has ${maxIdempotencyKeys} idempotency keys. Send the message again later, or shorten idempotencyRetention`

/**
 * Dead-letters the message at the head of the queue without a delivery attempt, regardless of `deadLetterThreshold`.
 */
const deadLetterItem = (
  server: ServerInstance,
  tx: Attempt,
  item: Queue.Item,
  envelope: Result.Result<Envelopes.Envelope, string>,
  cause: string
): Effect.Effect<BatchResult> => {
  const id = Result.getOrUndefined(envelope)?.id ?? formatStamp(item.stamp)
  const deadLetter = { id, message: Envelopes.withId(item.message, id), attempts: item.attempts, cause }
  Queue.take(tx, server.keys, [item])
  return Effect.as(writeDeadLetter(tx, server.keys, deadLetter), { _tag: "Continue", deadLetter })
}

/**
 * Returns an `Idle` result while an undecodable message is within its grace period (invariant 5). Afterwards returns
 * `undefined`, and the message fails as if its handler had crashed.
 */
const waitForCompatibleVersion = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  item: Queue.Item,
  undecodable: DecodeFailure
): Effect.Effect<BatchResult | undefined> =>
  Effect.map(
    remainingGraceMillis(server, tx, consumer, item),
    (remainingMillis): BatchResult | undefined =>
      remainingMillis > 0
        ? {
          _tag: "Idle",
          watch: watchKey(tx, item.keys[0]!),
          dueMillis: Math.min(remainingMillis, nextPauseMillis(consumer)),
          undecodable
        }
        : undefined
  )

/** Returns whether the message's handler may acquire the lock. */
const mayLock = (server: ServerInstance, envelope: Result.Result<Envelopes.Envelope, string>): boolean =>
  Result.isSuccess(envelope) && server.definition.messages.get(envelope.success.tag)?.locks === true

/** Returns the keys of the batch's waiting markers and idempotency records, up to the first message that may lock. */
const keysToPrefetch = (
  server: ServerInstance,
  count: number,
  envelopeAt: (index: number) => Result.Result<Envelopes.Envelope, string>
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
  return [...keys, ...idempotencyPrefetchKeys(server, envelopes)]
}

const envelopeTags = (envelope: Result.Result<Envelopes.Envelope, string>): ReadonlyArray<string> =>
  Result.isSuccess(envelope) ? [envelope.success.tag] : []

const processItem = Effect.fnUntracedEager(function*(
  server: ServerInstance,
  tx: Attempt,
  runner: PureRunner,
  envelope: Result.Result<Envelopes.Envelope, string>,
  message: Result.Result<IncomingMessage, DecodeFailure>,
  index: number,
  state: unknown
) {
  const { logs } = runner
  if (index === 0 && Result.isSuccess(envelope)) {
    updateGauges(server, { oldestMillis: Math.max(0, tx.timeMillis - envelope.success.millis) })
  }
  if (Result.isFailure(message)) {
    return yield* Effect.fail(
      new HandlerCrash(envelopeTags(envelope), Cause.die(new Error(message.failure.problem)), logs, index)
    )
  }
  const input = message.success
  const handled = yield* handle(server, runner, input, state, index)
  const prepared = yield* prepareActions(server, handled, { tag: input.message.tag, logs, index })
  const reply = encodeResultReply(input.message, handled)
  if (input.key !== undefined) yield* updateIdempotencyRecord(server, tx, input, handled, reply)
  if (input.caller !== undefined && !handled.locks) {
    yield* reply === undefined
      ? markDeferred(tx, server.keys, input.caller)
      : replyIfWaiting(server.keys, tx, input.caller, reply)
  }
  return { handled, input, prepared }
})
