/**
 * Merges and applies writes in SQL. With `transactWith`, the application calls this library inside its own PostgreSQL
 * transaction, and no code of the library runs at its COMMIT. The writes therefore wait in tables, as arrays of the SQL
 * type `mutation` (`stagedWrites.ts`, `pendingCommits.ts`). This file defines that type and its functions.
 *
 * `op` is the `op` of a `Mutation` (`Backend.ts`). `value` is the value, the operand of an add or the end of a cleared
 * range. `stamp` is the offset of a _versionstamp_: bytes of the key or value that the commit replaces with its
 * version. In the SQL, `w` is one mutation, `n` its position, and the prefix `a_` marks an argument.
 */
import { MAX_INDEXED_KEY_BYTES } from "../common/partitions.ts"
import { MERGE_SIGNATURE, REQUEST_SIGNATURE, SPECULATION_SIGNATURE } from "./commitSignatures.ts"
import { names } from "./parameters.ts"

/** The bounds of a `coarseRange` are cut to this many bytes, so that several fit in a page of a GiST index. */
const COARSE_KEY_BYTES = 500

/**
 * Builds a _coarse range_: a key range whose bounds are truncated, because long keys do not fit in an index. If two key
 * ranges overlap, their coarse ranges overlap too, so a search by coarse ranges misses nothing.
 */
export const coarseRange = (schema: string, begin: string, end: string): string =>
  `${schema}.key_range(substring(${begin} FOR ${COARSE_KEY_BYTES}), substring(${end} FOR ${COARSE_KEY_BYTES}), '[]')`

/**
 * Builds the range of the keys that the mutation `w` can write. The placeholder of a versionstamp is greater than every
 * versionstamp.
 */
export const writtenRange = (
  schema: string
): string => `CASE w.op WHEN 'clearRange' THEN ${schema}.key_range(w.key, w.value)
    WHEN 'versionstampedKey' THEN ${schema}.key_range(substring(w.key FOR w.stamp), w.key, '[]')
    ELSE ${schema}.key_range(w.key, w.key, '[]') END`

/** Builds the coarse ranges of the keys that an array of mutations can write. */
export const writtenKeys = (
  schema: string,
  writes: string
): string => `(SELECT COALESCE(range_agg(${coarseRange(schema, "lower(r.keys)", "upper(r.keys)")}), '{}')
    FROM (SELECT ${writtenRange(schema)} keys FROM unnest(${writes}) w) r)`

/** Builds an array of the mutations in the column `writes` of the rows `r` that satisfy `condition`, in order. */
export const collectWrites = (
  schema: string,
  table: string,
  condition: string,
  order: string
): string => `ARRAY(SELECT (w.op, w.key, w.value, w.stamp)::${schema}.mutation FROM ${table} r, unnest(r.writes) WITH ORDINALITY w
    WHERE ${condition} ORDER BY ${order}, w.ordinality)`

/**
 * Defines `merge_writes`, which reduces a sequence of mutations to an equivalent one: the range clears, then the last
 * set or clear of each key, then the sum of each key's later adds. `apply_commit` applies writes in this order.
 */
const mergeWritesFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.merge_writes(a_writes ${schema}.mutation[]) RETURNS ${schema}.mutation[] LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
  IF cardinality(a_writes) < 2 THEN RETURN a_writes; END IF;
  RETURN (WITH w AS MATERIALIZED (SELECT * FROM unnest(a_writes) WITH ORDINALITY w (op, key, value, stamp, n)),
    clears AS MATERIALIZED (SELECT * FROM w WHERE w.op = 'clearRange'),
    points AS (SELECT w.*, COALESCE(max(w.n) FILTER (WHERE w.op <> 'add') OVER (PARTITION BY w.key), 0) last_set FROM w
      WHERE w.op <> 'clearRange'
        AND NOT EXISTS (SELECT FROM clears c WHERE c.n > w.n AND c.key <= w.key AND w.key < c.value))
    SELECT ARRAY(SELECT (c.op, c.key, c.value, c.stamp)::${schema}.mutation FROM clears c)
      || ARRAY(SELECT (p.op, p.key, p.value, p.stamp)::${schema}.mutation FROM points p WHERE p.n = p.last_set)
      || ARRAY(SELECT ('add', p.key, ${schema}.sum_bytes(p.value ORDER BY p.n), 0)::${schema}.mutation FROM points p
        WHERE p.n > p.last_set GROUP BY p.key));
END $$`

/** Returns the expression for each parameter of `apply_commit` that describes a request without reads. */
const requestColumns = (): Record<keyof typeof REQUEST_SIGNATURE, string> => {
  const where = (condition: string) => (value: string) => `array_agg(${value}) FILTER (WHERE w.op ${condition})`
  const clear = where("= 'clearRange'")
  const write = where("NOT IN ('clearRange', 'add')")
  const add = where("= 'add'")
  return {
    versions: "ARRAY[NULL::bigint]",
    read_requests: "NULL::int[]",
    read_keys: "NULL::bytea[]",
    range_requests: "NULL::int[]",
    range_begins: "NULL::bytea[]",
    range_ends: "NULL::bytea[]",
    clear_requests: clear("1"),
    clear_begins: clear("w.key"),
    clear_ends: clear("w.value"),
    write_requests: write("1"),
    write_keys: write("w.key"),
    write_values: write("w.value"),
    // The versionstamp's position, counted from 1: positive in a key, negative in a value, and 0 without one.
    write_stamps: write(
      "CASE w.op WHEN 'versionstampedKey' THEN w.stamp + 1 WHEN 'versionstampedValue' THEN -w.stamp - 1 ELSE 0 END"
    ),
    add_requests: add("1"),
    add_keys: add("w.key"),
    add_operands: add("w.value")
  }
}

const UNUSED_ARGUMENTS = Object.values({ ...SPECULATION_SIGNATURE, ...MERGE_SIGNATURE }).map((type) =>
  `NULL::${type}[]`
).join(", ")

/**
 * Defines `apply_writes`, which passes merged mutations to `apply_commit` and returns its result. The request has no
 * read conflicts, so it is always applied.
 */
const applyWritesFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.apply_writes(a_incarnation uuid, a_lock bigint, a_partition bytea, a_summary text,
  a_writes ${schema}.mutation[]) RETURNS bigint[] LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  r record;
BEGIN
  SELECT ${Object.entries(requestColumns()).map(([name, value]) => `${value} ${name}`).join(",\n    ")},
    count(*) FILTER (WHERE length(w.key) > ${MAX_INDEXED_KEY_BYTES}) > 0 has_long_keys
    INTO r FROM unnest(a_writes) w;
  RETURN ${schema}.apply_commit(false, a_incarnation, ARRAY[a_lock], ARRAY[a_partition], a_partition, 0::bigint, a_summary,
    ${names(REQUEST_SIGNATURE, "r.")}, ${UNUSED_ARGUMENTS}, r.has_long_keys);
END $$`

/** Returns the statements that create the type and its functions. */
export const mutationStatements = (schema: string): ReadonlyArray<string> => [
  `CREATE TYPE ${schema}.mutation AS (op text, key bytea, value bytea, stamp int)`,
  mergeWritesFunction(schema),
  applyWritesFunction(schema)
]
