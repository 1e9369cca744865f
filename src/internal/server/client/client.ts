/**
 * What any process can do with a server: call, cast and look, with no behaviour at hand.
 *
 * 1. A call is registered before it is pushed, and its keys are cleared when it ends without an answer (rule R9).
 * 2. A call ends with its answer, at its time limit, when its layer's scope closes, or when its handle ends.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { isInstanceOf } from "../../diagnostics/formatValue.ts"
import type { Caller } from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { EXACT, setSharedTimeout } from "../../runtime/sharedTimers.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"
import { CurrentLocalHosts } from "../../tenant/localHosts.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { forbidInHandler } from "../../transaction/handlerGuard.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import {
  CallTimeout,
  type InvalidPayload,
  InvalidTuid,
  type PayloadTooLarge,
  QueueFull,
  ServerStopped,
  type WouldDeadlock
} from "../definition/errors.ts"
import type { Client, Definition } from "../definition/model.ts"
import { type Addressed, identityOf, problemOfTuid, ServerKeys } from "../storage/layout.ts"
import { headOf, named, readState } from "../storage/state.ts"
import { awaitKey, result } from "./awaitResult.ts"
import { type Listen, unlessCut } from "./cancellation.ts"
import { beforePushOf, check, type Checked, checkKey, encodeCasts, push, sentBy, sentNow, toBytes } from "./enqueue.ts"
import type { Arriving } from "./inFlightEnqueues.ts"
import { deadlockIn } from "./reentrancy.ts"
import * as Answers from "./replyCodec.ts"
import { markWaiting } from "./replyDelivery.ts"

/** The keys of a server, or what is wrong with its tuid. */
export const keysOf = (
  definition: Definition,
  tenant: TenantRuntime,
  tuid: Tuple.Tuple
): Effect.Effect<ServerKeys, InvalidTuid> => {
  const problem = problemOfTuid(tuid, definition.hosted)
  return problem === undefined
    ? Effect.succeed(new ServerKeys(tenant.prefix, tuid, definition))
    : Effect.fail(new InvalidTuid({ server: definition.name, problem }))
}

/** Cuts a call at its time limit, whatever it waits for. */
export const timeLimit = (who: Addressed, tag: string, timeoutMillis: number): Listen<CallTimeout> => (cut, context) =>
  setSharedTimeout(
    Context.get(context, Clock.Clock),
    context,
    timeoutMillis,
    EXACT,
    () => cut(Effect.succeed(new CallTimeout({ ...identityOf(who), tag, timeoutMillis })))
  )

/** A server as its clients know it. */
export interface Located {
  readonly definition: Definition
  readonly tenant: TenantRuntime
  readonly keys: ServerKeys
  /** Of a handle whose consumer waits for its calls. */
  readonly arriving?: Arriving | undefined
}

/** A call that is registered with its tenant's layer (1). */
export interface OpenCall {
  readonly caller: Caller
  readonly answer: Effect.Effect<Uint8Array, "stopped">
}

/** Runs `use` with a registered call. */
const withCall = <A, E>(
  { keys, tenant }: Located,
  use: (call: OpenCall) => Effect.Effect<A, E>
): Effect.Effect<A, E> =>
  withFinalizer((atEnd, fiber) => {
    const clock = fiber.getRef(Clock.Clock)
    const { reply, unregister, id } = tenant.pendingReplies.register()
    // a test's clock may show fractions, and an envelope holds whole milliseconds
    const caller = { instance: tenant.instance, id, millis: Math.floor(clock.currentTimeMillisUnsafe()) }
    atEnd((exit) => {
      unregister()
      return Exit.isSuccess(exit) || isUnsent(exit) ? undefined : Effect.ignore(forget(tenant, keys, caller))
    })
    return use({ caller, answer: reply })
  })

/** A call that was checked, from there to what its caller gets. */
export const answerTo = <To extends Located>(
  to: To,
  way: (to: To, checked: Checked, call: OpenCall) => Effect.Effect<Uint8Array, unknown>,
  checked: ReturnType<typeof check>
): Effect.Effect<unknown, unknown> =>
  Result.isFailure(checked) ? Effect.fail(checked.failure) : Effect.flatMap(
    withCall(to, (call) => way(to, checked.success, call)),
    (bytes) => Answers.decode(to, checked.success.message, bytes)
  )

/** Whether a call was refused before anything of it was written: there is nothing to take away. */
const isUnsent = ({ cause }: Exit.Failure<unknown, unknown>): boolean =>
  cause.reasons.every((reason) => reason._tag === "Fail" && isInstanceOf(reason.error, QueueFull))

/** Takes away the key that says that a call waits, where there may be one. */
export const forget = (
  tenant: TenantRuntime,
  keys: ServerKeys,
  caller: Caller
): Effect.Effect<void, BackendError> =>
  transact(
    tenant,
    Effect.map(CurrentAttempt, (tx) => tx.clear(keys.waitingKey(caller.millis, caller.instance, caller.id)))
  )

/** Waits for the bytes of an answer. */
export const awaitAnswer = (
  located: Located,
  call: Pick<OpenCall, "answer">
): Effect.Effect<Uint8Array, ServerStopped> =>
  Effect.mapError(
    call.answer,
    () => new ServerStopped({ ...identityOf(located), reason: "the scope of this process's tenant layer closed" })
  )

/** Pushes a call and waits for the bytes of its answer; one that was tried already has its place whatever waits. */
export const queued = (located: Located, checked: Checked, call: OpenCall, attempts = 0, isTried = false) =>
  Effect.withFiber((fiber): Effect.Effect<Uint8Array, Unanswered> => {
    const { keys, tenant } = located
    const deadlock = deadlockIn(fiber, located, checked.message.tag)
    if (deadlock !== undefined) return Effect.fail(deadlock)
    const item = toBytes(located, checked, call.caller, sentBy(fiber))
    if (Result.isFailure(item)) return Effect.fail(item.failure)
    const write = (tx: Attempt) => {
      markWaiting(tx, keys, call.caller)
      push(tx, keys, [item.success], attempts)
    }
    const pushed = tenant.enqueueBatcher.enqueue(item.success.length, write, isTried ? undefined : beforePushOf(located, 1))
    const answer = Effect.flatMap(
      located.arriving?.during(call.caller, pushed) ?? pushed,
      () => awaitAnswer(located, call)
    )
    const { key } = checked
    return key === undefined
      ? answer
      : Effect.filterOrElse(answer, (bytes) => !Answers.isWaits(bytes), () => withKey(located, key))
  })

type Unanswered = BackendError | InvalidPayload | PayloadTooLarge | QueueFull | ServerStopped | WouldDeadlock

/** Waits with the key of another call: for its answer, or for the end of the tenant's layer. */
export const withKey = (located: Located, key: string): Effect.Effect<Uint8Array, BackendError | ServerStopped> =>
  withFinalizer((atEnd) => {
    const { reply, unregister } = located.tenant.pendingReplies.register()
    atEnd(() => void unregister())
    return Effect.raceFirst(awaitKey(located, key), awaitAnswer(located, { answer: reply }))
  })

/** Whether there is a server. */
export const exists = ({ keys, tenant }: Located): Effect.Effect<boolean, BackendError> =>
  transact(
    tenant,
    Effect.flatMap(CurrentAttempt, (tx) => Effect.map(tx.get(keys.head), (head) => head !== undefined))
  )

const isLocked = (keys: ServerKeys) =>
  Effect.flatMap(CurrentAttempt, (tx) =>
    Effect.flatMap(
      tx.get(keys.head),
      (bytes) =>
        bytes === undefined ? Effect.succeed(false) : Effect.map(headOf(bytes), (head) => head.lock !== undefined)
    ))

const stateOf = (definition: Definition, keys: ServerKeys) =>
  Effect.flatMap(CurrentAttempt, (tx) =>
    Effect.flatMap(tx.get(keys.head), (bytes) =>
      bytes === undefined
        ? Effect.undefined
        : Effect.flatMap(headOf(bytes), (head) => Effect.map(readState(definition, keys, head), (read) => read.state))))

/** A client of a server whose keys are known. */
export const make = (located: Located, call: Client["call"]): Client => {
  const { definition, keys, tenant } = located
  const run = <A, E>(body: Effect.Effect<A, E, Transaction>): Effect.Effect<A, E | BackendError> =>
    transact(tenant, body)
  const send = (operation: string, messages: Parameters<Client["castAll"]>[0]) =>
    forbidInHandler(
      operation,
      Effect.flatMap(sentNow, (sent): Effect.Effect<void, unknown> => {
        const items = encodeCasts(located, operation, messages, sent)
        return Result.isFailure(items)
          ? Effect.fail(items.failure)
          : tenant.enqueueBatcher.enqueue(
            items.success.reduce((bytes, item) => bytes + item.length, 0),
            (tx) => push(tx, keys, items.success),
            beforePushOf(located, items.success.length)
          )
      })
    )
  return {
    call,
    cast: (tag, ...args) => send("cast", [[tag, args[0], args[1]]]),
    castAll: (messages) => send("castAll", messages),
    result: (key) =>
      Effect.flatMap(
        Effect.fromResult(checkKey(definition.name, { idempotencyKey: key ?? null })),
        (checked) => result(located, checked!)
      ),
    // made when they are run: very many handles never look
    queueLength: Effect.suspend(() => run(Effect.flatMap(CurrentAttempt, (tx) => Queue.length(tx, keys)))),
    locked: Effect.suspend(() => named(located, run(isLocked(keys)))),
    state: Effect.suspend(() => named(located, run(stateOf(definition, keys))))
  }
}

/** A client that only publishes and looks: every call goes through the queue. */
export const client = (located: Located): Client => {
  const { definition, keys: { tuid }, tenant } = located
  const hosts = definition.hosted ? Context.get(tenant.services, CurrentLocalHosts) : undefined
  return make(
    located,
    (tag, payload, timeoutMillis, key) =>
      Effect.suspend(() =>
        hosts?.get(definition.name)?.call(tuid, tag, payload, timeoutMillis, key) ??
          unlessCut(
            answerTo(located, queued, check(located, ["call"], "call", tag, payload, key)),
            timeLimit(located, tag, timeoutMillis)
          )
      )
  )
}
