/**
 * Lends a native transaction to one attempt, and returns it to the session's pool if that is safe.
 *
 * The npm package frees a native transaction only when V8 collects its wrapper. V8 does not see the native memory and
 * rarely collects old wrappers, so a new transaction for each attempt would take hundreds of megabytes under load.
 *
 * Owner: one transaction attempt.
 *
 * 1. The attempt reaches the native transaction only through its loan, and not after `end`.
 * 2. A transaction is reused only if every operation of the attempt has settled. An operation can consist of several
 *    requests, and a later one would run in the next attempt.
 * 3. A transaction that has armed a watch is never reused, because the watch outlives the attempt.
 */
import type * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "../shared/errors.ts"
import type { FdbOperationKind } from "./errors.ts"
import type { FdbTransaction, FdbWatch } from "./fdbModule.ts"
import type { FoundationDbSession } from "./session.ts"

export class TransactionLoan {
  readonly #session: FoundationDbSession
  readonly #transaction: FdbTransaction
  readonly #snapshot: FdbTransaction
  #unsettledOperations = 0
  #hasWatches = false
  #isEnded = false

  constructor(session: FoundationDbSession, transaction: FdbTransaction) {
    this.#session = session
    this.#transaction = transaction
    this.#snapshot = transaction.snapshot()
  }

  get isEnded(): boolean {
    return this.#isEnded
  }

  /** Throws `Closed` after `end`. The caller must not keep the result beyond one operation. */
  get transaction(): FdbTransaction {
    this.#requireNotEnded()
    return this.#transaction
  }

  /** Like `transaction`, for reads that add no conflict range. */
  get snapshot(): FdbTransaction {
    this.#requireNotEnded()
    return this.#snapshot
  }

  /** Runs a client operation in the session. Its promise must settle only after all of its reads. */
  run<A>(
    operation: () => Promise<A>,
    kind: FdbOperationKind,
    elapsedMillis: () => number
  ): Effect.Effect<A, BackendError> {
    const start = () => {
      this.#requireNotEnded()
      const promise = operation()
      const settled = () => this.#unsettledOperations--
      this.#unsettledOperations++
      promise.then(settled, settled)
      return promise
    }
    return this.#session.run(start, kind, elapsedMillis)
  }

  watch(key: Uint8Array): FdbWatch {
    this.#hasWatches = true
    return this.transaction.watch(key, { throwAllErrors: true })
  }

  end(): void {
    if (this.#isEnded) return
    this.#isEnded = true
    if (this.#unsettledOperations === 0 && !this.#hasWatches) this.#session.recycle(this.#transaction)
    else this.#session.end(this.#transaction)
  }

  #requireNotEnded(): void {
    if (this.#isEnded) throw backendError("Closed", "the transaction has ended")
  }
}
