/**
 * A layer's connection to a cluster: what of it is under way, and how it ends.
 *
 * Owner: the layer. Its transactions, watches and directories belong to it, and end with it.
 *
 * 1. Every operation of the client is counted until it settles: Node is kept alive by each of them, so a process can
 *    only end by itself when none is left. The client calls back from its own thread; a connection is closed when
 *    nothing calls back any more.
 * 2. After `close` no operation begins. Transactions that read are cancelled, armed watches fail as closed, and commits
 *    under way are waited for: each has a time limit of its own.
 * 3. Fibers are resumed with nothing left to do here, because they run at once.
 */
import * as Effect from "effect/Effect"
import { BackendError, Closed } from "../../../BackendError.ts"
import { type FdbOperationKind, toBackendError, toConnectError } from "./errors.ts"
import type { FdbDatabase, FdbModule, FdbTransaction, FdbWatch } from "./fdbModule.ts"
import { ReadVersionCache } from "./readVersionCache.ts"

/** How a layer connects. */
export interface FoundationDbSettings {
  readonly clusterFile: string | undefined
  readonly connectTimeoutMillis: number
  readonly transactionTimeoutMillis: number
  readonly maxWatches: number
}

/** The retry loop is ours: the client's own, which only directories could reach, is cut off. */
const CLIENT_RETRY_LIMIT = 10

/** How much later than the client's own time limit a client that does not keep it is given up. */
const CLIENT_GRACE_MILLIS = 2_000

/** A special key that the client answers itself: the coordinators, and before the `@` the cluster's name and id. */
const CONNECTION_STRING = Buffer.from("\xff\xff/connection_string", "latin1")

/**
 * So many operations can be under way while the client's network thread is stopped: the package has room for 16 calls
 * back, a commit has two, and some are left for one that has just failed; with no room left the thread would wait for ever.
 */
const MAX_OPERATIONS_FOR_SAFE_STOP = 7

/** The operations of the process that have not settled, armed watches and connects among them. */
let processInFlight = 0

export const closedError = (): BackendError =>
  new BackendError({ reason: new Closed({ message: "the store's scope is closed" }) })

export class FoundationDbSession {
  readonly fdb: FdbModule
  readonly readVersionCache = new ReadVersionCache()
  readonly #database: FdbDatabase
  readonly #settings: FoundationDbSettings
  readonly #cancellable = new Set<FdbTransaction>()
  readonly #watches = new Map<FdbWatch, () => void>()
  #inFlight = 0
  #onIdle: (() => void) | undefined
  #closed = false

  constructor(fdb: FdbModule, database: FdbDatabase, settings: FoundationDbSettings) {
    this.fdb = fdb
    this.#database = database
    this.#settings = settings
  }

  /** A transaction that `end` has to be called for. */
  get begin(): Effect.Effect<FdbTransaction, BackendError> {
    return Effect.suspend(() => {
      if (this.#closed) return Effect.fail(closedError())
      try {
        const transaction = this.#database.rawCreateTransaction()
        this.#cancellable.add(transaction)
        return Effect.succeed(transaction)
      } catch (cause) {
        return Effect.fail(toBackendError(cause, "read"))
      }
    })
  }

  /** Ends a transaction: what it has not committed is cancelled, its watches too. */
  end(transaction: FdbTransaction, committed: boolean): void {
    if (this.#cancellable.delete(transaction) && !committed) transaction.rawCancel()
  }

  /** From now on the transaction is not cancelled when the layer ends (2). */
  markCommitting(transaction: FdbTransaction): void {
    this.#cancellable.delete(transaction)
  }

  /** Awaits an operation of the client (1). */
  run<A>(operation: () => Promise<A>, kind: FdbOperationKind, elapsedMillis: () => number): Effect.Effect<A, BackendError> {
    return Effect.callback((resume) => {
      // the wait for a cluster that does not answer is not the age of the transaction
      const ageMillis = elapsedMillis()
      const failed = (cause: unknown) =>
        resume(Effect.fail(
          this.#closed && kind === "read" ? closedError() : toBackendError(cause, kind, ageMillis)
        ))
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

  /** Follows a watch until it settles; `fail` is told when it is no longer watched. Ends it when `cancel` is called. */
  trackWatch(watch: FdbWatch, fire: () => void, fail: (error: BackendError) => void): { readonly cancel: () => void } {
    this.#operationStarted()
    const settle = (callback: () => void) => {
      this.#operationSettled()
      if (this.#watches.delete(watch)) callback()
    }
    this.#watches.set(watch, () => fail(closedError()))
    watch.promise.then(
      () => settle(fire),
      (cause) => settle(() => fail(toBackendError(cause, "watch")))
    )
    return {
      cancel: () => {
        if (this.#watches.delete(watch)) watch.cancel()
      }
    }
  }

  /** Ends everything of the layer (2). */
  get close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#closed = true
      for (const transaction of this.#cancellable) transaction.rawCancel()
      this.#cancellable.clear()
      const watches = [...this.#watches]
      this.#watches.clear()
      for (const [watch, fail] of watches) {
        watch.cancel()
        fail()
      }
      return this.#closeWhenIdle
    })
  }

  /** Closes the connection when nothing calls back any more (1), or when the client does not keep its time limits. */
  get #closeWhenIdle(): Effect.Effect<void> {
    return Effect.callback<void>((resume) => {
      const timeoutMillis = this.#settings.transactionTimeoutMillis + CLIENT_GRACE_MILLIS
      const timer = setTimeout(() => done(), timeoutMillis)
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

/** What the client reports when its time limit is over, for a client that does not report it. */
const CLIENT_TIMEOUT_ERROR = Object.assign(new Error("the client is silent"), { code: 1031 })

/** A connection, and what its cluster is called. */
export interface ClusterConnection {
  readonly session: FoundationDbSession
  readonly cluster: string
}

/** What a cluster is called, the same through every file that leads to it. */
const clusterName = (connectionString: Uint8Array | undefined, clusterFile: string): string =>
  connectionString === undefined ? clusterFile : Buffer.from(connectionString).toString("latin1").split("@")[0]!

/**
 * Opens a connection. With the first one, the package stops and awaits its network thread when the process exits, so that
 * it does not run into what the process takes down. Where many operations are under way that thread waits for the event
 * loop, which does not run any more, and the process would never end: then the thread is left alone, and the process may
 * end by a signal.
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
 * Connects to a cluster, and waits until it answers. Fails with `InvalidArgument` for a file that cannot be used, and
 * with `Unavailable` when nothing answers within the time limit.
 */
export const connect = (
  fdb: FdbModule,
  settings: FoundationDbSettings
): Effect.Effect<ClusterConnection, BackendError> => {
  const timeoutMillis = settings.connectTimeoutMillis
  const clusterFile = settings.clusterFile ?? "the cluster file of FDB_CLUSTER_FILE or the system's default one"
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
    const session = new FoundationDbSession(fdb, database, settings)
    const awaitCluster = Effect.callback<ClusterConnection, BackendError>((resume) => {
      const failed = (cause: unknown) => resume(Effect.fail(toConnectError(cause, clusterFile, timeoutMillis)))
      const timer = setTimeout(() => failed(CLIENT_TIMEOUT_ERROR), timeoutMillis + CLIENT_GRACE_MILLIS)
      processInFlight++
      const response = transaction.getReadVersion().then(() => transaction.snapshot().get(CONNECTION_STRING))
      const settled = response.finally(() => {
        processInFlight--
        clearTimeout(timer)
      })
      settled.then((connectionString) => resume(Effect.succeed({ session, cluster: clusterName(connectionString, clusterFile) })), failed)
      return Effect.sync(() => clearTimeout(timer))
    })
    return Effect.onError(awaitCluster, () => {
      transaction.rawCancel()
      return session.close
    })
  })
}
