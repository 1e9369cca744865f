/**
 * The handle of a server that runs in this process: what a program calls it with.
 *
 * 1. What does not go through the queue runs in the server's scope; the caller only awaits, and hears of each message's
 *    end once.
 * 2. When the handle ends, every call that waits on it ends with an error; an answer that came with the end wins.
 */
import type * as Cause from "effect/Cause"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import { BackendError } from "../../../BackendError.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { codecOf } from "../../encoding/codec.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { LinkedList } from "../../runtime/linkedList.ts"
import { trackStackDepth } from "../../runtime/stackDepth.ts"
import { reportInternalError } from "../../telemetry/defects.ts"
import { traced } from "../../telemetry/tracing.ts"
import { forbidInHandler } from "../../transaction/handlerGuard.ts"
import { eitherSignal, type CancelSignal, withCancellation } from "../client/cancellation.ts"
import * as Clients from "../client/client.ts"
import { checkMessage, type CheckedMessage, type SendMetadata, encodeMessage } from "../client/enqueue.ts"
import { executionContext, type ServerExecution } from "../client/reentrancy.ts"
import * as Replies from "../client/replyCodec.ts"
import {
  CallTimeout,
  InvalidPayload,
  type PayloadTooLarge,
  ServerKilled,
  type ServerStopped
} from "../definition/errors.ts"
import type { Client, MessageKind, Handle } from "../definition/model.ts"
import { toStopError, stopKilled, isEnded, type ServerInstance } from "../dispatch/instance.ts"
import { kill } from "../lifecycle/kill.ts"
import { serverIdentity } from "../storage/layout.ts"
import { timersOf } from "../timers/client.ts"
import { runInline, runPriority } from "./inlineCall.ts"
import { type DirectMessage, type MessageProgress, ENQUEUE } from "./outOfBand.ts"
import { shutDown } from "./shutdown.ts"

const NO_SEND_METADATA: SendMetadata = { trace: undefined, millis: 0 }

/** The handler's input for a message that bypasses the queue. It has the limits and the round trip of a queued one. */
const toDirectMessage = (
  server: ServerInstance,
  checked: CheckedMessage,
  caller: Envelopes.Caller | undefined
): Effect.Effect<DirectMessage, InvalidPayload | PayloadTooLarge> =>
  Effect.fromResult(Result.flatMap(encodeMessage(server, checked, caller, NO_SEND_METADATA), (bytes) => {
    const { key, message } = checked
    const data = Result.getOrThrow(Envelopes.decode(bytes)).payload
    const decoded = message.payload === undefined ? Result.succeed(undefined) : codecOf(message.payload).decode(data)
    return Result.mapBoth(decoded, {
      onFailure: ({ field, problem }) =>
        new InvalidPayload({ ...serverIdentity(server), tag: message.tag, field, problem }),
      onSuccess: (payload) => ({ message, payload, data, caller, attempt: 1, trace: undefined, timer: undefined, key })
    })
  }))

/** Runs within the server's scope, which waits for it, and tells the caller how far the message got, as soon as that is known (1). */
const forkInServer = <E>(
  server: ServerInstance,
  run: (progress: (progress: MessageProgress) => void) => Effect.Effect<void, E>
): Effect.Effect<MessageProgress, E> =>
  Effect.withFiber((fiber) => {
    const firstProgress = Deferred.makeUnsafe<MessageProgress, E>()
    const work = Effect.onExitPrimitive(
      run((progress) => void Deferred.doneUnsafe(firstProgress, Exit.succeed(progress))),
      (exit) => {
        server.inFlight.leave()
        const isReported = Exit.isSuccess(exit) || Deferred.doneUnsafe(firstProgress, exit as Exit.Exit<never, E>)
        return isReported ? undefined : logLateFailure(server, exit.cause)
      }
    )
    server.inFlight.enter()
    const reentrancy: ServerExecution = { server, blocksQueue: false, isFinished: false }
    trackStackDepth(() => Effect.runForkWith(executionContext(reentrancy, fiber.context))(work, { uninterruptible: true }))
    return firstProgress.effect ?? Deferred.await(firstProgress)
  })

/** What failed after its caller was answered: the end of a lock has been logged, everything else has not. */
const logLateFailure = (server: ServerInstance, cause: Cause.Cause<unknown>): Effect.Effect<void> =>
  cause.reasons.every((reason) => reason._tag === "Fail" && !(reason.error instanceof BackendError))
    ? Effect.void
    : reportInternalError("message", `${server.name}: what followed an answered message failed`, cause)

/** What is asked of an ended handle fails at once. */
const failIfEnded = <A, E>(
  server: ServerInstance,
  effect: Effect.Effect<A, E>
): Effect.Effect<A, E | ServerStopped | ServerKilled> =>
  Effect.suspend((): Effect.Effect<A, E | ServerStopped | ServerKilled> =>
    isEnded(server)
      ? Effect.flatMap(Deferred.await(server.ended), (end) => Effect.fail(toStopError(server, end)))
      : effect
  )

/** What waits ends when the handle ends (2), or the host of a hosted server. */
const onServerEnd = (server: ServerInstance): CancelSignal<ServerStopped | ServerKilled> => (cancel) => {
  const owner = server.host ?? server
  const listener = () =>
    cancel(Effect.flatMap(Deferred.await(owner.ended), (end) => Effect.as(Effect.yieldNow, toStopError(server, end))))
  const listeners = owner.onEnd ??= new LinkedList()
  const node = listeners.append(listener)
  if (Deferred.isDoneUnsafe(owner.ended)) listener()
  return () => listeners.remove(node)
}

const cancelOnEnd = <A, E>(server: ServerInstance, effect: Effect.Effect<A, E>) => withCancellation(effect, onServerEnd(server))

/** A call that locks may be answered before its lock ends. That it waits with its key is told to who has queued it alone. */
const raceWithEarlyReply = <E>(
  server: ServerInstance,
  { message }: CheckedMessage,
  call: Clients.RegisteredCall,
  effect: Effect.Effect<Uint8Array, E>
): Effect.Effect<Uint8Array, E | ServerStopped> => {
  if (!message.locks) return effect
  const earlyReply = Effect.flatMap(
    Clients.awaitReply(server, call),
    (reply) => Replies.isInProgress(reply) ? Effect.never : Effect.succeed(reply)
  )
  return Effect.raceFirst(earlyReply, effect)
}

/** A call's way from the handle to its answer. */
type CallRoute = (server: ServerInstance, checked: CheckedMessage, call: Clients.RegisteredCall) => Effect.Effect<Uint8Array, unknown>

/** An inline call that may lock needs a place of its host; it waits for one in the queue. */
const runInlineWithPermit: typeof runInline = (server, input, progress) => {
  if (server.host === undefined || !input.message.locks) return runInline(server, input, progress)
  const permit = server.host.tryAcquireLockPermit()
  return permit === undefined
    ? Effect.sync(() => progress(ENQUEUE))
    : Effect.ensuring(runInline(server, input, progress), Effect.sync(permit.release))
}

const inlineRoute: CallRoute = (server, checked, call) =>
  Effect.flatMapEager(toDirectMessage(server, checked, call.caller), (input) =>
    raceWithEarlyReply(
      server,
      checked,
      call,
      Effect.flatMap(forkInServer(server, (progress) => runInlineWithPermit(server, input, progress)), (progress) => {
        switch (progress._tag) {
          case "Handled":
            return Effect.succeed(progress.reply!)
          case "Duplicate":
            return cancelOnEnd(server, Clients.awaitOriginalReply(server, checked.key!))
          case "ReplyPending":
            return cancelOnEnd(server, Clients.awaitReply(server, call))
          case "Enqueue":
            return cancelOnEnd(server, Clients.queuedCall(server, checked, call, progress.attempts, progress.wasAttempted))
        }
      })
    ))

/** A call without an answer of a handle that does not consume: the server may be gone, and nobody has told the handle. */
const detectKillOnTimeout = <A, E>(server: ServerInstance, effect: Effect.Effect<A, E>): Effect.Effect<A, E | ServerKilled> =>
  server.options.consume ? effect : Effect.catchIf(
    effect,
    (error) => error instanceof CallTimeout,
    (error) =>
      Effect.flatMap(Effect.option(Clients.exists(server)), (exists): Effect.Effect<never, E | ServerKilled> => {
        if (Option.getOrElse(exists, () => true)) return Effect.fail(error)
        stopKilled(server)
        return Effect.fail(new ServerKilled(serverIdentity(server)))
      })
  )

const priorityRoute: CallRoute = (server, checked, call) =>
  raceWithEarlyReply(
    server,
    checked,
    call,
    Effect.flatMap(
      Effect.flatMap(
        toDirectMessage(server, checked, call.caller),
        (input) => forkInServer(server, (progress) => runPriority(server, input, progress))
      ),
      (progress) =>
        progress._tag === "Handled"
          ? Effect.succeed(progress.reply!)
          : cancelOnEnd(server, Clients.awaitReply(server, call))
    )
  )

const makeCallMethod = (server: ServerInstance, operation: string, route: CallRoute): Client["call"] => (tag, payload, timeoutMillis, idempotencyKey) => {
  const run = Clients.runCall(server, route, checkMessage(server, ["call"], operation, tag, payload, idempotencyKey))
  const timeout = Clients.timeoutSignal(server, tag, timeoutMillis)
  // the other ways are waited for while their handlers run, and listen for the end only afterwards
  const cancellable = withCancellation<unknown, unknown, unknown>(run, route === Clients.queuedCall ? eitherSignal(timeout, onServerEnd(server)) : timeout)
  const call = traced(cancellable, "DgenServer.call", () => ({ attributes: { ...serverIdentity(server), tag } }))
  return failIfEnded(server, detectKillOnTimeout(server, call))
}

/** Handles a message that is no call at once. */
const makeOneWayMethod = (server: ServerInstance, kinds: ReadonlyArray<MessageKind>, operation: string) => (tag: string, payload: unknown) =>
  forbidInHandler(
    operation,
    failIfEnded(
      server,
      Effect.flatMap(
        Effect.fromResult(checkMessage(server, kinds, operation, tag, payload)),
        (checked) =>
          Effect.flatMap(
            toDirectMessage(server, checked, undefined),
            (input) => Effect.asVoid(forkInServer(server, (progress) => runPriority(server, input, progress)))
          )
      )
    )
  )

/** How a server is called: inline where it may be. */
export const makeCall = (server: ServerInstance): Client["call"] =>
  makeCallMethod(server, "call", server.options.consume && server.options.consumeK === 1 ? inlineRoute : Clients.queuedCall)

/** The handle of a server. */
export const make = (server: ServerInstance): Handle & ReturnType<typeof timersOf> => ({
  ...Clients.make(server, makeCall(server)),
  ...timersOf(server),
  tuid: server.tuid,
  priorityCall: makeCallMethod(server, "priorityCall", priorityRoute),
  priorityCast: makeOneWayMethod(server, ["cast"], "priorityCast"),
  info: makeOneWayMethod(server, ["info"], "info"),
  stop: (reason) => forbidInHandler("stop", shutDown(server, reason === undefined ? "stop was called" : formatValue(reason))),
  kill: Effect.suspend(() => Effect.andThen(kill(server), shutDown(server, "the server was killed")))
})
