/**
 * The table and SQL functions that let an application write to the store in its own SQL transaction (`transactWith`) at
 * REPEATABLE READ or SERIALIZABLE. Such a transaction can neither see nor update a row that was written after its
 * snapshot, such as a queue's counter. That causes two problems:
 *
 * - It cannot apply its writes. It commits them as a row of `pending_commits` instead, and the next commit of the
 *   _partition_ (the keys under one commit lock, normally a tenant) applies them. Readers must not overlook such a row,
 *   or the application could commit a job, look it up, and not find it.
 * - It cannot find its conflicts by reading again. `is_unwritten` and `is_stored` find them by trying to insert rows.
 *
 * 1. A row is inserted under the partition's lock, so ids increase in commit order, and a snapshot sees all rows below
 *    any row that it sees, unless they were applied.
 * 2. `apply_commit` applies all pending commits of a partition, in order, as soon as it has the lock. No other commit
 *    therefore takes effect between a pending commit and its application. Each gets its own version and conflict log row.
 * 3. `read` and `changes_since` report pending commits, so that the driver applies them (`pendingCommits.ts`). While
 *    there is one, the store rejects a commit that has predicted a value instead of reading it.
 * 4. Unique and exclusion constraints compare with the latest rows, whatever the snapshot. `is_unwritten` uses them to
 *    find writes that its transaction cannot see.
 * 5. Ids and versions come from one sequence, under the partition's lock. No commit overtakes a pending commit (2), so
 *    its id is above the partition's newest version. Scans start at that version, and so skip the deleted rows that
 *    PostgreSQL has not vacuumed yet.
 */
import { IS_DURABLE_WHEN_VISIBLE } from "../sql/durabilityFunctions.ts"
import { isPendingIn, PLANNER_SETTINGS } from "../sql/readFunctions.ts"

/** The SQLSTATE with which `is_unwritten` and `is_stored` roll back their own insertions. */
const PROBE_END = "DG000"

/**
 * `ids` has one element, the row's id. It is a range so that `is_unwritten` can insert a row that overlaps all later
 * ids. `keys` has the written key ranges, with their bounds truncated to fit the index. `summary` describes the writes
 * for watches. `is_durable` is false if the row may be visible before it is flushed or replicated.
 */
const tableStatement = (schema: string): string =>
  `CREATE TABLE ${schema}.pending_commits (partition bytea NOT NULL, ids int8range NOT NULL, ` +
  `keys ${schema}.key_multirange NOT NULL, summary text NOT NULL, writes ${schema}.mutation[] NOT NULL, ` +
  `is_durable boolean NOT NULL DEFAULT ${IS_DURABLE_WHEN_VISIBLE}, ` +
  "PRIMARY KEY (partition, ids), EXCLUDE USING gist (ids WITH &&, keys WITH &&))"

/** Defines `apply_pending`, which returns whether it applied anything. The caller must hold the partition's lock. */
const applyPendingFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.apply_pending(a_incarnation uuid, a_lock bigint, a_partition bytea)
RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  p record;
BEGIN
  FOR p IN WITH d AS (DELETE FROM ${schema}.pending_commits r WHERE ${isPendingIn(schema, "a_partition")} RETURNING r.*)
    SELECT * FROM d ORDER BY d.ids LOOP
    PERFORM ${schema}.apply_writes(a_incarnation, a_lock, a_partition, p.summary, p.writes);
  END LOOP;
  RETURN FOUND;
END $$`

/**
 * Defines `is_unwritten`. It returns whether the main table `data` still lacks the keys `a_absent`, and no pending
 * commit with an id above `a_after` writes to `a_keys`. It tries to insert such rows, because a constraint also sees
 * rows that the snapshot does not. Its insertions and its lock end with its subtransaction. It takes no predicate lock.
 */
const isUnwrittenFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.is_unwritten(a_lock bigint, a_partition bytea, a_absent bytea[], a_keys ${schema}.key_multirange,
  a_after bigint) RETURNS boolean LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
BEGIN
  PERFORM pg_advisory_xact_lock(a_lock);
  INSERT INTO ${schema}.data (key, value) SELECT DISTINCT unnest(a_absent), ''::bytea;
  INSERT INTO ${schema}.pending_commits (partition, ids, keys, summary, writes)
    VALUES (a_partition, int8range(a_after, NULL, '()'), a_keys, '', '{}');
  RAISE SQLSTATE '${PROBE_END}';
EXCEPTION
  WHEN SQLSTATE '${PROBE_END}' THEN RETURN true;
  WHEN unique_violation OR exclusion_violation THEN RETURN false;
END $$`

/**
 * Defines `is_stored`, which returns true only if a key exists in the latest rows, whatever the snapshot. Like
 * `is_unwritten`, it tries to insert the key. It returns false for a _hot_ (often rewritten) key, which keeps its row
 * in `data` even after it was cleared. The caller must hold the partition's lock.
 */
const isStoredFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.is_stored(a_key bytea) RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  is_hot boolean := true;
BEGIN
  INSERT INTO ${schema}.hot_keys (key) VALUES (a_key);
  is_hot := false;
  INSERT INTO ${schema}.data (key, value) VALUES (a_key, '');
  RAISE SQLSTATE '${PROBE_END}';
EXCEPTION
  WHEN SQLSTATE '${PROBE_END}' THEN RETURN false;
  WHEN unique_violation THEN RETURN NOT is_hot;
END $$`

/** Returns the statements that create the table and its functions. */
export const pendingStatements = (schema: string): ReadonlyArray<string> => [
  tableStatement(schema),
  applyPendingFunction(schema),
  isUnwrittenFunction(schema),
  isStoredFunction(schema)
]
