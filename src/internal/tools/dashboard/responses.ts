/**
 * Builds HTTP responses with security headers. The browser loads only the dashboard's own scripts, styles and images.
 * It does not frame the page, cache responses or send a referrer.
 */
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as HttpServerResponse from "effect/http/HttpServerResponse"
import * as Option from "effect/Option"
import * as Stream from "effect/Stream"
import * as Struct from "effect/Struct"
import { hash } from "node:crypto"
import { STREAM_HEADERS } from "../../adapters/proxy/server/transports.ts"
import { wordingsOf } from "../admin/display/publish.ts"
import type { RequestError } from "./api/authorization.ts"
import type { Asset } from "./assets.ts"

const CONTENT_SECURITY_POLICY = [
  "default-src 'none'",
  "script-src 'self'",
  "style-src 'self'",
  "img-src 'self'",
  "connect-src 'self'",
  "base-uri 'none'",
  "form-action 'none'",
  "frame-ancestors 'none'",
  // Trusted Types prevent stored data from becoming markup, even through a bug in the page.
  "require-trusted-types-for 'script'",
  "trusted-types 'none'"
].join("; ")

const SECURITY_HEADERS = {
  "content-security-policy": CONTENT_SECURITY_POLICY,
  "cross-origin-opener-policy": "same-origin",
  "cross-origin-resource-policy": "same-origin",
  "referrer-policy": "no-referrer",
  "x-content-type-options": "nosniff",
  "x-frame-options": "DENY",
  "cache-control": "no-store"
}

/** Adds the security headers to a response. */
const withSecurityHeaders = HttpServerResponse.setHeaders(SECURITY_HEADERS)

/**
 * Writes a time as epoch milliseconds, and adds to an object the wording of its sentences. `value` is the result of a time's
 * `toJSON`, so the time is read from `this`.
 */
function toJsonValue(this: Readonly<Record<string, unknown>>, key: string, value: unknown): unknown {
  const original = this[key]
  if (DateTime.isDateTime(original)) return original.epochMilliseconds
  const wording = typeof value === "object" && value !== null && wordingsOf(value)
  if (wording) return { ...value, wording }
  return typeof value === "bigint" ? String(value) : value
}

export const json = (body: object, status = 200): HttpServerResponse.HttpServerResponse =>
  withSecurityHeaders(
    HttpServerResponse.text(JSON.stringify(body, toJsonValue), { status, contentType: "application/json" })
  )

/** Responds with a static file. Compression is left to the HTTP server, because Next.js removes `content-encoding`. */
export const asset = ({ text, type }: Asset): HttpServerResponse.HttpServerResponse =>
  withSecurityHeaders(HttpServerResponse.text(text, { contentType: type }))

const ADD_SLASH = `location.pathname.endsWith("/") ||
  history.replaceState(null, "", location.pathname + "/" + location.search + location.hash)`

/**
 * Responds with the HTML page. Its URLs are relative, because a framework or a proxy can remove a prefix from `path`. A
 * redirect to the path with a trailing slash would loop in frameworks that redirect to the one without.
 */
export const page = ({ text, type }: Asset, path: string): HttpServerResponse.HttpServerResponse => {
  if (path !== "/") {
    const folder = path.slice(path.lastIndexOf("/") + 1)
    return asset({
      type,
      text: folder === "" ? text : text.replaceAll(/ (?:href|src)="/g, (start) => `${start}./${folder}/`)
    })
  }
  // If the whole path was such a prefix, only the browser knows whether it ends with a slash.
  return HttpServerResponse.setHeader(
    asset({ type, text: text.replace("<title>", `<script>${ADD_SLASH}</script><title>`) }),
    "content-security-policy",
    CONTENT_SECURITY_POLICY.replace("script-src 'self'", `$& 'sha256-${hash("sha256", ADD_SLASH, "base64")}'`)
  )
}

export const jsonError = ({ message, refusal, status }: RequestError): HttpServerResponse.HttpServerResponse =>
  json({ message, refusal }, status)

const PROGRESS_MILLIS = 500

/** How long a mutation without progress keeps its response back, so that a refusal still has its HTTP status. */
const MAX_SILENT_MILLIS = 5_000

/**
 * Runs a mutation and responds with its result. A proxy closes a silent request, so a slow mutation sends its JSON
 * document line by line, with the latest progress on each. The status then follows in the document:
 *
 *     {"progress":[""
 *     ,"Requeued 200 jobs."
 *     ],"status":200,"message":"Requeued 320 jobs."}
 */
export const withProgress = Effect.fnUntraced(
  function*(run: (show: (progress: string) => void) => Effect.Effect<{ readonly status: number }>) {
    let progress = ""
    const fiber = yield* Effect.forkScoped(run((text) => progress = text), { startImmediately: true })
    const poll = Effect.timeoutOption(Fiber.join(fiber), PROGRESS_MILLIS)
    const early = yield* Effect.repeat(poll, {
      until: (result) => Option.isSome(result) || progress !== "",
      times: MAX_SILENT_MILLIS / PROGRESS_MILLIS - 1
    })
    if (Option.isSome(early)) return json(Struct.omit(early.value, ["status"]), early.value.status)
    const lines = Stream.fromEffectRepeat(poll).pipe(
      Stream.takeUntil(Option.isSome),
      Stream.map(Option.match({
        onNone: () => `,${JSON.stringify(progress)}\n`,
        onSome: (result) => `],${JSON.stringify(result).slice(1)}`
      })),
      Stream.prepend([`{"progress":[""\n,${JSON.stringify(progress)}\n`]),
      Stream.encodeText
    )
    const headers = { ...SECURITY_HEADERS, ...STREAM_HEADERS }
    return HttpServerResponse.stream(lines, { contentType: "application/json", headers })
  }
)

/** Responds with a plain-text error, for requests of the page and its assets. */
export const textError = ({ message, status }: RequestError): HttpServerResponse.HttpServerResponse =>
  withSecurityHeaders(HttpServerResponse.text(`${message}\n`, { status }))
