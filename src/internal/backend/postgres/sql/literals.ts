/** Quotes names and strings for SQL text. Keys and values must be bound instead, because logs and traces show the text. */

/** Quotes an identifier, which may contain any characters. */
export const identifier = (name: string): string => `"${name.replaceAll("\"", "\"\"")}"`

/** Quotes a string. The string must not contain a backslash. */
export const text = (value: string): string => `'${value.replaceAll("'", "''")}'`
