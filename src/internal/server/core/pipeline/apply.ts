/**
 * The message pipeline. Every handler runs here, whether its message comes from the queue, is an inline call or an
 * out-of-band message, ends a locked section, or is a `callTx`. A caller runs `applyMessages` and then
 * `finishTransaction`. This module has the loop over a batch, and `applyMessage.ts` has the steps for one message.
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
 * 5. On a remote store, the messages of a batch share round trips. When one is about to wait for the store, a
 *    look-ahead applies them all and fetches what they read (`store/transaction/reads/lookAhead.ts`). It begins with the
 *    first message, so that it also finds keys that derive from the state, and continues after a message that fails.
 *    Its handlers receive copies (`copyData.ts`). It neither encodes nor validates a state, which would show no read.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { type BackendError, TransactionTooOld } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { IdentitySource } from "../../../base/encoding/identity.ts"
import { isResolved } from "../../../base/runtime/eager.ts"
import { waitToContinue } from "../../../base/scheduling/scheduler.ts"
import { preciseMonotonicMillis } from "../../../base/time/clock.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { abortBody, exceedsStoreLimits, isCausedByTransaction } from "../../../store/transaction/failures.ts"
import { lookAheadOnMiss, type Work } from "../../../store/transaction/reads/lookAhead.ts"
import { withAttempt } from "../../../store/transaction/service.ts"
import type { ServerHeader } from "../../storage/header.ts"
import { setCurrentServer } from "../../storage/serverAccess.ts"
import { STATE_LIMIT_BYTES } from "../../storage/stateSize.ts"
import { isImpure, recallImpure, rememberImpure } from "../deadLetters/impureMessages.ts"
import { HandlerCrash } from "../handlers/invoke.ts"
import { PureRunner } from "../handlers/purity.ts"
import { type ServerInstance, UnreadableState } from "../instance/instance.ts"
import { type LoadedRecord, loadOrInit, makeStateNormalizer } from "../instance/record.ts"
import { applyInContext, applyOrSkip } from "./applyMessage.ts"
import { copyData } from "./copyData.ts"
import { type AppliedMessage, type Batch, BatchProgress, type Delivery, type MessageSource } from "./model.ts"

/** Maximum number of messages in a batch whose size the application did not choose. */
export const MAX_BATCH_MESSAGES = 1_000

/** Bounds the delay of the first message's reply, and of the servers that wait for their turn. */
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

/** Number of messages after which a look-ahead ends if they all read what the waiting message reads. */
const PROBED_MESSAGES = 2

/**
 * Applies the messages of `source`, which must have at least one. `stored` is the server's header, its state if that is
 * already loaded, or `undefined` for a new server.
 */
export const applyMessages = (
  server: ServerInstance,
  tx: Attempt,
  context: Context.Context<never>,
  stored: ServerHeader | LoadedRecord | undefined,
  source: MessageSource,
  progress: BatchProgress
): Effect.Effect<Batch, HandlerCrash | UnreadableState, Transaction> => {
  if (server.tuid instanceof UnreadableState) return Effect.fail(server.tuid)
  const runner = new PureRunner(server, tx, context)
  const first = source.next(0)!
  progress.logs = runner.logs
  progress.input = first.input
  progress.startedCount = 0
  progress.isFinishing = false
  progress.isInStateTransfer = stored !== undefined
  progress.runner = runner
  // It may be `init` that was impure.
  const earlierCrash = stored === undefined ? recallImpure(server, first.input) : undefined
  if (earlierCrash !== undefined) return Effect.fail(earlierCrash)
  setCurrentServer(tx, server)
  const mayBeRefused = server.definition.indexes.length > 0 || first.input.key !== undefined ||
    first.input.expiresMillis !== undefined
  const undoInit = stored === undefined && mayBeRefused ? tx.savepoint() : undefined
  const run = (loaded: LoadedRecord) => {
    progress.isInStateTransfer = false
    const { isLookAhead } = tx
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
      limitMillis: timeLimit(server, tx, runner, source),
      maxCount: Infinity,
      hasLookedAhead: false
    }
    if (source.kind !== "transaction") lookAheadOnMiss(tx, server.definition, planLookAheads(batch))
    return applyAll(batch, first, undoInit)
  }
  if (stored === undefined) tx.identities = new IdentitySource(first.input.id, `init ${first.lockCount ?? 0}`)
  const isLoaded = stored !== undefined && "header" in stored
  const applied = isLoaded ? run(stored) : Effect.flatMapEager(loadOrInit(server, tx, runner, stored), run)
  const checked = crashOnDefect(progress, applied)
  // The release of a lock decides itself whether its message runs again.
  if (isResolved(checked as Effect.Effect<Batch>) || tx.isLookAhead || source.kind === "lock") return checked
  return Effect.mapError(checked, (error) => {
    if (error._tag === "Crash" && isImpure(error.cause)) rememberImpure(server, progress.input!, error.cause)
    return error
  })
}

/** Returns how long a batch may start further messages, in milliseconds. */
const timeLimit = (server: ServerInstance, tx: Attempt, runner: PureRunner, source: MessageSource): number => {
  // Strict mode compares two runs of the body, so the clock must not decide where the batch ends.
  const isTimed = isAdaptive(server, source) && !runner.isStrict
  if (!isTimed) return tx.isLookAhead ? MAX_LOOK_AHEAD_MILLIS : Infinity
  const { waitedMillis = 0 } = source
  return Math.min(MAX_LOOK_AHEAD_MILLIS, Math.max(MAX_BATCH_MILLIS, MILLIS_PER_WAITED_MILLI * waitedMillis))
}

/** Returns whether the library chooses the size of the batch, and not the application with `consumeK`. */
const isAdaptive = ({ options }: ServerInstance, { kind }: MessageSource) => kind !== "queue" || options.isAdaptive

/** Returns the function that plans a look-ahead for the message that is about to wait, unless it is the last. */
const planLookAheads = (batch: Batch) => {
  let firstWaitingIndex: number | undefined
  return (): Work | undefined => {
    const { applied, limitMillis, loaded, progress, server, source } = batch
    const waitingIndex = applied.length
    if (progress.isFinishing) return undefined
    const isLast = waitingIndex + 1 >= batch.maxCount || source.next(waitingIndex + 1) === undefined
    if (isLast) return undefined
    firstWaitingIndex ??= waitingIndex
    // Until a second message waits, it is likely enough that all read the same keys.
    const isProbe = firstWaitingIndex === waitingIndex
    batch.hasLookedAhead = true
    return (guesses) =>
      withAttempt((tx, context) => {
        let knownCount = 0
        const next = (index: number) => {
          if (index === waitingIndex + 1) knownCount = guesses.length
          if (index >= batch.maxCount) return undefined
          const hasFoundNewReads = guesses.length !== knownCount
          if (isProbe && index > waitingIndex + PROBED_MESSAGES && !hasFoundNewReads) return undefined
          const delivery = source.next(index)
          if (delivery === undefined) return undefined
          return { ...delivery, context, input: { ...delivery.input, payload: copyData(delivery.input.payload) } }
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
    const { clock } = runner
    const adapts = isAdaptive(server, source)
    let endMillis = preciseMonotonicMillis(clock) + batch.limitMillis
    for (let delivery: Delivery | undefined = first; delivery !== undefined; delivery = source.next(applied.length)) {
      const previous = applied.at(-1)
      if (previous !== undefined) {
        if (batch.hasLookedAhead) endMillis = preciseMonotonicMillis(clock) + batch.limitMillis
        batch.hasLookedAhead = false
        if (preciseMonotonicMillis(clock) > endMillis) batch.maxCount = applied.length
        if (applied.length >= batch.maxCount) break
        if (adapts && tx.size > MAX_BATCH_BYTES) break
        const normalized = normalize(previous.state)
        // `finishTransaction` rejects an invalid state, unless a later message of a `consumeK` batch repairs it.
        if (normalized !== undefined) previous.state = normalized.value
        else if (adapts) break
        // Beyond the size limit, each message is judged by its own change.
        if (Math.max(normalized?.size ?? 0, loaded.header.stateSize ?? 0) > STATE_LIMIT_BYTES) break
      }
      // Even the first message may have to yield the CPU, because the reads of hundreds of servers can complete together.
      const wait = source.kind === "transaction" ? undefined : waitToContinue(clock, tx.workClass)
      if (wait !== undefined) {
        const pausedMillis = preciseMonotonicMillis(clock)
        yield* wait
        endMillis += preciseMonotonicMillis(clock) - pausedMillis
      }
      progress.startedCount++
      progress.input = delivery.input
      const startMillis = server.definition.history === 0 ? undefined : preciseMonotonicMillis(clock)
      const apply = tx.isLookAhead ? applyOrSkip : applyInContext
      const message = yield* apply(batch, delivery, (previous ?? loaded).state)
      if (startMillis !== undefined) message.durationMillis = preciseMonotonicMillis(clock) - startMillis
      if (tx.failure !== undefined) return yield* abortBody(tx)
      if (previous === undefined && loaded.hasInitWrites === true && changesNothing(message)) {
        // The message must not leave the writes of `init` either. Only its reply is written again.
        undoInit!()
        loaded.hasInitWrites = false
        const repeated = { ...delivery, run: () => Effect.succeed(message.handled!) }
        applied.push(yield* applyInContext(batch, repeated, loaded.state))
        break
      }
      applied.push(message)
      if (endsBatch(message)) break
      // The actions of a queued message run before the next message is handled.
      if (adapts && source.kind === "queue" && message.actions.ordinary.length > 0) break
    }
    progress.isFinishing = true
    return batch
  }
)

/** Returns whether the message has expired, or a unique index or its idempotency key has refused it. */
const changesNothing = ({ outcome }: AppliedMessage): boolean =>
  outcome === "rejected" || outcome === "duplicate" || outcome === "tooManyKeys" || outcome === "expired"

/** Returns whether no message may follow this one. A cast over the key limit must be dead-lettered. */
const endsBatch = ({ handled, outcome }: AppliedMessage): boolean => {
  if (handled === undefined) return outcome === "tooManyKeys"
  return outcome === "stop" || handled.locks || handled.terminates === true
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

/**
 * Returns whether the message that ran last caused an error of its transaction. A transaction also takes too long if
 * the store is slow or the state is large, so that counts only if the handler itself was slow.
 */
export const isCausedByMessage = (progress: BatchProgress, error: BackendError): boolean =>
  error.reason._tag === "TransactionTooOld"
    ? progress.startedCount > 0 && progress.runner?.isHandlerSlow === true
    : isCausedByTransaction(error) && !progress.isInStateTransfer
