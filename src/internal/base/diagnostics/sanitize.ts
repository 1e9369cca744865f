/**
 * Sanitizes untrusted strings for storage and display. The result is well-formed Unicode, which every terminal and log
 * accepts. Control characters and lone surrogates are escaped, and the length is bounded.
 */

/**
 * Default maximum length in characters. It fits a long stack trace, and is small enough for a row, a log entry or a
 * reply.
 */
const MAX_TEXT_CHARS = 10_000

/**
 * Matches control characters (but not tab or line feed), Unicode line separators, bidirectional controls, the byte
 * order mark and lone surrogates.
 */
// oxlint-disable-next-line no-control-regex
const UNPRINTABLE = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u2028-\u202e\u2066-\u2069\ufeff\p{Surrogate}]/gu

const escapeCharacter = (character: string): string => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`

/** Replaces each match of a pattern by its escape sequence. */
export const escapeMatches = (text: string, pattern: RegExp): string => text.replace(pattern, escapeCharacter)

/** Returns at most the first `length` code units of a string, without splitting a surrogate pair. */
export const prefixOf = (text: string, length: number): string =>
  text.slice(0, text.codePointAt(length - 1)! > 0xffff ? length - 1 : length)

/** Replaces each lone surrogate with its escape sequence, such as `\ud83d`, and changes nothing else. */
export const escapeSurrogates = (text: string): string => text.replace(/\p{Surrogate}/gu, escapeCharacter)

/** Escapes unprintable characters and truncates the string to `limit` characters. */
export const sanitizeText = (text: string, limit: number = MAX_TEXT_CHARS): string => {
  // Truncate before escaping, because the input can be megabytes long.
  const prefix = prefixOf(text, limit)
  const escapedText = prefix.replaceAll("\r\n", "\n").replace(UNPRINTABLE, escapeCharacter)
  return text.length > limit || escapedText.length > limit ? `${prefixOf(escapedText, limit - 1)}…` : escapedText
}

/** Quotes an argument for a POSIX shell. */
export const quoteArgument = (text: string): string =>
  /^\w[\w.-]*$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`
