/**
 * Converts stored values to JSON of bounded size, so that tools can show them without leaking secrets. The definition's
 * manifest has a *mask*, which says which parts of a value are redacted. Without a manifest those parts are unknown, so
 * the whole value is hidden unless the caller sets `values`.
 */
import type * as DateTime from "effect/DateTime"
import * as Result from "effect/Result"
import { renderValue } from "../../../base/display/valueRenderer.ts"
import { unpackValue } from "../../../base/encoding/codec.ts"
import { MAX_DEPTH } from "../../../base/encoding/codecError.ts"
import { ANY, child, type Mask, match, UNKNOWN } from "../../../base/redaction/mask.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"

/**
 * A stored state, payload or job data, prepared for display. `bytes` is its stored size; for `TooLarge` it is a lower
 * bound.
 *
 * - `Shown`: `value` is a JSON value. Redacted parts, and parts that the manifest does not describe, are replaced by
 *   `"<redacted>"`. `isTruncated` is true if the value was shortened.
 * - `Hidden`: there is no manifest, or the whole value is redacted or not described. `reason` says which. If it is
 *   redacted, `bytes` is 0, because the length of a secret helps to guess it.
 * - `Unreadable`: the stored value is damaged.
 * - `TooLarge`: the value is a state of more than 2 MB, which is read only with the option `full`.
 *
 * @stability unstable
 */
export type Value =
  | { readonly _tag: "Shown"; readonly value: unknown; readonly isTruncated: boolean; readonly bytes: number }
  | { readonly _tag: "Hidden"; readonly reason: string; readonly bytes: number }
  | { readonly _tag: "Unreadable"; readonly problem: string; readonly bytes: number }
  | { readonly _tag: "TooLarge"; readonly bytes: number }

/** The reason given for hiding a value whose definition has no manifest. */
export const NO_MANIFEST =
  "its definition has no manifest, so it may contain secrets. Pass the values option (--values) to show it"

const NOT_DESCRIBED = "the manifest of its definition does not describe it. Run the application version that wrote it"

/** These limits keep a page of values small. */
const DISPLAY_LIMITS = { valueChars: 20_000, stringChars: 4_000 }

/** Only a damaged value is deeper than the codec allows. */
const NO_LIMITS = { valueChars: Infinity, stringChars: Infinity, maxDepth: MAX_DEPTH + 1 }

/** How the caller wants to see values. */
export interface Display {
  /** Whether to show a value that has no redaction mask. */
  readonly values: boolean
  /** Whether to show a long value without shortening it. */
  readonly full?: boolean | undefined
}

interface DisplayOptions extends Display {
  /** The redaction mask, or `undefined` if the definition has no manifest. */
  readonly mask: Mask | undefined
}

/** Prepares a decoded value for display. `bytes` is its stored size. */
export const toDisplayValue = (data: unknown, bytes: number, { full, mask, values }: DisplayOptions): Value => {
  if (mask === undefined && !values) return { _tag: "Hidden", reason: NO_MANIFEST, bytes }
  if (mask !== undefined && match(mask, data) === undefined) {
    return mask.includes("secret")
      ? { _tag: "Hidden", reason: "it is redacted", bytes: 0 }
      : { _tag: "Hidden", reason: NOT_DESCRIBED, bytes }
  }
  return { _tag: "Shown", ...renderValue(data, mask ?? ANY, full ? NO_LIMITS : DISPLAY_LIMITS), bytes }
}

/** Decodes a MessagePack value and prepares it for display. */
export const decodeDisplayValue = (bytes: Uint8Array, options: DisplayOptions): Value =>
  Result.match(unpackValue(bytes), {
    onFailure: (problem): Value => ({ _tag: "Unreadable", problem, bytes: bytes.length }),
    onSuccess: (data) => toDisplayValue(data, bytes.length, options)
  })

/** The position of the payload in the job data of a durable action, after the packed tuid of its server. */
const PAYLOAD_INDEX = 1

const payloadMaskOf = (dataMask: Mask, data: unknown): Mask => {
  const matched = match(dataMask, data)
  return matched === undefined ? UNKNOWN : child(matched, String(PAYLOAD_INDEX))
}

/** Like `decodeDisplayValue` for the job data of a durable action, of which it shows only the payload. */
export const decodeActionPayload = (bytes: Uint8Array, { mask, ...display }: DisplayOptions): Value => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  return Array.isArray(data)
    ? toDisplayValue(data[PAYLOAD_INDEX], bytes.length, { ...display, mask: mask && payloadMaskOf(mask, data) })
    : { _tag: "Unreadable", problem: "the stored action cannot be decoded", bytes: bytes.length }
}

export const toOptionalDateTime = (millis: number | undefined): DateTime.Utc | undefined =>
  millis === undefined ? undefined : toDateTime(millis)

/**
 * Options that control how stored values are shown.
 *
 * @stability unstable
 */
export interface ReadOptions {
  /** Shows values whose definition has no manifest. They may contain secrets. Default: `false`. */
  readonly values?: boolean | undefined
  /** Returns long values without shortening them. Redacted parts stay hidden. Default: `false`. */
  readonly full?: boolean | undefined
}
