/**
 * One batch: the transaction in which a consumer takes messages and runs their handlers.
 *
 * 1. A batch takes the first messages in order; state, answers and taken messages commit together (rule R2).
 * 2. While the lock is held no message is taken. A lock that is over its time is broken, and its message put back in the
 *    same commit (rules R18, R19).
 * 3. A message that has failed before runs alone, and a batch ends before it, so that those in front of it are not held
 *    up (rule R12).
 * 4. A message that asks for the lock ends its batch.
 * 5. A message that this version cannot read comes alone too (`undecodable.ts`). While it is left alone,
 *    nothing behind it is handled.
 * 6. A batch ends before a message whose handler met a full queue: that one alone waits for room.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { formatStamp } from "../../queue/chunks.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { allReads, isResolved } from "../../runtime/eager.ts"
import { isTimeSliceOver, nextTimeSlice } from "../../runtime/timeSlice.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { withAttempt } from "../../transaction/service.ts"
import { type KeyWatch, signalKey, watchKey } from "../../transaction/watch.ts"
import { setCurrentServer } from "../client/enqueue.ts"
import * as Replies from "../client/replyCodec.ts"
import { replyIfWaiting, markDeferred } from "../client/replyDelivery.ts"
import type { MessageActions } from "../dispatch/actions.ts"
import { resetGauges, recordGauges, type QueueSample } from "../dispatch/gauges.ts"
import {
  stopKilled,
  type HeaderChange,
  isEnded,
  loadOrInit,
  type LockPermit,
  decodeHeaderOrUnreadable,
  save,
  type ServerInstance,
  stop,
  makeStateNormalizer,
  UnreadableState
} from "../dispatch/instance.ts"
import { encodeResultReply, HandlerCrash, handle, type HandlerResult, type IncomingMessage, type DecodeFailure } from "../dispatch/invoke.ts"
import { record } from "../dispatch/metrics.ts"
import { type AttemptLogs, PureRunner } from "../dispatch/purity.ts"
import { updateIdempotencyRecord, idempotencyHeaderChange, deduplicate, idempotencyPrefetchKeys } from "../idempotency/deduplicate.ts"
import { terminate } from "../lifecycle/terminate.ts"
import { keep, prepare, type Prepared } from "../outbox/enqueue.ts"
import { LOCK_BROKEN_CAUSE, writeDeadLetter, type NewDeadLetter, requeue } from "../recovery/requeue.ts"
import type { ServerHeader, ServerLock } from "../storage/header.ts"
import { decodeAlarm } from "../storage/alarmIndex.ts"
import { clearReady } from "../storage/readyIndex.ts"
import { writeHeader } from "../storage/state.ts"
import { counts, fire } from "../timers/fire.ts"
import { acquireLock, type AcquiredLock } from "./lockedHandler.ts"
import { remainingGraceMillis, type UndecodableWait, nextPauseMillis, decodeItem } from "./undecodable.ts"

/** The queue's length costs two reads: a measurement once a second is enough for any dashboard. */
const QUEUE_LENGTH_INTERVAL_MILLIS = 1_000

/** A busy consumer looks for timers that others have set so often. */
const TIMER_CHECK_INTERVAL_MILLIS = 1_000

/** An idle consumer looks so often for keys that others have settled. */
const EXPIRY_CHECK_INTERVAL_MILLIS = 60 * 60_000

/** Who waits for a time looks at the clock at least so often: it can be set, and machines sleep. */
export const MAX_SLEEP_MILLIS = 60_000

/** What a batch came to. */
export type BatchResult =
  /** There is nothing to do until the key changes, or `dueMillis` have passed. */
  | {
    readonly _tag: "Idle"
    readonly watch: KeyWatch
    /** Another key whose change matters. */
    readonly extraWatch?: KeyWatch
    readonly dueMillis: number
    /** Why the first message is left alone, if that is why (5). */
    readonly undecodable?: DecodeFailure
  }
  /** A hosted server's queue is empty; `rests` says that its entry is gone. */
  | { readonly _tag: "Empty"; readonly isMarkerCleared: boolean }
  /** The first message may lock, and there is no place for another lock. */
  | { readonly _tag: "NoLockPermit" }
  /** Something was put in order: look again. */
  | { readonly _tag: "Continue"; readonly deadLetter: NewDeadLetter | undefined }
  | { readonly _tag: "Killed" }
  | {
    readonly _tag: "Processed"
    readonly state: unknown
    readonly actions: ReadonlyArray<MessageActions>
    readonly acquired: AcquiredLock | undefined
    readonly count: number
    /** Whether it had room for more messages than it found. */
    readonly isDrained: boolean
    /** Whether the server has nothing else to do, and its entry is gone. */
    readonly isMarkerCleared: boolean
  }

/** How much the next batches take, and what this consumer has seen of locks; kept from batch to batch. */
export interface ConsumerState extends AttemptLogs {
  /** The most messages that the next batch takes. */
  batchLimit: number
  /** Whether a batch that sees the end of a hosted server's queue takes its entry away. */
  mayClearMarker: boolean
  /** What a message that may lock needs first, where places are limited. */
  lockPermit: LockPermit | undefined
  /** When it last began timers anew that a wrong clock had set. */
  anewMillis: number
  /** When the server's timers have to be looked at, and when they were. */
  timers: { readonly dueMillis: number; readonly checkedMillis: number }
  /** The messages of the try that runs, once it has come to them: one that fails before is the fault of none. */
  items: ReadonlyArray<Queue.Item>
  /** Which of them is being handled. */
  currentIndex: number
  /** When the queue was last measured. */
  queueMeasuredMillis: number
  /** The message that this consumer steps back from (5). */
  undecodableWait: UndecodableWait | undefined
  /** When this consumer first saw the lock that is held, on its own clock (2). */
  observedLock: { readonly lock: string; readonly millis: number } | undefined
}

/** The body of a batch. */
export const batchBody = (server: ServerInstance, consumer: ConsumerState): Effect.Effect<BatchResult, HandlerCrash | UnreadableState, Transaction> =>
  withAttempt((tx, context) => runBatch(server, tx, context, consumer))

const runBatch = Effect.fnUntracedEager(function*(
  server: ServerInstance,
  tx: Attempt,
  context: Context.Context<never>,
  consumer: ConsumerState
): Effect.fn.Return<BatchResult, HandlerCrash | UnreadableState, Transaction> {
  const [headerBytes, peeked] = yield* allReads([
    tx.get(server.keys.header),
    // one more than it takes shows whether these are the last ones
    Queue.peek(tx, server.keys, server.isHosted ? consumer.batchLimit + 1 : consumer.batchLimit),
    tx.prefetch(() =>
      server.inFlightEnqueues?.takeCompleted().slice(0, consumer.batchLimit).map(({ id, instance, millis }) =>
        server.keys.waitingKey(millis, instance, id)
      ) ?? []
    )
  ])
  if (headerBytes === undefined && !server.isHosted) return { _tag: "Killed" }
  // it was told to end while this was read: what waits is for the next one who runs it
  if (isEnded(server)) return { _tag: "Continue", deadLetter: undefined }
  if (tx.timeMillis - consumer.queueMeasuredMillis >= QUEUE_LENGTH_INTERVAL_MILLIS) yield* measureQueueLength(server, tx, consumer)
  const header = headerBytes && (yield* decodeHeaderOrUnreadable(headerBytes))
  const isLockedOrEmpty = header?.lock !== undefined || peeked.length === 0
  if (isLockedOrEmpty || shouldCheckTimers(consumer, tx.timeMillis)) {
    const { done, dueMillis, keysDueMillis } = yield* fire(server, tx, header?.hasIdempotencyRecords === true, consumer)
    consumer.timers = { dueMillis: done > 0 ? 0 : dueMillis, checkedMillis: tx.timeMillis }
    server.nextExpiryMillis = keysDueMillis
    if (done > 0) return { _tag: "Continue", deadLetter: undefined }
  }
  if (header?.lock !== undefined) return yield* awaitOrBreakLock(server, tx, consumer, header, header.lock)
  if (peeked.length === 0) resetGauges(server)
  if (peeked.length === 0 && server.isHosted) {
    return { _tag: "Empty", isMarkerCleared: yield* tryClearReadyMarker(server, tx, consumer, undefined) }
  }
  if (peeked.length === 0) {
    const dueMillis = Math.min(millisUntilNextTimer(consumer, tx.timeMillis), millisUntilNextExpiry(server, header, tx.timeMillis))
    return { _tag: "Idle", watch: watchKey(tx, server.keys.push), dueMillis }
  }
  const items = isolateFailedItem(peeked.slice(0, consumer.batchLimit))
  return yield* Effect.catchDefect(
    processItems(server, tx, new PureRunner(server, tx, context), consumer, header, items, peeked.length),
    // whatever it was of: one message alone is charged, and a batch comes down to that
    (defect) => {
      const tags = items.flatMap((item) => envelopeTags(Envelopes.decode(item.message)))
      return Effect.fail(new HandlerCrash(tags, Cause.die(defect), consumer.logs, undefined))
    }
  )
})

/** Whether timers are due as far as is known, or an earlier one may have been set. */
const shouldCheckTimers = ({ timers }: ConsumerState, nowMillis: number): boolean =>
  nowMillis >= timers.dueMillis || Math.abs(nowMillis - timers.checkedMillis) >= TIMER_CHECK_INTERVAL_MILLIS

/** How long to wait for the next timer: not longer than a clock can be trusted. */
const millisUntilNextTimer = ({ timers }: ConsumerState, nowMillis: number): number =>
  timers.dueMillis === Infinity ? Infinity : Math.min(MAX_SLEEP_MILLIS, Math.max(1, timers.dueMillis - nowMillis))

/** How long to wait for the end of the next key: nothing depends on its minute, and others settle keys too. */
const millisUntilNextExpiry = ({ nextExpiryMillis }: ServerInstance, header: ServerHeader | undefined, nowMillis: number): number => {
  if (nextExpiryMillis === Infinity) return header?.hasIdempotencyRecords === true ? EXPIRY_CHECK_INTERVAL_MILLIS : Infinity
  return Math.min(EXPIRY_CHECK_INTERVAL_MILLIS, Math.max(1, nextExpiryMillis - nowMillis))
}

/** Notes what is seen of a server that this process still runs. */
const updateGauges = (server: ServerInstance, values: Partial<QueueSample>): void => {
  if (!isEnded(server)) recordGauges(server, values)
}

/** Measures the queue's length. */
const measureQueueLength = (server: ServerInstance, tx: Attempt, consumer: ConsumerState): Effect.Effect<void> =>
  Effect.map(Queue.length(tx, server.keys), (length) => {
    consumer.queueMeasuredMillis = tx.timeMillis
    updateGauges(server, { queueLength: length })
  })

/** Breaks the lock if it is over its time (2); else there is nothing to do until it ends, or until then. */
const awaitOrBreakLock = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  header: ServerHeader,
  lock: ServerLock
): Effect.Effect<BatchResult> =>
  Effect.flatMap(Clock.monotonicTimeNanos, (nanos): Effect.Effect<BatchResult> => {
    const remainingMillis = remainingLockMillis(server, consumer, lock, Number(nanos / 1_000_000n), tx.timeMillis)
    if (remainingMillis > 0) {
      // an earlier timer is told of by the bell of pushes: it is sent although the server is locked
      const extraWatch = watchKey(tx, server.keys.push)
      const dueMillis = Math.min(remainingMillis, millisUntilNextTimer(consumer, tx.timeMillis))
      return Effect.succeed({ _tag: "Idle", watch: watchKey(tx, server.keys.header), extraWatch, dueMillis })
    }
    signalKey(server.tenant, tx, server.keys.header)
    return Effect.map(breakLock(server, tx, { ...header, lock: undefined }, lock), (deadLetter) => ({ _tag: "Continue", deadLetter }))
  })

/** Writes the head without a lock that is broken, and puts its message back, if it has one. */
const breakLock = (
  server: ServerInstance,
  tx: Attempt,
  header: ServerHeader,
  { attempts, token }: Pick<ServerLock, "token" | "attempts">
): Effect.Effect<NewDeadLetter | undefined> => {
  writeHeader(tx, server.keys, header)
  if (attempts === undefined) return Effect.undefined
  const threshold = server.options.deadLetterThreshold
  return requeue(tx, server.keys, token, { attempts: attempts + 1, threshold, cause: LOCK_BROKEN_CAUSE })
}

/** How long a lock may still be left alone: by its own time, or by our own clock. */
const remainingLockMillis = (server: ServerInstance, consumer: ConsumerState, lock: ServerLock, monotonicMillis: number, nowMillis: number): number => {
  const lockId = `${Buffer.from(lock.token).toString("hex")} ${lock.millis}`
  if (consumer.observedLock?.lock !== lockId) consumer.observedLock = { lock: lockId, millis: monotonicMillis }
  const { lockTimeoutMillis } = server.options
  return Math.min(
    lock.millis + lockTimeoutMillis - nowMillis,
    consumer.observedLock.millis + lockTimeoutMillis - monotonicMillis
  )
}

/** The first items up to one that has failed, or that one alone (3). */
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
  /** How many messages it saw: the items are all that there are when it took as many. */
  peekedCount: number
): Effect.fn.Return<BatchResult, HandlerCrash | UnreadableState, Transaction> {
  const { logs } = runner
  setCurrentServer(tx, server.definition, server.tuid)
  consumer.items = items
  consumer.logs = logs
  const loaded = yield* loadOrInit(server, runner, header)
  const decoded: Array<Result.Result<Envelopes.Envelope, string>> = []
  // once each, and only those that the batch comes to: it may end at its first message
  const envelopeAt = (index: number) => decoded[index] ??= Envelopes.decode(items[index]!.message)
  yield* tx.prefetch(() => keysToPrefetch(server, items.length, envelopeAt))
  const actions: Array<MessageActions> = []
  const durable: Array<Prepared> = []
  const outcomes: Array<HandlerResult["outcome"] | "staleTimer" | "duplicate"> = []
  const toStoredState = makeStateNormalizer(server, loaded)
  let state = loaded.state
  let takenCount = 0
  let hasIdempotencyKeys = false
  // a call that will be answered later: its server must be there then
  let hasDeferredReply = false
  let last: { readonly handled: HandlerResult; readonly item: Queue.Item; readonly input: AcquiredLock["input"] } | undefined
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
    if (timer !== undefined && !(yield* counts(tx, server.keys, timer))) {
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
      // the mark of its timer too, and its key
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
  yield* keep(server, tx, durable)
  const isMarkerCleared = lock === undefined && takenCount === peekedCount &&
    (yield* tryClearReadyMarker(server, tx, consumer, items[takenCount - 1]))
  tx.onCommit.push(() => {
    for (const outcome of outcomes) record(server, server.metrics.outcome(outcome), 1)
  })
  // before the answers: who has one finds the lines written, and the handle stopped
  tx.onCommit.unshift(() => logs.flush())
  if (last?.handled.terminates === true && !server.isHosted) tx.onCommit.unshift(() => stopKilled(server))
  if (last?.handled.stopped) tx.onCommit.unshift(() => stop(server, formatValue(last.handled.stopReason)))
  return {
    _tag: "Processed",
    state: saved.state,
    actions,
    acquired: lock && { lock, input: last!.input, span: last!.handled.span, ...saved },
    count: takenCount,
    isDrained: takenCount === peekedCount && peekedCount < consumer.batchLimit,
    isMarkerCleared
  }
})

/** What a batch changes of the head beside the state's version. */
const toHeaderChange = (lock: ServerLock | undefined, idempotencyChange: HeaderChange | undefined): HeaderChange | undefined =>
  lock === undefined ? idempotencyChange : { lock, ...idempotencyChange }

/** Looks at the key of a message. A call that is not handled is answered, a cast there is no place for is to be buried. */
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
  `its key is new, and the server has ${maxIdempotencyKeys} keys already: send it again later, or shorten idempotencyRetention`

/** Dead-letters the first message without an attempt, whatever the threshold. */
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

/** What becomes of a first message that is none of this version's (5); `undefined` when it fails like any other. */
const waitForCompatibleVersion = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  item: Queue.Item,
  undecodable: DecodeFailure
): Effect.Effect<BatchResult | undefined> =>
  Effect.map(remainingGraceMillis(server, tx, consumer, item), (remainingMillis): BatchResult | undefined =>
    remainingMillis > 0
      ? { _tag: "Idle", watch: watchKey(tx, item.keys[0]!), dueMillis: Math.min(remainingMillis, nextPauseMillis(consumer)), undecodable }
      : undefined)

/** Whether the handler of a message may ask for the lock. */
const mayLock = (server: ServerInstance, envelope: Result.Result<Envelopes.Envelope, string>): boolean =>
  Result.isSuccess(envelope) && server.definition.messages.get(envelope.success.tag)?.locks === true

/**
 * Takes the entry of a hosted server away, whose queue has nothing behind `last`: a push that this transaction does not
 * see makes it conflict. The counters of an empty queue go with the entry. Succeeds with whether the entry is gone.
 */
const tryClearReadyMarker = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  last: Queue.Item | undefined
): Effect.Effect<boolean> => {
  if (!server.isHosted || !consumer.mayClearMarker) return Effect.succeed(false)
  const { keys } = server
  const queueRange = keys.allItems
  tx.addReadConflict({ begin: last === undefined ? queueRange.begin : Bytes.next(last.keys.at(-1)!), end: queueRange.end })
  // a timer whose wake-up has come has to be sent first; one that is set meanwhile makes this transaction conflict
  const readIsAlarmDue = Effect.map(tx.get(keys.alarm), (bytes) => (decodeAlarm(bytes) ?? Infinity) <= tx.timeMillis)
  return Effect.flatMap(
    readIsAlarmDue,
    (isAlarmDue) =>
      isAlarmDue ? Effect.succeed(false) : Effect.map(clearReady(tx, keys.ref), (isCleared) => {
        if (isCleared) {
          tx.clear(keys.push)
          tx.clear(keys.pop)
        }
        return isCleared
      })
  )
}

/** What says of the calls of a batch that they wait, and their keys, up to the message that must be its last. */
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
    return yield* Effect.fail(new HandlerCrash(envelopeTags(envelope), Cause.die(new Error(message.failure.problem)), logs, index))
  }
  const input = message.success
  const handled = yield* handle(server, runner, input, state, index)
  const prepared = yield* prepare(server, handled, { tag: input.message.tag, logs, index })
  const reply = encodeResultReply(input.message, handled)
  if (input.key !== undefined) yield* updateIdempotencyRecord(server, tx, input, handled, reply)
  if (input.caller !== undefined && !handled.locks) {
    yield* reply === undefined
      ? markDeferred(tx, server.keys, input.caller)
      : replyIfWaiting(server.keys, tx, input.caller, reply)
  }
  return { handled, input, prepared }
})
