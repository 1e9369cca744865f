/**
 * Runs direct messages, which bypass the queue: inline calls (rule R11), and priority and info messages. The messages
 * that arrive during a transaction of the server form the next batch. A lone message is a batch of one.
 *
 * Owner: one fiber per batch, which shutdown waits for. A sender only awaits its result, so its timeout or interruption
 * cannot lose an action or leak a lock.
 *
 * 1. A server has two wait lists, one for inline calls and one for out-of-band messages. Each holds at most
 *    `maxQueueLength` messages, in arrival order, and has at most one batch that runs or waits for the server's permit.
 * 2. A message stays in its list until it has a result or its sender stops waiting. After that no new transaction
 *    includes it, so it is handled at most once, and a call is never both replied to and enqueued.
 * 3. Inline calls run only if the queue is empty and the server is not locked. Otherwise they are all enqueued, in
 *    order. The queue is checked with a snapshot read, so a concurrently enqueued message is ordered after them.
 * 4. After a conflict, a lone inline call is enqueued. Several calls run inline again, because the queue of a started
 *    server would handle them one by one. They and out-of-band messages are retried with the delays of
 *    `transaction/contention.ts`.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import { isInstanceOf } from "../../diagnostics/formatValue.ts"
import { allReads, awaitEager } from "../../runtime/eager.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import { ImpureTransaction } from "../../transaction/strictMode.ts"
import { QueueFull, ServerKilled } from "../definition/errors.ts"
import {
  decodeHeaderOrUnreadable,
  isEnded,
  type LockPermit,
  prefetchState,
  type ServerInstance,
  type UnreadableState
} from "../dispatch/instance.ts"
import { HandlerCrash } from "../dispatch/invoke.ts"
import { recordRetry } from "../dispatch/metrics.ts"
import { idempotencyPrefetchKeys } from "../idempotency/deduplicate.ts"
import { applyMessages, makeProgress, MAX_BATCH_MESSAGES, shorterBatchSize } from "../pipeline/apply.ts"
import { finishTransaction } from "../pipeline/finish.ts"
import type { BatchProgress, Delivery, FinishedBatch } from "../pipeline/model.ts"
import { isCausedByMessage } from "../recovery/attempts.ts"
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
  reportApplied,
  reportCrash,
  reportFailure,
  type Sender
} from "./directResult.ts"
import { readHeaderAndQueueHead } from "./inlinePrecheck.ts"

/** The direct messages of one kind that have no result yet (invariant 1). */
interface WaitList {
  readonly server: ServerInstance
  readonly isInline: boolean
  readonly senders: Set<Sender>
  hasBatch: boolean
  batchLimit: number
}

const inlineLists = new WeakMap<ServerInstance, WaitList>()
const outOfBandLists = new WeakMap<ServerInstance, WaitList>()

const getWaitList = (server: ServerInstance, isInline: boolean): WaitList => {
  const lists = isInline ? inlineLists : outOfBandLists
  let list = lists.get(server)
  if (list === undefined) {
    list = { server, isInline, senders: new Set(), hasBatch: false, batchLimit: MAX_BATCH_MESSAGES }
    lists.set(server, list)
  }
  return list
}

/** Sends a direct message, and returns its progress as soon as that is known. */
export const sendDirect = (
  server: ServerInstance,
  { data, input }: DirectMessage,
  isInline: boolean
): Effect.Effect<MessageProgress, DirectFailure | QueueFull> =>
  withFinalizer((setFinalizer, { context }): Effect.Effect<MessageProgress, DirectFailure | QueueFull> => {
    const list = getWaitList(server, isInline)
    const [length, limit] = [list.senders.size, server.definition.maxQueueLength]
    if (length >= limit) return Effect.fail(new QueueFull({ ...serverIdentity(server), length, limit }))
    const sender: Sender = {
      input,
      data,
      seed: 0,
      context,
      toEnvelope: isInline ? (tx) => encodeAsQueued(sender, tx.timeMillis) : undefined,
      wasAttempted: false,
      result: Deferred.makeUnsafe()
    }
    setFinalizer(() => void list.senders.delete(sender))
    list.senders.add(sender)
    startBatch(list)
    return awaitEager(sender.result)
  })

const startBatch = (list: WaitList): void => {
  if (list.hasBatch || list.senders.size === 0) return
  list.hasBatch = true
  // Senders get their results while the permit is held. Those that send again at once therefore form one batch.
  const run = Effect.onExitPrimitive(list.server.permit.run(Effect.suspend(() => runBatch(list))), () => {
    list.hasBatch = false
    return void startBatch(list)
  })
  forkInServer(list.server, list.senders.values().next().value!, run)
}

/** Removes senders from their list before any of them resumes, and then reports to each (invariant 2). */
const settle = (
  list: WaitList,
  senders: ReadonlyArray<Sender>,
  report: (sender: Sender, index: number) => void
): void => {
  for (const sender of senders) list.senders.delete(sender)
  senders.forEach(report)
}

const enqueue = (list: WaitList, senders: ReadonlyArray<Sender>): void =>
  settle(
    list,
    senders,
    ({ result, wasAttempted }) => Deferred.doneUnsafe(result, Exit.succeed({ ...ENQUEUE, wasAttempted }))
  )

const runBatch = (list: WaitList): Effect.Effect<void> => {
  const { isInline, server } = list
  const senders = [...list.senders]
  if (isInline && isEnded(server)) {
    return Effect.sync(() => settle(list, senders, (sender) => rejectAfterStop(server, sender)))
  }
  if (senders.length > list.batchLimit) senders.length = list.batchLimit
  // On a host, an inline call that may lock needs a lock permit. It is enqueued if none is free.
  const lockingIndex = isInline && server.host !== undefined
    ? senders.findIndex(({ input }) => input.message.locks)
    : -1
  const lockPermit = lockingIndex === -1 ? undefined : server.host!.tryAcquireLockPermit()
  if (lockingIndex === 0 && lockPermit === undefined) return Effect.sync(() => enqueue(list, senders.slice(0, 1)))
  if (lockingIndex > 0 && lockPermit === undefined) senders.length = lockingIndex
  if (senders.length === 0) return Effect.void
  const progress = makeProgress()
  const onRetry = (error: BackendError) => recordAttempt(server, senders, error)
  const run = transact(
    server.tenant,
    withAttempt((tx, context) => batchBody(list, tx, context, senders, progress)),
    isInline && list.senders.size === 1 ? { maxAttempts: 1 } : { onRetry, contention: server.contention }
  )
  return Effect.matchCause(run, {
    onSuccess: (finished) => onCommitted(list, senders, finished, lockPermit),
    onFailure: (cause) => {
      lockPermit?.release()
      onFailed(list, senders, progress, cause)
    }
  })
}

const recordAttempt = (server: ServerInstance, senders: ReadonlyArray<Sender>, error: BackendError): void => {
  recordRetry(server, error)
  for (const sender of senders) sender.wasAttempted = true
}

type BatchFailure = BackendError | HandlerCrash | UnreadableState | ServerKilled

/** The transaction body of a batch. Returns `undefined` if the calls must be enqueued (invariant 3). */
const batchBody = Effect.fnUntracedEager(function*(
  { isInline, server }: WaitList,
  tx: Attempt,
  context: Context.Context<never>,
  senders: ReadonlyArray<Delivery>,
  progress: BatchProgress
): Effect.fn.Return<FinishedBatch | undefined, HandlerCrash | UnreadableState | ServerKilled, Transaction> {
  const [[headerBytes, queued]] = yield* allReads([
    isInline ? readHeaderAndQueueHead(server, tx) : allReads([tx.get(server.keys.header), Effect.succeed([])]),
    prefetchState(server, tx),
    tx.prefetch(() => idempotencyPrefetchKeys(server, senders.map(({ input }) => input)))
  ])
  if (headerBytes === undefined && !server.isHosted) return yield* new ServerKilled(serverIdentity(server))
  if (queued.length > 0) return undefined
  const header = headerBytes && (yield* decodeHeaderOrUnreadable(headerBytes))
  if (isInline && header?.lock !== undefined) return undefined
  const source = { kind: "direct", next: (index: number) => senders[index] } as const
  return yield* finishTransaction(yield* applyMessages(server, tx, context, header, source, progress))
})

const onCommitted = (
  list: WaitList,
  senders: ReadonlyArray<Sender>,
  finished: FinishedBatch | undefined,
  lockPermit: LockPermit | undefined
): void => {
  const { server } = list
  if (finished?.acquired === undefined) lockPermit?.release()
  if (finished === undefined) {
    server.hasBacklog = true
    return enqueue(list, [...list.senders])
  }
  const { acquired, applied } = finished
  list.batchLimit = Math.min(MAX_BATCH_MESSAGES, 2 * list.batchLimit)
  settle(list, senders.slice(0, applied.length), (sender, index) => {
    const section = acquired !== undefined && index === applied.length - 1 ? { acquired, lockPermit } : undefined
    reportApplied(server, sender, applied[index]!, section)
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
  const size = shorterBatchSize(progress, error)
  if (size !== undefined) return void (list.batchLimit = size)
  // A strict mode violation remains a defect, so that it reaches the sender.
  if (isInstanceOf(defect, ImpureTransaction)) {
    return settle(list, senders.slice(0, 1), ({ result }) => Deferred.doneUnsafe(result, Exit.die(defect)))
  }
  if (error._tag === "Crash" || error._tag === "BackendError" && isCausedByMessage(error)) {
    const crash = error._tag === "Crash" ? error : new HandlerCrash(senders[0]!.input.message.tag, Cause.die(error))
    return settle(list, senders.slice(0, 1), (sender) => reportCrash(server, sender, crash, progress.logs))
  }
  if (!isInline || error._tag !== "BackendError" || !error.isRetryable) {
    return settle(list, senders, (sender) => reportFailure(server, sender, error))
  }
  recordAttempt(server, senders, error)
  if (error.reason._tag === "Conflict" && list.senders.size > 1) return
  settle(list, senders, (sender) => enqueueUnlessKilled(server, sender))
}
