/**
 * The deferred trigger that commits the writes of `transactWith` during the application's own COMMIT, so that both take
 * effect or neither does. Until then the writes are _staged_ in a side table, with a hash (_digest_) of each range that
 * they depend on (`stagedWrites.ts`). A _partition_ is the part of the store under one commit lock, normally a tenant.
 *
 * For example, `transactWith` reads a server's state, a consumer then changes that state, and the application commits.
 * The trigger detects the change and fails the COMMIT, which would otherwise overwrite the consumer's work.
 *
 * Above READ COMMITTED, a transaction cannot update rows that are newer than its snapshot. It therefore commits its
 * writes as a row of `pending_commits` (a _pending commit_), which the partition's next commit applies.
 *
 * The trigger locks, validates, writes and notifies, in that order (invariants 1 to 4). Invariants 5 and 6 say when it
 * runs. In the functions that build the SQL, `s` is the name of the store's schema.
 *
 * 1. The partition locks are acquired only during the COMMIT, so a long transaction blocks nobody. All of them are
 *    acquired, in sorted order, before the first partition is committed.
 * 2. Under the lock, the trigger checks that every range that the transaction depends on has the contents that it read.
 *    The transaction could therefore have run entirely at this point, however long ago it began. Otherwise the trigger
 *    raises a serialization failure. A key of which only the existence matters (`store/transaction/reads/existence.ts`) may also
 *    have another value, if no pending commit writes to it.
 * 3. At READ COMMITTED the writes are applied. At the other isolation levels they become a pending commit
 *    (`pendingFunctions.ts`).
 * 4. The trigger notifies the other processes inside the transaction, because no library code runs after the commit. If
 *    the commit may be visible before it is durable, the notification has no summary of the written keys. Listeners
 *    then poll, and the poll waits until it is durable. PREPARE TRANSACTION must fail, because it would keep the locks.
 *    PostgreSQL refuses it after a notification, or after the export of a snapshot (see `MAX_QUEUE_USAGE`).
 * 5. The trigger fires for each row, under every `session_replication_role`. A run for a deleted row does nothing, which
 *    includes every run on a logical replica.
 * 6. The commit must follow the application's own deferred constraints, which can wait for other transactions and so
 *    must not run under the locks. Each call of `transactWith` stages one row. The trigger's run for the last of them
 *    only inserts a final row, whose run PostgreSQL queues behind those constraints. That run commits and deletes all
 *    rows.
 */
import { isRemovedFunction } from "../sql/directoryChecks.ts"
import { IS_DURABLE_WHEN_VISIBLE } from "../sql/durabilityFunctions.ts"
import { fromHotRow } from "../sql/hotValues.ts"
import * as Literals from "../sql/literals.ts"
import { coarseRange, collectWrites, writtenKeys } from "../sql/mutationFunctions.ts"
import { pollSql } from "../sql/notifyFunctions.ts"
import { isPendingIn, PLANNER_SETTINGS } from "../sql/readFunctions.ts"
import { enableTriggerSql } from "./clientSql.ts"
import { finalizedSetting, pendingKeys, QUEUED_SETTING, stagedRowIds } from "./stagedWrites.ts"

/**
 * Defines `is_unchanged_since_snapshot`, which validates the reads of a transaction that cannot see the latest rows.
 * Each read `q` is of one key `q.b` of the table `data`, and an empty digest means that the key was absent.
 *
 * - `read_keys` must keep their values. FOR SHARE raises a serialization failure if a row was changed or deleted after
 *   the snapshot.
 * - `found_keys` must only still exist. The weaker FOR KEY SHARE fails only if a row was deleted.
 * - `hot` are often rewritten keys, whose values are in `hot_values`. They have a row to lock there even while they are
 *   absent. Moving a key to that table counts as a deletion of its row in `data`.
 * - `applied` are the `found_keys` that the snapshot has only in a pending commit, and that have been stored since.
 * - `is_unwritten` checks that the keys without a row still have none, and that no pending commit after `last_seen`
 *   writes to any key that was read.
 */
const isUnchangedFunction = (s: string): string => `
CREATE FUNCTION ${s}.is_unchanged_since_snapshot(a_lock bigint, a_partition bytea, a_reads ${s}.read_digest[])
RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  found_keys bytea[] := ARRAY(SELECT q.b FROM unnest(a_reads) q WHERE q.digest <> '' AND q.is_existence);
  read_keys bytea[] := ARRAY(SELECT q.b FROM unnest(a_reads) q WHERE q.digest <> '' AND NOT q.is_existence);
  written bytea[];
  applied bytea[];
  stored bytea[];
  hot bytea[];
  last_seen bigint;
BEGIN
  IF cardinality(a_reads) = 0 THEN RETURN true; END IF;
  hot := ARRAY(SELECT h.key FROM unnest(a_reads) q, LATERAL (SELECT h.key ${fromHotRow(s, "q.b")} FOR SHARE) h);
  IF cardinality(found_keys) > 0 THEN
    stored := ARRAY(SELECT d.key FROM ${s}.data d WHERE d.key = ANY (found_keys) FOR KEY SHARE);
    applied := ARRAY(SELECT q.k FROM (SELECT unnest(found_keys) k EXCEPT SELECT unnest(stored)) q WHERE ${s}.is_stored(q.k));
  END IF;
  written := read_keys || ARRAY(SELECT unnest(found_keys) EXCEPT SELECT unnest(applied));
  IF cardinality(written) > 0 THEN
    stored := stored || ARRAY(SELECT d.key FROM ${s}.data d WHERE d.key = ANY (read_keys) FOR SHARE);
    SELECT max(lower(p.ids)) INTO last_seen FROM (SELECT r.ids FROM ${s}.pending_commits r
      WHERE ${isPendingIn(s, "a_partition")} AND r.keys && (SELECT range_agg(${
        coarseRange(s, "k", "k")
      }) FROM unnest(written) k) FOR SHARE) p;
  END IF;
  RETURN ${s}.is_unwritten(a_lock, a_partition,
    ARRAY(SELECT q.b FROM unnest(a_reads) q WHERE q.digest = '' UNION (SELECT unnest(written) EXCEPT SELECT unnest(stored))
      EXCEPT SELECT unnest(hot)),
    (SELECT range_agg(${coarseRange(s, "q.b", "q.b")}) FROM unnest(a_reads) q), COALESCE(last_seen, 0));
END $$`

/** The `call` of the final row, whose trigger commits after the application's deferred constraints have run. */
const FINAL_CALL = -1

/**
 * The used share of PostgreSQL's notification queue from which the trigger does not notify, because a full queue would
 * fail the COMMIT. The periodic check of the watches then finds the commit, and the trigger exports a snapshot to
 * prevent PREPARE TRANSACTION.
 */
const MAX_QUEUE_USAGE = 0.9

/**
 * Defines the trigger's function. `h` is a partition with staged rows. `result[1]` is the version of its commit, and
 * `result[2]` the partition's previous version.
 */
const triggerFunction = (s: string): string => {
  const isOwnRow = "r.ctid = ANY (row_ids)"
  const isOwnRowInPartition = `${isOwnRow} AND r.partition = h.partition`
  const currentDigest = `${s}.range_digest(h.partition, q.b, q.e, pending_keys)`
  const durableSummary = `CASE WHEN ${IS_DURABLE_WHEN_VISIBLE} THEN h.summary END`
  return `
CREATE FUNCTION ${s}.commit_staged_writes() RETURNS trigger LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
DECLARE
  sees_latest boolean := current_setting('transaction_isolation') IN ('read committed', 'read uncommitted');
  row_ids tid[];
  h record;
  digests ${s}.read_digest[];
  mutations ${s}.mutation[];
  pending_keys ${s}.key_multirange;
  is_unchanged boolean;
  may_notify boolean;
  result bigint[];
BEGIN
  IF NOT EXISTS (SELECT FROM ${s}.staged_writes r WHERE r.ctid = NEW.ctid) THEN RETURN NULL; END IF;
  row_ids := ${stagedRowIds(s)};
  IF row_ids IS NULL OR NEW.call <> ${FINAL_CALL} AND NEW.ctid IS DISTINCT FROM row_ids[NEW.call + 1] THEN
    RAISE EXCEPTION 'effect-dgen: the settings of this transaction were reset after transactWith. Do not run RESET ALL in it'
      USING ERRCODE = '55000';
  END IF;
  IF NEW.call <> ${FINAL_CALL} THEN
    IF NEW.call + 1 = cardinality(row_ids) THEN
      INSERT INTO ${s}.staged_writes (xact, call, partition, lock_id, incarnation, user_versions, bytes, summary, keys, reads,
        writes) VALUES (NEW.xact, ${FINAL_CALL}, '', 0, NEW.incarnation, 0, 0, '', '{}', '{}', '{}');
    END IF;
    RETURN NULL;
  END IF;
  may_notify := pg_notification_queue_usage() < ${MAX_QUEUE_USAGE};
  IF NOT may_notify AND current_setting('max_prepared_transactions') <> '0' THEN PERFORM pg_export_snapshot(); END IF;
  FOR h IN SELECT DISTINCT r.lock_id, r.incarnation FROM ${s}.staged_writes r WHERE ${isOwnRow} ORDER BY r.lock_id LOOP
    PERFORM pg_advisory_xact_lock(h.lock_id), ${s}.verify_incarnation(h.incarnation);
  END LOOP;
  FOR h IN SELECT r.partition, r.lock_id, string_agg(r.summary, ',') summary FROM ${s}.staged_writes r WHERE ${isOwnRow}
    GROUP BY r.partition, r.lock_id LOOP
    IF ${s}.is_removed(h.partition) THEN
      RAISE EXCEPTION 'effect-dgen: the tenant was removed during this transaction' USING ERRCODE = '40001';
    END IF;
    digests := ARRAY(SELECT DISTINCT unnest(r.reads) FROM ${s}.staged_writes r WHERE ${isOwnRowInPartition});
    IF sees_latest THEN
      pending_keys := ${pendingKeys(s, "h.partition")};
      is_unchanged := NOT EXISTS (SELECT FROM unnest(digests) q
        WHERE CASE WHEN q.is_existence AND q.digest <> '' AND NOT pending_keys && ${coarseRange(s, "q.b", "q.e")}
          THEN ${currentDigest} = '' ELSE ${currentDigest} <> q.digest END);
    ELSE
      is_unchanged := ${s}.is_unchanged_since_snapshot(h.lock_id, h.partition, digests);
    END IF;
    IF NOT is_unchanged THEN
      RAISE EXCEPTION 'effect-dgen: another transaction has changed a key that this transaction read. Retry it'
        USING ERRCODE = '40001';
    END IF;
    mutations := ${s}.merge_writes(${collectWrites(s, `${s}.staged_writes`, isOwnRowInPartition, "r.call")});
    IF sees_latest THEN
      result := ${s}.apply_writes(NEW.incarnation, h.lock_id, h.partition, h.summary, mutations);
      PERFORM ${s}.notify_commit(ARRAY[h.lock_id], result[2:], result[1], ${durableSummary}) WHERE may_notify;
    ELSE
      INSERT INTO ${s}.pending_commits (partition, ids, keys, summary, writes)
        SELECT h.partition, int8range(id, id, '[]'), ${writtenKeys(s, "mutations")}, h.summary, mutations
          FROM nextval(${Literals.text(`${s}.version`)}) id;
      PERFORM ${pollSql("h.lock_id")} WHERE may_notify;
    END IF;
  END LOOP;
  DELETE FROM ${s}.staged_writes r WHERE r.ctid = ANY (row_ids || NEW.ctid);
  PERFORM set_config(${finalizedSetting(s)}, 'true', true);
  RETURN NULL;
END $$`
}

/** Returns the statements that create the trigger and its functions. */
export const stagedCommitStatements = (s: string): ReadonlyArray<string> => [
  isUnchangedFunction(s),
  isRemovedFunction(s),
  triggerFunction(s),
  `CREATE CONSTRAINT TRIGGER commit_staged_writes AFTER INSERT ON ${s}.staged_writes DEFERRABLE INITIALLY DEFERRED ` +
  `FOR EACH ROW WHEN (set_config(${QUEUED_SETTING}, 'true', true) IS NOT NULL) ` +
  `EXECUTE FUNCTION ${s}.commit_staged_writes()`,
  enableTriggerSql(s)
]
