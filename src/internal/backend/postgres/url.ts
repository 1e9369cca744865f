/**
 * Validates connection URLs. Errors from `pg` and PostgreSQL include the host, user and database. A lenient parser
 * moves part of the password into those fields if the password contains an unescaped `/`, `?` or `#`, or follows the
 * wrong separator. An ambiguous URL is therefore rejected before use, with an error message that includes no part of
 * it.
 */

const USER_INFO = String.raw`(?:(?:(?!%3a)[^\s:/?#=])*(?::[^/?#]*)?@)?`
const HOST = String.raw`(?:\[[\da-f:.]+\]|[\p{L}\p{N}_.%-]*)(?::(?<port>\d{0,5}))?`
const DATABASE = String.raw`(?:/[^\s?#@=:]*)?`
const URL_SYNTAX = new RegExp(String.raw`^//${USER_INFO}${HOST}${DATABASE}(?:\?(?<query>[^#]*))?$`, "iu")

/**
 * Matches a valid query parameter. A password or `options` may contain anything, because errors never show these
 * values. In another value, `=` suggests a wrong separator and is rejected. So is `@`, except in `user`,
 * `application_name` and the SSL parameters.
 */
const PARAMETER = /^(?:(?:password|sslpassword|options)=.*|(?:user|application_name|ssl\w+)=[^=]*|\w+=[^=@]*|)$/s

const MAX_PORT = 65_535

/** Error text for an invalid URL. */
export const URL_ADVICE = "must have the form postgres://user:password@host:5432/database?name=value, with special " +
  "characters percent-encoded. The URL is not shown because it may contain a password"

/** Returns whether a value is a connection URL in which every part is unambiguous. */
export const isConnectionUrl = (url: unknown): url is string => {
  // A URL read from a file may end with a newline, which `pg` ignores.
  const rest = typeof url === "string" ? /^postgres(?:ql)?:(.*?)[\r\n]*$/s.exec(url)?.[1] : undefined
  const parts = URL_SYNTAX.exec(rest ?? "")?.groups
  return parts !== undefined && Number(parts.port ?? 0) <= MAX_PORT &&
    (parts.query ?? "").split("&").every((parameter) => PARAMETER.test(parameter))
}
