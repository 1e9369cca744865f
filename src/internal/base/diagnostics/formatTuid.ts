/** Formats the ids of servers for errors, logs and spans. */
import type * as Tuple from "../../../Tuple.ts"
import { formatWithSeparator } from "./formatElement.ts"
import { sanitizeText } from "./sanitize.ts"

/** Formats a tuid for display. Long tuids are truncated. */
export const formatTuid = (tuid: Tuple.Tuple): string =>
  sanitizeText(formatWithSeparator(tuid, ","), MAX_FORMATTED_TUID_CHARS)

const MAX_FORMATTED_TUID_CHARS = 500
