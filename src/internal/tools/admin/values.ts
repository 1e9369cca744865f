/**
 * Converts stored values to JSON values of bounded size for display, with redacted parts replaced. Without a manifest,
 * the redacted parts are unknown, so the whole value is hidden unless the caller sets `values`.
 */
import type * as DateTime from "effect/DateTime"
import * as Result from "effect/Result"
import { unpackValue } from "../../encoding/codec.ts"
import { ANY, child, type Mask, match } from "../../encoding/redactionMask.ts"
import { toDateTime } from "../../jobs/definition/model.ts"

/**
 * A stored state, payload or job data, prepared for display. `bytes` is its stored size; for `TooLarge` it is a lower
 * bound.
 *
 * - `Shown`: `value` is a JSON value. Redacted parts, and parts that the manifest does not describe, are replaced by
 *   `"<redacted>"`. `isTruncated` is true if the value was shortened.
 * - `Hidden`: there is no manifest, or the whole value is redacted or not described. `reason` says which.
 * - `Unreadable`: the stored value is damaged.
 * - `TooLarge`: the value is a state of more than 2 MB, which is not read for display.
 *
 * @since 0.1.0
 * @category models
 */
export type Value =
  | { readonly _tag: "Shown"; readonly value: unknown; readonly isTruncated: boolean; readonly bytes: number }
  | { readonly _tag: "Hidden"; readonly reason: string; readonly bytes: number }
  | { readonly _tag: "Unreadable"; readonly problem: string; readonly bytes: number }
  | { readonly _tag: "TooLarge"; readonly bytes: number }

/** The placeholder for a redacted part. */
export const REDACTED = "<redacted>"

/** The reason given for hiding a value whose definition has no manifest. */
export const NO_MANIFEST =
  "its definition has no manifest, so it may contain secrets. Pass the values option (--values) to show it"

const NOT_DESCRIBED = "the manifest of its definition does not describe it. Run the application version that wrote it"

/** Approximate maximum number of characters shown per value. It keeps a page of values small. */
const MAX_VALUE_CHARS = 20_000

/** Maximum number of characters shown per string, so that one string does not crowd out other fields. */
const MAX_STRING_CHARS = 4_000

const MAX_DEPTH = 50

export interface DisplayOptions {
  /** The redaction mask, or `undefined` if the definition has no manifest. */
  readonly mask: Mask | undefined
  /** Whether to show a value that has no redaction mask. */
  readonly values: boolean
}

/** Prepares a decoded value for display. `bytes` is its stored size. */
export const toDisplayValue = (data: unknown, bytes: number, { mask, values }: DisplayOptions): Value => {
  if (mask === undefined && !values) return { _tag: "Hidden", reason: NO_MANIFEST, bytes }
  if (mask !== undefined && match(mask, data) === undefined) {
    return { _tag: "Hidden", reason: mask.includes("secret") ? "it is redacted" : NOT_DESCRIBED, bytes }
  }
  const renderer = new ValueRenderer()
  const value = renderer.render(data, mask ?? ANY, 0)
  return { _tag: "Shown", value, isTruncated: renderer.isTruncated, bytes }
}

/** Decodes a MessagePack value and prepares it for display. */
export const decodeDisplayValue = (bytes: Uint8Array, options: DisplayOptions): Value =>
  Result.match(unpackValue(bytes), {
    onFailure: (problem): Value => ({ _tag: "Unreadable", problem, bytes: bytes.length }),
    onSuccess: (data) => toDisplayValue(data, bytes.length, options)
  })

/** Redacts and truncates one value, within a budget of `MAX_VALUE_CHARS` characters. */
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
      // JSON cannot represent non-finite numbers or `undefined`.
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
      entries.push([
        this.#string(name),
        this.render((data as Record<string, unknown>)[name], child(mask, name), depth + 1)
      ])
    }
    return Object.fromEntries(entries)
  }
}

export const toOptionalDateTime = (millis: number | undefined): DateTime.Utc | undefined =>
  millis === undefined ? undefined : toDateTime(millis)
