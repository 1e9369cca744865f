/**
 * The SQL fragments from which the operators' views (`views.ts`) are built. The store's tables hold only binary keys
 * and MessagePack values, which nobody can read in a SQL client. These fragments walk the keys like a tree of folders
 * and decode the values, so that a view can show rows such as servers and jobs.
 *
 * A stored key is a packed tuple: a tenant's prefix, a letter for the kind of object, a name, and further elements.
 * Appending the byte `FF` to a prefix gives the end of all keys under it, and appending `ZERO` to a key gives the next
 * key. Arguments are SQL expressions, and positions in SQL start at 1.
 */
import * as Tuple from "../../../../Tuple.ts"
import { packValue } from "../../../base/encoding/codec.ts"
import { pathKey } from "../../shared/directory.ts"
import { bytesSql, FF, ZERO } from "./decodeFunctions.ts"
import { entries } from "./hotValues.ts"
import { longKeysBetween } from "./readFunctions.ts"

/** Builds the key that extends the expression `prefix` by constant elements. */
export const key = (prefix: string, ...elements: Tuple.Tuple): string =>
  `(${prefix} || ${bytesSql(Tuple.pack(elements))})`

/** Builds a query for the rows from `begin` to `end`, in `data` and in `long_keys` (keys too long for an index). */
export const rowsSql = (
  schema: string,
  begin: string,
  end: string,
  limit: string | number = "ALL"
): string => `((SELECT d.key, d.value FROM ${entries(schema)} d WHERE d.key >= ${begin} AND d.key < ${end}
    ORDER BY d.key LIMIT ${limit}) UNION ALL
  (SELECT d.key, d.value FROM ${schema}.long_keys d WHERE ${
    longKeysBetween(begin, end)
  } ORDER BY d.prefix, d.key LIMIT ${limit}))`

/** The size of the row `r`. PostgreSQL knows the length of a large value without reading it. */
export const ROW_BYTES = "length(r.key) + COALESCE(length(r.value), 0)"

/** The MessagePack header of an array with one element. */
const ARRAY_OF_ONE = bytesSql([0x91])

/** MessagePack's code of `true`. */
const TRUE = bytesSql([0xc3])

/**
 * Returns the builders for a quoted schema name. The views refer to their SQL aliases: `r` is a stored row, `t` a
 * tenant and `n` a name.
 */
export const makeBuilders = (schema: string) => {
  const firstRow = (begin: string, end: string) =>
    `(SELECT * FROM ${rowsSql(schema, begin, end, 1)} r ORDER BY r.key LIMIT 1)`
  /** Builds a `FROM` item with all rows `r` under a prefix. */
  const subtree = (prefix: string) => `${rowsSql(schema, prefix, `(${prefix} || ${FF})`)} r`
  /** Builds the value of a key, which is NULL if the key does not exist. */
  const get = (key: string) => `(SELECT r.value FROM ${rowsSql(schema, key, `(${key} || ${ZERO})`, 1)} r LIMIT 1)`
  /**
   * Builds a subquery with a row for each distinct element that follows `prefix`, like a listing of a folder. Its
   * columns are the element as text (`element`, or `name` without quotes), its bytes (`packed`), the `prefix` that ends
   * with it, and the first `key` and `value` under that prefix. `after` is where the search continues after the row
   * `w`. By default, it skips all other keys with the same element.
   *
   * The last condition is always true. It lowers the planner's estimate to one row. The estimates of nested subqueries
   * multiply, and PostgreSQL would otherwise spend seconds on compiling the query.
   */
  const children = (prefix: string, after = `(substr(w.key, 1, w.next) || ${FF})`) => {
    // The recursion `w` walks from one element to the next: it finds the first row `f`, and decodes its element `e`.
    const step = (
      from: string,
      begin: string
    ) => `SELECT f.key, f.value, e.next, e.element FROM ${from} ${firstRow(begin, `(${prefix} || ${FF})`)} f,
        ${schema}.decode_element(f.key, length(${prefix})) e`
    return `LATERAL (WITH RECURSIVE w AS (${step("", `(${prefix} || ${ZERO})`)} UNION ALL ${step("w, LATERAL", after)})
      SELECT w.key, w.value, w.element, ${schema}.to_name(w.element) AS name, substr(w.key, 1, w.next) AS prefix,
        substr(w.key, length(${prefix}) + 1, w.next - length(${prefix})) AS packed
      FROM w WHERE w.element IS NOT NULL AND substr(w.key, 1, length(${prefix})) = ${prefix} OFFSET 0)`
  }
  const paths = bytesSql(pathKey([]))
  /**
   * The tenants `t`, named as in the CLI's `--tenant`. All keys of a tenant start with `t.directory`, and the library's own with
   * `t.prefix`.
   */
  const tenants = `(SELECT CASE WHEN p.path ~ '/|"[[]' OR strpos(p.path, chr(92)) > 0 THEN p.path
          ELSE replace(left(substr(p.path, 3), -2), '","', '/') END AS tenant, p.path, p.value AS directory,
          ${key("p.value", 1)} AS prefix
        FROM (SELECT ${schema}.decode_tuple(substr(c.key, length(${paths}) + 1)) AS path, c.value
          FROM ${children(paths, `(w.key || ${ZERO})`)} c OFFSET 0) p WHERE p.path IS NOT NULL OFFSET 0) t`
  return {
    children,
    /** Builds the condition that a key after `begin` starts with `prefix`. */
    exists: (prefix: string, begin = prefix) => `EXISTS ${firstRow(begin, `(${prefix} || ${FF})`)}`,
    get,
    subtree,
    /**
     * The tenants `t`, each with the names `n` under one letter: "s" for servers (by definition), "d" for the
     * definitions' own rows, "j" for job types and "f" for workflows.
     */
    names: (space: string) => `${tenants}, ${children(key("t.prefix", space))} n`,
    /**
     * Decodes the first `count` fields of a MessagePack array. `numbers[i]` is field `i` if that is a number, and
     * `rest` has the bytes of field `count`, for further decoding.
     */
    fields: (value: string, count: number) => `${schema}.decode_fields(substr(${value}, 1), ${count})`,
    /**
     * Decodes the field `name` of a MessagePack map, as the only field of an array. The name is searched with its length, so
     * that it is not found in a longer name or value.
     */
    fieldOfMap: (value: string, name: string) => {
      const packed = packValue(name)
      const rest = `substr(${value}, position(${bytesSql(packed)} IN ${value}) + ${packed.length})`
      return `${schema}.decode_fields(${ARRAY_OF_ONE} || ${rest}, 1)`
    },
    /** Builds the condition that field `position` of a MessagePack array is `true`. It is never NULL. */
    isTrue: (value: string, position: number) =>
      `(substr((${schema}.decode_fields(substr(${value}, 1), ${position})).rest, 1, 1) = ${TRUE}) IS TRUE`,
    /** Converts epoch milliseconds to a timestamp. */
    time: (millis: string) => `${schema}.to_time(${millis})`,
    count: (number: string) => `${schema}.to_count(${number})`,
    /** Reads and decodes the counter that is stored at a key. */
    counter: (key: string) => `${schema}.decode_counter(${get(key)})`,
    /** A subquery that is evaluated once for each row, and only if its column `v` is used. */
    once: (expression: string) => `LATERAL (SELECT ${expression} AS v OFFSET 0)`,
    tenants
  }
}

/** Builds an expression that converts a formatted element to a number, or to NULL. */
export const toNumber = (element: string): string => `substring(${element} FROM '^[0-9]{1,16}(?:[.][0-9]+)?$')::float8`
