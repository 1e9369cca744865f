/**
 * Generates the PL/pgSQL block that implements optimistic transactions in PostgreSQL. It takes a group of _requests_,
 * each the commit of one transaction (`commitGroup.ts`), and applies those whose reads are still valid. Each tenant
 * (more exactly, each _partition_) has a lock, and a _conflict log_ of the keys that its recent commits wrote. The
 * steps are:
 *
 * - Take the lock. Without it, two processes that have read the same balance could both find no conflict, and both
 *   overwrite it.
 * - Reject each request whose reads are no longer valid (`commitConflicts.ts`).
 * - Write the rows of the others (`commitWrites.ts`), and add their keys to the log.
 *
 * The block is part of two routines (`commitFunctions.ts`), whose arguments begin with `a_`.
 *
 * 1. A commit acquires the locks of its partitions before it reads the conflict log, and holds them until it is visible.
 *    PostgreSQL makes a transaction visible before it releases its locks, and under READ COMMITTED each statement of a
 *    volatile routine takes a new snapshot. The statements after the lock therefore see every earlier commit of the
 *    partition, and versions increase in the order in which commits become visible. A snapshot that sees a version sees
 *    all earlier versions of that partition.
 * 2. A read version whose conflict log row was deleted is too old. The first commit of each second, from any process,
 *    trims the log. Each row records the oldest retained version, so that trimming does not scan deleted rows that have
 *    not been vacuumed yet.
 * 3. If the client allows it and another commit of the partition is in progress, the block turns `synchronous_commit`
 *    off, so that the commit releases its locks before its flush.
 * 4. A rare case has its own branch. PostgreSQL sets up every part of a statement each time that it runs it, even a part
 *    that no row reaches, and that set-up is most of the cost of a small commit.
 * 5. The types of the variables are qualified, because a procedure resolves them under the session's `search_path`.
 */
import { REMOVED_CODE } from "../common/errors.ts"
import { checkConflicts, validateBeforeWait, validateUnderLock } from "./commitConflicts.ts"
import { applyWrites, WRITE_VARIABLES } from "./commitWrites.ts"
import { isMissingDirectory, PROVES_DIRECTORY } from "./directoryChecks.ts"
import { IS_DURABLE_WHEN_VISIBLE } from "./durabilityFunctions.ts"
import { fromWritableIncarnation } from "./incarnationFunctions.ts"
import * as Literals from "./literals.ts"
import { hasPendingCommits } from "./readFunctions.ts"

/** Minimum retention of a conflict log row, in seconds: twice the transaction time limit. */
const LOG_RETENTION_SECONDS = 10

/** The result of a request. A wrong speculative read counts as a conflict. */
export const Status = { applied: 0, conflict: 1, tooOld: 2 } as const

/**
 * Defines `trim_log`, which deletes the expired rows of a partition's conflict log and returns the oldest retained
 * version. The newest expired row is retained. It also deletes the _tombstones_ that the expired rows list: the rows
 * that hot keys keep after they were cleared. The caller must hold the partition's lock.
 */
export const trimLogFunction = (schema: string): string => `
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
 * Builds the step that locks each partition, applies its pending commits and reads its newest conflict log row. An
 * empty log gets an initial row. A commit fails if its tenant's key prefix (its _directory_) was removed. A commit to
 * several partitions skips that check: it is itself a removal, and conflicts with another one.
 *
 * _Pending commits_ are writes that an application's own SQL transaction has committed to a side table
 * (`pendingFunctions.ts`). Their log rows assume a synchronous commit, so after applying any, this commit must not
 * release its locks before its flush.
 */
const lockPartitions = (schema: string): string => `
  FOR n IN 1..cardinality(a_partitions) LOOP
    IF NOT pg_try_advisory_xact_lock(a_locks[n]) THEN ${validateBeforeWait(schema)}
      is_contended := pg_advisory_xact_lock(a_locks[n]) IS NOT NULL;
    END IF;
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
 * Builds the block. It needs READ COMMITTED, a pinned `search_path` and the `PLANNER_VALUES`. It sets `result` to the
 * commit version, then the previous version of each partition, then the `Status` of each request. If no request is
 * applied, the commit version is 0, and the statements `leave` then run, which must return from the routine.
 */
export const commitSteps = (schema: string, leave: string): string => `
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
  newest_time pg_catalog.timestamptz;
  oldest bigint;
  previous_versions bigint[];
  oldest_versions bigint[];
  since bigint;
  expired_versions bigint[];
  commit_version bigint;
  has_rejections boolean; ${WRITE_VARIABLES}
BEGIN
  SELECT i.first_version INTO incarnation_start ${fromWritableIncarnation(schema, "a_incarnation")};
  IF NOT FOUND THEN incarnation_start := ${schema}.verify_incarnation(a_incarnation); END IF;
  ${lockPartitions(schema)} ${validateUnderLock(schema)}
  IF cardinality(rejected) > 0 OR expired_versions IS NOT NULL THEN
    has_rejections := true;
    FOREACH request IN ARRAY COALESCE(rejected, '{}') LOOP statuses[request] := ${Status.conflict}; END LOOP;
    FOR n IN 1..cardinality(statuses) LOOP
      IF a_versions[n] = ANY (expired_versions) THEN statuses[n] := ${Status.tooOld}; END IF;
    END LOOP;
    IF ${Status.applied} <> ALL (statuses) THEN
      result := 0::bigint || previous_versions || statuses;
      ${leave}
    END IF;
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
  result := commit_version || previous_versions || statuses;
END;`
