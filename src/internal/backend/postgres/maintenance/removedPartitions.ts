/**
 * Cleans up after removed tenants, so that the store does not grow with each one.
 *
 * The keys of a tenant share a prefix, its _directory_, which exists for as long as `data` lists it as used. This
 * backend treats each prefix as a _partition_, with its own recent commits in the table `conflict_log`. Only later
 * commits trim that log, so the log of a removed tenant would stay forever.
 *
 * 1. Each removal deletes its partition's log. It also checks some other partitions, in case their removal was
 *    interrupted or was followed by a late commit.
 * 2. A log is deleted only if its partition has neither a directory nor keys. It then looks as if it had never been
 *    used.
 */
import * as Bytes from "../../../base/encoding/bytes.ts"
import { PREFIX_BYTES, USED_PREFIXES } from "../../shared/directory.ts"
import type { Statement } from "../connections/connection.ts"
import { array, bytea } from "../sql/parameters.ts"

/** Number of other partitions that a removal checks. Prefixes are hashes, so those that follow one are a fair sample. */
const CHECKED_NEIGHBOURS = 32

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
