/**
 * Maps tenants to directories of FoundationDB's directory layer. It uses the npm package's implementation of that
 * layer, so other bindings can open the same directories.
 *
 * 1. Opening is idempotent, so a commit with an unknown result is retried. A retried removal finds no directory if the
 *    earlier attempt was applied. `remove` therefore returns true if any attempt found the directory.
 * 2. Directories are created without a layer name and are opened whatever their layer name is. A directory partition
 *    cannot contain keys of its own and is rejected.
 */
import * as Effect from "effect/Effect"
import * as Schedule from "effect/Schedule"
import type { Directory } from "../../../Backend.ts"
import { BackendError, InvalidArgument } from "../../../BackendError.ts"
import { toBackendError } from "./errors.ts"
import type { FdbTransaction } from "./fdbModule.ts"
import { checkOrWriteFormatMarker } from "./formatMarker.ts"
import type { FoundationDbSession } from "./session.ts"
import { begin } from "./transaction.ts"

/**
 * Maximum number of retries. Directories are opened rarely, so more failures than this indicate a problem other than
 * conflicts.
 */
const MAX_RETRIES = 100

const BACKOFF = Schedule.min([Schedule.exponential("5 millis"), Schedule.spaced("500 millis")])

const elapsedMillis = () => 0

/**
 * Converts an error of the directory layer to `InvalidArgument`. Such errors have no code. Examples are a directory
 * partition and a directory written by a newer version of the directory layer.
 */
const toDirectoryError = (path: ReadonlyArray<string>, cause: unknown): unknown =>
  cause instanceof Error && typeof (cause as { readonly code?: unknown }).code !== "number"
    ? new BackendError({
      reason: new InvalidArgument({
        message: `the directory ${JSON.stringify(path)} cannot be used: ${cause.message}`,
        cause
      })
    })
    : cause

const runTransaction = <A>(
  session: FoundationDbSession,
  path: ReadonlyArray<string>,
  use: (transaction: FdbTransaction) => Promise<A>
): Effect.Effect<A, BackendError> => {
  let committed = false
  const attempt = Effect.acquireUseRelease(
    session.begin,
    (transaction) => {
      const result = session.run(
        () => use(transaction).catch((cause: unknown) => Promise.reject(toDirectoryError(path, cause))),
        "read",
        elapsedMillis
      )
      return Effect.flatMap(
        result,
        (value) =>
          Effect.map(session.run(() => transaction.rawCommit(), "commit", elapsedMillis), () => {
            committed = true
            return value
          })
      )
    },
    (transaction) => Effect.sync(() => session.end(transaction, committed))
  )
  return Effect.retry(attempt, {
    schedule: BACKOFF,
    times: MAX_RETRIES,
    while: (error) => error.isRetryable || error.isMaybeCommitted
  })
}

/** Creates the `Directory` service for a cluster. */
export const make = (session: FoundationDbSession): Directory => ({
  open: (path) =>
    Effect.flatMap(
      runTransaction(session, path, (transaction) => session.fdb.directory.createOrOpen(transaction, path)),
      (directory) =>
        Effect.try({
          try: () => new Uint8Array(directory.getSubspace().prefix),
          catch: (cause) => toBackendError(toDirectoryError(path, cause), "read")
        })
    ).pipe(Effect.tap((prefix) => checkOrWriteFormatMarker(begin(session), path, prefix))),
  exists: (path) => runTransaction(session, path, (transaction) => session.fdb.directory.exists(transaction, path)),
  list: (path) =>
    runTransaction(session, path, (transaction) =>
      // A path that does not exist has no children.
      (path.length === 0 ? Promise.resolve(true) : session.fdb.directory.exists(transaction, path)).then((exists) =>
        exists ? session.fdb.directory.listAll(transaction, path) : []
      ).then((names) => names.map((name) => Buffer.from(name).toString()))),
  remove: (path) =>
    Effect.suspend(() => {
      let found = false
      return runTransaction(session, path, (transaction) =>
        session.fdb.directory.removeIfExists(transaction, path).then((removed) => {
          found ||= removed
          return found
        }))
    })
})
