/**
 * A store's rows as text. A line with a key prefix begins each directory. Any other line is a key without that prefix, a tab
 * and the value. Bytes that are not printable are written as `%XX`, and a long run of the letter x as `%{length}`.
 */
import type { Backend } from "effect-dgen"
import { makeLocator } from "../../../src/internal/store/table/catalog.ts"
import { TABLES } from "../../../src/internal/tools/admin/check/catalog.ts"

/** The process id and the first version of the store that is dumped. Both are easy to find in a row. */
export const PROCESS_ID = Buffer.from("<<the process>>.")
export const FIRST_VERSION = 0x5eed_0000_0000

export const escape = (bytes: Uint8Array): string =>
  Buffer.from(bytes).toString("latin1")
    .replace(/[^!-$&(-~]/g, (byte) => `%${Buffer.from(byte, "latin1").toString("hex").toUpperCase()}`)
    .replace(/x{20,}/g, (run) => `%{${run.length}}`)

export const unescape = (text: string): Uint8Array =>
  Uint8Array.from(Buffer.from(
    text.replace(
      /%\{(\d+)\}|%(..)/g,
      (_, length, hex) => length === undefined ? String.fromCharCode(parseInt(hex, 16)) : "x".repeat(Number(length))
    ),
    "latin1"
  ))

/** A directory's prefix is a packed integer. The keys of the directory table have a prefix of one byte. */
export const prefixOf = (key: Uint8Array): Uint8Array => key.subarray(0, key[0] === 0xfe ? 1 : key[0]! - 0x13)

export const byDirectory = (rows: ReadonlyArray<Backend.KeyValue>) =>
  Map.groupBy(rows, ({ key }) => escape(prefixOf(key)))

const formatRow = ({ key, value }: Backend.KeyValue) =>
  `${escape(key.subarray(prefixOf(key).length))}\t${escape(value)}\n`

export const format = (rows: ReadonlyArray<Backend.KeyValue>): string =>
  Array.from(byDirectory(rows), ([prefix, own]) => `${prefix}\n${own.map(formatRow).join("")}`).join("\n")

export const parse = (dump: string): Array<Backend.KeyValue> =>
  dump.split("\n\n").flatMap((directory) => {
    const [prefix, ...lines] = directory.split("\n").filter((line) => line !== "")
    return lines.map((line) => line.split("\t")).map(([key, value]) => ({
      key: unescape(prefix! + key),
      value: unescape(value!)
    }))
  })

const locate = makeLocator(TABLES)

/** Names a table by the constants of its space and its own, as in `j/watch/pending`. */
export const nameOf = ({ name, space }: typeof TABLES[number]): string => [...space.name, ...name].join("/")

export const tableOf = (key: Uint8Array) => locate(prefixOf(key), key)?.table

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
  ["id", `()${PROCESS}%00(?!%FF)${BYTE}{3}(?:%00%0[1-9])?`],
  ["id", `()${PROCESS}${TUPLE_BYTE}{4}(?:%00%FF%0[1-9])?`],
  ["id", `()${PROCESS_ID.toString("hex")}[0-9a-f]{8}`],
  // Versions: in a versionstamp, as a tuple element, as a float64, as a counter, in hexadecimal and in decimal.
  ["version", `()%00%00\\^%ED%00%00${BYTE}{6}`],
  ["version", `()%1A\\^%ED%00%00${BYTE}{2}`],
  ["version", `()%CBB%D7%BB@%00${BYTE}{3}`],
  ["version", `(\t)${BYTE}{2}%00%00%ED\\^%00%00$`],
  ["version", `()0000${FIRST_VERSION.toString(16).slice(0, 8)}[0-9a-f]{4}`],
  ["version", `()${String(FIRST_VERSION).slice(0, 11)}\\d{4}`],
  // The nonces of events and of dependents are hashes of attempt ids.
  ["nonce", `((?:event|order|deletion%00%02failing)%003<version>\t)${BYTE}{8}`],
  ["nonce", `(%92<version>)%CB${BYTE}{8}`],
  ["nonce", `((?:dependents|outcome)%00<version>)(?:%19${BYTE}{5}|%1A${BYTE}{6})`],
  ["nonce", `(trimmed%00\t<version>)${BYTE}{8}`],
  // So is the incarnation in a header, which only the indexes, the length of the history and a packed state follow.
  ["incarnation", `(%02header%00\t.*?)(?:%CBA${BYTE}{7}|%D2${BYTE}{4})(?=$|%90|%C0|%91%A[78]first@1)`],
  ["span", "(trace%93%D9%20)[0-9a-f]{32}%B0[0-9a-f]{16}"],
  ["machine", `(hostname).*pid.*(?=%ADstartedMillis)`],
  // The counters of watch keys, the heartbeat counter of a host.
  ["count", `(%02watch%00.*\t)${BYTE}(?:%00){7}$`],
  ["count", `(^%15%01%02h%00.*\t%94)${BYTE}`],
  // The longest backlog and the longest wait, the fifth and sixth counters of the activity, depend on when they are sampled.
  ["backlog", `(^%15%01%02r%00%17.*\t${BYTE}{32})${BYTE}{16}`],
  ["count", `(^%15%01%02w%00.*\t)${BYTE}(?:%00){7}$`],
  ["count", `(%A8sequence)${BYTE}`],
  // A parent can need one more run before it stays suspended.
  ["runs", `(%02Checkout%00%02state%00.*%A8revision)${BYTE}`],
  ["runs", `(%02Checkout%00%00%02count%00.*\t)${BYTE}`],
  // The times of a projection's last retry and of a short run's end, and the wording of the library's errors.
  ["time", `(%AAtimeMillis%CB)${BYTE}{8}`],
  ["time", `(%02checkpoint%00\t.*<version>%CB)${BYTE}{8}`],
  ["text", "(%02problem%00.*\t%02\\w+%00%02).*?(?=%00)"],
  ["text", "(%02unloadable%00.*%A5error).*(?=%ABfirstMillis)"],
  ["text", "(%A7problem%8.%A4kind.*?%A7message).*"],
  // The version of the rules of workflows, which any release may raise.
  ["rules", "(%A5rules)%0[2-9]"],
  // The slot of a commit marker, and the id of a probe.
  ["number", `(%02commit%00)(?:%14|%15${BYTE})`],
  ["random", "(^%15%01%02p%00%01).*(?=%00%02probe)"]
].map(([name, pattern]) => ({ name, pattern: new RegExp(pattern!, "gm") }))

/** Returns the lines of a dump with placeholders for its variable parts, in an order that does not depend on them. */
export const normalize = (dump: string): Array<string> =>
  [
    ...new Set(
      VARIABLE_PARTS.reduce((text, { name, pattern }) => text.replace(pattern, `$1<${name}>`), dump).split("\n")
    )
  ].sort()
