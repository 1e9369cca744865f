/**
 * Runs actions. An action is a side effect that a handler requests, and it runs after the handler's transaction
 * commits. Actions run in order. If an action crashes, exceeds `actionTimeout` or returns `halt`, the remaining actions
 * of its message are skipped. Other messages are not affected. A crash is logged and not retried.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Tracer from "effect/Tracer"
import { IdentitySource } from "../../../base/encoding/identity.ts"
import { hidingQuotedSecrets } from "../../../base/redaction/quotedSecrets.ts"
import { logFinalFailure, suspendUserEffect } from "../../../base/telemetry/defects.ts"
import { warnWhileRunning } from "../../../base/telemetry/slowWarnings.ts"
import { parentOption, traced } from "../../../base/telemetry/tracing.ts"
import { SideEffectIdentities } from "../../../store/transaction/operations/identities.ts"
import { ActionTimeout } from "../../definition/errors/errors.ts"
import type { ActionRequest } from "../../definition/model/model.ts"
import { isHalt } from "../../definition/outcomes/outcome.ts"
import { StateCopy } from "../../state/stateCopy.ts"
import { formatSpanSubject, serverIdentity } from "../../storage/layout/layout.ts"
import { secretSources } from "../handlers/invoke.ts"
import { checkSideEffect } from "../handlers/stateChanges.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { runSideEffect, type SideEffectResult } from "./runSideEffect.ts"

/** Runs application code after a commit, with `actionTimeout` and slowness warnings. Returns its exit. */
export const runAfterCommit = <A>(
  server: ServerInstance,
  description: string,
  run: Effect.Effect<A>
): Effect.Effect<Exit.Exit<A>> => {
  const options = {
    isAtMostOnce: true,
    timeoutMillis: server.options.actionTimeoutMillis,
    limit: server.hostServices?.actionLimit,
    monitor: warnWhileRunning(`${server.name}: ${description}`)
  }
  return Effect.map(runSideEffect(server, run, options), (result) => toExit(server, description, result))
}

const toExit = <A>(
  server: ServerInstance,
  description: string,
  { cancelReason, exit }: SideEffectResult<A, never>
): Exit.Exit<A> => {
  if (cancelReason === "timeout") {
    const timeoutMillis = server.options.actionTimeoutMillis
    return Exit.die(new ActionTimeout({ ...serverIdentity(server), description, timeoutMillis }))
  }
  const wasCancelled = cancelReason !== undefined && exit?._tag === "Failure" && Cause.hasInterruptsOnly(exit.cause)
  if (exit !== undefined && !wasCancelled) return exit
  const outcome = exit === undefined ? "could not be interrupted and was abandoned" : "was interrupted"
  return Exit.die(
    new Error(`${description} ${outcome}: the server has stopped in this process, and shutdownGrace has elapsed`)
  )
}

/** The actions that one message requested, with the message's id and tag, and the span of its handler. */
export interface MessageActions {
  readonly id: string
  readonly tag: string
  readonly span: Tracer.AnySpan | undefined
  readonly requests: ReadonlyArray<ActionRequest>
}

/** Runs the actions of one message. */
export const runActions = (server: ServerInstance, message: MessageActions, state: unknown): Effect.Effect<void> =>
  message.requests.length === 0
    ? Effect.void
    : traced(runMessageActions(server, message, state), () => ({
      name: `actions ${formatSpanSubject(server, message.tag)}`,
      ...parentOption(message.span),
      attributes: { ...serverIdentity(server), messageId: message.id }
    }))

const runMessageActions = Effect.fnUntraced(
  function*(server: ServerInstance, { id, requests }: MessageActions, state: unknown) {
    let copy: StateCopy | undefined
    const context = {
      get state() {
        return (copy ??= new StateCopy(state)).value
      },
      tuid: server.tuid,
      id
    }
    const identities = new IdentitySource(id, "actions")
    for (const request of requests) {
      const handler = server.effects.actions.get(request.tag)!
      const description = `the action "${request.tag}"`
      const run = suspendUserEffect(() => handler(request.payload, context)).pipe(
        Effect.provideService(SideEffectIdentities, identities),
        (handling) => hidingQuotedSecrets(handling, secretSources(server, request.payload, state), "all")
      )
      const exit = yield* runAfterCommit(server, description, checkSideEffect(server, description, state, run))
      if (Exit.isFailure(exit)) {
        const text = `${server.name}: ${description} crashed`
        const ids = { ...serverIdentity(server), action: request.tag, messageId: id }
        return yield* logFinalFailure({ name: "CrashedAction", text, ids, cause: exit.cause })
      }
      if (isHalt(exit.value)) return
    }
  }
)
