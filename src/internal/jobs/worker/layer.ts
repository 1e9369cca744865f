/** The worker layers. They validate the options, start the worker's loops and register its shutdown. */
import * as Cause from "effect/Cause"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Schedule from "effect/Schedule"
import type * as Scope from "effect/Scope"
import * as Tracer from "effect/Tracer"
import type { Tenant } from "../../../Tenant.ts"
import { formatElement } from "../../diagnostics/formatElement.ts"
import { suspendUserEffect } from "../../telemetry/defects.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { traced } from "../../telemetry/tracing.ts"
import { captureContext, guardContext } from "../../telemetry/userContext.ts"
import { withTenantScope } from "../../tenant/lifetime.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { InvalidOption } from "../definition/errors.ts"
import { isCount, type JobTypeModel, parseDurationMillis, requireOptions } from "../definition/model.ts"
import { startMaintenance } from "../maintenance/rescuer.ts"
import { acquireTypeRuntime, type JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import type { Job } from "../storage/job.ts"
import { writeJobManifest } from "../storage/manifest.ts"
import { type BatchLimits, type BatchResult, JobBatcher } from "./batchWorker.ts"
import { type HandlerContext, makeHandlerContext } from "./context.ts"
import { type HandlerSignals, type RunHandler, Worker, type WorkerCapacity } from "./worker.ts"

/** Maximum number of concurrent jobs per worker. Each job has a lease that must be renewed. */
const MAX_CONCURRENCY = 10_000

/**
 * Default time that handlers have to end at shutdown. It is shorter than the usual kill timeout of process supervisors.
 */
const DEFAULT_SHUTDOWN_GRACE = Duration.seconds(10)

const DEFAULT_MAX_JOBS = 100

/** Long enough to collect jobs that arrive in quick succession, and short enough to keep the latency of one job low. */
const DEFAULT_MAX_WAIT = Duration.millis(100)

/**
 * Options of `layerWorker`.
 *
 * @since 0.1.0
 * @category models
 */
export interface WorkerOptions {
  /** Maximum number of jobs that this worker runs concurrently. Defaults to 1. */
  readonly concurrency?: number | undefined
  /** Time that running handlers have to end after the layer's scope closes. Defaults to 10 seconds. */
  readonly shutdownGrace?: Duration.Input | undefined
  /** Overrides the definition's `retry` for the jobs that this worker runs. */
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
  /**
   * Overrides the definition's `maxAttempts` for the jobs that this worker runs. It also applies to expired leases that
   * this process detects while the worker is running. If several workers are running, the one that started last
   * decides.
   */
  readonly maxAttempts?: number | undefined
}

/**
 * Options of `layerBatchWorker`. Here `concurrency` is the number of batches that run concurrently.
 *
 * @since 0.1.0
 * @category models
 */
export interface BatchWorkerOptions extends WorkerOptions {
  /** Maximum number of jobs per batch. Defaults to 100. */
  readonly maxJobs?: number | undefined
  /**
   * Maximum time that a batch waits for more jobs after its first job. Defaults to 100 ms. With 0, it starts
   * immediately.
   */
  readonly maxWait?: Duration.Input | undefined
}

/**
 * The second argument of a batch handler.
 *
 * @since 0.1.0
 * @category models
 */
export interface BatchContext {
  /** Completes when the worker starts to shut down. The handler then has `shutdownGrace` before it is interrupted. */
  readonly stopping: Effect.Effect<void>
}

interface WorkerConfig {
  readonly model: JobTypeModel
  readonly concurrency: number
  readonly graceMillis: number
}

const parseWorkerOptions = (
  model: JobTypeModel,
  options: WorkerOptions
): Effect.Effect<WorkerConfig, InvalidOption> => {
  const invalid = (option: string, problem: string) =>
    Effect.fail(new InvalidOption({ type: model.type, option, problem }))
  const {
    concurrency = 1,
    shutdownGrace = DEFAULT_SHUTDOWN_GRACE,
    maxAttempts = model.maxAttempts,
    retry = model.retry
  } = options
  if (!isCount(concurrency) || concurrency > MAX_CONCURRENCY) {
    return invalid("concurrency", `must be an integer from 1 to ${MAX_CONCURRENCY}`)
  }
  const graceMillis = parseDurationMillis(shutdownGrace)
  if (graceMillis === undefined) return invalid("shutdownGrace", "must be a duration")
  if (!isCount(maxAttempts)) return invalid("maxAttempts", "must be an integer of at least 1, or Infinity")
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
        `jobs of type ${formatElement(model.type)}: writing the manifest failed, so admin tools may hide the job data`,
        cause
      ))

/**
 * Runs a worker until the scope closes. `makeRun` receives an effect that completes when shutdown starts. Handlers run
 * with the services of the current context.
 */
const startWorker = Effect.fnUntraced(function*<E, R>(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  config: WorkerConfig,
  capacity: WorkerCapacity,
  makeRun: (stopping: Effect.Effect<void>) => (job: Job<any>, signals: HandlerSignals) => Effect.Effect<unknown, E, R>
) {
  const workerModel = config.model
  const jobType = formatElement(workerModel.type)
  // Fork the write, so that an unresponsive store does not delay the worker's start.
  yield* Effect.forkScoped(Effect.interruptible(tryWriteManifest(runtime, workerModel)))
  const run: RunHandler<E> = (job, trace, signals) => {
    const id = formatElement(job.id)
    const logged = Effect.annotateLogs(runOne(job, signals) as Effect.Effect<unknown, E>, { job: id, jobType })
    return traced(logged, "Jobs/run", () => ({
      attributes: { type: jobType, id, attempt: job.attempt },
      root: true,
      links: trace === undefined ? [] : [{ span: Tracer.externalSpan(trace), attributes: {} }]
    }))
  }
  const worker = new Worker(
    runtime,
    workerModel,
    run,
    capacity,
    guardContext(captureContext(yield* Effect.context<R>()))
  )
  const runOne = makeRun(worker.stopping)
  runtime.setDefaultModel(model)
  yield* runtime.registerWorker(workerModel)
  yield* startMaintenance(runtime)
  yield* worker.register
  for (const loop of worker.loops) yield* Effect.forkScoped(loop)
  // Finalizers run in reverse order, so the loops keep running until the drain has finished.
  yield* Effect.addFinalizer(() => worker.drain(config.graceMillis))
}, (effect, runtime) => withTenantScope(runtime.tenant, effect))

/** Returns a layer that runs a worker until the layer's scope closes. */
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
      // Each run gets its own scope.
      return Effect.scoped(suspendUserEffect(() => handler(job, context)))
    })
  }))

/** Returns a layer that runs a worker whose handler receives batches of jobs. */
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
        // The batch inherits the log annotations of its first job, so override `job`.
        {
          job: jobs.length === 1
            ? formatElement(jobs[0]!.id)
            : `${formatElement(jobs[0]!.id)} and ${jobs.length - 1} more`
        }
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
      `must be an integer of at least 1, and maxJobs * concurrency must not exceed ${MAX_CONCURRENCY}`
    )
  }
  const maxWaitMillis = parseDurationMillis(maxWait)
  return maxWaitMillis === undefined || maxWaitMillis === Infinity
    ? invalid("maxWait", "must be a finite duration")
    : Effect.succeed({ maxJobs, maxWaitMillis, maxBatches })
}
