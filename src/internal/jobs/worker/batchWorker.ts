/**
 * Handlers of several jobs at once, on top of a worker that runs one at a time: each job's run waits for the batch that it
 * is in, and ends with its own result. So leases, attempts, retries, deaths and stops are those of each job.
 *
 * Owner: one a layer. A batch runs in a fiber of its own until it ends, or all have left it; so it does when the layer's scope
 * closes, and its worker does not wait for ever for a handler that goes on all the same.
 *
 * 1. A batch begins when it has `maxJobs`, `maxWait` after its first job came, or when the worker stops. No more than
 *    `batches` run together: the worker takes jobs for batches that can begin, and none that would have to wait for the end
 *    of another one.
 * 2. A job whose run is interrupted leaves its batch: its result is not looked at. A batch that all have left is
 *    interrupted.
 * 3. A job that should run alone (poisonIsolation.ts) is a batch of its own: its worker takes nothing beside it.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import * as Result from "effect/Result"
import { tryOr } from "../../diagnostics/formatValue.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"
import { runInChildFiber } from "../../telemetry/defects.ts"
import type { Job } from "../storage/job.ts"

/**
 * What the handler of a batch says of one job: success with final data or nothing, or the error of a failed attempt.
 *
 * @since 0.1.0
 * @category models
 */
export type BatchResult<A> = Result.Result<A | void, unknown>

/** Runs the handler of a batch; nothing instead of results means that all of them ended well. */
export type RunBatch<A, E> = (
  jobs: ReadonlyArray<Job<A>>
) => Effect.Effect<ReadonlyArray<BatchResult<A>> | void, E>

interface BatchMember<A, E> {
  readonly job: Job<A>
  readonly result: Deferred.Deferred<A | void, E>
  hasLeft: boolean
}

interface Batch<A, E> {
  readonly members: Array<BatchMember<A, E>>
  readonly full: Latch.Latch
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

  /** So many jobs can run now, those included that do (1). */
  get capacity(): number {
    return this.#runningJobs + (this.#limits.maxBatches - this.#runningBatches) * this.#limits.maxJobs
  }

  /** The run of one job: ends when its batch does, with its own result. */
  run(job: Job<A>): Effect.Effect<A | void, E> {
    return withFinalizer((addFinalizer, { context }) => {
      const member: BatchMember<A, E> = { job, result: Deferred.makeUnsafe(), hasLeft: false }
      const batch = this.#openBatch ?? { members: [], full: Latch.makeUnsafe(false), isRunning: false, fiber: undefined }
      batch.members.push(member)
      this.#openBatch = batch
      if (batch.members.length >= this.#limits.maxJobs) {
        this.#openBatch = undefined
        batch.full.openUnsafe()
      }
      batch.fiber ??= this.#forkBatch(batch, context)
      addFinalizer((exit) => Exit.hasInterrupts(exit) ? this.#leave(batch, member) : undefined)
      return Deferred.await(member.result)
    })
  }

  /** In the step in which its first job comes: that may be interrupted before its next, when others have joined. */
  #forkBatch(batch: Batch<A, E>, context: Context.Context<never>): Fiber.Fiber<unknown> {
    const isReady = Effect.raceAllFirst([batch.full.await, this.#stopping, Effect.sleep(this.#limits.maxWaitMillis)])
    // jobs that were taken together join first
    return Effect.runForkWith(context)(Effect.yieldNow.pipe(Effect.andThen(isReady), Effect.andThen(this.#runBatch(batch))))
  }

  #runBatch(batch: Batch<A, E>): Effect.Effect<unknown> {
    return Effect.exit(withFinalizer((addFinalizer) => {
      if (this.#openBatch === batch) this.#openBatch = undefined
      const members = batch.members.filter(({ hasLeft }) => !hasLeft)
      if (members.length === 0) return Effect.void
      batch.isRunning = true
      this.#runningBatches++
      this.#runningJobs += members.length
      addFinalizer((exit) => void this.#finishBatch(batch, members, exit as Exit.Exit<unknown, E>))
      return runInChildFiber(Effect.suspend(() => this.#run(members.map(({ job }) => job))))
    }))
  }

  #finishBatch(batch: Batch<A, E>, members: ReadonlyArray<BatchMember<A, E>>, exit: Exit.Exit<unknown, E>): void {
    batch.isRunning = false
    this.#runningBatches--
    this.#runningJobs -= members.filter(({ hasLeft }) => !hasLeft).length
    for (const [index, { result }] of members.entries()) {
      Deferred.doneUnsafe(result, tryOr(() => toJobExit<A, E>(exit, index, members.length), UNREADABLE_RESULTS))
    }
  }

  /** (2) */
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

const UNREADABLE_RESULTS = Exit.die(new Error("a batch handler gave results that throw when they are read"))

/** The end of one job's run. */
const toJobExit = <A, E>(
  exit: Exit.Exit<unknown, E>,
  index: number,
  count: number
): Exit.Exit<A | void, E> => {
  if (Exit.isFailure(exit)) {
    // an interruption that came from within is a failure like any other
    return Exit.failCause(
      Cause.hasInterruptsOnly(exit.cause) ? Cause.die(new Error("the batch was interrupted")) : exit.cause
    )
  }
  const results = exit.value
  if (results === undefined) return Exit.void
  const result: unknown = Array.isArray(results) && results.length === count ? results[index] : undefined
  if (!Result.isResult(result)) {
    return Exit.die(
      new Error(`a batch handler must return nothing, or a Result for each of its ${count} jobs, in their order`)
    )
  }
  return Result.isSuccess(result) ? Exit.succeed(result.success as A | void) : Exit.fail(result.failure as E)
}
