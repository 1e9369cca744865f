/**
 * Validation of connection URLs. The driver and the server repeat the host, user and database in their errors, and a
 * lenient parser moves part of a password there when it contains an unescaped `/`, `?` or `#`, or follows a wrong
 * separator. So an ambiguous URL is rejected before it is used, with a message that repeats none of it.
 */

const USER_INFO = String.raw`(?:(?:(?!%3a)[^\s:/?#=])*(?::[^/?#]*)?@)?`
const HOST = String.raw`(?:\[[\da-f:.]+\]|[\p{L}\p{N}_.%-]*)(?::(?<port>\d{0,5}))?`
const DATABASE = String.raw`(?:/[^\s?#@=:]*)?`
const URL_SYNTAX = new RegExp(String.raw`^//${USER_INFO}${HOST}${DATABASE}(?:\?(?<query>[^#]*))?$`, "iu")

/** Parameters whose values are never repeated may hold anything. In others, `=` and `@` reveal a wrong separator. */
const PARAMETER = /^(?:(?:password|sslpassword|options)=.*|(?:user|application_name|ssl\w+)=[^=]*|\w+=[^=@]*|)$/s

const MAX_PORT = 65_535

/** What an error says instead of the URL. */
export const URL_ADVICE = "must have the form postgres://user:password@host:5432/database?name=value, with special " +
  "characters percent-encoded. It is not shown, because it may hold a password"

/** Whether a value is a URL in which every part is unambiguous. */
export const isConnectionUrl = (url: unknown): url is string => {
  // a URL that was read from a file ends with a line feed, which the driver ignores
  const rest = typeof url === "string" ? /^postgres(?:ql)?:(.*?)[\r\n]*$/s.exec(url)?.[1] : undefined
  const parts = URL_SYNTAX.exec(rest ?? "")?.groups
  return parts !== undefined && Number(parts.port ?? 0) <= MAX_PORT &&
    (parts.query ?? "").split("&").every((parameter) => PARAMETER.test(parameter))
}
