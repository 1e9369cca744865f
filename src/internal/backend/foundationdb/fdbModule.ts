/**
 * Loads the npm package `foundationdb` and declares the parts of its API that this library uses. The package is
 * optional, so nothing is imported from it statically, not even types.
 *
 * The package starts FoundationDB's network thread on the first connection and stops it when the process exits. A
 * stopped network cannot be restarted, so no scope stops it. The thread does not keep the process alive, but a pending
 * operation or watch does (see `session.ts`).
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { backendError } from "../shared/errors.ts"

/**
 * The API version requested from the client library. It is the API of FoundationDB 7.1, which later clients also
 * support.
 */
const API_VERSION = 710

export interface FdbError extends Error {
  readonly code: number
}

export interface FdbWatch {
  readonly promise: Promise<boolean>
  readonly cancel: () => void
}

interface FdbKeySelector {
  readonly key: Uint8Array
  readonly orEqual: boolean
  readonly offset: number
  readonly _isKeySelector: true
}

/** One batch of a range read. `more` is true if further rows remain. */
export interface FdbRows {
  readonly results: ReadonlyArray<readonly [Uint8Array, Uint8Array]>
  readonly more: boolean
}

export interface FdbTransaction {
  readonly snapshot: () => FdbTransaction
  readonly setOption: (code: number) => void
  readonly get: (key: Uint8Array) => Promise<Uint8Array | undefined>
  readonly getRangeNative: (
    begin: FdbKeySelector,
    end: FdbKeySelector,
    limit: number,
    targetBytes: number,
    streamingMode: number,
    iteration: number,
    reverse: boolean
  ) => Promise<FdbRows>
  readonly set: (key: Uint8Array, value: Uint8Array) => void
  readonly clear: (key: Uint8Array) => void
  readonly clearRange: (begin: Uint8Array, end: Uint8Array) => void
  readonly atomicOpNative: (mutation: number, key: Uint8Array, operand: Uint8Array) => void
  readonly addReadConflictRange: (begin: Uint8Array, end: Uint8Array) => void
  readonly watch: (key: Uint8Array, options: { readonly throwAllErrors: boolean }) => FdbWatch
  readonly getReadVersion: () => Promise<Uint8Array>
  readonly setReadVersion: (version: Uint8Array) => void
  readonly getVersionstamp: () => { readonly promise: Promise<Uint8Array> }
  readonly rawCommit: () => Promise<void>
  readonly rawCancel: () => void
  /** Discards the reads, writes and options, and restarts the timeout. The connection's default options remain. */
  readonly rawReset: () => void
}

/** A connection to a cluster. */
export interface FdbDatabase {
  readonly rawCreateTransaction: () => FdbTransaction
  readonly close: () => void
}

export interface FdbDirectory {
  readonly getSubspace: () => { readonly prefix: Uint8Array }
}

export interface FdbModule {
  readonly setAPIVersion: (version: number, headerVersion: number) => void
  readonly configNetwork: (options: { readonly knob: string }) => void
  readonly open: (
    clusterFile: string | undefined,
    options: {
      readonly max_watches: number
      readonly transaction_timeout: number
      readonly transaction_retry_limit: number
    }
  ) => FdbDatabase
  readonly directory: {
    readonly createOrOpen: (transaction: FdbTransaction, path: ReadonlyArray<string>) => Promise<FdbDirectory>
    readonly removeIfExists: (transaction: FdbTransaction, path: ReadonlyArray<string>) => Promise<boolean>
    readonly exists: (transaction: FdbTransaction, path: ReadonlyArray<string>) => Promise<boolean>
    readonly listAll: (transaction: FdbTransaction, path: ReadonlyArray<string>) => Promise<ReadonlyArray<Uint8Array>>
  }
  readonly DirectoryLayer: new(options: { readonly allowManualPrefixes: true }) => {
    readonly create: (
      transaction: FdbTransaction,
      path: ReadonlyArray<string>,
      layer: undefined,
      prefix: Uint8Array
    ) => Promise<FdbDirectory>
  }
  readonly keySelector: { readonly firstGreaterOrEqual: (key: Uint8Array) => FdbKeySelector }
  readonly MutationType: {
    readonly Add: number
    readonly SetVersionstampedKey: number
    readonly SetVersionstampedValue: number
  }
  readonly TransactionOptionCode: { readonly PrioritySystemImmediate: number }
  readonly StreamingMode: { readonly WantAll: number }
}

/** Like `Promise.all`, but rejects only when all promises have settled, because a session counts them as one operation. */
export const allAfterSettled = <A>(promises: ReadonlyArray<Promise<A> | A>): Promise<Array<A>> =>
  Promise.allSettled(promises).then(() => Promise.all(promises))

// A variable, so that neither the compiler nor a bundler looks for the package. A bundle cannot contain its native code.
const PACKAGE: string = "foundationdb"

/** Imports the package, which loads FoundationDB's native client library. */
export const importFoundationDb = (): Promise<FdbModule> =>
  import(/* @vite-ignore */ /* webpackIgnore: true */ PACKAGE).then((module: { readonly default: FdbModule }) =>
    module.default
  )

const INSTALL_LIBRARY_HINT =
  "Install FoundationDB's client library 7.1 or newer (package foundationdb-clients), or add the folder of " +
  "libfdb_c to LD_LIBRARY_PATH before the process starts"

const clientMissingError = (message: string, cause: unknown): BackendError =>
  backendError("ClientMissing", `FoundationDbBackend.layer: ${message}`, { cause })

/** Says why the import has failed, and what to install. */
const describeLoadFailure = (cause: unknown): string => {
  const { code } = Object(cause) as { readonly code?: unknown }
  const text = formatThrownMessage(cause)
  const [line] = text.split("\n")
  const isModuleMissing = code === "ERR_MODULE_NOT_FOUND" || code === "MODULE_NOT_FOUND"
  if (isModuleMissing && text.includes(PACKAGE)) {
    return "the package \"foundationdb\" is not installed. Run npm install foundationdb@2. A bundle cannot contain its " +
      "native code, so install it where the bundle runs"
  }
  if (text.includes("No native build")) {
    return `the package "foundationdb" has no binary for this machine (${line}). Run npm rebuild ` +
      "foundationdb with FoundationDB's headers installed"
  }
  return `FoundationDB's client library cannot be loaded: ${line}. ${INSTALL_LIBRARY_HINT}`
}

/** Selects the API version, unless the application has already selected one. A process can select only one version. */
const selectApi = (fdb: FdbModule): void => {
  try {
    fdb.setAPIVersion(API_VERSION, API_VERSION)
  } catch (cause) {
    const text = formatThrownMessage(cause)
    if (text.includes("already initialized")) return
    const problem = `FoundationDB's client library does not support API version ${API_VERSION}: ${text}`
    throw clientMissingError(`${problem}. ${INSTALL_LIBRARY_HINT}`, cause)
  }
}

/**
 * A storage server can report a change before its commit is durable. The client then polls the cluster at this interval
 * before it fires the watch. The default, 10 ms, is several times the duration of a commit.
 */
const WATCH_DELAY_KNOB = "future_version_retry_delay=0.001"

/** Loads the package and selects the API version, or fails with `ClientMissing`. */
export const load = Effect.fnUntraced(function*(importModule: () => Promise<FdbModule>) {
  const fdb = yield* Effect.tryPromise({
    try: importModule,
    catch: (cause) => clientMissingError(describeLoadFailure(cause), cause)
  })
  yield* Effect.try({ try: () => selectApi(fdb), catch: (error) => error as BackendError })
  // A process that has already connected can no longer configure the client. Watches work with either interval.
  tryOr(() => fdb.configNetwork({ knob: WATCH_DELAY_KNOB }), undefined)
  return fdb
})
