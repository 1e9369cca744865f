/**
 * Combines the option `ssl` with the TLS parameters of a connection. `sslmode` means what it means to `pg`, so that the
 * application's own client can use the same URL: every mode but `disable` and `no-verify` verifies the certificate and
 * the host name, unless `uselibpqcompat` is true.
 */
import { readFileSync } from "node:fs"
import { checkServerIdentity, type ConnectionOptions, createSecureContext } from "node:tls"
import { isBytes } from "../../../base/platform/realms.ts"
import { rejectOption } from "../common/errors.ts"
import type { ConnectionParameters } from "./url.ts"

export interface TlsSettings {
  readonly ssl: false | ConnectionOptions
  readonly sslNegotiation: string
  /** `disable`, `prefer` or `require`. */
  readonly channelBinding: string
}

/** The parameters that name a file, and the TLS option that receives its contents. */
const FILES = { sslrootcert: "ca", sslcert: "cert", sslkey: "key" } as const

export const TLS_PARAMETERS = ["sslmode", "ssl", "sslnegotiation", "sslpassword", "sslaccept", ...Object.keys(FILES)]

/** The `sslmode` for each value of the parameter `ssl`. */
const MODES: ConnectionParameters = {
  true: "verify-full",
  1: "verify-full",
  false: "disable",
  0: "disable",
  "no-verify": "no-verify"
}

const errorCode = (cause: unknown): string => String((Object(cause) as { readonly code?: unknown }).code)

const readFiles = (parameters: ConnectionParameters): ConnectionOptions => {
  const options: ConnectionOptions = parameters.sslpassword === undefined ? {} : { passphrase: parameters.sslpassword }
  for (const [name, option] of Object.entries(FILES)) {
    const path = parameters[name]
    const usesSystemAuthorities = name === "sslrootcert" && path === "system"
    if (path === undefined || usesSystemAuthorities) continue
    try {
      options[option] = readFileSync(path, "utf8")
    } catch (cause) {
      rejectOption(`the file of ${name} cannot be read (${errorCode(cause)}). Check its path and permissions`)
    }
  }
  return options
}

/** Returns the checks that a mode omits. */
const relaxations = (mode: string | undefined, parameters: ConnectionParameters, hasCa: boolean): ConnectionOptions => {
  if (mode === undefined || mode === "verify-full") return {}
  if (mode !== "no-verify" && parameters.uselibpqcompat !== "true") return {}
  if (parameters.sslaccept === "strict") rejectOption("sslaccept=strict needs sslmode=verify-full")
  if (parameters.sslrootcert === "system") rejectOption("sslrootcert=system needs sslmode=verify-full")
  if (mode === "no-verify") {
    if (hasCa) rejectOption("ssl.ca and sslrootcert have no effect with sslmode=no-verify. Use sslmode=verify-full")
    return { rejectUnauthorized: false }
  }
  if (hasCa) return { checkServerIdentity: () => undefined }
  return mode === "verify-ca"
    ? rejectOption("sslmode=verify-ca needs sslrootcert or ssl.ca")
    : { rejectUnauthorized: false }
}

/**
 * Returns the checks of a connection that has no relaxations. They are explicit, because `NODE_TLS_REJECT_UNAUTHORIZED`
 * changes the default, and because `pg` replaces `servername` by the host.
 */
const fullChecks = ({ servername }: ConnectionOptions): ConnectionOptions => ({
  rejectUnauthorized: true,
  checkServerIdentity: (host, certificate) => checkServerIdentity(servername || host, certificate)
})

/** Returns the name of a parameter that works only with TLS, if one is set. */
const findParameterNeedingTls = (parameters: ConnectionParameters): string | undefined => {
  if (parameters.sslnegotiation === "direct") return "sslnegotiation"
  const file = Object.keys(FILES).find((name) => name in parameters)
  if (file !== undefined) return file
  if (parameters.channel_binding === "require") return "channel_binding"
  return parameters.sslaccept === "strict" ? "sslaccept" : undefined
}

const resolveOptions = (parameters: ConnectionParameters, ssl: boolean | object | undefined): TlsSettings["ssl"] => {
  const modeOfSslParameter = MODES[parameters.ssl ?? ""]
  const mode = parameters.sslmode ?? modeOfSslParameter
  const isDisabledByMode = mode === "disable"
  const isDisabledByParameter = modeOfSslParameter === "disable"
  const isDisabledByOption = ssl === false
  if (parameters.ssl !== undefined && isDisabledByParameter !== isDisabledByMode) {
    rejectOption("the parameters ssl and sslmode contradict each other. Remove one of them")
  }
  if (ssl !== undefined && mode !== undefined && isDisabledByOption !== isDisabledByMode) {
    rejectOption(`the option ssl contradicts sslmode=${mode}. Remove one of them`)
  }
  const needingTls = findParameterNeedingTls(parameters)
  if (isDisabledByOption || isDisabledByMode) {
    if (needingTls === undefined) return false
    return rejectOption(`${needingTls} needs TLS, which ssl or sslmode disables. Remove one of them`)
  }
  if (ssl === undefined && mode === undefined && needingTls === undefined) return false
  const own: ConnectionOptions = typeof ssl === "object" ? ssl : {}
  if (own.rejectUnauthorized === false && parameters.sslmode?.startsWith("verify-") === true) {
    rejectOption(`ssl.rejectUnauthorized contradicts sslmode=${mode}. Remove one of them`)
  }
  // `pg` makes `key` non-enumerable in an object that the application has also passed to its own client.
  const given = Object.entries({ ...own, key: own.key }).filter(([, value]) => value !== undefined && value !== null)
  const options = { ...readFiles(parameters), ...Object.fromEntries(given) }
  return { ...fullChecks(own), ...relaxations(mode, parameters, options.ca !== undefined), ...options }
}

const isCertificate = (pem: unknown): boolean =>
  (isBytes(pem) ? Buffer.from(pem) : String(pem)).includes("CERTIFICATE-----")

/** Throws a `BackendError` if the settings contradict each other, or a certificate or key cannot be used. */
export const resolveTls = (parameters: ConnectionParameters, option: boolean | object | undefined): TlsSettings => {
  const ssl = resolveOptions(parameters, option)
  try {
    if (ssl !== false) createSecureContext(ssl)
  } catch (cause) {
    rejectOption(
      `ssl is invalid (${errorCode(cause)}). Certificates and keys must be PEM text, with the right passphrase`
    )
  }
  // Node ignores a `ca` that is not a certificate, and trusts the public authorities instead of an empty one.
  if (ssl !== false && ssl.ca !== undefined && ![ssl.ca].flat().some(isCertificate)) {
    rejectOption("ssl.ca (or the file of sslrootcert) must contain a certificate as PEM text, not its path")
  }
  return {
    ssl,
    sslNegotiation: parameters.sslnegotiation ?? "postgres",
    channelBinding: ssl === false ? "disable" : parameters.channel_binding ?? "disable"
  }
}
