/**
 * Formats tuple elements for error messages and log lines. Browser bundles include this module, so it must not use
 * `Buffer`.
 */
import * as Hex from "effect/encoding/Hex"
import { isBytes } from "../runtime/realms.ts"

/** Formats a tuple element, such as a job type, a job id or a concurrency key. */
export const formatElement = (element: unknown): string => {
  if (typeof element === "string") return JSON.stringify(element)
  if (typeof element === "bigint") return `${element}n`
  if (Array.isArray(element)) return `[${element.map(formatElement).join(", ")}]`
  if (isBytes(element)) return `0x${Hex.encode(element)}`
  return String(element)
}
