/**
 * What the store is made of in PostgreSQL: its tables and its functions.
 *
 * 1. A commit holds its lanes' locks from before it looks at the log to its end. PostgreSQL shows a transaction to others before
 *    it releases its locks, and each statement of a volatile function under READ COMMITTED has a snapshot of its own: so
 *    what follows the lock sees every commit of the lane before it, and versions grow in the order in which commits can be
 *    seen. Whoever sees a version sees all that came before it in its lane.
 * 2. The newest row of a lane's log that a snapshot sees is the snapshot's version. That row stays for as long as all later
 *    ones do: rows are removed from the oldest on, under the lock. A read version whose row is gone is too old. The
 *    first commit of each second removes them, whoever makes it. Each row says which one is the oldest, so that nobody walks
 *    through those that are removed and not vacuumed yet.
 * 3. A step is requests of which none reads or writes what an earlier one writes, additions apart. It has one version, and its
 *    requests are told apart by their place in it.
 * 4. An index takes no row above 2,704 bytes. Keys above `KEY_BYTES` lie in a table of their own, under an index of their
 *    first bytes.
 * 5. Plans are made once a session, and must be good for tables of any size: whatever would read a table whole is off.
 * 6. Guesses are checked by one statement, so at one moment, before the lock is taken: it is the read that the try has not made.
 */
import { FORMAT } from "../shared/format.ts"
import * as Literals from "./literals.ts"
import { KEY_BYTES } from "./partitions.ts"
import { frontStatement } from "./scanHints.ts"
import { heldStatements } from "./stagedWrites.ts"

/** The advisory lock under which a store is created: an arbitrary constant. */
const CREATION_LOCK = 0x6566_6667_656e_0001n

/** So long a log row is kept at least, in seconds: twice the life of a transaction. */
const LOG_SECONDS = 10

const PLANS = "SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan"

const tables = (s: string): ReadonlyArray<string> => [
  `CREATE TABLE ${s}.meta (format int NOT NULL, store uuid NOT NULL)`,
  `CREATE SEQUENCE ${s}.version`,
  `CREATE TABLE ${s}.data (key bytea PRIMARY KEY, value bytea NOT NULL) WITH (fillfactor = 80, ` +
  `autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0)`,
  `CREATE TABLE ${s}.long (head bytea NOT NULL, key bytea NOT NULL, value bytea NOT NULL)`,
  `CREATE INDEX long_head ON ${s}.long (head)`,
  // rows that live for seconds are not worth compressing
  `CREATE TABLE ${s}.log (lane bytea NOT NULL, version bigint NOT NULL, origin bigint NOT NULL, at timestamptz NOT NULL, ` +
  `oldest bigint NOT NULL DEFAULT 0, keys bytea[] NOT NULL, begins bytea[] NOT NULL, ends bytea[] NOT NULL, ` +
  `PRIMARY KEY (lane, version)) WITH (toast_tuple_target = 8160, ` +
  `autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0)`
]

/** The read of a range is slow when it takes longer than this, and than so much more for each row. */
const SLOW_MICROS = 300
const ROW_MICROS = 5

/**
 * Rows by the number of what was asked for, keys first. Number 0 is the time and the version of the lane's newest commit; a
 * number below says that the range was slow.
 */
const read = (s: string): string => `
CREATE FUNCTION ${s}.read(a_keys bytea[], a_begins bytea[], a_ends bytea[], a_limits bigint[],
  a_reverse boolean[], a_lane bytea) RETURNS TABLE (i int, k bytea, v bytea) LANGUAGE plpgsql STABLE ${PLANS}
SET enable_hashjoin = off SET enable_mergejoin = off AS $$
DECLARE
  some_long boolean := EXISTS (SELECT FROM ${s}.long);
  begun timestamptz;
  found_rows bigint;
BEGIN
  IF a_lane IS NOT NULL THEN
    RETURN QUERY SELECT 0, timestamptz_send(l.at), int8send(l.version) FROM ${s}.log l WHERE l.lane = a_lane
      ORDER BY l.version DESC LIMIT 1;
  END IF;
  IF cardinality(a_keys) > 0 THEN
    RETURN QUERY SELECT q.n::int, NULL::bytea, d.value FROM unnest(a_keys) WITH ORDINALITY q(key, n)
      JOIN ${s}.data d ON d.key = q.key WHERE length(q.key) <= ${KEY_BYTES};
    IF some_long THEN
      RETURN QUERY SELECT q.n::int, NULL::bytea, d.value FROM unnest(a_keys) WITH ORDINALITY q(key, n)
        JOIN ${s}.long d ON d.head = substring(q.key FOR ${KEY_BYTES}) AND d.key = q.key;
    END IF;
  END IF;
  FOR n IN 1..cardinality(a_begins) LOOP
    begun := clock_timestamp();
    IF a_reverse[n] AND some_long THEN
      RETURN QUERY SELECT n + cardinality(a_keys), u.key, u.value FROM (
        (SELECT d.key, d.value FROM ${s}.data d WHERE d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key DESC LIMIT a_limits[n])
        UNION ALL
        (SELECT d.key, d.value FROM ${s}.long d WHERE d.head >= substring(a_begins[n] FOR ${KEY_BYTES})
          AND d.head <= substring(a_ends[n] FOR ${KEY_BYTES}) AND d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key DESC LIMIT a_limits[n])
      ) u ORDER BY u.key DESC LIMIT a_limits[n];
    ELSIF a_reverse[n] THEN
      RETURN QUERY SELECT n + cardinality(a_keys), d.key, d.value FROM ${s}.data d
        WHERE d.key >= a_begins[n] AND d.key < a_ends[n] ORDER BY d.key DESC LIMIT a_limits[n];
    ELSIF some_long THEN
      RETURN QUERY SELECT n + cardinality(a_keys), u.key, u.value FROM (
        (SELECT d.key, d.value FROM ${s}.data d WHERE d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key LIMIT a_limits[n])
        UNION ALL
        (SELECT d.key, d.value FROM ${s}.long d WHERE d.head >= substring(a_begins[n] FOR ${KEY_BYTES})
          AND d.head <= substring(a_ends[n] FOR ${KEY_BYTES}) AND d.key >= a_begins[n] AND d.key < a_ends[n]
          ORDER BY d.key LIMIT a_limits[n])
      ) u ORDER BY u.key LIMIT a_limits[n];
    ELSE
      RETURN QUERY SELECT n + cardinality(a_keys), d.key, d.value FROM ${s}.data d
        WHERE d.key >= a_begins[n] AND d.key < a_ends[n] ORDER BY d.key LIMIT a_limits[n];
    END IF;
    GET DIAGNOSTICS found_rows = ROW_COUNT;
    IF clock_timestamp() - begun > (${SLOW_MICROS} + ${ROW_MICROS} * found_rows) * interval '1 microsecond' THEN
      RETURN QUERY SELECT -n - cardinality(a_keys), NULL::bytea, NULL::bytea;
    END IF;
  END LOOP;
END $$`

/** One key, wherever it lies (4). */
const writeOne = (s: string): string => `
CREATE FUNCTION ${s}.write_one(a_key bytea, a_value bytea) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  IF length(a_key) <= ${KEY_BYTES} THEN
    IF a_value IS NULL THEN DELETE FROM ${s}.data WHERE key = a_key;
    ELSE
      INSERT INTO ${s}.data (key, value) VALUES (a_key, a_value) ON CONFLICT (key) DO UPDATE SET value = excluded.value;
    END IF;
  ELSE
    DELETE FROM ${s}.long WHERE head = substring(a_key FOR ${KEY_BYTES}) AND key = a_key;
    IF a_value IS NOT NULL THEN
      INSERT INTO ${s}.long (head, key, value) VALUES (substring(a_key FOR ${KEY_BYTES}), a_key, a_value);
    END IF;
  END IF;
END $$`

/** A little-endian addition that wraps, in the operand's length. */
const plus = (s: string): string => `
CREATE FUNCTION ${s}.plus(a_old bytea, a_operand bytea) RETURNS bytea LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  sum int := 0;
BEGIN
  FOR n IN 0..length(a_operand) - 1 LOOP
    sum := (sum >> 8) + get_byte(a_operand, n) + CASE WHEN n < length(a_old) THEN get_byte(a_old, n) ELSE 0 END;
    a_operand := set_byte(a_operand, n, sum & 255);
  END LOOP;
  RETURN a_operand;
END $$`

/** An addition to one key, wherever it lies (4). */
const addOne = (s: string): string => `
CREATE FUNCTION ${s}.add_one(a_key bytea, a_operand bytea) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  old bytea;
BEGIN
  IF length(a_key) <= ${KEY_BYTES} THEN SELECT value INTO old FROM ${s}.data WHERE key = a_key;
  ELSE SELECT value INTO old FROM ${s}.long WHERE head = substring(a_key FOR ${KEY_BYTES}) AND key = a_key;
  END IF;
  PERFORM ${s}.write_one(a_key, ${s}.plus(old, a_operand));
END $$`

/** Which requests of a step have read what was written since: their numbers. */
const conflicts = (s: string): string => {
  const since = `FROM ${s}.log l WHERE l.lane = a_lane AND l.version > a_since`
  const keys = `(SELECT l.version, w.k FROM (SELECT l.version, l.keys ${since}) l, unnest(l.keys) w(k))`
  const ranges =
    `(SELECT l.version, w.b, w.e FROM (SELECT l.version, l.begins, l.ends ${since}) l, unnest(l.begins, l.ends) w(b, e))`
  return `
CREATE FUNCTION ${s}.conflicts(a_lane bytea, a_since bigint, a_versions bigint[], a_key_of int[],
  a_keys bytea[], a_range_of int[], a_begins bytea[], a_ends bytea[]) RETURNS int[] LANGUAGE plpgsql VOLATILE ${PLANS} AS $$
BEGIN
  RETURN ARRAY(
    SELECT r.i FROM unnest(a_key_of, a_keys) r(i, k) JOIN ${keys} w ON w.k = r.k WHERE w.version > a_versions[r.i]
    UNION ALL
    SELECT r.i FROM unnest(a_key_of, a_keys) r(i, k), ${ranges} w
      WHERE w.b <= r.k AND r.k < w.e AND w.version > a_versions[r.i]
    UNION ALL
    SELECT r.i FROM unnest(a_range_of, a_begins, a_ends) r(i, b, e), ${keys} w
      WHERE r.b <= w.k AND w.k < r.e AND w.version > a_versions[r.i]
    UNION ALL
    SELECT r.i FROM unnest(a_range_of, a_begins, a_ends) r(i, b, e), ${ranges} w
      WHERE w.b < r.e AND r.b < w.e AND w.version > a_versions[r.i]
  );
END $$`
}

/** Shortens a lane's log, under its lock, down to the newest row that is old. Succeeds with the oldest version left (2). */
const shorten = (s: string): string => `
CREATE FUNCTION ${s}.shorten(a_lane bytea, a_oldest bigint, a_next bigint) RETURNS bigint LANGUAGE plpgsql VOLATILE
AS $$
DECLARE
  young bigint := (SELECT g.version FROM ${s}.log g WHERE g.lane = a_lane AND g.version >= a_oldest
    AND g.at >= clock_timestamp() - interval '${LOG_SECONDS} seconds' ORDER BY g.version LIMIT 1);
  cut bigint := (SELECT g.version FROM ${s}.log g WHERE g.lane = a_lane AND g.version >= a_oldest
    AND g.version < COALESCE(young, a_next) ORDER BY g.version DESC LIMIT 1);
BEGIN
  DELETE FROM ${s}.log g WHERE g.lane = a_lane AND g.version >= a_oldest AND g.version < cut;
  RETURN COALESCE(cut, a_oldest);
END $$`

/** Of `commit`: refuses who has guessed wrong (6). */
const checkGuesses = (s: string): string => `
  IF a_guess_of IS NOT NULL THEN
    SELECT array_agg(q.i) INTO refused
      FROM (SELECT unnest(a_guess_of) i, unnest(a_guess_begins) b, unnest(a_guess_ends) e, unnest(a_guess_values) v) q
      WHERE q.v IS DISTINCT FROM (SELECT d.value FROM ${s}.data d WHERE d.key >= q.b AND d.key < q.e LIMIT 1)
        OR EXISTS (SELECT FROM ${s}.long d WHERE d.head >= q.b AND d.head <= q.e);
    IF refused IS NOT NULL THEN
      FOREACH n IN ARRAY refused LOOP fates[n] := 1; END LOOP;
    END IF;
  END IF;`

/** Of `commit`: reads the newest row of a lane's log, which a lane without one gets. */
const readNewest = (s: string, lane: string): string => `
  SELECT g.version, g.at, g.oldest INTO own, own_at, own_oldest FROM ${s}.log g WHERE g.lane = ${lane}
    ORDER BY g.version DESC LIMIT 1;
  IF NOT FOUND THEN
    INSERT INTO ${s}.log (lane, version, origin, at, keys, begins, ends)
      VALUES (${lane}, 0, a_origin, clock_timestamp(), '{}', '{}', '{}')
      RETURNING version, at, oldest INTO own, own_at, own_oldest;
  END IF;`

/** Of `commit`: refuses who has missed something. Who has the newest version has not. */
const checkVersions = (s: string): string => `
  IF own <> ANY (a_versions) THEN
    SELECT min(r.v), array_agg(r.v) FILTER (WHERE
        (SELECT g.version FROM ${s}.log g WHERE g.lane = a_lanes[1] AND g.version = r.v) IS NULL)
      INTO since, gone FROM (SELECT DISTINCT unnest(a_versions) v) r;
    refused := ${s}.conflicts(a_lanes[1], since, a_versions, a_read_of, a_reads, a_range_of, a_begins, a_ends);
    FOR n IN 1..cardinality(fates) LOOP
      IF a_versions[n] = ANY (gone) THEN fates[n] := 2;
      ELSIF n = ANY (refused) THEN fates[n] := 1;
      END IF;
    END LOOP;
  END IF;`

/** Of `commit`: writes what the requests ask for that are not refused. */
const apply = (s: string): string => {
  const writes = "(SELECT unnest(a_write_of) i, unnest(a_keys) k, unnest(a_values) v) w WHERE fates[w.i] = 0"
  const stamped = (bytes: string, places: string) =>
    `${bytes}[n] := overlay(${bytes}[n] PLACING int8send(stamp) || int2send((a_stamp_of[n] - 1)::int2) ` +
    `FROM ${places}[n] + 1 FOR 10)`
  return `
  IF a_clear_of IS NOT NULL THEN
    FOR n IN 1..cardinality(a_clear_of) LOOP
      CONTINUE WHEN fates[a_clear_of[n]] <> 0;
      DELETE FROM ${s}.data d WHERE d.key >= a_clear_begins[n] AND d.key < a_clear_ends[n];
      DELETE FROM ${s}.long d WHERE d.head >= substring(a_clear_begins[n] FOR ${KEY_BYTES})
        AND d.head <= substring(a_clear_ends[n] FOR ${KEY_BYTES}) AND d.key >= a_clear_begins[n] AND d.key < a_clear_ends[n];
    END LOOP;
  END IF;
  IF array_position(a_values, NULL) IS NOT NULL THEN
    DELETE FROM ${s}.data d WHERE d.key = ANY (ARRAY(SELECT w.k FROM ${writes} AND w.v IS NULL));
  END IF;
  IF a_is_plain AND 0 = ALL (fates) THEN
    INSERT INTO ${s}.data (key, value) SELECT w.k, w.v FROM (SELECT unnest(a_keys) k, unnest(a_values) v) w
      WHERE w.v IS NOT NULL ON CONFLICT (key) DO UPDATE SET value = excluded.value;
    IF a_sums IS NOT NULL THEN
      INSERT INTO ${s}.data AS d (key, value) SELECT unnest(a_sum_keys), unnest(a_sums)
        ON CONFLICT (key) DO UPDATE SET value = ${s}.plus(d.value, excluded.value);
    END IF;
  ELSE
    INSERT INTO ${s}.data (key, value) SELECT w.k, w.v FROM ${writes} AND w.v IS NOT NULL AND length(w.k) <= ${KEY_BYTES}
      ON CONFLICT (key) DO UPDATE SET value = excluded.value;
    PERFORM ${s}.write_one(w.k, w.v) FROM ${writes} AND length(w.k) > ${KEY_BYTES};
    FOR n IN 1..COALESCE(cardinality(a_add_of), 0) LOOP
      IF fates[a_add_of[n]] = 0 THEN PERFORM ${s}.add_one(a_add_keys[n], a_operands[n]); END IF;
    END LOOP;
  END IF;
  IF a_stamp_of IS NOT NULL THEN
    FOR n IN 1..cardinality(a_stamp_of) LOOP
      CONTINUE WHEN fates[a_stamp_of[n]] <> 0;
      IF a_key_places[n] >= 0 THEN ${stamped("a_stamp_keys", "a_key_places")};
      ELSE ${stamped("a_stamp_values", "a_value_places")};
      END IF;
      IF a_is_plain THEN
        INSERT INTO ${s}.data (key, value) VALUES (a_stamp_keys[n], a_stamp_values[n])
          ON CONFLICT (key) DO UPDATE SET value = excluded.value;
      ELSE PERFORM ${s}.write_one(a_stamp_keys[n], a_stamp_values[n]);
      END IF;
    END LOOP;
  END IF;`
}

/** Of `commit`: appends what was written to the log of each lane. */
const append = (s: string): string => `
  IF 0 = ALL (fates) THEN writes := a_keys || COALESCE(a_sum_keys, a_add_keys) || a_stamp_keys;
  ELSE
    writes := ARRAY(SELECT w.k FROM unnest(a_write_of || a_add_of || a_stamp_of, a_keys || a_add_keys || a_stamp_keys) w(i, k)
      WHERE fates[w.i] = 0);
    SELECT array_agg(w.b), array_agg(w.e) INTO a_clear_begins, a_clear_ends
      FROM unnest(a_clear_of, a_clear_begins, a_clear_ends) w(i, b, e) WHERE fates[w.i] = 0;
  END IF;
  FOR n IN 1..cardinality(a_lanes) LOOP
    IF n > 1 THEN ${readNewest(s, "a_lanes[n]")}
    END IF;
    IF own_at < date_trunc('second', clock_timestamp()) THEN own_oldest := ${s}.shorten(a_lanes[n], own_oldest, stamp); END IF;
    INSERT INTO ${s}.log (lane, version, origin, at, oldest, keys, begins, ends) VALUES (a_lanes[n], stamp, a_origin,
      clock_timestamp(), own_oldest, COALESCE(writes, '{}'), COALESCE(a_clear_begins, '{}'), COALESCE(a_clear_ends, '{}'));
  END LOOP;`

/**
 * One step (3); an array that is NULL is empty. Succeeds with its version, and for each request with 0 when it was applied,
 * 1 for a conflict or a wrong guess, 2 when its snapshot is too old.
 */
const commit = (s: string): string => `
CREATE FUNCTION ${s}.commit(a_locks bigint[], a_lanes bytea[], a_origin bigint,
  a_versions bigint[], a_read_of int[], a_reads bytea[], a_range_of int[], a_begins bytea[], a_ends bytea[],
  a_clear_of int[], a_clear_begins bytea[], a_clear_ends bytea[], a_write_of int[], a_keys bytea[], a_values bytea[],
  a_add_of int[], a_add_keys bytea[], a_operands bytea[],
  a_stamp_of int[], a_stamp_keys bytea[], a_stamp_values bytea[], a_key_places int[], a_value_places int[],
  a_guess_of int[], a_guess_begins bytea[], a_guess_ends bytea[], a_guess_values bytea[],
  a_is_plain boolean, a_sum_keys bytea[], a_sums bytea[]
) RETURNS bigint[] LANGUAGE plpgsql VOLATILE ${PLANS} AS $$
DECLARE
  fates bigint[] := array_fill(0::bigint, ARRAY[cardinality(a_versions)]);
  l bigint;
  n int;
  is_locked boolean;
  refused int[];
  newest bigint;
  own bigint;
  own_at timestamptz;
  own_oldest bigint;
  since bigint;
  gone bigint[];
  stamp bigint;
  writes bytea[];
BEGIN ${checkGuesses(s)}
  FOREACH l IN ARRAY a_locks LOOP is_locked := pg_advisory_xact_lock(l) IS NOT NULL; END LOOP;
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    RAISE EXCEPTION 'effect-dgen: a commit must run under READ COMMITTED' USING ERRCODE = '25001';
  END IF;
  IF current_setting('synchronous_commit') = 'off' THEN PERFORM set_config('synchronous_commit', 'on', true); END IF;
  FOR n IN REVERSE cardinality(a_lanes)..1 LOOP ${readNewest(s, "a_lanes[n]")}
    newest := GREATEST(newest, own);
  END LOOP; ${checkVersions(s)}
  IF 0 <> ALL (fates) THEN RETURN 0::bigint || fates; END IF;
  stamp := nextval(${Literals.text(`${s}.version`)});
  IF stamp <= newest THEN stamp := setval(${Literals.text(`${s}.version`)}, newest + 1); END IF; ${apply(s)} ${
  append(s)
}
  RETURN stamp || fates;
END $$`

/**
 * What others committed in a lane after a version: first the newest version and whether all since is known, then a row for
 * each step.
 */
const look = (s: string): string => `
CREATE FUNCTION ${s}.look(a_lane bytea, a_since bigint, a_origin bigint)
RETURNS TABLE (version bigint, whole boolean, keys bytea[], begins bytea[], ends bytea[]) LANGUAGE plpgsql STABLE ${PLANS}
AS $$
BEGIN
  RETURN QUERY SELECT COALESCE((SELECT g.version FROM ${s}.log g WHERE g.lane = a_lane ORDER BY g.version DESC LIMIT 1), 0),
    EXISTS (SELECT FROM ${s}.log g WHERE g.lane = a_lane AND g.version = a_since)
      OR NOT EXISTS (SELECT FROM ${s}.log g WHERE g.lane = a_lane), NULL::bytea[], NULL::bytea[], NULL::bytea[];
  RETURN QUERY SELECT g.version, true, g.keys, g.begins, g.ends FROM ${s}.log g
    WHERE g.lane = a_lane AND g.version > a_since AND g.origin <> a_origin ORDER BY g.version;
END $$`

/** Whether a schema has a store. It queries the catalog, because a session's cache of names may be older than the lock. */
export const storeExists = (schema: string): string =>
  "EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace " +
  `WHERE n.nspname = ${Literals.text(schema)} AND c.relname = 'meta')`

/**
 * One statement that creates the store in a schema, and does nothing where there is one, of whatever format. Processes that start
 * together take turns. The schema is looked for first, because even `IF NOT EXISTS` needs the right to create schemas.
 */
export const creationScript = (schema: string): string => {
  const s = Literals.identifier(schema)
  const steps = [
    `PERFORM pg_advisory_xact_lock(${CREATION_LOCK})`,
    `IF ${storeExists(schema)} THEN RETURN; END IF`,
    `IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = ${Literals.text(schema)}) THEN ` +
    `CREATE SCHEMA IF NOT EXISTS ${s}; END IF`,
    ...tables(s),
    read(s),
    frontStatement(s, PLANS),
    writeOne(s),
    plus(s),
    addOne(s),
    conflicts(s),
    shorten(s),
    commit(s),
    look(s),
    ...heldStatements(s),
    `INSERT INTO ${s}.meta (format, store) VALUES (${FORMAT}, gen_random_uuid())`
  ]
  return `DO $create$ BEGIN\n\n${steps.map((step) => `${step.trim()};\n\n`).join("")}END $create$`
}
