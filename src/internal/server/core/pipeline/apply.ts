/**
 * Runs the handlers of a batch of messages, one after the other, in one transaction. Every kind of message takes this
 * path, so that all get the same checks: queued messages, inline and priority calls, `callTx`, and the outcome of a
 * locked handler. A `MessageSource` supplies the messages. The caller then runs `finishTransaction`, which writes the
 * new state. `applyMessage.ts` has the steps for one message.
 *
 * Owner: one transaction attempt.
 *
 * 1. Messages are applied in order. Each receives the state after the previous message, as it would be read from the
 *    store. Its id and random numbers do not depend on the batch.
 * 2. A message that stops, terminates or locks the server is the last of its batch.
 * 3. A failure aborts the whole transaction. So that the earlier messages still commit, the source at once runs a
 *    shorter batch (`batchSize.ts`), until the failing message is the first. If the application has fixed the size of
 *    a queue's batches (`consumeK`), an ordinary crash is instead recorded against its message at once, wherever that
 *    is in the batch (`canBlameAtOnce` in `core/consumer/turn.ts`).
 * 4. Unless the application chose the batch size with `consumeK`, a batch behaves like a sequence of single messages:
 *    no handler receives a state that violates the schema, and a queued message with ordinary actions (side effects
 *    that run right after the commit) ends the batch.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import { IdentitySource } from "../../../base/encoding/identity.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { abortBody } from "../../../store/transaction/failures/failures.ts"
import { setCurrentServer } from "../../storage/layout/serverAccess.ts"
import type { ServerHeader } from "../../storage/rows/header.ts"
import { STATE_LIMIT_BYTES } from "../../storage/state/stateSize.ts"
import { recallImpure } from "../deadLetters/impureMessages.ts"
import { loadOrInit } from "../handlers/init.ts"
import type { HandlerCrash } from "../handlers/invoke.ts"
import { HandlerInvoker } from "../handlers/purity.ts"
import { type ServerInstance, UnreadableState } from "../instance/instance.ts"
import { type LoadedRecord, makeStateNormalizer } from "../instance/record.ts"
import { applyInContext } from "./applyMessage.ts"
import { hasRoomForMessage, isAdaptive, startTimeLimit, timeLimit, waitForCpu } from "./batchSize.ts"
import { changesNothing, mayChangeNothing } from "./drop.ts"
import { crashOnDefect, rememberingImpure } from "./failures.ts"
import { endDuration, startDuration } from "./history.ts"
import { applyOrSkip, withLookAhead } from "./lookAhead.ts"
import type { BatchProgress } from "./model.ts"
import { type AppliedMessage, type Batch, type Delivery, type MessageSource } from "./model.ts"

/**
 * Applies the messages of `source`, which must have at least one. `stored` is the server's header, its state if that is
 * already loaded, or `undefined` for a new server. `progress` records how far the batch has got, so that the caller can
 * tell which message, if any, has caused a failure.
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
  const invoker = new HandlerInvoker(server, tx, context)
  const first = source.next(0)!
  progress.beginAttempt(invoker, first.input)
  // Loading a stored state can exceed a limit of the store, which is then no message's fault.
  progress.isInStateTransfer = stored !== undefined
  // An impure `init`, which has tried a side effect, must not run again for the same message. Its crash is repeated.
  const earlierCrash = stored === undefined ? recallImpure(server, first.input) : undefined
  if (earlierCrash !== undefined) return Effect.fail(earlierCrash)
  setCurrentServer(tx, server)
  // If the first message of a new server is dropped, the writes of `init` are undone (`repeatWithoutInit`).
  const undoInit = stored === undefined && mayChangeNothing(server, first) ? tx.savepoint() : undefined
  const run = (loaded: LoadedRecord) => {
    progress.isInStateTransfer = false
    const batch: Batch = {
      server,
      tx,
      invoker,
      progress,
      source,
      loaded,
      applied: [],
      normalize: makeStateNormalizer(server, loaded),
      indexWriter: undefined,
      limitMillis: timeLimit(server, tx, invoker, source),
      endMillis: Infinity,
      maxCount: Infinity,
      hasLookedAhead: false
    }
    // A look-ahead is a trial run that only prefetches what the handlers read.
    return applyAll(withLookAhead(batch, applyMessages), first, undoInit)
  }
  // The ids that `init` generates derive from the first message, so a retry generates the same ones.
  if (stored === undefined) tx.identities = new IdentitySource(first.input.id, `init ${first.lockCount ?? 0}`)
  const isLoaded = stored !== undefined && "header" in stored
  const applied = isLoaded ? run(stored) : Effect.flatMapEager(loadOrInit(server, tx, invoker, stored), run)
  const checked = crashOnDefect(progress, applied)
  // An impure handler is remembered, so that it does not run again. The release of a lock decides that itself.
  return tx.isLookAhead || source.kind === "lock" ? checked : rememberingImpure(server, progress, checked)
}

const applyAll = Effect.fnUntracedEager(function*(
  batch: Batch,
  first: Delivery,
  undoInit: (() => void) | undefined
): Effect.fn.Return<Batch, HandlerCrash> {
  const { applied, loaded, progress, source, tx } = batch
  const apply = tx.isLookAhead ? applyOrSkip : applyInContext
  startTimeLimit(batch)
  for (let delivery: Delivery | undefined = first; delivery !== undefined; delivery = source.next(applied.length)) {
    const previous = applied.at(-1)
    const mayStart = previous === undefined || (hasRoomForMessage(batch) && tryPassStateOn(batch, previous))
    if (!mayStart) break
    const wait = waitForCpu(batch)
    if (wait !== undefined) yield* wait

    progress.startedCount++
    progress.input = delivery.input
    const startMillis = startDuration(batch)
    const message = yield* apply(batch, delivery, (previous ?? loaded).state)
    endDuration(batch, message, startMillis)
    if (tx.failure !== undefined) return yield* abortBody(tx)

    if (previous === undefined && loaded.hasInitWrites === true && changesNothing(message)) {
      applied.push(yield* repeatWithoutInit(batch, message, undoInit!))
      break
    }
    applied.push(message)
    if (endsBatch(batch, message)) break
  }
  progress.isFinishing = true
  return batch
})

/** Converts the state after `previous` to what the store would return. Returns whether another message may receive it. */
const tryPassStateOn = ({ loaded, normalize, server, source }: Batch, previous: AppliedMessage): boolean => {
  const normalized = normalize(previous.state)
  // An invalid state ends the batch, and `finishTransaction` rejects it. A batch with `consumeK` is not "adaptive" and
  // goes on, because a later message may repair the state.
  if (normalized !== undefined) previous.state = normalized.value
  else if (isAdaptive(server, source)) return false
  // A state over the size limit ends the batch, so that the size check sees each message's change separately.
  return Math.max(normalized?.size ?? 0, loaded.header.stateSize ?? 0) <= STATE_LIMIT_BYTES
}

/**
 * Undoes the writes of `init`, because a dropped message, such as an expired one or a duplicate, must not create its
 * server. Only the reply is written again.
 */
const repeatWithoutInit = (batch: Batch, { delivery, handled }: AppliedMessage, undoInit: () => void) => {
  undoInit()
  batch.loaded.hasInitWrites = false
  return applyInContext(batch, { ...delivery, run: () => Effect.succeed(handled!) }, batch.loaded.state)
}

/** Returns whether no message may follow this one. */
const endsBatch = ({ server, source }: Batch, { actions, handled, outcome }: AppliedMessage): boolean => {
  if (handled === undefined) return false
  if (outcome === "stop" || handled.locks || handled.terminates === true) return true
  // The actions of a queued message run before the next message is handled.
  return source.kind === "queue" && isAdaptive(server, source) && actions.ordinary.length > 0
}
