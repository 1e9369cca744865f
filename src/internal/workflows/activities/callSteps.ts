/**
 * The two transactions of a `DgenWorkflow.call`: one sends its message, and the other withdraws it. Each commits with its
 * step, like an `activityTx`, so it happens exactly once.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import * as Activity from "effect/workflow/Activity"
import type * as Tuple from "../../../Tuple.ts"
import { deriveIdentity } from "../../base/encoding/identity.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { type Round, toReplyName, toSendingName, toWithdrawalName } from "../../executions/callNames.ts"
import { deliver, fromLibrary, type ReplyAddress } from "../../executions/replies.ts"
import { toWorkflowCallId } from "../../queue/workflowCalls.ts"
import { enqueueWorkflowCall } from "../../server/core/client/enqueue.ts"
import { checkMessage } from "../../server/core/client/outgoingMessage.ts"
import type { Definition } from "../../server/definition/model/model.ts"
import { withServer } from "../../server/storage/layout/serverAccess.ts"
import * as OpenCalls from "../../server/storage/rows/openCalls.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { type Transaction, withAttempt } from "../../store/transaction/attempt/service.ts"
import { CurrentFinalizer, storedNameOf } from "../run/finalizers.ts"
import type { Run } from "../run/runState.ts"
import { readEntry } from "../storage/layout.ts"
import { type CallTarget, Receipt, replyOf, withdrawCall } from "../storage/serverCalls.ts"
import { transactionalActivity } from "./activities.ts"

/** What a call sends, and to whom. */
export interface Request {
  readonly definition: Definition
  readonly tuid: Tuple.Tuple
  readonly target: CallTarget
  readonly payload: unknown
}

/**
 * An error of `execute` is a defect, unless the step can wait for its end, as it does for a full queue. The `attempt` of a
 * carried message need not be that of the fiber (`carriedCalls.ts`).
 */
const runStep = <A, E>(
  name: string,
  attempt: number,
  success: Schema.Codec<A, unknown>,
  execute: Effect.Effect<A, E, Transaction>
): Effect.Effect<A> =>
  transactionalActivity(
    { name, success, error: Schema.Never, execute },
    ({ path, produce, run, task }) => run.tasks.transact(task, path, produce)
  ).pipe(Effect.provideService(Activity.CurrentAttempt, attempt)) as unknown as Effect.Effect<A>

const replyAddressOf = ({ address, lease }: Run, round: Round): ReplyAddress => ({
  ...address,
  startedAt: lease.state!.startedAt,
  reply: toReplyName(round)
})

/** Enqueues the message of a round, and writes its open call. */
export const send = (
  run: Run,
  round: Round,
  { definition, payload, target, tuid }: Request
): Effect.Effect<Receipt> => {
  const execute = withServer(
    definition,
    tuid,
    Effect.fnUntraced(function*(access) {
      const { server, tx } = access
      const checked = yield* Effect.fromResult(
        checkMessage(server, ["call"], "DgenWorkflow.call", target.message, payload)
      )
      const caller = replyAddressOf(run, round)
      // Like an idempotency key, the first part must survive a restore of the store, and so omits the start time.
      const ofName = deriveIdentity(run.salt, caller.workflow, caller.id, "call", round.name)
      const id = toWorkflowCallId(ofName, deriveIdentity(ofName, caller.startedAt, caller.reply))
      // A retry by the tools of release 0.2 deletes this step, although its message was sent.
      const earlier = yield* allReads([
        readEntry(tx, run.address, "history", replyOf(round)),
        OpenCalls.read(tx, server.keys, id),
        tx.prefetch(() => OpenCalls.keysToRead(tx, server.keys, id))
      ])
      if (earlier[0] === undefined && earlier[1] === undefined) yield* enqueueWorkflowCall(access, id, checked, caller)
      const finalizer = yield* CurrentFinalizer
      return { ...target, id, ...finalizer && { finalizer: storedNameOf(finalizer) } }
    })
  )
  return runStep(toSendingName(round), round.attempt, Receipt, execute)
}

/** Makes the reply of a round arrive: at once, unless the call's locked handler has yet to end. */
export const withdraw = (run: Run, round: Round, receipt: Receipt): Effect.Effect<void> => {
  const execute = withAttempt(Effect.fnUntraced(function*(tx: Attempt) {
    if (yield* withdrawCall(tx, receipt)) return
    // The call normally has its reply, which then stays. Otherwise its open call is damaged, or release 0.2 has killed the server.
    const killed = fromLibrary({ reason: "ServerKilled", mayHaveRun: true })
    yield* deliver(tx, replyAddressOf(run, round), killed)
  }))
  // A compensation that is given up starts no step. It must still withdraw, because the operator may do its work by hand.
  const step = runStep(toWithdrawalName(round), round.attempt, Schema.Void, execute)
  return Effect.provideService(step, CurrentFinalizer, undefined)
}
