/** Quotes names and strings for SQL text. The driver binds keys and values instead (`parameters.ts`). */

/** Quotes an identifier, which may contain any characters. */
export const identifier = (name: string): string => `"${name.replaceAll("\"", "\"\"")}"`

/** Quotes a string. The string must not contain a backslash. */
export const text = (value: string): string => `'${value.replaceAll("'", "''")}'`
