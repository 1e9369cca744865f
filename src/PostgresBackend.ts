/**
 * The backend for PostgreSQL 14 or newer. Any number of processes can share the database. An acknowledged commit has
 * been flushed to the server's write-ahead log, and to its synchronous standbys if it has any.
 *
 * The backend requires the npm package `pg`, an optional peer dependency that is imported only when the layer is built.
 * It also requires a role with access to the schema, and enough free connections on the server. By default, the layer
 * creates its tables in a dedicated schema.
 *
 * A connection pooler in transaction mode is supported. With a pooler, set `listen` to a direct connection, so that
 * commits of other processes are noticed immediately. Otherwise the backend polls for them every 250 ms.
 *
 * @since 0.1.0
 */
import * as Config from "effect/Config"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Option from "effect/Option"
import * as Redacted from "effect/Redacted"
import { Backend } from "./Backend.ts"
import { BackendError, InvalidArgument } from "./BackendError.ts"
import { make, type PostgresSettings } from "./internal/backend/postgres/layer.ts"
import { importPg, type PgConfig } from "./internal/backend/postgres/pgModule.ts"
import { creationScript } from "./internal/backend/postgres/schema.ts"
import { isConnectionUrl, URL_ADVICE } from "./internal/backend/postgres/url.ts"
import type { UserClient } from "./internal/backend/postgres/userTransaction/clientAdapter.ts"
import { runInUserTransaction } from "./internal/backend/postgres/userTransaction/transactWith.ts"
import * as Vacuum from "./internal/backend/postgres/vacuum.ts"
import { mayContainCredentials } from "./internal/diagnostics/credentials.ts"
import { formatValue } from "./internal/diagnostics/formatValue.ts"
import { CurrentTenant } from "./internal/tenant/service.ts"
import { forbidInHandler } from "./internal/transaction/handlerGuard.ts"
import type { Tenant } from "./Tenant.ts"
import type { Transaction } from "./Transaction.ts"

/** Default name of the schema that contains the store. */
const DEFAULT_SCHEMA = "effect_dgen"

/** Default maximum number of connections of a layer. */
const DEFAULT_MAX_CONNECTIONS = 10

/** Default time to wait for a PostgreSQL server that is not responding, in milliseconds. */
const DEFAULT_CONNECT_TIMEOUT_MILLIS = 10_000

const MIN_POOL_SIZE = 3
const MAX_POOL_SIZE = 1_000

/** Maximum length of a PostgreSQL identifier, in bytes. */
const MAX_IDENTIFIER_BYTES = 63

/**
 * The options of the PostgreSQL backend. Pass either `url` or the individual connection parameters. A missing parameter
 * is read from PostgreSQL's standard environment variables, such as `PGHOST` and `PGUSER`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Options {
  /** `postgres://user:password@host:port/database`, with special characters percent-encoded. */
  readonly url?: string | Redacted.Redacted | undefined
  readonly host?: string | undefined
  readonly port?: number | undefined
  readonly database?: string | undefined
  readonly user?: string | undefined
  readonly password?: string | Redacted.Redacted | undefined
  /** The TLS settings, passed to `pg` unchanged. */
  readonly ssl?: boolean | object | undefined
  /**
   * The schema that contains the store. Use one schema per store to keep several stores in one database. Default:
   * `"effect_dgen"`.
   */
  readonly schema?: string | undefined
  /**
   * Maximum number of connections, from 3 to 1,000. Default: 10. One connection listens for notifications, a quarter are
   * used for commits, and the rest for reads. A running transaction uses one read connection, which it shares with
   * transactions that started reading at the same time.
   */
  readonly maxConnections?: number | undefined
  /** How long to wait for a PostgreSQL server that is not responding. Default: 10 seconds. */
  readonly connectTimeout?: Duration.Input | undefined
  /** A direct connection for `LISTEN`. Set it if `url` points to a pooler in transaction mode. */
  readonly listen?: { readonly url: string | Redacted.Redacted } | undefined
  /** Whether the layer creates missing tables. If `false`, the layer fails when they are missing. Default: `true`. */
  readonly migrate?: boolean | undefined
}

const failInvalidOption = (message: string) =>
  Effect.fail(new BackendError({ reason: new InvalidArgument({ message: `PostgresBackend.layer: ${message}` }) }))

const revealSecret = (secret: string | Redacted.Redacted | undefined): unknown =>
  Redacted.isRedacted(secret) ? Redacted.value(secret) : secret

const toPgConfig = (options: Options, timeoutMillis: number, url: unknown): PgConfig => ({
  ...(url === undefined
    ? {
      host: options.host,
      port: options.port,
      database: options.database,
      user: options.user,
      password: revealSecret(options.password)
    }
    : { connectionString: url }),
  ...(options.ssl === undefined ? {} : { ssl: options.ssl }),
  connectionTimeoutMillis: timeoutMillis,
  keepAlive: true,
  application_name: "effect-dgen"
})

/**
 * The options whose values appear in error messages of `pg` and the PostgreSQL server. Each is paired with the
 * environment variable that provides its default.
 */
const ECHOED_OPTIONS = [["host", "PGHOST"], ["database", "PGDATABASE"], ["user", "PGUSER"]] as const

// Finds an option that was set to a connection string by mistake. The option must be rejected before connecting, or a
// connection error would reveal the password. The defaults are read from `process.env`, because `pg` ignores Effect's
// `ConfigProvider`.
const findMisplacedUrl = (options: Options) =>
  // @effect-diagnostics-next-line processEnv:off
  ECHOED_OPTIONS.find(([option, variable]) => mayContainCredentials(options[option] ?? process.env[variable] ?? ""))

const misplacedUrlMessage = (option: string): string =>
  `${option} looks like a connection string: pass that as url. The value is not shown, because it may contain a password`

const validateSchemaName = (schema: unknown): string | undefined =>
  typeof schema === "string" && mayContainCredentials(schema)
    ? misplacedUrlMessage("schema")
    : typeof schema !== "string" || schema === "" || Buffer.byteLength(schema) > MAX_IDENTIFIER_BYTES ||
        /[\0\\]|\$\w*\$|^pg_/.test(schema)
    ? `schema must be a name of 1 to ${MAX_IDENTIFIER_BYTES} bytes, with no pg_ prefix, backslashes or dollar quotes ($$). ` +
      `Received ${JSON.stringify(schema)}`
    : undefined

const parseOptions = Effect.fnUntraced(function*(options: Options): Effect.fn.Return<PostgresSettings, BackendError> {
  const url = revealSecret(options.url)
  const listen = options.listen === undefined ? url : revealSecret(options.listen.url)
  if (url !== undefined && !isConnectionUrl(url)) return yield* failInvalidOption(`url ${URL_ADVICE}`)
  if (options.listen !== undefined && !isConnectionUrl(listen)) {
    return yield* failInvalidOption(`listen.url ${URL_ADVICE}`)
  }
  const [option, variable] = (url === undefined ? findMisplacedUrl(options) : undefined) ?? []
  if (option !== undefined) return yield* failInvalidOption(misplacedUrlMessage(`${option} (or ${variable})`))
  const schema = options.schema ?? DEFAULT_SCHEMA
  const problem = validateSchemaName(schema)
  if (problem !== undefined) return yield* failInvalidOption(problem)
  const maxConnections = options.maxConnections ?? DEFAULT_MAX_CONNECTIONS
  if (!Number.isInteger(maxConnections) || maxConnections < MIN_POOL_SIZE || maxConnections > MAX_POOL_SIZE) {
    return yield* failInvalidOption(
      `maxConnections must be an integer from ${MIN_POOL_SIZE} to ${MAX_POOL_SIZE}, not ${String(maxConnections)}`
    )
  }
  const timeoutMillis = Option.map(
    Duration.fromInput(options.connectTimeout ?? DEFAULT_CONNECT_TIMEOUT_MILLIS),
    Duration.toMillis
  )
  if (Option.isNone(timeoutMillis) || !(timeoutMillis.value >= 1) || timeoutMillis.value > 2 ** 31 - 1) {
    return yield* failInvalidOption(
      `connectTimeout must be a duration of 1 ms or more, not ${String(options.connectTimeout)}`
    )
  }
  return {
    connection: toPgConfig(options, timeoutMillis.value, url),
    listen: toPgConfig(options, timeoutMillis.value, listen),
    schema,
    maxConnections,
    connectTimeoutMillis: timeoutMillis.value,
    migrate: options.migrate ?? true
  }
})

/**
 * Returns the SQL script that creates a store in `schema` (default `"effect_dgen"`). Use it if the application's role
 * may not create tables: run the script once as a privileged role, and build the layer with `migrate: false`.
 *
 * The script is atomic and does not modify an existing store. Throws a `BackendError` if the schema name is invalid.
 *
 * @since 0.1.0
 * @category migrations
 */
export const sql = (schema: string = DEFAULT_SCHEMA): string => {
  const problem = validateSchemaName(schema)
  if (problem === undefined) return `${creationScript(schema)};\n`
  throw new BackendError({ reason: new InvalidArgument({ message: `PostgresBackend.sql: ${problem}` }) })
}

/**
 * Vacuums the store's tables immediately, instead of waiting for autovacuum. Applications can keep running in the
 * meantime. Fails with `BackendError`.
 *
 * @since 0.1.0
 * @category migrations
 */
export const vacuum = (options: Options = {}): Effect.Effect<void, BackendError> =>
  Effect.flatMap(parseOptions(options), ({ connection, schema }) => Vacuum.vacuum(connection, schema))

/**
 * Provides the backend for a PostgreSQL database.
 *
 * Fails with `BackendError`, with one of these reasons:
 *
 * - `ClientMissing`: the package `pg` is not installed.
 * - `InvalidArgument`: an option is invalid, the database does not exist, the role lacks privileges, or the server is
 *   older than PostgreSQL 14.
 * - `ReadOnly`: the server is a standby.
 * - `FormatMismatch`: the store has a different format version.
 * - `Unavailable`: the server is not responding.
 *
 * **Example** (A tenant on PostgreSQL)
 *
 * ```ts
 * import { Layer } from "effect"
 * import { PostgresBackend, Tenant } from "effect-dgen"
 *
 * const store = Tenant.layer(["my-app", "counters"]).pipe(
 *   Layer.provide(PostgresBackend.layer({ url: "postgres://app:secret@localhost:5432/app" }))
 * )
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer = (options: Options = {}): Layer.Layer<Backend, BackendError> =>
  Layer.effect(Backend, Effect.flatMap(parseOptions(options), (settings) => make(settings, importPg)))

/**
 * Creates the backend from options that are read with Effect's `Config`. `config` is one `Config` of all options, or an
 * object with a `Config` for each option. Read `url` and `password` with `Config.Redacted`, so that they are never logged.
 *
 * Fails with `ConfigError` if a value is missing or malformed, and otherwise like `layer`.
 *
 * **Example** (Configuration from environment variables)
 *
 * ```ts
 * import { Config, Layer } from "effect"
 * import { PostgresBackend, Tenant } from "effect-dgen"
 *
 * const store = Tenant.layer(["my-app"]).pipe(
 *   Layer.provide(PostgresBackend.layerConfig({ url: Config.Redacted("DATABASE_URL") }))
 * )
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layerConfig = (config: Config.Wrap<Options>): Layer.Layer<Backend, Config.ConfigError | BackendError> =>
  Layer.unwrap(Effect.map(Config.unwrap(config), layer))

export type {
  /**
   * A client with an open transaction. It is either a `pg` client (standalone or checked out from a pool, but not the
   * pool itself), or an Effect `SqlClient` for PostgreSQL inside its `withTransaction`.
   *
   * @since 0.1.0
   * @category models
   */
  UserClient as Client
}

/**
 * Runs a transaction effect inside a transaction that the caller has opened on `client`. The effect's writes are
 * staged, and the caller's `COMMIT` applies them atomically with the caller's own statements. Casts are handled, jobs
 * run and replies are delivered only after that `COMMIT`. Requires a `Tenant` on this backend whose store is in the
 * client's database.
 *
 * The effect runs once, on its own snapshot, and sees the writes of earlier `transactWith` calls in the same
 * transaction. The `COMMIT` fails with a serialization failure (`40001`) if another transaction has changed data that
 * the effect read, or if the reads are more than 10 seconds old. In that case, roll back and retry the whole
 * transaction. An effect that reads nothing, such as a cast, can stay uncommitted for minutes.
 *
 * Restrictions:
 *
 * - The isolation level must be `READ COMMITTED`.
 * - Calls in the same transaction must be sequential, and must not follow a `SET CONSTRAINTS` that makes deferred
 *   constraints immediate.
 * - Rolling back to a savepoint also discards the writes of the calls made after that savepoint.
 * - The transaction cannot be prepared for two-phase commit.
 *
 * If the effect fails, `transactWith` fails with its error and stages nothing. It can also fail with `BackendError`.
 * The reason is `InvalidArgument` if no transaction is open, the isolation level is different, the client is connected
 * to another database, or the effect creates a watch.
 *
 * **Example** (Inserting an order and sending a message atomically)
 *
 * ```ts
 * import { Effect, Schema } from "effect"
 * import { DgenServer, PostgresBackend } from "effect-dgen"
 * import type { Pool } from "pg"
 *
 * class Shipping extends DgenServer.Service<Shipping>()("Shipping", {
 *   state: Schema.Struct({ orders: Schema.Int }),
 *   messages: { Ship: DgenServer.cast({ payload: { order: Schema.String } }) }
 * }) {}
 *
 * const order = (pool: Pool, id: string) =>
 *   Effect.acquireUseRelease(
 *     Effect.promise(() => pool.connect()),
 *     (client) =>
 *       Effect.gen(function*() {
 *         yield* Effect.promise(() => client.query("BEGIN"))
 *         yield* Effect.promise(() => client.query("INSERT INTO orders (id) VALUES ($1)", [id]))
 *         yield* PostgresBackend.transactWith(client, Shipping.castTx("Ship", { order: id }))
 *         yield* Effect.promise(() => client.query("COMMIT"))
 *       }).pipe(Effect.onError(() => Effect.promise(() => client.query("ROLLBACK")))),
 *     (client) => Effect.sync(() => client.release())
 *   )
 * ```
 *
 * @since 0.1.0
 * @category running
 */
export const transactWith = <A, E>(
  client: UserClient,
  effect: Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E | BackendError, Tenant> =>
  Effect.flatMap(CurrentTenant, (tenant) =>
    Effect.isEffect(effect)
      ? forbidInHandler("PostgresBackend.transactWith", runInUserTransaction(tenant, client, effect))
      : Effect.fail(
        new BackendError({
          reason: new InvalidArgument({
            message: `PostgresBackend.transactWith: a transaction must be an Effect, not ${formatValue(effect)}`
          })
        })
      ))
