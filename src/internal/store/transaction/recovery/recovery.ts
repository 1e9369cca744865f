/**
 * Repairs a running tenant layer after its store may have lost commits, as in a restore or a failover. Suppose that a
 * server starts and writes its first rows, and a standby that lacks them is promoted. Without a recovery, the process
 * would go on as if those rows were still stored.
 *
 * The driver counts such changes of the store, and the count is the _epoch_ (`docs/decisions/0038-store-identity.md`).
 * A module whose rows must exist registers a _step_: a transaction body that writes them again in each recovery. A
 * module that only caches something needs no step, and ignores what it has cached in another epoch.
 *
 * Owner: the tenant layer. One recovery runs at a time, in its own fiber, which ends with the layer's scope.
 *
 * 1. No transaction attempt of the layer runs in an epoch until the recovery for that epoch has succeeded
 *    (`retries/retryLoop.ts`). The exceptions are the steps, and writes of keys that only this layer uses.
 * 2. A recovery first checks that the tenant's path still has the layer's key prefix. If it does not, the layer stops
 *    for good: its transactions fail with `Closed`. It also stops, with `FormatMismatch`, if the store is closed to
 *    processes for a migration, or has another format. A driver's report of either also starts a recovery.
 * 3. A recovery then runs each step in a transaction. If the store fails, the waiting attempts fail with its error, and
 *    the next attempt starts another recovery. Steps are therefore idempotent. A step that fails for any other reason
 *    is logged and skipped.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Metric from "effect/Metric"
import type * as Scope from "effect/Scope"
import { type BackendError, isBackendError } from "../../../../BackendError.ts"
import { equalsBytes } from "../../../../Tuple.ts"
import { backendError } from "../../../backend/shared/errors.ts"
import { finalErrors } from "../../../base/background/backgroundLoop.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { addScoped } from "../../../base/runtime/addScoped.ts"
import { logFinalFailure, reportFinalFailure } from "../../../base/telemetry/defects.ts"
import { logError } from "../../../base/telemetry/logging.ts"
import { recordMetricSync } from "../../../base/telemetry/metrics.ts"
import { TRANSACTION_ID_BYTES } from "../attempt/attempt.ts"
import type { Transaction } from "../attempt/service.ts"
import { isCausedByTransaction, isFormatMismatch, toWaiterError } from "../failures/failures.ts"
import { transact } from "../retries/retryLoop.ts"
import { type RecoveryGate, transactionsSoFar, type TransactionTarget } from "../retries/transactionState.ts"

/** Number of steps that run at once. A layer has one step for each started server. */
const STEP_CONCURRENCY = 64

/** Number of transactions with an unknown result that a layer remembers. */
const MAX_UNKNOWN_RESULTS = 10_000

type Step = Effect.Effect<void, never, Transaction>

export interface RecoveryOptions {
  readonly path: ReadonlyArray<string>
  /** The target of the steps' transactions. It has no `recovery`, so they do not wait for the one that runs them. */
  readonly target: TransactionTarget
  /** The epoch in which the tenant's directory was opened. */
  readonly epoch: number
  /** Whether the layer's owner deals with a removal of the tenant, which is then not logged as an error. */
  readonly expectsRemoval: boolean
  /** Stops the layer's background work. */
  readonly stop: Effect.Effect<void>
}

export const storeChanges = Metric.counter("effect_dgen_store_changes_total", {
  description: "Restarts, failovers and restores of the store that a tenant layer has noticed. Commits may be lost",
  incremental: true
})

const closedError = (message: string) => backendError("Closed", message)

export class Recovery implements RecoveryGate {
  /** Set when the layer stops. Calls then fail with it, and not with `ServerStopped`. */
  finalError: BackendError | undefined
  /** Returns whether a transaction id is one of this process from before the latest change of the store. */
  #isFromEarlierEpoch: (transactionId: Uint8Array) => boolean = () => false
  /** The ids of the latest transactions that have failed with an unknown result, oldest first. */
  readonly #idsWithUnknownResult = new Set<string>()
  readonly #options: RecoveryOptions
  readonly #context: Context.Context<never>
  readonly #steps = new Set<Step>()
  /** The last epoch whose recovery has succeeded. */
  #recoveredEpoch: number
  /** The result of the running recovery, or the permanent failure of a stopped layer. */
  #result: Deferred.Deferred<void, BackendError> | undefined
  #fiber: Fiber.Fiber<void> | undefined
  /** Set when the layer stops or its scope closes. Transactions can still run until a recovery becomes necessary. */
  #acceptsNoRecovery = false
  /** Whether the store has refused the tenant since the last recovery, because it is removed or has another format. */
  #wasRefusalReported = false

  private constructor(options: RecoveryOptions, context: Context.Context<never>) {
    this.#options = options
    this.#context = context
    this.#recoveredEpoch = options.epoch
  }

  static make(options: RecoveryOptions): Effect.Effect<Recovery, never, Scope.Scope> {
    return Effect.gen(function*() {
      const recovery = new Recovery(options, yield* Effect.context<never>())
      const stopListening = options.target.backend.timeline.listen(() => {
        recordMetricSync(storeChanges, 1, recovery.#context)
        recovery.#start()
      })
      yield* Effect.addFinalizer(() => {
        stopListening()
        recovery.#stopWith(closedError("the tenant layer's scope has closed"))
        return recovery.#fiber === undefined ? Effect.void : Fiber.interrupt(recovery.#fiber)
      })
      return recovery
    })
  }

  /** Whether transactions must wait for a recovery. */
  get isPending(): boolean {
    return this.#wasRefusalReported || this.#recoveredEpoch !== this.#options.target.backend.timeline.epoch
  }

  /** Whether the layer can run no more transactions. */
  get isStopped(): boolean {
    return this.#acceptsNoRecovery && this.isPending
  }

  /**
   * Whether the layer has stopped because the store reported the tenant as removed or as having another format. It is
   * false if a recovery merely did not find the tenant after a restore.
   */
  get wasRefused(): boolean {
    return this.#wasRefusalReported && this.finalError !== undefined
  }

  get await(): Effect.Effect<void, BackendError> {
    return Effect.suspend(() => this.isPending ? Deferred.await(this.#start()) : Effect.void)
  }

  /** Starts a recovery, because a driver has reported that the tenant is removed or has another format. */
  recordRefusal(): void {
    this.#wasRefusalReported = true
    this.#start()
  }

  /** Remembers a transaction that has failed with an unknown result, for `isUncertain`. */
  recordUnknown(attemptId: Uint8Array): void {
    this.#idsWithUnknownResult.add(Bytes.toLatin1(attemptId.subarray(0, TRANSACTION_ID_BYTES)))
    if (this.#idsWithUnknownResult.size > MAX_UNKNOWN_RESULTS) {
      this.#idsWithUnknownResult.delete(this.#idsWithUnknownResult.values().next().value!)
    }
  }

  /**
   * Returns whether a transaction of this process may have left writes that the process does not know of: it precedes a
   * change of the store, or it has failed with an unknown result. A server's lock that such a transaction has written
   * may have no running handler, and then need not be waited for.
   */
  isUncertain(transactionId: Uint8Array): boolean {
    return this.#isFromEarlierEpoch(transactionId) || this.#idsWithUnknownResult.has(Bytes.toLatin1(transactionId))
  }

  /** Runs `step` in each recovery until the scope closes. It must be idempotent, because a failed recovery is repeated. */
  addStep(step: Step): Effect.Effect<void, never, Scope.Scope> {
    // The copy keeps two registrations of one effect apart.
    return addScoped(this.#steps, Effect.suspend(() => step))
  }

  // --- internal ---

  /** Starts a recovery unless one is running or the layer has stopped, and returns its result. */
  #start(): Deferred.Deferred<void, BackendError> {
    if (this.#result !== undefined) return this.#result
    const result = Deferred.makeUnsafe<void, BackendError>()
    this.#result = result
    // The driver starts an epoch in the middle of its own work, so the recovery must not begin synchronously.
    const run = Effect.andThen(Effect.yieldNow, Effect.gen(() => this.#recover()))
    this.#fiber = runForkClean(this.#context)(Effect.map(Effect.exit(run), (exit) => {
      if (this.#acceptsNoRecovery) return
      this.#result = undefined
      Deferred.doneUnsafe(result, Exit.mapError(exit, toWaiterError))
    }))
    return result
  }

  #stopWith(error: BackendError): void {
    this.#acceptsNoRecovery = true
    this.#result ??= Deferred.makeUnsafe()
    Deferred.doneUnsafe(this.#result, Exit.fail(error))
  }

  *#recover(): Effect.fn.Return<void, BackendError> {
    const { backend } = this.#options.target
    while (this.isPending) {
      const { epoch } = backend.timeline
      this.#isFromEarlierEpoch = transactionsSoFar(backend)
      const error = yield* this.#checkDirectory()
      if (error !== undefined) {
        if (isFormatMismatch(error)) this.#wasRefusalReported = true
        this.finalError = error
        finalErrors.add(error)
        this.#stopWith(error)
        const cause = error.reason.message
        if (!this.#options.expectsRemoval || isFormatMismatch(error)) {
          yield* logError(cause)
          yield* reportFinalFailure({ name: "FailedRecovery", text: "a tenant layer has stopped", ids: {}, cause })
        }
        return yield* Effect.uninterruptible(this.#options.stop)
      }
      const steps = Array.from(this.#steps)
      yield* Effect.forEach(steps, (step) => this.#runStep(step), { concurrency: STEP_CONCURRENCY, discard: true })
      this.#recoveredEpoch = epoch
      this.#wasRefusalReported = false
    }
  }

  /** Returns the error with which the layer must stop, if any. */
  #checkDirectory(): Effect.Effect<BackendError | undefined, BackendError> {
    const { expectsRemoval, path, target: { backend, prefix } } = this.#options
    const tenant = `the tenant ${JSON.stringify(path)}`
    return Effect.catchIf(
      Effect.map(backend.directory.open(path, prefix), (found) =>
        equalsBytes(found, prefix) ? undefined : closedError(
          `the store has changed, and ${tenant} was removed from it or replaced. Its tenant layer has stopped. ` +
            (expectsRemoval ? "Look the tenant up again" : "Restart the process, or build the layer again")
        )),
      isFormatMismatch,
      ({ reason }) => Effect.succeed(backendError(reason._tag, `the layer of ${tenant} has stopped. ${reason.message}`))
    )
  }

  #runStep(step: Step): Effect.Effect<void, BackendError> {
    const body = Effect.suspend(() => this.#steps.has(step) ? step : Effect.void)
    return Effect.catchCause(Effect.asVoid(transact(this.#options.target, body)), (cause) => {
      const error = Cause.squash(cause)
      return isBackendError(error) && !isCausedByTransaction(error)
        ? Effect.fail(error)
        : logFinalFailure({
          name: "FailedRecovery",
          text:
            "the store may have lost commits, as in a restore or a failover, and this process failed to write its " +
            "start-up data again, such as a started server's state. Fix the cause and restart the process",
          ids: {},
          cause
        })
    })
  }
}
