/**
 * Lets a _guest_, a process that has a server's handlers but is not its host, run its own calls to that server. That
 * saves the trip through the queue. But several writers of one server conflict, so a guest enqueues its calls for the
 * host whenever the server is busy. `DirectBatcher` runs the transactions, and this subclass decides when to try one.
 *
 * 1. The calls run only if the queue is empty, the server is not locked, and its state is small and needs no migration
 *    (`admitGuest`).
 * 2. A guest does not retry a transaction. If it certainly did not commit, all waiting calls (`senders`) are enqueued
 *    as if they were new: nothing is logged, and `maxQueueLength` applies.
 * 3. Only the host runs locked handlers, and actions that are not durable. A call that may lock does not come here
 *    (`api/route.ts`). A handler that requests such an action aborts the transaction with `GuestCrash`. If it
 *    keeps doing so, most later calls of that message are enqueued at once (`attemptBackoff.ts`).
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type { BackendError } from "../../../BackendError.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../store/transaction/cache/reads.ts"
import { isConflict } from "../../store/transaction/failures/failures.ts"
import type { CheckedMessage } from "../core/client/outgoingMessage.ts"
import type { OutgoingCall } from "../core/client/pendingCall.ts"
import { Blocked, type Diagnosis, DirectBatcher } from "../core/direct/directBatch.ts"
import type { ServerStatus } from "../core/direct/directReads.ts"
import type { Sender } from "../core/direct/directResult.ts"
import { sendDirect } from "../core/direct/localSend.ts"
import { isEnded, type ServerInstance } from "../core/instance/instance.ts"
import { GuestCrash } from "../core/pipeline/failures.ts"
import type { FinishedBatch } from "../core/pipeline/model.ts"
import { recordRetry } from "../definition/telemetry/metrics.ts"
import type { Stored } from "../state/codec.ts"
import { backoffOf } from "./attemptBackoff.ts"
import { admitGuest, guestReads, recordStateSize } from "./guest.ts"

/** A guest leaves a server to its host, which can batch the calls, while it has this many calls or a recent conflict. */
const BUSY_CALL_COUNT = 4
const RECENT_CONFLICT_MILLIS = 250

class GuestCalls extends DirectBatcher {
  readonly keepsQueueOrder = true
  protected override readonly isGuest = true
  /** The monotonic time of the latest conflict. */
  #conflictMillis: number | undefined = undefined

  /** Returns whether the call goes straight to the queue. */
  skipsAttempt({ message }: CheckedMessage): boolean {
    const { definition, occupancy } = this.server
    // `occupancy` counts the messages that wait in this process, and remembers the length of the stored queue. A guest
    // does not see that queue shrink, so it uses only the count.
    if ((occupancy?.waiting ?? 0) >= definition.maxQueueLength) return true
    // A call must not overtake those that already wait.
    if (this.senders.size > 0) return false
    return this.#isServerBusy() || backoffOf(this.server, message.tag).skipsNext()
  }

  /** Cancels nothing: the reply comes from the host, so the call goes on when the guest stops. */
  cancelOnStop<A>(reply: Effect.Effect<A, unknown>): Effect.Effect<A, unknown> {
    return reply
  }

  protected runBatch(): Effect.Effect<void> {
    if (isEnded(this.server) || this.#isServerBusy()) {
      this.sendToQueue(this.senders)
      return Effect.void
    }
    return this.transact(this.nextBatch(), { runsUserCode: true, workClass: "call", maxAttempts: 1 })
  }

  stateReads(tx: Attempt): ReadonlyArray<Read> {
    return guestReads(this.server, tx)
  }

  protected findObstacle(tx: Attempt, { header, queueHead }: ServerStatus): Effect.Effect<Blocked | undefined> {
    if (header?.lock !== undefined || queueHead !== undefined) return Effect.succeed(new Blocked())
    return Effect.mapEager(admitGuest(this.server, tx, header), (isAdmitted) => {
      if (!isAdmitted) return new Blocked()
      this.server.occupancy?.recordStored(0)
      return undefined
    })
  }

  protected onCommitted(result: FinishedBatch | Blocked): void {
    if (result instanceof Blocked) return this.sendToQueue(this.senders)
    for (const { delivery, handled } of result.applied) {
      // The handler of a duplicate has not run, so it proves nothing.
      if (handled !== undefined) backoffOf(this.server, delivery.input.message.tag).reset()
    }
    recordStateSize(this.server, (result.saved.stored as Stored<unknown> | undefined)?.size)
  }

  protected onFailed(batch: ReadonlyArray<Sender>, { error }: Diagnosis): void {
    if (error._tag === "BackendError") {
      // The calls could run twice if they were enqueued.
      if (error.isMaybeCommitted) return this.reportDiagnosis(batch, { _tag: "Fatal", error })
      this.#recordFailure(error)
    }
    if (error instanceof GuestCrash) backoffOf(this.server, error.tag!).recordAction()
    this.sendToQueue(this.senders)
  }

  #recordFailure(error: BackendError): void {
    recordRetry(this.server, error)
    if (isConflict(error)) this.#conflictMillis = this.#now()
    // On a slow link, the first rows of a large state can keep the header from arriving. The next attempt reads none.
    if (error.reason._tag === "TransactionTooOld") recordStateSize(this.server, Infinity)
  }

  #isServerBusy(): boolean {
    if (this.callsInProgress >= BUSY_CALL_COUNT) return true
    return this.#conflictMillis !== undefined && this.#now() - this.#conflictMillis < RECENT_CONFLICT_MILLIS
  }

  #now(): number {
    return monotonicMillis(Context.get(this.server.context, Clock.Clock))
  }
}

const guestCallsOf = memoize((server: ServerInstance): DirectBatcher => new GuestCalls(server))

/** Sends a guest's call. Like a client's call, it needs only the tenant layer, and does not fail when the guest stops. */
export const sendAsGuest = (server: ServerInstance, call: OutgoingCall): Effect.Effect<unknown, unknown> => {
  // The ticket is the call's place under this process's limits on calls in progress.
  if (call.ticket !== undefined) call.ticket.isGuest = true
  return sendDirect(guestCallsOf(server), call)
}
