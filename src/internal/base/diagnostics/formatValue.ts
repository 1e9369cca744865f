/**
 * Formats arbitrary values for error messages. Formatting never throws and is bounded for any input, including getters
 * and methods that throw, proxies, cycles, infinite iterators and very large values. `Redacted` values stay hidden.
 */
import * as Redactable from "effect/Redactable"
import * as Redacted from "effect/Redacted"
import { isBytes, isDate, isMap, isPlainObject, isSet } from "../platform/realms.ts"
import { tryOr } from "./safeInspection.ts"
import { prefixOf, sanitizeText } from "./sanitize.ts"

/** Maximum length of a formatted value, in characters. */
const MAX_CHARS = 1_000

/** Maximum number of nested values that are visited, across all depths. */
const MAX_PARTS = 100

const MAX_DEPTH = 6

/** Converting a bigint with more bits to decimal is slow, and the digits are not useful. */
const MAX_BIGINT_BITS = 4096n

/** A plain object of another realm inherits that realm's `toString`. */
const inheritsToString = (value: object): boolean => isPlainObject(value) && !Object.hasOwn(value, "toString")

/** Returns whether an object says how it is printed. */
export const hasCustomToString = (value: object): boolean =>
  typeof value.toString === "function" && value.toString !== Object.prototype.toString && !inheritsToString(value)

/** Formats any value. A top-level string is sanitized but not quoted. */
export const formatValue = (value: unknown): string =>
  typeof value === "string" ? sanitizeText(value) : sanitizeText(new ValueFormatter().format(value, 0), MAX_CHARS)

/** Formats a rejected argument. It quotes a string that is empty, or would read as a number or a boolean. */
export const formatArgument = (value: unknown): string =>
  typeof value === "string" && (!Number.isNaN(Number(value)) || value === "true" || value === "false")
    ? `"${formatValue(value)}"`
    : formatValue(value)

/** Formats one value. Limits the number of nested values and detects cycles. */
class ValueFormatter {
  #remainingParts = MAX_PARTS
  readonly #ancestors: Array<unknown> = []

  format(value: unknown, depth: number): string {
    switch (typeof value) {
      case "string":
        return JSON.stringify(prefixOf(value, MAX_CHARS))
      case "bigint":
        return tryOr(() => formatBigInt(value), "a bigint")
      case "symbol":
        return value.toString()
      case "function":
      case "object":
        return value === null ? "null" : tryOr(() => this.#formatObject(value, depth), "[inspection threw]")
      default:
        return String(value)
    }
  }

  #formatObject(value: object, depth: number): string {
    if (this.#ancestors.includes(value)) return "[Circular]"
    this.#remainingParts--
    if (this.#remainingParts < 0 || depth >= MAX_DEPTH) return "…"
    this.#ancestors.push(value)
    const text = tryOr(() => this.#formatContents(value, depth), "[inspection threw]")
    this.#ancestors.pop()
    return text
  }

  #formatContents(value: object, depth: number): string {
    if (Redacted.isRedacted(value)) return checkToStringResult(value.toString())
    if (Redactable.isRedactable(value)) return this.format(Redactable.redact(value), depth + 1)
    if (Array.isArray(value)) return `[${this.#formatItems(value, depth)}]`
    if (isDate(value)) return tryOr(() => value.toISOString(), "Invalid Date")
    if (isBytes(value)) return `${value.constructor.name}(${value.length} bytes)`
    if (isMap(value) || isSet(value)) {
      return this.#withClassName(value, `[${this.#formatItems(value, depth)}]`)
    }
    if (hasCustomToString(value)) return tryOr(() => checkToStringResult(value.toString()), "[toString threw]")
    return this.#withClassName(value, `{${this.#formatEntries(value, depth)}}`)
  }

  #formatItems(values: Iterable<unknown> & object, depth: number): string {
    const texts: Array<string> = []
    for (const part of values) {
      if (this.#remainingParts <= 0) {
        texts.push("…")
        break
      }
      texts.push(this.format(part, depth + 1))
      this.#remainingParts--
    }
    return texts.join(",")
  }

  #formatEntries(value: object, depth: number): string {
    const texts: Array<string> = []
    for (const key of Reflect.ownKeys(value)) {
      this.#remainingParts--
      if (this.#remainingParts < 0) {
        texts.push("…")
        break
      }
      const name = typeof key === "string" ? JSON.stringify(key.slice(0, MAX_CHARS)) : key.toString()
      const part = tryOr(() => this.format(Reflect.get(value, key), depth + 1), "[property access threw]")
      texts.push(`${name}:${part}`)
    }
    return texts.join(",")
  }

  #withClassName(value: object, body: string): string {
    const name = tryOr(() => value.constructor.name === "Object" ? "" : value.constructor.name, "")
    return typeof name === "string" && name !== "" ? `${name}(${body})` : body
  }
}

const formatBigInt = (value: bigint): string => {
  const excess = value >> MAX_BIGINT_BITS
  return excess === 0n || excess === -1n ? `${value}n` : "a huge bigint"
}

const checkToStringResult = (text: unknown): string =>
  typeof text === "string" ? text.slice(0, MAX_CHARS) : "[toString did not return a string]"
