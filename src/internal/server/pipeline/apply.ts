/**
 * The message pipeline. Every handler runs here, whether its message comes from the queue, is an inline call or an
 * out-of-band message, ends a locked section, or is a `callTx`. A caller runs `applyMessages` and then
 * `finishTransaction`.
 *
 * Owner: one transaction attempt.
 *
 * 1. Messages are applied in order. Each receives the state after the previous message, as it would be read from the
 *    store. Its id and random numbers do not depend on the batch.
 * 2. A message that stops, terminates or locks the server is the last of its batch.
 * 3. A failure aborts the transaction, and nothing is rolled back selectively. If the batch has several messages, its
 *    source runs a shorter batch at once (`shorterBatchSize`), until the failing message is the first.
 * 4. Unless the application chose the batch size with `consumeK`, a batch behaves like a sequence of single messages:
 *    no handler receives a state that violates the schema, and a queued message with ordinary actions ends the batch.
 *    Such a batch starts no further handler after its time limit or `MAX_BATCH_BYTES`.
 * 5. On a remote store, the messages of a batch share round trips (rule G3). When one is about to wait for the store, a
 *    look-ahead applies them all and fetches what they read (`store/transaction/lookAhead.ts`). It begins with the first
 *    message, so that it also finds keys that derive from the state, and continues after a message that fails. Its
 *    handlers receive copies (`copyData.ts`). It neither encodes nor validates a state, which would show no read.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { type BackendError, TransactionTooOld } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import { preciseMonotonicMillis } from "../../base/runtime/clock.ts"
import { isResolved } from "../../base/runtime/eager.ts"
import { waitToContinue } from "../../base/runtime/scheduler.ts"
import { type Caller, isExpired } from "../../queue/envelope.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { exceedsStoreLimits, isCausedByTransaction } from "../../store/transaction/failures.ts"
import { lookAheadOnMiss, type Work } from "../../store/transaction/lookAhead.ts"
import { withAttempt } from "../../store/transaction/service.ts"
import { setCurrentServer } from "../client/enqueue.ts"
import { scheduleMarkerExpiry } from "../client/markerExpiry.ts"
import * as Replies from "../client/replyCodec.ts"
import {
  getInlineReply,
  markDeferred,
  markWaiting,
  registerInlineCall,
  replyIfWaiting
} from "../client/replyDelivery.ts"
import type { Message } from "../definition/model.ts"
import {
  type LoadedState,
  loadOrInit,
  makeStateNormalizer,
  type ServerInstance,
  UnreadableState
} from "../dispatch/instance.ts"
import { encodeResultReply, handle, HandlerCrash, type HandlerResult, unchangedResult } from "../dispatch/invoke.ts"
import type { Limit } from "../dispatch/limit.ts"
import { PureRunner } from "../dispatch/purity.ts"
import { NO_ACTIONS, prepareActions } from "../outbox/enqueue.ts"
import type { ServerHeader } from "../storage/header.ts"
import { STATE_LIMIT_BYTES } from "../storage/stateSize.ts"
import { acceptTimerMessage } from "../timers/validity.ts"
import { copyData } from "./copyData.ts"
import { deduplicate, EXPIRED, updateIdempotencyRecord } from "./deduplicate.ts"
import { updateIndexes } from "./indexes.ts"
import { type AppliedMessage, type Batch, BatchProgress, type Delivery, type MessageSource } from "./model.ts"
import { rejectIfSlow } from "./slowEncoding.ts"

/** Maximum number of messages in a batch whose size the application did not choose. */
export const MAX_BATCH_MESSAGES = 1_000

/** Bounds the delay of the first message's reply, and of the servers that wait for their turn (invariant 4). */
const MAX_BATCH_MILLIS = 20

/**
 * A slow store or a busy event loop delays the reads and the commit of every batch, so short batches would mostly wait while
 * the queue grows. The time limit therefore rises to this multiple of the wait for the first reads, up to `MAX_LOOK_AHEAD_MILLIS`.
 */
const MILLIS_PER_WAITED_MILLI = 4

/** A tenth of the transaction limit, which leaves room for the next message and for the state (invariant 4). */
const MAX_BATCH_BYTES = 1_000_000

/** The time limit of the look-ahead of a batch that has none itself. */
const MAX_LOOK_AHEAD_MILLIS = 200

/** Number of messages after which a look-ahead ends if they all read what the waiting message reads. */
const PROBED_MESSAGES = 2

/** Aborts the transaction of an out-of-band message that would lock or terminate a locked server (rule R21). */
export class LockedCrash extends HandlerCrash {
  constructor(tag: string) {
    super(tag, Cause.empty)
  }
}

/** Aborts the transaction of a direct message whose locked handler or actions would exceed a limit (rule H11). */
export class LimitCrash extends HandlerCrash {
  readonly limit: Limit
  constructor(tag: string, limit: Limit) {
    super(tag, Cause.empty)
    this.limit = limit
  }
}

/**
 * Applies the messages of `source`, which must have at least one. `stored` is the server's header, its state if that is
 * already loaded, or `undefined` for a new server.
 */
export const applyMessages = (
  server: ServerInstance,
  tx: Attempt,
  context: Context.Context<never>,
  stored: ServerHeader | LoadedState | undefined,
  source: MessageSource,
  progress: BatchProgress
): Effect.Effect<Batch, HandlerCrash | UnreadableState, Transaction> => {
  if (server.tuid instanceof UnreadableState) return Effect.fail(server.tuid)
  const runner = new PureRunner(server, tx, context)
  const first = source.next(0)!
  progress.logs = runner.logs
  progress.tag = first.input.message.tag
  progress.startedCount = 0
  progress.isFinishing = false
  progress.isInStateTransfer = stored !== undefined
  progress.runner = runner
  setCurrentServer(tx, server)
  const mayUndoInit = stored === undefined &&
    (server.definition.indexes.length > 0 || first.input.key !== undefined || first.input.expiresMillis !== undefined)
  const undoInit = mayUndoInit ? tx.savepoint() : undefined
  const run = (loaded: LoadedState) => {
    progress.isInStateTransfer = false
    const { isLookAhead } = tx
    // Strict mode compares two runs of the body, so the clock must not decide where the batch ends.
    const isTimed = isAdaptive(server, source) && !runner.isStrict
    const batch: Batch = {
      server,
      tx,
      runner,
      progress,
      source,
      loaded: isLookAhead ? { ...loaded, state: copyData(loaded.state), hasInitWrites: false } : loaded,
      applied: [],
      normalize: isLookAhead ? (value) => ({ value, size: 0 }) : makeStateNormalizer(server, loaded),
      indexWriter: undefined,
      limitMillis: isTimed ? timeLimit(source) : isLookAhead ? MAX_LOOK_AHEAD_MILLIS : Infinity,
      maxCount: Infinity,
      hasLookedAhead: false
    }
    if (source.kind !== "transaction") lookAheadOnMiss(tx, server.definition, planLookAheads(batch))
    return applyAll(batch, first, undoInit)
  }
  return crashOnDefect(
    progress,
    stored !== undefined && "header" in stored
      ? run(stored)
      : Effect.flatMapEager(loadOrInit(server, tx, runner, stored), run)
  )
}

const timeLimit = ({ waitedMillis = 0 }: MessageSource) =>
  Math.min(MAX_LOOK_AHEAD_MILLIS, Math.max(MAX_BATCH_MILLIS, MILLIS_PER_WAITED_MILLI * waitedMillis))

const isAdaptive = ({ options }: ServerInstance, { kind }: MessageSource) => kind !== "queue" || options.isAdaptive

/** Returns the function that plans a look-ahead for the message that is about to wait, unless it is the last (invariant 5). */
const planLookAheads = (batch: Batch) => {
  let firstWaiting: number | undefined
  return (): Work | undefined => {
    const { applied: { length: waiting }, limitMillis, loaded, progress, server, source } = batch
    if (progress.isFinishing || waiting + 1 >= batch.maxCount || source.next(waiting + 1) === undefined) {
      return undefined
    }
    // Until a second message waits, it is likely enough that all read the same keys.
    const isProbe = (firstWaiting ??= waiting) === waiting
    batch.hasLookedAhead = true
    return (guesses) =>
      withAttempt((tx, context) => {
        let knownCount = 0
        const next = (index: number) => {
          if (index === waiting + 1) knownCount = guesses.length
          const isDone = index >= batch.maxCount ||
            (isProbe && index > waiting + PROBED_MESSAGES && guesses.length === knownCount)
          const delivery = isDone ? undefined : source.next(index)
          return delivery &&
            { ...delivery, context, input: { ...delivery.input, payload: copyData(delivery.input.payload) } }
        }
        const run = applyMessages(
          { ...server, context },
          tx,
          context,
          loaded,
          { kind: source.kind, next, waitedMillis: source.waitedMillis },
          new BatchProgress()
        )
        return Effect.map(Effect.orDie(run), (ahead) => {
          if (ahead.maxCount === Infinity) return
          // Later messages have not been prepared, and another look-ahead would not reach them either.
          if (limitMillis < Infinity) batch.maxCount = ahead.maxCount
          else tx.fail(new TransactionTooOld({ message: "a look-ahead has reached its time limit" }))
        })
      })
  }
}

/** Reports a defect as a crash of the message that the attempt started last. */
export const crashOnDefect = <A, E, R>(
  progress: BatchProgress,
  effect: Effect.Effect<A, E, R>
): Effect.Effect<A, E | HandlerCrash, R> =>
  isResolved(effect as Effect.Effect<A, E>)
    ? effect
    : Effect.catchDefect(effect, (defect) => Effect.fail(new HandlerCrash(progress.tag, Cause.die(defect))))

const applyAll = Effect.fnUntracedEager(
  function*(batch: Batch, first: Delivery, undoInit: (() => void) | undefined): Effect.fn.Return<Batch, HandlerCrash> {
    const { applied, loaded, normalize, progress, runner, server, source, tx } = batch
    const [adapts, { clock }] = [isAdaptive(server, source), runner]
    let endMillis = preciseMonotonicMillis(clock) + batch.limitMillis
    for (let delivery: Delivery | undefined = first; delivery !== undefined; delivery = source.next(applied.length)) {
      const previous = applied.at(-1)
      if (previous !== undefined) {
        if (batch.hasLookedAhead) endMillis = preciseMonotonicMillis(clock) + batch.limitMillis
        batch.hasLookedAhead = false
        if (preciseMonotonicMillis(clock) > endMillis) batch.maxCount = applied.length
        if (applied.length >= batch.maxCount || (adapts && tx.size > MAX_BATCH_BYTES)) break
        const normalized = normalize(previous.state)
        // `finishTransaction` rejects an invalid state, unless a later message of a `consumeK` batch repairs it.
        if (normalized !== undefined) previous.state = normalized.value
        else if (adapts) break
        // Beyond the size limit, each message is judged by its own change.
        if (Math.max(normalized?.size ?? 0, loaded.header.stateSize ?? 0) > STATE_LIMIT_BYTES) break
      }
      // This includes the first message, because the reads of hundreds of servers can complete in one response.
      const wait = source.kind === "transaction" ? undefined : waitToContinue(clock, tx.workClass)
      if (wait !== undefined) {
        const pausedMillis = preciseMonotonicMillis(clock)
        yield* wait
        endMillis += preciseMonotonicMillis(clock) - pausedMillis
      }
      progress.startedCount++
      progress.tag = delivery.input.message.tag
      const startMillis = server.definition.history === 0 ? undefined : preciseMonotonicMillis(clock)
      const apply = tx.isLookAhead ? applyOrSkip : applyInContext
      const message = yield* apply(batch, delivery, (previous ?? loaded).state)
      if (startMillis !== undefined) message.durationMillis = preciseMonotonicMillis(clock) - startMillis
      if (tx.failure !== undefined) return yield* Effect.die(tx.failure)
      if (previous === undefined && loaded.hasInitWrites === true && changesNothing(message)) {
        // The message must not leave the writes of `init` either. Only its reply is written again.
        undoInit!()
        loaded.hasInitWrites = false
        const repeated = { ...delivery, run: () => Effect.succeed(message.handled!) }
        applied.push(yield* applyInContext(batch, repeated, loaded.state))
        break
      }
      applied.push(message)
      if (endsBatch(message) || (adapts && source.kind === "queue" && message.actions.ordinary.length > 0)) break
    }
    progress.isFinishing = true
    return batch
  }
)

/** Returns whether the message has expired, or a unique index or its idempotency key has refused it. */
const changesNothing = ({ outcome }: AppliedMessage): boolean =>
  outcome === "rejected" || outcome === "duplicate" || outcome === "tooManyKeys" || outcome === "expired"

/** Returns whether no message may follow this one (invariant 2). A cast over the key limit must be dead-lettered. */
const endsBatch = ({ handled, outcome }: AppliedMessage): boolean =>
  handled === undefined ? outcome === "tooManyKeys" : outcome === "stop" || handled.locks || handled.terminates === true

/** Applies a message in its sender's context, if it has one, so that its logs and spans belong to the sender. */
const applyInContext = (batch: Batch, delivery: Delivery, state: unknown) => {
  const { context, input, seed } = delivery
  batch.runner.beginMessage(input, seed, context)
  return context === undefined || !batch.runner.isTraced
    ? applyMessage(batch, delivery, state)
    : Effect.setContext(Effect.suspend(() => applyMessage(batch, delivery, state)), context)
}

/** Returns the result of a message that has no result of its handler. */
const unhandled = (delivery: Delivery, outcome: AppliedMessage["outcome"], state: unknown): AppliedMessage => (
  { delivery, handled: undefined, outcome, reply: undefined, actions: NO_ACTIONS, state }
)

/** Applies a message in a look-ahead, where a failure can be the result of a guess (invariant 5). */
const applyOrSkip = (batch: Batch, delivery: Delivery, state: unknown): Effect.Effect<AppliedMessage, HandlerCrash> =>
  Effect.catchCause(applyInContext(batch, delivery, state), () => Effect.succeed(unhandled(delivery, "crash", state)))

const applyMessage = Effect.fnUntracedEager(function*(
  batch: Batch,
  delivery: Delivery,
  state: unknown
): Effect.fn.Return<AppliedMessage, HandlerCrash> {
  const { loaded, runner, server, source, tx } = batch
  const { input, timer } = delivery
  const { caller, key, message } = input
  if (source.kind === "direct") registerInlineCall(tx, caller)
  if (timer !== undefined && !(yield* acceptTimerMessage(tx, server.keys, timer))) {
    // The writes of `init` can still create the server.
    yield* updateIndexes(batch, input, state, unchangedResult(state))
    return unhandled(delivery, "staleTimer", state)
  }
  if ((key !== undefined || isExpired(input, tx.timeMillis)) && source.kind !== "lock") {
    const lookup = key === undefined ? EXPIRED : yield* deduplicate(server, tx, { ...input, key }, delivery.data)
    if (lookup._tag !== "Fresh") {
      const reply = lookup._tag === "Duplicate"
        ? lookup.reply
        : lookup._tag === "Expired"
        ? Replies.expired
        : Replies.tooManyKeys(server.definition.maxIdempotencyKeys)
      if (caller !== undefined) yield* sendReply(batch, message, caller, reply)
      const outcome = lookup._tag === "Expired"
        ? "expired"
        : lookup._tag === "TooManyKeys" && message.kind !== "call"
        ? "tooManyKeys"
        : "duplicate"
      return { ...unhandled(delivery, outcome, state), reply }
    }
  }
  const rejection = rejectIfSlow(batch, input)
  if (rejection !== undefined) return yield* Effect.fail(rejection)
  const result = yield* delivery.run?.(runner, state) ?? handle(server, runner, input, state)
  if ((result.locks || result.terminates) && loaded.header.lock !== undefined && source.kind !== "lock") {
    return yield* Effect.fail(new LockedCrash(message.tag))
  }
  const handled = yield* updateIndexes(batch, input, state, result)
  const actions = handled.actions.length === 0 ? NO_ACTIONS : yield* prepareActions(server, tx, message.tag, handled)
  const limit = handled.locks ? server.host?.lockLimit : actions.ordinary[0] && server.host?.actionLimit
  if (limit !== undefined && source.tryAcquire?.(batch.applied.length, limit) === false) {
    return yield* Effect.fail(new LimitCrash(message.tag, limit))
  }
  const encoded = encodeResultReply(message, handled) ?? (source.kind === "direct" ? getInlineReply(tx) : undefined)
  if (key !== undefined) yield* updateIdempotencyRecord(server, tx, input, handled, encoded)
  // A server that terminates cannot send a deferred reply.
  const reply = encoded ?? (handled.terminates === true && caller !== undefined ? Replies.killed : undefined)
  if (caller !== undefined) yield* sendOrDefer(batch, message, caller, handled, reply)
  const outcome = handled.crashCause === undefined ? handled.outcome : "crash"
  return { delivery, handled, outcome, reply, actions, state: handled.state }
})

/**
 * A caller who times out must not abort a batch with other messages, whose callers would then time out in turn. Only the
 * transaction that dequeues a call can reply to it, unless the call has locked the server before.
 */
const sendReply = ({ server, source, tx }: Batch, message: Message, caller: Caller, reply: Uint8Array) =>
  replyIfWaiting(server.keys, tx, caller, reply, (source.queuedCount ?? 0) > 1 && !message.locks)

/** Sends a call's reply, or records that its caller waits for a deferred reply or for the locked handler. */
const sendOrDefer = (
  batch: Batch,
  message: Message,
  caller: Caller,
  { locks }: HandlerResult,
  reply: Uint8Array | undefined
): Effect.Effect<void> => {
  const { server: { keys }, source, tx } = batch
  if (source.kind === "direct") {
    if (reply !== undefined) return Effect.void
    markWaiting(tx, keys, caller, !locks)
    return locks ? Effect.void : scheduleMarkerExpiry(tx, keys, caller.millis)
  }
  if (locks) return Effect.void
  return reply === undefined ? markDeferred(tx, keys, caller) : sendReply(batch, message, caller, reply)
}

/**
 * Returns the size of the batch to run after a failure (invariant 3): the messages before the one that failed, or half
 * of the messages if that is unknown. Returns `undefined` if the first message or the store is at fault.
 */
export const shorterBatchSize = (
  { isFinishing, startedCount }: BatchProgress,
  error: BackendError | { readonly _tag: "Crash" | "Unreadable" | "ServerKilled" }
): number | undefined => {
  const dependsOnBatch = error._tag === "BackendError" ? exceedsStoreLimits(error) : error._tag === "Crash"
  if (!dependsOnBatch || startedCount < 2) return undefined
  return isFinishing ? Math.floor(startedCount / 2) : startedCount - 1
}

/**
 * Returns whether the message that ran last caused an error of its transaction (rules R3, P2). A transaction also takes
 * too long if the store is slow or the state is large, so that counts only if the handler itself was slow.
 */
export const isCausedByMessage = (progress: BatchProgress, error: BackendError): boolean =>
  error.reason._tag === "TransactionTooOld"
    ? progress.startedCount > 0 && progress.runner?.isHandlerSlow === true
    : isCausedByTransaction(error) && !progress.isInStateTransfer
