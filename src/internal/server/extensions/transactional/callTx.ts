/**
 * `callTx` handles one call inside the caller's transaction, so that several servers change atomically, as in a
 * transfer between two accounts. The server that handles the call is the callee. Its handler runs in the ordinary
 * message pipeline, as a batch of one.
 *
 * The caller can catch the call's error and still commit, so a failed call must undo its own writes and no others (1).
 * And if A's handler called B, and B's handler called A, the inner call would see A's old state, and the outer handler
 * would then overwrite its result (3).
 *
 * Owner: the caller's transaction attempt. The callee's `ServerInstance` exists only for the call.
 *
 * 1. While the call runs, the transaction's other fibers are suspended, and a failure rolls back its writes
 *    (`exclusiveSection`). So it takes effect completely or not at all, and concurrent calls of one transaction run one
 *    at a time. Only the callee's state and header are fetched beforehand, so those reads can overlap.
 * 2. A calling handler has a restricted context, its sandbox, which keeps it pure. The call runs with the full context
 *    of the transaction instead, and the callee's handler gets a sandbox of its own.
 * 3. A call to a server whose handler is already running in the transaction is a defect.
 * 4. The transaction can run again, so the callee's log lines are not written at once. They are added to those of a
 *    calling handler, or else written when the transaction has its result.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import * as Result from "effect/Result"
import * as Tracer from "effect/Tracer"
import { TransactionTooLarge } from "../../../../BackendError.ts"
import type { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import { InvalidOption } from "../../../base/diagnostics/invalidOption.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { CurrentWork, isNewRequest } from "../../../base/scheduling/workClass.ts"
import { logError } from "../../../base/telemetry/logging.ts"
import { telemetrySettings } from "../../../base/telemetry/settings.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exclusiveSection } from "../../../store/transaction/attempt/exclusiveSection.ts"
import { CurrentAttempt, withAttempt } from "../../../store/transaction/attempt/service.ts"
import { abortBody, SPLIT_ADVICE } from "../../../store/transaction/failures/failures.ts"
import { leaveBody, refuseBody } from "../../../store/transaction/guards/bodyGuard.ts"
import {
  type CheckedMessage,
  checkMessage,
  identifyMessage,
  roundTripPayload
} from "../../core/client/outgoingMessage.ts"
import { inSendSpan } from "../../core/client/sendSpan.ts"
import { calleeStateErrors, isRejectedState } from "../../core/handlers/backpressure.ts"
import type { HandlerCrash } from "../../core/handlers/invoke.ts"
import { CurrentInvoker, type HandlerInvoker } from "../../core/handlers/purity.ts"
import { make, NO_SIDE_EFFECTS, type ServerInstance, type UnreadableState } from "../../core/instance/instance.ts"
import { decodeHeaderOrUnreadable, likelyStateReads } from "../../core/instance/record.ts"
import { applyMessages } from "../../core/pipeline/apply.ts"
import { finishTransaction } from "../../core/pipeline/finish.ts"
import { recordHistory } from "../../core/pipeline/history.ts"
import { type Batch, BatchProgress, type Delivery } from "../../core/pipeline/model.ts"
import * as Replies from "../../core/replies/replyCodec.ts"
import { HandlerCrashed, ImpureHandler, Locked } from "../../definition/errors/errors.ts"
import type { Behaviour, Options } from "../../definition/model/model.ts"
import { record } from "../../definition/telemetry/metrics.ts"
import { prefetchHistory } from "../../features/history/storage.ts"
import { serverIdentity, ServerKeys } from "../../storage/layout/layout.ts"
import { restoreCurrentServer } from "../../storage/layout/serverAccess.ts"
import type { Recipient } from "../../storage/layout/target.ts"
import { declareState, undeclaredStateReads } from "../../storage/manifest/manifest.ts"
import { decodeError, isFreeOfData, withServerIdentity } from "../../storage/state/state.ts"
import { AttemptStates } from "./attemptStates.ts"

/** The pipeline reads only these options of a callee, which never locks, stops or runs an action. */
const CALLEE_OPTIONS = { cache: true, isAdaptive: true } as Options

/**
 * Maximum number of servers that one transaction calls. Calling more would take about the transaction's whole time
 * limit. The count makes a bulk import fail early. It also bounds a transaction that the application commits itself,
 * which has no time limit.
 */
const MAX_CALLEES = 5_000

const failTooManyCallees = (tx: Attempt, { name }: Behaviour["definition"]): Effect.Effect<never> => {
  const message = `${name}: a transaction can use callTx on at most ${MAX_CALLEES} servers. ${SPLIT_ADVICE}`
  tx.fail(new TransactionTooLarge({ message }))
  return abortBody(tx)
}

/**
 * Fails the transaction of a new request while the tenant's gate is closed: the tenant is paused, or the clock is
 * wrong. A handler or job that is already running may still call, so that it can finish. A job of another tenant whose
 * gate is open is refused, because that tenant keeps starting new jobs.
 */
const refuseIfGateClosed = (tx: Attempt, fiber: Fiber.Fiber<unknown, unknown>): Effect.Effect<void> => {
  const { gate } = tx.keyspace as TenantRuntime
  if (fiber.getRef(CurrentInvoker) !== undefined || gate.isOpen) return Effect.void
  if (!isNewRequest(fiber) && fiber.getRef(CurrentWork)?.gate.isOpen !== true) return Effect.void
  return Effect.flatMapEager(gate.isOpenIn(tx), (isOpen) => {
    if (isOpen) return Effect.void
    tx.fail(gate.refusal.reason)
    return abortBody(tx)
  })
}

/** Implements `behaviour.callTx` for a valid tuid. */
export const callTx = (
  behaviour: Behaviour,
  tuid: Tuple.Tuple,
  tag: string,
  payload: unknown
): Effect.Effect<unknown, unknown, Transaction> =>
  withAttempt((tx) => {
    const { definition } = behaviour
    // The keys are cached, and the caller may change its array.
    const recipient = { definition, keys: new ServerKeys(tx.prefix, Tuple.unpack(Tuple.pack(tuid)), definition) }
    const call = Effect.flatMapEager(
      Effect.fromResult(checkCall(recipient, tag, payload)),
      (checked) =>
        Effect.withFiber((fiber) =>
          Effect.flatMapEager(
            refuseIfGateClosed(tx, fiber),
            () => runCall(tx, fiber.context, behaviour, recipient.keys, checked)
          )
        )
    )
    return inSendSpan(call, recipient, "callTx", tag)
  })

type CheckedCall = CheckedMessage & { readonly payload: unknown }

const checkCall = (recipient: Recipient, tag: string, payload: unknown): Result.Result<CheckedCall, unknown> =>
  Result.flatMap(checkMessage(recipient, ["call"], "callTx", tag, payload), (checked): Result.Result<any, unknown> => {
    const problem = validateTransactional(recipient, checked)
    if (problem !== undefined) {
      return Result.fail(new InvalidOption({ ...serverIdentity(recipient), tag, option: "tag", problem }))
    }
    return Result.map(roundTripPayload(recipient, checked, undefined), (decoded) => ({ ...checked, ...decoded }))
  })

/** Returns the reason why `callTx` cannot send a call, if there is one. */
const validateTransactional = ({ definition }: Recipient, { message }: CheckedMessage): string | undefined => {
  if (!definition.hosted) return "callTx needs a hosted definition. Define it with hosted: true"
  if (!message.transactional) return "callTx cannot send this call. Define it with transactional: true"
  return undefined
}

const runCall = (
  tx: Attempt,
  callerContext: Context.Context<never>,
  behaviour: Behaviour,
  keys: ServerKeys,
  call: CheckedCall
): Effect.Effect<unknown, unknown> => {
  const { definition } = behaviour
  const caller = Context.get(callerContext, CurrentInvoker)
  const cycle = caller && findCycle(caller, { definition, keys }, "callTx", call.message.tag)
  if (cycle !== undefined) return Effect.die(cycle)
  const context = caller === undefined ? leaveBody(callerContext) : leaveSandbox(tx, caller, callerContext)
  const states = AttemptStates.of(tx)
  if (states.callees.add(keys.prefixString).size > MAX_CALLEES) return failTooManyCallees(tx, definition)
  const server = make({
    definition,
    behaviour,
    keys: states.get(definition, keys)?.keys ?? keys,
    context,
    tenant: tx.keyspace as TenantRuntime,
    effects: NO_SIDE_EFFECTS,
    options: CALLEE_OPTIONS,
    isForCallTx: true
  })
  server.cache.copy(states.get(definition, keys))
  const progress = new BatchProgress()
  let batchWithErrorReply: Batch | undefined
  const handleAndLog = withAttempt(() => {
    const restore = restoreCurrentServer(tx)
    const reply = Effect.catch(handleCall(server, tx, call, progress), (failure) => {
      if (failure._tag === "ErrorReply") batchWithErrorReply = failure.batch
      // A calling handler is refused by its invoker.
      const defect = failure._tag === "Crash" && caller === undefined ? Cause.squash(failure.cause) : undefined
      if (isInstanceOf(defect, ImpureHandler)) refuseBody(callerContext, defect)
      return toCallerFailure(server, tx, failure)
    })
    return Effect.onExitPrimitive(reply, () => {
      restore()
      if (caller === undefined) tx.onResult.push(() => progress.logs.flush())
      else progress.logs.flush()
      return undefined
    })
  })
  const prefetch = allReads([
    tx.prefetch(
      () => [
        server.keys.header,
        server.keys.backoff,
        ...undeclaredStateReads(tx, definition),
        ...likelyStateReads(server, tx)
      ]
    ),
    prefetchHistory(tx, server)
  ])
  return Effect.flatMapEager(prefetch, () => {
    const scheduler = caller?.scheduler ?? tx.scheduler!
    const run = exclusiveSection(tx, scheduler, context as Context.Context<Transaction>, handleAndLog)
    if (definition.history === 0) return run
    // The history records an error reply after its rollback, because the caller may catch the error and commit.
    return Effect.tapError(
      run,
      () => batchWithErrorReply === undefined ? Effect.void : recordHistory(batchWithErrorReply)
    )
  })
}

/** Returns the defect for a call to a server whose handler is running, or for a read of its state. */
export const findCycle = (
  caller: HandlerInvoker,
  callee: Recipient,
  operation: string,
  tag?: string
): TypeError | undefined => {
  const chain: Array<HandlerInvoker> = []
  for (let invoker: HandlerInvoker | undefined = caller; invoker !== undefined; invoker = invoker.caller) {
    chain.unshift(invoker)
    const { definition, keys } = invoker.server
    if (definition.name !== callee.definition.name) continue
    if (!Tuple.equalsBytes(Tuple.pack(keys.tuid), callee.keys.ref.packed)) continue
    const steps = [...chain, { server: callee, tag: tag ?? operation }].map(({ server, tag }) =>
      `${formatServer(server)} "${tag}"`
    )
    const remedy = tag === undefined
      ? "Use the state that the handler receives"
      : "Return the new state from that handler, or send a cast"
    const cause = `a handler of this server is already running in the transaction: ${steps.join(" -> ")}`
    return new TypeError(`${formatServer(callee)}: ${operation} forms a cycle, because ${cause}. ${remedy}`)
  }
  return undefined
}

const formatServer = (server: HandlerInvoker["server"]): string => Object.values(serverIdentity(server)).join(" ")

/** Returns the transaction's context, with the span and the telemetry of the calling handler. */
const leaveSandbox = (tx: Attempt, caller: HandlerInvoker, sandbox: Context.Context<never>): Context.Context<never> =>
  Context.mergeAll(
    Context.add(caller.context, CurrentAttempt, tx),
    Context.makeUnsafe<never>(telemetrySettings(sandbox)),
    Context.pick(CurrentInvoker, Tracer.ParentSpan)(sandbox as Context.Context<Tracer.ParentSpan>)
  )

/** A reply that undoes its call. */
class ErrorReply {
  readonly _tag = "ErrorReply"
  readonly error: unknown
  readonly batch: Batch
  constructor(error: unknown, batch: Batch) {
    this.batch = batch
    this.error = error
  }
}

const handleCall = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  { data, message, payload }: CheckedCall,
  progress: BatchProgress
): Effect.fn.Return<unknown, ErrorReply | Locked | HandlerCrash | UnreadableState, Transaction> {
  const { definition, keys } = server
  const states = AttemptStates.of(tx)
  // A concurrent call may have changed the state since the prefetch.
  server.cache.copy(states.get(definition, keys))
  tx.hasTransactionalCalls = true
  tx.contendFor(keys, "read")
  const headerBytes = yield* tx.get(keys.header)
  const header = headerBytes && (yield* decodeHeaderOrUnreadable(headerBytes))
  if (header?.lock !== undefined) {
    return yield* new Locked({ ...serverIdentity(server), tag: message.tag, operation: "callTx" })
  }
  const id = identifyMessage(tx, server, { data, message })
  const delivery: Delivery = {
    input: { id, message, payload, attempt: 1, caller: undefined, trace: undefined, timer: undefined, key: undefined },
    data
  }
  const source = { kind: "transaction", next: (index: number) => index === 0 ? delivery : undefined } as const
  const batch = yield* applyMessages(server, tx, yield* Effect.context<never>(), header, source, progress)
  const reply = Replies.decode(server, message, batch.applied[0]!.reply!, false)
  if (Exit.isFailure(reply)) return yield* Effect.fail(new ErrorReply(Cause.squash(reply.cause), batch))
  const { saved } = yield* finishTransaction(batch)
  if (saved.stored !== undefined) states.set({ definition, keys, record: saved, isContended: server.cache.isContended })
  if (saved.header.version !== batch.loaded.header.version) yield* declareState(tx, definition)
  return reply.value
})

/**
 * Logs why the callee's state is unreadable, and returns an error without those details, because they can quote a state
 * that belongs to another customer. An error that only names versions or fields is returned as it is.
 */
const withoutData = (server: ServerInstance, tx: Attempt, { error }: UnreadableState): StateError => {
  if (isFreeOfData(error)) return error
  const log = logError(`${formatServer(server)}: callTx cannot read the stored state`, error)
  tx.onResult.push(() => runForkClean(server.context)(log))
  return decodeError(error.reason, "the log has the details")
}

/** Converts the failure of a call into the caller's error, or into the caller's defect if the callee crashed. */
const toCallerFailure = (
  server: ServerInstance,
  tx: Attempt,
  failure: ErrorReply | Locked | HandlerCrash | UnreadableState
): Effect.Effect<never, unknown> => {
  switch (failure._tag) {
    case "Locked":
      return Effect.fail(failure)
    case "ErrorReply":
      // The reply cannot be decoded.
      if (isInstanceOf(failure.error, HandlerCrashed)) return Effect.die(failure.error)
      tx.onResult.push(() => record(server, server.metrics.outcomes.error, 1))
      return Effect.fail(failure.error)
    case "Unreadable":
      return Effect.mapError(withServerIdentity(server, Effect.fail(withoutData(server, tx, failure))), (error) => {
        calleeStateErrors.add(error)
        return error
      })
    case "Crash":
      // A `blockage` is a temporary obstacle, such as a full queue. It would only delay a queued message, so the caller
      // gets an error and not a defect.
      if (failure.blockage !== undefined) return Effect.fail(failure.blockage.error)
      // A crash drops the callee's cached state. A look-ahead is only a trial run that finds keys to prefetch, so its crash
      // counts only if it has failed the real attempt, as a change of the state in place does.
      if (!tx.isLookAhead || tx.realAttempt?.isAborted()) AttemptStates.of(tx).evict(server.keys)
      return withServerIdentity(server, Effect.fail(Cause.squash(failure.cause))).pipe(
        Effect.catchIf(isRejectedState, Effect.fail, Effect.die)
      )
  }
}
