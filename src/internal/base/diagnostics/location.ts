/** The words with which an error names a place in a value. Only this module writes and reads them. */

/** Returns ` at "items.0"` for a path with dots, and nothing for the empty path. */
export const atField = (field: string): string => field === "" ? "" : ` at "${field}"`

/** Removes the inner keys, which can be ids, from each location in a text. */
export const withoutInnerKeys = (text: string): string =>
  text.replace(/\bat "([^".]*)\.[^"]*\.([^".]*)"/g, (_, first, last) => atField(`${first}.${last}`))
