/**
 * Remembers the messages whose handlers were impure, so that a retry does not repeat their side effects. For example,
 * an `async` handler has already sent its HTTP request when the library sees the promise and fails the message. That
 * message can run again: in a shorter batch, from the queue after an inline call, or after a failover of the store. It
 * then crashes with the remembered cause, and its handler does not run.
 *
 * Owner: the server's instance. Nothing is stored, so each new process tries the message once, with its own code.
 *
 * 1. A message is forgotten when its sender gets the failure, when it leaves the queue, or when an operator retries it.
 * 2. Another process can remove a message unnoticed, so the oldest of more than `MAX_MESSAGES` is forgotten too.
 */
import * as Cause from "effect/Cause"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { ImpureHandler } from "../../definition/errors/errors.ts"
import { HandlerCrash, type IncomingMessage } from "../handlers/invoke.ts"
import type { ServerInstance } from "../instance/instance.ts"

const MAX_MESSAGES = 1_000

export const isImpure = (cause: Cause.Cause<unknown>): boolean => isInstanceOf(Cause.squash(cause), ImpureHandler)

export const rememberImpure = (server: ServerInstance, input: IncomingMessage, cause: Cause.Cause<unknown>): void => {
  server.impureMessages ??= new Map()
  const messages = server.impureMessages
  messages.set(input.id, cause)
  if (messages.size > MAX_MESSAGES) messages.delete(messages.keys().next().value!)
}

/** Returns the crash of a message whose handler must not run again. */
export const recallImpure = (server: ServerInstance, input: IncomingMessage): HandlerCrash | undefined => {
  const cause = server.impureMessages?.get(input.id)
  return cause && new HandlerCrash(input.message.tag, cause)
}

export const forgetImpure = (server: ServerInstance, input: IncomingMessage): void => {
  server.impureMessages?.delete(input.id)
}
