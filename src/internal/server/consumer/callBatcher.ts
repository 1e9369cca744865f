/**
 * Batches concurrent inline calls to one server into one transaction.
 *
 * Inline calls to a server run one at a time, and on a networked store each commit costs a round trip. Calls that
 * arrive during a commit are therefore handled together: each handler receives the state from the previous one, and the
 * batch commits once.
 *
 * Owner: the server's inline calls. They wait in a FIFO wait queue. The call at the head of that queue holds the
 * permit, which is the exclusive right to run. It runs its own handler and those of the calls behind it. When the
 * permit passes to one of those calls, its result is already recorded.
 *
 * 1. A call never joins a batch if it has an idempotency key or its message is declared with `locks`. A batch commits
 *    only if every handler replies immediately, without locking, stopping or terminating the server. Otherwise the
 *    transaction writes nothing, and each call runs unbatched.
 * 2. A call is handled once. Before the permit is passed on, each call of a batch is given its result, or an error if
 *    it is unknown whether the batch committed. A call that runs unbatched has `isUnbatched` set before it starts, so
 *    no batch includes it. It leaves the wait queue when it releases the permit.
 * 3. If the server has queued messages or is locked (`inlinePrecheck.ts`), every call of the batch is enqueued.
 * 4. A batch starts no further handler after `MAX_BATCH_NANOS`. The remaining calls go into the next batch.
 * 5. Each handler runs in its own call's context and span, with its own random number generator.
 * 6. Calls are batched only on networked stores (`commitCanBeUnknown`). On the other stores, the next call can start
 *    before the previous commit is durable, so group commit has the same effect.
 */
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import { yieldIfTimeSliceOver } from "../../runtime/timeSlice.ts"
import { type Attempt, TRANSACTION_ID_BYTES } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { setCurrentServer } from "../client/enqueue.ts"
import { getInlineReply, registerInlineCall } from "../client/replyDelivery.ts"
import { isEnded, loadState, makeStateNormalizer, save, type ServerInstance } from "../dispatch/instance.ts"
import { encodeResultReply, handle } from "../dispatch/invoke.ts"
import { record, recordRetry } from "../dispatch/metrics.ts"
import { type LogBuffer, PureRunner } from "../dispatch/purity.ts"
import { enqueueDurableActions, prepareActions, type PreparedDurableAction } from "../outbox/enqueue.ts"
import { decodeHeader } from "../storage/state.ts"
import { readHeaderAndQueueHead } from "./inlinePrecheck.ts"
import { type DirectMessage, type DirectResult, ENQUEUE, type MessageProgress } from "./outOfBand.ts"

/**
 * Maximum number of calls in a batch. It limits wasted work: if one call turns out to be unbatchable, all calls of the
 * batch run again.
 */
const MAX_BATCH_CALLS = 100

/** Time after which a batch starts no further handler (invariant 4). It bounds the delay of the first call's reply. */
const MAX_BATCH_NANOS = 20_000_000n

/** An inline call in the wait queue, and its result. */
export interface InlineWaiter {
  readonly input: DirectMessage
  /** The context in which the call's handler runs (invariant 5). */
  readonly context: Context.Context<never>
  /** True if the call must run in its own transaction (invariant 1). */
  isUnbatched: boolean
  result: DirectResult | MessageProgress | undefined
  /** Set if the commit result of the call's batch is unknown (invariant 2). */
  failure: BackendError | undefined
  next: InlineWaiter | undefined
  /** Completed when the call receives the permit. `undefined` if the call did not have to wait. */
  readonly permit: Deferred.Deferred<void> | undefined
}

/** The inline calls of one server, as a singly linked list. */
interface WaitQueue {
  last: InlineWaiter | undefined
  /**
   * The waiters that are being handed the permit. A waiter that finishes synchronously appends its successor here,
   * which avoids recursion.
   */
  readonly handoffs: Array<InlineWaiter>
}

/**
 * Maximum number of synchronous permit handoffs before yielding. The call that started the handoffs gets its reply only
 * after the last handoff. Without a limit, callers that immediately call again could delay that reply forever.
 */
const MAX_SYNC_HANDOFFS = 256

const waitQueues = new WeakMap<ServerInstance, WaitQueue>()

/** Appends a call to the server's wait queue. */
export const joinWaitQueue = (
  server: ServerInstance,
  input: DirectMessage,
  context: Context.Context<never>
): InlineWaiter => {
  const { key, message } = input
  const isBatchable = key === undefined && !message.locks && server.tenant.backend.commitCanBeUnknown
  let queue = waitQueues.get(server)
  if (queue === undefined) waitQueues.set(server, queue = { last: undefined, handoffs: [] })
  const permit = queue.last && Deferred.makeUnsafe<void>()
  const waiter = {
    input,
    context,
    isUnbatched: !isBatchable,
    result: undefined,
    failure: undefined,
    next: undefined,
    permit
  }
  if (queue.last !== undefined) queue.last.next = waiter
  return queue.last = waiter
}

/** Removes the permit holder from the wait queue and passes the permit to the next call. */
export const leaveWaitQueue = (server: ServerInstance, waiter: InlineWaiter): void => {
  const queue = waitQueues.get(server)!
  const { next } = waiter
  waiter.next = undefined
  if (next === undefined) queue.last = undefined
  else if (queue.handoffs.push(next) === 1) {
    for (let handoffCount = 1; queue.handoffs.length > 0; handoffCount++) {
      Deferred.doneUnsafe(queue.handoffs[0]!.permit!, handoffCount < MAX_SYNC_HANDOFFS ? Effect.void : Effect.yieldNow)
      queue.handoffs.shift()
    }
  }
}

/** Aborts a batch whose calls must run in separate transactions (invariant 1). */
class Unbatchable {
  readonly _tag = "Unbatchable"
}

const UNBATCHABLE = new Unbatchable()

const orUnbatchable = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, Unbatchable, R> =>
  Effect.mapErrorEager(effect, () => UNBATCHABLE)

/**
 * The results of the calls that ran within the time limit, in order. `undefined` if all calls must be enqueued
 * (invariant 3).
 */
type CallResults = ReadonlyArray<DirectResult> | undefined

const runCalls = Effect.fnUntraced(function*(
  server: ServerInstance,
  calls: ReadonlyArray<InlineWaiter>
): Effect.fn.Return<CallResults, Unbatchable, Transaction> {
  const tx = yield* CurrentAttempt
  const [headerBytes, queued] = yield* readHeaderAndQueueHead(server, tx)
  if (headerBytes === undefined) return yield* Effect.fail(UNBATCHABLE)
  if (queued.length > 0) return undefined
  const header = yield* orUnbatchable(decodeHeader(headerBytes))
  if (header.lock !== undefined) return undefined
  const loaded = yield* orUnbatchable(loadState(server, header))
  setCurrentServer(tx, server.definition, server.tuid)
  const startNanos = yield* Clock.monotonicTimeNanos
  const logBuffers: Array<LogBuffer> = []
  const durable: Array<PreparedDurableAction> = []
  const results: Array<DirectResult> = []
  const toStoredState = makeStateNormalizer(server, loaded)
  let state = loaded.state
  for (const [index, call] of calls.entries()) {
    if (index > 0) {
      if ((yield* Clock.monotonicTimeNanos) - startNanos > MAX_BATCH_NANOS) break
      yield* yieldIfTimeSliceOver
    }
    const { logs, prepared, result } = yield* Effect.updateContext<BatchedCall, Unbatchable, never, never>(
      runCall(server, tx, call, index, toStoredState(state)),
      () => call.context
    )
    state = result.handled.state
    logBuffers.push(logs)
    durable.push(...prepared)
    results.push(result)
  }
  const saved = yield* orUnbatchable(save(server, tx, loaded, state))
  yield* enqueueDurableActions(server, tx, durable)
  tx.onCommit.push(() => {
    for (const logs of logBuffers) logs.flush()
    for (const result of results) record(server, server.metrics.outcome(result.handled.outcome), 1)
  })
  return results.map((result): DirectResult => ({ ...result, handled: { ...result.handled, state: saved.state } }))
})

/** Handles one call of a batch, on the state that the previous call produced. */
const runCall = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  { context, input }: InlineWaiter,
  index: number,
  state: unknown
): Effect.fn.Return<BatchedCall, Unbatchable> {
  const { caller, message } = input
  const idBytes = makeMessageId(tx.attemptId, index)
  const id = idBytes.toString("hex")
  const runner = new PureRunner(server, tx, context, idBytes)
  const { logs } = runner
  registerInlineCall(tx, caller)
  const handled = yield* orUnbatchable(handle(server, runner, { ...input, id }, state, undefined))
  const reply = encodeResultReply(message, handled) ?? getInlineReply(tx)
  if (handled.stopped || handled.locks || handled.terminates === true || reply === undefined) {
    return yield* Effect.fail(UNBATCHABLE)
  }
  const { durable, ordinary } = yield* orUnbatchable(
    prepareActions(server, handled, { tag: message.tag, logs, index: undefined })
  )
  const progress = { _tag: "Handled", reply } as const
  const result = { handled: { ...handled, actions: ordinary }, id, progress, acquired: undefined, caller }
  return { logs, prepared: durable, result }
})

interface BatchedCall {
  readonly logs: LogBuffer
  readonly prepared: ReadonlyArray<PreparedDurableAction>
  readonly result: DirectResult
}

/**
 * Returns the message id of a batched call: the transaction id followed by the call's index. The id of an unbatched
 * message is the transaction id alone, so the two kinds of id cannot collide.
 */
const makeMessageId = (attemptId: Uint8Array, index: number): Buffer => {
  const id = Buffer.alloc(TRANSACTION_ID_BYTES + 2)
  id.set(attemptId.subarray(0, TRANSACTION_ID_BYTES))
  id.writeUInt16BE(index, TRANSACTION_ID_BYTES)
  return id
}

/**
 * Handles `first` and the calls behind it in one transaction and records their results. Records no results if there is
 * only one call or if a call is unbatchable.
 */
export const runCallBatch = (server: ServerInstance, first: InlineWaiter): Effect.Effect<void> =>
  Effect.suspend(() => {
    const calls = isEnded(server) ? [] : collectBatch(first)
    if (calls.length < 2) return Effect.void
    const markUnbatched = Effect.sync(() => {
      for (const call of calls) call.isUnbatched = true
    })
    return Effect.catchDefect(
      Effect.matchEffect(transact(server.tenant, runCalls(server, calls), { maxAttempts: 1 }), {
        onSuccess: (results) =>
          Effect.sync(() =>
            calls.forEach((call, index) => call.result = results === undefined ? ENQUEUE : results[index])
          ),
        onFailure: (error) => {
          if (error._tag === "Unbatchable") return markUnbatched
          if (error.isMaybeCommitted) return Effect.sync(() => calls.forEach((call) => call.failure = error))
          recordRetry(server, error)
          if (error.reason._tag !== "Conflict") return markUnbatched
          // After a conflict, only the first call runs unbatched. The next call starts a new batch with the rest.
          first.isUnbatched = true
          return Effect.void
        }
      }),
      () => markUnbatched
    )
  })

/** Returns `first` and the calls behind it, up to the first call that is unbatched or already has a result. */
const collectBatch = (first: InlineWaiter): ReadonlyArray<InlineWaiter> => {
  const calls: Array<InlineWaiter> = []
  for (
    let call: InlineWaiter | undefined = first;
    call !== undefined && calls.length < MAX_BATCH_CALLS;
    call = call.next
  ) {
    if (call.isUnbatched || (call.result ?? call.failure) !== undefined) break
    calls.push(call)
  }
  return calls
}
