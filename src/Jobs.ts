/**
 * Durable background jobs with scheduling, retries and leases. A job has a type, an id and data. A producer adds a job
 * in the same transaction as its other writes. A worker in any process claims the job, sends heartbeats while it runs,
 * and finishes it in the same transaction as its result.
 *
 * A job runs at least once. If the lease owner crashes or sends no heartbeat for `leaseTimeout`, the job returns to
 * pending and another worker claims it. Each attempt has its own fencing token: after the lease is lost, `update`,
 * `finish` and `resubmitJob` fail with `Halt`, and their transaction writes nothing.
 *
 * Due jobs are claimed by priority, highest first, and then by due time. New and retried jobs of one priority share the
 * workers, so that neither kind starves the other. A job can be scheduled for a later time and can depend on other
 * jobs.
 *
 * Side effects outside the store can happen more than once, so handlers must make them idempotent. Write to the store
 * in the same transaction as `update` or `finish`, so that only the lease owner's writes commit.
 *
 * @since 0.1.0
 */
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Layer from "effect/Layer"
import type * as Option from "effect/Option"
import type * as Result from "effect/Result"
import type * as Schedule from "effect/Schedule"
import type * as Schema from "effect/Schema"
import type * as Scope from "effect/Scope"
import type * as Stream from "effect/Stream"
import type { BackendError } from "./BackendError.ts"
import { dieOnMistake } from "./internal/base/diagnostics/mistakes.ts"
import type { Page } from "./internal/base/encoding/page.ts"
import { type Continuation, type JobEnd, jobEndSchema } from "./internal/jobs/definition/continuation.ts"
import type {
  DeadTooLong,
  Halt,
  InvalidOption,
  JobExists,
  JobNotFound,
  JobTooLarge,
  ParentNotFound,
  ResultLost,
  UndecodableData
} from "./internal/jobs/definition/errors.ts"
import type { FinalData } from "./internal/jobs/definition/finalData.ts"
import type { State as JobState } from "./internal/jobs/definition/layout.ts"
import type { RateLimit } from "./internal/jobs/definition/model.ts"
import * as Model from "./internal/jobs/definition/model.ts"
import { formatJobs } from "./internal/jobs/definition/typeNames.ts"
import { addAll, type NewJob } from "./internal/jobs/operations/addAll.ts"
import * as Bulk from "./internal/jobs/operations/bulk.ts"
import { forbiddingAdd } from "./internal/jobs/operations/countedTypes.ts"
import * as Dependencies from "./internal/jobs/operations/dependencies.ts"
import { isolateAdd, isolateById, isolateLeased } from "./internal/jobs/operations/isolation.ts"
import * as Listing from "./internal/jobs/operations/list.ts"
import type { LeaseError } from "./internal/jobs/operations/operations.ts"
import * as Operations from "./internal/jobs/operations/operations.ts"
import * as Cron from "./internal/jobs/schedules/cron.ts"
import type { CronOptions } from "./internal/jobs/schedules/options.ts"
import type { Job } from "./internal/jobs/storage/job.ts"
import * as Limits from "./internal/jobs/storage/limits.ts"
import * as Settings from "./internal/jobs/storage/settings.ts"
import * as Subscriptions from "./internal/jobs/subscriptions/subscriptions.ts"
import type { Change, FinalChange } from "./internal/jobs/subscriptions/wait.ts"
import { accept } from "./internal/jobs/worker/accept.ts"
import type { HandlerContext } from "./internal/jobs/worker/context.ts"
import * as WorkerLayer from "./internal/jobs/worker/layer.ts"
import { forOneTenant } from "./internal/store/tenant/otherTenant.ts"
import { oneAtATime } from "./internal/store/transaction/operations/oneAtATime.ts"
import type { Tenant } from "./Tenant.ts"
import type { Transaction } from "./Transaction.ts"
import type * as Tuple from "./Tuple.ts"

export { InvalidOption } from "./internal/base/diagnostics/invalidOption.ts"
export type { Page } from "./internal/base/encoding/page.ts"
export type { Continuation, JobEnd } from "./internal/jobs/definition/continuation.ts"
export {
  Cancelled,
  DeadTooLong,
  Halt,
  InvalidData,
  JobExists,
  JobNotFound,
  JobTooLarge,
  ParentNotFound,
  ResultLost,
  UndecodableData
} from "./internal/jobs/definition/errors.ts"
export { type FinalData, finalData } from "./internal/jobs/definition/finalData.ts"
export type { State as JobState } from "./internal/jobs/definition/layout.ts"
export type { RateLimit } from "./internal/jobs/definition/model.ts"
export { PermanentFailure, RetryAfter } from "./internal/jobs/definition/retryErrors.ts"
export type { NewJob } from "./internal/jobs/operations/addAll.ts"
export type { BulkOptions } from "./internal/jobs/operations/bulk.ts"
export type { Parent, ParentInput, ParentResult, ParentType } from "./internal/jobs/operations/dependencies.ts"
export type { Counts, ListedJob, ListOptions } from "./internal/jobs/operations/list.ts"
export type { AddOptions, AddResult, RequeueOptions } from "./internal/jobs/operations/operations.ts"
export type { Job } from "./internal/jobs/storage/job.ts"
export type { LimitChanges, StoredLimits } from "./internal/jobs/storage/limits.ts"
export type { Subscription } from "./internal/jobs/subscriptions/subscriptions.ts"
export type { Change, FinalChange } from "./internal/jobs/subscriptions/wait.ts"
export type { BatchResult } from "./internal/jobs/worker/batchWorker.ts"
export type { HandlerContext } from "./internal/jobs/worker/context.ts"
export type { BatchContext, WorkerOptions } from "./internal/jobs/worker/layer.ts"

export type { LeaseError } from "./internal/jobs/operations/operations.ts"

/**
 * The options of a job type.
 *
 * @since 0.1.0
 * @category models
 */
export interface Options<S extends Schema.Codec<any, any, never, never>> {
  /** The schema of a job's data. Its encoded form must be representable as JSON. */
  readonly data: S
  /**
   * The time without a heartbeat after which a lease expires and the job returns to pending. The default is 30 seconds
   * and the minimum is 100 ms. A value stored with `setLeaseTimeout` takes precedence.
   */
  readonly leaseTimeout?: Duration.Input | undefined
  /**
   * The delays between failed attempts. The `Schedule` receives the handler's error, and the job is dead when the
   * `Schedule` ends. The default starts at one second, doubles up to five minutes and never ends. Jitter
   * shortens each of its delays by up to half.
   *
   * The `Schedule` decides as in `Effect.retry`, with the real times of the failures. A requeue or new data starts it
   * again. Each failure replays its earlier steps, so:
   *
   * - It must have no side effects but logs, and must decide within two seconds.
   * - It sees earlier errors as small copies. Test their `_tag` and not `instanceof`, and wrap secrets in `Redacted`.
   * - Beyond 3 kB of history, earlier failures are estimates. It stops counting at 10,000 attempts, unlike
   *   `maxAttempts`.
   *
   * Some failures are treated differently:
   *
   * - A handler overrides the `Schedule` with `PermanentFailure` or `RetryAfter`.
   * - An expired lease arrives as a plain `Error`. If the `Schedule` ends there, the job is dead only from the fifth
   *   expiry in a row.
   * - After `NewerVersion` or `IndexNotReady`, which rolling deploys cause, the delay is at least one minute.
   */
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
  /**
   * Maximum number of attempts. A job is dead when its last attempt fails or loses its lease. The default is
   * `Infinity`. Use 1 for a job that must not run again after a crash.
   *
   * `RetryAfter` uses an attempt too, so give no small limit to a job that expects the status 429. A job that pays needs
   * a limit, because the provider forgets its `idempotencyKey` after some time.
   */
  readonly maxAttempts?: number | undefined
  /**
   * Number of leases that may expire in a row before the job is dead. The default is 5, and `Infinity` sets no limit.
   * It ends a job that crashes its process, or that blocks the event loop for longer than `leaseTimeout`.
   *
   * An attempt that has saved new data with `update` never makes the job dead, and begins the count again. Graceful
   * shutdowns and outages of the store do not count.
   */
  readonly maxLostRuns?: number | undefined
  /**
   * How long finished and dead jobs stay in the store. A single duration applies to finished jobs only. The defaults
   * are 7 days for finished jobs and `Infinity` for dead jobs, which retains them until they are removed. 0 removes a
   * finished job as it finishes. A cancelled job has the retention of finished jobs.
   *
   * Expired jobs are removed only while some process looks after them:
   *
   * - A process that runs a worker, calls `accept` or has a subscription for this type removes finished and dead jobs.
   * - If the type has no worker, as after it was renamed, any process with another worker or a server removes its
   *   finished jobs. Its dead and unfinished jobs stay until you remove them.
   *
   * The second case uses the retention that a worker has stored, or that `accept` has raised.
   */
  readonly retention?:
    | Duration.Input
    | { readonly finished?: Duration.Input | undefined; readonly dead?: Duration.Input | undefined }
    | undefined
  /**
   * How long a job with undecodable data waits for a version of the application that can decode it, measured from when
   * a worker first saw the job. After that the job is dead, with the reason in its `error`. Data with a field that is
   * newer than the worker's schema counts as undecodable. The default is 10 minutes.
   */
  readonly undecodableGrace?: Duration.Input | undefined
  /** Maximum number of running jobs of this type, across all processes. The default is `Infinity`. */
  readonly maxRunning?: number | undefined
  /** Maximum number of running jobs with the same `concurrencyKey`, across all processes. The default is `Infinity`. */
  readonly maxRunningPerConcurrencyKey?: number | undefined
  /**
   * Limits how many attempts of this type start per time window, across all processes. There is no limit by default.
   * The window is measured by the clocks of your machines, and a high rate can stay slightly below its limit.
   *
   * `tenants problems` reports jobs that wait for this limit for over a minute, even in a healthy campaign of many mails.
   * It does not report jobs that wait for their concurrency key's limit. So give all campaigns one `concurrencyKey`, and
   * set `rateLimitPerConcurrencyKey` slightly below this limit.
   */
  readonly rateLimit?: RateLimit | undefined
  /**
   * Limits how many attempts with the same `concurrencyKey` start per time window, across all processes. The jobs of a key
   * at its limit wait in their order, and other keys pass them. There is no limit by default.
   */
  readonly rateLimitPerConcurrencyKey?: RateLimit | undefined
}

/**
 * The definition of a job type, as returned by `make`. An operation that requires `Transaction` commits together with
 * the other writes of its transaction, and writes nothing if it fails. In such an operation, an invalid id, an invalid or
 * unknown option, or invalid data is a defect: `InvalidOption` or `InvalidData`.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobType<in out A> {
  readonly type: Tuple.Element

  // --- producing and managing jobs (transaction effects) ---

  /**
   * Adds a job and returns whether it was added, resubmitted or ignored. The job is pending until it is due and all
   * jobs in `dependsOn` have ended.
   *
   * Fails with `JobExists` if the id is in use, unless `ifExists` sets another policy. Fails with
   * `ParentNotFound` if a job in `dependsOn` does not exist.
   *
   * **Example** (A job with dependencies)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Option, Schema } from "effect"
   * import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
   *
   * const Pages = Jobs.make("pages", { data: Schema.Struct({ words: Schema.Number }) })
   * const Books = Jobs.make("books", { data: Schema.Struct({ title: Schema.String }) })
   *
   * const program = Effect.gen(function*() {
   *   yield* Tenant.transact(Effect.gen(function*() {
   *     yield* Pages.add(1, { words: 0 })
   *     yield* Pages.add(2, { words: 0 })
   *     yield* Books.add("b", { title: "Notes" }, { dependsOn: [{ job: Pages, id: 1 }, { job: Pages, id: 2 }] })
   *   }))
   *   for (const words of [300, 120]) {
   *     const page = Option.getOrThrow(yield* Pages.accept())
   *     yield* Tenant.transact(Pages.finish(page, { ...page.data, words }))
   *   }
   *   const book = Option.getOrThrow(yield* Books.accept())
   *   const pages = yield* Tenant.transact(Books.results(book.id, Pages))
   *   return pages.map((page) => page.state === "finished" ? page.data.words : 0)
   * }).pipe(Effect.provide(Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))))
   *
   * await Effect.runPromise(program)
   * // => [300, 120]
   * ```
   */
  add(
    id: Tuple.Element,
    data: A,
    options?: Operations.AddOptions<A>
  ): Effect.Effect<
    Operations.AddResult,
    JobExists | ParentNotFound | JobTooLarge,
    Transaction
  >

  /**
   * Adds jobs as `add` would, one after the other, and returns their results in order. If one fails, none is added. A job's
   * own options override `defaults`, and it can depend on an earlier job of the list.
   *
   * The jobs must fit in one transaction, so add a long list in transactions of about 1,000 jobs each.
   *
   * **Example** (Adding a list that repeats an id)
   *
   * ```ts import.meta.vitest
   * import { Effect, Schema } from "effect"
   * import { Jobs, Tenant } from "effect-dgen"
   * import { DgenTest } from "effect-dgen/testing"
   *
   * const Mails = Jobs.make("mails", { data: Schema.String })
   *
   * const program = Tenant.transact(Mails.addAll([
   *   { id: "ada", data: "Welcome" },
   *   { id: "grace", data: "Invoice", priority: 5 },
   *   { id: "ada", data: "Welcome again" }
   * ], { ifExists: "ignore" }))
   *
   * await Effect.runPromise(Effect.provide(program, DgenTest.layer())) // => ["added", "added", "ignored"]
   * ```
   */
  addAll(
    jobs: Iterable<NewJob<A>>,
    defaults?: Operations.AddOptions<A>
  ): Effect.Effect<ReadonlyArray<Operations.AddResult>, JobExists | ParentNotFound | JobTooLarge, Transaction>

  /**
   * Removes a job in any state. If the job is running, its handler is interrupted and the lease owner's next write
   * fails with `Halt`. To stop a job and keep its data, use `cancel`.
   *
   * A job with a damaged row can be removed too. Its index entries cannot be derived from the row, so the job remains
   * in `counts` until a later scan finds and clears them.
   */
  remove(id: Tuple.Element): Effect.Effect<void, JobNotFound, Transaction>

  /**
   * Cancels a job, and returns its new state. A cancelled job is `dead` with `isCancelled`, and keeps its data. A cancel
   * undoes nothing that the handler has done.
   *
   * - A pending job is cancelled at once, and a job that has ended is unchanged.
   * - A running job stays `running`, and counts for all limits, until its handler has ended. The handler is interrupted, and
   *   its `signal` is aborted with `Cancelled`. If it succeeds anyway, the job is finished. `awaitEnd` says which.
   * - An `async` handler is stopped only by its `signal`, and a batch that has started is not stopped.
   * - The dependents that fail with this job are cancelled too, and its continuation gets `Cancelled`.
   *
   * A cancelled job is not logged, reported or counted as dead, and is retained like a finished job. `requeueAll` skips
   * it, and `requeue` revives it. Fails with `JobNotFound` if the job does not exist.
   *
   * **Example** (Cancelling a job that has not started)
   *
   * ```ts import.meta.vitest
   * import { Effect, Schema } from "effect"
   * import { Jobs, Tenant } from "effect-dgen"
   * import { DgenTest } from "effect-dgen/testing"
   *
   * const Exports = Jobs.make("exports", { data: Schema.String })
   *
   * const program = Effect.gen(function*() {
   *   yield* Tenant.transact(Exports.add("first", "orders.csv"))
   *   yield* Tenant.transact(Exports.cancel("first"))
   *   const { data, isCancelled, state } = yield* Exports.awaitEnd("first")
   *   return [state, isCancelled, data]
   * })
   *
   * await Effect.runPromise(Effect.provide(program, DgenTest.layer())) // => ["dead", true, "orders.csv"]
   * ```
   */
  cancel(id: Tuple.Element): Effect.Effect<JobState, JobNotFound, Transaction>

  /**
   * Requests another run of a job and returns the job's new state.
   *
   * - A pending job gets the new `scheduledAt` and `data`, if they are given. New data does not wait for a retry of the old.
   * - A finished or dead job returns to pending, due immediately or at `scheduledAt`. If it has failed with a parent
   *   that is still dead at that time, it becomes dead again.
   * - A running job with new `data` returns to pending when its attempt ends, in whatever way, and is due immediately or at
   *   `scheduledAt`. Without `data`, it does so when it finishes or its last attempt fails.
   *
   * New data starts again at attempt 1. The job keeps its continuation, unless `onEnd` replaces it.
   *
   * Without `data`, it fails with `DeadTooLong` for a job that has been dead for over 30 days. Use `requeue` with `force`.
   */
  resubmit(
    id: Tuple.Element,
    options?: {
      readonly scheduledAt?: DateTime.DateTime.Input | undefined
      readonly data?: A | undefined
      readonly onEnd?: Continuation<JobEnd<A>> | undefined
    }
  ): Effect.Effect<JobState, JobNotFound | JobTooLarge | DeadTooLong, Transaction>

  /**
   * Changes the priority or the concurrency key of a pending job. An omitted field is unchanged, and `concurrencyKey:
   * undefined` removes the key. Returns `false` and changes nothing if the job is not pending.
   */
  move(
    id: Tuple.Element,
    changes: { readonly priority?: number | undefined; readonly concurrencyKey?: Tuple.Element | undefined }
  ): Effect.Effect<boolean, JobNotFound, Transaction>

  /** Returns the stored data of a job, including the lease owner's latest update. */
  getData(id: Tuple.Element): Effect.Effect<A, JobNotFound | UndecodableData, Transaction>

  /** Returns the state of a job. */
  getState(id: Tuple.Element): Effect.Effect<JobState, JobNotFound, Transaction>

  /** Stores a lease timeout that overrides `leaseTimeout` in all processes. The minimum is 100 ms. */
  setLeaseTimeout(timeout: Duration.Input): Effect.Effect<void, never, Transaction>

  /** Returns the stored lease timeout, or the definition's `leaseTimeout` if none is stored. */
  readonly getLeaseTimeout: Effect.Effect<Duration.Duration, never, Transaction>

  /** Stops all processes from claiming jobs of this type until `resume`. Running jobs continue. */
  readonly pause: Effect.Effect<void, never, Transaction>

  /** Allows jobs of this type to be claimed again after `pause`. */
  readonly resume: Effect.Effect<void, never, Transaction>

  /** Returns whether the type is paused. */
  readonly isPaused: Effect.Effect<boolean, never, Transaction>

  /**
   * Changes the limits of this type, or with `concurrencyKey` those of one key, in all processes. The change also reaches the
   * jobs that are waiting, and overrides the definition's limit until `null` clears it. Running jobs continue.
   *
   * An invalid or unknown option is an `InvalidOption` defect, and changes nothing.
   *
   * `pausedUntil` replaces the key's pause, even a longer one that an operator has set. So a handler first reads that
   * pause with `getLimits` in the same transaction, and only extends it.
   *
   * **Example** (Pausing one customer after a 429)
   *
   * ```ts import.meta.vitest
   * import { DateTime, Effect, Schema } from "effect"
   * import { Jobs, Tenant, Transaction } from "effect-dgen"
   * import { DgenTest } from "effect-dgen/testing"
   *
   * const Mails = Jobs.make("mails", { data: Schema.String })
   *
   * const extendPause = (concurrencyKey: string) =>
   *   Tenant.transact(Effect.gen(function*() {
   *     const until = (yield* Transaction.currentTimeMillis) + 60_000
   *     const { pausedUntil } = yield* Mails.getLimits(concurrencyKey)
   *     if (pausedUntil && DateTime.toEpochMillis(pausedUntil) > until) return "kept"
   *     yield* Mails.setLimits({ concurrencyKey, pausedUntil: until })
   *     return "extended"
   *   }))
   *
   * const program = Effect.gen(function*() {
   *   const pausedUntil = "2100-01-01T00:00:00Z"
   *   yield* Tenant.transact(Mails.setLimits({ concurrencyKey: "acme", pausedUntil }))
   *   return [yield* extendPause("acme"), yield* extendPause("zeta")]
   * })
   *
   * await Effect.runPromise(Effect.provide(program, DgenTest.layer())) // => ["kept", "extended"]
   * ```
   */
  setLimits(changes: Limits.LimitChanges): Effect.Effect<void, never, Transaction>

  /** Returns the limits that `setLimits` has stored for a concurrency key, or without one for the type. */
  getLimits(concurrencyKey?: Tuple.Element): Effect.Effect<Limits.StoredLimits, never, Transaction>

  // --- lease owner operations (transaction effects) ---

  /**
   * Renews the lease, stores `data` if it is given, and returns the updated job. The lease owner must call it at least
   * once per lease timeout. Workers renew their leases automatically. Storing data counts as progress: a job without
   * any is logged after 30 seconds, and is the problem `slowJob` after a minute.
   */
  update(job: Job<A>, data?: A): Effect.Effect<Job<A>, LeaseError, Transaction>

  /** Renews the lease like `update`, and replaces the stored data with the result of `change`. */
  updateProgress(
    job: Job<A>,
    change: (data: A) => A
  ): Effect.Effect<Job<A>, LeaseError | UndecodableData, Transaction>

  /** Completes the attempt successfully, and stores `data` if it is given. */
  finish(job: Job<A>, data?: A): Effect.Effect<void, LeaseError, Transaction>

  /** Requests another run after the current attempt, renews the lease and returns the updated job. */
  resubmitJob(
    job: Job<A>,
    options?: { readonly scheduledAt?: DateTime.DateTime.Input | undefined }
  ): Effect.Effect<Job<A>, Halt, Transaction>

  /** Returns whether another run has been requested. Returns `false` if the lease is lost. */
  isResubmitted(job: Job<A>): Effect.Effect<boolean, never, Transaction>

  /**
   * Completes the attempt as failed and returns the job's new state. The job is pending again after the `retry` delay,
   * or dead if it has no attempts left or was cancelled. `error` can be a `PermanentFailure` or a `RetryAfter`.
   */
  fail(job: Job<A>, error: unknown): Effect.Effect<JobState, Halt, Transaction>

  /** Returns the job to pending immediately, without counting the attempt. A job that was cancelled ends instead. */
  release(job: Job<A>): Effect.Effect<void, Halt, Transaction>

  // --- queries and dead jobs (transaction effects) ---

  /**
   * Returns the number of jobs in each state, and how many of the pending ones are `due` and `delayed` by this process's
   * clock. It needs no worker, and reads at most about 1,300 counters however many jobs there are. `dead` leaves out the
   * cancelled jobs.
   *
   * The read causes no conflict, so it cannot enforce a limit. A later `add` or `addAll` of this type in the same
   * transaction is therefore a defect. Keep a limit in the state of a server, or read `snapshotCounts`.
   */
  readonly counts: Effect.Effect<Listing.Counts, never, Transaction>

  /**
   * Like `counts`, but the same transaction may go on to add jobs of this type. Use it if the numbers may be out of date
   * at the commit: concurrent transactions can all see four jobs, and each add one.
   *
   * **Example** (Telling a user how long the queue is)
   *
   * ```ts import.meta.vitest
   * import { Effect, Schema } from "effect"
   * import { Jobs, Tenant } from "effect-dgen"
   * import { DgenTest } from "effect-dgen/testing"
   *
   * const Exports = Jobs.make("exports", { data: Schema.String })
   *
   * const request = (month: string) =>
   *   Tenant.transact(Effect.gen(function*() {
   *     const { pending } = yield* Exports.snapshotCounts
   *     yield* Exports.add(month, month)
   *     return `about ${pending} before you`
   *   }))
   *
   * const program = Effect.andThen(request("2030-01"), request("2030-02"))
   * await Effect.runPromise(Effect.provide(program, DgenTest.layer())) // => "about 1 before you"
   * ```
   */
  readonly snapshotCounts: Effect.Effect<Listing.Counts, never, Transaction>

  /**
   * Returns one page of jobs. The order depends on `state`:
   *
   * - `"pending"`: jobs without a delay come first, then scheduled jobs. Each of the two groups is sorted by
   *   concurrency key, and then in claim order. Jobs that wait for dependencies come last.
   * - `"finished"` and `"dead"`: by end time. The dead jobs include the cancelled ones, which have `isCancelled`.
   * - `"running"` or no state: by id.
   *
   * With a `prefix`, the order is always by id. The list then scans the jobs with that prefix in all states, and no others.
   * A page ends after about 10,000 of them or 5 MB, so it can be short or empty and still have a `cursor`.
   *
   * The list causes no conflict, so a transaction that writes commits even if the listed jobs have changed meanwhile.
   * It cannot enforce a limit, and so a later `add` or `addAll` of this type in the same transaction is a defect. Keep a
   * limit in the state of a server, or pass `snapshot: true` if the list may be out of date.
   *
   * A cursor or a prefix can come from outside the application, so a malformed one fails with `InvalidOption`
   * and is not a defect.
   */
  list(options?: Listing.ListOptions): Effect.Effect<Page<Listing.ListedJob<A>>, InvalidOption, Transaction>

  /**
   * Returns a job's parents, which are the jobs in its `dependsOn`, with their states. The order is the same as in
   * `dependsOn`.
   */
  parents(
    id: Tuple.Element
  ): Effect.Effect<ReadonlyArray<Dependencies.Parent>, JobNotFound, Transaction>

  /**
   * Returns a job's parents of the type `parentType`, with the final data of each finished parent. Fails with `ResultLost`
   * if that data was too large to copy, and its parent has been removed, replaced or resubmitted.
   */
  results<B>(
    id: Tuple.Element,
    parentType: JobType<B>
  ): Effect.Effect<
    ReadonlyArray<Dependencies.ParentResult<B>>,
    JobNotFound | ResultLost | UndecodableData,
    Transaction
  >

  /**
   * Returns a dead job to pending, due immediately, and resets its attempts to 0. Returns `false` and changes nothing
   * if the job is not dead, or has failed with a parent that is still dead. It also revives a cancelled job.
   *
   * Fails with `DeadTooLong` if the job has been dead for over 30 days, unless `force` is set.
   */
  requeue(
    id: Tuple.Element,
    options?: Operations.RequeueOptions
  ): Effect.Effect<boolean, JobNotFound | DeadTooLong, Transaction>

  // --- operations that run their own transactions ---

  /**
   * Removes all jobs that match `state`, `prefix` and `where`, or all jobs of the type if there is no filter, and returns their
   * number. It runs a series of bounded transactions, so jobs that are added meanwhile may or may not be included.
   * It removes the pending jobs first, so that none of them starts in the place of a removed running job.
   */
  removeAll(options?: Bulk.BulkOptions<A>): Effect.Effect<number, InvalidOption | BackendError, Tenant>

  /**
   * Requeues all dead jobs that match `prefix` and `where`, resets their attempts to 0 and returns their number. With `state:
   * "finished"` it requeues finished jobs instead. Like `removeAll`, it runs a series of bounded transactions.
   * A job that has failed with its parent stays dead, and is not counted, if that parent stays dead.
   *
   * It skips the cancelled jobs. Without `force`, it also skips the jobs that have been dead for over 30 days, and logs
   * their number as a warning.
   */
  requeueAll(
    options?: Bulk.BulkOptions<A> & Operations.RequeueOptions
  ): Effect.Effect<number, InvalidOption | BackendError, Tenant>

  /**
   * Claims a job, waiting until one is due. Returns `Option.none()` if `timeout` passes first; by default it waits
   * indefinitely. With `maxScheduledTime` it claims a job that is due by that time instead of by now.
   *
   * A slow store gets at least one second, or five with a `timeout` of zero. A job that is claimed too late is released.
   *
   * The caller becomes the lease owner. It must call `update` at least once per lease timeout, and end the attempt with
   * `finish`, `fail` or `release`. While the tenant is paused, its calls to servers fail without effect, like those of a request.
   */
  accept(options?: {
    readonly maxScheduledTime?: DateTime.DateTime.Input | undefined
    readonly timeout?: Duration.Input | undefined
  }): Effect.Effect<Option.Option<Job<A>>, InvalidOption | BackendError, Tenant>

  /**
   * Waits until a job is finished, dead or removed, and returns that state with the job's `data`, `error`, `attempt` and
   * `isCancelled`. Returns immediately if the job has already ended. The wait continues through retries, and through the next run of a job that was
   * resubmitted while it was running. It has no time limit, so add `Effect.timeout` if you need one.
   * If no process has a worker for the job, a warning says so within a minute, or later if the job is not yet due.
   *
   * With a `retention` of 0, a job is removed as it finishes, so its state is `"removed"`.
   *
   * Fails with `JobNotFound` if the job does not exist, with `UndecodableData` if its data cannot be decoded, and with
   * `BackendError` if the first read fails or the tenant layer closes.
   *
   * **Example** (Waiting for the result of a job)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
   *
   * const Shout = Jobs.make("shout", { data: Schema.String })
   * const Worker = Shout.layerWorker(({ data }) => Effect.succeed(Jobs.finalData(data.toUpperCase())))
   *
   * const program = Effect.gen(function*() {
   *   yield* Tenant.transact(Shout.add("first", "hello"))
   *   const { data, state } = yield* Shout.awaitEnd("first")
   *   return [state, data]
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(Effect.provide(program, Layer.provideMerge(Worker, TestStore)))
   * // => ["finished", "HELLO"]
   * ```
   */
  awaitEnd(
    id: Tuple.Element
  ): Effect.Effect<FinalChange<A>, JobNotFound | UndecodableData | InvalidOption | BackendError, Tenant>

  /**
   * Subscribes to the changes of a job until the scope closes. The subscription holds the job's current state and data;
   * pass it to `Jobs.wait` for the next change. Intermediate states can be skipped, but the latest state and the
   * removal are always delivered.
   */
  subscribe(
    id: Tuple.Element
  ): Effect.Effect<
    Subscriptions.Subscription<A>,
    JobNotFound | UndecodableData | InvalidOption | BackendError,
    Scope.Scope | Tenant
  >

  /**
   * Streams the current state of a job and then its changes, with the same guarantees as `subscribe`. Each has the job's
   * `data`, `error`, `attempt` and `isCancelled`. The stream ends after the job is removed.
   */
  changes(
    id: Tuple.Element
  ): Stream.Stream<
    Change<A>,
    JobNotFound | UndecodableData | InvalidOption | BackendError,
    Tenant
  >

  /**
   * Runs a worker, which claims jobs, runs `handler` for each and renews their leases.
   *
   * - If the handler succeeds, the job is finished. The handler returns nothing, or `finalData(data)` to replace the
   *   job's data. If that data cannot be stored, the job is dead, and is not retried.
   * - Any other value does not compile, unless its effect is typed as `Effect<void>`, and is never stored. If it is valid
   *   data, a promise or an effect, the job is dead. Otherwise the job finishes, and an error is logged.
   * - If the handler fails, the attempt fails. `PermanentFailure` ends the retries, and `RetryAfter` sets a minimum delay.
   * - If the lease is lost, the handler is interrupted.
   *
   * When the layer's scope closes, running handlers have `shutdownGrace` to complete. Their jobs are released after
   * that, or when they fail with the reason of their `stopSignal`.
   *
   * A job whose lease keeps expiring may be crashing its process, or blocking the event loop. Such jobs run in ever smaller
   * groups, and finally alone, so that only the guilty one reaches `maxLostRuns`. With `maxAttempts: 1` or
   * `maxLostRuns: 1`, the first crash can make all running jobs of the type dead.
   */
  layerWorker<E, R>(
    handler: (job: Job<A>, context: HandlerContext<A>) => Effect.Effect<FinalData<A> | void, E, R>,
    options?: WorkerLayer.WorkerOptions
  ): Layer.Layer<never, InvalidOption, Tenant | Exclude<R, Scope.Scope>>

  /**
   * Runs a worker whose handler receives jobs in batches. A batch starts when it has `maxJobs` jobs, or `maxWait` after
   * its first job was claimed.
   *
   * What the handler does decides the end of each job:
   *
   * - It returns one `Result` per job, in the same order. A success finishes the job, and holds nothing or
   *   `finalData(data)`. A failure fails the attempt of that job only.
   * - It returns nothing. All jobs are finished.
   * - It fails or dies. The attempt of every job fails.
   * - It returns anything else, which does not compile. The jobs finish with an error in the log, or are dead if the
   *   value contains a failure, data, a promise or an effect.
   *
   * Leases, retries, limits and shutdown apply to each job as in `layerWorker`.
   *
   * **Example** (One request for many jobs)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Result, Schema } from "effect"
   * import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
   *
   * const Mails = Jobs.make("mails", { data: Schema.Struct({ to: Schema.String }), maxAttempts: 1 })
   *
   * const sizes: Array<number> = []
   * const Worker = Mails.layerBatchWorker((jobs) =>
   *   Effect.sync(() => {
   *     sizes.push(jobs.length)
   *     return jobs.map(({ data }) => data.to === "" ? Result.fail("no recipient") : Result.succeed(undefined))
   *   }), { maxJobs: 3 })
   *
   * const program = Effect.gen(function*() {
   *   yield* Tenant.transact(Effect.forEach(["ada", "", "grace"], (to, i) => Mails.add(i, { to })))
   *   yield* Layer.build(Worker)
   *   const counts = yield* Effect.repeat(Tenant.transact(Mails.counts), {
   *     until: ({ dead, finished }) => dead + finished === 3
   *   })
   *   return { sizes, dead: counts.dead }
   * }).pipe(Effect.scoped, Effect.provide(Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))))
   *
   * await Effect.runPromise(program)
   * // => { sizes: [3], dead: 1 }
   * ```
   */
  layerBatchWorker<E, R>(
    handler: (
      jobs: ReadonlyArray<Job<A>>,
      context: WorkerLayer.BatchContext
    ) => Effect.Effect<ReadonlyArray<Result.Result<FinalData<A> | void, unknown>> | void, E, R>,
    options?: WorkerLayer.BatchWorkerOptions
  ): Layer.Layer<never, InvalidOption, Tenant | Exclude<R, Scope.Scope>>

  /**
   * Runs the schedule `name`, which adds a job at each occurrence of a cron expression. The job's id is `[name,
   * occurrence in milliseconds since the epoch]`. Any number of processes can run the same schedule, and each
   * occurrence is handled at most once.
   *
   * The schedule starts when a layer with its name is first built. It restarts from the current time if its expression
   * or time zone changes, or if no process has run it for `catchUpWindow`.
   */
  layerCron(name: string, options: CronOptions<A>): Layer.Layer<never, InvalidOption, Tenant>
}

/**
 * Defines a job type. `type` is a string, a number, any other tuple element or a tuple. The definition is a plain value
 * that producers, workers and subscribers share; creating it writes and starts nothing.
 *
 * Throws a `TypeError` if `type` is invalid, or if an option is invalid or unknown.
 *
 * **Example** (Adding, claiming and finishing a job)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Option, Schema } from "effect"
 * import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
 *
 * const Greetings = Jobs.make("greetings", { data: Schema.Struct({ name: Schema.String }) })
 *
 * const program = Effect.gen(function*() {
 *   yield* Tenant.transact(Greetings.add("first", { name: "Ada" }))
 *   const job = Option.getOrThrow(yield* Greetings.accept())
 *   yield* Tenant.transact(Greetings.finish(job, { ...job.data, name: `${job.data.name} Lovelace` }))
 *   return yield* Tenant.transact(Greetings.getData("first"))
 * }).pipe(Effect.provide(Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))))
 *
 * await Effect.runPromise(program)
 * // => { name: "Ada Lovelace" }
 * ```
 *
 * @since 0.1.0
 * @category constructors
 */
export const make = <S extends Schema.Codec<any, any, never, never>>(
  type: Tuple.Element,
  options: Options<S>
): JobType<S["Type"]> => {
  const model = Model.make(type, options)
  return Model.registerModel<JobType<S["Type"]>>({
    type,
    add: (id, data, options) => dieOnMistake(isolateAdd(model, id, options, Operations.add(model, id, data, options))),
    addAll: (jobs, defaults) => dieOnMistake(addAll(model, jobs, defaults)),
    remove: (id) => dieOnMistake(isolateById(model, id, Operations.remove(model, id))),
    cancel: (id) => dieOnMistake(isolateById(model, id, Operations.cancel(model, id))),
    resubmit: (id, options) => dieOnMistake(isolateById(model, id, Operations.resubmit(model, id, options))),
    move: (id, changes) => dieOnMistake(isolateById(model, id, Operations.move(model, id, changes))),
    getData: (id) => dieOnMistake(isolateById(model, id, Operations.getData(model, id))),
    getState: (id) => dieOnMistake(Operations.getState(model, id)),
    setLeaseTimeout: (timeout) => dieOnMistake(oneAtATime(Settings.setLeaseTimeout(model, timeout))),
    getLeaseTimeout: Settings.getLeaseTimeout(model),
    pause: oneAtATime(Settings.pause(model)),
    resume: oneAtATime(Settings.resume(model)),
    isPaused: Settings.isPaused(model),
    setLimits: (changes) => dieOnMistake(oneAtATime(Limits.setLimits(model, changes))),
    getLimits: (concurrencyKey) => dieOnMistake(Limits.getLimits(model, concurrencyKey)),
    update: (job, data) => dieOnMistake(isolateLeased(model, job, Operations.update(model, job, data))),
    updateProgress: (job, change) =>
      dieOnMistake(isolateLeased(model, job, Operations.updateProgress(model, job, change))),
    finish: (job, data) => dieOnMistake(isolateLeased(model, job, Operations.finish(model, job, data))),
    resubmitJob: (job, options) => dieOnMistake(isolateLeased(model, job, Operations.resubmitJob(model, job, options))),
    isResubmitted: (job) => Effect.orElseSucceed(Operations.isResubmitted(model, job), () => false),
    fail: (job, error) => isolateLeased(model, job, Operations.fail(model, job, error)),
    release: (job) => isolateLeased(model, job, Operations.release(model, job)),
    counts: forbiddingAdd(model, "counts", Listing.counts(model)),
    snapshotCounts: Listing.counts(model),
    list: (options) =>
      Effect.catchIf(
        Listing.list(model, options),
        ({ option }) => option !== "cursor" && option !== "prefix",
        Effect.die
      ),
    parents: (id) => dieOnMistake(Dependencies.parents(model, id)),
    results: (id, parentType) => dieOnMistake(Dependencies.results(model, id, parentType)),
    requeue: (id, options) => dieOnMistake(isolateById(model, id, Operations.requeue(model, id, options))),
    removeAll: (options) => Bulk.removeAll(model, options),
    requeueAll: (options) => Bulk.requeueAll(model, options),
    accept: (options) => accept(model, options),
    awaitEnd: (id) => Subscriptions.awaitEnd(model, id),
    subscribe: (id) => Subscriptions.subscribe(model, id),
    changes: (id) => Subscriptions.changes(model, id),
    layerWorker: (handler, options) =>
      forOneTenantOf(model, "layerWorker", WorkerLayer.layerWorker(model, handler, options)),
    layerBatchWorker: (handler, options) =>
      forOneTenantOf(model, "layerBatchWorker", WorkerLayer.layerBatchWorker(model, handler, options)),
    layerCron: (name, options) => forOneTenantOf(model, "layerCron", Cron.layerCron(model, name, options))
  }, model)
}

const forOneTenantOf = <E, R>({ type }: Model.JobTypeModel, method: string, layer: Layer.Layer<never, E, R>) =>
  forOneTenant(`the ${method} of the ${formatJobs(type)}`, layer)

/**
 * Returns the payload schema of a continuation: the cast that a server receives when a job ends. `data` is the schema of
 * the job's data. The payload is `{ id, outcome }`, and the `_tag` of the outcome is one of:
 *
 * - `"Finished"`, with the job's final `data`.
 * - `"Dead"`, with the `error` of its last attempt or of its parent.
 * - `"Cancelled"`, with the `data` that the job had saved.
 * - `"Removed"`, if the job was removed before it ended.
 *
 * **Example** (A server that learns the result of its job)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
 *
 * const Shout = Jobs.make("shout", { data: Schema.String })
 *
 * class Chat extends DgenServer.Service<Chat>()("Chat", {
 *   state: Schema.String,
 *   messages: { Shouted: DgenServer.cast({ payload: Jobs.Ended(Schema.String) }) }
 * }) {}
 *
 * const ChatLive = Chat.layer(Chat.behaviour({
 *   init: Effect.succeed(""),
 *   handlers: { Shouted: ({ outcome }) => DgenServer.noReply(outcome._tag === "Finished" ? outcome.data : "failed") }
 * }))
 * const Worker = Shout.layerWorker(({ data }) => Effect.succeed(Jobs.finalData(data.toUpperCase())))
 *
 * const program = Effect.gen(function*() {
 *   yield* Tenant.transact(Shout.add("first", "hello", { onEnd: Chat.continuation("Shouted") }))
 *   return yield* Effect.repeat((yield* Chat).state, { until: (text) => text !== "" })
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(Effect.provide(program, Layer.merge(ChatLive, Worker).pipe(Layer.provideMerge(TestStore))))
 * // => "HELLO"
 * ```
 *
 * @since 0.1.0
 * @category continuations
 */
export const Ended = <S extends Schema.Codec<any, any, never, never>>(
  data: S
): Schema.Codec<JobEnd<S["Type"]>, unknown> => jobEndSchema(data)

/**
 * Waits for the next change of a subscribed job, or for the first change among several subscriptions. A change since
 * the subscription started, or since the previous `wait`, is returned immediately. Returns `Option.none()` when
 * `timeout` passes or when no further change is possible.
 *
 * With `state`, it waits until the job is in that state. **Check the `state` of the result,** because the job may never
 * reach it:
 *
 * - If the job is already in that state, it returns immediately, but only once. A second such wait blocks until the job
 *   changes again.
 * - The wait also ends when the job is finished or dead, except if `state` is `"removed"`.
 * - A removal ends every wait, and is the last change.
 *
 * Fails with `BackendError` if the tenant layer has closed, with `UndecodableData` if the job's data cannot be decoded,
 * and with `InvalidOption` if a subscription or an option is invalid.
 *
 * @since 0.1.0
 * @category subscriptions
 */
export const wait = <A>(
  subscriptions: Subscriptions.Subscription<A> | ReadonlyArray<Subscriptions.Subscription<A>>,
  options: {
    readonly state?: JobState | "removed" | undefined
    readonly timeout?: Duration.Input | undefined
  } = {}
): Effect.Effect<Option.Option<Change<A>>, UndecodableData | InvalidOption | BackendError> =>
  Subscriptions.wait(subscriptions, options)

/**
 * Ends a subscription before its scope closes. Pending waits on the subscription end too. Dies with `InvalidOption` if
 * the argument is not a subscription.
 *
 * @since 0.1.0
 * @category subscriptions
 */
export const unsubscribe = (subscription: Subscriptions.Subscription<any>): Effect.Effect<void> =>
  Subscriptions.end(subscription)
