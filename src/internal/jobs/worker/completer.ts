/**
 * Turns the exit of a job's handler into an outcome (finish, fail or release), and writes the outcomes of many jobs in
 * one transaction of the worker. A _release_ returns the job to the queue without counting an attempt. A _completion_
 * is a job with an outcome that is yet to be written.
 *
 * Sharing a transaction must not let one job harm the others. If the store rejects one job's result, the whole batch
 * fails. Repeating that batch would never complete any of its jobs, so it is halved until that job is alone.
 *
 * Likewise, the end of any one job can conflict: with a server that requests its next durable action, with a new
 * dependent, or with a resubmit. A large batch would then rarely commit. After such a conflict, batches are therefore
 * written in small _groups_, each in a transaction of its own. The groups commit concurrently, so the worker keeps its rate.
 */
import * as Arr from "effect/Array"
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import { findWrapped } from "../../base/diagnostics/findWrapped.ts"
import { formatCause } from "../../base/diagnostics/formatError.ts"
import { BatchSize } from "../../base/runtime/batchSize.ts"
import type { WorkGate } from "../../store/tenant/workGate.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import type { Read } from "../../store/transaction/cache/reads.ts"
import { isConflict, isGateClosed, isStoreFailure, isUnstorable } from "../../store/transaction/failures/failures.ts"
import { lookAheadOnMiss } from "../../store/transaction/reads/lookAhead.ts"
import { type JobScope, type JobTypeModel, MAX_TIME_MILLIS } from "../definition/model.ts"
import { findRetryError, findRolloutError } from "../definition/retryErrors.ts"
import { isPermanentFailure, MAX_BATCH_BYTES, MAX_BATCH_JOBS } from "../storage/batchLimits.ts"
import { isIgnoredFailure, reportDroppedResult } from "../storage/failureEvents.ts"
import { wasCompletedLocally } from "../storage/job.ts"
import { isLeasedWith, leasedKeys, tryLoad } from "../storage/load.ts"
import { countOnCommit } from "../storage/metrics.ts"
import { Holds } from "../storage/readyKeys.ts"
import type { StoredJobRow } from "../storage/row.ts"
import { failAttempt, failWithRetry, finish, readForFailure, rejectResult, release } from "../storage/stateMachine.ts"
import { describeUnstorable, type Finish, judgeResult } from "./handlerResult.ts"
import { estimateIdBytes, type LeasedJob } from "./leases.ts"

export type HandlerOutcome =
  | Finish
  | { readonly _tag: "Fail"; readonly failure: unknown; readonly message: string; readonly isIgnored?: boolean }
  /** A failure whose retry is not left to the type's schedule. Without a delay, the job is dead. */
  | {
    readonly _tag: "FailDecided"
    readonly message: string
    readonly delayMillis: number | undefined
    readonly isIgnored?: boolean
  }
  /** A success whose result cannot be stored. */
  | { readonly _tag: "Reject"; readonly message: string }
  | { readonly _tag: "Release" }

/** The result of a handler that has durably ended its own lease, so that the worker has nothing to write or check. */
export const COMPLETED = Symbol.for("effect-dgen/jobs/completed")

export interface Completion {
  readonly leased: LeasedJob
  readonly outcome: HandlerOutcome
  /** Called when the outcome is durable, or when it will never be recorded. */
  readonly onSettled?: (wasRecorded: boolean) => void
}

/** Estimates the number of bytes that completing a job transfers: its id, its error, and its data. */
const estimateCompletionBytes = ({ leased, outcome }: Completion): number => {
  // The handler's result is merged with the stored fields that only a newer schema knows, so the stored data counts
  // too.
  const dataBytes = outcome._tag === "Finish" && outcome.data ? outcome.data.length + leased.dataBytes : 0
  // A failure reads the data, to compare it with that of earlier failures.
  const failureBytes = "message" in outcome ? outcome.message.length + leased.dataBytes : 0
  return estimateIdBytes(leased) + Math.max(leased.rewriteBytes, dataBytes) + failureBytes
}

/** The reason of the signals that a shutdown aborts. */
export const SHUTDOWN_REASON = new Error("the worker is shutting down")

/** The defect of a claimed job whose handler was not started, because the tenant is paused or the clock is wrong. */
export const NOT_STARTED = new Error("the tenant's work has stopped")

/**
 * Returns whether a handler has failed because its own tenant has stopped work, as in a pause. If `gate` is open, the
 * error came from another tenant. It then counts as a failure, because a released job would run again at once.
 */
const wasRefusedBy = (gate: WorkGate, cause: Cause.Cause<unknown>): boolean =>
  !gate.isOpen && findRetryError(cause) === undefined &&
  findWrapped(cause, (value): value is BackendError => isGateClosed(value)) !== undefined

/** Returns whether a handler has ended early because it was told of a shutdown. */
const hasObeyedStop = (cause: Cause.Cause<unknown>): boolean =>
  Cause.hasInterruptsOnly(cause) ||
  findWrapped(cause, (value): value is Error => value === SHUTDOWN_REASON) !== undefined

const reject = (message: string): HandlerOutcome => ({ _tag: "Reject", message })

/**
 * Returns the error that decides on the retry. A cause can have several, such as those of concurrent requests. A
 * `PermanentFailure` or `RetryAfter` wins, and then an error that is due to a rolling deploy.
 */
const decisiveError = (cause: Cause.Cause<unknown>): unknown => {
  const errors = cause.reasons.map((reason) => Cause.squash(Cause.fromReasons([reason])))
  return findRetryError(cause) ?? errors.find(findRolloutError) ?? Cause.squash(cause)
}

/** Converts a handler's exit to an outcome. If the worker has interrupted or stopped the handler, the job is released. */
export const toHandlerOutcome = (
  model: JobTypeModel,
  leased: LeasedJob,
  exit: Exit.Exit<unknown, unknown>,
  isStopping: boolean,
  gate: WorkGate
): HandlerOutcome => {
  if (Exit.isFailure(exit)) {
    const { cause } = exit
    const error = Cause.squash(cause)
    const isStopped = leased.interruptReason !== undefined || (isStopping && hasObeyedStop(cause))
    if (isStopped || isConflict(error) || error === NOT_STARTED || wasRefusedBy(gate, cause)) return { _tag: "Release" }
    return {
      _tag: "Fail",
      failure: decisiveError(cause),
      message: formatCause(cause),
      isIgnored: isIgnoredFailure(cause)
    }
  }
  return Result.getOrElse(judgeResult(model, leased.job.id, exit.value), reject)
}

const hasResult = ({ outcome }: Completion): boolean => outcome._tag === "Finish" && outcome.data !== undefined

/** Turns the completion of a handler that failed with a store error into a release, which counts no attempt. */
const releaseIfStoreFailed = (completion: Completion): Completion =>
  completion.outcome._tag === "Fail" && isStoreFailure(completion.outcome.failure)
    ? { ...completion, outcome: { _tag: "Release" } }
    : completion

/** Number of completions in a group. If one end in a hundred conflicts, about one group in twelve is repeated. */
const GROUP_SIZE = 8

/** Number of batches in a row without a conflict after which a batch is again written in one transaction. */
const CALM_BATCHES = 8

/**
 * The completions that a worker has yet to write. Their batches stay well below the size limit of a transaction, and halve
 * after each failure. A completion that always fails therefore ends up alone, and can be dropped.
 */
export class CompletionQueue {
  /** Whether the worker's latest transaction has failed. */
  hasFailed = false
  #waiting: Array<Completion> = []
  readonly #batchSize = new BatchSize(MAX_BATCH_JOBS)
  /** Number of further batches that are written in groups. */
  #groupedBatches = 0

  get isEmpty(): boolean {
    return this.#waiting.length === 0
  }

  add(completion: Completion): void {
    this.#waiting.push(completion)
  }

  /** Removes and returns the batch for one transaction. */
  take(): ReadonlyArray<Completion> {
    if (this.isEmpty) this.#batchSize.reset()
    let bytes = 0
    let count = 0
    for (const completion of this.#waiting) {
      bytes += estimateCompletionBytes(completion)
      const isFull = bytes > MAX_BATCH_BYTES || count >= this.#batchSize.limit
      if (isFull && count > 0) break
      count++
    }
    return this.#waiting.splice(0, count)
  }

  /**
   * Returns the groups in which a batch is written, or none if it takes one transaction. All jobs with dependents are
   * in one group, because they often have the same dependent, over which several groups would conflict.
   */
  split(batch: ReadonlyArray<Completion>): ReadonlyArray<ReadonlyArray<Completion>> {
    if (this.#groupedBatches === 0) return []
    const parents = batch.filter(({ leased }) => leased.hasDependents)
    const others = batch.filter(({ leased }) => !leased.hasDependents)
    if (others.length <= GROUP_SIZE) return []
    return [...Arr.chunksOf(others, GROUP_SIZE), ...parents.length > 0 ? [parents] : []]
  }

  /** Records that the end of a job has conflicted. */
  recordConflict(): void {
    this.#groupedBatches = CALM_BATCHES
  }

  /** Records how many of a batch's groups have failed. If half have, they probably conflict with each other. */
  recordGroups(count: number, failed: number): void {
    if (failed === 0) this.#groupedBatches--
    else this.#groupedBatches = 2 * failed < count ? CALM_BATCHES : 0
  }

  recordCommit(): void {
    this.hasFailed = false
    this.#batchSize.grow()
  }

  /**
   * Puts the batch of a failed transaction back. If a single job is at fault, returns its completion instead, and its
   * lease is left to expire. If only the job's result cannot be stored, the job is dead, because an expiry
   * would repeat a handler that has succeeded.
   */
  recordFailure(batch: ReadonlyArray<Completion>, cause: Cause.Cause<BackendError>): Completion | undefined {
    const isAtFault = this.hasFailed && batch.length === 1 && isPermanentFailure(cause)
    const isRejected = isAtFault && hasResult(batch[0]!) && isUnstorable(Cause.squash(cause))
    if (isRejected) {
      this.#waiting.unshift({ ...batch[0]!, outcome: reject(describeUnstorable(Cause.squash(cause))) })
    }
    if (!isAtFault) this.#waiting.unshift(...batch)
    if (isStoreFailure(Cause.squash(cause))) this.#waiting = this.#waiting.map(releaseIfStoreFailed)
    if (batch.length > 0) this.#batchSize.shrink(batch.length)
    this.hasFailed = true
    return isAtFault && !isRejected ? batch[0] : undefined
  }
}

const completeJob = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, outcome: HandlerOutcome) => {
  if (outcome._tag === "Finish") {
    const { data, error } = outcome
    const finished = finish(jobScope, id, row, data, error)
    return error === undefined ? finished : Effect.andThen(reportDroppedResult(jobScope, id, row, error), finished)
  }
  if (outcome._tag === "Release") return release(jobScope, id, row)
  if (outcome._tag === "Reject") return rejectResult(jobScope, id, row, outcome.message)
  if (outcome._tag === "Fail") {
    if (jobScope.tx.isLookAhead) return readForFailure(jobScope, id, row)
    return failWithRetry(jobScope, id, row, outcome.failure, outcome.message, outcome.isIgnored)
  }
  const retryAt = outcome.delayMillis === undefined
    ? undefined
    : Math.min(MAX_TIME_MILLIS, Math.ceil(jobScope.tx.timeMillis + Math.max(0, outcome.delayMillis)))
  return failAttempt(jobScope, id, row, { error: outcome.message, isIgnored: outcome.isIgnored, retryAt })
}

/**
 * Returns what a completion usually reads: the job's row, its lease, the row in `Holds` that says whether other jobs
 * with its concurrency key are waiting for it to stop, and what its type reads at the end of a job.
 */
const readsOfCompletion = ({ keys, model, tx }: JobScope, { leased, outcome }: Completion): ReadonlyArray<Read> => {
  const { concurrencyKey, job, token } = leased
  const reads: Array<Read> = [...leasedKeys(keys, job.id, token)]
  if (concurrencyKey !== undefined) reads.push(Holds.of(keys).pack([concurrencyKey]))
  if (outcome._tag === "Finish" && model.readsOfEnd !== undefined) reads.push(...model.readsOfEnd(tx, job.data))
  return reads
}

export const prefetchCompletions = (jobScope: JobScope, completions: ReadonlyArray<Completion>): Effect.Effect<void> =>
  jobScope.tx.prefetch(() => completions.flatMap((completion) => readsOfCompletion(jobScope, completion)))

/**
 * Writes the outcome of each completion. It skips and returns those whose lease was lost.
 *
 * The end of an attempt can read further keys, for example those of the job's dependents, or its large data after a
 * failure. To save a round trip per job, a _look-ahead_ then runs the remaining completions only to fetch their keys.
 */
export const completeJobs = Effect.fnUntraced(function*(
  jobScope: JobScope,
  completions: ReadonlyArray<Completion>
): Effect.fn.Return<ReadonlyArray<Completion>> {
  yield* prefetchCompletions(jobScope, completions)
  const skipped: Array<Completion> = []
  let finished = 0
  let started = 0
  lookAheadOnMiss(jobScope.tx, jobScope.model, () => {
    const rest = completions.slice(started - 1)
    return started < completions.length && rest.length > 1
      ? () => withAttempt((tx) => completeJobs({ ...jobScope, tx }, rest))
      : undefined
  })
  for (const completion of completions) {
    started++
    const row = yield* tryLoad(jobScope, completion.leased.job.id)
    if (!isLeasedWith(row, completion.leased.token)) {
      skipped.push(completion)
      continue
    }
    // The handler completed the job itself, yet the job is still leased. The store has therefore lost that commit, with
    // the handler's other writes in it, and the job must run again.
    const outcome: HandlerOutcome = wasCompletedLocally(completion.leased.token)
      ? { _tag: "Release" }
      : completion.outcome
    yield* completeJob(jobScope, completion.leased.job.id, row, outcome)
    if (outcome._tag === "Finish") finished++
  }
  yield* countOnCommit(jobScope.tx, jobScope.model.type, "finished", finished)
  return skipped
})
