/** Validates the options of `PostgresBackend`, and converts them to the settings of a backend layer. */
import * as Effect from "effect/Effect"
import * as Redacted from "effect/Redacted"
import * as Result from "effect/Result"
import { mayContainCredentials } from "../../../base/diagnostics/credentials.ts"
import { boolean, integer, optional, parse, positiveDuration } from "../../../base/options/options.ts"
import { isUnreadableSecret, UNREADABLE_SECRET } from "../../../base/redaction/unreadableSecret.ts"
import { findOptionsProblem, timeoutRule } from "../../shared/options.ts"
import { rejectOption } from "../common/errors.ts"
import {
  environmentParameter,
  misplacedUrlMessage,
  override,
  type PasswordEffect,
  resolveTarget,
  type Target,
  type TargetSource,
  urlParameters
} from "./target.ts"
import type { ConnectionParameters } from "./url.ts"

export interface PostgresSettings<R = never> {
  readonly connection: Target<R>
  /** The target of the LISTEN connection, if it is a different one. */
  readonly listen: Target<R> | undefined
  readonly schema: string
  readonly maxConnections: number
  readonly connectTimeoutMillis: number
  readonly maxClockSkewMillis: number
  readonly migrate: boolean
  readonly readOnly: boolean
}

/** Default name of the schema that contains the store. */
export const DEFAULT_SCHEMA = "effect_dgen"

const DEFAULT_MAX_CONNECTIONS = 10
const DEFAULT_MAX_CLOCK_SKEW_MILLIS = 5 * 60_000
const DEFAULT_CONNECT_TIMEOUT_MILLIS = 10_000

/** One connection listens, one reads and one commits. */
const MIN_CONNECTIONS = 3
const MAX_CONNECTIONS = 1_000

/** Maximum length of a PostgreSQL identifier, in bytes. */
const MAX_IDENTIFIER_BYTES = 63

/** The options that cannot hold a secret, so that an error may show their values. */
const RULES = {
  maxConnections: optional(integer(MIN_CONNECTIONS, MAX_CONNECTIONS), DEFAULT_MAX_CONNECTIONS),
  connectTimeoutMillis: optional(timeoutRule),
  maxClockSkewMillis: optional(positiveDuration, DEFAULT_MAX_CLOCK_SKEW_MILLIS),
  migrate: optional(boolean, true),
  readOnly: optional(boolean, false)
}

const OPTION_NAMES = [
  "url",
  "host",
  "port",
  "database",
  "user",
  "password",
  "ssl",
  "schema",
  "maxConnections",
  "connectTimeout",
  "maxClockSkew",
  "listen",
  "migrate",
  "readOnly"
] as const

type Options = { readonly [Name in typeof OPTION_NAMES[number]]?: unknown }

const isValidSchemaName = (name: string): boolean =>
  name !== "" && Buffer.byteLength(name) <= MAX_IDENTIFIER_BYTES && !/[\0\\]|\$\w*\$|^pg_/.test(name)

/** Returns the problem with a schema name, if there is one. */
export const validateSchemaName = (schema: unknown): string | undefined => {
  if (typeof schema === "string") {
    if (mayContainCredentials(schema)) return misplacedUrlMessage("schema")
    if (isValidSchemaName(schema)) return undefined
  }
  return `schema must be a name of 1 to ${MAX_IDENTIFIER_BYTES} bytes, with no pg_ prefix, backslashes or dollar quotes ($$). ` +
    `Received ${JSON.stringify(schema)}`
}

const rejectIfProblem = (problem: string | undefined): void => {
  if (problem !== undefined) rejectOption(problem)
}

export const revealSecret = (option: string, secret: unknown): unknown => {
  if (isUnreadableSecret(secret)) return rejectOption(`${option}: ${UNREADABLE_SECRET}`)
  return Redacted.isRedacted(secret) ? Redacted.value(secret) : secret
}

/** An empty string counts as a missing value, as it does in the environment. */
const textOption = (name: string, value: unknown, expected = "a string"): string | undefined => {
  if (value === undefined || value === "") return undefined
  if (typeof value === "string" && !value.includes("\0")) return value
  return rejectOption(`${name} must be ${expected}`)
}

/** Returns what the URL and the options beside it set. */
const toSource = <R>(options: Options): TargetSource<R> => {
  const { password, port, ssl, url } = options
  const isTlsObject = typeof ssl === "object" && ssl !== null
  if (ssl !== undefined && typeof ssl !== "boolean" && !isTlsObject) {
    return rejectOption("ssl must be a boolean or an object with TLS options")
  }
  const isEffect: boolean = Effect.isEffect(password)
  const own = Object.entries({
    host: textOption("host", options.host),
    port: port === undefined ? undefined : String(port),
    dbname: textOption("database", options.database),
    user: textOption("user", options.user),
    password: isEffect
      ? undefined
      : textOption("password", revealSecret("password", password), "a string, a Redacted or an Effect")
  }).filter(([, value]) => value !== undefined)
  const fromUrl = url === undefined ? {} : urlParameters("url", revealSecret("url", url))
  return {
    parameters: { ...fromUrl, ...Object.fromEntries(own) },
    password: isEffect ? Effect.orDie(password as PasswordEffect<R>) : undefined,
    ssl
  }
}

/** The listen URL inherits everything that it does not set, except for the address. */
const toListenTarget = <R>(source: TargetSource<R>, listen: unknown, schema: string): Target<R> => {
  rejectIfProblem(findOptionsProblem(listen, ["url"], "listen"))
  const parameters = urlParameters("listen.url", revealSecret("listen.url", (listen as Options).url))
  if (parameters.dgen_schema !== undefined && parameters.dgen_schema !== schema) {
    rejectOption("the parameter dgen_schema of listen.url differs from the schema")
  }
  if ("connect_timeout" in parameters && parameters.connect_timeout !== source.parameters.connect_timeout) {
    rejectOption("the parameter connect_timeout of listen.url differs from that of url. Use the option connectTimeout")
  }
  const { host: _host, port: _port, ...inherited } = source.parameters
  return resolveTarget(override({ ...source, parameters: inherited }, { parameters }))
}

/** Returns `connect_timeout` in milliseconds. */
const parameterTimeoutMillis = (parameters: ConnectionParameters): number => {
  const text = parameters.connect_timeout ?? environmentParameter("connect_timeout")
  // In libpq, 0 seconds means no limit. Here every wait has a limit, so 0 selects the default.
  if (text === undefined || text === "0") return DEFAULT_CONNECT_TIMEOUT_MILLIS
  return Result.getOrElse(
    timeoutRule.decode(1_000 * Number(text)),
    () => rejectOption("connect_timeout (or PGCONNECT_TIMEOUT) must be a number of seconds")
  )
}

/** Throws a `BackendError` if an option is invalid. */
export const toSettings = <R>(options: Options): PostgresSettings<R> => {
  rejectIfProblem(findOptionsProblem(options, OPTION_NAMES))
  const source = toSource<R>(options)
  const schema = (options.schema ?? source.parameters.dgen_schema ?? DEFAULT_SCHEMA) as string
  rejectIfProblem(validateSchemaName(schema))
  const { connectTimeoutMillis, maxClockSkewMillis, maxConnections, migrate, readOnly } = Result.getOrElse(
    parse(RULES, options),
    ({ option, problem }) => rejectOption(`${option} ${problem}`)
  )
  return {
    connection: resolveTarget(source),
    listen: options.listen === undefined ? undefined : toListenTarget(source, options.listen, schema),
    schema,
    maxConnections,
    connectTimeoutMillis: connectTimeoutMillis ?? parameterTimeoutMillis(source.parameters),
    maxClockSkewMillis,
    migrate: migrate && !readOnly,
    readOnly
  }
}
