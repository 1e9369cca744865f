/**
 * Cleans up after removed tenants, so that neither the store nor a process grows with each one, and builds the SQL that
 * recognizes them. A tenant's key prefix (its _directory_) is a _partition_ of the store, with its own _conflict log_
 * of recent commits.
 *
 * 1. Commits trim a conflict log, so the log of a removed directory would stay forever. Each removal deletes it, and also
 *    checks some other partitions, whose removal was interrupted or was followed by a late commit.
 * 2. A log is deleted only if its partition has neither a directory nor keys. It then looks as if it had never been used.
 * 3. A backend layer cannot know of every removal, so it forgets any partition that is idle (`IdleMap`).
 * 4. No commit succeeds in a removed directory. Its newest conflict log row is therefore that of the removal, which
 *    clears a range, unless the log was deleted. If the newest row clears no range, the directory therefore exists and
 *    need not be looked up.
 */
import * as Bytes from "../../../base/encoding/bytes.ts"
import { PREFIX_BYTES, USED_PREFIXES } from "../../shared/directory.ts"
import type { Statement } from "../connections/connection.ts"
import { REMOVED_CODE } from "../errors.ts"
import { bytesSql } from "../sql/decodeFunctions.ts"
import { array, bytea } from "../sql/parameters.ts"

/** Number of other partitions that a removal checks. Prefixes are hashes, so those that follow one are a fair sample. */
const CHECKED_NEIGHBOURS = 32

/** Number of entries below which an `IdleMap` forgets nothing. */
const MIN_SWEEP_SIZE = 64

/** Builds the statement that deletes the conflict logs of removed directories. */
export const deleteLogsStatement = (s: string, prefixes: ReadonlyArray<Uint8Array>): Statement => {
  const next = (after: string) =>
    `(SELECT g.partition FROM ${s}.conflict_log g WHERE g.partition > ${after} ORDER BY g.partition LIMIT 1)`
  const first = next("''")
  const text = `WITH RECURSIVE neighbours (partition, n) AS (SELECT ($1::bytea[])[1], 0 UNION ALL
      SELECT COALESCE(${next("p.partition")}, ${first}), p.n + 1 FROM neighbours p WHERE p.n < ${CHECKED_NEIGHBOURS})
    DELETE FROM ${s}.conflict_log WHERE partition = ANY (ARRAY(
      SELECT c.partition FROM (SELECT partition FROM neighbours UNION SELECT unnest($1::bytea[])) c
      WHERE length(c.partition) = ${PREFIX_BYTES}
        AND (SELECT d.key FROM ${s}.data d WHERE d.key = $2::bytea || c.partition) IS NULL
        AND (SELECT substring(d.key FOR ${PREFIX_BYTES}) FROM ${s}.data d WHERE d.key >= c.partition ORDER BY d.key LIMIT 1)
          IS DISTINCT FROM c.partition))`
  const partitions = prefixes.map((prefix) => Bytes.toLatin1(prefix))
  return { text, values: [array("bytea", partitions), bytea(Bytes.toLatin1(USED_PREFIXES))] }
}

/** Builds the key that the table `data` has for as long as a directory exists. */
const usedKey = (partition: string): string => `(${bytesSql(USED_PREFIXES)} || ${partition})`

/** If the newest conflict log row `g` is a commit that cleared no range, it is no removal, so its directory exists. */
export const PROVES_DIRECTORY = "g.version > 0 AND g.begins IS NULL"

/** Builds a condition that is true if a partition is a directory that does not exist in the snapshot. */
export const isMissingDirectory = (s: string, partition: string): string =>
  `length(${partition}) = ${PREFIX_BYTES} AND NOT EXISTS (SELECT FROM ${s}.data d WHERE d.key = ${usedKey(partition)})`

/**
 * Defines `is_removed`, for an application's own SQL transaction (`transactWith`). If its snapshot is fixed, the
 * directory may have been created or removed since. An insertion compares with the latest rows, whatever the snapshot,
 * and takes no predicate lock.
 */
export const isRemovedFunction = (s: string): string => `
CREATE FUNCTION ${s}.is_removed(a_partition bytea) RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  IF current_setting('transaction_isolation') IN ('read committed', 'read uncommitted') THEN
    RETURN ${isMissingDirectory(s, "a_partition")};
  END IF;
  INSERT INTO ${s}.data (key, value) VALUES (${usedKey("a_partition")}, '');
  RAISE SQLSTATE '${REMOVED_CODE}';
EXCEPTION
  WHEN SQLSTATE '${REMOVED_CODE}' THEN RETURN true;
  WHEN unique_violation THEN RETURN false;
END $$`

/** A map that deletes its idle entries whenever it has doubled in size, and therefore needs no timer. */
export class IdleMap<V> extends Map<string, V> {
  readonly #isIdle: (value: V) => boolean
  #sweepSize = MIN_SWEEP_SIZE

  constructor(isIdle: (value: V) => boolean) {
    super()
    this.#isIdle = isIdle
  }

  override set(key: string, value: V): this {
    if (this.size >= this.#sweepSize) {
      for (const [other, entry] of this) if (this.#isIdle(entry)) this.delete(other)
      this.#sweepSize = Math.max(MIN_SWEEP_SIZE, 2 * this.size)
    }
    return super.set(key, value)
  }
}
