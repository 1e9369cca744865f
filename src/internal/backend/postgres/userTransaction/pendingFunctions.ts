/**
 * The table and SQL functions of pending commits. An application's own SQL transaction (`transactWith`) at REPEATABLE
 * READ or SERIALIZABLE can neither see nor update a row that was written after its snapshot, such as a queue's counter.
 * It therefore commits its writes as a row of `pending_commits`, and the next commit of the partition applies them.
 *
 * A _partition_ is the part of the store under one commit lock, normally a tenant. Readers must not overlook its
 * pending commits: otherwise the application could commit a job with `transactWith`, look it up, and not find it.
 *
 * 1. A row is inserted under the partition's lock, so ids increase in commit order, and a snapshot sees all rows below
 *    any row that it sees, unless they were applied.
 * 2. `apply_commit` applies all pending commits of a partition, in order, as soon as it has the lock. No other commit
 *    therefore takes effect between a pending commit and its application. Each gets its own version and conflict log row.
 * 3. `read` and `changes_since` report pending commits, so that the driver applies them (`pendingCommits.ts`). While
 *    there is one, a commit that has assumed a value without reading it (a speculative read) is rejected.
 * 4. Unique and exclusion constraints compare with the latest rows, whatever the snapshot. `is_unwritten` uses them to
 *    find writes that its transaction cannot see.
 * 5. Ids and versions come from one sequence, under the partition's lock. No commit overtakes a pending commit, so
 *    its id is above the partition's newest version. Scans start there, and so skip the dead rows of applied commits.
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
const tableStatement = (s: string): string =>
  `CREATE TABLE ${s}.pending_commits (partition bytea NOT NULL, ids int8range NOT NULL, ` +
  `keys ${s}.key_multirange NOT NULL, summary text NOT NULL, writes ${s}.mutation[] NOT NULL, ` +
  `is_durable boolean NOT NULL DEFAULT ${IS_DURABLE_WHEN_VISIBLE}, ` +
  "PRIMARY KEY (partition, ids), EXCLUDE USING gist (ids WITH &&, keys WITH &&))"

/** Defines `apply_pending`, which returns whether it applied anything. The caller must hold the partition's lock. */
const applyPendingFunction = (s: string): string => `
CREATE FUNCTION ${s}.apply_pending(a_incarnation uuid, a_lock bigint, a_partition bytea)
RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  p record;
BEGIN
  FOR p IN WITH d AS (DELETE FROM ${s}.pending_commits r WHERE ${isPendingIn(s, "a_partition")} RETURNING r.*)
    SELECT * FROM d ORDER BY d.ids LOOP
    PERFORM ${s}.apply_writes(a_incarnation, a_lock, a_partition, p.summary, p.writes);
  END LOOP;
  RETURN FOUND;
END $$`

/**
 * Defines `is_unwritten`, which returns whether `data` has none of `a_absent` and no pending commit above `a_after`
 * writes to `a_keys`. It tries to insert such rows, because a constraint also sees rows that the snapshot does not. Its
 * insertions and its lock end with its subtransaction. It takes no predicate lock.
 */
const isUnwrittenFunction = (s: string): string => `
CREATE FUNCTION ${s}.is_unwritten(a_lock bigint, a_partition bytea, a_absent bytea[], a_keys ${s}.key_multirange,
  a_after bigint) RETURNS boolean LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
BEGIN
  PERFORM pg_advisory_xact_lock(a_lock);
  INSERT INTO ${s}.data (key, value) SELECT DISTINCT unnest(a_absent), ''::bytea;
  INSERT INTO ${s}.pending_commits (partition, ids, keys, summary, writes)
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
const isStoredFunction = (s: string): string => `
CREATE FUNCTION ${s}.is_stored(a_key bytea) RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  is_hot boolean := true;
BEGIN
  INSERT INTO ${s}.hot_keys (key) VALUES (a_key);
  is_hot := false;
  INSERT INTO ${s}.data (key, value) VALUES (a_key, '');
  RAISE SQLSTATE '${PROBE_END}';
EXCEPTION
  WHEN SQLSTATE '${PROBE_END}' THEN RETURN false;
  WHEN unique_violation THEN RETURN NOT is_hot;
END $$`

/** Returns the statements that create the table and its functions. */
export const pendingStatements = (s: string): ReadonlyArray<string> => [
  tableStatement(s),
  applyPendingFunction(s),
  isUnwrittenFunction(s),
  isStoredFunction(s)
]
