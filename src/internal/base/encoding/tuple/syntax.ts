/**
 * Formats and parses tuids, job types and job ids. Each string denotes exactly one tuple element. The syntax is JSON,
 * with extra literals for values that JSON cannot represent. Formatted strings contain no terminal control characters.
 * An operator can therefore paste any id that a tool has printed into another command. The syntax is also
 * part of the stored format, through `schema.ts`.
 *
 * ```
 * null true "text" 7 0.5 ["nested", 1]    as in JSON; unsafe integers become bigints
 * 0x00ff                                  bytes
 * double(7) float(0.5)                    numbers with an explicit type
 * double(0xfff8000000000001)              a NaN other than the usual one, by its bits
 * uuid(...) versionstamp(...)             as hexadecimal digits
 * ```
 */
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import { escapeMatches } from "../../diagnostics/sanitize.ts"
import { isBytes } from "../../platform/realms.ts"
import * as Bytes from "../bytes.ts"

/** Control, invisible, bidirectional and line-separator characters that `JSON.stringify` does not escape. */
// oxlint-disable-next-line no-control-regex
const UNPRINTABLE = /[\u007f-\u009f\u00ad\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]/g

/** Formats JSON with terminal control characters and invisible characters escaped. */
export const formatJson = (value: unknown, indent?: number): string =>
  escapeMatches(JSON.stringify(value, undefined, indent) ?? "null", UNPRINTABLE)

const formatFloat = ({ nanBits, value }: Tuple.Double | Tuple.Float): string => {
  if (nanBits !== undefined) return `0x${nanBits.toString(16)}`
  return Object.is(value, -0) ? "-0" : String(value)
}

/** Formats an element or a tuple as a string that `parseElement` accepts. */
export const printElement = (element: Tuple.Element): string => {
  if (element === null || typeof element === "boolean") return String(element)
  if (typeof element === "string") return formatJson(element)
  if (typeof element === "bigint") return String(element)
  if (typeof element === "number") {
    // A whole number outside the safe range is stored as a double. Its plain digits would be parsed back as an integer,
    // so it is written as `double(...)`.
    const isFraction = Number.isFinite(element) && !Number.isInteger(element)
    return Number.isSafeInteger(element) || isFraction ? String(element) : `double(${element})`
  }
  if (element instanceof Tuple.Double) return `double(${formatFloat(element)})`
  if (element instanceof Tuple.Float) return `float(${formatFloat(element)})`
  if (element instanceof Tuple.Uuid) return `uuid(${Bytes.toHex(element.bytes)})`
  if (element instanceof Tuple.Versionstamp) {
    return `versionstamp(${Bytes.toHex(element.bytes)}${element.userVersion.toString(16).padStart(4, "0")})`
  }
  if (isBytes(element)) return `0x${Bytes.toHex(element)}`
  return `[${element.map(printElement).join(",")}]`
}

/** Converts an element to a JSON value. An element that JSON cannot represent becomes `{ text }`. */
export const elementToJson = (element: Tuple.Element): unknown => {
  if (element === null || typeof element === "boolean" || typeof element === "string") return element
  if (typeof element === "number" && Number.isFinite(element)) return element
  return Array.isArray(element) ? element.map(elementToJson) : { text: printElement(element) }
}

const TOKEN_KINDS = [
  /(?<text>"(?:[^"\\]|\\.)*")/,
  /0x(?<bytes>(?:[0-9a-f]{2})*)/,
  /(?<kind>double|float|uuid|versionstamp)\((?<inner>[^()]{0,64})\)/,
  /(?<literal>-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?|true|false|null)/,
  /(?<punctuation>[[\],])/
]

const TOKEN = new RegExp(`\\s*(?:${TOKEN_KINDS.map(({ source }) => source).join("|")})\\s*`, "y")

type Token = Partial<Record<"text" | "bytes" | "kind" | "inner" | "literal" | "punctuation", string>>

/** Maximum nesting depth of the input. No valid tuple is deeper. */
const MAX_DEPTH = 100

/** Maximum length of the input in characters. It is enough for any element that fits in a key. */
const MAX_INPUT_CHARS = 100_000

class ParseError extends Error {}

/** A recursive-descent parser for one element. */
const parseText = (input: string): Tuple.Element => {
  let offset = 0

  const nextToken = (): Token => {
    TOKEN.lastIndex = offset
    const token = TOKEN.exec(input)
    if (token === null) throw new ParseError(`invalid syntax at character ${offset + 1}`)
    offset = TOKEN.lastIndex
    return token.groups!
  }

  const readElement = (token: Token, depth: number): Tuple.Element => {
    const { bytes, inner, kind, literal, punctuation, text } = token
    if (text !== undefined) return JSON.parse(text)
    if (bytes !== undefined) return Bytes.fromHex(bytes)
    if (kind !== undefined) return parseTypedLiteral(kind, inner!)
    if (literal !== undefined) return parseLiteral(literal)
    if (punctuation !== "[" || depth >= MAX_DEPTH) throw new ParseError(`unexpected token at character ${offset}`)
    return readItems(depth)
  }

  const readItems = (depth: number): Tuple.Tuple => {
    const items: Array<Tuple.Element> = []
    let token = nextToken()
    if (token.punctuation === "]") return items
    for (;;) {
      items.push(readElement(token, depth + 1))
      const { punctuation } = nextToken()
      if (punctuation === "]") return items
      if (punctuation !== ",") throw new ParseError(`expected a comma at character ${offset}`)
      token = nextToken()
    }
  }

  const element = readElement(nextToken(), 0)
  if (offset < input.length) throw new ParseError(`unexpected input at character ${offset + 1}`)
  return element
}

const parseLiteral = (text: string): Tuple.Element => {
  if (/^-?\d+$/.test(text) && !Number.isSafeInteger(Number(text))) return BigInt(text)
  return JSON.parse(text)
}

const NUMBER = /^(-?\d+(\.\d+)?(e[+-]?\d+)?|NaN|-?Infinity)$/i

const parseTypedLiteral = (kind: string, inner: string): Tuple.Element => {
  if (kind === "double" || kind === "float") {
    if (/^0x[0-9a-f]+$/.test(inner)) {
      return kind === "double" ? Tuple.Double.fromBits(BigInt(inner)) : Tuple.Float.fromBits(Number(inner))
    }
    if (!NUMBER.test(inner)) throw new ParseError(`${kind}(...) takes a number`)
    return kind === "double" ? new Tuple.Double(Number(inner)) : new Tuple.Float(Number(inner))
  }
  const bytes = Bytes.fromHex(inner)
  const length = kind === "uuid" ? 16 : 12
  if (bytes.length !== length || inner.length !== 2 * length) {
    throw new ParseError(`${kind}(...) takes ${2 * length} hexadecimal digits`)
  }
  if (kind === "uuid") return new Tuple.Uuid(bytes)
  return new Tuple.Versionstamp(bytes.slice(0, 10), new DataView(bytes.buffer).getUint16(10))
}

/** Parses an element. Fails with a description of the syntax error. */
export const parseElement = (text: string): Result.Result<Tuple.Element, string> =>
  Result.try({
    try: () => {
      if (typeof text !== "string" || text.length > MAX_INPUT_CHARS) throw new ParseError("the input is too long")
      return parseText(text)
    },
    catch: (thrown) => thrown instanceof ParseError ? thrown.message : "invalid syntax"
  })
