/**
 * Decides when a call to a server that runs in this process is handled inline, in one transaction, and when it falls
 * back to the queue, which takes two. The base class, `DirectBatcher`, collects the waiting calls and runs their
 * transactions. It asks the methods below whether to try, and what to do after a commit or a failure.
 *
 * An inline call must not overtake the queue: a caller who casts `add` and then calls `get` must see the addition.
 *
 * 1. The calls run only if the queue is empty and the server is not locked. Otherwise they are `Blocked`, and are all
 *    enqueued, in order. The queue is checked with a snapshot read, so a concurrently enqueued message is ordered after
 *    them.
 * 2. If many calls are blocked by a queue that is handled one message at a time, they first wait in memory for it to
 *    drain. Otherwise each answered caller would enqueue its next call, the queue would never be empty, and the calls
 *    would never share a transaction again.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type { BackendError } from "../../../../BackendError.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../../store/transaction/cache/reads.ts"
import { isConflict } from "../../../store/transaction/failures/failures.ts"
import { recordRetry } from "../../definition/telemetry/metrics.ts"
import type { CheckedMessage } from "../client/outgoingMessage.ts"
import { cancelOnEnd } from "../consumer/shutdown.ts"
import { isEnded, type ServerInstance } from "../instance/instance.ts"
import { likelyStateReads } from "../instance/record.ts"
import type { FinishedBatch } from "../pipeline/model.ts"
import { Blocked, type Diagnosis, DirectBatcher } from "./directBatch.ts"
import type { ServerStatus } from "./directReads.ts"
import { enqueueUnlessKilled, refuseAfterStop, type Sender } from "./directResult.ts"

/** Number of concurrent calls of one process from which they wait for the queue to drain. */
const MANY_CALLS = 8

/** Waiting calls are enqueued after this many checks of the queue: in all, or with the same message at its head. */
const MAX_CHECKS = 512
const MAX_CHECKS_OF_SAME_HEAD = 16

class InlineCalls extends DirectBatcher {
  readonly keepsQueueOrder = true
  /** Set while the calls wait for the queue to drain (2). `head` identifies its first message at the latest check. */
  #drainWait: { readonly head: string; readonly checks: number; readonly checksOfSameHead: number } | undefined =
    undefined

  /** Returns whether a new call goes straight to the queue, because an inline attempt would be wasted. */
  skipsAttempt({ key }: CheckedMessage): boolean {
    const { hasBacklog, hostServices, occupancy } = this.server
    // `hasBacklog` means that the server had queued messages or a lock when this process last looked.
    if (hasBacklog && !this.#mayWaitForDrain()) return true
    // A host at `maxActions` starts no handler.
    if (hostServices?.actionLimit.isReached === true) return true
    // `occupancy` counts messages towards `maxQueueLength`. If the server seems full, the enqueue checks the store.
    return occupancy?.needsStoreCheck(key) === true
  }

  cancelOnStop<A>(reply: Effect.Effect<A, unknown>): Effect.Effect<A, unknown> {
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
    // handle them one by one. A call is also retried if `callTx` can write the same server (`reservation.ts`).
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
    this.#drainWait = undefined
  }

  protected onFailed(batch: ReadonlyArray<Sender>, diagnosis: Diagnosis): void {
    // `settle` and `sendToQueue` take calls out of the batcher. Any others run again in the next batch.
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
   * Whether (2) applies. With `isAdaptive`, the consumer itself handles queued calls in batches, so waiting gains
   * nothing.
   */
  #mayWaitForDrain(): boolean {
    return !this.server.options.isAdaptive && this.callsInProgress >= MANY_CALLS
  }

  #onBlocked({ head }: Blocked): void {
    this.server.hasBacklog = true
    const previous = this.#drainWait
    this.#drainWait = undefined
    if (head === undefined || !this.#mayWaitForDrain()) return this.sendToQueue(this.senders)

    const checks = (previous?.checks ?? 0) + 1
    const checksOfSameHead = previous?.head === head ? previous.checksOfSameHead + 1 : 1
    if (checks >= MAX_CHECKS || checksOfSameHead >= MAX_CHECKS_OF_SAME_HEAD) return this.sendToQueue(this.senders)
    this.#drainWait = { head, checks, checksOfSameHead }
    this.server.wakeIdle?.()
  }

  /** While the queue drains, the consumer must get the chance to ask first for the server's mutex. */
  protected override withMutex(batch: Effect.Effect<void>): Effect.Effect<void> {
    const run = super.withMutex(batch)
    return this.#drainWait === undefined ? run : Effect.andThen(Effect.yieldNow, run)
  }
}

export const inlineCallsOf = memoize((server: ServerInstance): DirectBatcher => new InlineCalls(server))
