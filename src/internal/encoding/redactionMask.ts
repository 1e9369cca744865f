/**
 * Redaction masks: which parts of a JSON value may be shown. A mask is an allowlist. A part is shown only if the mask
 * describes it and no alternative marks it as secret, so a field, a union member or a type that the mask does not
 * describe is hidden. `redaction.ts` derives masks from schemas, and `storedMask.ts` stores them.
 */
import * as Predicate from "effect/Predicate"
import * as Redacted from "effect/Redacted"
import { tryOr } from "../diagnostics/formatValue.ts"

/** The alternatives for one position in a value. The empty mask describes nothing. */
export type Mask = ReadonlyArray<Scalar | Container>

/** `any` allows every value. A literal is `=` followed by its JSON text. */
export type Scalar = "secret" | "any" | "string" | "number" | "boolean" | `=${string}`

/** An array, whose entries are named by index, or an object. Children are lazy because schemas can be recursive. */
export interface Container {
  readonly isArray: boolean
  /** Fields that have one fixed value. They identify a member of a union. */
  readonly discriminants: ReadonlyArray<readonly [name: string, literal: Scalar]>
  readonly entries: ReadonlyMap<string, () => Mask>
  /** The mask of the entries that are not listed. */
  readonly rest: () => Mask
}

export const SECRET: Mask = ["secret"]
export const ANY: Mask = ["any"]
export const UNKNOWN: Mask = []

export const literal = (value: unknown): Scalar => `=${JSON.stringify(value)}`

export const isContainer = (alternative: Mask[number]): alternative is Container => typeof alternative !== "string"

/** The mask of a fixed-length array. */
export const tuple = (...elements: ReadonlyArray<Mask>): Mask => [{
  isArray: true,
  discriminants: [],
  entries: new Map(elements.map((mask, index) => [String(index), () => mask])),
  rest: () => UNKNOWN
}]

/** Describes what any of the masks describes, and hides what any of them marks as secret. */
export const union = (...masks: ReadonlyArray<Mask>): Mask =>
  masks.some((mask) => mask.includes("secret")) ? SECRET : [...new Set(masks.flat())]

/** The mask of an entry of a value that `mask` describes. */
export const child = (mask: Mask, name: string): Mask =>
  union(...mask.map((alternative) => {
    if (isContainer(alternative)) return (alternative.entries.get(name) ?? alternative.rest)()
    return alternative === "any" || alternative === "secret" ? [alternative] : UNKNOWN
  }))

/** The alternatives that describe the top level of `data`; `undefined` if `data` must be hidden. */
export const match = (mask: Mask, data: unknown): Mask | undefined => {
  if (mask.includes("secret")) return undefined
  if (data === null || data === undefined) return mask
  const matching = mask.filter((alternative) => describes(alternative, data))
  return matching.length === 0 ? undefined : matching
}

const describes = (alternative: Mask[number], data: {}): boolean => {
  if (!isContainer(alternative)) return alternative === "any" || alternative === typeof data || (alternative[0] === "=" && isLiteral(alternative, data))
  return isNested(data) && alternative.isArray === Array.isArray(data) &&
    alternative.discriminants.every(([name, value]) => isLiteral(value, data[name]))
}

const isLiteral = (expected: Scalar, data: unknown): boolean =>
  (Predicate.isString(data) || Predicate.isNumber(data) || Predicate.isBoolean(data)) && expected === literal(data)

const isNested = (data: unknown): data is Record<string, unknown> =>
  typeof data === "object" && data !== null && !(data instanceof Uint8Array)

/** Wraps each hidden part of `data` in `Redacted`. Returns `data` itself if no part is hidden. */
export const redact = (mask: Mask, data: unknown): unknown =>
  data === undefined ? undefined : tryOr(() => redactParts(mask, data), Redacted.make(data))

const redactParts = (mask: Mask, data: unknown): unknown => {
  const matching = match(mask, data)
  if (matching === undefined) return Redacted.make(data)
  if (!isNested(data)) return data
  const parts = Object.entries(data).map(([name, part]) => [name, redactParts(child(matching, name), part)] as const)
  if (parts.every(([name, part]) => Object.is(part, data[name]))) return data
  return Array.isArray(data) ? parts.map(([, part]) => part) : Object.fromEntries(parts)
}
