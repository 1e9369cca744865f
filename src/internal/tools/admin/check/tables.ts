/**
 * The first phase of `Admin.tenants.check`, which scans all keys of the library page by page. The declarations of the
 * tables reveal unknown keys, values that cannot be decoded and missing chunks. Each intact row is then passed to the
 * rules of its table, which look for the other rows that it requires.
 *
 * The first element of a key names its owner: `s` a server, `d` a definition, `j` a job type, `e` event logs, and `a`
 * outboxes.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackLeading } from "../../../base/encoding/tuple/reader.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { type Location, makeLocator } from "../../../store/table/catalog.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { formatAddress, printElement } from "../display/tupleSyntax.ts"
import { RULES, TABLES } from "./catalog.ts"
import type { CheckPage, Finding, FindingKind } from "./finding.ts"
import { PAGE_BYTES, sizeOfRows } from "./rows.ts"

const locate = makeLocator(TABLES)

const rulesByTable = Map.groupBy(RULES, ({ table }) => table)

/** Maximum number of key elements in a finding. */
const MAX_ELEMENTS = 10

/** The position of a secondary index's key in a stored key. A finding ends before it, because it can be secret. */
const INDEX_KEY_POSITION = 5

/** Returns the object that owns a key, and the key's remaining elements. Bytes that are not a tuple are one element. */
const describeKey = (library: Uint8Array, key: Uint8Array) => {
  const elements: Array<Tuple.Element> = []
  for (let offset = library.length; offset < key.length && elements.length < MAX_ELEMENTS;) {
    const found = unpackLeading(key, offset, 1)
    elements.push(found === undefined ? new Uint8Array(key.subarray(offset)) : found.elements[0]!)
    offset = found?.offset ?? key.length
  }
  const isIndexEntry = elements[0] === "d" && elements[2] === "index"
  const isServerIndexKey = elements[0] === "s" && elements[3] === "indexKey"
  const indexKeyAt = isIndexEntry || isServerIndexKey ? INDEX_KEY_POSITION : undefined
  const owner = (scope: Finding["scope"], subject: string, length: number) => ({
    scope,
    subject,
    rest: printElement(elements.slice(length, indexKeyAt))
  })
  const [kind, name, tuid] = elements
  if (kind === "j" && name !== undefined) return owner("jobs", printElement(name), 2)
  if (typeof name !== "string") return owner("tenant", "", 0)
  if (kind === "s" && Key.tuid.is(tuid!)) return owner("server", formatAddress(name, tuid), 3)
  const isOutbox = kind === "a"
  const isEventLog = kind === "e" && (elements[2] === "log" || elements[2] === "killed")
  const isPerServer = isOutbox || isEventLog
  if (isPerServer && Key.tuid.is(elements[3]!)) return owner("server", formatAddress(name, elements[3]), 2)
  return kind === "d" || kind === "e" || kind === "a" ? owner("definition", name, 2) : owner("tenant", "", 0)
}

/** Consecutive stored rows of one table under one prefix, or one row with an unknown key. */
interface Run {
  readonly location: Location | undefined
  readonly stored: Array<KeyValue>
}

const splitIntoRuns = (tenant: Uint8Array, stored: ReadonlyArray<KeyValue>): ReadonlyArray<Run> => {
  const runs: Array<Run> = []
  for (const row of stored) {
    const location = locate(tenant, row.key)
    const last = runs.at(-1)
    const isSame = location && last?.location?.table === location.table &&
      Tuple.equalsBytes(last.location.rows.prefix, location.rows.prefix)
    if (isSame) last.stored.push(row)
    else runs.push({ location, stored: [row] })
  }
  return runs
}

/** Decodes the last run of a full page. Returns its rows, and the key at which the next page begins. */
const decodeLastRun = Effect.fnUntraced(function*(tx: Attempt, { rows, table }: Location, stored: Run["stored"]) {
  // A large value is split into chunks, one per row, and the page may end among them. The next page then begins with
  // that value. If it is the first of the run, it is read whole now.
  let decoded = rows.decode(stored, "partial")
  if (decoded.length === 0) decoded = yield* rows.range(tx, { begin: stored[0]!.key, limit: 1, snapshot: true })
  // A table of raw keys and values without rules, such as a server's state, has nothing to check here. It can have very
  // many rows, so the rest of it is skipped.
  const isOpaque = table.value === Value.bytes && table.columns[0]?.isRaw === true && !rulesByTable.has(table)
  const next = isOpaque ? Ranges.endOf(rows.prefix) : Cursor.decode(rows.cursorAfter(decoded.at(-1)!), rows.prefix)
  return [decoded, next] as const
})

/** Checks one page of the library's keys. The page ends early once its rules have `PAGE_BYTES` to read. */
export const checkTables = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  maxRows: number
): Effect.fn.Return<CheckPage> {
  const limit = tx.pageSize(maxRows)
  const library = Table.Library.prefix(tx.prefix, [])
  const stored = yield* tx.getRange(from ?? library, Ranges.endOf(library), { limit, snapshot: true })
  let next = stored.length < limit ? undefined : keyAfter(stored.at(-1)!.key)
  // The rules run concurrently, so each row has a list of its own, which keeps the findings in key order.
  const findings: Array<Array<Finding>> = []
  const reporter = (key: Uint8Array) => {
    const own: Array<Finding> = []
    findings.push(own)
    return (kind: FindingKind, problem: string | ((key: string) => string)): void => {
      const { rest, scope, subject } = describeKey(library, key)
      own.push({ kind, scope, subject, problem: typeof problem === "string" ? problem : problem(rest) })
    }
  }
  const checks: Array<Effect.Effect<void>> = []
  let bytesOfRules = 0
  const checkRow = ({ path, table }: Location, row: Table.Row<Tuple.Tuple, unknown>) => {
    const report = reporter(row.rawKey)
    if (row.damage) return report(row.damage.kind, (key) => `the row ${key} is damaged: ${row.damage.problem}`)
    const expect = (holds: Effect.Effect<boolean>, kind: FindingKind, problem: string) =>
      Effect.map(holds, (isTrue) => isTrue ? undefined : report(kind, problem))
    for (const { apply, bytesRead } of rulesByTable.get(table) ?? []) {
      bytesOfRules += bytesRead(row.value)
      checks.push(Effect.suspend(() => apply(tx, { ...row, path, report, expect })))
    }
  }
  const runs = splitIntoRuns(tx.prefix, stored)
  page: for (const run of runs) {
    const { location } = run
    if (location === undefined) {
      reporter(run.stored[0]!.key)(
        "unknown",
        (key) => `unknown key ${key}`
      )
      continue
    }
    const [rows, after] = next !== undefined && run === runs.at(-1)
      ? yield* decodeLastRun(tx, location, run.stored)
      : [location.rows.decode(run.stored), next]
    next = after
    for (const row of rows) {
      if (bytesOfRules > PAGE_BYTES) {
        next = row.rawKey
        break page
      }
      checkRow(location, row)
    }
  }
  yield* allReads(checks)
  const passed = stored.filter(({ key }) => next === undefined || Tuple.compareBytes(key, next) < 0)
  const kinds = passed.map(({ key }) => unpackLeading(key, library.length, 1)?.elements[0])
  const count = (...names: Array<unknown>) => kinds.filter((kind) => names.includes(kind)).length
  const checked = { rows: passed.length, definitions: count("d", "e", "a"), jobs: count("j") }
  return { findings: findings.flat(), checked, bytes: sizeOfRows(stored), next }
})
