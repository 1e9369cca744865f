/**
 * Inline calls that share a transaction. On a store across a network every commit is a way there and back, and calls to one
 * server go one after another: those that wait while one commits are handled together, each on the state that the one
 * before left, and committed once.
 *
 * Owner: a server's inline calls. They stand in line in the order of their coming; who has the permit, the first, handles the calls behind
 * it too, and those find what they came to when it is their turn.
 *
 * 1. Calls go together only where nothing sets one apart: each is answered by its handler, without key, lock or end of the
 *    server. Else the transaction writes nothing, and each of them runs by itself, as if they had never met.
 * 2. A call is handled once: what comes to those of a commit is written down before the permit is given on, and so is that
 *    their commit is unknown. One that runs by itself is set apart before it begins, and leaves the line with its permit.
 * 3. What is found before a handler runs, a queue with messages or a lock, is found for all of them.
 * 4. A handler that takes its time is the last of its transaction: those behind it go with the next.
 * 5. A handler runs in the context of its own call, below that one's span, and has random numbers of its own.
 * 6. A store that lets later transactions read a commit before it is durable gathers commits itself: calls go one by one.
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
import { isEnded, loadState, save, type ServerInstance, makeStateNormalizer } from "../dispatch/instance.ts"
import { encodeResultReply, handle } from "../dispatch/invoke.ts"
import { record, recordRetry } from "../dispatch/metrics.ts"
import { type LogBuffer, PureRunner } from "../dispatch/purity.ts"
import { keep, prepare, type Prepared } from "../outbox/enqueue.ts"
import { decodeHeader } from "../storage/state.ts"
import { readHeaderAndQueueHead } from "./inlinePrecheck.ts"
import { type DirectMessage, type MessageProgress, type DirectResult, ENQUEUE } from "./outOfBand.ts"

/** So many calls at the most: what one of them breaks is done again for all. */
const MAX_BATCH_CALLS = 100

/** After so long, 20 ms, no further handler begins (4): nobody waits for long for the first one's answer. */
const MAX_BATCH_NANOS = 20_000_000n

/** A call in line, and what it came to. */
export interface InlineWaiter {
  readonly input: DirectMessage
  /** What its handler runs in (5). */
  readonly context: Context.Context<never>
  /** It was set apart (1). */
  isUnbatched: boolean
  result: DirectResult | MessageProgress | undefined
  /** Its commit is unknown (2). */
  failure: BackendError | undefined
  next: InlineWaiter | undefined
  /** Done when it has the permit; absent where it had it at once. */
  readonly permit: Deferred.Deferred<void> | undefined
}

/** The calls in line of a server. */
interface WaitQueue {
  last: InlineWaiter | undefined
  /** Who is given the permit at this moment. One that is done at once has its next one stand here: no stack grows. */
  readonly handoffs: Array<InlineWaiter>
}

/** So often the permit is given on in one go: who gave it first is answered after that, and callers may come again for ever. */
const MAX_SYNC_HANDOFFS = 256

const waitQueues = new WeakMap<ServerInstance, WaitQueue>()

/** Puts a call in line. */
export const joinWaitQueue = (server: ServerInstance, input: DirectMessage, context: Context.Context<never>): InlineWaiter => {
  const { key, message } = input
  const isBatchable = key === undefined && !message.locks && server.tenant.backend.commitCanBeUnknown
  let queue = waitQueues.get(server)
  if (queue === undefined) waitQueues.set(server, queue = { last: undefined, handoffs: [] })
  const permit = queue.last && Deferred.makeUnsafe<void>()
  const waiter = { input, context, isUnbatched: !isBatchable, result: undefined, failure: undefined, next: undefined, permit }
  if (queue.last !== undefined) queue.last.next = waiter
  return queue.last = waiter
}

/** The call that has the permit leaves the line, and gives it on. */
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

/** Something sets a call apart (1). */
class Unbatchable {
  readonly _tag = "Unbatchable"
}

const UNBATCHABLE = new Unbatchable()

const orUnbatchable = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, Unbatchable, R> =>
  Effect.mapErrorEager(effect, () => UNBATCHABLE)

/** What the calls of a transaction came to: the first ones, as many as there was time for. */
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
  const durable: Array<Prepared> = []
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
  yield* keep(server, tx, durable)
  tx.onCommit.push(() => {
    for (const logs of logBuffers) logs.flush()
    for (const result of results) record(server, server.metrics.outcome(result.handled.outcome), 1)
  })
  return results.map((result): DirectResult => ({ ...result, handled: { ...result.handled, state: saved.state } }))
})

/** One of the calls, on the state that the one before left. */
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
  const { durable, ordinary } = yield* orUnbatchable(prepare(server, handled, { tag: message.tag, logs, index: undefined }))
  const progress = { _tag: "Handled", reply } as const
  const result = { handled: { ...handled, actions: ordinary }, id, progress, acquired: undefined, caller }
  return { logs, prepared: durable, result }
})

interface BatchedCall {
  readonly logs: LogBuffer
  readonly prepared: ReadonlyArray<Prepared>
  readonly result: DirectResult
}

/** No other message has it: one that runs alone has the id of its transaction, which is shorter. */
const makeMessageId = (attemptId: Uint8Array, index: number): Buffer => {
  const id = Buffer.alloc(TRANSACTION_ID_BYTES + 2)
  id.set(attemptId.subarray(0, TRANSACTION_ID_BYTES))
  id.writeUInt16BE(index, TRANSACTION_ID_BYTES)
  return id
}

/** Handles those behind a call with it, if there are some; else, or where one of them is set apart, nothing has happened. */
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
          Effect.sync(() => calls.forEach((call, index) => call.result = results === undefined ? ENQUEUE : results[index])),
        onFailure: (error) => {
          if (error._tag === "Unbatchable") return markUnbatched
          if (error.isMaybeCommitted) return Effect.sync(() => calls.forEach((call) => call.failure = error))
          recordRetry(server, error)
          if (error.reason._tag !== "Conflict") return markUnbatched
          // others wrote meanwhile: the next one tries with those behind it
          first.isUnbatched = true
          return Effect.void
        }
      }),
      () => markUnbatched
    )
  })

/** A call and those that stand behind it, up to one that is set apart. */
const collectBatch = (first: InlineWaiter): ReadonlyArray<InlineWaiter> => {
  const calls: Array<InlineWaiter> = []
  for (let call: InlineWaiter | undefined = first; call !== undefined && calls.length < MAX_BATCH_CALLS; call = call.next) {
    if (call.isUnbatched || (call.result ?? call.failure) !== undefined) break
    calls.push(call)
  }
  return calls
}
