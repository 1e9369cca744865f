/**
 * Maps tenants to directories of FoundationDB's directory layer. It uses the npm package's implementation of that
 * layer, so other bindings can open the same directories.
 *
 * 1. Opening is idempotent, so a commit with an unknown result is retried. A retried removal finds no directory if the
 *    earlier attempt was applied. `remove` therefore returns true if any attempt found the directory.
 * 2. Directories are created without a layer name and are opened whatever their layer name is. A directory partition
 *    cannot contain keys of its own and is rejected.
 * 3. A new directory gets a random prefix. The layer's own allocator chooses among a few small numbers, so after a
 *    restore it would give the prefix of a lost directory to another path. A lost directory cannot be told from a removed
 *    one, and is not created again for a running tenant layer.
 */
import * as Effect from "effect/Effect"
import type { Directory } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { tryOr } from "../../base/diagnostics/formatValue.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { isError } from "../../base/runtime/realms.ts"
import { retryIdempotent, toPrefix } from "../shared/directory.ts"
import { backendError } from "../shared/errors.ts"
import { checkOrWriteFormatMarker, checkRemoval, markerOf } from "../shared/formatMarker.ts"
import { isFdbError, toBackendError } from "./errors.ts"
import type { FdbModule, FdbTransaction } from "./fdbModule.ts"
import type { FoundationDbSession } from "./session.ts"
import { begin } from "./transaction.ts"

/** Unlike the errors of the client library, those of the directory layer have no code. */
const isDirectoryError = (cause: unknown): cause is Error => isError(cause) && !isFdbError(cause)

/**
 * Converts an error of the directory layer to `InvalidArgument`. Examples are a directory partition and a directory
 * written by a newer version of the directory layer.
 */
const toDirectoryError = (path: ReadonlyArray<string>, cause: unknown): unknown =>
  isDirectoryError(cause)
    ? backendError("InvalidArgument", `the directory ${JSON.stringify(path)} cannot be used: ${cause.message}`, {
      cause
    })
    : cause

const runTransaction = <A>(
  session: FoundationDbSession,
  path: ReadonlyArray<string>,
  use: (transaction: FdbTransaction) => Promise<A>
): Effect.Effect<A, BackendError> => {
  let committed = false
  const run = Effect.fnUntraced(function*(transaction: FdbTransaction) {
    const operation = () => use(transaction).catch((cause: unknown) => Promise.reject(toDirectoryError(path, cause)))
    const value = yield* session.run(operation, "read")
    yield* session.run(() => transaction.rawCommit(), "commit")
    committed = true
    return value
  })
  const end = (transaction: FdbTransaction) => Effect.sync(() => session.end(transaction, committed))
  return retryIdempotent(Effect.acquireUseRelease(session.begin, run, end))
}

const randomPrefix = (): Uint8Array => toPrefix(globalThis.crypto.getRandomValues(new Uint8Array(6)))

/**
 * Creates the missing directories along a path (invariant 3). A directory that the layer refuses to create, because it
 * exists or lies in a directory partition, is left to `createOrOpen`.
 */
const createDirectories = (
  fdb: FdbModule,
  transaction: FdbTransaction,
  path: ReadonlyArray<string>
): Promise<unknown> => {
  const layer = new fdb.DirectoryLayer({ allowManualPrefixes: true })
  const create = (length: number) =>
    layer.create(transaction, path.slice(0, length), undefined, Buffer.from(randomPrefix()))
      .catch((cause: unknown) => isDirectoryError(cause) ? undefined : Promise.reject(cause))
  return path.reduce<Promise<unknown>>((parent, _, index) => parent.then(() => create(index + 1)), Promise.resolve())
}

/** Applies `checkRemoval` to an existing directory and its descendants, with read conflicts on their markers. */
const checkTree = (
  fdb: FdbModule,
  transaction: FdbTransaction,
  path: ReadonlyArray<string>
): Promise<BackendError | undefined> => {
  const own = fdb.directory.createOrOpen(transaction, path).then((directory) => {
    // A directory partition has no prefix.
    const prefix = tryOr(() => directory.getSubspace().prefix, undefined)
    if (prefix === undefined) return undefined
    transaction.addReadConflictRange(prefix, Buffer.from(Bytes.keyAfter(prefix)))
    return transaction.snapshot().get(prefix).then(checkRemoval)
  })
  const nested = fdb.directory.listAll(transaction, path).then((names) =>
    Promise.all(names.map((name) => checkTree(fdb, transaction, [...path, Buffer.from(name).toString()])))
  )
  return Promise.all([own, nested]).then((errors) => errors.flat().find((error) => error !== undefined))
}

/** Creates the `Directory` service for a cluster. */
export const make = (session: FoundationDbSession): Directory => ({
  open: Effect.fnUntraced(function*(path, expected) {
    const { fdb } = session
    const directory = yield* runTransaction(session, path, (transaction) => {
      const open = () => fdb.directory.createOrOpen(transaction, path)
      return fdb.directory.exists(transaction, path).then((exists) => {
        if (exists) return open()
        return expected === undefined ? createDirectories(fdb, transaction, path).then(open) : undefined
      })
    })
    if (directory === undefined) return randomPrefix()
    const prefix = yield* Effect.try({
      try: () => new Uint8Array(directory.getSubspace().prefix),
      catch: (cause) => toBackendError(toDirectoryError(path, cause), "read")
    })
    if (markerOf(Bytes.keyAfter(prefix))?.length !== prefix.length) session.foreignPrefixes.add(Bytes.toLatin1(prefix))
    session.restoreDetector.track(path, prefix, yield* checkOrWriteFormatMarker(begin(session), path, prefix))
    return prefix
  }),
  exists: (path) => runTransaction(session, path, (transaction) => session.fdb.directory.exists(transaction, path)),
  list: (path) =>
    runTransaction(session, path, (transaction) =>
      // A path that does not exist has no children.
      (path.length === 0 ? Promise.resolve(true) : session.fdb.directory.exists(transaction, path)).then((exists) =>
        exists ? session.fdb.directory.listAll(transaction, path) : []
      ).then((names) => names.map((name) => Buffer.from(name).toString()))),
  remove: Effect.fnUntraced(function*(path) {
    let found = false
    const remove = (transaction: FdbTransaction) => {
      session.restoreDetector.forget(path)
      return session.fdb.directory.removeIfExists(transaction, path).then((was) => {
        found ||= was
        return undefined
      })
    }
    const mismatch = yield* runTransaction(
      session,
      path,
      (transaction) =>
        session.fdb.directory.exists(transaction, path)
          .then((exists) => exists ? checkTree(session.fdb, transaction, path) : undefined)
          .then((error) => error ?? remove(transaction))
    )
    return mismatch === undefined ? found : yield* mismatch
  })
})
