/**
 * Cleans up after removed tenants, so that neither the store nor a process grows with each one, and builds the SQL that
 * refuses their late reads and commits.
 *
 * The keys of a tenant share a prefix, its _directory_, which exists for as long as `data` has its `usedKey`. This
 * backend treats each prefix as a _partition_, with its own recent commits in the table `conflict_log`. Only later
 * commits trim that log, so the log of a removed tenant would stay forever.
 *
 * 1. Each removal deletes its partition's log. It also checks some other partitions, in case their removal was
 *    interrupted or was followed by a late commit.
 * 2. A log is deleted only if its partition has neither a directory nor keys. It then looks as if it had never been
 *    used.
 * 3. A backend layer cannot know of every removal, so it forgets any partition that is idle (`IdleMap`).
 * 4. No commit succeeds in a removed directory. So the newest row of its log, if it still has one, is the removal
 *    itself, which clears a range. `PROVES_DIRECTORY` relies on that.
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

/** Builds the statement that deletes the logs of the removed directories among `prefixes` and their neighbours. */
export const deleteLogsStatement = (schema: string, prefixes: ReadonlyArray<Uint8Array>): Statement => {
  const partitionAfter = (after: string) =>
    `(SELECT g.partition FROM ${schema}.conflict_log g WHERE g.partition > ${after} ORDER BY g.partition LIMIT 1)`
  const following = partitionAfter("p.partition")
  const first = partitionAfter("''")
  const text = `WITH RECURSIVE neighbours (partition, n) AS (SELECT ($1::bytea[])[1], 0 UNION ALL
      SELECT COALESCE(${following}, ${first}), p.n + 1 FROM neighbours p WHERE p.n < ${CHECKED_NEIGHBOURS})
    DELETE FROM ${schema}.conflict_log WHERE partition = ANY (ARRAY(
      SELECT c.partition FROM (SELECT partition FROM neighbours UNION SELECT unnest($1::bytea[])) c
      WHERE length(c.partition) = ${PREFIX_BYTES}
        AND (SELECT d.key FROM ${schema}.data d WHERE d.key = $2::bytea || c.partition) IS NULL
        AND (SELECT substring(d.key FOR ${PREFIX_BYTES}) FROM ${schema}.data d WHERE d.key >= c.partition ORDER BY d.key LIMIT 1)
          IS DISTINCT FROM c.partition))`
  const partitions = prefixes.map((prefix) => Bytes.toLatin1(prefix))
  return { text, values: [array("bytea", partitions), bytea(Bytes.toLatin1(USED_PREFIXES))] }
}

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
