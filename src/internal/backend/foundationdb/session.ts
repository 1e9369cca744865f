/**
 * A backend layer's connection to a cluster. The session tracks in-flight operations and implements shutdown.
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
 */
import * as Effect from "effect/Effect"
import { KEY_PREFIX_ALLOWANCE_BYTES } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { CLOSE_TIMEOUT_MILLIS } from "../shared/closing.ts"
import { closedError } from "../shared/errors.ts"
import { markerOf } from "../shared/formatMarker.ts"
import { type FdbOperationKind, toBackendError, toConnectError } from "./errors.ts"
import type { FdbDatabase, FdbModule, FdbTransaction, FdbWatch } from "./fdbModule.ts"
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

/** Additional time in milliseconds to wait for a client that does not enforce its own timeout. */
const CLIENT_GRACE_MILLIS = 2_000

/**
 * A special key that the client resolves locally. Its value is the cluster's name and id, then `@` and the
 * coordinators.
 */
const CONNECTION_STRING = Buffer.from("\xff\xff/connection_string", "latin1")

/**
 * Maximum number of in-flight operations with which the client's network thread can be stopped safely. The thread
 * blocks forever if the package's callback queue is full. The queue holds 16 entries and a commit uses two. This limit
 * leaves two entries for an operation that has just failed.
 */
const MAX_OPERATIONS_FOR_SAFE_STOP = 7

/** Number of unsettled operations in this process, including armed watches and connection attempts. */
let processInFlight = 0

/** Decodes a read version, or the version at the start of a versionstamp. */
export const toVersion = (bytes: Uint8Array): bigint => new DataView(bytes.buffer, bytes.byteOffset).getBigUint64(0)

/**
 * Like `Promise.all`, but waits for all promises to settle before it rejects, because the session counts them as one
 * operation.
 */
export const allAfterSettled = <A>(promises: ReadonlyArray<Promise<A>>): Promise<Array<A>> =>
  Promise.allSettled(promises).then(() => Promise.all(promises))

export class FoundationDbSession {
  readonly fdb: FdbModule
  readonly readVersionCache = new ReadVersionCache()
  readonly restoreDetector = new RestoreDetector((keys) => this.#readCluster(keys))
  /** The prefixes of the opened directories that other software has created, as latin1 strings. */
  readonly foreignPrefixes = new Set<string>()
  readonly #database: FdbDatabase
  readonly #cancellable = new Set<FdbTransaction>()
  readonly #committing = new Set<FdbTransaction>()
  readonly #watches = new Map<FdbWatch, { readonly fire: () => void; readonly fail: (error: BackendError) => void }>()
  #inFlight = 0
  #onIdle: (() => void) | undefined
  #closed = false

  constructor(fdb: FdbModule, database: FdbDatabase) {
    this.fdb = fdb
    this.#database = database
    this.restoreDetector.timeline.listen(() => {
      this.readVersionCache.invalidate()
      for (const { fire } of this.#cancelWatches()) fire()
    })
  }

  /** Creates a transaction. The caller must pass it to `end`. */
  get begin(): Effect.Effect<FdbTransaction, BackendError> {
    return Effect.suspend(() => this.#createTransaction(this.restoreDetector.refusal))
  }

  /** Returns the key of the format marker of a key's directory. */
  markerOf(key: Uint8Array | undefined): Uint8Array | undefined {
    const maxLength = this.foreignPrefixes.size === 0 ? 0 : Math.min((key?.length ?? 0) - 1, KEY_PREFIX_ALLOWANCE_BYTES)
    for (let length = 1; length <= maxLength; length++) {
      if (this.foreignPrefixes.has(Bytes.prefixToLatin1(key!, length))) return key!.subarray(0, length)
    }
    return markerOf(key)
  }

  #createTransaction(refusal?: BackendError): Effect.Effect<FdbTransaction, BackendError> {
    if (this.#closed) return Effect.fail(closedError())
    if (refusal !== undefined) return Effect.fail(refusal)
    try {
      const transaction = this.#database.rawCreateTransaction()
      this.#cancellable.add(transaction)
      return Effect.succeed(transaction)
    } catch (cause) {
      return Effect.fail(toBackendError(cause, "read"))
    }
  }

  #readCluster(keys: ReadonlyArray<Uint8Array>): ReturnType<ClusterReader> {
    const read = (transaction: FdbTransaction) =>
      transaction.getReadVersion().then((version) =>
        allAfterSettled(keys.map((key) => transaction.snapshot().get(key)))
          .then((values) => ({ version: toVersion(version), values }))
      )
    return Effect.acquireUseRelease(
      this.#createTransaction(),
      (transaction) => this.run(() => read(transaction), "read"),
      (transaction) => Effect.sync(() => this.end(transaction, false))
    )
  }

  /** Ends a transaction. If it has not committed, this cancels the transaction and its watches. */
  end(transaction: FdbTransaction, committed: boolean): void {
    this.#committing.delete(transaction)
    const wasCancellable = this.#cancellable.delete(transaction)
    if (wasCancellable && !committed) transaction.rawCancel()
  }

  /** Exempts a committing transaction from immediate cancellation when the backend layer closes (invariant 2). */
  markCommitting(transaction: FdbTransaction): void {
    this.#cancellable.delete(transaction)
    this.#committing.add(transaction)
  }

  /** Runs a client operation and counts it until it settles (invariant 1). */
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
      if (this.#watches.delete(watch)) callback()
    }
    this.#watches.set(watch, { fire, fail })
    watch.promise.then(() => settle(fire), (cause) => settle(() => fail(toBackendError(cause, "watch"))))
    return () => {
      if (this.#watches.delete(watch)) watch.cancel()
    }
  }

  /** Cancels all watches and returns their callbacks. */
  #cancelWatches() {
    const watches = [...this.#watches]
    this.#watches.clear()
    for (const [watch] of watches) watch.cancel()
    return watches.map(([, callbacks]) => callbacks)
  }

  /** Closes the session (invariant 2). */
  get close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#closed = true
      for (const transaction of this.#cancellable) transaction.rawCancel()
      this.#cancellable.clear()
      this.restoreDetector.stop()
      for (const { fail } of this.#cancelWatches()) fail(closedError())
      return this.#closeWhenIdle
    })
  }

  /**
   * Closes the connection when no callback is outstanding (invariant 1), or when the client ignores the cancellation.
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
    if (--this.#inFlight === 0) this.#onIdle?.()
  }
}

/** Substitute for the client's own timeout error, used if the client fails to report one. */
const CLIENT_TIMEOUT_ERROR = Object.assign(new Error("the client did not respond"), { code: 1031 })

/** An open session and the name of its cluster. */
export interface ClusterConnection {
  readonly session: FoundationDbSession
  readonly cluster: string
}

/** Returns the cluster's name and id, which are the same in every cluster file for that cluster. */
const clusterName = (connectionString: Uint8Array | undefined, clusterFile: string): string =>
  connectionString === undefined ? clusterFile : Buffer.from(connectionString).toString("latin1").split("@")[0]!

/**
 * Opens a connection and guards the package's `exit` listener.
 *
 * On the first connection, the package registers an `exit` listener that stops and joins the network thread. This keeps
 * the thread from using resources that the process is tearing down. With many operations in flight, the thread waits
 * for the event loop, which no longer runs, so the join would hang. In that case the guard skips the listener, and the
 * process may terminate with a signal.
 */
const open = (fdb: FdbModule, settings: FoundationDbSettings): FdbDatabase => {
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
  return database
}

/**
 * Connects to a cluster and waits for its first response. Fails with `InvalidArgument` if the cluster file is unusable,
 * and with `Unavailable` if the cluster does not respond within the connect timeout.
 */
export const connect = (
  fdb: FdbModule,
  settings: FoundationDbSettings
): Effect.Effect<ClusterConnection, BackendError> => {
  const timeoutMillis = settings.connectTimeoutMillis
  const clusterFile = settings.clusterFile ?? "the default cluster file (FDB_CLUSTER_FILE or the system default)"
  return Effect.suspend(() => {
    let database: FdbDatabase | undefined
    let transaction: FdbTransaction
    try {
      database = open(fdb, settings)
      transaction = database.rawCreateTransaction({ timeout: timeoutMillis })
    } catch (cause) {
      database?.close()
      return Effect.fail(toConnectError(cause, clusterFile, timeoutMillis))
    }
    const session = new FoundationDbSession(fdb, database)
    const awaitCluster = Effect.callback<ClusterConnection, BackendError>((resume) => {
      const failed = (cause: unknown) => resume(Effect.fail(toConnectError(cause, clusterFile, timeoutMillis)))
      const timer = setTimeout(() => failed(CLIENT_TIMEOUT_ERROR), timeoutMillis + CLIENT_GRACE_MILLIS)
      processInFlight++
      const response = transaction.getReadVersion().then(() => transaction.snapshot().get(CONNECTION_STRING))
      const settled = response.finally(() => {
        processInFlight--
        clearTimeout(timer)
      })
      settled.then(
        (connectionString) => resume(Effect.succeed({ session, cluster: clusterName(connectionString, clusterFile) })),
        failed
      )
      return Effect.sync(() => clearTimeout(timer))
    })
    return Effect.onError(awaitCluster, () => {
      transaction.rawCancel()
      return session.close
    })
  })
}
