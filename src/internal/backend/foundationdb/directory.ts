/**
 * Creates, finds and removes tenants on FoundationDB. Each tenant is a _directory_ of FoundationDB's "directory layer",
 * which maps a path to a short key prefix. This file uses the npm package's implementation of it, so that other
 * bindings can open the same directories.
 *
 * That implementation knows nothing of this library's stored format. So each tenant also gets a _format marker_, a row
 * with its format version. Before a later library migrates a directory, it sets a _format fence_ by changing that
 * version. The operations here check the markers, or an old process could create or remove a tenant in the middle of a
 * migration.
 *
 * 1. Opening is idempotent, so a commit with an unknown result is retried. A retried removal finds no directory if the
 *    earlier attempt was applied. `remove` therefore returns true if any attempt found the directory.
 * 2. Directories are created without FoundationDB's optional `layer` tag, and are opened whatever their tag is. A
 *    directory partition, which can only contain other directories, is refused.
 * 3. A new directory gets a random prefix. FoundationDB's own allocator chooses among a few small numbers, so after a
 *    restore it would give the prefix of a lost directory to another path. A lost directory cannot be told from a
 *    removed one, so it is not created again for a `Tenant.layer` that is still running.
 * 4. A tenant's directory and format marker are created in one transaction, which checks the markers of the store and of
 *    all enclosing directories with read conflicts. A migration that sets the format fence on one of them therefore
 *    finds every tenant.
 */
import * as Effect from "effect/Effect"
import type { Directory } from "../../../Backend.ts"
import { type BackendError, isBackendError } from "../../../BackendError.ts"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { isError } from "../../base/platform/realms.ts"
import { RESERVED_PREFIX, toPrefix } from "../shared/directory.ts"
import { backendError } from "../shared/errors.ts"
import {
  checkFirstRow,
  checkFormatFence,
  formatMarkerOf,
  makeFormatMarker,
  REMOVED_TENANT
} from "../shared/formatMarker.ts"
import { retryIdempotent } from "../shared/retries.ts"
import { isFdbError, toBackendError } from "./errors.ts"
import { allAfterSettled, type FdbDirectory, type FdbTransaction } from "./fdbModule.ts"
import { changeMetadataVersion } from "./formatMarkerCache.ts"
import type { FoundationDbSession } from "./session.ts"

type Path = ReadonlyArray<string>

/** Unlike the errors of the client library, those of the directory layer have no code. */
const isDirectoryError = (cause: unknown): cause is Error =>
  isError(cause) && !isFdbError(cause) && !isBackendError(cause)

/**
 * Converts an error of the directory layer to `InvalidArgument`. Examples are a directory partition and a directory
 * written by a newer version of the directory layer.
 */
const toDirectoryError = (path: Path, cause: unknown): unknown =>
  isDirectoryError(cause)
    ? backendError("InvalidArgument", `the directory ${JSON.stringify(path)} cannot be used: ${cause.message}`, {
      cause
    })
    : cause

/** One attempt of an operation on a directory. */
interface DirectoryAttempt {
  readonly fdb: FoundationDbSession["fdb"]
  readonly transaction: FdbTransaction
  /** Runs an operation of the client or of its directory layer. */
  readonly run: <A>(operation: () => Promise<A>) => Effect.Effect<A, BackendError>
}

/** Rejects if the format marker under `prefix` has another format version, and conflicts with a later change of it. */
const requireNoFormatFence = (
  transaction: FdbTransaction,
  subject: string,
  prefix: Uint8Array | undefined
): Promise<void> => {
  if (prefix === undefined) return Promise.resolve()
  transaction.addReadConflictRange(prefix, keyAfter(prefix))
  return transaction.snapshot().get(prefix).then((formatMarker) => {
    const mismatch = checkFormatFence(subject, formatMarker)
    if (mismatch !== undefined) throw mismatch
  })
}

const runTransaction = <A>(
  session: FoundationDbSession,
  path: Path,
  use: (attempt: DirectoryAttempt, path: Path) => Effect.Effect<A, BackendError>
): Effect.Effect<A, BackendError> => {
  const run: DirectoryAttempt["run"] = (operation) =>
    session.run(() => operation().catch((cause: unknown) => Promise.reject(toDirectoryError(path, cause))), "read")
  const runAttempt = Effect.fnUntraced(function*(transaction: FdbTransaction) {
    const attempt = { fdb: session.fdb, transaction, run }
    yield* run(() => requireNoFormatFence(transaction, "The store", RESERVED_PREFIX))
    const value = yield* use(attempt, path)
    yield* session.run(() => transaction.rawCommit(), "commit")
    return value
  })
  const end = (transaction: FdbTransaction) => Effect.sync(() => session.end(transaction))
  return retryIdempotent(Effect.acquireUseRelease(session.begin, runAttempt, end))
}

const randomPrefix = (): Uint8Array => toPrefix(globalThis.crypto.getRandomValues(new Uint8Array(6)))

/** A directory partition has no prefix. */
const prefixOf = (directory: FdbDirectory) => tryOr(() => directory.getSubspace().prefix, undefined)

const exists = ({ fdb, run, transaction }: DirectoryAttempt, path: Path) =>
  run(() => fdb.directory.exists(transaction, path))

const createOrOpen = ({ fdb, run, transaction }: DirectoryAttempt, path: Path) =>
  run(() => fdb.directory.createOrOpen(transaction, path))

const listChildren = ({ fdb, transaction }: DirectoryAttempt, path: Path): Promise<ReadonlyArray<string>> =>
  fdb.directory.listAll(transaction, path).then((names) => names.map((name) => Buffer.from(name).toString()))

/**
 * Creates the missing directories along a path, with random prefixes. A directory that FoundationDB refuses to create,
 * because it exists or lies in a directory partition, is left to `createOrOpen`.
 */
const createDirectories = Effect.fnUntraced(function*({ fdb, run, transaction }: DirectoryAttempt, path: Path) {
  const layer = new fdb.DirectoryLayer({ allowManualPrefixes: true })
  for (let length = 1; length <= path.length; length++) {
    yield* run(() =>
      layer.create(transaction, path.slice(0, length), undefined, Buffer.from(randomPrefix()))
        .catch((cause: unknown) => isDirectoryError(cause) ? undefined : Promise.reject(cause))
    )
  }
})

/**
 * Returns the format marker of a directory in this format. An empty directory gets one, unless an enclosing one has a
 * format fence.
 */
const checkOrWriteFormatMarker = Effect.fnUntraced(
  function*(attempt: DirectoryAttempt, path: Path, prefix: Uint8Array) {
    const { fdb, run, transaction } = attempt
    // oxlint-disable-next-line no-restricted-properties -- A tenant's prefix is raw bytes, not a packed name.
    const end = Ranges.endOfRawPrefix(prefix)
    const { results: [first] } = yield* run(() => {
      transaction.addReadConflictRange(prefix, end)
      const from = fdb.keySelector.firstGreaterOrEqual
      return transaction.snapshot().getRangeNative(from(prefix), from(end), 1, 0, fdb.StreamingMode.WantAll, 1, false)
    })
    if (first !== undefined) {
      const [key, value] = first
      const mismatch = checkFirstRow(path, prefix, { key, value })
      return mismatch === undefined ? value : yield* mismatch
    }
    for (let length = 1; length < path.length; length++) {
      const enclosing = path.slice(0, length)
      const directory = yield* createOrOpen(attempt, enclosing)
      yield* run(() =>
        requireNoFormatFence(transaction, `The directory ${JSON.stringify(enclosing)}`, prefixOf(directory))
      )
    }
    const formatMarker = makeFormatMarker()
    transaction.set(prefix, formatMarker)
    return formatMarker
  }
)

/**
 * `expected` is the prefix that a running `Tenant.layer` has. If it is given, a missing directory is not created (3),
 * and the result is `undefined`.
 */
const openTenant = Effect.fnUntraced(function*(attempt: DirectoryAttempt, path: Path, expected?: Uint8Array) {
  if (!(yield* exists(attempt, path))) {
    if (expected !== undefined) return undefined
    yield* createDirectories(attempt, path)
  }
  const directory = yield* createOrOpen(attempt, path)
  const prefix = yield* Effect.try({
    try: () => new Uint8Array(directory.getSubspace().prefix),
    catch: (cause) => toBackendError(toDirectoryError(path, cause), "read")
  })
  return { prefix, formatMarker: yield* checkOrWriteFormatMarker(attempt, path, prefix) }
})

/** Returns `undefined` unless the path is a tenant. A directory that only encloses others has no format marker. */
const findTenant = Effect.fnUntraced(function*(attempt: DirectoryAttempt, path: Path) {
  const prefix = (yield* exists(attempt, path)) ? prefixOf(yield* createOrOpen(attempt, path)) : undefined
  const formatMarker = prefix && (yield* attempt.run(() => attempt.transaction.snapshot().get(prefix)))
  if (prefix === undefined || formatMarker === undefined) return undefined
  const mismatch = checkFirstRow(path, prefix, { key: prefix, value: formatMarker })
  return mismatch === undefined ? { prefix: new Uint8Array(prefix), formatMarker } : yield* mismatch
})

/** Prepares the session for the transactions of a tenant, and returns its prefix. */
const prepareSessionFor = Effect.fnUntraced(function*(
  session: FoundationDbSession,
  path: Path,
  { formatMarker, prefix }: { readonly formatMarker: Uint8Array; readonly prefix: Uint8Array }
) {
  // At a cached read version from before its creation, the tenant would seem to have been removed.
  session.readVersionCache.advance(yield* retryIdempotent(session.readOnce((snapshot) => snapshot.getReadVersion())))
  // A directory that other software has created has a prefix of another form, which the session cannot derive from a
  // key.
  const isOwnPrefix = formatMarkerOf(keyAfter(prefix))?.length === prefix.length
  if (!isOwnPrefix) session.foreignPrefixes.add(Bytes.toLatin1(prefix))
  session.restoreDetector.track(path, prefix, formatMarker)
  return prefix
})

/**
 * Rejects if an existing directory or a descendant has a format fence. All are read concurrently, to stay within the
 * time limit.
 */
const requireNoFormatFenceInTree = (attempt: DirectoryAttempt, path: Path): Promise<unknown> => {
  const { fdb, transaction } = attempt
  const own = fdb.directory.createOrOpen(transaction, path)
    .then((directory) => requireNoFormatFence(transaction, REMOVED_TENANT, prefixOf(directory)))
  const nested = listChildren(attempt, path)
    .then((names) => allAfterSettled(names.map((name) => requireNoFormatFenceInTree(attempt, [...path, name]))))
  return allAfterSettled<unknown>([own, nested])
}

/** Creates the `Directory` service for a cluster. */
export const make = (session: FoundationDbSession): Directory => ({
  open: Effect.fnUntraced(function*(path, expected) {
    const tenant = yield* runTransaction(session, path, (attempt) => openTenant(attempt, path, expected))
    // Any prefix other than `expected` tells the caller that its tenant is gone.
    return tenant === undefined ? randomPrefix() : yield* prepareSessionFor(session, path, tenant)
  }),
  find: Effect.fnUntraced(function*(path) {
    const tenant = yield* runTransaction(session, path, findTenant)
    return tenant && (yield* prepareSessionFor(session, path, tenant))
  }),
  exists: (path) => runTransaction(session, path, exists),
  list: (path) =>
    runTransaction(
      session,
      path,
      Effect.fnUntraced(function*(attempt) {
        const isPresent = path.length === 0 || (yield* exists(attempt, path))
        return isPresent ? yield* attempt.run(() => listChildren(attempt, path)) : []
      })
    ),
  remove: Effect.fnUntraced(function*(path) {
    let wasFound = false
    const remove = Effect.fnUntraced(function*(attempt: DirectoryAttempt) {
      const { fdb, run, transaction } = attempt
      if (!(yield* exists(attempt, path))) return session.restoreDetector.forget(path)
      yield* run(() => requireNoFormatFenceInTree(attempt, path))
      session.restoreDetector.forget(path)
      yield* run(() => fdb.directory.removeIfExists(transaction, path))
      changeMetadataVersion(fdb, transaction)
      wasFound = true
    })
    yield* runTransaction(session, path, remove)
    return wasFound
  })
})
