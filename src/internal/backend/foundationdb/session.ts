/**
 * A backend layer's connection to a cluster. The session tracks in-flight operations and implements shutdown.
 *
 * The client is a native library with its own thread. Without this tracking, a layer could close with a watch still
 * armed, and that watch would keep the process from exiting.
 *
 * Owner: the backend layer. The backend layer's transactions, watches and directory operations belong to the session
 * and end with it.
 *
 * 1. Every client operation is counted until it settles. Each pending operation keeps Node.js alive, so the process can
 *    exit only when none remains. The client invokes callbacks from its own thread, so the connection is closed only
 *    when no callback is outstanding.
 * 2. No operation starts after `close`. Transactions that are not yet committing are cancelled, and armed watches fail
 *    with `Closed`. `close` waits for in-flight commits for a limited time, and then cancels them too.
 * 3. Resuming a fiber is the last step of every callback, because the fiber runs synchronously.
 * 4. A transaction from the pool is as good as new. `transactionLoan.ts` decides which transactions may enter the pool.
 */
import * as Effect from "effect/Effect"
import { KEY_PREFIX_ALLOWANCE_BYTES } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { CLOSE_TIMEOUT_MILLIS } from "../shared/closing.ts"
import { closedError } from "../shared/errors.ts"
import { formatMarkerOf } from "../shared/formatMarker.ts"
import { type FdbOperationKind, toBackendError } from "./errors.ts"
import { allAfterSettled, type FdbDatabase, type FdbModule, type FdbTransaction, type FdbWatch } from "./fdbModule.ts"
import { FormatMarkerCache } from "./formatMarkerCache.ts"
import { ReadVersionCache } from "./readVersionCache.ts"
import { type ClusterReader, RestoreDetector } from "./restoreDetector.ts"

export interface FoundationDbSettings {
  readonly clusterFile: string | undefined
  readonly connectTimeoutMillis: number
  readonly transactionTimeoutMillis: number
  readonly maxWatches: number
}

/**
 * Maximum number of retries in the client's own retry loop. This library retries transactions itself, so only the
 * directory layer could use that loop.
 */
const CLIENT_RETRY_LIMIT = 10

/** Time in milliseconds for which a closing session waits for the client to end the cancelled commits. */
const CLIENT_GRACE_MILLIS = 2_000

/**
 * Maximum number of in-flight operations with which the client's network thread can be stopped safely. The thread
 * blocks forever if the package's callback queue is full. The queue holds 16 entries and a commit uses two. This limit
 * leaves two entries for an operation that has just failed.
 */
const MAX_OPERATIONS_FOR_SAFE_STOP = 7

/**
 * Maximum number of a session's transactions that skip the cluster's throttling in one window. Further ones wait like
 * any other, so that a flood of readiness checks or lease renewals cannot defeat the cluster's protection.
 */
const MAX_PRIORITIZED = 20
const PRIORITY_WINDOW_MILLIS = 1_000

/** Maximum number of transactions that wait for reuse. Each takes a few kilobytes. */
export const MAX_POOLED_TRANSACTIONS = 1_000

/** Number of unsettled operations in this process, including armed watches and connection attempts. */
let processInFlight = 0

/** Decodes a read version, or the version at the start of a versionstamp. */
export const toVersion = (bytes: Uint8Array): bigint => new DataView(bytes.buffer, bytes.byteOffset).getBigUint64(0)

export class FoundationDbSession {
  readonly fdb: FdbModule
  readonly readVersionCache = new ReadVersionCache()
  /**
   * Caches the checks of the tenants' _format markers_: the keys that show that a tenant exists, and in which format.
   */
  readonly formatMarkerCache = new FormatMarkerCache()
  readonly restoreDetector = new RestoreDetector((keys) => this.#readCluster(keys))
  /** The prefixes of the opened directories that other software has created, as latin1 strings. */
  readonly foreignPrefixes = new Set<string>()
  readonly #database: FdbDatabase
  readonly #cancellable = new Set<FdbTransaction>()
  readonly #committing = new Set<FdbTransaction>()
  readonly #pool: Array<FdbTransaction> = []
  readonly #watches = new Map<FdbWatch, { readonly fire: () => void; readonly fail: (error: BackendError) => void }>()
  #priorityWindow = { endMillis: -Infinity, count: 0 }
  #inFlight = 0
  #onIdle: (() => void) | undefined
  #closed = false

  constructor(fdb: FdbModule, database: FdbDatabase) {
    this.fdb = fdb
    this.#database = database
    this.restoreDetector.timeline.listen(() => {
      this.readVersionCache.invalidate()
      this.formatMarkerCache.invalidate()
      for (const { fire } of this.#cancelWatches()) fire()
    })
  }

  /** Returns an unused transaction. The caller must pass it to `end` or `recycle`. */
  get begin(): Effect.Effect<FdbTransaction, BackendError> {
    return Effect.suspend(() => this.#createTransaction(this.restoreDetector.refusal))
  }

  /** Returns the prefix of the tenant that a key belongs to. It is also the key of that tenant's format version. */
  formatMarkerOf(key: Uint8Array | undefined): Uint8Array | undefined {
    if (key === undefined || this.foreignPrefixes.size === 0) return formatMarkerOf(key)
    const maxLength = Math.min(key.length - 1, KEY_PREFIX_ALLOWANCE_BYTES)
    for (let length = 1; length <= maxLength; length++) {
      if (this.foreignPrefixes.has(Bytes.prefixToLatin1(key, length))) return key.subarray(0, length)
    }
    return formatMarkerOf(key)
  }

  #createTransaction(refusal?: BackendError): Effect.Effect<FdbTransaction, BackendError> {
    if (this.#closed) return Effect.fail(closedError())
    if (refusal !== undefined) return Effect.fail(refusal)
    try {
      const pooled = this.#pool.pop()
      // The timeout counts from the latest reset, so it would otherwise include the time in the pool.
      pooled?.rawReset()
      const transaction = pooled ?? this.#database.rawCreateTransaction()
      this.#cancellable.add(transaction)
      return Effect.succeed(transaction)
    } catch (cause) {
      return Effect.fail(toBackendError(cause, "read"))
    }
  }

  #readCluster(keys: ReadonlyArray<Uint8Array>): ReturnType<ClusterReader> {
    return this.readOnce((snapshot) => {
      // Once the restore detector's check is overdue, even heartbeats wait for it, so it must not be throttled.
      this.prioritize(snapshot)
      return snapshot.getReadVersion().then((version) =>
        allAfterSettled(keys.map((key) => snapshot.get(key)))
          .then((values) => ({ version: toVersion(version), values }))
      )
    })
  }

  /** Exempts a transaction from the cluster's throttling, up to `MAX_PRIORITIZED`. It must not have read yet. */
  prioritize(transaction: FdbTransaction): void {
    const nowMillis = performance.now()
    if (nowMillis >= this.#priorityWindow.endMillis) {
      this.#priorityWindow = { endMillis: nowMillis + PRIORITY_WINDOW_MILLIS, count: 0 }
    }
    if (this.#priorityWindow.count >= MAX_PRIORITIZED) return
    this.#priorityWindow.count++
    transaction.setOption(this.fdb.TransactionOptionCode.PrioritySystemImmediate)
  }

  /** Runs `read` in a transaction of its own, even if the restore detector refuses the cluster. */
  readOnce<A>(read: (snapshot: FdbTransaction) => Promise<A>): Effect.Effect<A, BackendError> {
    return Effect.acquireUseRelease(
      Effect.suspend(() => this.#createTransaction()),
      (transaction) => this.run(() => read(transaction.snapshot()), "read"),
      (transaction) => Effect.sync(() => this.end(transaction))
    )
  }

  /** Ends a transaction. Unless it was marked as committing, this cancels the transaction and its watches. */
  end(transaction: FdbTransaction): void {
    this.#committing.delete(transaction)
    const wasCancellable = this.#cancellable.delete(transaction)
    if (wasCancellable) transaction.rawCancel()
  }

  /** Ends a transaction that nothing refers to any more, and keeps it for reuse. */
  recycle(transaction: FdbTransaction): void {
    this.#committing.delete(transaction)
    this.#cancellable.delete(transaction)
    if (this.#closed) return
    // This frees what the transaction has read and written, which can be megabytes.
    transaction.rawReset()
    if (this.#pool.length < MAX_POOLED_TRANSACTIONS) this.#pool.push(transaction)
  }

  /** Exempts a transaction whose commit has begun from cancellation by `end`, and at first by `close`. */
  markCommitting(transaction: FdbTransaction): void {
    this.#cancellable.delete(transaction)
    this.#committing.add(transaction)
  }

  /** Runs a client operation and counts it until it settles. */
  run<A>(operation: () => Promise<A>, kind: FdbOperationKind, elapsedMillis = () => 0): Effect.Effect<A, BackendError> {
    return Effect.callback((resume) => {
      // Measure the transaction's age before the operation starts. A timeout caused by an unresponsive cluster is then
      // not reported as a transaction that ran too long.
      const ageMillis = elapsedMillis()
      const failed = (cause: unknown) =>
        resume(Effect.fail(this.#closed && kind === "read" ? closedError() : toBackendError(cause, kind, ageMillis)))
      let promise: Promise<A>
      try {
        promise = operation()
      } catch (cause) {
        return failed(cause)
      }
      this.#operationStarted()
      promise.then(
        (value) => {
          this.#operationSettled()
          resume(Effect.succeed(value))
        },
        (cause) => {
          this.#operationSettled()
          failed(cause)
        }
      )
    })
  }

  /**
   * Tracks a watch until it settles. Calls `fire` when the key changes, or `fail` if the key can no longer be watched.
   * Returns a function that cancels the watch, after which neither is called.
   */
  trackWatch(watch: FdbWatch, fire: () => void, fail: (error: BackendError) => void): () => void {
    this.#operationStarted()
    const settle = (callback: () => void) => {
      this.#operationSettled()
      const wasArmed = this.#watches.delete(watch)
      if (wasArmed) callback()
    }
    this.#watches.set(watch, { fire, fail })
    watch.promise.then(() => settle(fire), (cause) => settle(() => fail(toBackendError(cause, "watch"))))
    return () => {
      const wasArmed = this.#watches.delete(watch)
      if (wasArmed) watch.cancel()
    }
  }

  /** Cancels all watches and returns their callbacks. */
  #cancelWatches() {
    const watches = [...this.#watches]
    this.#watches.clear()
    for (const [watch] of watches) watch.cancel()
    return watches.map(([, callbacks]) => callbacks)
  }

  /** Cancels the reads and watches, gives the commits in flight some time, and closes the connection. */
  get close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#closed = true
      for (const transaction of this.#cancellable) transaction.rawCancel()
      this.#cancellable.clear()
      this.#pool.length = 0
      this.restoreDetector.stop()
      for (const { fail } of this.#cancelWatches()) fail(closedError())
      return this.#closeWhenIdle
    })
  }

  /**
   * Closes the connection when no callback is outstanding, or when the client ignores the cancellation.
   */
  get #closeWhenIdle(): Effect.Effect<void> {
    return Effect.callback<void>((resume) => {
      let timer = setTimeout(() => {
        timer = setTimeout(() => done(), CLIENT_GRACE_MILLIS)
        for (const transaction of this.#committing) transaction.rawCancel()
      }, CLOSE_TIMEOUT_MILLIS)
      const done = () => {
        clearTimeout(timer)
        this.#onIdle = undefined
        this.#database.close()
        resume(Effect.void)
      }
      this.#onIdle = done
      if (this.#inFlight === 0) done()
    })
  }

  #operationStarted(): void {
    this.#inFlight++
    processInFlight++
  }

  #operationSettled(): void {
    processInFlight--
    this.#inFlight--
    if (this.#inFlight === 0) this.#onIdle?.()
  }
}

/**
 * Opens a connection and guards the package's `exit` listener.
 *
 * On the first connection, the package registers an `exit` listener that stops and joins the network thread. This keeps
 * the thread from using resources that the process is tearing down. With many operations in flight, the thread waits
 * for the event loop, which no longer runs, so the join would hang. In that case the guard skips the listener, and the
 * process may terminate with a signal.
 */
export const openSession = (fdb: FdbModule, settings: FoundationDbSettings): FoundationDbSession => {
  const previousListeners = process.listeners("exit")
  const database = fdb.open(settings.clusterFile, {
    max_watches: settings.maxWatches,
    transaction_timeout: settings.transactionTimeoutMillis,
    transaction_retry_limit: CLIENT_RETRY_LIMIT
  })
  for (const stop of process.listeners("exit")) {
    if (previousListeners.includes(stop)) continue
    process.off("exit", stop)
    process.on("exit", (code) => {
      if (processInFlight <= MAX_OPERATIONS_FOR_SAFE_STOP) stop(code)
    })
  }
  return new FoundationDbSession(fdb, database)
}
