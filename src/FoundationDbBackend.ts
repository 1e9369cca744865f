/**
 * The distributed backend: a FoundationDB cluster, shared by any number of processes of any number of machines. A commit
 * that was reported survives the loss of as many machines as the cluster's redundancy says.
 *
 * It uses the npm package `foundationdb`, an optional peer dependency that this module alone imports, when its layer is
 * built, and FoundationDB's client library (`libfdb_c`), 7.1 or newer. Where one of them is missing or nothing answers,
 * the layer fails with an error that says what to install or to check; nothing waits for ever.
 *
 * What you owe: the two installations, a cluster file that the process may read and write (the client keeps it up to
 * date), and Node's main thread (the package cannot be used in a worker). `docs/OPERATING.md` says more.
 *
 * @since 0.1.0
 */
import * as Config from "effect/Config"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Option from "effect/Option"
import * as fs from "node:fs"
import * as path from "node:path"
import { Backend } from "./Backend.ts"
import { BackendError, InvalidArgument } from "./BackendError.ts"
import { importFoundationDb } from "./internal/backend/foundationdb/fdbModule.ts"
import { make } from "./internal/backend/foundationdb/layer.ts"
import type { FoundationDbSettings } from "./internal/backend/foundationdb/session.ts"
import { mayContainCredentials } from "./internal/diagnostics/credentials.ts"

/**
 * How long the layer waits for a cluster's first answer, in milliseconds: longer than a recovery of a healthy cluster
 * takes, shorter than a person's patience.
 *
 * @since 0.1.0
 * @category limits
 */
export const DEFAULT_CONNECT_TIMEOUT_MILLIS = 10_000

/**
 * How long one transaction may take before the client gives it up, in milliseconds. Beyond the 5 seconds that the
 * cluster lets a transaction live, so that it is met only where nothing answers.
 *
 * @since 0.1.0
 * @category limits
 */
export const DEFAULT_TRANSACTION_TIMEOUT_MILLIS = 10_000

/**
 * How many watches a connection may have: each running server has one, and each tenant layer with open calls has one.
 * The client's own default is 10,000, and 1,000,000 the most that it takes.
 *
 * @since 0.1.0
 * @category limits
 */
export const DEFAULT_MAX_WATCHES = 100_000

const MAX_CLIENT_WATCHES = 1_000_000

/** The client's time limits are 32 bit numbers of milliseconds. */
const MAX_CLIENT_TIMEOUT_MILLIS = 2 ** 31 - 1

/**
 * How to connect. `clusterFile` defaults to the file that `FDB_CLUSTER_FILE` names, else to the system's own; a layer
 * fails when no cluster answers within `connectTimeout`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Options {
  readonly clusterFile?: string | undefined
  readonly connectTimeout?: Duration.Input | undefined
  readonly transactionTimeout?: Duration.Input | undefined
  readonly maxWatches?: number | undefined
}

const failInvalidOption = (message: string) =>
  Effect.fail(new BackendError({ reason: new InvalidArgument({ message: `FoundationDbBackend.layer: ${message}` }) }))

const parseTimeout = (name: string, input: Duration.Input | undefined, fallback: number) => {
  if (input === undefined) return Effect.succeed(fallback)
  const millis = Option.map(Duration.fromInput(input), Duration.toMillis)
  return Option.isSome(millis) && millis.value >= 1 && millis.value <= MAX_CLIENT_TIMEOUT_MILLIS
    ? Effect.succeed(Math.round(millis.value))
    : failInvalidOption(`${name} must be a duration of 1 ms to ${MAX_CLIENT_TIMEOUT_MILLIS} ms, not ${String(input)}`)
}

const parseOptions = Effect.fnUntraced(function*(options: Options): Effect.fn.Return<FoundationDbSettings, BackendError> {
  const clusterFile: unknown = options.clusterFile
  if (clusterFile !== undefined && (typeof clusterFile !== "string" || clusterFile === "")) {
    return yield* failInvalidOption(`clusterFile must be the path of a file, not ${JSON.stringify(clusterFile)}`)
  }
  if (typeof clusterFile === "string" && !fs.existsSync(clusterFile)) {
    const displayPath = mayContainCredentials(clusterFile) ? "(not shown: it may hold a password)" : path.resolve(clusterFile)
    return yield* failInvalidOption(
      `the cluster file ${displayPath} does not exist. Copy it from a server of the cluster, often ` +
        "/etc/foundationdb/fdb.cluster"
    )
  }
  const maxWatches = options.maxWatches ?? DEFAULT_MAX_WATCHES
  if (!Number.isInteger(maxWatches) || maxWatches < 1 || maxWatches > MAX_CLIENT_WATCHES) {
    return yield* failInvalidOption(`maxWatches must be a whole number of 1 to ${MAX_CLIENT_WATCHES}, not ${String(maxWatches)}`)
  }
  return {
    clusterFile,
    connectTimeoutMillis: yield* parseTimeout("connectTimeout", options.connectTimeout, DEFAULT_CONNECT_TIMEOUT_MILLIS),
    transactionTimeoutMillis: yield* parseTimeout(
      "transactionTimeout",
      options.transactionTimeout,
      DEFAULT_TRANSACTION_TIMEOUT_MILLIS
    ),
    maxWatches
  }
})

/**
 * The backend of a cluster. Fails with `BackendError`: `ClientMissing` without the package `foundationdb` or a client
 * library of 7.1 or newer, `InvalidArgument` for an option or a cluster file that cannot be used, `Unavailable` when no
 * cluster answers within `connectTimeout`.
 *
 * **Example** (A tenant on the cluster of a file)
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
  Layer.effect(Backend, Effect.flatMap(parseOptions(options), (settings) => make(settings, importFoundationDb)))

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
