/**
 * The backend for PostgreSQL 14 or newer. Any number of processes can share the database. An acknowledged commit has
 * been flushed to the server's write-ahead log, and to its synchronous standbys if it has any.
 *
 * The backend requires the npm package `pg`, an optional peer dependency that is imported only when the layer is built.
 * It also requires a role with access to the schema, and enough free connections on the server. By default, the layer
 * creates its tables in a dedicated schema.
 *
 * The backend has its own connection pool, because it keeps snapshots, listeners and time limits on its connections. An
 * application that also uses `@effect/sql-pg`, which has another driver, therefore has two pools. Count both against the
 * server's `max_connections`.
 *
 * A connection pooler in transaction mode is supported. With a pooler, set `listen` to a direct connection, so that
 * commits of other processes are noticed immediately. Otherwise the backend polls for them every 250 ms.
 *
 * @since 0.1.0
 */
import * as Config from "effect/Config"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import type * as Redacted from "effect/Redacted"
import type * as Scope from "effect/Scope"
import { Backend } from "./Backend.ts"
import { type BackendError, isBackendError } from "./BackendError.ts"
import { importPg } from "./internal/backend/postgres/connections/pgModule.ts"
import {
  DEFAULT_SCHEMA,
  type PostgresSettings,
  toSettings,
  validateSchemaName
} from "./internal/backend/postgres/connections/settings.ts"
import { make } from "./internal/backend/postgres/driver/layer.ts"
import * as Vacuum from "./internal/backend/postgres/maintenance/vacuum.ts"
import { ownerScript } from "./internal/backend/postgres/opening/schema.ts"
import { backendError } from "./internal/backend/shared/errors.ts"
import { formatArgument } from "./internal/base/diagnostics/formatValue.ts"
import { withCleanContext } from "./internal/base/platform/asyncContext.ts"
import { forbidInDryRun } from "./internal/base/runtime/dryRun.ts"
import { CurrentTenant } from "./internal/store/tenant/service.ts"
import { guardOperation } from "./internal/store/transaction/guards/operationGuard.ts"
import type { UserClient } from "./internal/store/userTransaction/clientAdapter.ts"
import { runInUserTransaction } from "./internal/store/userTransaction/transactWith.ts"
import type { Tenant } from "./Tenant.ts"
import type { Transaction } from "./Transaction.ts"

/**
 * The options of the PostgreSQL backend. `R` is what a password effect requires.
 *
 * - A connection parameter is taken from its option, or else from `url`, or else from PostgreSQL's standard environment
 *   variable, such as `PGHOST` or `PGUSER`.
 * - An option or a parameter that the backend cannot honour is rejected by name.
 * - The parameters for the schema and the pool of an ORM that shares the URL are ignored.
 *
 * @since 0.1.0
 * @category models
 */
export interface Options<R = never> {
  /**
   * `postgres://user:password@host:port/database?sslmode=verify-full`, with special characters percent-encoded. With
   * several hosts, as in `postgres://app@db1:5432,db2:5433/app`, each connection goes to the one that is the primary.
   */
  readonly url?: string | Redacted.Redacted | undefined
  /** A host name, an IP address or the directory of a Unix socket, or several of them separated by commas. */
  readonly host?: string | undefined
  readonly port?: number | undefined
  readonly database?: string | undefined
  readonly user?: string | undefined
  /**
   * The password, or an effect that runs for each new connection and returns it, such as a short-lived token. If the
   * effect fails or exceeds `connectTimeout`, the connection fails with `Unavailable`, which is retried.
   */
  readonly password?: string | Redacted.Redacted | Effect.Effect<string | Redacted.Redacted, unknown, R> | undefined
  /** Whether to use TLS, or the options of Node's `tls.connect`, such as `ca`. It must agree with `sslmode` in `url`. */
  readonly ssl?: boolean | object | undefined
  /**
   * The schema that contains the store. Use one schema per store to keep several stores in one database. Default: the
   * parameter `dgen_schema` of `url`, or else `"effect_dgen"`. Do not name a schema that an ORM manages, because it may
   * drop the tables. For that reason, `schema` and `search_path` in `url` do not move the store.
   */
  readonly schema?: string | undefined
  /**
   * Maximum number of sessions on the server, from 3 to 1,000. Default: 10. One listens for notifications. Reads and
   * commits share the others, and each leaves a quarter to the other. A running transaction uses one connection, which
   * it shares with transactions that started reading at the same time. If the server allows fewer sessions, the backend
   * logs a warning and uses fewer.
   */
  readonly maxConnections?: number | undefined
  /** How long to wait for a PostgreSQL server that is not responding. Default: 10 seconds. */
  readonly connectTimeout?: Duration.Input | undefined
  /**
   * How far the clock of this process may be from the database's. Beyond that, the process starts no work, gives up its servers
   * and fails `Tenant.ping`, until the clocks agree. `Infinity` turns the check off, and a provided `Clock` is exempt.
   * Default: 5 minutes.
   *
   * The process compares the clocks at its start, once a minute and when its clock jumps, and warns from 5 seconds.
   * Beyond the limit, its requests are still sent, with the database's time. The check does not cover a time:
   *
   * - that your code reads outside a handler
   * - that a send or an activity reads in the second after a jump
   * - that a running workflow reads while the database is unreachable
   */
  readonly maxClockSkew?: Duration.Input | undefined
  /**
   * A direct connection for `LISTEN`. Set it if `url` points to a pooler in transaction mode. What its URL does not set,
   * such as the password or TLS, is as for the other connections.
   */
  readonly listen?: { readonly url: string | Redacted.Redacted } | undefined
  /**
   * Whether the layer creates a missing store, and replaces the SQL routines of an older release. If `false`, it fails
   * without a store, and continues with older routines after a warning. Default: `true`.
   */
  readonly migrate?: boolean | undefined
  /**
   * Opens the store only for inspection with `Admin`, which also works on a standby and for a role with only `SELECT`.
   * Writes and watches fail with `ReadOnly`. Reads see what a SQL query sees: they can include a commit that is not durable
   * yet, and miss one of `transactWith` that no process has applied yet. Default: `false`.
   */
  readonly readOnly?: boolean | undefined
}

const parseOptions = <R>(options: Options<R>): Effect.Effect<PostgresSettings<R>, BackendError> =>
  Effect.try({
    try: () => toSettings<R>(options),
    catch: (error) => {
      if (isBackendError(error)) return error
      throw error
    }
  })

/**
 * Returns the SQL script that creates a store in `schema` (default `"effect_dgen"`). Use it if the application's role
 * may not create tables: run the script once as a privileged role, and build the layer with `migrate: false`.
 *
 * The script is atomic, and can be repeated while processes run. In an existing store:
 *
 * - It replaces the routines and the SQL views, and keeps their owners and grants.
 * - It changes nothing, and warns, if a newer release has replaced the routines.
 * - It raises an error if the store has another format version, or if a query keeps a view locked for 2 seconds.
 *
 * This function throws a `BackendError` if the schema name is invalid.
 *
 * @since 0.1.0
 * @category migrations
 */
export const sql = (schema: string = DEFAULT_SCHEMA): string => {
  const problem = validateSchemaName(schema)
  if (problem === undefined) return `${ownerScript(schema)};\n`
  throw backendError("InvalidArgument", `PostgresBackend.sql: ${problem}`)
}

/**
 * Vacuums the store's tables immediately, instead of waiting for autovacuum. Applications can keep running in the
 * meantime. Fails with `BackendError`, whose reason is `InvalidArgument` if the role may not vacuum the tables, and
 * `ReadOnly` on a standby or with `readOnly`.
 *
 * @since 0.1.0
 * @category migrations
 */
export const vacuum = <R = never>(
  options: Options<R> = {}
): Effect.Effect<void, BackendError, Exclude<R, Scope.Scope>> =>
  Effect.scoped(Effect.flatMap(parseOptions(options), Vacuum.vacuum))

/**
 * Provides the backend for a PostgreSQL database.
 *
 * Fails with `BackendError`, with one of these reasons:
 *
 * - `ClientMissing`: the package `pg` is not installed.
 * - `InvalidArgument`: an option is invalid, the password or a certificate is refused, the database does not exist,
 *   the role lacks privileges, or the server is older than PostgreSQL 14.
 * - `ReadOnly`: the server is a standby or the role may only read, and `readOnly` is not set.
 * - `FormatMismatch`: the store has a different format version.
 * - `Unavailable`: the server is not responding, or the password effect keeps failing.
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
 * **Example** (Two hosts, and a token that is read for each new connection)
 *
 * ```ts
 * import { Effect, Redacted } from "effect"
 * import { PostgresBackend } from "effect-dgen"
 * import { readFile } from "node:fs/promises"
 *
 * const backend = PostgresBackend.layer({
 *   url: "postgres://app@db1.internal,db2.internal/app?sslmode=verify-full",
 *   password: Effect.map(Effect.tryPromise(() => readFile("/run/secrets/token", "utf8")), Redacted.make)
 * })
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer = <R = never>(
  options: Options<R> = {}
): Layer.Layer<Backend, BackendError, Exclude<R, Scope.Scope>> =>
  Layer.effect(
    Backend,
    forbidInDryRun("PostgresBackend.layer").pipe(
      Effect.andThen(parseOptions(options)),
      Effect.flatMap((settings) => withCleanContext(make(settings, importPg)))
    )
  )

/**
 * Creates the backend from options that are read with Effect's `Config`. `config` is one `Config` of all options, or an
 * object with a `Config` for each option. Read `url` and `password` with `Config.Redacted`, so that they are never logged.
 * In an object, `password` can also be an effect, as in `layer`.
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
export const layerConfig = <R = never>(
  config:
    | Config.Config<Options<R>>
    | { readonly [Name in keyof Options]: Name extends "password" ? unknown : Config.Wrap<Options[Name]> } & {
      readonly password?: Config.Config<Options<R>["password"]> | Effect.Effect<string | Redacted.Redacted, unknown, R>
    }
): Layer.Layer<Backend, Config.ConfigError | BackendError, Exclude<R, Scope.Scope>> => {
  // `Config.unwrap` accepts only configs, so a password effect is wrapped in one. A `Config` is itself an effect.
  const wrapped = Config.isConfig(config) || !Effect.isEffect(config.password) || Config.isConfig(config.password)
    ? config
    // @effect-diagnostics-next-line anyUnknownInErrorContext:off
    : { ...config, password: Config.succeed(config.password) }
  return Layer.unwrap(Effect.map(Config.unwrap(wrapped as Config.Wrap<Options<R>>), (options) => layer(options)))
}

export type { ClientAdapter, UserClient as Client } from "./internal/store/userTransaction/clientAdapter.ts"

/**
 * Runs a transaction effect inside a transaction that the caller has opened on `client`. The effect's writes are
 * staged, and the caller's `COMMIT` applies them atomically with the caller's own statements. Casts are handled, jobs
 * run and replies are delivered only after that `COMMIT`. Requires a `Tenant` on this backend whose store is in the
 * client's database.
 *
 * The effect runs once and reads through `client`. It sees the writes of earlier `transactWith` calls in the same
 * transaction. It needs a connection of the backend only after a restart of the server, or to confirm that what it has
 * read is durable.
 *
 * The `COMMIT` may follow at any later time. If it fails with a serialization failure (`40001`), roll back and retry
 * the whole transaction. That happens:
 *
 * - if another transaction has changed data that the effect read, or has removed the tenant. A cast without `Redacted`
 *   fields depends on no data.
 * - above `READ COMMITTED`, also for a key that another such transaction has just written, or for an ignored `add` of a
 *   job that changes very often
 * - at `SERIALIZABLE`, also if two concurrent effects read keys that exist
 *
 * Restrictions:
 *
 * - At `REPEATABLE READ` and `SERIALIZABLE`, the effect may depend on single keys but not on a range of keys, because
 *   PostgreSQL hides rows that were inserted into the range after the transaction's snapshot.
 * - Calls in the same transaction must be sequential, and must not follow a `SET CONSTRAINTS` that makes deferred
 *   constraints immediate. Together they have the size limits of one transaction.
 * - Rolling back to a savepoint also discards the writes of the calls made after that savepoint.
 * - The transaction cannot be prepared for two-phase commit.
 * - `SET CONSTRAINTS ALL IMMEDIATE` after a call blocks the tenant's other commits until your transaction ends.
 *
 * The library does not change the transaction's `synchronous_commit`. If the effect writes, its result is provisional
 * until the `COMMIT` succeeds. Otherwise `transactWith` returns only when the data that it read is durable.
 *
 * If the effect fails, `transactWith` fails with its error and stages nothing. It can also fail with `BackendError`:
 *
 * - `InvalidArgument`: no transaction is open, the client is connected to another database, the store's trigger is
 *   disabled, a restriction is violated, or the effect creates a watch.
 * - `ReadOnly`: the server is a standby.
 * - After any other reason, or an interruption, roll back.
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
      ? guardOperation("PostgresBackend.transactWith", runInUserTransaction(tenant, client, effect))
      : Effect.fail(
        backendError(
          "InvalidArgument",
          `PostgresBackend.transactWith: a transaction must be an Effect, not ${formatArgument(effect)}`
        )
      ))
