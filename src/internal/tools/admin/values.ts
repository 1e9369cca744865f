/**
 * Stored values as they may be shown: plain data of bounded size, with what is redacted left out. Without a record of
 * their definition nobody knows what of them is redacted: then they are hidden, unless whoever looks asks for them.
 */
import type * as DateTime from "effect/DateTime"
import * as Result from "effect/Result"
import { unpackValue } from "../../encoding/codec.ts"
import { ANY, child, type Mask, match } from "../../encoding/redactionMask.ts"
import { toDateTime } from "../../jobs/definition/model.ts"

/**
 * A stored value as a tool shows it. `bytes` is how long it is in the store.
 *
 * - `Shown`: `value` is what JSON can say, `"<redacted>"` in place of redacted parts and of parts that the
 *   stored description does not know; `isCut` where it was longer.
 * - `Hidden`: nothing in the tenant says what of it is redacted, or all of it is.
 * - `Unreadable`: it is damaged.
 * - `TooLarge`: nobody reads so much to look at it.
 *
 * @since 0.1.0
 * @category models
 */
export type Value =
  | { readonly _tag: "Shown"; readonly value: unknown; readonly isTruncated: boolean; readonly bytes: number }
  | { readonly _tag: "Hidden"; readonly reason: string; readonly bytes: number }
  | { readonly _tag: "Unreadable"; readonly problem: string; readonly bytes: number }
  | { readonly _tag: "TooLarge"; readonly bytes: number }

/** What stands in place of what is redacted. */
export const REDACTED = "<redacted>"

/** Why a value without a record is hidden. */
export const NO_MANIFEST = "no record of its definition says what is redacted: ask for values to see it"

const NOT_DESCRIBED = "the record of its definition does not describe it: run the application version that wrote it"

/** So much of a value is shown: enough for whoever looks, and a page of them is no burden. */
const MAX_VALUE_CHARS = 20_000

/** One text leaves room for what stands beside it. */
const MAX_STRING_CHARS = 4_000

const MAX_DEPTH = 50

/** How values are shown. */
export interface DisplayOptions {
  /** `undefined` if the tenant has no record of the definition. */
  readonly mask: Mask | undefined
  /** Whether whoever looks wants values of which nobody knows that. */
  readonly values: boolean
}

/** Plain data as it may be shown. */
export const toDisplayValue = (data: unknown, bytes: number, { mask, values }: DisplayOptions): Value => {
  if (mask === undefined && !values) return { _tag: "Hidden", reason: NO_MANIFEST, bytes }
  if (mask !== undefined && match(mask, data) === undefined) {
    return { _tag: "Hidden", reason: mask.includes("secret") ? "it is redacted" : NOT_DESCRIBED, bytes }
  }
  const renderer = new ValueRenderer()
  const value = renderer.render(data, mask ?? ANY, 0)
  return { _tag: "Shown", value, isTruncated: renderer.isTruncated, bytes }
}

/** The same of MessagePack. */
export const decodeDisplayValue = (bytes: Uint8Array, options: DisplayOptions): Value =>
  Result.match(unpackValue(bytes), {
    onFailure: (problem): Value => ({ _tag: "Unreadable", problem, bytes: bytes.length }),
    onSuccess: (data) => toDisplayValue(data, bytes.length, options)
  })

/** One look at plain data: it has a bound. */
class ValueRenderer {
  isTruncated = false
  #remainingChars = MAX_VALUE_CHARS

  render(data: unknown, allowed: Mask, depth: number): unknown {
    const mask = match(allowed, data)
    if (mask === undefined) return this.#emit(REDACTED)
    if (typeof data === "string") return this.#string(data)
    if (data instanceof Uint8Array) return this.#bytes(data)
    if (typeof data !== "object" || data === null) {
      this.#remainingChars -= 8
      // what JSON has no form for
      return typeof data === "number" && !Number.isFinite(data) ? String(data) : data ?? null
    }
    if (depth >= MAX_DEPTH || this.#remainingChars <= 0) return this.#emitTruncated("…")
    if (Array.isArray(data)) return this.#array(data, mask, depth)
    return this.#object(data, mask, depth)
  }

  #emit(text: string): string {
    this.#remainingChars -= text.length + 2
    return text
  }

  #emitTruncated(text: string): string {
    this.isTruncated = true
    return this.#emit(text)
  }

  #string(text: string): string {
    const maxChars = Math.min(MAX_STRING_CHARS, Math.max(0, this.#remainingChars))
    if (text.length <= maxChars) return this.#emit(text)
    const prefix = text.slice(0, maxChars).toWellFormed()
    return this.#emitTruncated(`${prefix}… (${text.length} characters)`)
  }

  #bytes(bytes: Uint8Array): string {
    const prefix = bytes.subarray(0, Math.min(MAX_STRING_CHARS, Math.max(0, Math.floor(this.#remainingChars / 2))))
    const text = `0x${Buffer.from(prefix).toString("hex")}`
    return prefix.length === bytes.length ? this.#emit(text) : this.#emitTruncated(`${text}… (${bytes.length} bytes)`)
  }

  #array(data: ReadonlyArray<unknown>, mask: Mask, depth: number): unknown {
    const items: Array<unknown> = []
    for (const item of data) {
      if (this.#remainingChars <= 0) {
        items.push(this.#emitTruncated(`… (${data.length} items)`))
        break
      }
      this.#remainingChars -= 1
      items.push(this.render(item, child(mask, String(items.length)), depth + 1))
    }
    return items
  }

  #object(data: object, mask: Mask, depth: number): unknown {
    const names = Object.keys(data)
    const entries: Array<readonly [string, unknown]> = []
    for (const name of names) {
      if (this.#remainingChars <= 0) {
        entries.push(["…", this.#emitTruncated(`${names.length} entries`)])
        break
      }
      entries.push([this.#string(name), this.render((data as Record<string, unknown>)[name], child(mask, name), depth + 1)])
    }
    return Object.fromEntries(entries)
  }
}

export const toOptionalDateTime = (millis: number | undefined): DateTime.Utc | undefined =>
  millis === undefined ? undefined : toDateTime(millis)
