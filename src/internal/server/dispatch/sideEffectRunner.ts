/**
 * What a server runs outside of transactions: actions, locked handlers, the handler of dead letters. Each runs in a fiber
 * of its own, so that whatever a program does there, its server goes on, and its handle ends in bounded time.
 *
 * Owner: who asks for a run waits for it. A run that was left behind is nobody's.
 *
 * 1. A run goes on until it ends, until the handle has ended and its grace is over, until its time limit, or until
 *    `until` says that nobody needs it any more.
 * 2. Then it is interrupted, and has `INTERRUPT_LIMIT_MILLIS` for its finalizers; one that nobody needs is not waited for
 *    at all. After that it is left behind, and nothing that it comes to counts.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import { withExecution, CurrentExecution, type ServerExecution } from "../client/reentrancy.ts"
import type { ServerInstance } from "./instance.ts"

/** An interrupted run has so long for its finalizers before it is left behind. */
export const INTERRUPT_TIMEOUT_MILLIS = 1_000

const liveClock = Context.get(Context.empty(), Clock.Clock)

/**
 * Whether an effect ends within a time, by the clock or by the process's own: an end must come although a test's clock
 * stands still.
 */
export const completesWithin = (effect: Effect.Effect<unknown>, millis: number): Effect.Effect<boolean> =>
  Effect.clockWith((clock) => {
    const duration = Duration.millis(millis)
    const clocks = clock === liveClock ? [clock] : [clock, liveClock]
    return Effect.raceAllFirst([Effect.as(effect, true), ...clocks.map((candidate) => Effect.as(candidate.sleep(duration), false))])
  })

/** Why a run had to end. */
export type CancelReason = "graceExpired" | "timeout" | "abandoned"

/** What became of a run. */
export interface SideEffectResult<A, E> {
  /** Absent when it was left behind. */
  readonly exit: Exit.Exit<A, E> | undefined
  readonly cancelReason: CancelReason | undefined
}

export interface SideEffectOptions {
  /** Whether the queue waits for the run, besides where the consumer itself runs it. */
  readonly blocksQueue?: boolean
  readonly timeoutMillis?: number
  /** Ends when nobody needs the run any more. */
  readonly abandonWhen?: Effect.Effect<void>
  /** Goes on beside the run, for as long as it takes. */
  readonly monitor?: Effect.Effect<never>
}

/** Runs an effect of a user's (1, 2). */
export const runSideEffect = Effect.fnUntraced(function*<A, E>(
  server: ServerInstance,
  run: Effect.Effect<A, E>,
  { monitor, blocksQueue = false, timeoutMillis = Infinity, abandonWhen }: SideEffectOptions
): Effect.fn.Return<SideEffectResult<A, E>> {
  const parent = yield* CurrentExecution
  const execution: ServerExecution = { server, blocksQueue: blocksQueue || parent?.blocksQueue === true, isFinished: false }
  const fiber = yield* Effect.forkDetach(withExecution(execution, run), { startImmediately: true })
  const exit = fiber.pollUnsafe()
  if (exit !== undefined) {
    execution.isFinished = true
    return { exit, cancelReason: undefined }
  }
  const contenders: Array<Effect.Effect<CancelReason | undefined>> = [
    Effect.as(Fiber.await(fiber), undefined),
    Effect.as(Deferred.await(server.graceExpired), "graceExpired")
  ]
  if (timeoutMillis < Infinity) contenders.push(Effect.as(Effect.sleep(timeoutMillis), "timeout"))
  if (abandonWhen !== undefined) contenders.push(Effect.as(abandonWhen, "abandoned"))
  if (monitor !== undefined) contenders.push(monitor)
  const cancelReason = yield* Effect.raceAllFirst(contenders)
  if (cancelReason !== undefined) {
    fiber.interruptUnsafe()
    if (cancelReason !== "abandoned") yield* completesWithin(Fiber.await(fiber), INTERRUPT_TIMEOUT_MILLIS)
  }
  execution.isFinished = true
  return { exit: fiber.pollUnsafe(), cancelReason }
})
