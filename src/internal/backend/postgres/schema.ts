/**
 * The tables and functions of a PostgreSQL store.
 *
 * 1. A commit acquires the locks of its partitions before it reads the conflict log, and holds them until it ends.
 *    PostgreSQL makes a transaction visible before it releases its locks, and under READ COMMITTED each statement of a
 *    volatile function takes a new snapshot. The statements after the lock therefore see every earlier commit of the
 *    partition, and versions increase in the order in which commits become visible. A snapshot that sees a version sees
 *    all earlier versions of that partition.
 * 2. The version of a snapshot is the version of the newest conflict log row that it sees for the partition. Rows are
 *    deleted oldest first, under the lock, so if a row exists then all later rows exist. A read version whose row was
 *    deleted is too old. The first commit of each second, from any process, trims the log. Each row records the oldest
 *    retained version, so that trimming does not scan deleted rows that have not been vacuumed yet.
 * 3. In a sub-batch, no request reads or writes a key that an earlier request writes, except for atomic adds. A
 *    sub-batch has one version, and its requests are distinguished by their index.
 * 4. An index entry is limited to 2,704 bytes. Keys longer than `MAX_INDEXED_KEY_BYTES` are stored in `long_keys`,
 *    which is indexed by key prefix.
 * 5. Query plans are cached per session and must suit tables of any size, so sequential scans and bitmap scans are
 *    disabled.
 * 6. Speculative reads are validated by a single statement, and therefore at a single point in time, before the lock is
 *    acquired. The transaction attempt assumed these values without reading them, so only this statement reads them
 *    from the database.
 */
import { FORMAT_VERSION } from "../shared/format.ts"
import * as Literals from "./literals.ts"
import { MAX_INDEXED_KEY_BYTES } from "./partitions.ts"
import { scanStartFunction } from "./scanHints.ts"
import { stagedWritesStatements } from "./stagedWrites.ts"

/** Key of the advisory lock that is held while a store is created. The value is arbitrary. */
const CREATION_LOCK = 0x6566_6667_656e_0001n

/** Minimum retention of a conflict log row, in seconds: twice the transaction time limit. */
const LOG_RETENTION_SECONDS = 10

const PLANNER_SETTINGS = "SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan"

const tableStatements = (s: string): ReadonlyArray<string> => [
  `CREATE TABLE ${s}.meta (format int NOT NULL, store uuid NOT NULL)`,
  `CREATE SEQUENCE ${s}.version`,
  `CREATE TABLE ${s}.data (key bytea PRIMARY KEY, value bytea NOT NULL) WITH (fillfactor = 80, ` +
  `autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0)`,
  `CREATE TABLE ${s}.long_keys (prefix bytea NOT NULL, key bytea NOT NULL, value bytea NOT NULL)`,
  `CREATE INDEX long_keys_prefix ON ${s}.long_keys (prefix)`,
  // The high `toast_tuple_target` avoids compressing rows that exist for only a few seconds.
  `CREATE TABLE ${s}.conflict_log (partition bytea NOT NULL, version bigint NOT NULL, writer_id bigint NOT NULL, ` +
  `committed_at timestamptz NOT NULL, ` +
  `oldest_version bigint NOT NULL DEFAULT 0, keys bytea[] NOT NULL, begins bytea[] NOT NULL, ends bytea[] NOT NULL, ` +
  `PRIMARY KEY (partition, version)) WITH (toast_tuple_target = 8160, ` +
  `autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0)`
]

/**
 * A range read is slow if it takes longer than the base time plus the per-row time for each row returned, in
 * microseconds.
 */
const SLOW_READ_BASE_MICROS = 300
const SLOW_READ_PER_ROW_MICROS = 5

/**
 * Defines `read`, which reads keys and ranges. Column `i` is the 1-based number of the read that a row belongs to, with
 * keys numbered before ranges. The row with `i = 0` has the time and version of the partition's newest commit. A
 * negative `i` reports that range read `-i` was slow.
 */
const readFunction = (s: string): string => `
CREATE FUNCTION ${s}.read(a_keys bytea[], a_begins bytea[], a_ends bytea[], a_limits bigint[],
  a_reverse boolean[], a_partition bytea) RETURNS TABLE (i int, k bytea, v bytea) LANGUAGE plpgsql STABLE ${PLANNER_SETTINGS}
SET enable_hashjoin = off SET enable_mergejoin = off AS $$
DECLARE
  has_long_keys boolean := EXISTS (SELECT FROM ${s}.long_keys);
  started_at timestamptz;
  found_rows bigint;
BEGIN
  IF a_partition IS NOT NULL THEN
    RETURN QUERY SELECT 0, timestamptz_send(l.committed_at), int8send(l.version) FROM ${s}.conflict_log l
      WHERE l.partition = a_partition ORDER BY l.version DESC LIMIT 1;
  END IF;
  IF cardinality(a_keys) > 0 THEN
    RETURN QUERY SELECT q.n::int, NULL::bytea, d.value FROM unnest(a_keys) WITH ORDINALITY q(key, n)
      JOIN ${s}.data d ON d.key = q.key WHERE length(q.key) <= ${MAX_INDEXED_KEY_BYTES};
    IF has_long_keys THEN
      RETURN QUERY SELECT q.n::int, NULL::bytea, d.value FROM unnest(a_keys) WITH ORDINALITY q(key, n)
        JOIN ${s}.long_keys d ON d.prefix = substring(q.key FOR ${MAX_INDEXED_KEY_BYTES}) AND d.key = q.key;
    END IF;
  END IF;
  FOR n IN 1..cardinality(a_begins) LOOP
    started_at := clock_timestamp();
    IF a_reverse[n] AND has_long_keys THEN
      RETURN QUERY SELECT n + cardinality(a_keys), u.key, u.value FROM (
        (SELECT d.key, d.value FROM ${s}.data d WHERE d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key DESC LIMIT a_limits[n])
        UNION ALL
        (SELECT d.key, d.value FROM ${s}.long_keys d WHERE d.prefix >= substring(a_begins[n] FOR ${MAX_INDEXED_KEY_BYTES})
          AND d.prefix <= substring(a_ends[n] FOR ${MAX_INDEXED_KEY_BYTES}) AND d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key DESC LIMIT a_limits[n])
      ) u ORDER BY u.key DESC LIMIT a_limits[n];
    ELSIF a_reverse[n] THEN
      RETURN QUERY SELECT n + cardinality(a_keys), d.key, d.value FROM ${s}.data d
        WHERE d.key >= a_begins[n] AND d.key < a_ends[n] ORDER BY d.key DESC LIMIT a_limits[n];
    ELSIF has_long_keys THEN
      RETURN QUERY SELECT n + cardinality(a_keys), u.key, u.value FROM (
        (SELECT d.key, d.value FROM ${s}.data d WHERE d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key LIMIT a_limits[n])
        UNION ALL
        (SELECT d.key, d.value FROM ${s}.long_keys d WHERE d.prefix >= substring(a_begins[n] FOR ${MAX_INDEXED_KEY_BYTES})
          AND d.prefix <= substring(a_ends[n] FOR ${MAX_INDEXED_KEY_BYTES}) AND d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key LIMIT a_limits[n])
      ) u ORDER BY u.key LIMIT a_limits[n];
    ELSE
      RETURN QUERY SELECT n + cardinality(a_keys), d.key, d.value FROM ${s}.data d
        WHERE d.key >= a_begins[n] AND d.key < a_ends[n] ORDER BY d.key LIMIT a_limits[n];
    END IF;
    GET DIAGNOSTICS found_rows = ROW_COUNT;
    IF clock_timestamp() - started_at
      > (${SLOW_READ_BASE_MICROS} + ${SLOW_READ_PER_ROW_MICROS} * found_rows) * interval '1 microsecond' THEN
      RETURN QUERY SELECT -n - cardinality(a_keys), NULL::bytea, NULL::bytea;
    END IF;
  END LOOP;
END $$`

/** Defines `write_key`, which sets or deletes one key in `data` or `long_keys` (invariant 4). */
const writeKeyFunction = (s: string): string => `
CREATE FUNCTION ${s}.write_key(a_key bytea, a_value bytea) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  IF length(a_key) <= ${MAX_INDEXED_KEY_BYTES} THEN
    IF a_value IS NULL THEN DELETE FROM ${s}.data WHERE key = a_key;
    ELSE
      INSERT INTO ${s}.data (key, value) VALUES (a_key, a_value) ON CONFLICT (key) DO UPDATE SET value = excluded.value;
    END IF;
  ELSE
    DELETE FROM ${s}.long_keys WHERE prefix = substring(a_key FOR ${MAX_INDEXED_KEY_BYTES}) AND key = a_key;
    IF a_value IS NOT NULL THEN
      INSERT INTO ${s}.long_keys (prefix, key, value) VALUES (substring(a_key FOR ${MAX_INDEXED_KEY_BYTES}), a_key, a_value);
    END IF;
  END IF;
END $$`

/** Defines `add_bytes`, a wrapping little-endian addition whose result has the operand's length. */
const addBytesFunction = (s: string): string => `
CREATE FUNCTION ${s}.add_bytes(a_old bytea, a_operand bytea) RETURNS bytea LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  sum int := 0;
BEGIN
  FOR n IN 0..length(a_operand) - 1 LOOP
    sum := (sum >> 8) + get_byte(a_operand, n) + CASE WHEN n < length(a_old) THEN get_byte(a_old, n) ELSE 0 END;
    a_operand := set_byte(a_operand, n, sum & 255);
  END LOOP;
  RETURN a_operand;
END $$`

/** Defines `add_to_key`, which applies an atomic add to one key in `data` or `long_keys` (invariant 4). */
const addToKeyFunction = (s: string): string => `
CREATE FUNCTION ${s}.add_to_key(a_key bytea, a_operand bytea) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  old bytea;
BEGIN
  IF length(a_key) <= ${MAX_INDEXED_KEY_BYTES} THEN SELECT value INTO old FROM ${s}.data WHERE key = a_key;
  ELSE SELECT value INTO old FROM ${s}.long_keys WHERE prefix = substring(a_key FOR ${MAX_INDEXED_KEY_BYTES}) AND key = a_key;
  END IF;
  PERFORM ${s}.write_key(a_key, ${s}.add_bytes(old, a_operand));
END $$`

/**
 * Defines `find_conflicts`, which returns the numbers of the requests that read a key written after their read version.
 */
const findConflictsFunction = (s: string): string => {
  const since = `FROM ${s}.conflict_log l WHERE l.partition = a_partition AND l.version > a_since`
  const keys = `(SELECT l.version, w.k FROM (SELECT l.version, l.keys ${since}) l, unnest(l.keys) w(k))`
  const ranges =
    `(SELECT l.version, w.b, w.e FROM (SELECT l.version, l.begins, l.ends ${since}) l, unnest(l.begins, l.ends) w(b, e))`
  return `
CREATE FUNCTION ${s}.find_conflicts(a_partition bytea, a_since bigint, a_versions bigint[], a_key_requests int[],
  a_keys bytea[], a_range_requests int[], a_begins bytea[], a_ends bytea[])
RETURNS int[] LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
BEGIN
  RETURN ARRAY(
    SELECT r.i FROM unnest(a_key_requests, a_keys) r(i, k) JOIN ${keys} w ON w.k = r.k WHERE w.version > a_versions[r.i]
    UNION ALL
    SELECT r.i FROM unnest(a_key_requests, a_keys) r(i, k), ${ranges} w
      WHERE w.b <= r.k AND r.k < w.e AND w.version > a_versions[r.i]
    UNION ALL
    SELECT r.i FROM unnest(a_range_requests, a_begins, a_ends) r(i, b, e), ${keys} w
      WHERE r.b <= w.k AND w.k < r.e AND w.version > a_versions[r.i]
    UNION ALL
    SELECT r.i FROM unnest(a_range_requests, a_begins, a_ends) r(i, b, e), ${ranges} w
      WHERE w.b < r.e AND r.b < w.e AND w.version > a_versions[r.i]
  );
END $$`
}

/**
 * Defines `trim_log`, which deletes the expired rows of a partition's conflict log and returns the oldest retained
 * version (invariant 2). The newest expired row is retained. The caller must hold the partition's lock.
 */
const trimLogFunction = (s: string): string => `
CREATE FUNCTION ${s}.trim_log(a_partition bytea, a_oldest bigint, a_next bigint) RETURNS bigint LANGUAGE plpgsql VOLATILE
AS $$
DECLARE
  first_recent bigint := (SELECT g.version FROM ${s}.conflict_log g WHERE g.partition = a_partition AND g.version >= a_oldest
    AND g.committed_at >= clock_timestamp() - interval '${LOG_RETENTION_SECONDS} seconds' ORDER BY g.version LIMIT 1);
  cutoff bigint := (SELECT g.version FROM ${s}.conflict_log g WHERE g.partition = a_partition AND g.version >= a_oldest
    AND g.version < COALESCE(first_recent, a_next) ORDER BY g.version DESC LIMIT 1);
BEGIN
  DELETE FROM ${s}.conflict_log g WHERE g.partition = a_partition AND g.version >= a_oldest AND g.version < cutoff;
  RETURN COALESCE(cutoff, a_oldest);
END $$`

/** Builds the part of `commit` that rejects requests with a wrong speculative read (invariant 6). */
const validateSpeculativeReads = (s: string): string => `
  IF a_speculative_requests IS NOT NULL THEN
    SELECT array_agg(q.i) INTO rejected
      FROM (SELECT unnest(a_speculative_requests) i, unnest(a_speculative_begins) b,
        unnest(a_speculative_ends) e, unnest(a_speculative_values) v) q
      WHERE q.v IS DISTINCT FROM (SELECT d.value FROM ${s}.data d WHERE d.key >= q.b AND d.key < q.e LIMIT 1)
        OR EXISTS (SELECT FROM ${s}.long_keys d WHERE d.prefix >= q.b AND d.prefix <= q.e);
    IF rejected IS NOT NULL THEN
      FOREACH n IN ARRAY rejected LOOP statuses[n] := 1; END LOOP;
    END IF;
  END IF;`

/**
 * Builds the part of `commit` that reads the newest row of a partition's conflict log, or inserts an initial row if the
 * log is empty.
 */
const readNewestLogRow = (s: string, partition: string): string => `
  SELECT g.version, g.committed_at, g.oldest_version INTO last_version, last_committed_at, oldest_retained
    FROM ${s}.conflict_log g WHERE g.partition = ${partition} ORDER BY g.version DESC LIMIT 1;
  IF NOT FOUND THEN
    INSERT INTO ${s}.conflict_log (partition, version, writer_id, committed_at, keys, begins, ends)
      VALUES (${partition}, 0, a_writer_id, clock_timestamp(), '{}', '{}', '{}')
      RETURNING version, committed_at, oldest_version INTO last_version, last_committed_at, oldest_retained;
  END IF;`

/**
 * Builds the part of `commit` that rejects requests that conflict or whose snapshot is too old. The check is skipped if
 * all requests read the newest version.
 */
const checkConflicts = (s: string): string => `
  IF last_version <> ANY (a_versions) THEN
    SELECT min(r.v), array_agg(r.v) FILTER (WHERE
        (SELECT g.version FROM ${s}.conflict_log g WHERE g.partition = a_partitions[1] AND g.version = r.v) IS NULL)
      INTO since, expired_versions FROM (SELECT DISTINCT unnest(a_versions) v) r;
    rejected := ${s}.find_conflicts(a_partitions[1], since, a_versions, a_read_requests, a_reads,
      a_range_requests, a_begins, a_ends);
    FOR n IN 1..cardinality(statuses) LOOP
      IF a_versions[n] = ANY (expired_versions) THEN statuses[n] := 2;
      ELSIF n = ANY (rejected) THEN statuses[n] := 1;
      END IF;
    END LOOP;
  END IF;`

/** Builds the part of `commit` that applies the writes of the requests that were not rejected. */
const applyWrites = (s: string): string => {
  const writes = "(SELECT unnest(a_write_requests) i, unnest(a_keys) k, unnest(a_values) v) w WHERE statuses[w.i] = 0"
  const insertVersionstamp = (bytes: string, offsets: string) =>
    `${bytes}[n] := overlay(${bytes}[n] PLACING int8send(commit_version) || int2send((a_stamp_requests[n] - 1)::int2) ` +
    `FROM ${offsets}[n] + 1 FOR 10)`
  return `
  IF a_clear_requests IS NOT NULL THEN
    FOR n IN 1..cardinality(a_clear_requests) LOOP
      CONTINUE WHEN statuses[a_clear_requests[n]] <> 0;
      DELETE FROM ${s}.data d WHERE d.key >= a_clear_begins[n] AND d.key < a_clear_ends[n];
      DELETE FROM ${s}.long_keys d WHERE d.prefix >= substring(a_clear_begins[n] FOR ${MAX_INDEXED_KEY_BYTES})
        AND d.prefix <= substring(a_clear_ends[n] FOR ${MAX_INDEXED_KEY_BYTES})
        AND d.key >= a_clear_begins[n] AND d.key < a_clear_ends[n];
    END LOOP;
  END IF;
  IF array_position(a_values, NULL) IS NOT NULL THEN
    DELETE FROM ${s}.data d WHERE d.key = ANY (ARRAY(SELECT w.k FROM ${writes} AND w.v IS NULL));
  END IF;
  IF a_fast_path AND 0 = ALL (statuses) THEN
    INSERT INTO ${s}.data (key, value) SELECT w.k, w.v FROM (SELECT unnest(a_keys) k, unnest(a_values) v) w
      WHERE w.v IS NOT NULL ON CONFLICT (key) DO UPDATE SET value = excluded.value;
    IF a_sums IS NOT NULL THEN
      INSERT INTO ${s}.data AS d (key, value) SELECT unnest(a_sum_keys), unnest(a_sums)
        ON CONFLICT (key) DO UPDATE SET value = ${s}.add_bytes(d.value, excluded.value);
    END IF;
  ELSE
    INSERT INTO ${s}.data (key, value) SELECT w.k, w.v FROM ${writes}
      AND w.v IS NOT NULL AND length(w.k) <= ${MAX_INDEXED_KEY_BYTES}
      ON CONFLICT (key) DO UPDATE SET value = excluded.value;
    PERFORM ${s}.write_key(w.k, w.v) FROM ${writes} AND length(w.k) > ${MAX_INDEXED_KEY_BYTES};
    FOR n IN 1..COALESCE(cardinality(a_add_requests), 0) LOOP
      IF statuses[a_add_requests[n]] = 0 THEN PERFORM ${s}.add_to_key(a_add_keys[n], a_operands[n]); END IF;
    END LOOP;
  END IF;
  IF a_stamp_requests IS NOT NULL THEN
    FOR n IN 1..cardinality(a_stamp_requests) LOOP
      CONTINUE WHEN statuses[a_stamp_requests[n]] <> 0;
      IF a_key_offsets[n] >= 0 THEN ${insertVersionstamp("a_stamp_keys", "a_key_offsets")};
      ELSE ${insertVersionstamp("a_stamp_values", "a_value_offsets")};
      END IF;
      IF a_fast_path THEN
        INSERT INTO ${s}.data (key, value) VALUES (a_stamp_keys[n], a_stamp_values[n])
          ON CONFLICT (key) DO UPDATE SET value = excluded.value;
      ELSE PERFORM ${s}.write_key(a_stamp_keys[n], a_stamp_values[n]);
      END IF;
    END LOOP;
  END IF;`
}

/** Builds the part of `commit` that appends the written keys and ranges to the conflict log of each partition. */
const appendToLog = (s: string): string => `
  IF 0 = ALL (statuses) THEN writes := a_keys || COALESCE(a_sum_keys, a_add_keys) || a_stamp_keys;
  ELSE
    writes := ARRAY(SELECT w.k FROM unnest(a_write_requests || a_add_requests || a_stamp_requests,
      a_keys || a_add_keys || a_stamp_keys) w(i, k) WHERE statuses[w.i] = 0);
    SELECT array_agg(w.b), array_agg(w.e) INTO a_clear_begins, a_clear_ends
      FROM unnest(a_clear_requests, a_clear_begins, a_clear_ends) w(i, b, e) WHERE statuses[w.i] = 0;
  END IF;
  FOR n IN 1..cardinality(a_partitions) LOOP
    IF n > 1 THEN ${readNewestLogRow(s, "a_partitions[n]")}
    END IF;
    IF last_committed_at < date_trunc('second', clock_timestamp()) THEN
      oldest_retained := ${s}.trim_log(a_partitions[n], oldest_retained, commit_version);
    END IF;
    INSERT INTO ${s}.conflict_log (partition, version, writer_id, committed_at, oldest_version, keys, begins, ends)
      VALUES (a_partitions[n], commit_version, a_writer_id, clock_timestamp(), oldest_retained,
        COALESCE(writes, '{}'), COALESCE(a_clear_begins, '{}'), COALESCE(a_clear_ends, '{}'));
  END LOOP;`

/**
 * Defines `commit`, which commits one sub-batch (invariant 3). A NULL array counts as empty. The arguments are groups
 * of parallel arrays. In each group, the first array (`*_requests`) gives the 1-based number of the request that each
 * element belongs to. `a_fast_path` is true if the sub-batch qualifies for the fast path (invariant 3).
 *
 * The result is the commit version followed by one status per request: 0 if the request was applied, 1 for a conflict
 * or a wrong speculative read, and 2 if its snapshot is too old.
 */
const commitFunction = (s: string): string => `
CREATE FUNCTION ${s}.commit(a_locks bigint[], a_partitions bytea[], a_writer_id bigint,
  a_versions bigint[], a_read_requests int[], a_reads bytea[], a_range_requests int[], a_begins bytea[], a_ends bytea[],
  a_clear_requests int[], a_clear_begins bytea[], a_clear_ends bytea[],
  a_write_requests int[], a_keys bytea[], a_values bytea[],
  a_add_requests int[], a_add_keys bytea[], a_operands bytea[],
  a_stamp_requests int[], a_stamp_keys bytea[], a_stamp_values bytea[], a_key_offsets int[], a_value_offsets int[],
  a_speculative_requests int[], a_speculative_begins bytea[], a_speculative_ends bytea[], a_speculative_values bytea[],
  a_fast_path boolean, a_sum_keys bytea[], a_sums bytea[]
) RETURNS bigint[] LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
DECLARE
  statuses bigint[] := array_fill(0::bigint, ARRAY[cardinality(a_versions)]);
  l bigint;
  n int;
  is_locked boolean;
  rejected int[];
  max_version bigint;
  last_version bigint;
  last_committed_at timestamptz;
  oldest_retained bigint;
  since bigint;
  expired_versions bigint[];
  commit_version bigint;
  writes bytea[];
BEGIN ${validateSpeculativeReads(s)}
  FOREACH l IN ARRAY a_locks LOOP is_locked := pg_advisory_xact_lock(l) IS NOT NULL; END LOOP;
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    RAISE EXCEPTION 'effect-dgen: a commit must run under READ COMMITTED' USING ERRCODE = '25001';
  END IF;
  IF current_setting('synchronous_commit') = 'off' THEN PERFORM set_config('synchronous_commit', 'on', true); END IF;
  FOR n IN REVERSE cardinality(a_partitions)..1 LOOP ${readNewestLogRow(s, "a_partitions[n]")}
    max_version := GREATEST(max_version, last_version);
  END LOOP; ${checkConflicts(s)}
  IF 0 <> ALL (statuses) THEN RETURN 0::bigint || statuses; END IF;
  commit_version := nextval(${Literals.text(`${s}.version`)});
  IF commit_version <= max_version THEN
    commit_version := setval(${Literals.text(`${s}.version`)}, max_version + 1);
  END IF; ${applyWrites(s)} ${appendToLog(s)}
  RETURN commit_version || statuses;
END $$`

/**
 * Defines `changes_since`, which returns the commits of other writers in a partition after version `a_since`. The first
 * row has the newest version, and whether the conflict log still contains all commits after `a_since`. Each further row
 * is one sub-batch.
 */
const changesSinceFunction = (s: string): string => `
CREATE FUNCTION ${s}.changes_since(a_partition bytea, a_since bigint, a_writer_id bigint)
RETURNS TABLE (version bigint, is_complete boolean, keys bytea[], begins bytea[], ends bytea[])
LANGUAGE plpgsql STABLE ${PLANNER_SETTINGS} AS $$
BEGIN
  RETURN QUERY SELECT
    COALESCE((SELECT g.version FROM ${s}.conflict_log g WHERE g.partition = a_partition
      ORDER BY g.version DESC LIMIT 1), 0),
    EXISTS (SELECT FROM ${s}.conflict_log g WHERE g.partition = a_partition AND g.version = a_since)
      OR NOT EXISTS (SELECT FROM ${s}.conflict_log g WHERE g.partition = a_partition),
    NULL::bytea[], NULL::bytea[], NULL::bytea[];
  RETURN QUERY SELECT g.version, true, g.keys, g.begins, g.ends FROM ${s}.conflict_log g
    WHERE g.partition = a_partition AND g.version > a_since AND g.writer_id <> a_writer_id ORDER BY g.version;
END $$`

/**
 * Builds a SQL condition that is true if a schema contains a store. It queries the catalog tables instead of resolving
 * the table's name. The session's name cache could miss a store that was created while the session waited for the
 * creation lock.
 */
export const storeExistsSql = (schema: string): string =>
  "EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace " +
  `WHERE n.nspname = ${Literals.text(schema)} AND c.relname = 'meta')`

/**
 * Builds a single statement that creates a store in a schema. The statement does nothing if a store of any format
 * already exists. An advisory lock serializes processes that start at the same time. The statement checks for the
 * schema first, because even `CREATE SCHEMA IF NOT EXISTS` requires the privilege to create schemas.
 */
export const creationScript = (schema: string): string => {
  const s = Literals.identifier(schema)
  const statements = [
    `PERFORM pg_advisory_xact_lock(${CREATION_LOCK})`,
    `IF ${storeExistsSql(schema)} THEN RETURN; END IF`,
    `IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = ${Literals.text(schema)}) THEN ` +
    `CREATE SCHEMA IF NOT EXISTS ${s}; END IF`,
    ...tableStatements(s),
    readFunction(s),
    scanStartFunction(s, PLANNER_SETTINGS),
    writeKeyFunction(s),
    addBytesFunction(s),
    addToKeyFunction(s),
    findConflictsFunction(s),
    trimLogFunction(s),
    commitFunction(s),
    changesSinceFunction(s),
    ...stagedWritesStatements(s),
    `INSERT INTO ${s}.meta (format, store) VALUES (${FORMAT_VERSION}, gen_random_uuid())`
  ]
  return `DO $create$ BEGIN\n\n${statements.map((statement) => `${statement.trim()};\n\n`).join("")}END $create$`
}
