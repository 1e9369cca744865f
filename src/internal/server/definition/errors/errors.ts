/**
 * The typed errors of servers. Where they apply, `server` is the definition's name, `tuid` is the formatted tuid, and
 * `tag` is the message's tag.
 */
import * as Schema from "effect/Schema"
import { markReported } from "../../../base/diagnostics/formatError.ts"
import { atField } from "../../../base/diagnostics/location.ts"
import { type DeadLetterReason, reasonOf } from "../../../queue/deadLetterCause.ts"

export { InvalidOption } from "../../../base/diagnostics/invalidOption.ts"

export const serverFields = { server: Schema.String, tuid: Schema.String } as const

export const messageFields = { ...serverFields, tag: Schema.String } as const

const TIMEOUT_CAUSES =
  "A handler may have thrown, returned a state that its schema rejects, or given the call no reply. " +
  "The store or the server may be slow, or the message waits until a process runs the server. " +
  "Look at the log of the server's process, and at the dashboard or `effect-dgen servers get`"

/**
 * A call received no reply within its `timeout`. The outcome is unknown: the message may have been handled, may be in
 * progress, or may stay queued until a process runs the server. Retrying is safe only with an idempotency key.
 *
 * `storeError` is the message of the store's last error, if the store was failing during the wait. A proxy omits it.
 *
 * @since 0.1.0
 * @category errors
 */
export class CallTimeout extends Schema.TaggedError<CallTimeout>("effect-dgen/DgenServer/CallTimeout")(
  "CallTimeout",
  { ...messageFields, timeoutMillis: Schema.Number, storeError: Schema.optionalKey(Schema.String) }
) {
  /**
   * Names the tag of a message whose crash has blocked the server during the wait, if it occurred in the caller's tenant layer.
   * Only the log has what was thrown, because the message can be another caller's. The error's schema and JSON omit this field.
   */
  declare readonly crash?: string | undefined

  /**
   * Says that the server could not decode its next message or load its state, if the store showed that shortly before the
   * timeout. It names a field that the server's schema lacks, but no stored value. The error's schema and JSON omit this field.
   */
  declare readonly blockage?: string | undefined

  override get message(): string {
    const known = [
      this.crash && `In this process, ${this.crash}. The log has the details`,
      this.blockage,
      this.storeError && `The store's last error was ${this.storeError}`
    ].filter(Boolean)
    const reason = known.length > 0 ? known.join(". ") : TIMEOUT_CAUSES
    return `${this.server} ${this.tuid}: call "${this.tag}" timed out after ${this.timeoutMillis} ms. ${reason}. ` +
      "The call may still be processed. Retry with the same idempotencyKey, or first check whether it was handled"
  }
}

/**
 * A call was not sent, because this process already had as many calls in progress as can be answered in time. It has
 * had no effect and will have none, so it is safe to retry without an idempotency key.
 *
 * Retry with backoff and jitter. If an import causes the error, limit its concurrency, for example to 64.
 *
 * - `waitedMillis` is how long the call has waited, which is up to half of its `timeout`.
 * - `storeError` is the message of the store's last error, if the store was failing during the wait. A proxy omits it.
 *
 * @since 0.1.0
 * @category errors
 */
export class Overloaded extends Schema.TaggedError<Overloaded>("effect-dgen/DgenServer/Overloaded")(
  "Overloaded",
  { ...messageFields, waitedMillis: Schema.Number, storeError: Schema.optionalKey(Schema.String) }
) {
  override get message(): string {
    const reason = this.storeError === undefined ? "" : `. The store's last error was ${this.storeError}`
    return `${this.server} ${this.tuid}: call "${this.tag}" was not sent after waiting for ${this.waitedMillis} ms, because too many ` +
      "earlier calls are unanswered. It had no effect. Retry later with backoff. " +
      `If an import makes these calls, limit it, for example with { concurrency: 64 }${reason}`
  }
}

/**
 * A handler crashed and the message will not be retried. This applies to out-of-band messages, and to a handler that has
 * changed nothing and whose reply does not match its schema. Nothing was committed, except in two cases, which `cause`
 * names:
 *
 * - A locked handler's reply does not match its schema. That handler has had its side effect, so its state is committed.
 * - The caller cannot decode a reply that the server has committed, for example because its schema is older.
 *
 * @since 0.1.0
 * @category errors
 */
export class HandlerCrashed extends Schema.TaggedError<HandlerCrashed>("effect-dgen/DgenServer/HandlerCrashed")(
  "HandlerCrashed",
  { ...messageFields, cause: Schema.String }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the handler of "${this.tag}" crashed: ${this.cause}`
  }
}

/**
 * The message was moved from the queue to the dead letters. The cause is one of:
 *
 * - It has failed `deadLetterThreshold` delivery attempts.
 * - It is a call whose handler has crashed five times on a host.
 * - There is no threshold, and its locked handler has crashed.
 * - Its writes can never be stored, such as a value that is too large or nested more than 500 levels deep.
 * - Its handler has changed something, and has returned a reply that does not match its schema. Nothing was committed.
 * - An operator has moved it.
 *
 * If the message has taken the lock, its idempotency key stays used. A retry with that key gets this error again, until an
 * operator requeues the message or `idempotencyRetention` ends. `requeueAll` leaves dead calls in place.
 *
 * Any other dead letter frees its key, so the caller can send the call again after a fix. Do not do that if `reason` is
 * `"ImpureHandler"`, because the handler may have acted on another system.
 *
 * An `ErrorReporter` ignores this error, because the dead letter itself is reported.
 *
 * @since 0.1.0
 * @category errors
 */
export class DeadLettered extends Schema.TaggedError<DeadLettered>("effect-dgen/DgenServer/DeadLettered")(
  "DeadLettered",
  { ...messageFields, attempts: Schema.Number, cause: Schema.String }
) {
  static {
    markReported(this.prototype)
  }

  /**
   * Why the message is a dead letter. Decide by it, because the text of `cause` can change. It is not part of the error's
   * schema or JSON, but a decoded error has it too.
   *
   * @since 0.2.0
   */
  get reason(): DeadLetterReason {
    return reasonOf(this.cause)
  }

  override get message(): string {
    return `${this.server} ${this.tuid}: message "${this.tag}" was dead-lettered after ${this.attempts} failed attempts: ` +
      `${this.cause}\nBefore you send the message again or requeue it, check that its work is still needed. Its ` +
      "caller may have given up or already sent it again, and a locked handler may have acted on another system"
  }
}

/**
 * The lock was broken while the message's locked handler was running, or the handler's changes conflicted with other
 * changes in every rerun. The handler's outcome was discarded, but its side effects have happened.
 * If `requeued` is `true`, the message will be handled again.
 *
 * @since 0.1.0
 * @category errors
 */
export class LockFenced extends Schema.TaggedError<LockFenced>("effect-dgen/DgenServer/LockFenced")(
  "LockFenced",
  { ...messageFields, requeued: Schema.Boolean }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the lock for "${this.tag}" was broken before its handler finished, ` +
      "or the handler's changes kept conflicting with others, so the outcome was discarded" +
      (this.requeued
        ? ". The message was requeued"
        : ". Its side effects remain, so check them before you send it again")
  }
}

/**
 * The server is locked, and an out-of-band message requested the lock or returned `terminate`, or a transaction called the
 * server (`operation` is then `"callTx"`). Nothing was written. A handler that does not catch the error of a `callTx` is
 * retried after a delay.
 *
 * @since 0.1.0
 * @category errors
 */
export class Locked extends Schema.TaggedError<Locked>("effect-dgen/DgenServer/Locked")(
  "Locked",
  { ...messageFields, operation: Schema.optionalKey(Schema.Literal("callTx")) }
) {
  override get message(): string {
    if (this.operation !== undefined) {
      return `${this.server} ${this.tuid}: callTx cannot run "${this.tag}" while the server is locked. Retry later`
    }
    return `${this.server} ${this.tuid}: "${this.tag}" tried to lock or terminate the server while it is locked. Send it through the queue, or retry later`
  }
}

/**
 * The server's handle in this process has stopped. The stored state and queue are intact. A started server must be started
 * again; a hosted server continues on a host that can run it.
 *
 * @since 0.1.0
 * @category errors
 */
export class ServerStopped extends Schema.TaggedError<ServerStopped>("effect-dgen/DgenServer/ServerStopped")(
  "ServerStopped",
  { ...serverFields, reason: Schema.String }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: stopped in this process: ${this.reason}. The state and queue are still stored. ` +
      "A hosted server continues by itself on a host that can run it. A started server must be started again"
  }
}

/**
 * The server's state was deleted, by `kill` or `terminate`. A started server must be started again; a hosted server is
 * created again by its next message.
 *
 * @since 0.1.0
 * @category errors
 */
export class ServerKilled extends Schema.TaggedError<ServerKilled>("effect-dgen/DgenServer/ServerKilled")(
  "ServerKilled",
  serverFields
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the server's state was deleted. ` +
      "A hosted server is created again by its next message. A started server must be started again"
  }
}

/**
 * A message is too large for one transaction, or the body of an HTTP request exceeds its endpoint's limit. Nothing was
 * written. `bytes` is absent for a request body, which is not read beyond the limit.
 *
 * @since 0.1.0
 * @category errors
 */
export class PayloadTooLarge extends Schema.TaggedError<PayloadTooLarge>("effect-dgen/DgenServer/PayloadTooLarge")(
  "PayloadTooLarge",
  { ...messageFields, bytes: Schema.optionalKey(Schema.Number), limitBytes: Schema.Number }
) {
  override get message(): string {
    const subject = this.bytes === undefined
      ? `the request body of "${this.tag}"`
      : `message "${this.tag}" is ${this.bytes} bytes, which`
    return `${this.server} ${this.tuid}: ${subject} exceeds the limit of ${this.limitBytes} bytes. Send a reference to the data instead`
  }
}

/**
 * A payload does not match its message's schema. `field` is the path of the invalid value, and is empty for the payload
 * itself. Nothing was written.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidPayload extends Schema.TaggedError<InvalidPayload>("effect-dgen/DgenServer/InvalidPayload")(
  "InvalidPayload",
  { ...messageFields, field: Schema.String, problem: Schema.String }
) {
  override get message(): string {
    const location = atField(this.field)
    return `${this.server} ${this.tuid}: the payload of "${this.tag}"${location} does not match its schema: ${this.problem}`
  }
}

/**
 * The value is not a valid tuid. Nothing was written.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidTuid extends Schema.TaggedError<InvalidTuid>("effect-dgen/DgenServer/InvalidTuid")("InvalidTuid", {
  server: Schema.String,
  problem: Schema.String
}) {
  override get message(): string {
    return `${this.server}: invalid tuid: ${this.problem}`
  }
}

/**
 * An action, locked handler or dead-letter handler made a queued call to its own server. The queue is blocked until
 * that handler finishes, so the call could never complete. Nothing was written. Use `cast` or `priorityCall` instead.
 *
 * @since 0.1.0
 * @category errors
 */
export class WouldDeadlock extends Schema.TaggedError<WouldDeadlock>("effect-dgen/DgenServer/WouldDeadlock")(
  "WouldDeadlock",
  messageFields
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the queued call "${this.tag}" would deadlock, because it comes from the server's own action or locked handler ` +
      "and the queue is blocked until that finishes. Use cast or priorityCall instead"
  }
}

/**
 * The defect raised when an action or a dead-letter handler exceeds the server's `actionTimeout`. `description` names
 * the action or handler.
 */
export class ActionTimeout extends Schema.TaggedError<ActionTimeout>("effect-dgen/DgenServer/ActionTimeout")(
  "ActionTimeout",
  { ...serverFields, description: Schema.String, timeoutMillis: Schema.Number }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: ${this.description} exceeded the actionTimeout of ${this.timeoutMillis} ms and was interrupted. ` +
      "Move long-running work to a background job"
  }
}

/** The `tuid` in the errors of a transactional projection's handler, which has no server, actions or timers. */
export const PROJECTION_TUID = "projection"

const USE_PLAIN_PROJECTION = "move this work to a job, or to an idempotent handler of layerProjection"

/**
 * The defect raised when a handler is still computing at the end of its transaction's time limit (5 seconds).
 */
export class HandlerTimeout extends Schema.TaggedError<HandlerTimeout>("effect-dgen/DgenServer/HandlerTimeout")(
  "HandlerTimeout",
  { ...messageFields, elapsedMillis: Schema.Number, limitMillis: Schema.Number }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the handler of "${this.tag}" had run for ${this.elapsedMillis} ms when its transaction reached ` +
      `the limit of ${this.limitMillis} ms, and was interrupted. ` +
      (this.tuid === PROJECTION_TUID
        ? `Do less work per event, or ${USE_PLAIN_PROJECTION}`
        : "Do less work per message, or move it to an action or a locked handler")
  }
}

/**
 * The defect of a handler that is not pure: it would wait for something other than its transaction, or it uses an
 * `operation` that would take effect outside the transaction. An asynchronous effect, such as `Effect.promise`, is
 * refused before it starts. Only an `Effect.callback` with `blockedOn` starts, and fails the message if it waits.
 *
 * Catching the defect does not save the message:
 *
 * - With a `deadLetterThreshold`, the message is dead-lettered at once.
 * - Without one, it blocks its server, and each process tries it once.
 *
 * @since 0.1.0
 * @category errors
 */
export class ImpureHandler extends Schema.TaggedError<ImpureHandler>("effect-dgen/DgenServer/ImpureHandler")(
  "ImpureHandler",
  { ...messageFields, operation: Schema.optionalKey(Schema.String) }
) {
  override get message(): string {
    const handler = `${this.server} ${this.tuid}: the handler of "${this.tag}"`
    if (this.tuid === PROJECTION_TUID) {
      const mistake = this.operation === undefined ? "waited for something" : `used ${this.operation}, which acts`
      return `${handler} ${mistake} outside its transaction. Handlers can run more than once; ${USE_PLAIN_PROJECTION}`
    }
    return this.operation === undefined
      ? `${handler} waited for something outside its transaction, such as a promise, a callback or a sleep. Handlers can run ` +
        "more than once; move this work to an action: declare it in `actions` with DgenServer.durable, request it in the " +
        "handler's outcome, and run it in layerActions. To continue later, set a timer with castLaterSelfTx"
      : `${handler} used ${this.operation}, which is not transactional and would be repeated on every retry. ` +
        (this.operation === "Tenant.transact"
          ? "A handler already runs in a transaction, so remove Tenant.transact, and run its effect directly. " +
            "If it must commit separately, move this work to an action"
          : "Send with castTx, read and write with Transaction, or move this work to an action")
  }
}

/**
 * The defect of a handler that has tried to change its state in place. The state is frozen, because such a change would
 * not be stored. The message counts as crashed, and nothing is committed. `cause` is the error of the statement.
 *
 * A `Uint8Array`, a `URL` and an instance of your own class cannot be frozen. They are compared after a handler's first
 * runs in a process, and after a sample of the later ones. Strict mode compares them after every run.
 *
 * @since 0.1.0
 * @category errors
 */
export class StateChanged extends Schema.TaggedError<StateChanged>("effect-dgen/DgenServer/StateChanged")(
  "StateChanged",
  { ...serverFields, handler: Schema.String, problem: Schema.String, cause: Schema.optionalKey(Schema.Defect()) }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the state passed to ${this.handler} was mutated in place (${this.problem}). ` +
      "Such a change cannot be stored. Return a new state instead, such as { ...state, items: [...state.items, item] }. " +
      "Copy an array, a Map, a Set, a Date, a URL or an instance of your own class before you sort or change it"
  }
}

/**
 * The server already has `maxTimers` timers. The timer was not set.
 *
 * @since 0.1.0
 * @category errors
 */
export class TooManyTimers extends Schema.TaggedError<TooManyTimers>("effect-dgen/DgenServer/TooManyTimers")(
  "TooManyTimers",
  { ...serverFields, limit: Schema.Number }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the limit of ${this.limit} timers is reached. Cancel some timers, or raise maxTimers`
  }
}

/**
 * The new messages would exceed `maxQueueLength`, which covers the server's queue and the messages that wait in this
 * process. Nothing was written, so it is safe to retry later.
 * A handler that does not catch this error is retried after a delay.
 *
 * The limit is approximate. It does not apply to timers, continuations, requeued messages, a handler's casts to its own
 * server, or a resent message whose original a client has enqueued or the server has begun to handle.
 *
 * @since 0.1.0
 * @category errors
 */
export class QueueFull extends Schema.TaggedError<QueueFull>("effect-dgen/DgenServer/QueueFull")(
  "QueueFull",
  { ...serverFields, length: Schema.Number, limit: Schema.Number }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the queue is full (${this.length} messages, limit ${this.limit}). Retry later, or raise ` +
      "maxQueueLength"
  }
}

/**
 * The idempotency key was already used on this server for a different message or payload. This message was not handled.
 *
 * Payloads are compared after decoding, with `Equal.equals`, and instances of custom classes by their encodings. They
 * also count as different:
 *
 * - if they cannot be compared
 * - if a set inside a custom class has another order
 * - if a retry after a deploy gives a new field a value other than its default
 *
 * Read the first outcome with the client's `result(key)` in those cases.
 *
 * @since 0.1.0
 * @category errors
 */
export class IdempotencyKeyReused
  extends Schema.TaggedError<IdempotencyKeyReused>("effect-dgen/DgenServer/IdempotencyKeyReused")(
    "IdempotencyKeyReused",
    { ...messageFields, idempotencyKey: Schema.String }
  )
{
  override get message(): string {
    const key = JSON.stringify(this.idempotencyKey)
    return `${this.server} ${this.tuid}: message "${this.tag}" reuses the idempotency key ${key} of a different message or ` +
      "payload. A retry must be identical to the original; a new message needs a new key. " +
      "If a deploy has just changed the payload's schema, a real retry can also fail like this. In that case, the " +
      "original may have taken effect, so read its outcome with the client's result(key) before you use a new key"
  }
}
