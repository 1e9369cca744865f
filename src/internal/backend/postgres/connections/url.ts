/**
 * Parses connection URLs in the syntax of libpq, which allows several hosts. Errors from `pg` and PostgreSQL include the
 * host, user and database. A lenient parser moves part of the password into those fields if the password contains an
 * unescaped `/`, `?` or `#`, or follows the wrong separator. An ambiguous URL is therefore rejected before use, with an
 * error message that includes no part of it.
 */
import { unescape } from "node:querystring"

const USER_INFO = String.raw`(?:(?<user>(?:(?!%3a)[^\s:/?#=])*)(?::(?<password>[^/?#]*))?@)?`
const HOST = String.raw`(?:\[[\da-f:.]+(?:%25[\w.-]+)?\]|[\p{L}\p{N}_.%-]*)(?::\d{0,5})?`
const DATABASE = String.raw`(?:/(?<dbname>[^\s?#@=:]*))?`
const URL_SYNTAX = new RegExp(
  String.raw`^//${USER_INFO}(?<hosts>${HOST}(?:,${HOST})*)${DATABASE}(?:\?(?<query>[^#]*))?$`,
  "iu"
)

/**
 * Matches a valid query parameter. A password or `options` may contain anything, because errors never show these
 * values. In another value, `=` suggests a wrong separator and is rejected. So is `@`, except in `user`,
 * `application_name` and the SSL parameters.
 */
const PARAMETER = /^(?:(?:password|sslpassword|options)=.*|(?:user|application_name|ssl\w+)=[^=]*|\w+=[^=@]*|)$/s

/** Splits an address into its name, without the brackets of an IPv6 address, and its port. */
const NAME_AND_PORT = /^\[?(.*?)\]?(?::(\d*))?$/

export const MAX_PORT = 65_535

/** Error text for an invalid URL. */
export const URL_ADVICE = "must have the form postgres://user:password@host:5432/database?name=value, with special " +
  "characters percent-encoded. The URL is not shown because it may contain a password"

/** Connection parameters under their libpq names. `host` and `port` are comma-separated lists. */
export type ConnectionParameters = Readonly<Record<string, string | undefined>>

/**
 * Returns the parameters that a URL sets, those of its query string first and in order. Returns `undefined` unless the
 * value is a URL in which every part is unambiguous.
 */
export const parseConnectionUrl = (url: unknown): ConnectionParameters | undefined => {
  if (typeof url !== "string") return undefined
  // A URL read from a file may end with a newline.
  const afterScheme = /^postgres(?:ql)?:(.*?)[\r\n]*$/s.exec(url)?.[1]
  if (afterScheme === undefined) return undefined
  const { dbname, hosts, password, query = "", user } = URL_SYNTAX.exec(afterScheme)?.groups ?? {}
  if (hosts === undefined || !query.split("&").every((parameter) => PARAMETER.test(parameter))) return undefined
  const addresses = hosts.split(",").map((address) => NAME_AND_PORT.exec(address)!)
  const ports = addresses.map(([, , port = ""]) => port)
  if (ports.some((port) => Number(port) > MAX_PORT)) return undefined
  const host = addresses.map(([, name]) => name).join()
  const port = ports.every((port) => port === "") ? "" : ports.join()
  const parameters = new Map([...new URLSearchParams(query)].filter(([, value]) => value !== ""))
  for (const [name, value] of Object.entries({ user, password, host, port, dbname })) {
    if (value !== undefined && value !== "" && !parameters.has(name)) parameters.set(name, unescape(value))
  }
  // A NUL would end a value in the startup message, and the rest would be read as other parameters.
  return [...parameters.values()].some((value) => value.includes("\0")) ? undefined : Object.fromEntries(parameters)
}
