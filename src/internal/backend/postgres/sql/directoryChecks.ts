/**
 * The SQL that refuses the late reads and commits of a removed tenant. The keys of a tenant share a prefix, its
 * _directory_, which exists for as long as `data` has its `usedKey`. This backend treats each prefix as a _partition_,
 * with its own recent commits in the table `conflict_log`.
 *
 * 1. No commit succeeds in a removed directory. So the newest row of its log, if it still has one, is the removal
 *    itself, which clears a range. `PROVES_DIRECTORY` relies on that.
 */
import { PREFIX_BYTES, USED_PREFIXES } from "../../shared/directory.ts"
import { REMOVED_CODE } from "../common/errors.ts"
import { bytesSql } from "./decodeFunctions.ts"

/** Builds the key that the table `data` has for as long as a directory exists. */
const usedKey = (partition: string): string => `(${bytesSql(USED_PREFIXES)} || ${partition})`

/**
 * A condition on `g`, the newest row of a partition's `conflict_log`, that saves looking the directory up. If that
 * commit has cleared no range (`begins`), it was no removal, so the directory exists.
 */
export const PROVES_DIRECTORY = "g.version > 0 AND g.begins IS NULL"

/** Builds a condition that is true if a partition is a directory that does not exist in the snapshot. */
export const isMissingDirectory = (schema: string, partition: string): string =>
  `length(${partition}) = ${PREFIX_BYTES} AND ` +
  `NOT EXISTS (SELECT FROM ${schema}.data d WHERE d.key = ${usedKey(partition)})`

/**
 * Defines `is_removed`, for an application's own SQL transaction (`transactWith`). Above READ COMMITTED, a query sees
 * an old snapshot, and the directory may have been created or removed since. So the function tries to insert the
 * directory's key, which compares with the latest rows and takes no predicate lock. A unique violation shows that the
 * directory exists. Otherwise the `RAISE` undoes the insertion.
 */
export const isRemovedFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.is_removed(a_partition bytea) RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  IF current_setting('transaction_isolation') IN ('read committed', 'read uncommitted') THEN
    RETURN ${isMissingDirectory(schema, "a_partition")};
  END IF;
  INSERT INTO ${schema}.data (key, value) VALUES (${usedKey("a_partition")}, '');
  RAISE SQLSTATE '${REMOVED_CODE}';
EXCEPTION
  WHEN SQLSTATE '${REMOVED_CODE}' THEN RETURN true;
  WHEN unique_violation THEN RETURN false;
END $$`
