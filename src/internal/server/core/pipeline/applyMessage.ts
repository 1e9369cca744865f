/** The steps of the message pipeline (`apply.ts`) for one message: from its deduplication, through its handler, to its reply. */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { IdentitySource } from "../../../base/encoding/identity.ts"
import { type Caller, isExpired } from "../../../queue/envelope.ts"
import type { Message } from "../../definition/model.ts"
import { acceptTimerMessage } from "../../storage/timers/validity.ts"
import type { Limit } from "../actions/limit.ts"
import * as Replies from "../client/replyCodec.ts"
import {
  getInlineReply,
  markDeferred,
  markDirectCallDeferred,
  markWaiting,
  registerInlineCall,
  replyIfWaiting
} from "../client/replyDelivery.ts"
import { recallImpure } from "../deadLetters/impureMessages.ts"
import { encodeResultReply, handle, HandlerCrash, type HandlerResult, unchangedResult } from "../handlers/invoke.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { deduplicate, type DeduplicationResult, EXPIRED, updateIdempotencyRecord } from "../steps/deduplicate.ts"
import { updateIndexes } from "../steps/indexes.ts"
import { NO_ACTIONS, prepareActions, type PreparedActions } from "../steps/outbox.ts"
import type { AppliedMessage, Batch, Delivery } from "./model.ts"
import { rejectIfSlow } from "./slowEncoding.ts"

/** Aborts the transaction of an out-of-band message that would lock or terminate a locked server. */
export class LockedCrash extends HandlerCrash {
  constructor(tag: string) {
    super(tag, Cause.empty)
  }
}

/** Aborts the transaction of a direct message whose locked handler or actions would exceed a limit. */
export class LimitCrash extends HandlerCrash {
  readonly limit: Limit
  constructor(tag: string, limit: Limit) {
    super(tag, Cause.empty)
    this.limit = limit
  }
}

/** Applies a message in its sender's context, if it has one, so that its logs and spans belong to the sender. */
export const applyInContext = (batch: Batch, delivery: Delivery, state: unknown) => {
  const { context, input, lockCount = 0 } = delivery
  // A handler commits each time that it takes the lock, whereas the outcome of the locked handler commits only once.
  batch.tx.identities = new IdentitySource(input.id, batch.source.kind === "lock" ? "release" : lockCount)
  batch.runner.beginMessage(input.attempt, context)
  return context === undefined || !batch.runner.isTraced
    ? applyMessage(batch, delivery, state)
    : Effect.setContext(Effect.suspend(() => applyMessage(batch, delivery, state)), context)
}

/** Returns the result of a message whose handler has not run or has not finished. */
const unhandled = (delivery: Delivery, outcome: AppliedMessage["outcome"], state: unknown): AppliedMessage => (
  { delivery, handled: undefined, outcome, reply: undefined, actions: NO_ACTIONS, state }
)

/** Applies a message in a look-ahead, where a failure can be the result of a guess. */
export const applyOrSkip = (
  batch: Batch,
  delivery: Delivery,
  state: unknown
): Effect.Effect<AppliedMessage, HandlerCrash> =>
  Effect.catchCause(applyInContext(batch, delivery, state), () => Effect.succeed(unhandled(delivery, "crash", state)))

const applyMessage = Effect.fnUntracedEager(function*(
  batch: Batch,
  delivery: Delivery,
  state: unknown
): Effect.fn.Return<AppliedMessage, HandlerCrash> {
  const { loaded, runner, server, source, tx } = batch
  const { input, timer } = delivery
  const { caller, key, message } = input
  if (source.kind === "direct") registerInlineCall(tx, caller)
  if (timer !== undefined && !(yield* acceptTimerMessage(tx, server.keys, timer))) {
    // The writes of `init` can still create the server.
    yield* updateIndexes(batch, input, state, unchangedResult(state))
    return unhandled(delivery, "staleTimer", state)
  }
  // A message that holds the lock has passed the checks of its key, its expiry and the lock before.
  const holdsLock = source.kind === "lock"
  if (!holdsLock && (key !== undefined || isExpired(input, tx.timeMillis))) {
    const lookup = key === undefined ? EXPIRED : yield* deduplicate(server, tx, input, key, delivery.data)
    if (lookup._tag !== "Fresh") {
      const reply = refusalReply(server, lookup)
      if (caller !== undefined) yield* sendReply(batch, message, caller, reply)
      return { ...unhandled(delivery, refusalOutcome(message, lookup), state), reply }
    }
  }
  const rejection = (holdsLock ? undefined : recallImpure(server, input)) ?? rejectIfSlow(batch, input)
  if (rejection !== undefined) return yield* Effect.fail(rejection)

  const result = yield* delivery.run === undefined ? handle(server, runner, input, state) : delivery.run(runner, state)
  const isLockedByOther = loaded.header.lock !== undefined && !holdsLock
  if (isLockedByOther && (result.locks || result.terminates)) return yield* Effect.fail(new LockedCrash(message.tag))
  const handled = yield* updateIndexes(batch, input, state, result)
  const actions = handled.actions.length === 0 ? NO_ACTIONS : yield* prepareActions(server, tx, message.tag, handled)
  const limit = hostLimitFor(server, handled, actions)
  if (limit !== undefined && source.tryAcquire !== undefined) {
    const hasPermit = source.tryAcquire(batch.applied.length, limit)
    if (!hasPermit) return yield* Effect.fail(new LimitCrash(message.tag, limit))
  }

  let reply = encodeResultReply(message, handled)
  // The handler may have answered its own call with `replyTo`.
  if (source.kind === "direct") reply ??= getInlineReply(tx)
  if (key !== undefined) yield* updateIdempotencyRecord(server, tx, input, handled, reply)
  if (caller !== undefined) {
    // A server that terminates cannot send a deferred reply.
    if (handled.terminates === true) reply ??= Replies.killed
    // The source of a direct message passes its reply on.
    if (source.kind !== "direct" || reply === undefined) yield* sendOrDefer(batch, message, caller, handled, reply)
  }
  const outcome = handled.crashCause === undefined ? handled.outcome : "crash"
  return { delivery, handled, outcome, reply, actions, state: handled.state }
})

/** The reason why a message does not reach its handler. */
type Refusal = Exclude<DeduplicationResult, { _tag: "Fresh" }>

const refusalReply = ({ definition }: ServerInstance, refusal: Refusal): Uint8Array => {
  switch (refusal._tag) {
    case "Duplicate":
      return refusal.reply
    case "Expired":
      return Replies.expired
    case "TooManyKeys":
      return Replies.tooManyKeys(definition.maxIdempotencyKeys)
  }
}

const refusalOutcome = (message: Message, refusal: Refusal): AppliedMessage["outcome"] => {
  if (refusal._tag === "Expired") return "expired"
  if (refusal._tag === "Duplicate") return "duplicate"
  // `tooManyKeys` makes the message a dead letter. A call needs none, because its caller gets the error.
  return message.kind === "call" ? "rejected" : "tooManyKeys"
}

/** Returns the limit of the host against which the side effects of a message count, if any. */
const hostLimitFor = ({ host }: ServerInstance, { locks }: HandlerResult, actions: PreparedActions) => {
  if (locks) return host?.lockLimit
  return actions.ordinary.length > 0 ? host?.actionLimit : undefined
}

/**
 * A caller who times out must not abort a batch with other messages, whose callers would then time out in turn. Such a
 * batch therefore reads the waiting marker without a conflict. That is safe, because only the transaction that dequeues
 * a call can reply to it, unless the call has locked the server before.
 */
const sendReply = ({ server, source, tx }: Batch, message: Message, caller: Caller, reply: Uint8Array) => {
  const snapshot = (source.queuedCount ?? 0) > 1 && !message.locks
  return replyIfWaiting(server.keys, tx, caller, reply, snapshot)
}

/** Sends a call's reply, or records that its caller waits for a deferred reply or for the locked handler. */
const sendOrDefer = (
  batch: Batch,
  message: Message,
  caller: Caller,
  { locks }: HandlerResult,
  reply: Uint8Array | undefined
): Effect.Effect<void> => {
  const { server: { keys }, source, tx } = batch
  if (source.kind === "direct") {
    if (!locks) return markDirectCallDeferred(tx, keys, caller)
    markWaiting(tx, keys, caller)
    return Effect.void
  }
  if (locks) return Effect.void
  return reply === undefined ? markDeferred(tx, keys, caller) : sendReply(batch, message, caller, reply)
}
