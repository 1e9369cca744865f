/**
 * Parses and opens the stores and tenants named by flags or environment variables. A store string that cannot be parsed
 * is never echoed. The display name of a parsed store omits its password and query string.
 */
import * as Config from "effect/Config"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import type * as Scope from "effect/Scope"
import * as fs from "node:fs"
import { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as FoundationDbBackend from "../../../FoundationDbBackend.ts"
import * as PostgresBackend from "../../../PostgresBackend.ts"
import * as SqliteBackend from "../../../SqliteBackend.ts"
import * as Tenant from "../../../Tenant.ts"
import { parseConnectionUrl, URL_ADVICE } from "../../backend/postgres/connections/url.ts"
import { MayReplaceRoutines } from "../../backend/postgres/opening/openChecks.ts"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { isPathName } from "../../store/keys/layout.ts"
import { formatTenantPath } from "../../store/tenant/path.ts"
import { NameNotFound } from "../admin/operation/errors.ts"
import { requireTenant } from "../admin/tenants/list.ts"
import { failUsage, type UsageError } from "./errors.ts"
import { writeNote } from "./terminal/output.ts"

/** Environment variables that provide the defaults for `--store` and `--tenant`. */
export const STORE_VARIABLE = "EFFECT_DGEN_STORE"
export const TENANT_VARIABLE = "EFFECT_DGEN_TENANT"

/** A parsed store string. */
export interface StoreSpec {
  readonly name: string
  readonly layer: Layer.Layer<Backend, BackendError>
  readonly kind: "sqlite" | "foundationdb" | "postgres"
  /** The SQLite file name, or the PostgreSQL connection options, depending on `kind`. */
  readonly filename?: string
  readonly postgres?: Effect.Effect<PostgresBackend.Options, BackendError>
}

const postgresLayer = (options: NonNullable<StoreSpec["postgres"]>, mode: PostgresBackend.Options) =>
  Layer.unwrap(Effect.map(options, (options) => PostgresBackend.layer({ ...options, ...mode }))).pipe(
    Layer.provide(Layer.succeed(MayReplaceRoutines, false))
  )

/**
 * A URL that is shared with an ORM can have `?schema=NAME`, which the backend ignores. If that schema contains a store,
 * this selects it, so that a command does not change the store in the default schema by mistake.
 */
const preferExistingStore = (url: string, schema: string): Effect.Effect<PostgresBackend.Options, BackendError> =>
  Effect.scoped(Layer.build(PostgresBackend.layer({ url, schema, readOnly: true }))).pipe(
    Effect.as({ url, schema }),
    Effect.catchIf(({ reason }) => reason._tag === "InvalidArgument", () => Effect.succeed({ url }))
  )

/** Parses a PostgreSQL URL. A bare `postgres:` uses the `PG*` environment variables. */
const parsePostgresStore = (source: string, text: string, mustExist: boolean): Effect.Effect<StoreSpec, UsageError> => {
  const makeSpec = (name: string, postgres: NonNullable<StoreSpec["postgres"]>): Effect.Effect<StoreSpec> => {
    const layer = postgresLayer(postgres, { migrate: !mustExist })
    return Effect.succeed({ name, kind: "postgres", layer, postgres })
  }
  if (/^\w+:$/.test(text)) return makeSpec(text, Effect.succeed({}))
  const parameters = parseConnectionUrl(text)
  if (parameters === undefined) return failUsage(`${source}: the URL ${URL_ADVICE}`)
  const [address = ""] = text.trimEnd().split("?")
  const { dgen_schema: schema, schema: ormSchema } = parameters
  // The name is the URL without its password.
  const name = address.replace(/^(\w+:\/\/[^:/]*):[^/]*@/, "$1@")
  if (schema === undefined && ormSchema !== undefined) return makeSpec(name, preferExistingStore(text, ormSchema))
  return makeSpec(schema === undefined ? name : `${name}, schema ${schema}`, Effect.succeed({ url: text }))
}

/**
 * Returns whether a string is a file path: the file exists, or the string has none of the punctuation of a connection
 * string.
 */
const isPath = (text: string): boolean => fs.existsSync(text) || !/[=?;:]/.test(text.replace(/^[a-z]:[\\/]/i, ""))

/** Suffixes of a SQLite store's auxiliary files. Opening or closing the store overwrites or deletes these files. */
const AUXILIARY_SUFFIX = /-(wal|shm|journal|version)$/

const parseSqliteStore = (
  source: string,
  filename: string,
  mustExist: boolean
): Effect.Effect<StoreSpec, UsageError> => {
  const databaseFile = filename.replace(AUXILIARY_SUFFIX, "")
  if (databaseFile !== filename && tryOr(() => fs.statSync(databaseFile).isFile(), false)) {
    return failUsage(
      `${source}: the file ${filename} belongs to the store ${databaseFile}: pass that store or another file`
    )
  }
  // Opening a missing or empty file would create a store in it.
  const size = tryOr(() => fs.statSync(filename).size, undefined)
  if (mustExist && (size === undefined || size === 0)) {
    const advice = ". Check the path, or run the application that creates it"
    return failUsage(`${source}: the file ${filename} ${size === 0 ? "is empty" : "does not exist"}${advice}`)
  }
  const layer = SqliteBackend.layer({ filename })
  return Effect.succeed({ name: `sqlite:${filename}`, kind: "sqlite", layer, filename })
}

/** Parses the store string of a flag or environment variable. With `mustExist`, opening the store creates nothing. */
export const parseStore = (
  option: string,
  text: string | undefined,
  { mustExist }: { readonly mustExist: boolean }
): Effect.Effect<StoreSpec, UsageError> => {
  const source = option === STORE_VARIABLE ? option : `--${option}`
  const [, kind, rest = ""] = /^(\w+):(.*)$/s.exec(text ?? "") ?? []
  if (kind === "sqlite" && rest !== "" && isPath(rest)) return parseSqliteStore(source, rest, mustExist)
  if (kind === "foundationdb" && isPath(rest)) {
    const layer = FoundationDbBackend.layer(rest === "" ? {} : { clusterFile: rest })
    return Effect.succeed({ name: text!, kind, layer })
  }
  if (kind === "postgres" || kind === "postgresql") return parsePostgresStore(source, text!, mustExist)
  const redactionNote = text === undefined ? "" : ". Its value is not shown, because it may contain a password"
  return failUsage(
    `${source} must be sqlite:FILE, foundationdb:CLUSTERFILE or postgres://HOST/DATABASE${redactionNote}`
  )
}

/** Parses a tenant path: names separated by `/`, or a JSON array of names. */
export const parseTenantPath = (option: string, text: string): Effect.Effect<ReadonlyArray<string>, UsageError> => {
  const names: unknown = text.startsWith("[") ? tryOr(() => JSON.parse(text), undefined) : text.split("/")
  if (names === undefined) return failUsage(`--${option}: ${text} is not a JSON array`)
  return Array.isArray(names) && names.length > 0 && names.every(isPathName)
    ? Effect.succeed(names)
    : failUsage(`--${option} must be one or more names, such as my-app/counters`)
}

/** The values of `--store` and `--tenant`. */
export interface TenantSelection {
  readonly store: string | undefined
  readonly tenant?: string | undefined
}

/** Reads an environment variable. Returns an empty string if it is not set. */
export const readEnv = (name: string): Effect.Effect<string> =>
  Effect.orDie(Config.String(name).pipe(Config.withDefault("")))

/** Returns the value of a flag, or else of its environment variable. Fails if the value is empty. */
const flagOrEnv = (argument: string | undefined, option: string, variable: string): Effect.Effect<string, UsageError> =>
  Effect.filterOrElse(
    argument === undefined ? readEnv(variable) : Effect.succeed(argument),
    (text) => text !== "",
    () => failUsage(`--${option} is required, unless ${variable} is set`)
  )

/** Parses the store named by `--store` or `EFFECT_DGEN_STORE`. */
export const selectedStore = ({ store }: TenantSelection): Effect.Effect<StoreSpec, UsageError> =>
  Effect.flatMap(
    flagOrEnv(store, "store", STORE_VARIABLE),
    (text) => parseStore(store === undefined ? STORE_VARIABLE : "store", text, { mustExist: true })
  )

/** Builds a store's layer and returns its backend. */
export const buildBackend = (store: StoreSpec): Effect.Effect<Backend["Service"], BackendError, Scope.Scope> =>
  Effect.map(Layer.build(store.layer), (context) => Context.get(context, Backend))

/** Opens the store named by `--store` or `EFFECT_DGEN_STORE`, only for reading if PostgreSQL allows no more. */
export const openStore = Effect.fnUntraced(function*(selection: TenantSelection) {
  const store = yield* selectedStore(selection)
  const isReadOnly = ({ reason }: BackendError) => reason._tag === "ReadOnly" && store.postgres !== undefined
  return yield* Effect.catchIf(buildBackend(store), isReadOnly, () =>
    Effect.andThen(
      writeNote("The server or the role is read-only, so the store is opened only for reading."),
      buildBackend({ ...store, layer: postgresLayer(store.postgres!, { readOnly: true }) })
    ))
})

/** Runs an effect on the tenants of a store. The error for a missing tenant gets the syntax of `--tenant`. */
export const inStore = <A, E, R>(backend: Backend["Service"], use: Effect.Effect<A, E, R>) =>
  Effect.mapError(Effect.provideService(use, Backend, backend), (error) => {
    if (!(error instanceof NameNotFound) || error.kind !== "tenant") return error
    return new NameNotFound({ kind: "tenant", missing: formatTenantPath(JSON.parse(error.missing)) })
  })

/** Runs an effect in the selected tenant. Fails if the tenant does not exist. */
export const inTenant = Effect.fnUntraced(function*<A, E, R>(selection: TenantSelection, use: Effect.Effect<A, E, R>) {
  const path = yield* parseTenantPath("tenant", yield* flagOrEnv(selection.tenant, "tenant", TENANT_VARIABLE))
  const backend = yield* openStore(selection)
  yield* inStore(backend, requireTenant(path))
  return yield* Effect.provide(use, Layer.provide(Tenant.layer(path), Layer.succeed(Backend, backend)))
}, Effect.scoped)
