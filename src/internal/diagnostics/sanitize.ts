/**
 * Sanitizes untrusted strings for storage and display. The result is well-formed Unicode, which every store and encoder
 * accepts. Control characters are escaped and the length is bounded.
 */

/**
 * Default maximum length in characters. It fits a long stack trace, and is small enough for a row, a log entry or a
 * reply.
 */
export const MAX_TEXT_CHARS = 10_000

/**
 * Matches control characters (but not tab or line feed), Unicode line separators, bidirectional controls and the byte
 * order mark.
 */
// oxlint-disable-next-line no-control-regex
const UNPRINTABLE = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u2028-\u202e\u2066-\u2069\ufeff]/g

const escapeCharacter = (character: string): string => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`

/** Escapes unprintable characters and truncates the string to `limit` characters. */
export const sanitizeText = (text: string, limit: number = MAX_TEXT_CHARS): string => {
  // Truncate before escaping, because the input can be megabytes long.
  const prefix = text.length > limit ? text.slice(0, limit) : text
  const escapedText = prefix.replaceAll("\r\n", "\n").replace(UNPRINTABLE, escapeCharacter)
  const truncated = text.length > limit || escapedText.length > limit
    ? `${escapedText.slice(0, limit - 1)}…`
    : escapedText
  return truncated.toWellFormed()
}
