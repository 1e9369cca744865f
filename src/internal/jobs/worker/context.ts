/**
 * What a handler gets besides its job.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import { transact } from "../../transaction/retryLoop.ts"
import type {
  Halt,
  InvalidData,
  InvalidId,
  InvalidOption,
  JobNotFound,
  JobTooLarge,
  UndecodableData
} from "../definition/errors.ts"
import type { JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import * as Dependencies from "../operations/dependencies.ts"
import { update, updateProgress } from "../operations/operations.ts"
import type { Job } from "../storage/job.ts"
import type { HandlerSignals } from "./worker.ts"

/**
 * What a handler gets besides its job.
 *
 * @since 0.1.0
 * @category models
 */
export interface HandlerContext<in out A> {
  /** Aborted when the handler is interrupted, because the lease is lost or the worker stops: for foreign code. */
  readonly signal: AbortSignal
  /**
   * Aborted when the worker is told to stop: the handler has `grace` left before it is interrupted. For foreign code, as
   * a place to save progress or to end early; `stopping` says the same.
   */
  readonly stopSignal: AbortSignal
  /** Ends when the worker is told to stop. */
  readonly stopping: Effect.Effect<void>
  /** Writes new data in a transaction of its own; subscribers see it. */
  readonly update: (data: A) => Effect.Effect<void, Halt | InvalidOption | InvalidData | JobTooLarge | BackendError>
  /** The same with data that is computed from the stored data. */
  readonly updateProgress: (
    change: (data: A) => A
  ) => Effect.Effect<void, Halt | InvalidOption | InvalidData | JobTooLarge | UndecodableData | BackendError>
  /** The jobs that this one waited for, and how they ended. */
  readonly parents: Effect.Effect<
    ReadonlyArray<Dependencies.Parent>,
    JobNotFound | InvalidId | BackendError
  >
  /** Those of a definition, with what they left when they finished. */
  readonly results: <B>(
    definition: Dependencies.TypedDefinition<B>
  ) => Effect.Effect<
    ReadonlyArray<Dependencies.ParentResult<B>>,
    JobNotFound | UndecodableData | InvalidId | InvalidOption | BackendError
  >
}

const SignalsKey = Symbol("effect-dgen/jobs/signals")

interface HasSignals {
  readonly [SignalsKey]: HandlerSignals
}

/** One for all runs: a getter in an object's literal would cost each a hidden class of its own, collected late. */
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

/** What a handler gets; most of it is made when it asks for it. */
export const makeHandlerContext = <A>(
  { tenant }: JobTypeRuntime,
  model: JobTypeModel,
  job: Job<A>,
  signals: HandlerSignals,
  stopping: Effect.Effect<void>
): HandlerContext<A> => {
  const context: Omit<HandlerContext<A>, "signal" | "stopSignal"> & HasSignals = {
    stopping,
    update: (data) => Effect.asVoid(transact(tenant, update(model, job, data))),
    updateProgress: (change) => Effect.asVoid(transact(tenant, updateProgress(model, job, change))),
    parents: Effect.suspend(() => transact(tenant, Dependencies.parents(model, job.id))),
    results: (definition) => transact(tenant, Dependencies.results(model, job.id, definition)),
    [SignalsKey]: signals
  }
  return Object.defineProperties(context, SIGNAL_GETTERS) as unknown as HandlerContext<A>
}
