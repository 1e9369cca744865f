/** How the tools show and accept tuids, job types and job ids. `base/encoding/tuple/syntax.ts` defines the syntax. */
import * as Result from "effect/Result"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { elementToJson, formatJson, parseElement, printElement } from "../../../base/encoding/tuple/syntax.ts"

export { elementToJson, formatJson, parseElement, printElement }

/**
 * A tuid in two representations, for display and for programs that do not use this library.
 *
 * @stability unstable
 */
export interface Tuid {
  /** The tuid as a string that `Admin.parseTuid` accepts. */
  readonly text: string
  /** The elements as JSON values. An element that JSON cannot represent becomes `{ text }`. */
  readonly elements: ReadonlyArray<unknown>
}

export const toTuidRow = (tuid: Tuple.Tuple): Tuid => ({ text: printElement(tuid), elements: tuid.map(elementToJson) })

/**
 * Parses a command-line argument as an element. Input that does not parse is taken as a string.
 *
 * Numeric input is also taken as a string unless it is spelled exactly as `printElement` writes that number. Otherwise
 * the argument `1.0` would refer to the job with the id `1`.
 */
export const parseElementArgument = (text: string): Tuple.Element => {
  const element = Result.getOrElse(parseElement(text), () => text)
  const isNumeric = typeof element === "number" || typeof element === "bigint"
  return isNumeric && printElement(element) !== text ? text : element
}

/** Formats the address of a server, such as `Cart ["ada"]`. */
export const formatAddress = (name: string, tuid: Tuple.Tuple): string => `${sanitizeText(name)} ${printElement(tuid)}`

/**
 * A tuple element, such as a job type or a job id, in two representations.
 *
 * @stability unstable
 */
export interface ElementRow {
  /** The element as a string that `Admin.parseElement` accepts. */
  readonly text: string
  /** The element as a JSON value. An element that JSON cannot represent becomes `{ text }`. */
  readonly json: unknown
}

export const toElementRow = (element: Tuple.Element): ElementRow => ({
  text: printElement(element),
  json: elementToJson(element)
})
