/**
 * Tuids, types and ids as texts and as plain data, there and back: each text stands for one tuple. A text is JSON, with
 * forms of its own for what JSON cannot say, and has no character that only a terminal understands.
 *
 * ```
 * null true "text" 7 0.5 ["nested", 1]    as JSON; integers beyond a number's are bigints
 * 0x00ff                                  bytes
 * double(7) float(0.5)                    numbers that are kept as they are
 * double(0xfff8000000000001)              a NaN other than the usual one, by its bits
 * uuid(...) versionstamp(...)             as hexadecimal digits
 * ```
 */
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"

/**
 * A tuid for people, and for programs that do not have this library.
 *
 * @since 0.1.0
 * @category models
 */
export interface Tuid {
  /** What `Admin.parseTuid` takes. */
  readonly text: string
  /** Its elements; one that JSON cannot say is `{ text }`. */
  readonly elements: ReadonlyArray<unknown>
}

export const toTuidRow = (tuid: Tuple.Tuple): Tuid => ({ text: formatElement(tuid), elements: tuid.map(elementToJson) })

/** Characters that a terminal obeys, or that reorder and break lines: JSON has them escaped. */
// oxlint-disable-next-line no-control-regex
const UNPRINTABLE = /[\u007f-\u009f\u00ad\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]/g

const quote = (text: string): string =>
  JSON.stringify(text).replace(
    UNPRINTABLE,
    (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`
  )

const hex = (bytes: Uint8Array): string => Buffer.from(bytes).toString("hex")

const formatNumber = (value: number): string => Object.is(value, -0) ? "-0" : String(value)

const formatFloat = ({ nanBits, value }: Tuple.Double | Tuple.Float): string =>
  nanBits === undefined ? formatNumber(value) : `0x${nanBits.toString(16)}`

/** An element, or a tuple, as a text. */
export const formatElement = (element: Tuple.Element): string => {
  if (element === null || typeof element === "boolean") return String(element)
  if (typeof element === "string") return quote(element)
  if (typeof element === "bigint") return String(element)
  if (typeof element === "number") {
    // beyond these a number is a double, whose digits would be read as an integer's
    return Number.isSafeInteger(element) || (Number.isFinite(element) && !Number.isInteger(element))
      ? formatNumber(element)
      : `double(${formatNumber(element)})`
  }
  if (element instanceof Tuple.Double) return `double(${formatFloat(element)})`
  if (element instanceof Tuple.Float) return `float(${formatFloat(element)})`
  if (element instanceof Tuple.Uuid) return `uuid(${hex(element.bytes)})`
  if (element instanceof Tuple.Versionstamp) {
    return `versionstamp(${hex(element.bytes)}${element.userVersion.toString(16).padStart(4, "0")})`
  }
  if (element instanceof Uint8Array) return `0x${hex(element)}`
  return `[${element.map(formatElement).join(",")}]`
}

/** An element as JSON has it, where it can. */
export const elementToJson = (element: Tuple.Element): unknown => {
  if (element === null || typeof element === "boolean" || typeof element === "string") return element
  if (typeof element === "number" && Number.isFinite(element) && !Object.is(element, -0)) return element
  return Array.isArray(element) ? element.map(elementToJson) : { text: formatElement(element) }
}

const TOKEN =
  /\s*(?:("(?:[^"\\]|\\.)*")|0x((?:[0-9a-f]{2})*)|(double|float|uuid|versionstamp)\(([^()]{0,64})\)|(-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?|true|false|null)|([[\],]))\s*/y

/** Deeper than a tuple can be. */
const MAX_DEPTH = 100

/** More than a key can hold, however it is written. */
const MAX_INPUT_CHARS = 100_000

class ParseError extends Error {}

/** Reads one text. */
class ElementParser {
  #offset = 0
  readonly #text: string

  constructor(text: string) {
    this.#text = text
  }

  parse(): Tuple.Element {
    const element = this.#element(this.#nextToken(), 0)
    if (this.#offset < this.#text.length) throw new ParseError(`something follows at character ${this.#offset + 1}`)
    return element
  }

  #nextToken(): RegExpExecArray {
    TOKEN.lastIndex = this.#offset
    const token = TOKEN.exec(this.#text)
    if (token === null) throw new ParseError(`it cannot be read from character ${this.#offset + 1} on`)
    this.#offset = TOKEN.lastIndex
    return token
  }

  #element(token: RegExpExecArray, depth: number): Tuple.Element {
    const [, text, bytes, kind, inner, literal, punctuation] = token
    if (text !== undefined) return JSON.parse(text)
    if (bytes !== undefined) return new Uint8Array(Buffer.from(bytes, "hex"))
    if (kind !== undefined) return parseTypedLiteral(kind, inner!)
    if (literal !== undefined) return parseLiteral(literal)
    if (punctuation !== "[" || depth >= MAX_DEPTH) throw new ParseError(`it cannot be read at character ${this.#offset}`)
    return this.#items(depth)
  }

  #items(depth: number): Tuple.Tuple {
    const items: Array<Tuple.Element> = []
    let token = this.#nextToken()
    if (token[6] === "]") return items
    for (;;) {
      items.push(this.#element(token, depth + 1))
      const [, , , , , , punctuation] = this.#nextToken()
      if (punctuation === "]") return items
      if (punctuation !== ",") throw new ParseError(`a comma is missing at character ${this.#offset}`)
      token = this.#nextToken()
    }
  }
}

const parseLiteral = (text: string): Tuple.Element => {
  if (/^-?\d+$/.test(text) && text !== "-0" && !Number.isSafeInteger(Number(text))) return BigInt(text)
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
  const bytes = new Uint8Array(Buffer.from(inner, "hex"))
  const length = kind === "uuid" ? 16 : 12
  if (bytes.length !== length || inner.length !== 2 * length) {
    throw new ParseError(`${kind}(...) takes ${2 * length} hexadecimal digits`)
  }
  if (kind === "uuid") return new Tuple.Uuid(bytes)
  return new Tuple.Versionstamp(bytes.slice(0, 10), new DataView(bytes.buffer).getUint16(10))
}

/** The element that a text stands for, or what is wrong with it. */
export const parseElement = (text: string): Result.Result<Tuple.Element, string> =>
  Result.try({
    try: () => {
      if (typeof text !== "string" || text.length > MAX_INPUT_CHARS) throw new ParseError("it is too long")
      return new ElementParser(text).parse()
    },
    catch: (thrown) => thrown instanceof ParseError ? thrown.message : "it cannot be read"
  })

/**
 * The same of what people type: a text that is none of the forms is a string. So is a number that `textOf` would write
 * differently, or the id `1.0` would name the job `1`.
 */
export const parseElementArgument = (text: string): Tuple.Element => {
  const element = Result.getOrElse(parseElement(text), () => text)
  return (typeof element === "number" || typeof element === "bigint") && formatElement(element) !== text ? text : element
}

/** The text of a server's address: `Cart ["ada"]`. */
export const formatAddress = (name: string, tuid: Tuple.Tuple): string => `${sanitizeText(name)} ${formatElement(tuid)}`
