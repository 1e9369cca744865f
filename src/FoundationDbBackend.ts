/**
 * The distributed backend: a FoundationDB cluster, shared by any number of processes on any number of machines. An
 * acknowledged commit survives as many machine failures as the cluster's redundancy mode allows.
 *
 * Requirements:
 *
 * - The npm package `foundationdb`, an optional peer dependency that is imported only when the layer is built.
 * - The FoundationDB client library (`libfdb_c`), in the cluster's minor version, 7.1 or newer.
 * - A cluster file that the process can read and write, because the client keeps it up to date.
 * - Node's main thread. The package does not work in a worker thread.
 *
 * If a requirement is missing or the cluster does not respond, the layer fails with an error that says what to install
 * or check. It never waits indefinitely. See `docs/operations/foundationdb.md` for details.
 *
 * @since 0.1.0
 */
import * as Config from "effect/Config"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Result from "effect/Result"
import * as fs from "node:fs"
import * as path from "node:path"
import { isMainThread } from "node:worker_threads"
import { Backend } from "./Backend.ts"
import type { BackendError } from "./BackendError.ts"
import { importFoundationDb } from "./internal/backend/foundationdb/fdbModule.ts"
import { make } from "./internal/backend/foundationdb/layer.ts"
import type { FoundationDbSettings } from "./internal/backend/foundationdb/session.ts"
import { backendError } from "./internal/backend/shared/errors.ts"
import { findOptionsProblem, timeoutRule } from "./internal/backend/shared/options.ts"
import { mayContainCredentials } from "./internal/base/diagnostics/credentials.ts"
import { integer, namesOf, optional, parse } from "./internal/base/options/options.ts"
import { withCleanContext } from "./internal/base/platform/asyncContext.ts"
import { forbidInDryRun } from "./internal/base/runtime/dryRun.ts"

/**
 * Default time to wait for the cluster's first response, in milliseconds. It exceeds the recovery time of a healthy
 * cluster.
 */
const DEFAULT_CONNECT_TIMEOUT_MILLIS = 10_000

/**
 * Default client-side timeout of a transaction, in milliseconds. It exceeds the cluster's 5-second transaction limit,
 * so it expires only if the cluster is not responding.
 */
const DEFAULT_TRANSACTION_TIMEOUT_MILLIS = 10_000

/** Default maximum number of watches per connection. The client's own default is 10,000. */
const DEFAULT_MAX_WATCHES = 100_000

const MAX_CLIENT_WATCHES = 1_000_000

const RULES = {
  connectTimeoutMillis: optional(timeoutRule, DEFAULT_CONNECT_TIMEOUT_MILLIS),
  transactionTimeoutMillis: optional(timeoutRule, DEFAULT_TRANSACTION_TIMEOUT_MILLIS),
  maxWatches: optional(integer(1, MAX_CLIENT_WATCHES), DEFAULT_MAX_WATCHES)
}

/**
 * The options of the FoundationDB backend.
 *
 * @since 0.1.0
 * @category models
 */
export interface Options {
  /** The path of the cluster file. Default: `FDB_CLUSTER_FILE` if it is set, otherwise the system's default cluster file. */
  readonly clusterFile?: string | undefined
  /** How long the layer waits for the cluster's first response before it fails. Default: 10 seconds. */
  readonly connectTimeout?: Duration.Input | undefined
  /** How long the client waits for a transaction before it gives up. Default: 10 seconds. */
  readonly transactionTimeout?: Duration.Input | undefined
  /**
   * Maximum number of watches on the connection, from 1 to 1,000,000. Default: 100,000. Each started server uses one watch,
   * and so does each tenant layer with pending calls. Each host uses up to 33 to find its work, and a few more.
   */
  readonly maxWatches?: number | undefined
}

const failInvalidArgument = (message: string) =>
  Effect.fail(backendError("InvalidArgument", `FoundationDbBackend.layer: ${message}`))

/** Importing the package in a worker thread would take its callbacks away from the main thread. */
const requireMainThread = Effect.suspend(() =>
  isMainThread ? Effect.void : failInvalidArgument(
    "the package \"foundationdb\" does not work in a worker thread. Build the layer on the main thread, or in a child process"
  )
)

const parseOptions = Effect.fnUntraced(
  function*(options: Options): Effect.fn.Return<FoundationDbSettings, BackendError> {
    const problem = findOptionsProblem(options, ["clusterFile", ...namesOf(RULES)])
    if (problem !== undefined) return yield* failInvalidArgument(problem)
    const clusterFile: unknown = options.clusterFile
    if (clusterFile !== undefined && (typeof clusterFile !== "string" || clusterFile === "")) {
      return yield* failInvalidArgument(`clusterFile must be the path of a file, not ${JSON.stringify(clusterFile)}`)
    }
    if (typeof clusterFile === "string" && !fs.existsSync(clusterFile)) {
      const displayPath = mayContainCredentials(clusterFile)
        ? "(not shown: it may contain a password)"
        : path.resolve(clusterFile)
      return yield* failInvalidArgument(
        `the cluster file ${displayPath} does not exist. Copy it from a server of the cluster, often ` +
          "/etc/foundationdb/fdb.cluster"
      )
    }
    const parsed = parse(RULES, options)
    if (Result.isFailure(parsed)) {
      return yield* failInvalidArgument(`${parsed.failure.option} ${parsed.failure.problem}`)
    }
    // The client accepts only whole milliseconds.
    const transactionTimeoutMillis = Math.round(parsed.success.transactionTimeoutMillis)
    return { ...parsed.success, clusterFile, transactionTimeoutMillis }
  }
)

/**
 * Provides the backend for a FoundationDB cluster.
 *
 * Fails with `BackendError`, with one of these reasons:
 *
 * - `ClientMissing`: the package `foundationdb` is not installed, or the client library is missing or older than 7.1.
 * - `InvalidArgument`: an option or the cluster file is invalid, or the layer is built in a worker thread.
 * - `Unavailable`: the cluster did not respond, or stayed locked, for `connectTimeout`. A cluster does not respond to a
 *   client library of another minor version, so the layer takes up to one more second to find both versions.
 *
 * **Example** (A tenant on FoundationDB)
 *
 * ```ts
 * import { Layer } from "effect"
 * import { FoundationDbBackend, Tenant } from "effect-dgen"
 *
 * const store = Tenant.layer(["my-app", "counters"]).pipe(
 *   Layer.provide(FoundationDbBackend.layer({ clusterFile: "/etc/foundationdb/fdb.cluster" }))
 * )
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer = (options: Options = {}): Layer.Layer<Backend, BackendError> =>
  Layer.effect(
    Backend,
    forbidInDryRun("FoundationDbBackend.layer").pipe(
      Effect.andThen(requireMainThread),
      Effect.andThen(parseOptions(options)),
      Effect.flatMap((settings) => withCleanContext(make(settings, importFoundationDb)))
    )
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
 * import { FoundationDbBackend, Tenant } from "effect-dgen"
 *
 * const store = Tenant.layer(["my-app"]).pipe(
 *   Layer.provide(FoundationDbBackend.layerConfig({ clusterFile: Config.String("CLUSTER_FILE") }))
 * )
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layerConfig = (config: Config.Wrap<Options>): Layer.Layer<Backend, Config.ConfigError | BackendError> =>
  Layer.unwrap(Effect.map(Config.unwrap(config), layer))
