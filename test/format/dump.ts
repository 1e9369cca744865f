/**
 * A tenant's rows as text. A line is a key without the tenant's prefix, a tab and the value. Bytes that are not printable
 * are written as `%XX`, and a long run of the letter x as `%{length}`.
 */
import type { Backend } from "effect-dgen"

/** The process id and the first version of the store that is dumped. Both are easy to find in a row. */
export const PROCESS_ID = Buffer.from("<<the process>>.")
export const FIRST_VERSION = 0x5eed_0000_0000

const escape = (bytes: Uint8Array): string =>
  Buffer.from(bytes).toString("latin1")
    .replace(/[^!-$&-~]/g, (byte) => `%${Buffer.from(byte, "latin1").toString("hex").toUpperCase()}`)
    .replace(/x{20,}/g, (run) => `%{${run.length}}`)

const unescape = (text: string): Uint8Array =>
  Uint8Array.from(Buffer.from(
    text.replace(
      /%\{(\d+)\}|%(..)/g,
      (_, length, hex) => length === undefined ? String.fromCharCode(parseInt(hex, 16)) : "x".repeat(Number(length))
    ),
    "latin1"
  ))

export const format = (prefix: Uint8Array, rows: ReadonlyArray<Backend.KeyValue>): string =>
  rows.map(({ key, value }) => `${escape(key.subarray(prefix.length))}\t${escape(value)}\n`).join("")

export const parse = (prefix: Uint8Array, dump: string): Array<Backend.KeyValue> =>
  dump.split("\n").filter((line) => line !== "").map((line) => {
    const [key, value] = line.split("\t").map(unescape)
    return { key: Uint8Array.of(...prefix, ...key!), value: value! }
  })

/** Matches one escaped byte, outside a tuple and inside one. */
const BYTE = "(?:%..|[^%])"
const TUPLE_BYTE = `(?:%00%FF|${BYTE})`

const PROCESS = escape(PROCESS_ID)

/**
 * The parts of a dump that depend on the machine, or on the number and order of background transactions. The first group
 * of a pattern is kept.
 */
const VARIABLE_PARTS = [
  // Ids of transactions and attempts: as a string, as bytes, as a tuple element, and in hexadecimal.
  ["id", `(%A7version)%B.${PROCESS}.*(?=%A5error)`],
  ["id", `()${PROCESS}%00%00${BYTE}{2}(?:%00%0[1-9])?`],
  ["id", `()${PROCESS}${TUPLE_BYTE}{4}(?:%00%FF%0[1-9])?`],
  ["id", `()${PROCESS_ID.toString("hex")}[0-9a-f]{8}`],
  // Versions: in a versionstamp, as a tuple element, as a float64, in hexadecimal and in decimal.
  ["version", `()%00%00\\^%ED%00%00${BYTE}{6}`],
  ["version", `()%1A\\^%ED%00%00${BYTE}{2}`],
  ["version", `()%CBB%D7%BB@%00${BYTE}{3}`],
  ["version", `()0000${FIRST_VERSION.toString(16).slice(0, 8)}[0-9a-f]{4}`],
  ["version", `()${String(FIRST_VERSION).slice(0, 11)}\\d{4}`],
  // The nonces of events and of dependents are hashes of attempt ids.
  ["nonce", `((?:event|order)%003<version>\t)${BYTE}{8}`],
  ["nonce", `(%92<version>)%CB${BYTE}{8}`],
  ["nonce", `(dependents%00<version>)(?:%19${BYTE}{5}|%1A${BYTE}{6})`],
  // So is the incarnation in a header, which only the indexes and the length of the history follow.
  ["incarnation", `(%02header%00\t.*?)(?:%CBA${BYTE}{7}|%D2${BYTE}{4})(?=(?:%91%A7first@1${BYTE}?)?$)`],
  ["span", "(trace%93%D9%20)[0-9a-f]{32}%B0[0-9a-f]{16}"],
  ["machine", `(hostname).*pid.*(?=%ADstartedMillis)`],
  // The counters of watch keys, the heartbeat counter of a host.
  ["count", `(%02watch%00.*\t)${BYTE}(?:%00){7}$`],
  ["count", `(^%15%01%02h%00.*\t%94)${BYTE}`],
  // The longest wait in a queue, which is the sixth counter of the activity.
  ["wait", `(^%15%01%02r%00%17.*\t${BYTE}{40})${BYTE}{8}`],
  ["reconciler", "(^%15%01%02reconciler%00\t).*"]
].map(([name, pattern]) => ({ name, pattern: new RegExp(pattern!, "gm") }))

/** Returns the lines of a dump with placeholders for its variable parts, in an order that does not depend on them. */
export const normalize = (dump: string): Array<string> =>
  VARIABLE_PARTS.reduce((text, { name, pattern }) => text.replace(pattern, `$1<${name}>`), dump).split("\n").sort()
