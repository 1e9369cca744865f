/**
 * Enforces a host's `maxLocked` and `maxActions`, which limit how many locked handlers and actions run at once. After
 * the commit, a message's side effects must run. It therefore takes a permit, one unit of the limit, before the commit,
 * while it can still be left for later. A started server has no such limits.
 *
 * - A queued message that may lock asks before its handler runs, and stays queued if no permit is free. Its actions
 *   need no permit, because a host at `maxActions` starts no batch.
 * - A direct message (an inline call, or a priority or info message) asks after its handler has run. If no permit is
 *   free, its transaction is aborted. An inline call is then enqueued, and the others wait for a permit.
 * - A guest, a process that is not the server's host, never gets a permit, even if it hosts other servers. Only the
 *   server's own host can order and limit its side effects.
 */
import * as Envelopes from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exemptFromComparison } from "../../../store/transaction/guards/strictMode.ts"
import type { PreparedActions } from "../actions/prepare.ts"
import type { HandlerCrash, HandlerResult, IncomingMessage } from "../handlers/invoke.ts"
import type { LimitPermit } from "../instance/limit.ts"
import { GuestCrash, LimitCrash } from "./failures.ts"
import type { Batch } from "./model.ts"

/** Returns whether a queued message may run now. One that may lock takes `permit`, if its host has one free. */
export const tryAcquireLockPermit = (tx: Attempt, permit: LimitPermit | undefined, input: IncomingMessage): boolean => {
  const mayLock = input.message.locks && !Envelopes.isExpired(input, tx.timeMillis)
  if (!mayLock || permit === undefined) return true
  const hasPermit = permit.tryAcquire()
  // Strict mode runs the body twice and compares the writes, but a permit can become free between the runs.
  if (!hasPermit) exemptFromComparison(tx)
  return hasPermit
}

/** Takes the permit for a direct message's locked handler or actions. Returns the failure of the batch if none is free. */
export const checkHostLimit = (
  { applied, server: { hostServices }, source }: Batch,
  tag: string,
  { locks }: HandlerResult,
  actions: PreparedActions
): HandlerCrash | undefined => {
  if (!locks && actions.ordinary.length === 0) return undefined
  if (source.isGuest === true) return new GuestCrash(tag)
  const limit = locks ? hostServices?.lockLimit : hostServices?.actionLimit
  if (limit === undefined || source.tryAcquire === undefined) return undefined
  return source.tryAcquire(applied.length, limit) ? undefined : new LimitCrash(tag, limit)
}
