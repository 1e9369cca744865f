/**
 * The backend for a PostgreSQL server, 14 or newer, shared by any number of processes. A commit that was reported is in the
 * server's log on the disk, and on its synchronous standbys where there are some.
 *
 * It uses the npm package `pg`, an optional peer dependency that this module alone imports, when its layer is built. The
 * layer makes the tables it needs, in a schema of its own, unless it is told not to.
 *
 * What you owe: the package, a role that may use the schema, and connections that the server has room for. Between the program
 * and the server there may be a pooler in transaction mode; commits of other processes are then heard at once only through
 * `listen`, a connection around the pooler, and seen every 250 ms without it.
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

/**
 * The schema in which a store lies, unless another is named.
 *
 * @since 0.1.0
 * @category limits
 */
export const DEFAULT_SCHEMA = "effect_dgen"

/**
 * How many connections a layer opens at the most: one listens, a quarter commits, and the rest reads, one for each transaction
 * whose body runs, or for those that began to read together.
 *
 * @since 0.1.0
 * @category limits
 */
export const DEFAULT_MAX_CONNECTIONS = 10

/**
 * How long the layer waits for a server that does not answer, in milliseconds.
 *
 * @since 0.1.0
 * @category limits
 */
export const DEFAULT_CONNECT_TIMEOUT_MILLIS = 10_000

const MIN_POOL_SIZE = 3
const MAX_POOL_SIZE = 1_000

/** PostgreSQL's limit for names. */
const MAX_IDENTIFIER_BYTES = 63

/**
 * How to connect: a `url`, or its parts; what is left out comes from the variables that PostgreSQL's own tools read
 * (`PGHOST`, `PGUSER` and so on). `ssl` is what the package `pg` takes.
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
  readonly ssl?: boolean | object | undefined
  /** Where the store lies; several stores of one database lie in several schemas. */
  readonly schema?: string | undefined
  readonly maxConnections?: number | undefined
  readonly connectTimeout?: Duration.Input | undefined
  /** Where to hear of other processes' commits, when `url` leads to a pooler in transaction mode. */
  readonly listen?: { readonly url: string | Redacted.Redacted } | undefined
  /** With `false`, nothing is made: a layer fails when its tables are missing. */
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

/** The options that the driver and the server repeat in their errors, with the variables that stand in for them. */
const ECHOED_OPTIONS = [["host", "PGHOST"], ["database", "PGDATABASE"], ["user", "PGUSER"]] as const

// `pg` reads the process's environment, whatever the `ConfigProvider` is
const findMisplacedUrl = (options: Options) =>
  // @effect-diagnostics-next-line processEnv:off
  ECHOED_OPTIONS.find(([option, variable]) => mayContainCredentials(options[option] ?? process.env[variable] ?? ""))

const misplacedUrlMessage = (option: string): string =>
  `${option} looks like a connection string: pass that as url. It is not shown, because it may hold a password`

const validateSchemaName = (schema: unknown): string | undefined =>
  typeof schema === "string" && mayContainCredentials(schema)
    ? misplacedUrlMessage("schema")
    : typeof schema !== "string" || schema === "" || Buffer.byteLength(schema) > MAX_IDENTIFIER_BYTES ||
        /[\0\\]|\$\w*\$|^pg_/.test(schema)
    ? `schema must be a name of 1 to ${MAX_IDENTIFIER_BYTES} bytes without backslashes or dollar quotes ($$) that does not begin ` +
      `with pg_, not ${JSON.stringify(schema)}`
    : undefined

const parseOptions = Effect.fnUntraced(function*(options: Options): Effect.fn.Return<PostgresSettings, BackendError> {
  const url = revealSecret(options.url)
  const listen = options.listen === undefined ? url : revealSecret(options.listen.url)
  if (url !== undefined && !isConnectionUrl(url)) return yield* failInvalidOption(`url ${URL_ADVICE}`)
  if (options.listen !== undefined && !isConnectionUrl(listen)) return yield* failInvalidOption(`listen.url ${URL_ADVICE}`)
  const [option, variable] = (url === undefined ? findMisplacedUrl(options) : undefined) ?? []
  if (option !== undefined) return yield* failInvalidOption(misplacedUrlMessage(`${option} (or ${variable})`))
  const schema = options.schema ?? DEFAULT_SCHEMA
  const problem = validateSchemaName(schema)
  if (problem !== undefined) return yield* failInvalidOption(problem)
  const maxConnections = options.maxConnections ?? DEFAULT_MAX_CONNECTIONS
  if (!Number.isInteger(maxConnections) || maxConnections < MIN_POOL_SIZE || maxConnections > MAX_POOL_SIZE) {
    return yield* failInvalidOption(
      `maxConnections must be a whole number of ${MIN_POOL_SIZE} to ${MAX_POOL_SIZE}, not ${
        String(maxConnections)
      }`
    )
  }
  const timeoutMillis = Option.map(Duration.fromInput(options.connectTimeout ?? DEFAULT_CONNECT_TIMEOUT_MILLIS), Duration.toMillis)
  if (Option.isNone(timeoutMillis) || !(timeoutMillis.value >= 1) || timeoutMillis.value > 2 ** 31 - 1) {
    return yield* failInvalidOption(`connectTimeout must be a duration of 1 ms or more, not ${String(options.connectTimeout)}`)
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
 * The script that creates a store, for a database whose application may not create tables itself: run it once, as a role that
 * may, and build the layer with `migrate: false`. It is atomic, and leaves an existing store as it is. Throws a `BackendError` for a name that the layer would refuse.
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
 * Vacuums the tables of a store, for who does not want to wait for autovacuum; programs go on meanwhile. Fails with
 * `BackendError`.
 *
 * @since 0.1.0
 * @category migrations
 */
export const vacuum = (options: Options = {}): Effect.Effect<void, BackendError> =>
  Effect.flatMap(parseOptions(options), ({ connection, schema }) => Vacuum.vacuum(connection, schema))

/**
 * The backend of a server. Fails with `BackendError`: `ClientMissing` without the package `pg`, `InvalidArgument` for options
 * that cannot be used, a database that does not exist, a role without rights or a server before PostgreSQL 14, `ReadOnly` for
 * a standby, `FormatMismatch` for a store of another format version, `Unavailable` when nothing answers.
 *
 * **Example** (A tenant on a server)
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
   * A client with an open transaction: one of `pg` (a client, or one that a pool lent; not the pool), or the `SqlClient` of
   * Effect that works on PostgreSQL, within its `withTransaction`.
   *
   * @since 0.1.0
   * @category models
   */
  UserClient as Client
}

/**
 * Makes a transaction effect part of a transaction that is open on a client of yours: what it writes is there with the
 * client's `COMMIT`, together with your own statements, or not at all. Requires a `Tenant` on this backend whose store lies
 * in the client's database. Succeeds when what it writes is held by your transaction, not when it is committed: casts are
 * handled, jobs run and answers are given after your `COMMIT`.
 *
 * The effect runs once, on a snapshot of its own, and sees what earlier calls within the same transaction wrote. If others
 * change what it has read before you commit, your `COMMIT` fails with a serialization failure (`40001`), like one of your
 * own: roll back, and run the whole transaction again. So it does when what was read is older than 10 seconds; what reads
 * nothing, as a cast, can wait for minutes.
 *
 * Your transaction must be `READ COMMITTED`. Calls within it come one after the other, and none after `SET CONSTRAINTS` has
 * made deferred constraints immediate. A savepoint that is rolled back takes the calls since then along. A transaction with
 * such a call cannot be prepared for two-phase commit.
 *
 * Fails with what the effect fails with, and then it has left nothing in your transaction, or with `BackendError`:
 * `InvalidArgument` without an open transaction, under another isolation level, in another database, for a watch.
 *
 * **Example** (An order and its message, together or not at all)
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
