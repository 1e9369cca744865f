/**
 * Tenants as directories of FoundationDB's directory layer, through the package's own implementation of it: the other
 * bindings see and open the same directories.
 *
 * 1. Opening twice is as good as once, so an unknown commit is run again. A removal that was applied without an answer
 *    finds nothing when it is run again: it was there if any run found it.
 * 2. Directories carry no layer of ours, and are opened whatever their layer is. A partition has no keys of its own and
 *    is refused.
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

/** Directories are opened rarely: whoever meets more than this meets something else than conflicts. */
const MAX_RETRIES = 100

const BACKOFF = Schedule.min([Schedule.exponential("5 millis"), Schedule.spaced("500 millis")])

const elapsedMillis = () => 0

/** What the directory layer refuses has no code: a partition, a directory of a newer version of the layer. */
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

/** The directories of a cluster. */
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
      // what is not there has no names below it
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
