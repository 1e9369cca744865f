/**
 * Batch handlers, built on the single-job worker. The worker's per-job handler adds the job to a batch, waits for the
 * batch and returns that job's result. Leases, attempts, retries, dead jobs and shutdown therefore still work per job.
 *
 * Owner: one batcher per layer. A batch runs in its own fiber until it ends or all its jobs have left it. Closing
 * the layer's scope interrupts a batch only by interrupting its jobs. The worker does not wait indefinitely for a
 * handler that ignores interruption.
 *
 * 1. A batch starts when it has `maxJobs` jobs, when `maxWait` has passed since its first job joined, or when the
 *    worker shuts down. A job on its last attempt ends the wait too, because a crash would leave it dead without a
 *    start. At most `maxBatches` batches run concurrently. The worker claims jobs only for batches that can
 *    start without waiting for another batch to end.
 * 2. A job whose run is interrupted leaves its batch, and its result is ignored. A batch with no jobs left is
 *    interrupted. A cancel interrupts only a job whose batch has not started, because the batch may still succeed.
 *    A running batch is told to stop only when all its jobs are, because the others still need their work.
 * 3. A job that must run in isolation (`poisonIsolation.ts`) forms its own batch, because the worker claims no other
 *    job meanwhile.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import * as Result from "effect/Result"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { describeUnresolved } from "../../base/diagnostics/unresolved.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { runInChildFiber } from "../../base/telemetry/defects.ts"
import type { FinalData } from "../definition/finalData.ts"
import { PermanentFailure } from "../definition/retryErrors.ts"
import type { Job } from "../storage/job.ts"
import type { HandlerSignals } from "./handlerPool.ts"
import { BareValue, describeUnawaited, holdsFinalData } from "./handlerResult.ts"

/**
 * The result of one job in a batch. A success holds nothing, or `finalData(data)`. A failure fails that job's attempt.
 *
 * @since 0.1.0
 * @category models
 */
export type BatchResult<A> = Result.Result<FinalData<A> | void, unknown>

/** Runs a batch handler. A `void` result means that every job succeeded. `getSignal` creates the batch's signal. */
export type RunBatch<A, E> = (
  jobs: ReadonlyArray<Job<A>>,
  getSignal: () => AbortSignal
) => Effect.Effect<ReadonlyArray<BatchResult<A>> | void, E>

type MemberSignals = Pick<HandlerSignals, "interrupted" | "markUnstoppable">

interface BatchMember<A, E> {
  readonly job: Job<A>
  readonly result: Deferred.Deferred<FinalData<A> | void | BareValue, E>
  readonly signals: MemberSignals
  hasLeft: boolean
}

interface Batch<A, E> {
  readonly members: Array<BatchMember<A, E>>
  readonly ready: Latch.Latch
  isRunning: boolean
  fiber: Fiber.Fiber<unknown> | undefined
}

export interface BatchLimits {
  readonly maxJobs: number
  readonly maxWaitMillis: number
  readonly maxBatches: number
}

export class JobBatcher<A, E> {
  readonly #run: RunBatch<A, E>
  readonly #limits: BatchLimits
  readonly #stopping: Effect.Effect<void>
  #openBatch: Batch<A, E> | undefined
  #runningBatches = 0
  #runningJobs = 0

  constructor(run: RunBatch<A, E>, limits: BatchLimits, stopping: Effect.Effect<void>) {
    this.#stopping = stopping
    this.#run = run
    this.#limits = limits
  }

  /** The number of jobs that can run now, including those already running. */
  get capacity(): number {
    return this.#runningJobs + (this.#limits.maxBatches - this.#runningBatches) * this.#limits.maxJobs
  }

  get runningBatches(): number {
    return this.#runningBatches
  }

  /** Adds a job to the open batch, waits for the batch to end and returns the job's result. */
  run(job: Job<A>, isLastAttempt: boolean, signals: MemberSignals): Effect.Effect<FinalData<A> | void | BareValue, E> {
    return withFinalizer((addFinalizer, { context }) => {
      const member: BatchMember<A, E> = { job, result: Deferred.makeUnsafe(), signals, hasLeft: false }
      const batch = this.#openBatch ??
        { members: [], ready: Latch.makeUnsafe(false), isRunning: false, fiber: undefined }
      batch.members.push(member)
      this.#openBatch = batch
      const isFull = batch.members.length >= this.#limits.maxJobs
      if (isFull) this.#openBatch = undefined
      if (isFull || isLastAttempt) batch.ready.openUnsafe()
      batch.fiber ??= this.#forkBatch(batch, context)
      addFinalizer((exit) => Exit.hasInterrupts(exit) ? this.#leave(batch, member) : undefined)
      return Deferred.await(member.result)
    })
  }

  /**
   * Forks the batch's fiber. The fork must happen synchronously when the first job joins. Otherwise that job could be
   * interrupted before it forks, and the jobs that had joined meanwhile would never run.
   */
  #forkBatch(batch: Batch<A, E>, context: Context.Context<never>): Fiber.Fiber<unknown> {
    const isReady = Effect.raceAllFirst([batch.ready.await, this.#stopping, Effect.sleep(this.#limits.maxWaitMillis)])
    // Yield first, so that jobs that were claimed together join the same batch.
    return runForkClean(context)(
      Effect.yieldNow.pipe(Effect.andThen(isReady), Effect.andThen(this.#runBatch(batch)))
    )
  }

  #runBatch(batch: Batch<A, E>): Effect.Effect<unknown> {
    return Effect.exit(withFinalizer((addFinalizer) => {
      if (this.#openBatch === batch) this.#openBatch = undefined
      const members = batch.members.filter(({ hasLeft }) => !hasLeft)
      if (members.length === 0) return Effect.void
      batch.isRunning = true
      for (const { signals } of members) signals.markUnstoppable()
      this.#runningBatches++
      this.#runningJobs += members.length
      addFinalizer((exit) => {
        this.#finishBatch(batch, members, exit as Exit.Exit<unknown, E>)
      })
      const getSignal = () => whenAllAborted(members.map(({ signals }) => signals.interrupted()))
      return runInChildFiber(Effect.suspend(() => this.#run(members.map(({ job }) => job), getSignal)))
    }))
  }

  #finishBatch(batch: Batch<A, E>, members: ReadonlyArray<BatchMember<A, E>>, exit: Exit.Exit<unknown, E>): void {
    batch.isRunning = false
    this.#runningBatches--
    this.#runningJobs -= members.filter(({ hasLeft }) => !hasLeft).length
    const unresolved = Exit.isSuccess(exit) ? tryOr(() => findUnresolved(exit.value), undefined) : undefined
    for (const [index, { result }] of members.entries()) {
      const toExit = () => toJobExit<A, E>(exit, index, members.length, unresolved)
      Deferred.doneUnsafe(result, tryOr(toExit, UNREADABLE_RESULTS))
    }
  }

  /** Removes an interrupted job from its batch. */
  #leave(batch: Batch<A, E>, member: BatchMember<A, E>): Effect.Effect<void> {
    return Effect.suspend(() => {
      member.hasLeft = true
      if (batch.isRunning) this.#runningJobs--
      if (this.#openBatch === batch) batch.members.splice(batch.members.indexOf(member), 1)
      if (batch.members.some(({ hasLeft }) => !hasLeft)) return Effect.void
      if (this.#openBatch === batch) this.#openBatch = undefined
      return batch.fiber === undefined ? Effect.void : Fiber.interrupt(batch.fiber)
    })
  }
}

/** Returns a signal that is aborted as soon as all of `signals` are, with the reason of the last one. */
const whenAllAborted = (signals: ReadonlyArray<AbortSignal>): AbortSignal => {
  const controller = new AbortController()
  let remaining = signals.length
  for (const signal of signals) {
    const onAbort = () => {
      if (--remaining === 0) controller.abort(signal.reason)
    }
    if (signal.aborted) onAbort()
    else signal.addEventListener("abort", onAbort)
  }
  return controller.signal
}

const UNREADABLE_RESULTS = Exit.die(
  new PermanentFailure({ cause: "reading the results of the batch handler threw an exception" })
)

/** Examines every result, because each promise of `jobs.map(async …)` can be rejected. */
const findUnresolved = (results: unknown): string | undefined =>
  [results].flat().map((result) => describeUnresolved(result)).find((kind) => kind !== undefined)

/** Extracts one job's exit from the exit of its batch. */
const toJobExit = <A, E>(
  exit: Exit.Exit<unknown, E>,
  index: number,
  count: number,
  unresolved: string | undefined
): Exit.Exit<FinalData<A> | void | BareValue, E> => {
  if (Exit.isFailure(exit)) {
    // A batch handler that interrupts itself counts as failed, so the interruption becomes a defect.
    return Exit.failCause(
      Cause.hasInterruptsOnly(exit.cause) ? Cause.die(new Error("the batch was interrupted")) : exit.cause
    )
  }
  const results = exit.value
  if (results === undefined) return Exit.void
  const hasOneForEach = Array.isArray(results) && results.length === count
  const result: unknown = hasOneForEach ? results[index] : undefined
  if (!Result.isResult(result)) {
    if (unresolved !== undefined) return Exit.die(new PermanentFailure({ cause: describeUnawaited(unresolved) }))
    const rule =
      `a batch handler must return nothing, or one Result for each of its ${count} jobs, in the same order. ` +
      "A success holds nothing, or Jobs.finalData(data)"
    // Any of the jobs may be the one that has failed or has final data, so an operator must decide.
    const hasFailure = [results].flat().some((other) => Result.isResult(other) && Result.isFailure(other))
    return hasFailure || holdsFinalData(results)
      ? Exit.die(new PermanentFailure({ cause: rule }))
      : Exit.succeed(new BareValue(hasOneForEach ? result : results, rule))
  }
  return Result.isSuccess(result) ? Exit.succeed(result.success as FinalData<A> | void) : Exit.fail(result.failure as E)
}
