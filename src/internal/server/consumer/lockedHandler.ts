/**
 * The locked section: what runs between the commit that took the lock and the one that gives it back, outside of any
 * transaction.
 *
 * Owner: the fiber that committed the lock. The handler runs in a fiber of its own (`handling/outside.ts`).
 *
 * 1. State, answer, and the end of the lock commit together, and only while the head still has the lock's token: a lock
 *    that was broken meanwhile fences off its holder (rule R18). Who broke it has put the message back (rule R19); the
 *    holder's handler is interrupted, and nobody waits for it.
 * 2. The message is kept under the token until it is done, whether it came through the queue or is a call that ran inline.
 *    A scope that closes puts it back with no attempt counted. A message that came past the queue is not kept: its sender
 *    is told.
 * 3. What others changed while the lock was held is not lost: the handler's changes are laid over it entry by entry, and
 *    where both changed one entry the handler runs again on the fresh state, the lock renewed, at most
 *    `RERUNS_LIMIT` times; then it counts as fenced (rule R20).
 * 4. A handler that dies ends the lock. With a `deadLetterThreshold` its message is put back in the same commit, with one
 *    attempt more, or becomes a dead letter; without one it is not run again, and its caller is told. One that met a full
 *    queue is put back with no attempt counted.
 * 5. A state that cannot be read is the fault of no message: the lock ends as if the scope had closed, and the handle
 *    stops (rule R16).
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import { detachFromTimer, withId } from "../../queue/envelope.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { traced, parentOption } from "../../telemetry/tracing.ts"
import { type Attempt, TRANSACTION_ID_BYTES } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { awaitWatch, watchKey } from "../../transaction/watch.ts"
import type { LockedOutcome } from "../definition/model.ts"
import { runActions } from "../dispatch/actions.ts"
import { findQueueFull } from "../dispatch/backpressure.ts"
import { guardState } from "../dispatch/freezeState.ts"
import { stopKilled, type ServerInstance, stopUnreadable, type UnreadableState } from "../dispatch/instance.ts"
import { makeHandlerContext, type IncomingMessage } from "../dispatch/invoke.ts"
import { record } from "../dispatch/metrics.ts"
import { LogBuffer } from "../dispatch/purity.ts"
import { runSideEffect } from "../dispatch/sideEffectRunner.ts"
import { reportDeadLetter } from "../recovery/attempts.ts"
import { storeLockedMessage } from "../recovery/requeue.ts"
import type { ServerLock } from "../storage/header.ts"
import * as Header from "../storage/header.ts"
import { serverIdentity } from "../storage/layout.ts"
import { markReady } from "../storage/readyIndex.ts"
import { type AcquiredLock, type LockedSectionResult, finishLockedRun, STORE_RETRY_MILLIS, MAX_RERUNS } from "./lockRelease.ts"

export type { AcquiredLock } from "./lockRelease.ts"

/** Makes a lock in the transaction that runs; `queued` is the message to keep, with its failed attempts (2). */
export const acquireLock = (
  server: ServerInstance,
  tx: Attempt,
  input: IncomingMessage,
  queued: { readonly message: Uint8Array; readonly attempts: number } | undefined
): ServerLock => {
  const token = tx.attemptId.slice(0, TRANSACTION_ID_BYTES)
  if (queued !== undefined) storeLockedMessage(tx, server.keys, token, detachFromTimer(withId(queued.message, input.id)))
  const { kind, tag } = input.message
  // its entry stays while it is locked: whoever takes the server over sees the lock, and breaks it in time
  if (server.definition.hosted) markReady(tx, server.keys.ref)
  return { token, millis: tx.timeMillis, tag, kind, attempts: queued?.attempts }
}

/** Runs the locked handler of a lock, and gives the lock back. */
export const runLocked = (server: ServerInstance, acquired: AcquiredLock): Effect.Effect<LockedSectionResult, BackendError | UnreadableState> =>
  traced(runSection(server, acquired), "DgenServer.locked", () => ({
    ...parentOption(acquired.span),
    attributes: { ...serverIdentity(server), tag: acquired.input.message.tag, messageId: acquired.input.id }
  }))

const runSection = Effect.fnUntraced(function*(server: ServerInstance, acquired: AcquiredLock) {
  let { state, version } = acquired
  for (let reruns = 0;; reruns++) {
    const exit = yield* runHandler(server, acquired, state)
    const release = yield* finishLockedRun(server, acquired, {
      exit,
      state,
      version,
      isLast: reruns >= MAX_RERUNS,
      logHolder: { logs: LogBuffer.none }
    })
    if (release._tag === "Rerun") {
      state = release.state
      version = release.version
      continue
    }
    const { deadLetter, result, handled, unreadable } = release
    if (unreadable !== undefined) yield* stopUnreadable(server, unreadable)
    if (result._tag === "Killed") stopKilled(server)
    if (result._tag === "Fenced") yield* logFenced(server, acquired, result.requeued)
    if (result._tag === "Crashed" && findQueueFull(result.cause) === undefined) {
      record(server, server.metrics.outcome("crash"), 1)
    }
    if (deadLetter !== undefined) yield* reportDeadLetter(server, deadLetter)
    if (handled !== undefined) {
      record(server, server.metrics.outcome(handled.crashCause === undefined ? handled.outcome : "crash"), 1)
    }
    if (handled !== undefined) {
      yield* runActions(server, [{ id: acquired.input.id, span: undefined, requests: handled.actions }], handled.state)
    }
    return result
  }
})

const logFenced = (server: ServerInstance, acquired: AcquiredLock, requeued: boolean) =>
  logWarning(
    `${server.name}: the lock of "${acquired.input.message.tag}" was broken, the handler's outcome is not written ` +
      (requeued ? "and its message has been put back" : "and its caller is told")
  )

/**
 * Runs the handler: to its end, to the end of the grace period, or until its lock is broken. What had to end has been
 * interrupted, as far as anybody will know.
 */
const runHandler = (
  server: ServerInstance,
  acquired: AcquiredLock,
  state: unknown
): Effect.Effect<Exit.Exit<LockedOutcome, unknown>> => {
  const { input, lock } = acquired
  const handler = server.effects.locked.get(input.message.tag)!
  const handling = Effect.suspend(() => {
    const result = handler(input.payload, state, { ...makeHandlerContext(server, input), kind: lock.kind })
    return (Effect.isEffect(result) ? result : Effect.succeed(result)) as Effect.Effect<LockedOutcome, unknown>
  })
  const run = guardState(server, `the locked handler of "${input.message.tag}"`, state, handling)
  const bounds = { blocksQueue: true, abandonWhen: awaitLockLoss(server, lock) }
  return Effect.map(runSideEffect(server, run, bounds), ({ cancelReason, exit }) => {
    const hasOwnExit = exit !== undefined && !(Exit.isFailure(exit) && Cause.hasInterruptsOnly(exit.cause))
    if (hasOwnExit) return exit
    return cancelReason === undefined ? Exit.die(new Error("the locked handler interrupted itself")) : Exit.interrupt()
  })
}

/** Ends when a lock is held no more. */
const awaitLockLoss = (server: ServerInstance, { token }: ServerLock): Effect.Effect<void> => {
  const checkLock = transact(
    server.tenant,
    Effect.flatMap(CurrentAttempt, (tx) =>
      Effect.map(tx.get(server.keys.header), (bytes) => {
        const header = bytes === undefined ? undefined : Result.getOrUndefined(Header.decode(bytes))
        const isHeld = header?.lock !== undefined && equalsBytes(header.lock.token, token)
        return isHeld ? watchKey(tx, server.keys.header) : undefined
      }))
  )
  const wait = Effect.uninterruptibleMask((restore) =>
    Effect.flatMap(
      checkLock,
      (watch) =>
        watch === undefined
          ? Effect.succeed(true)
          : Effect.as(Effect.ensuring(restore(awaitWatch(server.tenant, watch)), Effect.sync(watch.cancel)), false)
    )
  )
  return Effect.asVoid(Effect.repeat(
    Effect.catch(wait, () => Effect.as(Effect.sleep(STORE_RETRY_MILLIS), false)),
    { until: (isBroken) => isBroken }
  ))
}
