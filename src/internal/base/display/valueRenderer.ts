/**
 * Prepares a stored value for display to an operator, as a JSON value of bounded size. Secrets are stored in clear
 * text, so every part that the value's _mask_ (an allowlist, `redaction/mask.ts`) does not allow becomes `<redacted>`.
 */
import { prefixOf } from "../diagnostics/sanitize.ts"
import * as Bytes from "../encoding/bytes.ts"
import { isBytes } from "../platform/realms.ts"
import { child, type Mask, match } from "../redaction/mask.ts"

const REDACTED = "<redacted>"

const DEFAULT_MAX_DEPTH = 50

const QUOTE_CHARS = 2

/** The assumed length of a number, a boolean or `null`. */
const SCALAR_CHARS = 8

export interface RenderLimits {
  /** Approximate maximum number of characters of the whole value. */
  readonly valueChars: number
  /** Maximum number of characters of one string, so that it does not crowd out other fields. */
  readonly stringChars: number
  readonly maxDepth?: number
}

export const renderValue = (
  root: unknown,
  rootMask: Mask,
  { maxDepth = DEFAULT_MAX_DEPTH, stringChars, valueChars }: RenderLimits
) => {
  let isTruncated = false
  let remainingChars = valueChars

  const emit = (text: string): string => {
    remainingChars -= text.length + QUOTE_CHARS
    return text
  }

  const emitTruncated = (text: string): string => {
    isTruncated = true
    return emit(text)
  }

  const renderString = (text: string): string => {
    const maxChars = Math.min(stringChars, Math.max(0, remainingChars))
    return text.length <= maxChars
      ? emit(text)
      : emitTruncated(`${prefixOf(text, maxChars)}… (${text.length} characters)`)
  }

  const renderBytes = (bytes: Uint8Array): string => {
    const prefix = bytes.subarray(0, Math.min(stringChars, Math.max(0, Math.floor(remainingChars / 2))))
    const text = `0x${Bytes.toHex(prefix)}`
    return prefix.length === bytes.length ? emit(text) : emitTruncated(`${text}… (${bytes.length} bytes)`)
  }

  const renderArray = (data: ReadonlyArray<unknown>, mask: Mask, depth: number): unknown => {
    const items: Array<unknown> = []
    for (const item of data) {
      if (remainingChars <= 0) return [...items, emitTruncated(`… (${data.length} items)`)]
      remainingChars -= 1
      items.push(render(item, child(mask, String(items.length)), depth + 1))
    }
    return items
  }

  const renderObject = (data: object, mask: Mask, depth: number): unknown => {
    const names = Object.keys(data)
    const entries: Array<readonly [string, unknown]> = []
    for (const name of names) {
      if (remainingChars <= 0) return Object.fromEntries([...entries, ["…", emitTruncated(`${names.length} entries`)]])
      entries.push([renderString(name), render(Reflect.get(data, name), child(mask, name), depth + 1)])
    }
    return Object.fromEntries(entries)
  }

  const render = (data: unknown, allowed: Mask, depth: number): unknown => {
    const mask = match(allowed, data)
    if (mask === undefined) return emit(REDACTED)
    if (typeof data === "string") return renderString(data)
    if (isBytes(data)) return renderBytes(data)
    if (typeof data !== "object" || data === null) {
      remainingChars -= SCALAR_CHARS
      // JSON cannot represent non-finite numbers or `undefined`.
      return typeof data === "number" && !Number.isFinite(data) ? String(data) : data ?? null
    }
    if (depth >= maxDepth || remainingChars <= 0) return emitTruncated("…")
    return Array.isArray(data) ? renderArray(data, mask, depth) : renderObject(data, mask, depth)
  }

  return { value: render(root, rootMask, 0), isTruncated: isTruncated as boolean }
}
