/**
 * Separates what identifies the failure in a log entry from what varies between its occurrences. When one bug fails
 * thousands of jobs, their entries differ only in ids and numbers. Without those, `repeats.ts` can recognize the
 * entries as repeats, and count them instead of flooding the log.
 */
import type * as Cause from "effect/Cause"
import { sanitizeText } from "../diagnostics/sanitize.ts"
import { isError } from "../platform/realms.ts"

/** Strings, tuples and words. A tuple can have one level of nesting, and the parts of a deeper one match separately. */
const STRING = String.raw`"(?:[^"\\]|\\.)*"`
const FLAT_TUPLE = String.raw`\[(?:${STRING}|[^"[\]])*\]`
const TOKEN = new RegExp(String.raw`${STRING}|\[(?:${STRING}|${FLAT_TUPLE}|[^"[\]])*\]|[\w-]+`, "g")

/** The words that the library's texts put before a name from the application's code, and before an id from its data. */
const BEFORE_NAME = new Set(["type", "projections"])
const BEFORE_ID = new Set(["job", "execution", "key", "timer", "event", "deletion", "id"])

/** The words before a name that often has an id in it. */
const BEFORE_NUMBERED_NAME = new Set(["activity", "deferred", "clock", "schedule"])

/** Replaces UUIDs and all other words with a digit. */
const maskNumbers = (text: string): string => text.replace(/[\w-]+/g, (word) => /\d/.test(word) ? "#" : word)

const maskToken = (token: string, previous: string): string => {
  if (BEFORE_NAME.has(previous)) return token
  if (BEFORE_NUMBERED_NAME.has(previous)) return maskNumbers(token)
  // After a word such as "job", anything but a plain word is an id. Elsewhere, only tuples and numbers are.
  const isId = BEFORE_ID.has(previous) ? /[^a-z]/.test(token) : /^(\[|-?\d)/.test(token)
  return isId ? "#" : token
}

/** Removes the tuids, ids and numbers from a text of the library. It keeps names, such as those of definitions and messages. */
export const maskIds = (text: string): string => {
  let previous = ""
  return text.replace(TOKEN, (token) => {
    const masked = maskToken(token, previous)
    previous = token
    return masked
  })
}

/** Returns the words of an error's message, without its numbers and quoted values. */
export const wordsOf = (message: string): ReadonlyArray<string> =>
  maskNumbers(message.replace(/"[^"]*"/g, "#")).split(" ")

/** In a message of at least this many words, including the error's type, one word can be an id. */
const MIN_WORDS_WITH_ID = 3

/** Returns whether two messages probably come from one template. */
export const areSimilar = (a: ReadonlyArray<string>, b: ReadonlyArray<string>): boolean => {
  const maxDifferences = a.length < MIN_WORDS_WITH_ID ? 0 : 1
  return a.length === b.length && a.filter((word, index) => word !== b[index]).length <= maxDifferences
}

const MAX_MESSAGE_CHARS = 500

/** The first frame can be that of a constructor or an assertion. Later ones depend on how a handler was reached. */
const FRAMES_PER_ERROR = 2

const stacksOf = (error: unknown): string => {
  if (!isError(error)) return String(error)
  const stack = error.stack!.includes(error.message) ? error.stack : `${error.name}: ${error.message}\n${error.stack}`
  return error.cause === undefined ? stack! : `${stack}\n${stacksOf(error.cause)}`
}

const formatReason = (reason: Cause.Reason<unknown>): string => {
  if (reason._tag === "Interrupt") return "interrupted"
  return stacksOf(reason._tag === "Fail" ? reason.error : reason.defect)
}

/** Returns the messages of a sanitized or formatted cause, and its origin: the type and the first frames of each error. */
export const splitDetail = (detail: string | Cause.Cause<unknown>): Record<"message" | "origin", string> => {
  const text = typeof detail === "string" ? detail : detail.reasons.map(formatReason).join("\n")
  const messages: Array<string> = []
  const origin: Array<string> = []
  let frameCount = 0
  for (const line of text.split("\n")) {
    const isFrame = /^\s+at /.test(line)
    if (isFrame) {
      frameCount++
      if (frameCount <= FRAMES_PER_ERROR) origin.push(line)
    } else {
      frameCount = 0
      messages.push(line.trim())
      const errorType = /^[A-Z][A-Za-z]*(?=:|$)/.exec(line)?.[0]
      origin.push(errorType ?? "")
    }
  }
  return { message: sanitizeText(messages.join(" "), MAX_MESSAGE_CHARS), origin: origin.join("") }
}
