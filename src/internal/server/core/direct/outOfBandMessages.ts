/**
 * Runs `priorityCall`, `priorityCast` and `info`. These _out-of-band_ messages must reach a server that has a backlog
 * or is locked, so they run in their sender's process and overtake the queue.
 *
 * The base class, the _batcher_, collects the waiting messages (each a `Sender`) and handles them in one transaction.
 * This subclass decides what happens to a message that cannot run yet. An inline call would be enqueued, but these
 * messages wait and are submitted again.
 *
 * 1. The messages are retried until they commit or the retry loop gives up.
 * 2. A message whose locked handler or actions would exceed its host's `maxLocked` or `maxActions` writes nothing. It
 *    waits for a permit of that limit outside the batcher, so that it delays no other message.
 * 3. Only a closed work gate blocks the messages: the tenant is paused, or this process's clock is wrong. Their senders
 *    then wait outside the batcher too.
 */
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { memoize } from "effect/Function"
import { withFinalizer } from "../../../base/runtime/withFinalizer.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../../store/transaction/cache/reads.ts"
import { recordRetry } from "../../definition/telemetry/metrics.ts"
import { cancelOnEnd } from "../consumer/shutdown.ts"
import type { ServerInstance } from "../instance/instance.ts"
import type { Limit } from "../instance/limit.ts"
import { likelyStateReads } from "../instance/record.ts"
import { CurrentExecution } from "../instance/reentrancy.ts"
import type { FinishedBatch } from "../pipeline/model.ts"
import { Blocked, type Diagnosis, DirectBatcher } from "./directBatch.ts"
import type { DirectFailure, MessageProgress, Sender } from "./directResult.ts"

class OutOfBandMessages extends DirectBatcher {
  readonly keepsQueueOrder = false

  /** No message goes to the queue without an attempt to run it here. */
  skipsAttempt(): boolean {
    return false
  }

  cancelOnStop<A>(reply: Effect.Effect<A, unknown>): Effect.Effect<A, unknown> {
    return cancelOnEnd(this.server, reply)
  }

  protected runBatch(): Effect.Effect<void> {
    const { server } = this
    return this.transact(this.nextBatch(), {
      runsUserCode: true,
      // These messages do not wait behind the calls of an overloaded process.
      workClass: "interactive",
      onRetry: (error) => recordRetry(server, error)
    })
  }

  stateReads(tx: Attempt): ReadonlyArray<Read> {
    return likelyStateReads(this.server, tx)
  }

  /** Neither queued messages nor a lock are an obstacle. */
  protected findObstacle(): Effect.Effect<undefined> {
    return Effect.undefined
  }

  /** `Blocked` means that the transaction has found the gate closed, and has handled no message (3). */
  protected onCommitted(result: FinishedBatch | Blocked): void {
    if (!(result instanceof Blocked)) return
    const gateOpened = cancelOnEnd(this.server, this.server.tenant.gate.whenOpen(Effect.void))
    const senders = [...this.senders]
    this.senders.clear()
    for (const sender of senders) {
      const submitAgain = () => {
        sender.result = Deferred.makeUnsafe()
        return this.submit(sender)
      }
      Deferred.doneUnsafe(sender.result, Effect.flatMap(gateOpened, submitAgain))
    }
  }

  /** `AtLimit` means that the batch's first message needs a permit (2). */
  protected onFailed(batch: ReadonlyArray<Sender>, diagnosis: Diagnosis): void {
    if (diagnosis._tag !== "AtLimit") return this.reportDiagnosis(batch, diagnosis)
    const sender = batch[0]!
    const wasWaiting = this.senders.delete(sender)
    // The sender's own fiber waits for the permit, so that its timeout ends that wait.
    if (wasWaiting) Deferred.doneUnsafe(sender.result, this.#submitWithPermit(sender, diagnosis.error.limit))
  }

  /** Waits for a permit, and then adds the message to a batch again. */
  #submitWithPermit(sender: Sender, limit: Limit): Effect.Effect<MessageProgress, DirectFailure> {
    return withFinalizer((setFinalizer) => {
      const permit = limit.makePermit()
      sender.permit = permit
      sender.result = Deferred.makeUnsafe()
      // If the sender is itself an action, it does not count towards `maxActions` while it waits. It could otherwise
      // hold the very permit that it waits for.
      const includeInLimit = Context.get(sender.context, CurrentExecution)?.excludeFromLimit?.()
      setFinalizer(() => {
        limit.waiters.delete(permit)
        includeInLimit?.()
      })
      const acquired = Deferred.makeUnsafe<void>()
      const wake = () => {
        if (permit.tryAcquire()) Deferred.doneUnsafe(acquired, Exit.void)
        else limit.addWaiter(permit, wake)
      }
      limit.addWaiter(permit, wake)
      return Effect.flatMap(cancelOnEnd(this.server, Deferred.await(acquired)), () => this.submit(sender))
    })
  }
}

export const outOfBandMessagesOf = memoize((server: ServerInstance): DirectBatcher => new OutOfBandMessages(server))
