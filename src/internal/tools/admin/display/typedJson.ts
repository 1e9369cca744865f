/**
 * Finds what `JSON.parse` would silently change in a text that an operator has typed. The dashboard's page bundles this file, so it
 * imports nothing.
 */

/** A string, with the colon that makes it a key, or a number. */
const TOKEN = /"(?:[^"\\]|\\.)*"(\s*:)?|-?\d[\d.eE+-]*/g

const countKeys = (json: string): number => [...json.matchAll(TOKEN)].filter(([, colon]) => colon !== undefined).length

const isRounded = (token: string): boolean => {
  if (token.startsWith("\"")) return false
  return !Number.isFinite(Number(token)) || (/^-?\d+$/.test(token) && BigInt(token) !== BigInt(Number(token)))
}

/** Returns the problem with a valid JSON text, to follow its name. It does not quote the text, which may contain a secret. */
export const findJsonLoss = (json: string): string | undefined => {
  if (json.match(TOKEN)?.some(isRounded)) {
    return "has a number with too many digits, which would be rounded. If the field is a string or a bigint, write it in quotes"
  }
  return countKeys(json) > countKeys(JSON.stringify(JSON.parse(json)))
    ? "has the same field twice in one object, of which only the last would count"
    : undefined
}
