/**
 * Actions: what a server does to the world, after the commit that asked for it (rule R22). They run in order, each with
 * the state as of the end of its batch. One that crashes, takes longer than `actionTimeout`, or answers `halt`, ends the
 * other actions of its message and of no other; the crash is logged, nothing is retried.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Tracer from "effect/Tracer"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { traced, parentOption } from "../../telemetry/tracing.ts"
import { ActionTimeout } from "../definition/errors.ts"
import type { ActionRequest } from "../definition/model.ts"
import { isHalt } from "../definition/outcome.ts"
import { serverIdentity } from "../storage/layout.ts"
import { guardState } from "./freezeState.ts"
import type { ServerInstance } from "./instance.ts"
import { type SideEffectResult, runSideEffect } from "./sideEffectRunner.ts"

/** The first warning of what holds up its server; each one after it comes twice as long after the one before. */
const SLOW_WARNING_MILLIS = 30_000

const MAX_WARNING_INTERVAL_MILLIS = 60 * 60_000

/** Warns of what runs for long, again and again. */
const warnWhileRunning = (server: ServerInstance, description: string): Effect.Effect<never> => {
  const warnAfter = (delayMillis: number, elapsedMillis: number): Effect.Effect<never> =>
    Effect.flatMap(Effect.sleep(delayMillis), () =>
      Effect.andThen(
        logWarning(
          `${server.name}: ${description} has run for ${Math.round(elapsedMillis / 1_000)} s, and what comes after it waits`
        ),
        Effect.suspend(() => {
          const next = Math.min(MAX_WARNING_INTERVAL_MILLIS, delayMillis * 2)
          return warnAfter(next, elapsedMillis + next)
        })
      ))
  return warnAfter(SLOW_WARNING_MILLIS, SLOW_WARNING_MILLIS)
}

/** Runs what a server does after a commit: for as long as it may, and with warnings. Succeeds with how it ended. */
export const runAfterCommit = <A>(
  server: ServerInstance,
  description: string,
  run: Effect.Effect<A>
): Effect.Effect<Exit.Exit<A>> => {
  const { actionTimeoutMillis } = server.options
  const options = { timeoutMillis: actionTimeoutMillis, monitor: warnWhileRunning(server, description) }
  return Effect.map(runSideEffect(server, run, options), (result) => toExit(server, description, result))
}

const toExit = <A>(server: ServerInstance, description: string, { cancelReason, exit }: SideEffectResult<A, never>): Exit.Exit<A> => {
  if (cancelReason === "timeout") {
    const timeoutMillis = server.options.actionTimeoutMillis
    return Exit.die(new ActionTimeout({ ...serverIdentity(server), description, timeoutMillis }))
  }
  if (exit !== undefined && !(cancelReason !== undefined && Exit.isFailure(exit) && Cause.hasInterruptsOnly(exit.cause))) {
    return exit
  }
  const outcome = exit === undefined ? "could not be interrupted and was left behind" : "was interrupted"
  return Exit.die(new Error(`${description} ${outcome}: the server has stopped in this process, and the grace period is over`))
}

/** What a message asks for, with its id, and the span that its handler ran in. */
export interface MessageActions {
  readonly id: string
  readonly span: Tracer.AnySpan | undefined
  readonly requests: ReadonlyArray<ActionRequest>
}

/** Runs the actions of a batch, message after message. */
export const runActions = (server: ServerInstance, messages: ReadonlyArray<MessageActions>, state: unknown): Effect.Effect<void> => {
  const withActions = messages.filter(({ requests }) => requests.length > 0)
  return withActions.length === 0
    ? Effect.void
    : Effect.forEach(withActions, (message) =>
      traced(runMessageActions(server, message, state), "DgenServer.actions", () => ({
        ...parentOption(message.span),
        attributes: { ...serverIdentity(server), messageId: message.id }
      })), { discard: true })
}

const runMessageActions = Effect.fnUntraced(function*(server: ServerInstance, { id, requests }: MessageActions, state: unknown) {
  const context = { tuid: server.tuid, id }
  for (const request of requests) {
    const handler = server.effects.actions.get(request.tag)!
    const exit = yield* runAfterCommit(
      server,
      `the action "${request.tag}"`,
      guardState(
        server,
        `the action "${request.tag}"`,
        state,
        Effect.suspend(() => handler(request.payload, state, context))
      )
    )
    if (Exit.isFailure(exit)) {
      yield* logError(`${server.name}: the action "${request.tag}" crashed`, exit.cause)
      return
    }
    if (isHalt(exit.value)) return
  }
})
