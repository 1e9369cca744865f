/**
 * Runs application code outside transactions: actions, locked handlers and the dead-letter handler. Such code can hang
 * or resist interruption, and stopping its server would then hang too. Each side effect therefore runs in its own
 * fiber, for which the server waits only a bounded time once it has interrupted it.
 *
 * Owner: the caller of `runSideEffect`, which waits for the fiber. A fiber that is left running has no owner.
 *
 * 1. A side effect runs until it completes, the grace period of its stopping server expires, its timeout elapses, or
 *    `abandonWhen` completes.
 * 2. A side effect that has not completed by then is interrupted. The caller waits up to `INTERRUPT_TIMEOUT_MILLIS` for
 *    its finalizers, or not at all if `abandonWhen` caused the interruption. A fiber that has not ended after that is
 *    left running, and its result is ignored.
 * 3. On a host, a side effect that waits frees its server's slot of `concurrency`, so another server can run. It counts
 *    against `maxLocked` if it is a locked handler, and otherwise against `maxActions`.
 */
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { yieldIfSliceIsOver } from "../../../base/scheduling/resumption.ts"
import { CurrentWork } from "../../../base/scheduling/workClass.ts"
import { completesWithin } from "../../../base/time/clock.ts"
import type { ServerInstance } from "../instance/instance.ts"
import type { Limit } from "../instance/limit.ts"
import { CurrentExecution, type ServerExecution, withExecution } from "../instance/reentrancy.ts"

/** Maximum time to wait for the finalizers of an interrupted side effect, in milliseconds. */
const INTERRUPT_TIMEOUT_MILLIS = 1_000

/** The reason why a side effect was interrupted. `"abandoned"` means that `abandonWhen` has completed. */
export type CancelReason = "graceExpired" | "timeout" | "abandoned"

export interface SideEffectResult<A, E> {
  /** `undefined` if the fiber was left running. */
  readonly exit: Exit.Exit<A, E> | undefined
  readonly cancelReason: CancelReason | undefined
}

export interface SideEffectOptions {
  /**
   * Whether the server's queue is blocked until the side effect ends. The queue also counts as blocked if the code that
   * runs the side effect blocks it, as the consumer does.
   */
  readonly blocksQueue?: boolean
  /** Whether nothing runs the side effect again after an interruption. */
  readonly isAtMostOnce?: boolean
  readonly timeoutMillis?: number
  /** The limit that counts the side effect while it runs. */
  readonly limit?: Limit | undefined
  /** Completes when the result is no longer needed. */
  readonly abandonWhen?: Effect.Effect<void>
  /** Runs concurrently with the side effect, and is interrupted when the side effect ends. */
  readonly monitor?: Effect.Effect<never>
}

/** Runs an application effect in its own fiber. */
export const runSideEffect = Effect.fnUntraced(function*<A, E>(
  server: ServerInstance,
  run: Effect.Effect<A, E>,
  { limit, monitor, blocksQueue = false, isAtMostOnce = false, timeoutMillis = Infinity, abandonWhen }:
    SideEffectOptions
): Effect.fn.Return<SideEffectResult<A, E>> {
  // `CurrentExecution` tells the calls of the side effect for which server they run, and whether its queue waits for
  // them.
  const parent = yield* CurrentExecution
  const execution: ServerExecution = {
    server,
    blocksQueue: blocksQueue || parent?.blocksQueue === true,
    isFinished: false,
    excludeFromLimit: limit?.addAction()
  }
  const finish = () => {
    execution.isFinished = true
    execution.excludeFromLimit?.()
  }
  const context = Context.add(yield* Effect.context<never>(), CurrentWork, { gate: server.tenant.gate, isAtMostOnce })
  // The commits of many servers can end together, and each can start a side effect.
  const fiber = runForkClean(context)(withExecution(execution, Effect.andThen(yieldIfSliceIsOver, run)))
  const exit = fiber.pollUnsafe()
  if (exit !== undefined) {
    finish()
    return { exit, cancelReason: undefined }
  }
  // The side effect has to wait, so free the server's slot (3).
  parent?.onWait?.()
  const endings: Array<Effect.Effect<CancelReason | undefined>> = [
    Effect.as(Fiber.await(fiber), undefined),
    Effect.as(Deferred.await(server.graceExpired), "graceExpired")
  ]
  if (timeoutMillis < Infinity) endings.push(Effect.as(Effect.sleep(timeoutMillis), "timeout"))
  if (abandonWhen !== undefined) endings.push(Effect.as(abandonWhen, "abandoned"))
  if (monitor !== undefined) endings.push(monitor)
  const cancelReason = yield* Effect.raceAllFirst(endings)
  if (cancelReason !== undefined) {
    fiber.interruptUnsafe()
    if (cancelReason !== "abandoned") yield* completesWithin(Fiber.await(fiber), INTERRUPT_TIMEOUT_MILLIS)
  }
  finish()
  return { exit: fiber.pollUnsafe(), cancelReason }
})
