/**
 * The end of every transaction of the message pipeline (`apply.ts`): the state, the lock and the durable actions are
 * written once for the whole batch.
 *
 * 1. After the commit, the log lines are written, then the metrics are recorded, then a requested stop takes effect,
 *    and only then are replies delivered. A caller that resumes therefore sees all of them.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { StateError } from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import { formatValue, isInstanceOf } from "../../base/diagnostics/formatValue.ts"
import { singleKeyRange } from "../../base/encoding/bytes.ts"
import { monotonicMillis } from "../../base/runtime/clock.ts"
import { detachFromTimer, withId, withoutExpiry } from "../../queue/envelope.ts"
import { markReady } from "../../queue/readyIndex.ts"
import { TRANSACTION_ID_BYTES } from "../../store/transaction/attempt.ts"
import { hasWaitList } from "../../store/transaction/reservation.ts"
import { pauseIfRequested } from "../agenda/access.ts"
import { type HeaderChange, save, stop, stopKilled, UnreadableState } from "../dispatch/instance.ts"
import { HandlerCrash } from "../dispatch/invoke.ts"
import { clearHistory } from "../history/storage.ts"
import { deleteIndexRows } from "../indexes/storage.ts"
import { terminate } from "../lifecycle/terminate.ts"
import { record } from "../metrics.ts"
import { enqueueDurableActions } from "../outbox/enqueue.ts"
import { storeLockedMessage } from "../recovery/requeue.ts"
import type { ServerLock } from "../storage/header.ts"
import { OutdatedState } from "../storage/state.ts"
import { crashOnDefect } from "./apply.ts"
import { recordHistory } from "./history.ts"
import type { AcquiredLock, Batch, Delivery, FinishedBatch } from "./model.ts"
import { timeEncoding } from "./slowEncoding.ts"

/** Writes the result of the applied messages. */
export const finishTransaction = (
  batch: Batch
): Effect.Effect<FinishedBatch, HandlerCrash | UnreadableState, Transaction> =>
  crashOnDefect(batch.progress, writeResult(batch))

const writeResult = Effect.fnUntracedEager(function*(
  batch: Batch
): Effect.fn.Return<FinishedBatch, HandlerCrash | UnreadableState, Transaction> {
  const { applied, loaded, server, source, tx } = batch
  const last = applied.at(-1)!
  const { delivery, handled } = last
  const lock = handled?.locks === true ? acquireLock(batch, delivery) : undefined
  // A started server's header records its first idempotency record (`pipeline/deduplicate.ts`, invariant 3).
  const isFirstKey = !server.definition.hosted && !loaded.header.hasIdempotencyRecords &&
    applied.some((message) => message.handled !== undefined && message.delivery.input.key !== undefined)
  const { indexes } = batch.indexWriter ?? loaded.header
  const indexChange = indexes === loaded.header.indexes ? undefined : { indexes }
  const keysChange = isFirstKey ? { hasIdempotencyRecords: true, ...indexChange } : indexChange
  const change: HeaderChange | undefined = lock !== undefined || source.kind === "lock"
    ? { lock, ...keysChange }
    : keysChange
  // A lock, an index row, a deferred reply or a write of `init` requires a stored server, even in its initial state.
  const mustCreate = lock !== undefined || indexChange !== undefined || loaded.hasInitWrites === true ||
    applied.some((message) => message.reply === undefined && message.delivery.input.caller !== undefined)
  yield* enqueueDurableActions(server, tx, applied.flatMap(({ actions }) => actions.durable))
  // The state is written after the messages' other writes, so that a migration is not blamed for those (rule P2).
  if (tx.failure !== undefined) return yield* Effect.die(tx.failure)
  batch.progress.isInStateTransfer = loaded.stored instanceof OutdatedState
  if (handled?.terminates === true && indexes !== undefined) yield* deleteIndexRows(tx, server.keys)
  const saved = handled?.terminates === true
    ? yield* terminate(server, tx, loaded, last.state)
    : yield* Effect.mapErrorEager(
      timeEncoding(batch, delivery.input, () => save(server, tx, loaded, last.state, change, mustCreate)),
      (error) => toSaveFailure(batch, error)
    )
  last.state = saved.state
  if (saved.stored !== undefined) yield* recordHistory(batch)
  else if (loaded.header.historyLength !== undefined) clearHistory(tx, server.keys)
  const { data, input } = delivery
  const acquired = lock &&
    { lock, input, data, span: handled!.span, state: saved.state, version: saved.version, expiryMillis: 0 }
  // A rollback removes only the hooks at the end.
  tx.onCommit.splice(source.kind === "transaction" ? tx.onCommit.length : 0, 0, () => afterCommit(batch, acquired))
  if (source.kind !== "transaction") {
    takeTurns(batch)
    yield* pauseIfRequested(tx, batch.runner.clock)
  }
  return { applied, acquired, saved }
})

/**
 * Attributes a failed write of the state. If the loaded state cannot be written either, for example because a migration
 * produced an oversized key, no message is at fault (rule P2).
 */
const toSaveFailure = (
  { applied, loaded, progress, server }: Batch,
  error: unknown
): HandlerCrash | UnreadableState => {
  // A migration that does not fit beside the writes of several messages can fit in a shorter batch.
  if (error instanceof UnreadableState && applied.length === 1) return error
  const isInherited = isInstanceOf(error, StateError) && error.reason === "Rejected" && loaded.stored !== undefined &&
    (loaded.stored instanceof OutdatedState ? loaded.stored.draft === undefined : error.field !== "") &&
    server.codec.preview(server.keys.state, undefined, loaded.state) === undefined
  return isInherited ? new UnreadableState(error) : new HandlerCrash(progress.tag, Cause.die(error))
}

/** Makes a batch take turns with the transactions that call its server, or the servers that its handlers called. */
const takeTurns = ({ server: { definition, keys }, tx }: Batch): void => {
  if (!definition.hasTransactionalCalls) return
  if (tx.attemptNumber === 1 && tx.contendedObjects === undefined && !hasWaitList(tx, keys.prefixString)) {
    tx.addReadConflict(singleKeyRange(keys.backoff))
  } else tx.contendFor(keys.prefixString, keys.backoff, true)
}

/** The first commit hook (invariant 1). */
const afterCommit = ({ applied, runner, server }: Batch, acquired: AcquiredLock | undefined): void => {
  if (acquired !== undefined) acquired.expiryMillis = monotonicMillis(runner.clock) + server.options.lockTimeoutMillis
  runner.logs.flush()
  for (const { outcome } of applied) if (outcome !== "tooManyKeys") record(server, server.metrics.outcome(outcome), 1)
  const { handled } = applied.at(-1)!
  if (handled?.outcome === "stop") stop(server, formatValue(handled.stopReason))
  if (handled?.terminates === true && !server.isHosted) stopKilled(server)
}

/** Creates a lock, and stores its message under the lock unless it is an out-of-band message. */
const acquireLock = ({ server, tx }: Batch, { input, toEnvelope }: Delivery): ServerLock => {
  const token = tx.attemptId.slice(0, TRANSACTION_ID_BYTES)
  if (toEnvelope !== undefined) {
    storeLockedMessage(tx, server.keys, token, withoutExpiry(detachFromTimer(withId(toEnvelope(tx), input.id))))
  }
  const { kind, tag } = input.message
  // A locked server keeps its ready marker. If this host crashes, the next host then runs the server, finds the lock
  // and breaks it when it expires.
  if (server.definition.hosted) markReady(tx, server.keys.ref)
  const { lockTimeoutMillis } = server.options
  const timeoutMillis = lockTimeoutMillis === Infinity ? undefined : lockTimeoutMillis
  return { token, millis: tx.timeMillis, tag, kind, attempts: toEnvelope && input.attempt - 1, timeoutMillis }
}
