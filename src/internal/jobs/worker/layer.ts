/**
 * A worker as a layer: its options checked, its loops started, its end prepared.
 */
import * as Cause from "effect/Cause"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Schedule from "effect/Schedule"
import type * as Scope from "effect/Scope"
import * as Tracer from "effect/Tracer"
import type { Tenant } from "../../../Tenant.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { suspendUserEffect } from "../../telemetry/defects.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { traced } from "../../telemetry/tracing.ts"
import { captureContext, guardContext } from "../../telemetry/userContext.ts"
import { withTenantScope } from "../../tenant/lifetime.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { InvalidOption, render } from "../definition/errors.ts"
import { isCount, type JobTypeModel, parseDurationMillis, requireOptions } from "../definition/model.ts"
import { startMaintenance } from "../maintenance/rescuer.ts"
import { type JobTypeRuntime, acquireTypeRuntime } from "../maintenance/typeRuntime.ts"
import type { Job } from "../storage/job.ts"
import { writeJobManifest } from "../storage/manifest.ts"
import { JobBatcher, type BatchLimits, type BatchResult } from "./batchWorker.ts"
import { type HandlerContext, makeHandlerContext } from "./context.ts"
import { type WorkerCapacity, type RunHandler, type HandlerSignals, Worker } from "./worker.ts"

/** More handlers than this in one worker are a mistake: each holds a lease that has to be renewed. */
const MAX_CONCURRENCY = 10_000

/** Handlers have so long to end when their worker's scope closes: less than supervisors wait before they kill. */
const DEFAULT_SHUTDOWN_GRACE = Duration.seconds(10)

const DEFAULT_MAX_JOBS = 100

/** Long enough for jobs that come one after another, short enough for who waits for one. */
const DEFAULT_MAX_WAIT = Duration.millis(100)

/**
 * How a worker runs.
 *
 * @since 0.1.0
 * @category models
 */
export interface WorkerOptions {
  /** So many jobs this worker runs together: 1 if absent. */
  readonly concurrency?: number | undefined
  /** How long handlers may go on when the layer's scope closes: 10 seconds if absent. */
  readonly shutdownGrace?: Duration.Input | undefined
  /** Instead of the definition's `retry`, for the jobs of this worker. */
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
  /**
   * Instead of the definition's `maxAttempts`, for the jobs of this worker, and for those whose silent holders this
   * process notices while the worker is open (the one opened last, if several are).
   */
  readonly maxAttempts?: number | undefined
}

/**
 * How a worker runs that gets several jobs at once. `concurrency` says how many batches run together.
 *
 * @since 0.1.0
 * @category models
 */
export interface BatchWorkerOptions extends WorkerOptions {
  /** So many jobs are one batch at the most: 100 if absent. */
  readonly maxJobs?: number | undefined
  /** A batch that is not full begins so long after its first job came: 100 ms if absent, 0 for at once. */
  readonly maxWait?: Duration.Input | undefined
}

/**
 * What the handler of a batch gets besides its jobs.
 *
 * @since 0.1.0
 * @category models
 */
export interface BatchContext {
  /** Ends when the worker is told to stop: the handler has `grace` left before it is interrupted. */
  readonly stopping: Effect.Effect<void>
}

interface WorkerConfig {
  readonly model: JobTypeModel
  readonly concurrency: number
  readonly graceMillis: number
}

const parseWorkerOptions = (model: JobTypeModel, options: WorkerOptions): Effect.Effect<WorkerConfig, InvalidOption> => {
  const invalid = (option: string, problem: string) =>
    Effect.fail(new InvalidOption({ type: model.type, option, problem }))
  const { concurrency = 1, shutdownGrace = DEFAULT_SHUTDOWN_GRACE, maxAttempts = model.maxAttempts, retry = model.retry } = options
  if (!isCount(concurrency) || concurrency > MAX_CONCURRENCY) {
    return invalid("concurrency", `must be a whole number from 1 to ${MAX_CONCURRENCY}`)
  }
  const graceMillis = parseDurationMillis(shutdownGrace)
  if (graceMillis === undefined) return invalid("shutdownGrace", "must be a duration")
  if (!isCount(maxAttempts)) return invalid("maxAttempts", "must be a whole number of at least 1, or Infinity")
  const hasNoOverrides = options.retry === undefined && options.maxAttempts === undefined
  if (!Schedule.isSchedule(retry)) return invalid("retry", "must be a Schedule")
  return Effect.succeed({ model: hasNoOverrides ? model : { ...model, maxAttempts, retry }, concurrency, graceMillis })
}

const requireFunction = (model: JobTypeModel, handler: unknown): Effect.Effect<void, InvalidOption> =>
  typeof handler === "function"
    ? Effect.void
    : Effect.fail(new InvalidOption({ type: model.type, option: "handler", problem: "must be a function" }))

const tryWriteManifest = (runtime: JobTypeRuntime, model: JobTypeModel): Effect.Effect<void> =>
  Effect.catchCause(transact(runtime.tenant, writeJobManifest(model)), (cause) =>
    Cause.hasInterruptsOnly(cause)
      ? Effect.void
      : logWarning(
        `the record of jobs of type ${render(model.type)} was not written: tools do not show their data`,
        cause
      ))

/** A worker from here to the end of the scope; `makeRun` gets what ends when a stop is coming. Runs have the present services. */
const startWorker = Effect.fnUntraced(function*<E, R>(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  config: WorkerConfig,
  capacity: WorkerCapacity,
  makeRun: (stopping: Effect.Effect<void>) => (job: Job<any>, signals: HandlerSignals) => Effect.Effect<unknown, E, R>
) {
  const workerModel = config.model
  const jobType = render(workerModel.type)
  // a store that does not answer must not hold up the worker
  yield* Effect.forkScoped(Effect.interruptible(tryWriteManifest(runtime, workerModel)))
  const run: RunHandler<E> = (job, trace, signals) => {
    const id = render(job.id)
    const logged = Effect.annotateLogs(runOne(job, signals) as Effect.Effect<unknown, E>, { job: id, jobType })
    return traced(logged, "Jobs/run", () => ({
      attributes: { type: jobType, id, attempt: job.attempt },
      root: true,
      links: trace === undefined ? [] : [{ span: Tracer.externalSpan(trace), attributes: {} }]
    }))
  }
  const worker = new Worker(runtime, workerModel, run, capacity, guardContext(captureContext(yield* Effect.context<R>())))
  const runOne = makeRun(worker.stopping)
  runtime.setDefaultModel(model)
  yield* runtime.registerWorker(workerModel)
  yield* startMaintenance(runtime)
  yield* worker.register
  for (const loop of worker.loops) {
    yield* Effect.forkScoped(Effect.interruptible(keepRunning("jobs", `the worker of ${jobType}`, loop)))
  }
  // finalizers run last to first: the loops go on until the end has been prepared
  yield* Effect.addFinalizer(() => worker.drain(config.graceMillis))
}, (effect, runtime) => withTenantScope(runtime.tenant, effect))

/** The layer of a worker: it runs from when it is built until its scope closes. */
export const layerWorker = <A, E, R>(
  model: JobTypeModel,
  handler: (job: Job<A>, context: HandlerContext<A>) => Effect.Effect<A | void, E, R>,
  input?: WorkerOptions
): Layer.Layer<never, InvalidOption, Tenant | Exclude<R, Scope.Scope>> =>
  Layer.effectDiscard(Effect.gen(function*() {
    yield* requireFunction(model, handler)
    const config = yield* parseWorkerOptions(model, yield* requireOptions(model, input))
    const runtime = yield* acquireTypeRuntime(config.model)
    const capacity: WorkerCapacity = { jobs: () => config.concurrency, isBatched: false }
    yield* startWorker(runtime, model, config, capacity, (stopping) => (job: Job<A>, signals) => {
      const context = makeHandlerContext(runtime, config.model, job, signals, stopping)
      // a handler may use a scope: it is the run's own
      return Effect.scoped(suspendUserEffect(() => handler(job, context)))
    })
  }))

/** The layer of a worker whose handler gets several jobs at once. */
export const layerBatchWorker = <A, E, R>(
  model: JobTypeModel,
  handler: (
    jobs: ReadonlyArray<Job<A>>,
    context: BatchContext
  ) => Effect.Effect<ReadonlyArray<BatchResult<A>> | void, E, R>,
  input?: BatchWorkerOptions
): Layer.Layer<never, InvalidOption, Tenant | Exclude<R, Scope.Scope>> =>
  Layer.effectDiscard(Effect.gen(function*() {
    yield* requireFunction(model, handler)
    const options = yield* requireOptions(model, input)
    const config = yield* parseWorkerOptions(model, options)
    const limits = yield* parseBatchLimits(model, options, config.concurrency)
    const runtime = yield* acquireTypeRuntime(config.model)
    let stopping: Effect.Effect<void> = Effect.never
    const run = (jobs: ReadonlyArray<Job<A>>) =>
      Effect.annotateLogs(
        Effect.scoped(suspendUserEffect(() => handler(jobs, { stopping }))),
        // it runs with the context of the first job's run
        { job: jobs.length === 1 ? render(jobs[0]!.id) : `${render(jobs[0]!.id)} and ${jobs.length - 1} more` }
      ) as Effect.Effect<ReadonlyArray<BatchResult<A>> | void, E>
    const batcher = new JobBatcher(run, limits, Effect.suspend(() => stopping))
    yield* startWorker(runtime, model, config, { jobs: () => batcher.capacity, isBatched: true }, (workerStopping) => {
      stopping = workerStopping
      return (job: Job<A>) => batcher.run(job)
    })
  }))

const parseBatchLimits = (
  model: JobTypeModel,
  { maxJobs = DEFAULT_MAX_JOBS, maxWait = DEFAULT_MAX_WAIT }: BatchWorkerOptions,
  maxBatches: number
): Effect.Effect<BatchLimits, InvalidOption> => {
  const invalid = (option: string, problem: string) =>
    Effect.fail(new InvalidOption({ type: model.type, option, problem }))
  if (!isCount(maxJobs) || maxJobs * maxBatches > MAX_CONCURRENCY) {
    return invalid(
      "maxJobs",
      `must be a whole number from 1; together with concurrency up to ${MAX_CONCURRENCY} jobs`
    )
  }
  const maxWaitMillis = parseDurationMillis(maxWait)
  return maxWaitMillis === undefined || maxWaitMillis === Infinity
    ? invalid("maxWait", "must be a finite duration")
    : Effect.succeed({ maxJobs, maxWaitMillis, maxBatches })
}
