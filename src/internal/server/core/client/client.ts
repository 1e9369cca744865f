/**
 * The server client: calls, casts and reads that work from any process, without the server's behaviour.
 *
 * Every call begins in `makeCallMethod`. It is validated, passes the work gate and admission, and is sent on the route
 * that `chooseRoute` picks. `queuedCall.ts` has the queued route, and `core/consumer/handle.ts` has the others.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../../BackendError.ts"
import { newIdentity } from "../../../base/encoding/identity.ts"
import * as Queue from "../../../queue/queue.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { guardOperation } from "../../../store/transaction/operationGuard.ts"
import { runTransaction, transact } from "../../../store/transaction/retries/retryLoop.ts"
import { AS_REQUEST } from "../../../store/transaction/retries/transactionState.ts"
import { cancelTimerTx, castLater, listTimers } from "../../api/timers.ts"
import type { InvalidTuid } from "../../definition/errors/errors.ts"
import type { CallMethod, CastInput, Definition, SendTerms } from "../../definition/model.ts"
import type { CastError } from "../../definition/types/api.ts"
import type * as Erased from "../../definition/types/erased.ts"
import { withAdmission } from "../../extensions/admission/admission.ts"
import { isHeldByGate, passGate } from "../../extensions/admission/pausedCalls.ts"
import type { Ticket } from "../../extensions/admission/ticket.ts"
import { changes } from "../../extensions/changes/changes.ts"
import { emit } from "../../features/events/emit.ts"
import { streamEvents } from "../../features/events/read.ts"
import { ServerKeys } from "../../storage/layout.ts"
import { withServer } from "../../storage/serverAccess.ts"
import { readCurrentState, readHeader, withServerIdentity } from "../../storage/state.ts"
import type { ClientTarget } from "../../storage/target.ts"
import { encodeTuid } from "../../storage/tuid.ts"
import { readResult } from "../steps/awaitResult.ts"
import type { CancelSignal } from "./cancellation.ts"
import { checkMessage, currentSendMetadata, encodeCasts, enqueueCasts } from "./enqueue.ts"
import { type OutgoingCall, runCall } from "./pendingCall.ts"
import { deliverQueued } from "./queuedCall.ts"
import { type CallOperation, type CallRunner, chooseRoute, getRunners } from "./route.ts"
import { checkSendOptions } from "./sendOptions.ts"
import { inSendSpan } from "./sendSpan.ts"

/** The runner of a handle, whose calls fail when `onStop` fires. */
export interface HandleRunner extends CallRunner {
  readonly onStop: CancelSignal<unknown>
}

/** Creates `call` or `priorityCall`. Without a handle, calls use the host and the guests of the tenant layer. */
export const makeCallMethod =
  (target: ClientTarget, operation: CallOperation, handle?: HandleRunner): CallMethod =>
  (tag, payload, timeoutMillis, terms) => {
    const checked = checkMessage(target, ["call"], operation, tag, payload, terms && inStoreTime(target, terms))
    if (Result.isFailure(checked)) return inSendSpan(Effect.fail(checked.failure), target, "call", tag)
    const send = (ticket: Ticket | undefined, remainingMillis: number) =>
      sendCall(target, operation, { checked: checked.success, timeoutMillis, remainingMillis, ticket }, handle)
    const admit = (remainingMillis: number) =>
      operation === "priorityCall"
        ? send(undefined, remainingMillis)
        : withAdmission(target, checked.success.message, remainingMillis, send, handle?.onStop)
    const reply = Effect.withFiber((fiber) =>
      isHeldByGate(target, fiber)
        ? Effect.flatMap(passGate(target, tag, timeoutMillis, handle?.onStop), admit)
        : admit(timeoutMillis)
    )
    return inSendSpan(reply, target, "call", tag)
  }

/** Corrects a deadline that was computed from a wrong clock. */
const inStoreTime = ({ tenant }: ClientTarget, terms: SendTerms): SendTerms =>
  terms.expiresMillis === undefined || !tenant.gate.isClockWrong
    ? terms
    : { ...terms, expiresMillis: terms.expiresMillis - tenant.backend.clockCheck!.offsetMillis }

const sendCall = (target: ClientTarget, operation: CallOperation, call: OutgoingCall, handle?: HandleRunner) => {
  const { route, runner } = chooseRoute(target, operation, findRunners(target, handle))
  if (runner !== undefined) return runner.send(target.keys.ref, route, call)
  return runCall(target, call, (pending) => deliverQueued(target, pending))
}

const findRunners = ({ definition, tenant }: ClientTarget, handle?: HandleRunner): ReadonlyArray<CallRunner> => {
  if (handle !== undefined) return [handle]
  return definition.hosted ? getRunners(tenant, definition.name) : []
}

/** Validates casts and enqueues them in one transaction. */
export const sendCasts = (target: ClientTarget, operation: string, messages: ReadonlyArray<CastInput>) => {
  const send = Effect.flatMap(currentSendMetadata(target), (metadata): Effect.Effect<void, CastError> => {
    const items = encodeCasts(target, operation, messages, metadata, () => newIdentity(target.tenant.backend))
    return Result.isFailure(items) ? Effect.fail(items.failure) : enqueueCasts(target, items.success)
  })
  const tag = operation === "castAll" ? undefined : messages[0]![0]
  return guardOperation(operation, inSendSpan(send, target, operation, tag))
}

/** Validates a tuid of the application and returns the server's keys. */
export const makeServerKeys = (
  definition: Definition,
  tenant: TenantRuntime,
  tuid: unknown
): Effect.Effect<ServerKeys, InvalidTuid> =>
  Effect.fromResult(
    Result.map(encodeTuid(definition, tuid), (stored) => new ServerKeys(tenant.prefix, stored, definition))
  )

/** Returns whether the server exists. */
export const exists = ({ keys, tenant }: ClientTarget): Effect.Effect<boolean, BackendError> =>
  runTransaction(tenant, (tx) => Effect.map(tx.get(keys.header), (header) => header !== undefined), AS_REQUEST)

const isLocked = (keys: ServerKeys) => Effect.map(readHeader(keys), (header) => header?.lock !== undefined)

/** Creates a client, or the part of a handle that a client also has. */
export const make = (
  target: ClientTarget,
  handle?: HandleRunner
): Erased.WithRawCalls<Erased.Client> => {
  const { definition, keys, tenant } = target
  return {
    call: makeCallMethod(target, "call", handle),
    cast: (tag: string, payload?: unknown, options?: unknown) => sendCasts(target, "cast", [[tag, payload, options]]),
    castAll: (messages: ReadonlyArray<CastInput>) => sendCasts(target, "castAll", messages),
    result: (key: string) =>
      Effect.flatMap(
        // The check accepts `undefined`, because a message need not have a key. It rejects `null`.
        Effect.fromResult(checkSendOptions(definition.name, { idempotencyKey: key ?? null }, 0)),
        (terms) => runTransaction(tenant, (tx) => readResult(target, tx, terms.key!), AS_REQUEST)
      ),
    castLater: (tag: string, ...args: ReadonlyArray<unknown>) => castLater(target, tag, args),
    cancelTimer: (id: unknown) =>
      transact(tenant, withServer(definition, keys.tuid, (access) => cancelTimerTx(access, id)), AS_REQUEST),
    emit: (event: unknown) => emit(target, event),
    events: (options?: unknown) => streamEvents(target, options),
    // Applications make a client for each request, so these effects are built only when they run.
    timers: Effect.suspend(() => listTimers(target)),
    queueLength: Effect.suspend(() => runTransaction(tenant, (tx) => Queue.length(tx, keys), AS_REQUEST)),
    locked: Effect.suspend(() => withServerIdentity(target, transact(tenant, isLocked(keys), AS_REQUEST))),
    state: Effect.suspend(() =>
      withServerIdentity(target, transact(tenant, readCurrentState(definition, keys), AS_REQUEST))
    ),
    changes: Stream.suspend(() => changes(target))
  }
}
