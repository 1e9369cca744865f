/**
 * Finds the table to which a stored key belongs, by matching the key against the columns of every table. The
 * consistency check scans raw keys, and needs the table to decode each row. A _space_ is a key prefix that several
 * tables share (`table.ts`).
 */
import type * as Tuple from "../../../Tuple.ts"
import * as Key from "./key.ts"
import { Rows } from "./rows.ts"
import { type AnySpace, type AnyTable, Table } from "./table.ts"

/** Returns the tables that some modules export. */
export const tablesOf = (modules: ReadonlyArray<object>): ReadonlyArray<AnyTable> => [
  ...new Set(modules.flatMap((module) => Object.values(module).filter((value) => value instanceof Table)))
]

/** The label of a column that matches one element of the name of a space or a table. */
const CONSTANT = ""

const constants = (name: ReadonlyArray<string | number>): Key.Columns =>
  name.map((constant) => Key.kind((element) => element === constant)(CONSTANT))

const spaceColumns = (space: AnySpace | undefined): Key.Columns =>
  space === undefined ? [] : [...spaceColumns(space.parent), ...constants(space.name), ...space.columns]

/** The stored keys of a chunked value end with these columns (`store/transaction/operations/chunks.ts`). */
const CHUNK_COLUMNS = [Key.integer("chunk"), Key.integer("chunks")]

export interface Location {
  readonly table: AnyTable
  /** The key elements of the table's space. */
  readonly path: Tuple.Tuple
  readonly rows: Rows<Tuple.Tuple, unknown>
}

/**
 * Returns a function that finds the rows to which a key of a tenant belongs. A key that lies in a table's range belongs to
 * it even if it does not match the columns, because the table's readers meet it as a damaged row.
 */
export const makeLocator = (tables: ReadonlyArray<AnyTable>) => {
  const patterns = tables.map((table) => ({
    table,
    prefix: [...spaceColumns(table.space), ...constants(table.name)],
    rest: table.value.isChunked ? [...table.columns, ...CHUNK_COLUMNS] : table.columns
  }))
  let latest = patterns.slice(0, 1)
  return (tenant: Uint8Array, key: Uint8Array): Location | undefined => {
    let damaged: Location | undefined
    // Consecutive keys usually belong to one table.
    for (const pattern of [...latest, ...patterns]) {
      const { prefix, rest, table } = pattern
      const found = Key.unpack(prefix, key, tenant.length)
      if (found === undefined) continue
      // A table without a name shares its prefix with the other tables of its space. Its first column tells them apart.
      if (table.name.length === 0 && Key.unpack(rest.slice(0, 1), key, found.offset) === undefined) continue
      const path = found.elements.filter((_, index) => prefix[index]!.label !== CONSTANT)
      const location = { table, path, rows: new Rows(table, key.subarray(0, found.offset)) }
      if (Key.unpackAll(rest, key, found.offset) !== undefined) {
        latest = [pattern]
        return location
      }
      damaged = location
    }
    return damaged
  }
}
