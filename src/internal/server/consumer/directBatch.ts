/**
 * Runs direct messages, which bypass the queue: inline calls (rule R11), and priority and info messages. The messages
 * that arrive during a transaction of the server form the next batch. A lone message is a batch of one.
 *
 * Owner: one fiber per batch, which shutdown waits for. A sender only awaits its result, so its timeout or interruption
 * cannot lose an action or leak a lock.
 *
 * 1. A server has a wait list for each `DirectKind`. Each is in arrival order, and has at most one batch that runs or
 *    waits for the server's permit. `client/occupancy.ts` bounds their length.
 * 2. A message stays in its list until it has a result or its sender stops waiting. After that no new transaction
 *    includes it, so it is handled at most once, and a call is never both replied to and enqueued.
 * 3. Inline calls run only if the queue is empty and the server is not locked. Otherwise they are all enqueued, in
 *    order. The queue is checked with a snapshot read, so a concurrently enqueued message is ordered after them.
 * 4. After a conflict, a lone inline call is enqueued. Several calls run inline again, because the queue of a started
 *    server would handle them one by one. They and out-of-band messages are retried with the delays of
 *    `store/transaction/contention.ts`. So is a lone call of a definition with transactional calls, because a transaction may
 *    have asked it to back off (`store/transaction/reservation.ts`). A host enqueues its calls after `MAX_HOST_CONFLICTS` in a
 *    row. Guests then find a queue, so they cannot starve it.
 * 5. For the same reason, many concurrent calls to a server without adaptive batches wait in their list while its queue
 *    is being drained. Otherwise each answered caller would enqueue its next call, and the queue would never be empty.
 * 6. A message whose locked handler or actions would exceed a limit of its host writes nothing. An inline call is then
 *    enqueued. An out-of-band message waits for a permit outside its list, so that it delays no other message.
 * 7. A host can delegate only queued messages (rule H9). If it cannot read the state and another version of the
 *    application has a host, it enqueues its direct messages. Otherwise they fail at once.
 * 8. A guest makes one attempt (rule G1, `guest.ts`). If that attempt certainly did not commit, all waiting calls are
 *    enqueued as if they were new: nothing is logged, and `maxQueueLength` applies. A guest makes no attempt while it
 *    has `SEVERAL_CALLS` for the server or soon after a conflict, because the host can then batch the calls.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { memoize } from "effect/Function"
import type { BackendError } from "../../../BackendError.ts"
import type { Stored } from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import { isInstanceOf } from "../../base/diagnostics/formatValue.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { monotonicMillis } from "../../base/runtime/clock.ts"
import { allReads, awaitEager } from "../../base/runtime/eager.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { withDefaultTelemetry } from "../../base/telemetry/settings.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { isCausedByTransaction } from "../../store/transaction/failures.ts"
import { runTransaction } from "../../store/transaction/retryLoop.ts"
import { NOT_IN_TURN } from "../../store/transaction/sharedCommit.ts"
import { ImpureTransaction } from "../../store/transaction/strictMode.ts"
import type { Ticket } from "../admission/ticket.ts"
import { CurrentExecution } from "../client/reentrancy.ts"
import { QueueFull, ServerKilled } from "../definition/errors.ts"
import {
  decodeHeaderOrUnreadable,
  isEnded,
  prefetchState,
  type ServerInstance,
  type UnreadableState
} from "../dispatch/instance.ts"
import { HandlerCrash } from "../dispatch/invoke.ts"
import type { Limit } from "../dispatch/limit.ts"
import { prefetchHistory } from "../history/storage.ts"
import { recordRetry } from "../metrics.ts"
import { applyMessages, LimitCrash, MAX_BATCH_MESSAGES, shorterBatchSize } from "../pipeline/apply.ts"
import { idempotencyPrefetchKeys } from "../pipeline/deduplicate.ts"
import { finishTransaction } from "../pipeline/finish.ts"
import { BatchProgress, type FinishedBatch, type MessageSource } from "../pipeline/model.ts"
import { serverIdentity } from "../storage/layout.ts"
import {
  type DirectFailure,
  type DirectMessage,
  encodeAsQueued,
  ENQUEUE,
  enqueueUnlessKilled,
  forkInServer,
  type MessageProgress,
  rejectAfterStop,
  report,
  reportApplied,
  reportCrash,
  reportFailure,
  type Sender
} from "./directResult.ts"
import { admitGuest, MAX_HOST_CONFLICTS, prefetchAsGuest, recordStateSize, turnGuestsAway } from "./guest.ts"
import { readHeaderAndQueueHead } from "./inlinePrecheck.ts"
import { cancelOnEnd } from "./shutdown.ts"

/** Number of concurrent calls of one process from which invariant 5 applies. */
const MANY_CALLS = 8

/** Maximum number of times that waiting calls check the queue, in total and for one head of the queue (invariant 5). */
const MAX_CHECKS = 512
const MAX_CHECKS_PER_HEAD = 16

/** Number of a guest's concurrent calls, and time after a conflict, for which a server counts as busy (invariant 8). */
const SEVERAL_CALLS = 4
const RECENT_CONFLICT_MILLIS = 250

/** An inline call of the server's own process, an inline call of a guest, or a priority or info message. */
export type DirectKind = "inline" | "guest" | "outOfBand"

/** The direct messages of one kind that have no result yet (invariant 1). */
class WaitList {
  readonly server: ServerInstance
  readonly isInline: boolean
  readonly isGuest: boolean
  readonly senders = new Set<Sender>()
  hasBatch = false
  batchLimit = MAX_BATCH_MESSAGES
  /** Number of this process's calls that were enqueued instead and have no reply yet. */
  queuedCalls = 0
  /** Number of conflicts of the waiting calls in a row, and the monotonic time of a guest's last conflict. */
  conflicts = 0
  conflictMillis: number | undefined = undefined
  /** The checks since the queue was last empty or the calls were last enqueued (invariant 5). */
  drain: { readonly head: string; readonly checks: number; readonly headChecks: number } | undefined = undefined

  constructor(server: ServerInstance, kind: DirectKind) {
    this.server = server
    this.isInline = kind !== "outOfBand"
    this.isGuest = kind === "guest"
  }
}

const waitListsOf = (kind: DirectKind) => memoize((server: ServerInstance) => new WaitList(server, kind))

const waitLists = { inline: waitListsOf("inline"), guest: waitListsOf("guest"), outOfBand: waitListsOf("outOfBand") }

const waitsForDrain = ({ queuedCalls, senders, server }: WaitList): boolean =>
  !server.options.isAdaptive && senders.size + queuedCalls >= MANY_CALLS

const now = ({ context }: ServerInstance): number => monotonicMillis(Context.get(context, Clock.Clock))

const isBusyForGuest = ({ conflictMillis, queuedCalls, senders, server }: WaitList): boolean =>
  senders.size + queuedCalls >= SEVERAL_CALLS ||
  (conflictMillis !== undefined && now(server) - conflictMillis < RECENT_CONFLICT_MILLIS)

/**
 * Returns whether a call is enqueued without an inline attempt. A host at `maxActions` starts no handler. A guest does
 * not see the queue shrink, so it ignores what this process knows of the queue.
 */
export const skipsInline = (server: ServerInstance, kind: DirectKind, key: string | undefined): boolean => {
  const { definition, hasBacklog, host, occupancy } = server
  const list = waitLists[kind](server)
  return list.isGuest
    ? (list.senders.size === 0 && isBusyForGuest(list)) || (occupancy?.waiting ?? 0) >= definition.maxQueueLength
    : list.isInline &&
      ((hasBacklog && !waitsForDrain(list)) || host?.actionLimit.isReached || occupancy?.needsStoreCheck(key)) === true
}

/** Runs a call that was enqueued instead of running inline (invariants 5, 8). */
export const countAsQueued = <A, E>(server: ServerInstance, kind: DirectKind, call: Effect.Effect<A, E>) =>
  kind !== "guest" && server.options.isAdaptive ? call : withFinalizer((setFinalizer) => {
    const list = waitLists[kind](server)
    list.queuedCalls++
    setFinalizer(() => {
      list.queuedCalls--
    })
    return call
  })

/** Sends a direct message, and returns its progress as soon as that is known. */
export const sendDirect = (
  server: ServerInstance,
  { data, input }: DirectMessage,
  kind: DirectKind,
  ticket?: Ticket
): Effect.Effect<MessageProgress, DirectFailure | QueueFull> =>
  withFinalizer((setFinalizer, { context }): Effect.Effect<MessageProgress, DirectFailure | QueueFull> => {
    const list = waitLists[kind](server)
    const { isInline } = list
    const { definition: { maxQueueLength: limit }, occupancy } = server
    const length = (isInline ? occupancy?.waiting : occupancy?.outOfBand) ?? 0
    if (length >= limit) return Effect.fail(new QueueFull({ ...serverIdentity(server), length, limit }))
    const sender: Sender = {
      input,
      data,
      seed: 0,
      context: withDefaultTelemetry(context, server.context),
      toEnvelope: isInline ? (tx) => encodeAsQueued(sender, tx.timeMillis) : undefined,
      wasAttempted: false,
      permit: undefined,
      ticket,
      holders: 1,
      leave: occupancy?.enter(isInline, input.key),
      result: Deferred.makeUnsafe()
    }
    setFinalizer(() => {
      list.senders.delete(sender)
      removeHolder(sender)
    })
    ticket?.enterTransaction()
    return submit(list, sender)
  })

const removeHolder = (sender: Sender): void => {
  if (--sender.holders > 0) return
  sender.leave?.()
  sender.permit?.release()
  sender.ticket?.leaveTransaction()
}

const submit = (list: WaitList, sender: Sender): Effect.Effect<MessageProgress, DirectFailure> => {
  list.senders.add(sender)
  startBatch(list)
  const result = awaitEager(sender.result)
  return list.isInline ? result as Effect.Effect<MessageProgress, DirectFailure> : Effect.flatMapEager(
    result,
    (progress) =>
      progress._tag === "AtLimit" ? submitWithPermit(list, sender, progress.limit) : Effect.succeed(progress)
  )
}

/** Waits for a permit, and then returns an out-of-band message to its list (invariant 6). */
const submitWithPermit = (list: WaitList, sender: Sender, limit: Limit) =>
  withFinalizer((setFinalizer) => {
    const permit = sender.permit = limit.makePermit()
    const acquired = Deferred.makeUnsafe<void>()
    const includeInLimit = Context.get(sender.context, CurrentExecution)?.excludeFromLimit?.()
    setFinalizer(() => {
      limit.waiters.delete(permit)
      includeInLimit?.()
    })
    const wake = () => permit.tryAcquire() ? Deferred.doneUnsafe(acquired, Exit.void) : limit.addWaiter(permit, wake)
    limit.addWaiter(permit, wake)
    sender.result = Deferred.makeUnsafe()
    return Effect.flatMap(cancelOnEnd(list.server, Deferred.await(acquired)), () => submit(list, sender))
  })

/** Takes a permit for a message, unless it has one. A new message does not overtake those that wait for a permit. */
const tryAcquire = (sender: Sender, limit: Limit): boolean => {
  if (sender.permit?.limit === limit) return true
  sender.permit?.release()
  const permit = limit.makePermit()
  sender.permit = limit.waiters.size === 0 && permit.tryAcquire() ? permit : undefined
  return sender.permit !== undefined
}

const startBatch = (list: WaitList): void => {
  if (list.hasBatch || list.senders.size === 0) return
  list.hasBatch = true
  // Senders get their results while the permit is held. Those that send again at once therefore form one batch.
  const batch = list.server.permit.run(Effect.suspend(() => runBatch(list)))
  // While the queue drains, the consumer must get the chance to ask for the permit first.
  const run = Effect.onExitPrimitive(list.drain === undefined ? batch : Effect.andThen(Effect.yieldNow, batch), () => {
    list.hasBatch = false
    startBatch(list)
  })
  forkInServer(list.server, list.senders.values().next().value!, run)
  list.server.waitingTurn?.raise()
}

/** Removes senders from their list before any of them resumes, and then reports to each (invariant 2). */
const settle = (
  list: WaitList,
  senders: ReadonlyArray<Sender>,
  report: (sender: Sender, index: number) => void
): void => {
  for (const sender of senders) {
    list.senders.delete(sender)
    sender.leave?.()
  }
  senders.forEach(report)
}

const enqueue = (list: WaitList, senders: ReadonlyArray<Sender>): void =>
  settle(list, senders, (sender) => report(sender, { ...ENQUEUE, wasAttempted: sender.wasAttempted }))

const runBatch = (list: WaitList): Effect.Effect<void> => {
  const { isGuest, isInline, server } = list
  const senders = [...list.senders]
  if (isGuest && (isEnded(server) || isBusyForGuest(list))) return Effect.sync(() => enqueue(list, senders))
  if (isInline && isEnded(server)) {
    return Effect.sync(() => settle(list, senders, (sender) => rejectAfterStop(server, sender)))
  }
  if (senders.length > list.batchLimit) senders.length = list.batchLimit
  if (senders.length === 0) return Effect.void
  for (const sender of senders) sender.holders++
  const progress = new BatchProgress()
  // Priority and info messages do not wait behind the calls of an overloaded process.
  const workClass = isInline ? "call" : "interactive"
  const onRetry = (error: BackendError) => recordAttempt(list, senders, error)
  const run = runTransaction(
    server.tenant,
    (tx, context) => batchBody(list, tx, context, senders.slice(0, tx.pageSize(senders.length)), progress),
    isGuest || (isInline && list.senders.size === 1 && !server.definition.hasTransactionalCalls)
      ? { runsUserCode: true, workClass, maxAttempts: 1 }
      : { runsUserCode: true, workClass, onRetry, contention: server.contention }
  )
  return Effect.map(Effect.exit(run), (exit) => {
    if (Exit.isSuccess(exit)) onCommitted(list, senders, exit.value)
    else onFailed(list, senders, progress, exit.cause)
    for (const sender of senders) removeHolder(sender)
  })
}

const recordAttempt = (list: WaitList, senders: ReadonlyArray<Sender>, error: BackendError): void => {
  recordRetry(list.server, error)
  if (error.reason._tag === "Conflict" && error !== NOT_IN_TURN) list.conflicts++
  for (const sender of senders) sender.wasAttempted = true
}

const recordGuestFailure = (list: WaitList, error: BackendError): void => {
  recordRetry(list.server, error)
  if (error.reason._tag === "Conflict") list.conflictMillis = now(list.server)
  // On a slow link, the first rows of a large state can keep the header from arriving. The next attempt reads none.
  if (error.reason._tag === "TransactionTooOld") recordStateSize(list.server, Infinity)
}

type BatchFailure = BackendError | HandlerCrash | UnreadableState | ServerKilled

/** `head` identifies the first queued message. It is `undefined` if the calls are enqueued for another reason. */
interface Backlog {
  readonly head: string | undefined
}

/** The transaction body of a batch. Returns a `Backlog` if inline calls cannot run (invariant 3). */
const batchBody = Effect.fnUntracedEager(function*(
  { conflicts, isGuest, isInline, server }: WaitList,
  tx: Attempt,
  context: Context.Context<never>,
  senders: ReadonlyArray<Sender>,
  progress: BatchProgress
): Effect.fn.Return<FinishedBatch | Backlog, HandlerCrash | UnreadableState | ServerKilled, Transaction> {
  if (!isInline) turnGuestsAway(tx, server)
  else if (server.definition.allowsGuests && conflicts >= MAX_HOST_CONFLICTS) return { head: undefined }
  const [[headerBytes, queued]] = yield* allReads([
    isInline ? readHeaderAndQueueHead(server, tx) : allReads([tx.get(server.keys.header), Effect.succeed([])]),
    isGuest ? prefetchAsGuest(server, tx) : prefetchState(server, tx),
    prefetchHistory(tx, server),
    tx.prefetch(() => idempotencyPrefetchKeys(server, senders.map(({ input }) => input)))
  ])
  if (headerBytes === undefined && !server.isHosted) return yield* new ServerKilled(serverIdentity(server))
  const header = headerBytes && (yield* decodeHeaderOrUnreadable(headerBytes))
  if (isInline && header?.lock !== undefined) return { head: undefined }
  if (queued.length > 0) return { head: Bytes.toLatin1(queued[0]!.keys[0]!) }
  if (isGuest && !(yield* admitGuest(server, tx, header))) return { head: undefined }
  if (isInline) server.occupancy?.recordStored(0)
  const source: MessageSource = {
    kind: "direct",
    next: (index) => senders[index],
    tryAcquire: (index, limit) => tryAcquire(senders[index]!, limit)
  }
  return yield* finishTransaction(yield* applyMessages(server, tx, context, header, source, progress))
})

/** Enqueues the waiting calls, unless they wait for the queue to drain (invariants 3, 5). */
const onBacklog = (list: WaitList, { head }: Backlog): void => {
  const { drain, server } = list
  server.hasBacklog = true
  const checks = (drain?.checks ?? 0) + 1
  const headChecks = drain !== undefined && drain.head === head ? drain.headChecks + 1 : 1
  const waits = head !== undefined && waitsForDrain(list) && checks < MAX_CHECKS && headChecks < MAX_CHECKS_PER_HEAD
  list.drain = waits ? { head, checks, headChecks } : undefined
  if (waits) server.wakeIdle?.()
  else enqueue(list, [...list.senders])
}

const onCommitted = (
  list: WaitList,
  senders: ReadonlyArray<Sender>,
  finished: FinishedBatch | Backlog
): void => {
  const { server } = list
  list.conflicts = 0
  if ("head" in finished) return list.isGuest ? enqueue(list, [...list.senders]) : onBacklog(list, finished)
  if (list.isGuest) recordStateSize(server, (finished.saved.stored as Stored<unknown> | undefined)?.size)
  else if (list.isInline) server.hasBacklog = finished.acquired !== undefined
  list.drain = undefined
  const { acquired, applied } = finished
  list.batchLimit = Math.min(MAX_BATCH_MESSAGES, 2 * list.batchLimit)
  settle(list, senders.slice(0, applied.length), (sender, index) => {
    reportApplied(server, sender, applied[index]!, index === applied.length - 1 ? acquired : undefined)
    // A call that still waits for its locked handler or for a deferred reply is no load.
    sender.ticket?.onHandled()
  })
}

/** Handles a failed transaction. Messages that are not settled here run in the next batch. */
const onFailed = (
  list: WaitList,
  senders: ReadonlyArray<Sender>,
  progress: BatchProgress,
  cause: Cause.Cause<BatchFailure>
): void => {
  const { isInline, server } = list
  const defect = Cause.squash(cause)
  const error = cause.reasons.find((reason) => reason._tag === "Fail")?.error ??
    new HandlerCrash(senders[0]!.input.message.tag, Cause.die(defect))
  if (list.isGuest && !(error._tag === "BackendError" && error.isMaybeCommitted)) {
    if (error._tag === "BackendError") recordGuestFailure(list, error)
    return enqueue(list, [...list.senders])
  }
  const size = shorterBatchSize(progress, error)
  if (size !== undefined) {
    list.batchLimit = size
    return
  }
  if (error instanceof LimitCrash) {
    if (isInline) return enqueue(list, senders.slice(0, 1))
    const sender = senders[0]!
    const wasWaiting = list.senders.delete(sender)
    if (wasWaiting) report(sender, { _tag: "AtLimit", limit: error.limit })
    return
  }
  // A strict mode violation remains a defect, so that it reaches the sender.
  if (isInstanceOf(defect, ImpureTransaction)) {
    return settle(list, senders.slice(0, 1), ({ result }) => Deferred.doneUnsafe(result, Exit.die(defect)))
  }
  if (
    error._tag === "Crash" ||
    (error._tag === "BackendError" && isCausedByTransaction(error) && !progress.isInStateTransfer)
  ) {
    const crash = error._tag === "Crash" ? error : new HandlerCrash(senders[0]!.input.message.tag, Cause.die(error))
    return settle(list, senders.slice(0, 1), (sender) => reportCrash(server, sender, crash, progress.logs))
  }
  if (!isInline || error._tag !== "BackendError" || (!error.isRetryable && !isCausedByTransaction(error))) {
    return settle(list, senders, (sender) => reportFailure(server, sender, error))
  }
  recordAttempt(list, senders, error)
  if (error.reason._tag === "Conflict" && list.senders.size > 1) return
  list.conflicts = 0
  settle(list, senders, (sender) => enqueueUnlessKilled(server, sender))
}
