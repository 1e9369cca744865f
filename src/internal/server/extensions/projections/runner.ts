/**
 * Runs one projection in this process: waits for its lease, and delivers batches for as long as it has the lease. A
 * projection passes the events of all servers of a definition to a handler, and stores its position in their log. The
 * lease makes one process at a time do that.
 *
 * A failed batch is halved until the failing event is found. If the 200th of 256 events makes the handler fail, the
 * first 199 are still delivered, and an operator can skip exactly that event.
 *
 * Owner: the projection's layer. The runner also stops when its tenant layer closes.
 *
 * 1. A runner delivers one batch at a time. It interrupts that batch when it learns that it has lost the lease.
 * 2. A failure releases the lease, and the runner waits before it tries to take it again. Only the failure of a single
 *    event takes its delay from the `retry` schedule. A batch of several events, or a failure of the store, has a fixed
 *    delay. So the schedule cannot run out before the failing event is found. A failure of the store halves the batch
 *    too, because an event can cause one, such as the loss of a SQL session. A transactional handler that is impure
 *    (acts outside its transaction) is not retried.
 * 3. A runner that loses its lease during a batch doubles its lease timeout, until a batch is quick again. Two runners
 *    whose handler blocks the event loop therefore do not take the lease from each other forever.
 * 4. A closing runner begins no batch, gives the current one `shutdownGrace`, and releases the lease.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import * as Schedule from "effect/Schedule"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../../BackendError.ts"
import { backgroundLoop } from "../../../base/background/backgroundLoop.ts"
import { formatThrownMessage, sanitizeCause } from "../../../base/diagnostics/formatError.ts"
import { formatTuid } from "../../../base/diagnostics/formatTuid.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { withCleanContext } from "../../../base/platform/asyncContext.ts"
import { isError } from "../../../base/platform/realms.ts"
import { BatchSize } from "../../../base/runtime/batchSize.ts"
import { CurrentWork } from "../../../base/scheduling/workClass.ts"
import { ageSince, CombinedGauge } from "../../../base/telemetry/combinedGauge.ts"
import { isIgnoredCause, reportFinalFailure, startCounters } from "../../../base/telemetry/defects.ts"
import { logError, logWarning } from "../../../base/telemetry/logging.ts"
import { type AllSeries, allSeries, counter, recordMetricSync } from "../../../base/telemetry/metrics.ts"
import { monotonicTimeMillis } from "../../../base/time/clock.ts"
import { addIdleCheck } from "../../../store/tenant/idleChecks.ts"
import { isConflict, isStoreFailure } from "../../../store/transaction/failures/failures.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { awaitDuringShutdown, awaitStoreDuringShutdown } from "../../../store/transaction/time/storeWaits.ts"
import { isImpure } from "../../core/deadLetters/impureMessages.ts"
import { encodeCursor } from "../../features/events/entry.ts"
import type { Batch, ProjectionCursor, Registration } from "./cursor.ts"
import type { Delivery, Outcome } from "./delivery.ts"
import { type Backoff, type Changes, isBackingOff, Lease } from "./lease.ts"

export interface RunnerOptions extends Registration {
  readonly batchSize: number
  readonly retry: Schedule.Schedule<unknown, unknown>
  readonly leaseTimeoutMillis: number
  readonly shutdownGraceMillis: number
}

/** Maximum factor by which a lease timeout grows. */
const MAX_TIMEOUT_FACTOR = 16

const STORE_FAILURE_DELAY_MILLIS = 500

/** The delay before half of a failed batch is tried, so that a system that is overloaded gets no burst of attempts. */
const SPLIT_DELAY_MILLIS = 100

/** Maximum wait for the finalizers of an interrupted handler during a shutdown. */
const INTERRUPTION_WAIT_MILLIS = 2_000

const MAX_ERROR_CHARS = 2_000

const METRICS = {
  events: counter(
    "effect_dgen_projection_events_total",
    "Events and deletions in the batches that a projection has committed"
  ),
  failures: counter("effect_dgen_projection_failures_total", "Batches of a projection that have failed")
}

const lagGauge = new CombinedGauge(
  "effect_dgen_projection_lag_millis",
  "Age of the oldest event that a projection has not consumed",
  "max"
)

/** Returns the messages of an error and of its causes. A database client reports the actual problem only in a cause. */
const formatError = (cause: Cause.Cause<unknown>): string => {
  const messages = new Set<string>()
  let error = Cause.squash(sanitizeCause(cause))
  do {
    messages.add(formatThrownMessage(error))
    error = isError(error) ? error.cause : undefined
  } while (error !== undefined)
  return sanitizeText([...messages].join(": "), MAX_ERROR_CHARS)
}

/** Advances the `retry` schedule after a failure and returns the delay. The schedule restarts at each new position. */
type Retry = (nowMillis: number, error: unknown) => Effect.Effect<readonly [unknown, Duration.Duration], unknown>

const describeBatch = ({ entries, isDeletion }: Batch): string =>
  entries.length === 1
    ? `the ${isDeletion ? "deletion" : "event"} ${encodeCursor(entries[0]!)} of ${formatTuid(entries[0]!.log.tuid)}`
    : "a batch"

export class Runner {
  readonly #cursor: ProjectionCursor
  readonly #deliver: Delivery
  readonly #changes: Changes
  readonly #options: RunnerOptions
  readonly #lease: Lease
  readonly #size: BatchSize
  readonly #metrics: AllSeries<typeof METRICS>
  readonly #record: (metric: keyof typeof METRICS, value: number) => void
  /** Reports the time of the oldest unconsumed event, or `Infinity` if there is none. */
  readonly #setOldest: (millis: number) => void
  /** Open while no batch is in progress. */
  readonly #betweenBatches = Latch.makeUnsafe(true)
  #isClosing = false
  #backoff: Backoff | undefined
  #retry: Retry | undefined

  constructor(
    cursor: ProjectionCursor,
    deliver: Delivery,
    changes: Changes,
    options: RunnerOptions,
    context: Context.Context<never>
  ) {
    this.#cursor = cursor
    this.#deliver = deliver
    this.#changes = changes
    this.#options = options
    this.#size = new BatchSize(options.batchSize)
    const attributes = { server: cursor.keys.events.name, projection: cursor.keys.name }
    this.#metrics = allSeries(METRICS, attributes)
    this.#record = (metric, value) => recordMetricSync<number>(this.#metrics[metric], value, context)
    const source = { context }
    this.#setOldest = (millis) => lagGauge.set(source, attributes, millis === Infinity ? 0 : ageSince(context, millis))
    this.#lease = new Lease(cursor, changes, options, this.#setOldest)
  }

  /** Runs the projection until the scope closes. */
  start(): Effect.Effect<void, never, Scope.Scope> {
    const iteration = Effect.suspend(() =>
      this.#isClosing ? Effect.never : Effect.andThen(
        this.#lease.acquire(this.#backoff),
        Effect.raceFirst(this.#deliverBatches(), this.#lease.hold)
      )
    )
    const { gate } = this.#cursor.tenant
    const loop = backgroundLoop(
      { component: "projections", name: this.#cursor.label },
      Effect.provideService(gate.whenOpen(iteration), CurrentWork, { gate })
    )
    const idleCheck = Effect.map(
      Effect.suspend(() => this.#lease.hasDueEvents(this.#backoff)),
      (isDue) => isDue ? [`${this.#cursor.label} has unconsumed events`] : []
    )
    return Effect.all([
      startCounters(this.#metrics),
      Effect.acquireRelease(withCleanContext(Effect.forkDetach(loop)), (fiber) => this.#close(fiber)),
      addIdleCheck(this.#cursor.tenant, idleCheck, () => this.#lease.nextDueMillis(this.#backoff))
    ], { discard: true })
  }

  // --- internal ---

  /** Delivers batches until one fails or the lease is lost. */
  #deliverBatches(): Effect.Effect<void, BackendError> {
    return Effect.gen({ self: this }, function*() {
      const { tenant } = this.#cursor
      while (!this.#isClosing) {
        // The gate closes if the tenant is paused or this process's clock is wrong. Other processes may have correct
        // clocks, so the lease is released for them.
        if (!tenant.gate.isOpen) return yield* runTransaction(tenant, (tx) => this.#cursor.release(tx))
        this.#betweenBatches.closeUnsafe()
        const outcome = yield* Effect.ensuring(this.#deliverBatch(), this.#betweenBatches.open)
        if (outcome === "gateClosed") continue
        if (outcome === "lost" || (outcome !== "idle" && outcome._tag === "Failed")) return
        if (outcome === "idle" || (outcome._tag === "Committed" && !outcome.batch.hasMore)) {
          this.#setOldest(Infinity)
          yield* this.#changes.log
        }
      }
    })
  }

  /**
   * Delivers one batch, and adapts the lease timeout (3). `NoBatch` lists why there may be none. A `Stale` batch was not
   * committed, and must be read again.
   */
  #deliverBatch(): Effect.Effect<Outcome, BackendError> {
    return Effect.gen({ self: this }, function*() {
      const { lease } = this.#cursor
      const { leaseTimeoutMillis } = this.#options
      const startMillis = yield* monotonicTimeMillis
      const onRead = ({ entries, failure, start }: Batch) => {
        if (!isBackingOff(this.#backoff, start, failure)) {
          this.#retry = undefined
          this.#backoff = undefined
        }
        this.#setOldest(entries[0]?.timeMillis || Infinity)
      }
      const outcome = yield* Effect.onExit(
        this.#deliver(this.#cursor, this.#size, onRead),
        (exit) =>
          Effect.map(monotonicTimeMillis, (nowMillis) => {
            const result = exit._tag === "Success" ? exit.value : "lost"
            if (result === "idle" || result === "gateClosed") return
            if (nowMillis - startMillis < leaseTimeoutMillis) lease.timeoutMillis = leaseTimeoutMillis
            else if (result === "lost" || result._tag === "Stale") {
              lease.timeoutMillis = Math.min(2 * lease.timeoutMillis, MAX_TIMEOUT_FACTOR * leaseTimeoutMillis)
            }
          })
      )
      if (typeof outcome === "string") return outcome
      if (outcome._tag === "Failed") yield* this.#onFailure(outcome.batch, outcome.cause)
      else if (outcome._tag === "Committed") {
        this.#size.grow()
        this.#record("events", outcome.batch.items.length)
      }
      return outcome
    })
  }

  /** Releases the lease of a failed batch. A batch of several events is halved, in order to find the one that fails. */
  #onFailure(batch: Batch, cause: Cause.Cause<unknown>): Effect.Effect<void, BackendError> {
    return Effect.gen({ self: this }, function*() {
      const cursor = this.#cursor
      const error = Cause.squash(cause)
      const message = formatError(cause)
      this.#record("failures", 1)
      yield* logWarning(`${cursor.label} failed to handle ${describeBatch(batch)}`, cause)
      const isSplit = batch.entries.length > 1
      if (isSplit) this.#size.shrink(batch.entries.length)
      let delayMillis: number
      if (isStoreFailure(error) || isConflict(error)) delayMillis = STORE_FAILURE_DELAY_MILLIS
      else if (isSplit) delayMillis = SPLIT_DELAY_MILLIS
      else if (isImpure(cause)) delayMillis = Infinity
      else delayMillis = yield* this.#nextDelay(error)
      // The backoff is set first, because releasing the lease interrupts this fiber.
      const untilMillis = (yield* monotonicTimeMillis) + delayMillis
      this.#backoff = { position: batch.start, retries: batch.failure?.retries ?? 0, untilMillis }
      if (delayMillis === Infinity) {
        const advice =
          "It has stopped in this process. Fix the cause and run `projections retry`, or run `projections skip`"
        const problem = isImpure(cause) ? "has an impure handler" : "has exhausted its retry schedule"
        const text = `${cursor.label} ${problem} at ${describeBatch(batch)}`
        const ids = { server: cursor.keys.events.name, projection: cursor.keys.name }
        yield* logError(`${text}. ${advice}`, cause)
        if (!isIgnoredCause(cause)) yield* reportFinalFailure({ name: "StoppedProjection", text, ids, cause })
      }
      yield* runTransaction(cursor.tenant, (tx) => cursor.fail(tx, batch, message, delayMillis === Infinity))
    })
  }

  /** Returns the delay after a failure, or `Infinity` if the schedule has ended or thrown. */
  #nextDelay(error: unknown): Effect.Effect<number> {
    return Effect.gen({ self: this }, function*() {
      this.#retry ??= yield* Schedule.toStep(this.#options.retry)
      const step = this.#retry
      const [, delay] = yield* step(yield* Clock.currentTimeMillis, error)
      return Duration.toMillis(delay)
    }).pipe(Effect.catchCause(() => Effect.succeed(Infinity)))
  }

  /** Gives the current batch `shutdownGrace` to end, and releases the lease. */
  #close(fiber: Fiber.Fiber<unknown>): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      const { tenant } = this.#cursor
      const graceMillis = this.#options.shutdownGraceMillis
      this.#isClosing = true
      yield* awaitDuringShutdown(tenant.backend, this.#betweenBatches.await, graceMillis)
      fiber.interruptUnsafe()
      yield* awaitDuringShutdown(tenant.backend, Fiber.await(fiber), INTERRUPTION_WAIT_MILLIS)
      const release = runTransaction(tenant, (tx) => this.#cursor.release(tx))
      yield* awaitStoreDuringShutdown(tenant.backend, Effect.ignore(release))
      this.#setOldest(Infinity)
    })
  }
}
