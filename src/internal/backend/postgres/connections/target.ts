/**
 * Merges the options, the connection URL and the `PG*` environment variables into a _target_: the hosts to try, the
 * credentials and the TLS settings. It rejects a parameter that it cannot honour, because ignoring one could select
 * another server, or check it less strictly, than the user expects.
 *
 * 1. An option takes precedence over the URL, and the URL over the environment. The listen URL takes precedence over
 *    all of them.
 * 2. Every parameter is used or rejected by name, unless it configures another client that shares the URL. Errors never
 *    show a value, because a misplaced password can be in any of them.
 */
import type * as Effect from "effect/Effect"
import { userInfo } from "node:os"
import { mayContainCredentials } from "../../../base/diagnostics/credentials.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { rejectOption } from "../common/errors.ts"
import { resolveTls, TLS_PARAMETERS, type TlsSettings } from "./tls.ts"
import { type ConnectionParameters, MAX_PORT, parseConnectionUrl, URL_ADVICE } from "./url.ts"

export interface Address {
  /** A host name, an IP address, or the directory of a Unix socket. */
  readonly host: string
  readonly port: number
}

/** The application's effect, whose result is not checked yet. Its errors are defects, because both are reported alike. */
export type PasswordEffect<R> = Effect.Effect<unknown, never, R>

/** The servers to try, and the settings of a connection to any of them. */
export interface Target<R = never> extends TlsSettings {
  readonly addresses: ReadonlyArray<Address>
  readonly user: string
  readonly database: string
  /** Without a password, `pg` looks for one in the password file. */
  readonly password: string | PasswordEffect<R> | undefined
  readonly applicationName: string
  /** Command-line options for the session, such as `-c name=value`. */
  readonly options: string | undefined
}

/** What one source of configuration sets. */
export interface TargetSource<R> {
  readonly parameters: ConnectionParameters
  readonly password?: PasswordEffect<R> | undefined
  readonly ssl?: boolean | object | undefined
}

const DEFAULT_PORT = 5432

interface ParameterRule {
  readonly variable?: string
  /** The supported values. If it is empty, the parameter is not supported at all. */
  readonly values?: ReadonlyArray<string>
}

/** The parameters of ORMs and other drivers that select neither the server nor a check of it. */
const OTHER_CLIENTS_PARAMETERS = [
  // The application's schema, in which an ORM drops the tables that it does not know.
  ["schema", "currentSchema", "search_path", "searchPath"],
  // Prisma
  ["connection_limit", "pool_timeout", "socket_timeout", "statement_cache_size"],
  ["max_connection_lifetime", "max_idle_connection_lifetime", "single_use_connections"],
  // Postgres.js, JDBC and Doctrine
  ["max", "idle_timeout", "max_lifetime", "prepare", "prepareThreshold", "serverVersion", "charset"],
  // pgx
  ["pool_max_conns", "pool_min_conns", "pool_max_conn_lifetime", "pool_max_conn_idle_time"]
].flat()

const PARAMETERS = new Map(Object.entries<ParameterRule>({
  ...Object.fromEntries(OTHER_CLIENTS_PARAMETERS.map((name) => [name, {}])),
  host: { variable: "PGHOST" },
  port: { variable: "PGPORT" },
  dbname: { variable: "PGDATABASE" },
  user: { variable: "PGUSER" },
  password: { variable: "PGPASSWORD" },
  dgen_schema: {},
  connect_timeout: { variable: "PGCONNECT_TIMEOUT" },
  application_name: { variable: "PGAPPNAME" },
  fallback_application_name: {},
  options: { variable: "PGOPTIONS" },
  // The backend always selects a writable primary, which satisfies each of these.
  target_session_attrs: { variable: "PGTARGETSESSIONATTRS", values: ["any", "primary", "read-write"] },
  sslmode: {
    variable: "PGSSLMODE",
    values: ["disable", "prefer", "require", "verify-ca", "verify-full", "no-verify"]
  },
  ssl: { values: ["true", "1", "false", "0", "no-verify"] },
  sslrootcert: { variable: "PGSSLROOTCERT" },
  sslcert: { variable: "PGSSLCERT" },
  sslkey: { variable: "PGSSLKEY" },
  sslpassword: {},
  sslnegotiation: { variable: "PGSSLNEGOTIATION", values: ["postgres", "direct"] },
  // Prisma's parameter can demand the checks of the certificate, but only `sslmode` can lift them.
  sslaccept: { values: ["strict", "accept_invalid_certs"] },
  uselibpqcompat: { values: ["true", "false"] },
  channel_binding: { variable: "PGCHANNELBINDING", values: ["disable", "prefer", "require"] },
  // Supabase and Vercel add these to say that the server is a pooler, which the backend detects by itself.
  pgbouncer: { values: ["true", "false"] },
  supa: {},
  workaround: {},
  client_encoding: { values: ["UTF8", "utf8", "UTF-8", "utf-8"] },
  gssencmode: { variable: "PGGSSENCMODE", values: ["disable", "prefer"] },
  load_balance_hosts: { variable: "PGLOADBALANCEHOSTS", values: ["disable"] },
  // To ignore these variables would select another server, or a weaker check of it, than libpq does.
  service: { variable: "PGSERVICE", values: [] },
  hostaddr: { variable: "PGHOSTADDR", values: [] },
  require_auth: { variable: "PGREQUIREAUTH", values: [] },
  requirepeer: { variable: "PGREQUIREPEER", values: [] },
  requiressl: { variable: "PGREQUIRESSL", values: ["0"] },
  // Node's default minimum is this version.
  ssl_min_protocol_version: { variable: "PGSSLMINPROTOCOLVERSION", values: ["TLSv1.2"] },
  sslcrl: { variable: "PGSSLCRL", values: [] },
  sslcrldir: { variable: "PGSSLCRLDIR", values: [] }
}))

const checkValue = (label: string, value: string, { values }: ParameterRule): void => {
  if (values === undefined || values.includes(value)) return
  rejectOption(values.length === 0 ? `${label} is not supported. Remove it` : `${label} must be ${values.join(" or ")}`)
}

/** Parses the URL of an option and checks its parameters. */
export const urlParameters = (option: string, url: unknown): ConnectionParameters => {
  const parameters = parseConnectionUrl(url) ?? rejectOption(`${option} ${URL_ADVICE}`)
  let previous = ""
  for (const [name, value] of Object.entries(parameters)) {
    // After an unescaped `&` in a password, the name is a part of that password.
    const label = previous.endsWith("password") && !PARAMETERS.has(name) ? `after ${previous}` : name
    checkValue(`the parameter ${label} of ${option}`, value!, PARAMETERS.get(name) ?? { values: [] })
    previous = name
  }
  return parameters
}

/** Returns a parameter of the environment. As in `pg` and libpq, it comes from the process, not a `ConfigProvider`. */
export const environmentParameter = (name: string): string | undefined => {
  const rule = PARAMETERS.get(name)!
  if (rule.variable === undefined) return undefined
  // @effect-diagnostics-next-line processEnv:off
  const value = process.env[rule.variable]
  if (value === undefined || value === "") return undefined
  checkValue(`the environment variable ${rule.variable}`, value, rule)
  return value
}

/** Error text for a connection string in place of a name, which a connection error would reveal. */
export const misplacedUrlMessage = (option: string): string =>
  `${option} looks like a connection string: pass that as url. The value is not shown, because it may contain a password`

const toAddresses = ({ host = "", port = "" }: ConnectionParameters): ReadonlyArray<Address> => {
  const hosts = host.split(",")
  const ports = port.split(",")
  if (ports.length !== 1 && ports.length !== hosts.length) {
    rejectOption(
      `port (or PGPORT) has ${ports.length} entries for ${hosts.length} hosts. Give one, or one for each host`
    )
  }
  return hosts.map((name, index) => {
    const portText = ports[index] ?? ports[0]
    const port = portText === "" ? DEFAULT_PORT : Number(portText)
    if (!Number.isInteger(port) || port < 1 || port > MAX_PORT) {
      rejectOption(`port (or PGPORT) must be an integer from 1 to ${MAX_PORT}`)
    }
    if (/^(?:[^/:]*|\[.*\]):\d*$/.test(name.trim())) rejectOption("host (or PGHOST) must not include a port. Set port")
    const withoutBrackets = name.trim().replace(/^\[(.*)\]$/, "$1")
    return { host: withoutBrackets === "" ? "localhost" : withoutBrackets, port }
  })
}

/** Returns `base` with the settings of `source` in place of its own. A TLS mode replaces what contradicts it. */
export const override = <R>(base: TargetSource<R>, source: TargetSource<R>): TargetSource<R> => {
  const { parameters } = source
  const setsTlsMode = source.ssl !== undefined || "sslmode" in parameters || "ssl" in parameters
  const disablesTls = source.ssl === false || parameters.sslmode === "disable" ||
    /^(false|0)$/.test(parameters.ssl ?? "")
  let replaced: ReadonlyArray<string> = []
  if (disablesTls) replaced = TLS_PARAMETERS
  else if (setsTlsMode) replaced = ["sslmode", "ssl"]
  const inherited = Object.entries(base.parameters).filter(([name]) => !replaced.includes(name))
  const inheritedPassword = "password" in parameters ? undefined : base.password
  const overridesDisabledTls = setsTlsMode && base.ssl === false
  const inheritedSsl = disablesTls || overridesDisabledTls ? undefined : base.ssl
  return {
    parameters: { ...Object.fromEntries(inherited), ...parameters },
    password: source.password ?? inheritedPassword,
    ssl: source.ssl ?? inheritedSsl
  }
}

/** Completes a source from the environment and the defaults. Throws a `BackendError` if the result is invalid. */
export const resolveTarget = <R>(source: TargetSource<R>): Target<R> => {
  const environment: Record<string, string> = {}
  for (const name of PARAMETERS.keys()) {
    if (name in source.parameters) continue
    const value = environmentParameter(name)
    if (value !== undefined) environment[name] = value
  }
  const { parameters, password, ssl } = override({ parameters: environment }, source)
  const user = parameters.user ?? tryOr(() => userInfo().username, undefined)
  if (user === undefined) return rejectOption("user (or PGUSER) is required")
  const database = parameters.dbname ?? user
  // Connection errors show these values.
  const echoed = { "host (or PGHOST)": parameters.host, "user (or PGUSER)": user, "database (or PGDATABASE)": database }
  for (const [option, value = ""] of Object.entries(echoed)) {
    if (mayContainCredentials(value)) rejectOption(misplacedUrlMessage(option))
  }
  return {
    addresses: toAddresses(parameters),
    user,
    database,
    password: password ?? parameters.password,
    applicationName: parameters.application_name ?? parameters.fallback_application_name ?? "effect-dgen",
    options: parameters.options,
    ...resolveTls(parameters, ssl)
  }
}
