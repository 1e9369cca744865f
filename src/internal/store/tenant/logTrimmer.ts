/**
 * Trims the logs to which a tenant layer appends, so that they stay bounded while no process reads them. Senders append
 * to such a log to tell hosts which servers have work (`queue/notificationLog.ts`), and to _trim_ it is to delete its
 * oldest entries.
 *
 * Owner: the tenant layer. Closing its scope waits for the trims for a limited time.
 *
 * 1. A log is trimmed after every `APPENDS_PER_TRIM` appends of this layer, in a transaction for which no sender waits.
 *    It is also trimmed when the layer closes, because a short-lived process may never reach that number.
 * 2. A coalescer runs the trims, so at most one trim of a log runs at a time. A failed trim is left to the next one.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { Coalescer } from "../../base/background/coalescer.ts"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import { logDebug } from "../../base/telemetry/logging.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { awaitStoreDuringShutdown } from "../transaction/time/storeWaits.ts"

const APPENDS_PER_TRIM = 1_000

type Trim = (tx: Attempt, prefix: Uint8Array) => Effect.Effect<void>

interface Log {
  readonly prefix: Uint8Array
  readonly trim: Trim
  appends: number
}

/** The log trimmer of the current transaction's tenant layer. */
export const CurrentLogTrimmer = optionalReference<LogTrimmer>("tenant/LogTrimmer")

export class LogTrimmer {
  readonly #target: TransactionTarget
  readonly #due: Coalescer<Log>
  /** The logs by prefix, which is compared by identity. */
  readonly #logs = new Map<Uint8Array, Log>()

  /** `scope` must close after `close`. It ends the trims for which `close` has stopped waiting. */
  constructor(target: TransactionTarget, context: Context.Context<never>, scope: Scope.Scope) {
    // A trim is idempotent and needs no commit marker.
    this.#target = { ...target, commitMarkers: undefined }
    this.#due = new Coalescer({
      component: "hosts",
      name: "trimming logs",
      context,
      scope,
      batchSize: Infinity,
      // The sender is about to commit, so a trim must not begin synchronously.
      isDelayed: true,
      run: (logs) => Effect.forEach(logs, (log) => this.#trim(log), { concurrency: "unbounded", discard: true })
    })
  }

  /** Counts an append to the log at `prefix`, whether or not its transaction commits. */
  recordAppend(prefix: Uint8Array, trim: Trim): void {
    const log = getOrCreate(this.#logs, prefix, () => ({ prefix, trim, appends: 0 }))
    log.appends++
    if (log.appends % APPENDS_PER_TRIM === 0) this.#due.add(log)
  }

  close(): Effect.Effect<void> {
    if (this.#logs.size === 0) return Effect.void
    for (const log of this.#logs.values()) this.#due.add(log)
    return awaitStoreDuringShutdown(this.#target.backend, this.#due.idle)
  }

  #trim({ prefix, trim }: Log): Effect.Effect<void> {
    return Effect.catchCause(
      runTransaction(this.#target, (tx) => trim(tx, prefix)),
      (cause) => logDebug("failed to trim a log", cause)
    )
  }
}
