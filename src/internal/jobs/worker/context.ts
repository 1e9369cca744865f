/**
 * Builds the `HandlerContext`, through which a job's handler saves its progress, reads the results of its parents and
 * learns that it should stop.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import type { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import type { Halt, InvalidData, JobNotFound, JobTooLarge, ResultLost, UndecodableData } from "../definition/errors.ts"
import type { JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import * as Dependencies from "../operations/dependencies.ts"
import { update, updateProgress } from "../operations/operations.ts"
import type { Job } from "../storage/job.ts"
import type { HandlerSignals } from "./handlerPool.ts"

/**
 * The second argument of a job handler.
 *
 * @since 0.1.0
 * @category models
 */
export interface HandlerContext<in out A> {
  /**
   * Aborted when the handler is interrupted because the job was cancelled or removed, the lease was lost or the worker is
   * shutting down, and when the handler has failed, as after an `Effect.timeout`. Pass it to non-Effect code such as
   * `fetch`. After a cancel, its `reason` is `Jobs.Cancelled`.
   */
  readonly signal: AbortSignal
  /**
   * Aborted when the worker starts to shut down. The handler then has `shutdownGrace` before it is interrupted. To stop early,
   * save the progress with `update`, and then throw: `stopSignal.throwIfAborted()`. A handler that fails with the signal's
   * `reason`, also as the `cause` of another error, is released without using an attempt. **One that returns has finished the job.**
   */
  readonly stopSignal: AbortSignal
  /**
   * Completes when the worker starts to shut down. To stop early, save the progress and then end with `Effect.interrupt`, which
   * releases the job without using an attempt.
   */
  readonly stopping: Effect.Effect<void>
  /**
   * Replaces the job's data in a separate transaction. Subscribers see the change. A call counts as progress: a job
   * without any is logged after 30 seconds, and is the problem `slowJob` after a minute.
   */
  readonly update: (data: A) => Effect.Effect<void, Halt | InvalidData | JobTooLarge | BackendError>
  /** Like `update`, but computes the new data from the stored data. */
  readonly updateProgress: (
    change: (data: A) => A
  ) => Effect.Effect<void, Halt | InvalidData | JobTooLarge | UndecodableData | BackendError>
  /** Reads the job's parents and their outcomes. */
  readonly parents: Effect.Effect<
    ReadonlyArray<Dependencies.Parent>,
    JobNotFound | InvalidOption | BackendError
  >
  /** Reads the job's parents of one job type, with the final data of those that finished, like the type's `results`. */
  readonly results: <B>(
    definition: Dependencies.ParentType<B>
  ) => Effect.Effect<
    ReadonlyArray<Dependencies.ParentResult<B>>,
    JobNotFound | ResultLost | UndecodableData | InvalidOption | BackendError
  >
}

const SignalsKey = Symbol.for("effect-dgen/jobs/signals")

interface HasSignals {
  readonly [SignalsKey]: HandlerSignals
}

/**
 * Getters shared by all contexts. Getters in an object literal would give each context its own V8 hidden class, which
 * is garbage-collected late.
 */
const SIGNAL_GETTERS: PropertyDescriptorMap & ThisType<HasSignals> = {
  signal: {
    configurable: true,
    enumerable: true,
    get() {
      return this[SignalsKey].interrupted()
    }
  },
  stopSignal: {
    configurable: true,
    enumerable: true,
    get() {
      return this[SignalsKey].stopping()
    }
  }
}

/** Tells the worker that a cancel must not interrupt the handler with this context, and must wait for its result. */
export const markUnstoppable = (context: object): void => (context as HasSignals)[SignalsKey].markUnstoppable()

/** Creates a handler's context. The signals and the reads are lazy. */
export const makeHandlerContext = <A>(
  { tenant }: JobTypeRuntime,
  model: JobTypeModel,
  job: Job<A>,
  signals: HandlerSignals,
  stopping: Effect.Effect<void>
): HandlerContext<A> => {
  const context: Omit<HandlerContext<A>, "signal" | "stopSignal"> & HasSignals = {
    stopping,
    update: (data) => transact(tenant, update(model, job, data)).pipe(Effect.asVoid),
    updateProgress: (change) =>
      transact(tenant, updateProgress(model, job, change), { runsUserCode: true }).pipe(Effect.asVoid),
    parents: Effect.suspend(() => transact(tenant, Dependencies.parents(model, job.id))),
    results: (definition) => transact(tenant, Dependencies.results(model, job.id, definition)),
    [SignalsKey]: signals
  }
  return Object.defineProperties(context, SIGNAL_GETTERS) as unknown as HandlerContext<A>
}
