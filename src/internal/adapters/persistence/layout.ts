/**
 * The keys of Effect's persistence interfaces. Persisted queues are job types, and have no keys here.
 *
 * The interfaces accept any string as a name, but a store key is short and must be valid UTF-8. A name is therefore
 * escaped or replaced by its digest.
 */
import { hash } from "node:crypto"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"

/** Maximum size of a stored value, in bytes. A value is written in one transaction, together with its keys. */
const MAX_VALUE_BYTES = 8_000_000

/** Maximum number of UTF-16 code units of a name that a store key contains. */
export const HEAD_LENGTH = 256

const TIME_BYTES = 8

export interface Entry {
  /** Milliseconds since the epoch, or `Infinity`. */
  readonly expiresAt: number
  readonly contents: Uint8Array
}

export const Persistence = Table.space(Table.Library, "v", [], "Effect's persistence interfaces")

/** The start of a key, and the digest of the whole key if it is longer. */
const KEY_COLUMNS = [Key.string("head"), Key.element("digest")] as const

export const Keys = Table.make(Persistence, "key", {
  key: KEY_COLUMNS,
  value: Value.chunked(Value.custom(
    (rest: string) => new Uint8Array(Buffer.from(rest, "utf16le")),
    (bytes) => decodeText(bytes, "utf16le")
  )),
  about: "The keys of the `KeyValueStore`. The value is the text that follows the head."
})

export const Values = Table.make(Persistence, "value", {
  key: KEY_COLUMNS,
  value: Value.chunked(Value.bytes),
  about: "The values of the `KeyValueStore`."
})

export const Entries = Table.make(Persistence, "entry", {
  key: [Key.element("store"), Key.element("digest")],
  value: Value.chunked(Value.custom<Entry>(
    ({ contents, expiresAt }) => Bytes.concat(Bytes.encodeFloat64(expiresAt), contents),
    (bytes) =>
      bytes.length < TIME_BYTES
        ? undefined
        : { expiresAt: Bytes.viewAt(bytes, 0).getFloat64(0), contents: bytes.subarray(TIME_BYTES) }
  )),
  about: "The entries of caches and of the rate limiter, each with its expiry time."
})

export const Expiries = Table.make(Persistence, "expiry", {
  key: [Key.number("expiry time"), Key.element("store"), Key.element("digest")],
  value: Value.empty,
  about: "The expiry index of those entries."
})

/** Hashes the code units of a string, so that strings with different lone surrogates have different digests. */
export const digestOf = (text: string): Uint8Array =>
  new Uint8Array(hash("sha256", Buffer.from(text, "utf16le"), "buffer"))

/** Returns a tuple element that identifies a name. It is the name itself if that fits in a key. */
export const nameToElement = (name: string): string | Uint8Array =>
  name.length <= HEAD_LENGTH && name.isWellFormed() ? name : digestOf(name)

/**
 * Returns the head of a key. Each surrogate is escaped on its own, even in a pair, so the head of a prefix is a prefix of
 * the key's head.
 */
export const headOf = (key: string): string =>
  key.slice(0, HEAD_LENGTH).replace(/[%\ud800-\udfff]/g, (unit) => `%${unit.charCodeAt(0).toString(16)};`)

export const unescapeHead = (head: string): string =>
  head.replace(/%([0-9a-f]+);/g, (_, code: string) => String.fromCharCode(Number.parseInt(code, 16)))

/** Returns the range of the keys whose heads start with the head of `prefix`. */
export const headRange = (tenant: Uint8Array, table: typeof Keys | typeof Values, prefix: string): Tuple.KeyRange =>
  // A head has no surrogates, so this character sorts after all that it can contain.
  table.in(tenant, []).bounds({ from: [headOf(prefix)], before: [`${headOf(prefix)}\u{10ffff}`] })

export const decodeText = (bytes: Uint8Array, encoding: "utf8" | "utf16le"): string =>
  Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString(encoding)

/** Quotes the start of a name for an error message. */
export const formatName = (name: string): string => JSON.stringify(name.length > 100 ? `${name.slice(0, 100)}…` : name)

/** Returns why a value of this size cannot be stored, or `undefined` if it can. */
export const validateSize = (bytes: number): string | undefined =>
  bytes > MAX_VALUE_BYTES
    ? `it has ${bytes} bytes, and the limit is ${MAX_VALUE_BYTES}. Split the value, or store it elsewhere`
    : undefined
