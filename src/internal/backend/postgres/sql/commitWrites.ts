/**
 * Generates the SQL that writes the rows of a commit. It is part of the steps (`commitSteps.ts`) that commit a group of
 * _requests_, each one transaction of the library. The earlier steps have taken the lock and have checked the requests
 * for conflicts, so only the writes of the accepted requests may be stored.
 *
 * Most keys are rows of the table `data`, and are written with one statement for the whole group. Two kinds of
 * _special_ key are written one by one:
 *
 * - A long key does not fit in the index of `data`, and is stored in `long_keys`.
 * - A _hot_ key is rewritten so often that its dead row versions would slow down every lookup in `data`. Its value is
 *   stored in `hot_values` (`hotValues.ts`).
 *
 * Those steps provide `statuses` (one for each request), `has_rejections`, `commit_version`, `oldest` (the oldest
 * version in the conflict log) and the arguments, which begin with `a_`. The rows of the queries have the columns `i`
 * (the request's number), `k` (key), `v` (value), and `b` and `e` (begin and end of a range).
 *
 * 1. The order is: range clears, the last set or clear of each key, and the sum of each key's atomic adds.
 * 2. The client has merged the writes for the case that all requests are accepted. Otherwise they are merged again
 *    here.
 * 3. A step that has dealt with a write replaces its key with NULL, and the later steps skip it.
 * 4. A special key never reaches the statements on `data`. A key becomes hot only after all writes.
 *    `a_has_special_keys` is true if the group or one of its partitions (normally tenants) may have a special key.
 * 5. Every write to `data` measures how many dead versions its key has, so no key that should become hot is missed.
 */
import { MAX_INDEXED_KEY_BYTES } from "../common/partitions.ts"
import { deleteHotValues, HOT_INDEX_ENTRIES, writeHot } from "./hotValues.ts"
import * as Literals from "./literals.ts"
import { longKeysBetween } from "./readFunctions.ts"

/**
 * Defines `write_long_key`, which sets or deletes one key in `long_keys`, the table of the keys that are too long for
 * the index of `data`.
 */
const writeLongKeyFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.write_long_key(a_key bytea, a_value bytea, a_is_add boolean) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  key_prefix bytea := substring(a_key FOR ${MAX_INDEXED_KEY_BYTES});
  old bytea;
BEGIN
  DELETE FROM ${schema}.long_keys WHERE prefix = key_prefix AND key = a_key RETURNING value INTO old;
  IF a_value IS NOT NULL THEN
    INSERT INTO ${schema}.long_keys (prefix, digest, key, value) VALUES (key_prefix, sha256(a_key), a_key,
      CASE WHEN a_is_add THEN ${schema}.add_bytes(COALESCE(old, ''), a_value) ELSE a_value END);
  END IF;
END $$`

/** Defines `add_bytes`, a wrapping little-endian addition whose result has the operand's length. */
const addBytesFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.add_bytes(a_old bytea, a_operand bytea) RETURNS bytea LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
  sum int := 0;
BEGIN
  FOR n IN 0..length(a_operand) - 1 LOOP
    sum := (sum >> 8) + get_byte(a_operand, n) + CASE WHEN n < length(a_old) THEN get_byte(a_old, n) ELSE 0 END;
    a_operand := set_byte(a_operand, n, sum & 255);
  END LOOP;
  RETURN a_operand;
END $$`

/** The variables of `applyWrites`. The first four are its results, for the commit's row in the conflict log. */
export const WRITE_VARIABLES = `
  written_keys pg_catalog.bytea[];
  cleared_begins pg_catalog.bytea[];
  cleared_ends pg_catalog.bytea[];
  tombstones pg_catalog.bytea[];
  deleted_keys pg_catalog.bytea[];
  new_hot_keys pg_catalog.bytea[];
  write_number int;
  current_key pg_catalog.bytea;
  visited bigint;
  visited_before bigint;`

const WRITES = "(SELECT unnest(a_write_keys) k, unnest(a_write_values) v)"
const ADDS = "(SELECT unnest(a_add_keys) k, unnest(a_add_operands) v)"

/** Builds the statement that fills in the versionstamp of write `n`: the commit version and its request's index. */
const stamp = (
  bytes: string,
  position: string
): string => `${bytes} := overlay(${bytes} PLACING int8send(commit_version) || int2send((a_write_requests[n] - 1)::int2)
        FROM ${position})`

const FILL_VERSIONSTAMPS = `
  IF 0 <> ANY (a_write_stamps) THEN
    FOR n IN 1..cardinality(a_write_stamps) LOOP
      CONTINUE WHEN a_write_stamps[n] = 0;
      IF a_write_stamps[n] > 0 THEN ${stamp("a_write_keys[n]", "a_write_stamps[n]")};
      ELSE ${stamp("a_write_values[n]", "-a_write_stamps[n]")};
      END IF;
    END LOOP;
  END IF;`

/** Builds the step that leaves each key at most one set or clear and one add, and none of a rejected request. */
const mergeWrites = (schema: string, applied: number): string => `
  IF has_rejections THEN
    SELECT array_agg(w.k), array_agg(w.v) INTO a_write_keys, a_write_values FROM (SELECT DISTINCT ON (w.k) w.k, w.v
      FROM unnest(a_write_requests, a_write_keys, a_write_values) WITH ORDINALITY w (i, k, v, n)
      WHERE statuses[w.i] = ${applied} ORDER BY w.k, w.n DESC) w;
    SELECT array_agg(w.k), array_agg(w.v) INTO a_add_keys, a_add_operands FROM (SELECT w.k, ${schema}.sum_bytes(w.v) v
      FROM unnest(a_add_requests, a_add_keys, a_add_operands) w (i, k, v) WHERE statuses[w.i] = ${applied} GROUP BY w.k) w;
  ELSIF a_overwritten IS NOT NULL OR a_sums IS NOT NULL THEN
    FOREACH write_number IN ARRAY COALESCE(a_overwritten, '{}') LOOP a_write_keys[write_number] := NULL; END LOOP;
    a_add_keys := COALESCE(a_sum_keys, a_add_keys);
    a_add_operands := COALESCE(a_sums, a_add_operands);
  END IF;
  written_keys := array_remove(a_write_keys || a_add_keys, NULL);`

/** Builds the step that clears ranges. It spares the rows that are then set, so that they stay hot. */
const clearRanges = (schema: string, applied: number): string => `
  IF a_clear_requests IS NOT NULL THEN
    WITH c AS (SELECT w.b, w.e FROM (SELECT unnest(a_clear_requests) i, unnest(a_clear_begins) b, unnest(a_clear_ends) e) w
        WHERE statuses[w.i] = ${applied}),
      short_rows AS (DELETE FROM ${schema}.data d USING c WHERE d.key >= c.b AND d.key < c.e
        AND d.key NOT IN (SELECT w.k FROM ${WRITES} w WHERE w.k IS NOT NULL AND w.v IS NOT NULL) ${
          deleteHotValues(schema)
        }),
      long_rows AS (DELETE FROM ${schema}.long_keys d USING c WHERE ${longKeysBetween("c.b", "c.e")})
    SELECT array_agg(c.b), array_agg(c.e) INTO cleared_begins, cleared_ends FROM c;
  END IF;`

/**
 * Builds the step that writes the special keys. One query finds them among the writes and the adds, which it
 * numbers in that order. A cleared hot key keeps its row, as a _tombstone_. A commit to several partitions leaves none,
 * because the trimming of one partition's log, which deletes them, does not hold the locks of the others.
 */
const writeSpecialKeys = (schema: string): string => {
  const write = (key: string, value: string, { isAdd }: { readonly isAdd: boolean }) => {
    const newValue = isAdd ? `${schema}.add_bytes(COALESCE(u.value, ''), ${value})` : value
    return `
      IF length(${key}) > ${MAX_INDEXED_KEY_BYTES} THEN PERFORM ${schema}.write_long_key(${key}, ${value}, ${isAdd});
      ELSE
        ${writeHot(schema, key, newValue, "commit_version", "oldest")};
        IF ${value} IS NULL THEN tombstones := array_append(tombstones, ${key}); END IF;
      END IF;
      ${key} := NULL;`
  }
  return `
  FOREACH write_number IN ARRAY ARRAY(SELECT w.n FROM (SELECT unnest(a_write_keys || a_add_keys) k,
      generate_series(1, cardinality(a_write_keys || a_add_keys)) n) w
    WHERE length(w.k) > ${MAX_INDEXED_KEY_BYTES} OR (SELECT true FROM ${schema}.hot_keys h WHERE h.key = w.k))
  LOOP
    IF write_number <= cardinality(a_write_keys) THEN
      ${write("a_write_keys[write_number]", "a_write_values[write_number]", { isAdd: false })}
    ELSE
      write_number := write_number - COALESCE(cardinality(a_write_keys), 0);
      ${write("a_add_keys[write_number]", "a_add_operands[write_number]", { isAdd: true })}
    END IF;
  END LOOP;
  IF cardinality(a_partitions) > 1 THEN
    PERFORM ${schema}.delete_tombstones(tombstones, commit_version);
    tombstones := NULL;
  END IF;`
}

/**
 * Builds the statements that insert `rows` into `data`, or set an existing row `d` to `newValue`. They collect the keys
 * that should become hot. SQL cannot see dead rows, but PostgreSQL's statistics count the index entries that the search
 * for an existing row visits.
 */
const upsert = (schema: string, rows: string, newValue: string): string => {
  const visitedEntries = `pg_stat_get_xact_tuples_returned(${Literals.text(`${schema}.data_pkey`)}::regclass)`
  return `
    visited_before := ${visitedEntries};
    FOR current_key, visited IN INSERT INTO ${schema}.data AS d (key, value)
      SELECT w.k, w.v FROM ${rows} w WHERE w.k IS NOT NULL AND w.v IS NOT NULL
      ON CONFLICT (key) DO UPDATE SET value = ${newValue} RETURNING d.key, ${visitedEntries}
    LOOP
      IF visited - visited_before >= ${HOT_INDEX_ENTRIES} THEN new_hot_keys := array_append(new_hot_keys, current_key); END IF;
      visited_before := visited;
    END LOOP;`
}

/** Builds the steps that apply the writes of the requests whose status is `applied`. `schema` is already quoted. */
export const applyWrites = (schema: string, applied: number): string => `
  ${FILL_VERSIONSTAMPS} ${mergeWrites(schema, applied)} ${clearRanges(schema, applied)}
  IF a_has_special_keys THEN ${writeSpecialKeys(schema)}
  END IF;
  IF array_position(a_write_values, NULL) IS NOT NULL THEN
    FOREACH write_number IN ARRAY array_positions(a_write_values, NULL) LOOP
      deleted_keys := array_append(deleted_keys, a_write_keys[write_number]);
    END LOOP;
    DELETE FROM ${schema}.data d WHERE d.key = ANY (deleted_keys);
  END IF;
  IF a_write_keys IS NOT NULL THEN ${upsert(schema, WRITES, "excluded.value")}
  END IF;
  IF a_add_keys IS NOT NULL THEN ${upsert(schema, ADDS, `${schema}.add_bytes(d.value, excluded.value)`)}
  END IF;
  IF new_hot_keys IS NOT NULL THEN
    PERFORM ${schema}.make_hot(k, commit_version) FROM unnest(new_hot_keys) k;
    a_has_special_keys := true;
  END IF;`

/** Returns the statements that create the functions that `applyWrites` needs. */
export const writeStatements = (schema: string): ReadonlyArray<string> => [
  addBytesFunction(schema),
  `CREATE AGGREGATE ${schema}.sum_bytes(bytea) (sfunc = ${schema}.add_bytes, stype = bytea)`,
  writeLongKeyFunction(schema)
]
