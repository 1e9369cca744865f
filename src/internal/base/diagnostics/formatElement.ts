/**
 * Formats tuple elements for error messages and log lines. Browser bundles include this module, so it must not use
 * `Buffer`. It accepts invalid elements too. The tools have a syntax that can be parsed again (`encoding/tuple/syntax.ts`).
 */
import * as Hex from "effect/encoding/Hex"
import { isBytes } from "../platform/realms.ts"
import { formatValue } from "./formatValue.ts"
import { sanitizeText } from "./sanitize.ts"

/** Telemetry has a space after each comma of a job type, but not of a tuid. */
export const formatWithSeparator = (element: unknown, separator: string): string => {
  if (typeof element === "string") return JSON.stringify(element)
  // A bigint packs to the same key as the equal number, so both are formatted alike.
  if (typeof element === "bigint" || typeof element === "number") return `${element}`
  if (Array.isArray(element)) return `[${element.map((part) => formatWithSeparator(part, separator)).join(separator)}]`
  return isBytes(element) ? `0x${Hex.encode(element)}` : formatValue(element)
}

/** Formats a tuple element, such as a job type, a job id or a concurrency key. */
export const formatElement = (element: unknown): string => formatWithSeparator(element, ", ")

/** Formats the value of a label, a span attribute or a log annotation. A string has no quotes, so that a query matches it. */
export const formatAttribute = (element: unknown): string =>
  typeof element === "string" ? sanitizeText(element) : formatElement(element)
