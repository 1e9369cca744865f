/** Formats the ids of servers for errors, logs and spans. */
import type * as Tuple from "../../../Tuple.ts"
import { isBytes } from "../runtime/realms.ts"
import { formatValue } from "./formatValue.ts"
import { sanitizeText } from "./sanitize.ts"

/** Formats a tuid for display. Long tuids are truncated. */
export const formatTuid = (tuid: Tuple.Tuple): string => sanitizeText(formatElement(tuid), MAX_FORMATTED_TUID_CHARS)

const MAX_FORMATTED_TUID_CHARS = 500

const formatElement = (element: Tuple.Element): string => {
  if (typeof element === "string") return JSON.stringify(element)
  if (Array.isArray(element)) return `[${element.map(formatElement).join(",")}]`
  // A bigint packs to the same key as the equal number, so both are formatted alike.
  if (typeof element === "bigint") return `${element}`
  return isBytes(element) ? `0x${Buffer.from(element).toString("hex")}` : formatValue(element)
}
