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
import { either, type Listen, unlessCut } from "../client/cancellation.ts"
import * as Clients from "../client/client.ts"
import { check, type Checked, type Sent, toBytes } from "../client/enqueue.ts"
import { contextIn, type Within } from "../client/reentrancy.ts"
import * as Answers from "../client/replyCodec.ts"
import {
  CallTimeout,
  InvalidPayload,
  type PayloadTooLarge,
  ServerKilled,
  type ServerStopped
} from "../definition/errors.ts"
import type { Client, MessageKind, Handle } from "../definition/model.ts"
import { endError, gone, isEnded, type Server } from "../dispatch/instance.ts"
import { kill } from "../lifecycle/kill.ts"
import { identityOf } from "../storage/layout.ts"
import { timersOf } from "../timers/client.ts"
import { runInline, runPriority } from "./inlineCall.ts"
import { type Direct, type Progress, TO_QUEUE } from "./outOfBand.ts"
import { close } from "./shutdown.ts"

const UNSENT: Sent = { trace: undefined, millis: 0 }

/** The handler's input for a message that bypasses the queue. It has the limits and the round trip of a queued one. */
const direct = (
  server: Server,
  checked: Checked,
  caller: Envelopes.Caller | undefined
): Effect.Effect<Direct, InvalidPayload | PayloadTooLarge> =>
  Effect.fromResult(Result.flatMap(toBytes(server, checked, caller, UNSENT), (bytes) => {
    const { key, message } = checked
    const data = Result.getOrThrow(Envelopes.decode(bytes)).payload
    const decoded = message.payload === undefined ? Result.succeed(undefined) : codecOf(message.payload).decode(data)
    return Result.mapBoth(decoded, {
      onFailure: ({ field, problem }) =>
        new InvalidPayload({ ...identityOf(server), tag: message.tag, field, problem }),
      onSuccess: (payload) => ({ message, payload, data, caller, attempt: 1, trace: undefined, timer: undefined, key })
    })
  }))

/** Runs within the server's scope, which waits for it, and tells the caller how far the message got, as soon as that is known (1). */
const inScope = <E>(
  server: Server,
  run: (progress: (progress: Progress) => void) => Effect.Effect<void, E>
): Effect.Effect<Progress, E> =>
  Effect.withFiber((fiber) => {
    const reached = Deferred.makeUnsafe<Progress, E>()
    const work = Effect.onExitPrimitive(
      run((progress) => void Deferred.doneUnsafe(reached, Exit.succeed(progress))),
      (exit) => {
        server.inFlight.leave()
        const isHeard = Exit.isSuccess(exit) || Deferred.doneUnsafe(reached, exit as Exit.Exit<never, E>)
        return isHeard ? undefined : tellUnheard(server, exit.cause)
      }
    )
    server.inFlight.enter()
    const within: Within = { place: server, holdsQueue: false, isOver: false }
    trackStackDepth(() => Effect.runForkWith(contextIn(within, fiber.context))(work, { uninterruptible: true }))
    return reached.effect ?? Deferred.await(reached)
  })

/** What failed after its caller was answered: the end of a lock has been logged, everything else has not. */
const tellUnheard = (server: Server, cause: Cause.Cause<unknown>): Effect.Effect<void> =>
  cause.reasons.every((reason) => reason._tag === "Fail" && !(reason.error instanceof BackendError))
    ? Effect.void
    : reportInternalError("message", `${server.name}: what followed an answered message failed`, cause)

/** What is asked of an ended handle fails at once. */
const unlessEnded = <A, E>(
  server: Server,
  effect: Effect.Effect<A, E>
): Effect.Effect<A, E | ServerStopped | ServerKilled> =>
  Effect.suspend((): Effect.Effect<A, E | ServerStopped | ServerKilled> =>
    isEnded(server)
      ? Effect.flatMap(Deferred.await(server.ended), (end) => Effect.fail(endError(server, end)))
      : effect
  )

/** What waits ends when the handle ends (2), or the host of a hosted server. */
const endOf = (server: Server): Listen<ServerStopped | ServerKilled> => (cut) => {
  const ending = server.host ?? server
  const ended = () =>
    cut(Effect.flatMap(Deferred.await(ending.ended), (end) => Effect.as(Effect.yieldNow, endError(server, end))))
  const waiting = ending.onEnd ??= new LinkedList()
  const spot = waiting.append(ended)
  if (Deferred.isDoneUnsafe(ending.ended)) ended()
  return () => waiting.remove(spot)
}

const untilEnded = <A, E>(server: Server, effect: Effect.Effect<A, E>) => unlessCut(effect, endOf(server))

/** A call that locks may be answered before its lock ends. That it waits with its key is told to who has queued it alone. */
const orAnswered = <E>(
  server: Server,
  { message }: Checked,
  call: Clients.OpenCall,
  effect: Effect.Effect<Uint8Array, E>
): Effect.Effect<Uint8Array, E | ServerStopped> => {
  if (!message.locks) return effect
  const answered = Effect.flatMap(
    Clients.awaitAnswer(server, call),
    (answer) => Answers.isWaits(answer) ? Effect.never : Effect.succeed(answer)
  )
  return Effect.raceFirst(answered, effect)
}

/** A call's way from the handle to its answer. */
type Way = (server: Server, checked: Checked, call: Clients.OpenCall) => Effect.Effect<Uint8Array, unknown>

/** An inline call that may lock needs a place of its host; it waits for one in the queue. */
const runInPlace: typeof runInline = (server, input, progress) => {
  if (server.host === undefined || !input.message.locks) return runInline(server, input, progress)
  const permit = server.host.sparePlace()
  return permit === undefined
    ? Effect.sync(() => progress(TO_QUEUE))
    : Effect.ensuring(runInline(server, input, progress), Effect.sync(permit.release))
}

const inline: Way = (server, checked, call) =>
  Effect.flatMapEager(direct(server, checked, call.caller), (input) =>
    orAnswered(
      server,
      checked,
      call,
      Effect.flatMap(inScope(server, (progress) => runInPlace(server, input, progress)), (progress) => {
        switch (progress._tag) {
          case "Handled":
            return Effect.succeed(progress.answer!)
          case "Keyed":
            return untilEnded(server, Clients.withKey(server, checked.key!))
          case "Waits":
            return untilEnded(server, Clients.awaitAnswer(server, call))
          case "Queue":
            return untilEnded(server, Clients.queued(server, checked, call, progress.attempts, progress.isTried))
        }
      })
    ))

/** A call without an answer of a handle that does not consume: the server may be gone, and nobody has told the handle. */
const unlessGone = <A, E>(server: Server, effect: Effect.Effect<A, E>): Effect.Effect<A, E | ServerKilled> =>
  server.options.consume ? effect : Effect.catchIf(
    effect,
    (error) => error instanceof CallTimeout,
    (error) =>
      Effect.flatMap(Effect.option(Clients.exists(server)), (exists): Effect.Effect<never, E | ServerKilled> => {
        if (Option.getOrElse(exists, () => true)) return Effect.fail(error)
        gone(server)
        return Effect.fail(new ServerKilled(identityOf(server)))
      })
  )

const pastQueue: Way = (server, checked, call) =>
  orAnswered(
    server,
    checked,
    call,
    Effect.flatMap(
      Effect.flatMap(
        direct(server, checked, call.caller),
        (input) => inScope(server, (progress) => runPriority(server, input, progress))
      ),
      (progress) =>
        progress._tag === "Handled"
          ? Effect.succeed(progress.answer!)
          : untilEnded(server, Clients.awaitAnswer(server, call))
    )
  )

const calling = (server: Server, operation: string, way: Way): Client["call"] => (tag, payload, timeoutMillis, key) => {
  const run = Clients.answerTo(server, way, check(server, ["call"], operation, tag, payload, key))
  const limit = Clients.timeLimit(server, tag, timeoutMillis)
  // the other ways are waited for while their handlers run, and listen for the end only afterwards
  const cut = unlessCut<unknown, unknown, unknown>(run, way === Clients.queued ? either(limit, endOf(server)) : limit)
  const call = traced(cut, "DgenServer.call", () => ({ attributes: { ...identityOf(server), tag } }))
  return unlessEnded(server, unlessGone(server, call))
}

/** Handles a message that is no call at once. */
const telling = (server: Server, kinds: ReadonlyArray<MessageKind>, operation: string) => (tag: string, payload: unknown) =>
  forbidInHandler(
    operation,
    unlessEnded(
      server,
      Effect.flatMap(
        Effect.fromResult(check(server, kinds, operation, tag, payload)),
        (checked) =>
          Effect.flatMap(
            direct(server, checked, undefined),
            (input) => Effect.asVoid(inScope(server, (progress) => runPriority(server, input, progress)))
          )
      )
    )
  )

/** How a server is called: inline where it may be. */
export const callOf = (server: Server): Client["call"] =>
  calling(server, "call", server.options.consume && server.options.consumeK === 1 ? inline : Clients.queued)

/** The handle of a server. */
export const make = (server: Server): Handle & ReturnType<typeof timersOf> => ({
  ...Clients.make(server, callOf(server)),
  ...timersOf(server),
  tuid: server.tuid,
  priorityCall: calling(server, "priorityCall", pastQueue),
  priorityCast: telling(server, ["cast"], "priorityCast"),
  info: telling(server, ["info"], "info"),
  stop: (reason) => forbidInHandler("stop", close(server, reason === undefined ? "stop was called" : formatValue(reason))),
  kill: Effect.suspend(() => Effect.andThen(kill(server), close(server, "the server was killed")))
})
