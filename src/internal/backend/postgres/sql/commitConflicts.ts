/**
 * Generates the SQL that finds the _requests_ (transactions) of a commit whose reads are no longer valid. It is part of
 * the steps of a commit (`commitSteps.ts`), and adds the numbers of those requests to their variable `rejected`.
 *
 * - A request _conflicts_ if it has read a key that the _conflict log_, the table of recent commits, shows as written
 *   after the request's snapshot (its _read version_).
 * - A _speculative read_ is a value that a request has assumed without reading it, to save a round trip. It is wrong if
 *   the store has another value. One statement compares all of them, and therefore does so at a single point in time.
 *
 * In the SQL, `a_` marks an argument. `i` is the number of a request, `k` a key, `v` a value, and `b` and `e` are the
 * bounds of a range.
 */
import { entries } from "./hotValues.ts"
import { hasPendingCommits } from "./readFunctions.ts"

const POINT_READS = "(SELECT unnest(a_read_requests) i, unnest(a_read_keys) k)"
const RANGE_READS = "(SELECT unnest(a_range_requests) i, unnest(a_range_begins) b, unnest(a_range_ends) e)"

/**
 * Defines `find_conflicts`, which returns the numbers of the requests that read a key written after their read version.
 * Keys are compared with keys by a hash join, and with ranges by binary search in a multirange.
 */
export const findConflictsFunction = (schema: string): string => {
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
 * Builds the step that rejects the requests that conflict, and lists the read versions that are too old in
 * `expired_versions`. It is skipped if all requests have read the newest version. The caller must hold the lock.
 */
export const checkConflicts = (schema: string): string => `
      IF newest <> ANY (a_versions) AND a_partitions[n] = a_read_partition THEN
        SELECT min(r.v), array_agg(r.v) FILTER (WHERE
            (SELECT g.version FROM ${schema}.conflict_log g WHERE g.partition = a_read_partition AND g.version = r.v) IS NULL)
          INTO since, expired_versions FROM (SELECT DISTINCT unnest(a_versions) v) r WHERE r.v IS NOT NULL;
        rejected := rejected || ${schema}.find_conflicts(a_read_partition, since, a_versions, a_read_requests, a_read_keys,
          a_range_requests, a_range_begins, a_range_ends);
      END IF;`

/** Builds the statement that rejects the requests with a speculative read `q` for which one of the conditions is true. */
const rejectIf = (...conditions: ReadonlyArray<string>): string => `
    rejected := rejected || ARRAY(SELECT q.i FROM (SELECT unnest(a_speculative_requests) i, unnest(a_speculative_begins) b,
        unnest(a_speculative_ends) e, unnest(a_speculative_values) v) q
      WHERE ${conditions.join("\n        OR ")});`

const differsFrom = (rows: string): string =>
  `q.v IS DISTINCT FROM (SELECT d.value FROM ${rows} d WHERE d.key >= q.b AND d.key < q.e LIMIT 1)`

/** Builds the conditions for a partition that may have _special_ keys, whose values are not in the table `data`. */
const differsFromAllTables = (schema: string): ReadonlyArray<string> => [
  differsFrom(entries(schema)),
  `EXISTS (SELECT FROM ${schema}.long_keys d WHERE d.prefix >= q.b AND d.prefix <= q.e)`
]

/**
 * Builds the step that validates the speculative reads before the commit waits for a lock, so that a lock in demand is
 * not held for that. Writes that are still pending (`pendingFunctions.ts`) reject them all. The search for those starts
 * at a version that the client has seen, which saves the lookup of the newest one.
 */
export const validateBeforeWait = (schema: string): string => {
  const hasPending = hasPendingCommits(schema, "a_read_partition", "GREATEST(a_min_version - 1, a_versions[1])")
  return `
      IF a_speculative_requests IS NOT NULL THEN ${rejectIf(...differsFromAllTables(schema), hasPending)}
        a_speculative_requests := NULL;
      END IF;`
}

/**
 * Builds the step that validates the speculative reads of a commit that got its locks at once. It needs fewer tables,
 * because the commit has applied the pending writes, and knows whether the partition has special keys.
 */
export const validateUnderLock = (schema: string): string => `
  IF a_speculative_requests IS NOT NULL AND NOT a_has_special_keys THEN ${rejectIf(differsFrom(`${schema}.data`))}
  ELSIF a_speculative_requests IS NOT NULL THEN ${rejectIf(...differsFromAllTables(schema))}
  END IF;`
