/**
 * The SQL procedure `commit`, which implements optimistic transactions in PostgreSQL. It takes a group of _requests_,
 * each the commit of one transaction (`commitGroup.ts`), and applies those whose reads are still valid. Each tenant
 * (more exactly, each _partition_) has a lock, and a _conflict log_ of the keys that its recent commits wrote. The
 * steps are:
 *
 * - Take the lock. Without it, two processes that have read the same balance could both find no conflict, and both
 *   overwrite it.
 * - Reject each request that has read a key which the log shows as written after its snapshot (its _read version_).
 * - Write the rows of the others (`commitWrites.ts`), and add their keys to the log.
 * - Wait until that is durable, and notify the other processes.
 *
 * In the SQL, `a_` marks an argument. `i` is the number of a request, `k` a key, `v` a value, and `b` and `e` are the
 * bounds of a range. Invariants 1 to 3 concern the check for conflicts, 4 to 7 the lock and durability, and 8 speed.
 *
 * 1. A commit acquires the locks of its partitions before it reads the conflict log, and holds them until it is visible.
 *    PostgreSQL makes a transaction visible before it releases its locks, and under READ COMMITTED each statement of a
 *    volatile function takes a new snapshot. The statements after the lock therefore see every earlier commit of the
 *    partition, and versions increase in the order in which commits become visible. A snapshot that sees a version sees
 *    all earlier versions of that partition.
 * 2. A read version whose conflict log row was deleted is too old. The first commit of each second, from any process,
 *    trims the log. Each row records the oldest retained version, so that trimming does not scan deleted rows that have
 *    not been vacuumed yet.
 * 3. A _speculative read_ is a value that the transaction has assumed without reading it, to save a round trip. A
 *    single statement compares all of them with the database, and therefore at a single point in time, before the lock
 *    is acquired.
 * 4. The procedure ends its own transaction, so the lock is never held while PostgreSQL waits for the client.
 * 5. The notification is sent by a later transaction, when the commit is durable. A transaction that notifies holds a
 *    global lock while it commits, and this one has no WAL to flush.
 * 6. If there are synchronous standbys, the procedure runs without a statement timeout. The timeout also covers a COMMIT
 *    inside a procedure, where it would cancel the wait for the standby.
 * 7. If the client allows it and another commit of the partition is in progress, the commit releases its locks early: it
 *    commits asynchronously, and a second transaction waits for the flush (`durabilityFunctions.ts`). The result is
 *    returned only after that wait.
 * 8. A rare case has its own branch. PostgreSQL sets up every part of a statement each time that it runs it, even a part
 *    that no row reaches, and that set-up is most of the cost of a small commit.
 */
import { MERGE_SIGNATURE, REQUEST_SIGNATURE, SPECULATION_SIGNATURE } from "../commits/commitGroup.ts"
import { REMOVED_CODE } from "../errors.ts"
import { isMissingDirectory, PROVES_DIRECTORY } from "../maintenance/removedPartitions.ts"
import { applyWrites, writeStatements, writeVariables } from "./commitWrites.ts"
import { BEGIN_READ_COMMITTED, HAS_STANDBYS, IS_DURABLE_WHEN_VISIBLE, MAKE_SYNCHRONOUS } from "./durabilityFunctions.ts"
import { entries, fromHotRow } from "./hotValues.ts"
import { fromWritableIncarnation } from "./incarnationFunctions.ts"
import * as Literals from "./literals.ts"
import { declarations, names } from "./parameters.ts"
import { hasPendingCommits, PLANNER_SETTINGS } from "./readFunctions.ts"
import { EQUALS, settingIs } from "./searchPath.ts"

/** Minimum retention of a conflict log row, in seconds: twice the transaction time limit. */
const LOG_RETENTION_SECONDS = 10

/**
 * A flush that takes longer than this many milliseconds is slow. A faster one takes less time than the rest of the work
 * under the lock, so an early release would gain little in return for its second transaction.
 */
const SLOW_FLUSH_MILLIS = 0.5

/**
 * A _hot_ key is rewritten so often that its value is kept in `hot_values` instead of `data` (`hotValues.ts`). The
 * check of a speculative read looks there first. This condition skips the dead rows of a key that is no longer hot.
 */
const IS_RECENT = "h.generation >= a_min_version - 10000"

/** The result of a request. A wrong speculative read counts as a conflict. */
export const Status = { applied: 0, conflict: 1, tooOld: 2 } as const

const POINT_READS = "(SELECT unnest(a_read_requests) i, unnest(a_read_keys) k)"
const RANGE_READS = "(SELECT unnest(a_range_requests) i, unnest(a_range_begins) b, unnest(a_range_ends) e)"

/**
 * Defines `find_conflicts`, which returns the numbers of the requests that read a key written after their read version.
 * Keys are compared with keys by a hash join, and with ranges by binary search in a multirange.
 */
const findConflictsFunction = (schema: string): string => {
  const log = `FROM ${schema}.conflict_log g WHERE g.partition = a_partition AND g.version > a_since`
  const keys = `(SELECT g.version, unnest(g.keys) k ${log})`
  const clears = `(SELECT g.version, ${schema}.key_range(unnest(g.begins), unnest(g.ends)) keys ${log})`
  return `
CREATE FUNCTION ${schema}.find_conflicts(a_partition bytea, a_since bigint, a_versions bigint[], a_read_requests int[],
  a_read_keys bytea[], a_range_requests int[], a_range_begins bytea[], a_range_ends bytea[])
RETURNS int[] LANGUAGE plpgsql STABLE SET enable_nestloop = off SET enable_mergejoin = off SET work_mem = '32MB' AS $$
DECLARE
  rejected int[];
  all_cleared ${schema}.key_multirange;
  all_read ${schema}.key_multirange;
BEGIN
  SELECT ARRAY(SELECT r.i FROM ${POINT_READS} r JOIN ${keys} w ON w.k = r.k WHERE w.version > a_versions[r.i]),
    (SELECT range_agg(c.keys) FROM ${clears} c) INTO rejected, all_cleared;
  IF a_range_requests IS NOT NULL THEN
    SELECT range_agg(${schema}.key_range(r.b, r.e)) INTO all_read FROM ${RANGE_READS} r;
    WITH written AS MATERIALIZED (SELECT w.version, range_agg(${schema}.key_range(w.k, w.k, '[]')) keys FROM ${keys} w
      WHERE all_read @> w.k GROUP BY w.version)
    SELECT rejected || array_agg(r.i) INTO rejected FROM written w, ${RANGE_READS} r
      WHERE w.version > a_versions[r.i] AND w.keys && ${schema}.key_range(r.b, r.e);
  END IF;
  IF all_cleared IS NOT NULL THEN
    WITH cleared AS MATERIALIZED (SELECT c.version, range_agg(c.keys) keys FROM ${clears} c GROUP BY c.version),
      candidates AS MATERIALIZED (
        SELECT r.i, ${schema}.key_range(r.k, r.k, '[]') keys FROM ${POINT_READS} r WHERE all_cleared @> r.k UNION ALL
        SELECT r.i, ${schema}.key_range(r.b, r.e) FROM ${RANGE_READS} r WHERE all_cleared && ${schema}.key_range(r.b, r.e))
    SELECT rejected || array_agg(r.i) INTO rejected FROM candidates r
      WHERE EXISTS (SELECT FROM cleared c WHERE c.version > a_versions[r.i] AND c.keys && r.keys OFFSET 0);
  END IF;
  RETURN rejected;
END $$`
}

/**
 * Defines `trim_log`, which deletes the expired rows of a partition's conflict log and returns the oldest retained
 * version. The newest expired row is retained. It also deletes the _tombstones_ that the expired rows list: the rows
 * that hot keys keep after they were cleared. The caller must hold the partition's lock.
 */
const trimLogFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.trim_log(a_partition bytea, a_oldest bigint, a_next bigint) RETURNS bigint LANGUAGE plpgsql VOLATILE
AS $$
DECLARE
  first_recent bigint := (SELECT g.version FROM ${schema}.conflict_log g WHERE g.partition = a_partition AND g.version >= a_oldest
    AND g.committed_at >= clock_timestamp() - interval '${LOG_RETENTION_SECONDS} seconds' ORDER BY g.version LIMIT 1);
  cutoff bigint := (SELECT g.version FROM ${schema}.conflict_log g WHERE g.partition = a_partition AND g.version >= a_oldest
    AND g.version < COALESCE(first_recent, a_next) ORDER BY g.version DESC LIMIT 1);
  tombstones bytea[];
BEGIN
  WITH trimmed AS (DELETE FROM ${schema}.conflict_log g
      WHERE g.partition = a_partition AND g.version >= a_oldest AND g.version < cutoff RETURNING g.tombstones)
    SELECT array_agg(DISTINCT k) INTO tombstones FROM trimmed t, unnest(t.tombstones) k;
  IF tombstones IS NOT NULL THEN PERFORM ${schema}.delete_tombstones(tombstones, cutoff); END IF;
  RETURN COALESCE(cutoff, a_oldest);
END $$`

/**
 * Builds the part of `apply_commit` that rejects requests with a wrong speculative read. The search for pending commits
 * starts at a version that the client has seen, which saves the lookup of the newest one.
 */
const validateSpeculativeReads = (schema: string): string => `
  IF a_speculative_requests IS NOT NULL THEN
    rejected := ARRAY(SELECT q.i FROM (SELECT unnest(a_speculative_requests) i, unnest(a_speculative_begins) b,
        unnest(a_speculative_ends) e, unnest(a_speculative_values) v) q
      WHERE q.v IS DISTINCT FROM COALESCE(
          CASE WHEN q.v IS NOT NULL THEN (SELECT h.value ${fromHotRow(schema, "q.b", IS_RECENT)}) END,
          (SELECT d.value FROM ${entries(schema)} d WHERE d.key >= q.b AND d.key < q.e LIMIT 1))
        OR EXISTS (SELECT FROM ${schema}.long_keys d WHERE d.prefix >= q.b AND d.prefix <= q.e)
        OR ${hasPendingCommits(schema, "a_read_partition", "GREATEST(a_min_version - 1, a_versions[1])")});
  END IF;`

/**
 * Builds the part of `apply_commit` that locks each partition, applies its pending commits and reads its newest
 * conflict log row. An empty log gets an initial row. A commit fails if its tenant's key prefix (its _directory_) was
 * removed. A commit to several partitions skips that check: it is itself a removal, and conflicts with another one.
 *
 * _Pending commits_ are writes that an application's own SQL transaction has committed to a side table
 * (`pendingFunctions.ts`). Their log rows assume a synchronous commit, so after applying any, this commit must not
 * release its locks before its flush.
 */
const lockPartitions = (schema: string): string => `
  FOR n IN 1..cardinality(a_partitions) LOOP
    IF NOT pg_try_advisory_xact_lock(a_locks[n]) THEN is_contended := pg_advisory_xact_lock(a_locks[n]) IS NOT NULL; END IF;
    LOOP
      SELECT g.version, g.committed_at, g.oldest_version, g.is_durable, g.has_special_keys, ${PROVES_DIRECTORY},
          ${hasPendingCommits(schema, "a_partitions[n]", "g.version")}
        INTO newest, newest_time, oldest, is_newest_durable, had_special_keys, has_directory, has_pending
        FROM ${schema}.conflict_log g WHERE g.partition = a_partitions[n] ORDER BY g.version DESC LIMIT 1;
      EXIT WHEN NOT has_pending;
      a_may_release_early := false;
      EXIT WHEN NOT ${schema}.apply_pending(a_incarnation, a_locks[n], a_partitions[n]);
    END LOOP;
    IF has_directory IS NOT TRUE THEN
      IF cardinality(a_partitions) = 1 AND ${isMissingDirectory(schema, "a_partitions[n]")} THEN
        RAISE EXCEPTION 'effect-dgen: the tenant was removed' USING ERRCODE = '${REMOVED_CODE}';
      END IF;
      IF newest IS NULL THEN
        INSERT INTO ${schema}.conflict_log (partition, version, committed_at, has_special_keys)
          VALUES (a_partitions[n], 0, clock_timestamp(), ${hasKeys(schema, "hot_keys", "key")} OR ${
            hasKeys(schema, "long_keys", "prefix")
          })
          RETURNING version, committed_at, oldest_version, has_special_keys INTO newest, newest_time, oldest, had_special_keys;
      END IF;
    END IF; ${checkConflicts(schema)}
    IF newest_time < date_bin('1 second', clock_timestamp(), 'epoch') THEN
      oldest := ${schema}.trim_log(a_partitions[n], oldest, newest + 1);
    END IF;
    IF had_special_keys THEN a_has_special_keys := true; END IF;
    previous_versions := previous_versions || newest;
    oldest_versions := oldest_versions || oldest;
  END LOOP;`

/** Builds a condition that is true if the partition `n` has a key in the `column` of a table. */
const hasKeys = (
  schema: string,
  table: string,
  column: string
): string => `a_partitions[n] IS NOT DISTINCT FROM (SELECT substr(t.${column}, 1, length(a_partitions[n])) FROM ${schema}.${table} t
    WHERE t.${column} >= a_partitions[n] ORDER BY t.${column} LIMIT 1)`

/**
 * Builds the part of `apply_commit` that rejects requests that conflict or whose snapshot is too old. The check is
 * skipped if all requests read the newest version.
 */
const checkConflicts = (schema: string): string => `
      IF newest <> ANY (a_versions) AND a_partitions[n] = a_read_partition THEN
        SELECT min(r.v), array_agg(r.v) FILTER (WHERE
            (SELECT g.version FROM ${schema}.conflict_log g WHERE g.partition = a_read_partition AND g.version = r.v) IS NULL)
          INTO since, expired_versions FROM (SELECT DISTINCT unnest(a_versions) v) r WHERE r.v IS NOT NULL;
        rejected := rejected || ${schema}.find_conflicts(a_read_partition, since, a_versions, a_read_requests, a_read_keys,
          a_range_requests, a_range_begins, a_range_ends);
      END IF;`

/**
 * The parameters of `apply_commit`. `a_locks` is sorted, so that all commits acquire locks in the same order, and
 * `a_partitions` is parallel to it. `a_summary` describes the writes for watches (`writeSummary.ts`). `a_incarnation`
 * identifies the period since the last restart, failover or restore, and the commit fails if that has ended.
 * `a_versions` has each request's read version in `a_read_partition`. A NULL array counts as empty. A _special_ key has
 * its value outside the table `data`, because it is hot or too long for the index. The caller sets `a_has_special_keys`
 * if it writes a long one.
 */
const COMMIT_PARAMETERS =
  `a_may_release_early boolean, a_incarnation uuid, a_locks bigint[], a_partitions bytea[], a_read_partition bytea,
  a_min_version bigint, a_summary text, ${declarations(REQUEST_SIGNATURE)},
  ${declarations(SPECULATION_SIGNATURE)}, ${declarations(MERGE_SIGNATURE)}, a_has_special_keys boolean`

/**
 * Defines `apply_commit`, which commits a group as part of the current transaction. The result is the commit version (0
 * if no request was applied), then the previous version of each partition, then the `Status` of each request.
 */
const applyCommitFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.apply_commit(${COMMIT_PARAMETERS})
RETURNS bigint[] LANGUAGE plpgsql ${PLANNER_SETTINGS} AS $$
DECLARE
  statuses bigint[] := array_fill(${Status.applied}::bigint, ARRAY[cardinality(a_versions)]);
  request int;
  incarnation_start bigint;
  is_contended boolean;
  is_newest_durable boolean;
  had_special_keys boolean;
  has_pending boolean;
  has_directory boolean;
  rejected int[];
  newest bigint;
  newest_time timestamptz;
  oldest bigint;
  previous_versions bigint[];
  oldest_versions bigint[];
  since bigint;
  expired_versions bigint[];
  commit_version bigint;
  has_rejections boolean; ${writeVariables(schema)}
BEGIN
  IF current_setting('transaction_isolation') NOT IN ('read committed', 'read uncommitted') THEN
    RAISE EXCEPTION 'effect-dgen: a commit must run under READ COMMITTED' USING ERRCODE = '25001';
  END IF;
  SELECT i.first_version INTO incarnation_start ${fromWritableIncarnation(schema, "a_incarnation")};
  IF NOT FOUND THEN incarnation_start := ${schema}.verify_incarnation(a_incarnation); END IF;
  ${validateSpeculativeReads(schema)} ${lockPartitions(schema)}
  IF cardinality(rejected) > 0 OR expired_versions IS NOT NULL THEN
    has_rejections := true;
    FOREACH request IN ARRAY COALESCE(rejected, '{}') LOOP statuses[request] := ${Status.conflict}; END LOOP;
    FOR n IN 1..cardinality(statuses) LOOP
      IF a_versions[n] = ANY (expired_versions) THEN statuses[n] := ${Status.tooOld}; END IF;
    END LOOP;
    IF ${Status.applied} <> ALL (statuses) THEN RETURN 0::bigint || previous_versions || statuses; END IF;
  END IF;
  commit_version := nextval(${Literals.text(`${schema}.version`)});
  IF commit_version < GREATEST(a_min_version, incarnation_start) OR commit_version <= ANY (previous_versions) THEN
    commit_version := ${schema}.advance_version(
      GREATEST(a_min_version, incarnation_start, (SELECT max(v) + 1 FROM unnest(previous_versions) v)));
  END IF;
  ${applyWrites(schema, Status.applied)}
  IF a_may_release_early AND (is_contended OR NOT is_newest_durable) THEN SET LOCAL synchronous_commit = off; END IF;
  FOR n IN 1..cardinality(a_partitions) LOOP
    INSERT INTO ${schema}.conflict_log (partition, version, committed_at, oldest_version, summary, is_durable, keys, begins,
        ends, tombstones, has_special_keys)
      VALUES (a_partitions[n], commit_version, clock_timestamp(), oldest_versions[n], a_summary,
        ${IS_DURABLE_WHEN_VISIBLE}, written_keys, cleared_begins, cleared_ends, tombstones, a_has_special_keys);
  END LOOP;
  RETURN commit_version || previous_versions || statuses;
END $$`

/**
 * Defines `untimed_boolean`, a boolean whose check disables the statement timeout, which would cancel the wait for a
 * synchronous standby. PostgreSQL checks a parameter before it sets the timer for the execution. The procedure itself
 * could not stop the timer, a preceding statement would prevent its COMMIT, and a session setting would not work
 * through a pooler.
 */
const untimedBooleanDomain = (schema: string): string => `
CREATE DOMAIN ${schema}.untimed_boolean AS boolean CHECK (CASE WHEN current_setting('synchronous_standby_names') = '' THEN true
  ELSE set_config('statement_timeout', '0', true) IS NOT NULL END)`

/**
 * Defines `commit`, which runs `apply_commit` in its own transaction and waits until that is durable. An
 * error after the first COMMIT must not look like a rollback, so it is replaced by 40003 (statement_completion_unknown),
 * or ignored if it concerns only the notification.
 *
 * With synchronous standbys the procedure does not notify. It sets `must_publish` to have the client call `publish`,
 * which marks the commit as durable and notifies. Only the client learns whether the wait for a standby was cancelled.
 *
 * The procedure runs under the session's `search_path`, so it qualifies every name.
 */
const commitProcedure = (schema: string): string => `
CREATE PROCEDURE ${schema}.commit(INOUT result bigint[], INOUT is_flush_slow boolean, INOUT must_publish boolean,
  a_notify ${schema}.untimed_boolean, ${COMMIT_PARAMETERS})
LANGUAGE plpgsql AS $$
DECLARE
  flush_started_at pg_catalog.timestamptz;
  is_notified boolean;
BEGIN ${BEGIN_READ_COMMITTED} ${MAKE_SYNCHRONOUS}
  result := ${schema}.apply_commit(a_may_release_early, a_incarnation, a_locks, a_partitions, a_read_partition, a_min_version,
    a_summary, ${names(REQUEST_SIGNATURE)}, ${names(SPECULATION_SIGNATURE)}, ${
      names(MERGE_SIGNATURE)
    }, a_has_special_keys);
  IF ${settingIs("synchronous_commit", "off")} THEN
    COMMIT AND CHAIN;
    BEGIN
      PERFORM ${schema}.force_flush(a_partitions, result[1]);
    EXCEPTION WHEN OTHERS THEN
      RAISE EXCEPTION 'effect-dgen: could not wait until the commit is durable: %', SQLERRM USING ERRCODE = '40003';
    END;
  END IF;
  flush_started_at := pg_catalog.clock_timestamp();
  COMMIT;
  IF result[1] ${EQUALS} 0 THEN RETURN; END IF;
  is_flush_slow := (pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) flush_started_at)
    OPERATOR(pg_catalog.>) interval '${SLOW_FLUSH_MILLIS} ms';
  must_publish := ${HAS_STANDBYS};
  IF a_notify AND NOT must_publish THEN
    BEGIN
      is_notified := ${schema}.notify_commit(a_locks, result[2:], result[1], a_summary);
    EXCEPTION WHEN OTHERS THEN NULL;
    END;
  END IF;
END $$`

/** Returns the statements that create `commit` and what it needs. */
export const commitStatements = (schema: string): ReadonlyArray<string> => [
  `CREATE TYPE ${schema}.key_range AS RANGE (subtype = bytea, multirange_type_name = ${schema}.key_multirange)`,
  ...writeStatements(schema),
  findConflictsFunction(schema),
  trimLogFunction(schema),
  applyCommitFunction(schema),
  untimedBooleanDomain(schema),
  commitProcedure(schema)
]
