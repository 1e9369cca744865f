/** Adds to the rows of a fixture all that a later release may add without a new format (decision 33). */
import { Result } from "effect"
import { type Backend, Tuple } from "effect-dgen"
import { packValue, unpackValue } from "../../../src/internal/base/encoding/codec.ts"
import { JobRows } from "../../../src/internal/jobs/storage/row.ts"
import { decodeHeader } from "../../../src/internal/queue/itemHeader.ts"
import { DeadLetterRows, QueueItems } from "../../../src/internal/queue/layout.ts"
import { Agendas } from "../../../src/internal/server/storage/agenda/row.ts"
import { Timers } from "../../../src/internal/server/storage/agenda/timerRows.ts"
import { Headers, LockedMessages } from "../../../src/internal/server/storage/layout/layout.ts"
import { makeLocator } from "../../../src/internal/store/table/catalog.ts"
import type * as Table from "../../../src/internal/store/table/table.ts"
import * as Chunks from "../../../src/internal/store/transaction/operations/chunks.ts"
import { TABLES } from "../../../src/internal/tools/admin/check/catalog.ts"
import { States } from "../../../src/internal/workflows/storage/layout.ts"
import * as Dump from "./dump.ts"
import { readDumps } from "./fixtures.ts"

// --- fields ---

/** Every type that can be stored. With these, each array has more than 15 elements and so a longer header. */
const FIELDS = [Uint8Array.of(0, 255), null, true, 7, -70_000, 0.5, "text", "\ud800", [1, [null]], { updatedAt: 1 }]

const unpack = (bytes: Uint8Array): any => Result.getOrThrow(unpackValue(bytes))

/** Appends `FIELDS` to the array at `offset`, after its `known` fields. */
const append = (bytes: Uint8Array, known: number, offset = 0): Uint8Array => {
  const stored = unpack(bytes.subarray(offset))
  const padded = Array.from({ length: known }, (_, index) => stored[index] ?? null)
  return Uint8Array.from(Buffer.concat([bytes.subarray(0, offset), packValue([...padded, ...FIELDS])]))
}

export const extendHeader = (bytes: Uint8Array): Uint8Array => append(bytes, 8, 22)

const extendMessage = (bytes: Uint8Array, offset = 0) => append(bytes, 13, offset)

const withMessage = <A extends { readonly message: Uint8Array }>(value: A): A => ({
  ...value,
  message: extendMessage(value.message)
})

const rewrite = <V>(table: Table.Table<any, any, V>, change: (value: V) => V) =>
  [table, (bytes: Uint8Array) => table.value.encode(change(table.value.decode(bytes)!))] as const

const EXTENSIONS = new Map<Table.AnyTable, (bytes: Uint8Array) => Uint8Array>([
  [Headers, extendHeader],
  [QueueItems, (bytes) => extendMessage(bytes, decodeHeader(bytes).length)],
  [LockedMessages, extendMessage],
  rewrite(DeadLetterRows, withMessage),
  rewrite(Timers, withMessage),
  rewrite(Agendas, (agenda) => ({ ...agenda, timers: agenda.timers.map(withMessage) })),
  [JobRows, (bytes) => {
    const fields = unpack(bytes)
    const named = FIELDS.flatMap((field, index) => [`added${index}`, field])
    return packValue([...fields.slice(0, -1), [...named, ...fields.at(-1)], ...FIELDS])
  }],
  [States, (bytes) => packValue({ updatedAtMost: 1, ...unpack(bytes), added: FIELDS })]
])

const extendRows = (table: Table.AnyTable | undefined, rows: Array<Backend.KeyValue>): Array<Backend.KeyValue> => {
  const extend = table && EXTENSIONS.get(table)
  if (extend === undefined) return rows
  if (!table!.value.isChunked) return rows.map(({ key, value }) => ({ key, value: extend(value) }))
  const chunks: Array<Backend.KeyValue> = []
  for (const stored of Chunks.assemble(rows)) {
    Chunks.split(Chunks.keyOf(stored), extend(stored.bytes), (key, value) => chunks.push({ key, value }))
  }
  return chunks
}

// --- tables ---

/** They sort before, between and after the known tables. */
const NAMES = ["!added", "l-added", "~added"]

/** A single row, one that looks like a step of a workflow, a first chunk of two, and a key that is not a tuple. */
const rowsOfNewTable = (prefix: Uint8Array): Array<Backend.KeyValue> => [
  { key: prefix, value: new Uint8Array(0) },
  { key: Tuple.pack(["name", 1, 1, 1], prefix), value: packValue({ at: 1 }) },
  { key: Tuple.pack([1, 2], prefix), value: Uint8Array.of(0xc1) },
  { key: Uint8Array.of(...prefix, 0xfe), value: Uint8Array.of(1) }
]

const locate = makeLocator(TABLES)

/** Adds tables to each space that has rows: the tenant, each definition, server, job type, execution and so on. */
const newTables = (rows: ReadonlyArray<Backend.KeyValue>): Array<Backend.KeyValue> => {
  const tenant = Dump.prefixOf(rows[0]!.key)
  const prefixes = new Set(["r", "audit"].map((name) => Dump.escape(Tuple.pack([1, name], tenant))))
  for (const { path, table } of rows.flatMap(({ key }) => locate(tenant, key) ?? [])) {
    for (let space: Table.AnySpace | undefined = table.space; space !== undefined; space = space.parent) {
      prefixes.add(Dump.escape(Tuple.pack(space.elements(path.slice(0, space.depth)), tenant)))
    }
  }
  return [...prefixes].flatMap((prefix) =>
    NAMES.flatMap((name) => rowsOfNewTable(Tuple.pack([name], Dump.unescape(prefix))))
  )
}

export const isAdded = ({ key }: Backend.KeyValue): boolean => NAMES.some((name) => Buffer.from(key).includes(name))

const extendDirectory = (rows: Array<Backend.KeyValue>): Array<Backend.KeyValue> => {
  const byTable = Map.groupBy(rows, ({ key }) => Dump.tableOf(key))
  if (!byTable.has(Headers)) return rows
  return [...newTables(rows), ...[...byTable].flatMap(([table, own]) => extendRows(table, own))]
}

/** Returns the dumps of the current fixture, with additions in the tenants that have servers. */
export const readExtendedDumps = (): Array<string> =>
  readDumps().map((dump) => Dump.format([...Dump.byDirectory(Dump.parse(dump)).values()].flatMap(extendDirectory)))
