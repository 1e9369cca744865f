/**
 * Lets the messages of a batch share round trips to a remote store. Without it, 100 handlers that each read one key would
 * wait for the store 100 times in a row.
 *
 * When a handler is about to wait for a read, a look-ahead runs the whole batch on trial, in a transaction that never
 * commits. It does not wait: it guesses that each unread key is absent, and lists those reads in `guesses`. They are
 * then fetched together (`store/transaction/reads/lookAhead.ts`), and the real run finds them cached. A wrong guess
 * costs only time.
 *
 * 1. A look-ahead begins with the first message, so that it also finds keys that derive from the state. It continues after
 *    a message that fails.
 * 2. Its handlers receive copies of the payloads, because a handler may change its payload. The state is frozen.
 * 3. It neither encodes nor validates a state, because that reads nothing.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { TransactionTooOld } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { lookAheadOnMiss, type Work } from "../../../store/transaction/reads/lookAhead.ts"
import { copyData } from "../../state/containers.ts"
import type { HandlerCrash } from "../handlers/invoke.ts"
import type { UnreadableState } from "../instance/instance.ts"
import { type ServerInstance } from "../instance/instance.ts"
import type { LoadedRecord } from "../instance/record.ts"
import { applyInContext } from "./applyMessage.ts"
import { unhandled } from "./drop.ts"
import { type AppliedMessage, type Batch, BatchProgress, type Delivery, type MessageSource } from "./model.ts"

/** Number of messages after which a look-ahead ends if they all read what the waiting message reads. */
const PROBED_MESSAGES = 2

/** The type of `applyMessages`, which is a parameter here because its module imports this one. */
type ApplyMessages = (
  server: ServerInstance,
  tx: Attempt,
  context: Context.Context<never>,
  loaded: LoadedRecord,
  source: MessageSource,
  progress: BatchProgress
) => Effect.Effect<Batch, HandlerCrash | UnreadableState, Transaction>

/** Lets a batch start look-aheads, and returns it. If the batch is a look-ahead itself, the result encodes no state. */
export const withLookAhead = (original: Batch, applyMessages: ApplyMessages): Batch => {
  const { server, source, tx } = original
  const batch = tx.isLookAhead ? withoutEncoding(original) : original
  if (source.kind !== "transaction") lookAheadOnMiss(tx, server.definition, planLookAheads(batch, applyMessages))
  return batch
}

const withoutEncoding = (batch: Batch): Batch => ({
  ...batch,
  loaded: { ...batch.loaded, hasInitWrites: false },
  normalize: (value) => ({ value, size: 0 })
})

/** Returns the function that plans a look-ahead for the message that is about to wait, unless it is the last. */
const planLookAheads = (batch: Batch, applyMessages: ApplyMessages) => {
  let firstWaitingIndex: number | undefined
  return (): Work | undefined => {
    const { applied, limitMillis, loaded, progress, server, source } = batch
    const waitingIndex = applied.length
    if (progress.isFinishing) return undefined
    const isLast = waitingIndex + 1 >= batch.maxCount || source.next(waitingIndex + 1) === undefined
    if (isLast) return undefined
    firstWaitingIndex ??= waitingIndex
    // All messages may read the same keys, such as one setting, and then a full trial run gains nothing. Until a second
    // message has to wait, the look-ahead is therefore a probe, which ends early if it finds no further reads.
    const isProbe = firstWaitingIndex === waitingIndex
    batch.hasLookedAhead = true
    return (guesses) =>
      withAttempt((tx, context) => {
        // The number of reads that the messages up to the waiting one have asked for.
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
          const ranOutOfTime = ahead.maxCount < Infinity
          if (!ranOutOfTime) return
          // The reads of later messages were not found, so the real batch ends at the same message. A batch without a
          // time limit must keep its size. Its look-ahead is aborted instead, which prevents further ones.
          if (limitMillis < Infinity) batch.maxCount = ahead.maxCount
          else tx.fail(new TransactionTooOld({ message: "a look-ahead has reached its time limit" }))
        })
      })
  }
}

/** Applies a message in a look-ahead. A crash is skipped, because the handler may only have missed an unread key. */
export const applyOrSkip = (
  batch: Batch,
  delivery: Delivery,
  state: unknown
): Effect.Effect<AppliedMessage, HandlerCrash> =>
  Effect.catchCause(applyInContext(batch, delivery, state), () => Effect.succeed(unhandled(delivery, "crash", state)))
