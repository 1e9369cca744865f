/**
 * Keeps secrets out of the text of the application's errors. Code that unwraps a `Redacted` card number and parses it
 * gets an exception that quotes the number, and the library would write that to the log, the store and the tools.
 *
 * - A function that only converts a value, such as a migration, has its whole message hidden (`describeHiddenError`).
 * - A handler's message is what an operator needs for a repair, so only its quotations are hidden (`hideQuotedSecrets`).
 *   That misses a secret which the handler has encoded, or has not received from the library.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Redacted from "effect/Redacted"
import { formatThrownMessage, mapReason, rewriteShownText } from "../diagnostics/formatError.ts"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"
import { isError } from "../platform/realms.ts"
import { isUnreadableSecretError } from "./unreadableSecret.ts"

/** A text quotes a secret if they share this many consecutive characters. `JSON.parse` quotes only ten of its input. */
const QUOTED_CHARS = 8

/** A secret that is shorter than this would match ordinary words and numbers. */
const MIN_SECRET_CHARS = 3

const HIDDEN = "<redacted>"

const STACK_FRAME = /^\s+at /

/** Describes an exception by its class and the place where it was thrown, which cannot quote a secret. */
export const describeHiddenError = (thrown: unknown): string => {
  if (isUnreadableSecretError(thrown)) return formatThrownMessage(thrown)
  const describe = ({ constructor, message, name, stack = "" }: Error): string => {
    const header = `${name}: ${message}\n`
    const frames = stack.startsWith(header) ? stack.slice(header.length).split("\n") : []
    // The frames of built-in functions have no line.
    const frame = frames.find((line) => STACK_FRAME.test(line) && /:\d+\)?$/.test(line))
    return sanitizeText(`${constructor.name} ${frame?.trim() ?? ""}`.trim(), 300)
  }
  const error = tryOr(() => isError(thrown) ? describe(thrown) : undefined, undefined) ?? "an exception"
  return `${error}. Its message is hidden because the schema has redacted fields`
}

/** Returns the strings and numbers inside the `Redacted` parts of a value, as texts. */
const findSecrets = (root: unknown): ReadonlySet<string> => {
  const [plain, hidden, secrets] = [new Set<unknown>([root]), new Set<unknown>(), new Set<string>()]
  // A set also iterates over the values that are added meanwhile.
  for (const found of [plain, hidden]) {
    for (const value of found) {
      if (Redacted.isRedacted(value)) hidden.add(tryOr(() => Redacted.value(value), undefined))
      else if (Predicate.isObjectOrArray(value)) { for (const part of partsOf(value)) found.add(part) }
      else if (found === hidden && ["string", "number", "bigint"].includes(typeof value)) secrets.add(String(value))
    }
  }
  return secrets
}

const partsOf = (value: object): ReadonlyArray<unknown> =>
  tryOr(() => {
    if (ArrayBuffer.isView(value)) return []
    return value instanceof Map || value instanceof Set ? [...value] : Object.values(value)
  }, [])

const isWordCharacter = (character = ""): boolean => /\w/.test(character)

/** Replaces the parts of a text that quote a secret. */
const hideIn = (text: string, secrets: ReadonlySet<string>): string => {
  const isQuoted = new Uint8Array(text.length)
  const offsetsOfParts = new Map<string, Array<number>>()
  for (let i = 0; i + QUOTED_CHARS <= text.length; i++) {
    const part = text.slice(i, i + QUOTED_CHARS)
    offsetsOfParts.set(part, offsetsOfParts.get(part) ?? []).get(part)!.push(i)
  }
  for (const secret of secrets) {
    for (let i = 0; i + QUOTED_CHARS <= secret.length; i++) {
      const part = secret.slice(i, i + QUOTED_CHARS)
      for (const offset of offsetsOfParts.get(part) ?? []) isQuoted.fill(1, offset, offset + QUOTED_CHARS)
      offsetsOfParts.delete(part)
    }
    if (secret.length < MIN_SECRET_CHARS || secret.length >= QUOTED_CHARS) continue
    // A short secret counts only as a whole word, and not where it equals the line number of a stack frame.
    for (let offset = text.indexOf(secret); offset >= 0; offset = text.indexOf(secret, offset + 1)) {
      const end = offset + secret.length
      if (isWordCharacter(text[offset - 1]) || isWordCharacter(text[end])) continue
      if (!STACK_FRAME.test(text.slice(text.lastIndexOf("\n", offset) + 1, offset))) isQuoted.fill(1, offset, end)
    }
  }
  return text.split("").map((character, i) => isQuoted[i] ? (isQuoted[i - 1] ? "" : HIDDEN) : character).join("")
}

/**
 * Hides the secrets of `received` wherever the errors of `cause` are shown. An error object stays the same, so its
 * class still decides about a retry. A thrown string is replaced, except for an error if `select` is `"defects"`: a
 * declared error is data, which its schema redacts.
 */
export const hideQuotedSecrets = <E>(
  cause: Cause.Cause<E>,
  received: unknown,
  select: "defects" | "all"
): Cause.Cause<E> => {
  if (Cause.hasInterruptsOnly(cause)) return cause
  const secrets = findSecrets(received)
  if (secrets.size === 0) return cause
  const hide = (text: string): string => hideIn(sanitizeText(text), secrets)
  return Cause.fromReasons(cause.reasons.map((reason) =>
    mapReason(reason, (thrown) => {
      if (typeof thrown === "string") return select === "all" || reason._tag === "Die" ? hide(thrown) : thrown
      rewriteShownText(thrown, hide)
      return thrown
    }) as typeof reason
  ))
}

/** Applies `hideQuotedSecrets` to the failure of an effect of the application. */
export const hidingQuotedSecrets = <A, E, R>(
  effect: Effect.Effect<A, E, R>,
  received: unknown,
  select: "defects" | "all"
): Effect.Effect<A, E, R> =>
  Effect.catchCause(effect, (cause) => Effect.failCause(hideQuotedSecrets(cause, received, select)))
