/**
 * Runs handlers within a transaction: one message after another, each on the state that the one before left.
 *
 * 1. A call that fails with its declared error is answered with it, and leaves the state as it was and nothing that its
 *    handler wrote or sent.
 * 2. A defect, a failure that nobody declared, and whatever cannot be run at all, is a crash of that message: the
 *    transaction writes nothing.
 * 3. Answers and actions leave only with the commit.
 * 4. A handler that does not catch the `QueueFull` of a cast waits for room: that is a crash which nobody is charged for.
 */
import * as Cause from "effect/Cause"
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Tracer from "effect/Tracer"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatThrownMessage } from "../../diagnostics/formatError.ts"
import { tryOr, formatValue } from "../../diagnostics/formatValue.ts"
import { checkerOf, codecOf } from "../../encoding/codec.ts"
import { checksumOf, descriptionOf } from "../../encoding/schemaDescription.ts"
import type { Caller, Envelope } from "../../queue/envelope.ts"
import { suspendEager, isResolved } from "../../runtime/eager.ts"
import { monotonicMillis } from "../../runtime/timeSlice.ts"
import type { TraceContext } from "../../telemetry/traceContext.ts"
import { traced } from "../../telemetry/tracing.ts"
import { INSTANCE_BYTES } from "../../tenant/limits.ts"
import * as Replies from "../client/replyCodec.ts"
import type { QueueFull } from "../definition/errors.ts"
import type {
  ActionRequest,
  ReplyExit,
  From,
  HandlerContext,
  LockedOutcome,
  Message,
  Outcome,
  FinalOutcome
} from "../definition/model.ts"
import { isTerminate } from "../definition/outcome.ts"
import { serverIdentity } from "../storage/layout.ts"
import { findQueueFull, isBackpressure } from "./backpressure.ts"
import { guardState } from "./freezeState.ts"
import type { ServerInstance } from "./instance.ts"
import { record } from "./metrics.ts"
import type { LogBuffer, PureRunner } from "./purity.ts"

/** A message whose handling must not commit (2). */
export class HandlerCrash {
  readonly _tag = "Crash"
  /** The names of the messages that it was about: several, when only the state that they came to cannot be kept. */
  readonly tags: ReadonlyArray<string>
  readonly cause: Cause.Cause<unknown>
  readonly logs: LogBuffer
  /** The message's place in its batch, when it is known which one it was. */
  readonly index: number | undefined
  /** The full queue that its handler waits for (4). */
  readonly queueFull: QueueFull | undefined
  constructor(tags: ReadonlyArray<string>, cause: Cause.Cause<unknown>, logs: LogBuffer, index: number | undefined) {
    this.tags = tags
    this.cause = cause
    this.logs = logs
    this.index = index
    this.queueFull = findQueueFull(cause)
  }

  /** What crashed, for people to read. */
  get description(): string {
    return `handling ${formatTags(this.tags)}`
  }
}

/** A line of the log names so many messages. */
const MAX_LOGGED_TAGS = 5

const formatTags = (tags: ReadonlyArray<string>): string => {
  if (tags.length === 0) return "a message that cannot be read"
  const listed = tags.slice(0, MAX_LOGGED_TAGS).map((tag) => `"${tag}"`).join(", ")
  return tags.length > MAX_LOGGED_TAGS ? `${listed} and ${tags.length - MAX_LOGGED_TAGS} more` : listed
}

/** What handling a message came to. */
export interface HandlerResult {
  readonly state: unknown
  readonly reply: ReplyExit | undefined
  readonly actions: ReadonlyArray<ActionRequest>
  readonly stopReason: unknown
  readonly stopped: boolean
  /** Whether the message asks for the lock. */
  readonly locks: boolean
  /** Whether the server ends with it; then `state` is the last one before. */
  readonly terminates?: boolean
  /** What the outcome is called in metrics. */
  readonly outcome: "reply" | "noReply" | "error" | "stop" | "lock"
  /** The span of its handler's run, where there is a tracer: what it asks for belongs under it. */
  readonly span?: Tracer.AnySpan | undefined
  /** What the caller of a locked handler that died is told. */
  readonly crashCause?: string
}

/** A message ready to be handled. */
export interface IncomingMessage {
  readonly message: Message
  readonly payload: unknown
  readonly caller: Caller | undefined
  readonly attempt: number
  readonly id: string
  readonly trace: TraceContext | undefined
  readonly timer: { readonly id: string; readonly due: number } | undefined
  readonly key: string | undefined
}

/** The caller of a call whose message names none. */
const NO_CALLER: Caller = { instance: new Uint8Array(INSTANCE_BYTES), id: 0, millis: 0 }

/** What a handler sees of a caller: calls have one, and nothing else has. */
const makeFrom = (
  server: string,
  tuid: Tuple.Tuple,
  { kind, tag }: Message,
  { id, instance, millis: sentAtMillis }: Caller,
  idempotency: Pick<From, "idempotencyKey" | "messageId"> | undefined
): From | undefined => kind === "call" ? { server, tag, tuid, process: instance, id, sentAtMillis, ...idempotency } : undefined

/** What a handler gets besides payload and state. */
export const makeHandlerContext = (server: ServerInstance, input: IncomingMessage): HandlerContext => ({
  from: makeFrom(
    server.definition.name,
    server.tuid,
    input.message,
    input.caller ?? NO_CALLER,
    input.key === undefined ? undefined : { idempotencyKey: input.key, messageId: input.id }
  ),
  attempt: input.attempt,
  id: input.id,
  tuid: server.tuid,
  timer: input.timer && { id: input.timer.id, due: DateTime.makeUnsafe(input.timer.due) }
})

/** Why a message cannot be handled. */
export interface DecodeFailure {
  /** `undefined` where not even its name can be read. */
  readonly tag: string | undefined
  readonly problem: string
  /** Whether another version may be able to. */
  readonly mayBeOtherVersion: boolean
  /** Whether an operator cast it for this version, whose own code rejects its payload: no retry can succeed. */
  readonly isInvalid?: boolean
}

/** The message of an envelope, or why there is none. */
export const decodeIncoming = (
  server: ServerInstance,
  envelope: Envelope,
  attempt: number,
  id: string
): Result.Result<IncomingMessage, DecodeFailure> => {
  const { tag } = envelope
  const message = server.definition.messages.get(envelope.tag)
  if (message === undefined || !server.behaviour.handlers.has(envelope.tag)) {
    return Result.fail({ tag, problem: `${server.definition.name} has no handler for "${tag}"`, mayBeOtherVersion: true })
  }
  if (message.payload === undefined) {
    return Result.succeed({
      message,
      payload: undefined,
      caller: envelope.caller,
      attempt,
      id,
      trace: envelope.trace,
      timer: envelope.timer,
      key: envelope.key
    })
  }
  const decoded = codecOf(message.payload).decode(envelope.payload)
  if (Result.isFailure(decoded)) {
    const { field, problem, threw } = decoded.failure
    const location = field === "" ? "" : ` at "${field}"`
    // a payload that matched this version's own description was not meant for another version
    const { checkedWith } = envelope
    const isInvalid = checkedWith !== undefined && checkedWith === checksumOf(descriptionOf(message.payload))
    return Result.fail({
      tag,
      problem: `the payload of "${tag}"${location} does not fit its schema: ${problem}`,
      mayBeOtherVersion: threw !== true && !isInvalid,
      isInvalid
    })
  }
  return Result.succeed({
    message,
    payload: decoded.success,
    caller: envelope.caller,
    attempt,
    id,
    trace: envelope.trace,
    timer: envelope.timer,
    key: envelope.key
  })
}

/** Runs the handler of a message on a state, and begins at once. */
export const handle = (
  server: ServerInstance,
  runner: PureRunner,
  input: IncomingMessage,
  state: unknown,
  index: number | undefined
): Effect.Effect<HandlerResult, HandlerCrash> => {
  const { message } = input
  const handler = server.behaviour.handlers.get(message.tag)!
  const context = makeHandlerContext(server, input)
  const handlerEffect = suspendEager(() => {
    const result = handler(input.payload, state, context)
    return (Effect.isEffect(result) ? result : Effect.succeed(result)) as Effect.Effect<Outcome, unknown, Transaction>
  })
  return runHandler(server, runner, input, state, index, handlerEffect)
}

/** Runs a pure effect that ends the handling of a message on a state. */
export const runHandler = (
  server: ServerInstance,
  runner: PureRunner,
  input: IncomingMessage,
  state: unknown,
  index: number | undefined,
  handlerEffect: Effect.Effect<Outcome, unknown, Transaction>
): Effect.Effect<HandlerResult, HandlerCrash> => {
  const { message } = input
  const { logs } = runner
  const pure = runner.isStrict ? guardState(server, `the handler of "${message.tag}"`, state, handlerEffect) : handlerEffect
  const rollback = runner.savepoint()
  const discardLogs = logs.savepoint()
  let span: Tracer.AnySpan | undefined
  const run = runInstrumented(server, runner, input, pure, (handlerSpan) => {
    span = handlerSpan
  })
  return Effect.matchCauseEffectEager(run, {
    onFailure: (cause) => {
      const failure = cause.reasons.find((reason) => reason._tag === "Fail")
      if (failure === undefined || message.kind !== "call" || isBackpressure(message, cause)) {
        const crash = new HandlerCrash([message.tag], cause, logs, runner.isLastHandlerAtFault ? index : undefined)
        if (crash.queueFull !== undefined && index !== undefined && index > 0) {
          // the messages before it are committed without it
          rollback()
          discardLogs()
        }
        return Effect.fail(crash)
      }
      rollback()
      return Effect.succeed({ ...unchangedResult(state), reply: Exit.fail(failure.error) })
    },
    onSuccess: (outcome) => {
      const problem = validateOutcome(server, message, outcome)
      // what is returned can be something else each time that it is looked at
      const result = problem === undefined ? tryOr(() => toHandlerResult(outcome, state), undefined) : undefined
      if (result !== undefined) return Effect.succeed(span === undefined ? result : { ...result, span })
      const defect = new TypeError(problem ?? `the handler of "${message.tag}" returned what cannot be read`)
      return Effect.fail(new HandlerCrash([message.tag], Cause.die(defect), logs, index))
    }
  })
}

/** A run of a callback, in a span under the one that the message was sent in, and with the time that it took. */
const runInstrumented = <A, E>(
  server: ServerInstance,
  runner: PureRunner,
  input: IncomingMessage,
  handlerEffect: Effect.Effect<A, E, Transaction>,
  onSpan: (span: Tracer.AnySpan) => void
): Effect.Effect<A, E> => {
  const timed = (): Effect.Effect<A, E> => {
    const startMillis = monotonicMillis(runner.clock)
    const recordDuration = () => void record(server, server.metrics.handlerMillis, monotonicMillis(runner.clock) - startMillis)
    const run = runner.run(input.message.tag, handlerEffect)
    if (!isResolved(run)) return Effect.onExitPrimitive(run, recordDuration)
    recordDuration()
    return run
  }
  if (!runner.isTraced) return timed()
  return traced(Effect.suspend(timed), "DgenServer.handler", () => ({
    ...(input.trace === undefined ? {} : { parent: Tracer.externalSpan(input.trace) }),
    attributes: {
      ...serverIdentity(server),
      tag: input.message.tag,
      messageId: input.id,
      attempt: input.attempt
    }
  }), onSpan)
}

/** A message that changes nothing. */
export const unchangedResult = (state: unknown): HandlerResult => ({
  state,
  reply: undefined,
  actions: [],
  stopReason: undefined,
  stopped: false,
  locks: false,
  outcome: "error"
})

/** What an outcome comes to; `state` is the one that the message was handled on. */
export const toHandlerResult = (outcome: Outcome, state: unknown): HandlerResult => {
  const result = convertOutcome(outcome)
  return isTerminate(outcome.state) ? { ...result, state, terminates: true } : result
}

const convertOutcome = (outcome: Outcome): HandlerResult => {
  switch (outcome._tag) {
    case "Reply":
      return {
        ...unchangedResult(outcome.state),
        reply: Exit.succeed(outcome.value),
        actions: outcome.actions,
        outcome: "reply"
      }
    case "NoReply":
      return { ...unchangedResult(outcome.state), actions: outcome.actions, outcome: "noReply" }
    case "Stop":
      return {
        ...unchangedResult(outcome.state),
        actions: outcome.actions,
        stopReason: outcome.reason,
        stopped: true,
        outcome: "stop"
      }
    case "Lock":
      return { ...unchangedResult(outcome.state), locks: true, outcome: "lock" }
  }
}

/** What is wrong with what a program without types returned. */
const validateOutcome = (server: ServerInstance, message: Message, outcome: Outcome): string | undefined => {
  const name = `the handler of "${message.tag}" in ${server.definition.name}`
  return guardValidation(name, () => {
    if ((outcome as Outcome | undefined)?._tag !== "Lock") return validateFinalOutcome(server, message, name, outcome)
    if (isTerminate(outcome.state)) return `${name} must lock with a state: a server that is gone has no lock`
    return message.locks ? undefined : `${name} must not lock: "${message.tag}" has no locks: true`
  })
}

/** What is wrong with what a locked handler returned. */
export const validateLockedOutcome = (server: ServerInstance, message: Message, outcome: LockedOutcome): string | undefined => {
  const name = `the locked handler of "${message.tag}" in ${server.definition.name}`
  return guardValidation(name, () => {
    if ((outcome as LockedOutcome | undefined)?._tag !== "Update") {
      return validateFinalOutcome(server, message, name, outcome)
    }
    return Predicate.isFunction((outcome as { readonly apply: unknown }).apply)
      ? undefined
      : `${name} must return an update with a function`
  })
}

/** What is returned can throw when it is looked at. */
const guardValidation = (name: string, validate: () => string | undefined): string | undefined => {
  try {
    return validate()
  } catch (cause) {
    return `${name} returned what cannot be read: ${formatThrownMessage(cause)}`
  }
}

const validateFinalOutcome = (
  server: ServerInstance,
  message: Message,
  name: string,
  outcome: Outcome | LockedOutcome
): string | undefined => {
  const tag = (outcome as FinalOutcome | undefined)?._tag
  if (tag !== "Reply" && tag !== "NoReply" && tag !== "Stop") return `${name} must return an outcome of DgenServer`
  if (tag === "Reply" && message.kind !== "call") return `${name} must not reply: "${message.tag}" is no call`
  if (tag === "Stop" && isTerminate((outcome as FinalOutcome).state)) {
    return `${name} must stop with a state: a server that is gone has nothing to stop`
  }
  const actions: unknown = (outcome as FinalOutcome).actions
  if (!Array.isArray(actions)) return `${name} must return its actions as an array, not ${formatValue(actions)}`
  for (const action of actions) {
    const problem = validateAction(server, action)
    if (problem !== undefined) return `${name} asks for ${problem}`
  }
  return undefined
}

const validateAction = ({ definition }: ServerInstance, action: Partial<ActionRequest> | null | undefined) => {
  const declared = action?.server === definition.name ? definition.actions.get(action.tag!) : undefined
  if (declared === undefined) {
    return `the action "${formatValue(action?.tag)}" of ${formatValue(action?.server)}, which is not its own`
  }
  if (declared.payload === undefined) {
    return action!.payload === undefined ? undefined : `the action "${declared.tag}" with a payload, and it takes none`
  }
  const checked = checkerOf(declared.payload)(action!.payload)
  if (Result.isSuccess(checked)) return undefined
  const { field, problem } = checked.failure
  return `the action "${declared.tag}" with a payload that does not fit${field === "" ? "" : ` at "${field}"`}: ${problem}`
}

/** The bytes that answer a call for what its handler came to; `undefined` when the answer comes later. */
export const encodeResultReply = (message: Message, result: HandlerResult): Uint8Array | undefined => {
  if (message.kind !== "call") return undefined
  if (result.stopped) return Replies.stopped(formatValue(result.stopReason))
  return result.reply === undefined ? undefined : Replies.encode(message, result.reply)
}
