/**
 * The embedded backend: one SQLite file, shared by any number of processes on one machine. It requires no installation.
 * An acknowledged commit survives a crash or a power loss, and concurrent commits of a process share one disk sync. On
 * Linux, syncs and WAL checkpoints run on other threads and do not block the event loop. Processes take turns to write,
 * so one that is frozen while it holds the write lock blocks all commits.
 *
 * Requirements:
 *
 * - The runtime must include SQLite 3.51.3 or later, because earlier versions can lose commits. On those, the layer logs a
 *   warning.
 * - The file must be on a local disk, not on a network file system, and its directory must exist.
 * - Within the process, only Node's built-in SQLite may open the file, even to copy it. Closing any other descriptor of
 *   the file releases the process's locks.
 *
 * Three files are stored next to the database. `-wal` is the write-ahead log, which may hold the only copy of the
 * latest commits. `-shm` is memory shared between processes. `-version` records the version of a recent commit. A
 * database with an older version has lost commits and is refused with `Corrupt`. Delete the `-version` file when you
 * restore a backup.
 *
 * If a file is removed, replaced or truncated while it is open, the backend detects this before it acknowledges the
 * next commit. If a sync fails, the commits that were waiting for it fail with `CommitUnknown`, and all other
 * operations fail with `Corrupt` until the file is reopened.
 *
 * @since 0.1.0
 */
import * as Config from "effect/Config"
import * as Effect from "effect/Effect"
import * as Formatter from "effect/Formatter"
import * as Layer from "effect/Layer"
import type * as Scope from "effect/Scope"
import * as fs from "node:fs"
import * as path from "node:path"
import { Backend } from "./Backend.ts"
import { type BackendError, isBackendError } from "./BackendError.ts"
import { makeBackend } from "./internal/backend/embedded/backend.ts"
import { backendError } from "./internal/backend/shared/errors.ts"
import { findOptionsProblem } from "./internal/backend/shared/options.ts"
import { SqliteFile } from "./internal/backend/sqlite/database.ts"
import { isBusy, toBackendError } from "./internal/backend/sqlite/errors.ts"
import { checkLocal } from "./internal/backend/sqlite/openChecks.ts"
import { fileId, type OpenDatabase, openDatabases, realPath } from "./internal/backend/sqlite/openDatabases.ts"
import { sleepRealTime, SqliteStore } from "./internal/backend/sqlite/store.ts"
import { warnOfOldSqlite } from "./internal/backend/sqlite/versionWarning.ts"
import { mayContainCredentials } from "./internal/base/diagnostics/credentials.ts"
import { forbidInDryRun } from "./internal/base/runtime/dryRun.ts"

/** Maximum number of retries to open a file that another process is creating or recovering. */
const MAX_OPEN_RETRIES = 500
const OPEN_RETRY_MILLIS = 10

/**
 * The options of the SQLite backend.
 *
 * @since 0.1.0
 * @category models
 */
export interface Options {
  /** The path of the database file. A relative path is resolved against the working directory. */
  readonly filename: string
}

const isFilePath = (filename: string): boolean => filename !== "" && filename !== ":memory:" && !filename.includes("\0")

const openStore = (filename: string): SqliteStore => {
  const file = SqliteFile.open(filename)
  try {
    return new SqliteStore(file)
  } catch (cause) {
    file.close()
    throw cause
  }
}

/** Returns the open database for a filename, and opens it first if necessary. */
const findOrOpen = (filename: string): OpenDatabase => {
  const file = realPath(filename)
  try {
    checkLocal(filename, file)
    const existingId = fileId(file)
    const existing = existingId === undefined ? undefined : openDatabases.get(existingId)
    if (existing !== undefined) return existing
    const database = { store: openStore(file), id: fileId(file)!, refCount: 0 }
    openDatabases.set(database.id, database)
    return database
  } catch (cause) {
    throw toBackendError(file, cause)
  }
}

/** Opens a database until the scope closes. The wait for another process's lock is interruptible. */
const acquire = (
  filename: string,
  retriesLeft = MAX_OPEN_RETRIES
): Effect.Effect<OpenDatabase, BackendError, Scope.Scope> => {
  const open = Effect.suspend(() => {
    try {
      const database = findOrOpen(filename)
      database.refCount++
      return Effect.succeed(database)
    } catch (cause) {
      return isBackendError(cause) ? Effect.fail(cause) : Effect.die(cause)
    }
  })
  return Effect.catchIf(
    Effect.acquireRelease(open, release),
    (error) => retriesLeft > 0 && isBusy(error),
    () => Effect.andThen(sleepRealTime(OPEN_RETRY_MILLIS), acquire(filename, retriesLeft - 1))
  )
}

/**
 * Waits for commits that are visible but not yet durable, then closes the database unless another layer is using it.
 */
const release = (database: OpenDatabase): Effect.Effect<void> =>
  Effect.callback<void>((resume) => {
    database.refCount--
    if (database.refCount > 0) return resume(Effect.void)
    database.store.onDrained(() => {
      if (database.refCount === 0 && openDatabases.get(database.id) === database) {
        openDatabases.delete(database.id)
        database.store.close()
      }
      resume(Effect.void)
    })
  })

/**
 * Provides the backend for a SQLite file, and creates the file if it does not exist. Only their owner can access a new
 * file and the files next to it (mode 600). An existing file keeps its mode.
 *
 * Within a thread, all layers for the same file share one connection, even if they use different paths. The last layer
 * closes the connection once its commits are durable. Each worker thread and each process has its own connection.
 *
 * Fails with `BackendError`, with one of these reasons:
 *
 * - `InvalidArgument`: the directory does not exist, the path is a device or a pipe, the path is a second hard link to
 *   a file that is in use, the file is mounted without its directory, the path is a Windows network path, or
 *   `filename` is `":memory:"` (use `MemoryBackend` instead).
 * - `ForeignDatabase`, `FormatMismatch`, `ReadOnly`, `DiskFull` or `Corrupt`: the message says what to do. The file was
 *   not modified.
 * - `Unavailable`: another process held the file's lock for 5 seconds.
 *
 * **Example** (Data persists when the file is reopened)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { SqliteBackend, Tenant, Transaction } from "effect-dgen"
 * import * as fs from "node:fs"
 * import * as os from "node:os"
 * import * as path from "node:path"
 *
 * const directory = fs.mkdtempSync(path.join(os.tmpdir(), "docs-"))
 * const store = Tenant.layer(["docs"]).pipe(
 *   Layer.provide(SqliteBackend.layer({ filename: path.join(directory, "app.db") }))
 * )
 *
 * await Effect.runPromise(Tenant.transact(Transaction.set(["k"], Uint8Array.of(1))).pipe(Effect.provide(store)))
 * await Effect.runPromise(Tenant.transact(Transaction.get(["k"])).pipe(Effect.provide(store)))
 * // => Uint8Array.of(1)
 *
 * fs.rmSync(directory, { recursive: true })
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer = (options: Options): Layer.Layer<Backend, BackendError> =>
  Layer.effect(
    Backend,
    Effect.gen(function*() {
      yield* forbidInDryRun("SqliteBackend.layer")
      const filename: unknown = (options as { readonly filename: unknown } | null | undefined)?.filename
      if (typeof filename !== "string" || !isFilePath(filename)) {
        return yield* backendError(
          "InvalidArgument",
          `SqliteBackend.layer: the filename must be the path of a file, not ${Formatter.format(filename)}. ` +
            "For an in-memory store, use MemoryBackend.layer"
        )
      }
      const problem = findOptionsProblem(options, ["filename"])
      if (problem !== undefined) {
        return yield* backendError("InvalidArgument", `SqliteBackend.layer: ${problem}`)
      }
      if (mayContainCredentials(filename) && !fs.existsSync(path.dirname(filename))) {
        const message = "SqliteBackend.layer: the filename looks like a connection string: pass the path of a file. " +
          "The value is not shown, because it may contain a password"
        return yield* backendError("InvalidArgument", message)
      }
      const database = yield* acquire(filename)
      yield* warnOfOldSqlite
      const { notifier, store } = database.store
      return yield* makeBackend(store, { name: "sqlite", notifier, timeline: store.timeline })
    })
  )

/**
 * Creates the backend from options that are read with Effect's `Config`. `config` is one `Config` of all options, or an
 * object with a `Config` for each option.
 *
 * Fails with `ConfigError` if a value is missing or malformed, and otherwise like `layer`.
 *
 * **Example** (Configuration from environment variables)
 *
 * ```ts
 * import { Config, Layer } from "effect"
 * import { SqliteBackend, Tenant } from "effect-dgen"
 *
 * const store = Tenant.layer(["my-app"]).pipe(
 *   Layer.provide(SqliteBackend.layerConfig({ filename: Config.String("DATABASE_FILE") }))
 * )
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layerConfig = (config: Config.Wrap<Options>): Layer.Layer<Backend, Config.ConfigError | BackendError> =>
  Layer.unwrap(Effect.map(Config.unwrap(config), layer))
