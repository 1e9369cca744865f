/**
 * Decides when a call to a server that runs in this process is handled inline, in one transaction, and when it falls
 * back to the queue, which takes two. `DirectBatcher` runs the transactions.
 *
 * An inline call must not overtake the queue: a caller who casts `add` and then calls `get` must see the addition.
 *
 * 1. The calls run only if the queue is empty and the server is not locked. Otherwise they are all enqueued, in order.
 *    The queue is checked with a snapshot read, so a concurrently enqueued message is ordered after them.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type { BackendError } from "../../../../BackendError.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { isConflict } from "../../../store/transaction/failures.ts"
import type { Read } from "../../../store/transaction/reads/reads.ts"
import { recordRetry } from "../../definition/metrics.ts"
import type { CheckedMessage } from "../client/enqueue.ts"
import { cancelOnEnd } from "../consumer/shutdown.ts"
import { isEnded, type ServerInstance } from "../instance/instance.ts"
import { likelyStateReads } from "../instance/record.ts"
import type { FinishedBatch } from "../pipeline/model.ts"
import { Blocked, type Diagnosis, DirectBatcher } from "./directBatch.ts"
import type { ServerStatus } from "./directReads.ts"
import { enqueueUnlessKilled, refuseAfterStop, type Sender } from "./directResult.ts"

/** Number of concurrent calls of one process from which they wait for the queue to drain. */
const MANY_CALLS = 8

/** Maximum number of times that waiting calls check the queue, in total and for one head of the queue. */
const MAX_CHECKS = 512
const MAX_CHECKS_PER_HEAD = 16

class InlineCalls extends DirectBatcher {
  readonly keepsQueueOrder = true
  /** The checks of the queue, while the calls wait for it to drain. */
  #drain: { readonly head: string; readonly checks: number; readonly headChecks: number } | undefined = undefined

  skipsAttempt({ key }: CheckedMessage): boolean {
    const { hasBacklog, hostServices, occupancy } = this.server
    if (hasBacklog && !this.#mayWaitForDrain()) return true
    // A host at `maxActions` starts no handler.
    if (hostServices?.actionLimit.isReached === true) return true
    // `occupancy` counts messages towards `maxQueueLength`. If the server seems full, the enqueue checks the store.
    return occupancy?.needsStoreCheck(key) === true
  }

  awaitReply<A>(reply: Effect.Effect<A, unknown>): Effect.Effect<A, unknown> {
    return cancelOnEnd(this.server, reply)
  }

  protected runBatch(): Effect.Effect<void> {
    const { server } = this
    if (isEnded(server)) {
      this.settle([...this.senders], (sender) => refuseAfterStop(server, sender))
      return Effect.void
    }
    const batch = this.nextBatch()
    // A lone call that conflicts is enqueued. Several calls are retried, because the queue of a started server would
    // handle them one by one. So is a call that contends with transactional calls (`reservation.ts`).
    const isRetried = this.senders.size > 1 || server.definition.hasTransactionalCalls
    if (!isRetried) return this.transact(batch, { runsUserCode: true, workClass: "call", maxAttempts: 1 })
    const onRetry = (error: BackendError) => this.#recordAttempt(batch, error)
    return this.transact(batch, { runsUserCode: true, workClass: "call", onRetry })
  }

  stateReads(tx: Attempt): ReadonlyArray<Read> {
    return likelyStateReads(this.server, tx)
  }

  protected findObstacle(_tx: Attempt, { header, queueHead }: ServerStatus): Effect.Effect<Blocked | undefined> {
    if (header?.lock !== undefined) return Effect.succeed(new Blocked())
    if (queueHead !== undefined) return Effect.succeed(new Blocked(Bytes.toLatin1(queueHead)))
    this.server.occupancy?.recordStored(0)
    return Effect.undefined
  }

  protected onCommitted(result: FinishedBatch | Blocked): void {
    if (result instanceof Blocked) return this.#onBlocked(result)
    // If the batch has acquired the lock, the next calls would be blocked.
    this.server.hasBacklog = result.acquired !== undefined
    this.#drain = undefined
  }

  protected onFailed(batch: ReadonlyArray<Sender>, diagnosis: Diagnosis): void {
    if (diagnosis._tag === "AtLimit") return this.sendToQueue(batch.slice(0, 1))
    if (diagnosis._tag !== "Recoverable") return this.reportDiagnosis(batch, diagnosis)
    this.#recordAttempt(batch, diagnosis.error)
    const runsAgain = isConflict(diagnosis.error) && this.senders.size > 1
    if (runsAgain) return
    this.settle(batch, (sender) => enqueueUnlessKilled(this.server, sender))
  }

  #recordAttempt(batch: ReadonlyArray<Sender>, error: BackendError): void {
    recordRetry(this.server, error)
    for (const sender of batch) sender.wasAttempted = true
  }

  // --- The wait for a draining queue ---

  /**
   * Many concurrent calls to a server that handles its queue one by one wait in memory until that queue is empty.
   * Otherwise each answered caller would enqueue its next call, and the calls would never form batches again.
   */
  #mayWaitForDrain(): boolean {
    return !this.server.options.isAdaptive && this.callsInProgress >= MANY_CALLS
  }

  #onBlocked({ head }: Blocked): void {
    this.server.hasBacklog = true
    const previous = this.#drain
    this.#drain = undefined
    if (head === undefined || !this.#mayWaitForDrain()) return this.sendToQueue(this.senders)

    const checks = (previous?.checks ?? 0) + 1
    const headChecks = previous?.head === head ? previous.headChecks + 1 : 1
    if (checks >= MAX_CHECKS || headChecks >= MAX_CHECKS_PER_HEAD) return this.sendToQueue(this.senders)
    this.#drain = { head, checks, headChecks }
    this.server.wakeIdle?.()
  }

  /** While the queue drains, the consumer must get the chance to ask first for the server's mutex. */
  protected override withMutex(batch: Effect.Effect<void>): Effect.Effect<void> {
    const run = super.withMutex(batch)
    return this.#drain === undefined ? run : Effect.andThen(Effect.yieldNow, run)
  }
}

export const inlineCallsOf = memoize((server: ServerInstance): DirectBatcher => new InlineCalls(server))
