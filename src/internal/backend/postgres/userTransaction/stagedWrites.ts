/**
 * `transactWith` lets the application add a job, for example, inside its own SQL transaction. A direct write would hold
 * the commit lock of the tenant (its _partition_) for as long as the application keeps that transaction open, and all
 * other commits of the tenant would wait. The writes are therefore _staged_: kept in the table `staged_writes` until
 * the COMMIT, at which `stagedCommit.ts` applies them (`docs/decisions/0041-caller-managed-transactions.md`).
 *
 * This file defines that table, and the SQL functions that one _call_ of `transactWith` runs on the application's
 * connection: `begin_call`, any number of `read_for_call`, and `stage_call`. `s` is always the quoted schema name.
 *
 * A call reads the stored rows, the staged writes of its transaction's earlier calls, and `pending_commits`. That table
 * has the writes of a COMMIT above READ COMMITTED, which cannot update rows that are newer than its snapshot. They wait
 * there until the tenant's next commit applies them.
 *
 * The application controls the transaction: it chooses the isolation level, can roll back to a savepoint, and can even
 * disable triggers. These rules keep a call correct all the same:
 *
 * 1. Each call appends one row, with its writes and a hash (_digest_) of each key range that it depends on. The COMMIT
 *    fails if such a range has changed. That COMMIT also deletes the row, so no other transaction sees it, and it need
 *    not be written to the WAL.
 * 2. All state is in these rows and in transaction-local settings, so rolling back to a savepoint undoes the later
 *    calls.
 * 3. A transaction finds its rows by their physical addresses. At SERIALIZABLE, an index scan would take a predicate
 *    lock that conflicts with the rows of every other transaction.
 * 4. All reads of a call see one snapshot. At READ COMMITTED each statement would get a new one, so the reads run in a
 *    STABLE function that one cursor calls, because a cursor keeps its snapshot.
 * 5. A function does nothing unless its call is the latest that has begun in this transaction, because the calls share
 *    that cursor.
 * 6. A deferred trigger commits the rows, so a row is staged only if PostgreSQL has queued that trigger for it. The
 *    trigger's WHEN condition records that, because PostgreSQL evaluates it only for an enabled trigger.
 * 7. A function returns a `Refusal` instead of raising it, because each database client wraps errors differently.
 */
import { createHash } from "node:crypto"
import { MAX_INDEXED_KEY_BYTES } from "../common/partitions.ts"
import { entries } from "../sql/hotValues.ts"
import { fromValidIncarnation } from "../sql/incarnationFunctions.ts"
import { coarseRange, collectWrites, writtenKeys, writtenRange } from "../sql/mutationFunctions.ts"
import { isPendingIn, longKeysBetween, PLANNER_SETTINGS } from "../sql/readFunctions.ts"

/** The reasons for which a function refuses a call. */
export type Refusal = "standby" | "readOnly" | "finalized" | "noTransaction" | "concurrent" | "triggerDisabled"

const refuse = (refusal: Refusal): string => `RETURN json_build_object('refusal', '${refusal}')`

const CURSOR = "effect_dgen_snapshot"
/** The setting with the id of the latest call that has begun in the transaction. */
const CALL_SETTING = "'effect_dgen.call'"
const READS_SETTING = "'effect_dgen.reads'"

/** The setting that shows that PostgreSQL has queued the commit trigger for the row just inserted. */
export const QUEUED_SETTING = "'effect_dgen.queued'"

/** Returns the name of a setting that each store has separately. */
const storeSetting = (s: string, name: string): string =>
  `'effect_dgen.${name}_${createHash("sha256").update(s).digest("hex").slice(0, 16)}'`

/** The setting that shows that the commit trigger has already run, as after SET CONSTRAINTS. No call may follow. */
export const finalizedSetting = (s: string): string => storeSetting(s, "finalized")

const settingOrNull = (name: string): string => `NULLIF(current_setting(${name}, true), '')`

/** Builds the addresses of the transaction's rows, in call order. */
export const stagedRowIds = (s: string): string => `${settingOrNull(storeSetting(s, "rows"))}::tid[]`

/** Refuses to continue unless this call is the latest that has begun in the current transaction. */
const CHECK_CALL = `IF ${settingOrNull(CALL_SETTING)} IS NULL THEN ${refuse("noTransaction")}; END IF;
  IF current_setting(${CALL_SETTING}) <> a_call THEN ${refuse("concurrent")}; END IF;`

/**
 * Defines `staged_writes`, with one row for each call. `s` is the quoted schema name.
 *
 * - `xact` is the SQL transaction, and `call` the row's number in it, from 0.
 * - `lock_id` is the partition's commit lock.
 * - `incarnation` identifies the period since the store's last restart, failover or restore. The COMMIT verifies it.
 * - `user_versions` counts the sequence numbers that the transaction has used for keys that are ordered by commit
 *   (versionstamps), and `bytes` is the size of its reads and writes. The next call continues from both totals.
 * - `summary` tells the watchers of keys what was written.
 * - `keys` has the _coarse ranges_ of the writes: their key ranges with the bounds truncated to a maximum length. They
 *   serve as a quick filter, which can report a false overlap but never misses one.
 * - `reads` has the digests, and `writes` the mutations.
 */
const tableStatement = (s: string): string =>
  `CREATE UNLOGGED TABLE ${s}.staged_writes (xact xid8, call int, partition bytea NOT NULL, lock_id bigint NOT NULL, ` +
  "incarnation uuid NOT NULL, user_versions int NOT NULL, bytes int NOT NULL, summary text NOT NULL, " +
  `keys ${s}.key_multirange NOT NULL, reads ${s}.read_digest[] NOT NULL, writes ${s}.mutation[] NOT NULL, ` +
  "PRIMARY KEY (xact, call))"

/** Builds the coarse ranges of the writes of all pending commits of a partition. */
export const pendingKeys = (s: string, partition: string): string =>
  `(SELECT COALESCE(range_agg(k), '{}') FROM ${s}.pending_commits r, unnest(r.keys) k WHERE ${
    isPendingIn(s, partition)
  })`

/**
 * Defines `range_digest`, a hash of the rows in a range and of the ids of the pending commits that write to it. It is
 * empty if there are none of either. `a_pending` is the result of `pendingKeys`, and `pending_commits` is read only if
 * the range overlaps it.
 */
const rangeDigestFunction = (s: string): string => `
CREATE FUNCTION ${s}.range_digest(a_partition bytea, a_begin bytea, a_end bytea, a_pending ${s}.key_multirange)
RETURNS bytea LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (SELECT COALESCE(sha256(string_agg(r.item, '' ORDER BY r.item)), '') FROM (
    SELECT sha256(d.key) || sha256(d.value) item FROM ${entries(s)} d WHERE d.key >= a_begin AND d.key < a_end UNION ALL
    SELECT sha256(d.key) || sha256(d.value) FROM ${s}.long_keys d WHERE ${longKeysBetween("a_begin", "a_end")} UNION ALL
    SELECT sha256(int8send(lower(r.ids))) FROM ${s}.pending_commits r WHERE a_pending && ${
      coarseRange(s, "a_begin", "a_end")
    }
      AND ${isPendingIn(s, "a_partition")} AND r.keys && ${coarseRange(s, "a_begin", "a_end")}) r);
END $$`

/** Defines `begin_call`, which takes the call's snapshot and describes the transaction. */
const beginCallFunction = (s: string): string => `
CREATE FUNCTION ${s}.begin_call(a_call varchar, a_partition varchar)
RETURNS json LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
DECLARE
  snapshot refcursor := '${CURSOR}';
  row_ids tid[] := ${stagedRowIds(s)};
  previous record;
BEGIN
  IF pg_is_in_recovery() THEN ${refuse("standby")}; END IF;
  IF current_setting('transaction_read_only') = 'on' THEN ${refuse("readOnly")}; END IF;
  IF ${settingOrNull(finalizedSetting(s))} IS NOT NULL THEN ${refuse("finalized")}; END IF;
  PERFORM set_config(${CALL_SETTING}, a_call, true);
  IF EXISTS (SELECT FROM pg_cursors WHERE name = '${CURSOR}') THEN CLOSE snapshot; END IF;
  OPEN snapshot NO SCROLL FOR SELECT ${s}.read_in_snapshot() FROM (SELECT generate_series(1, 2147483647)) fetches;
  SELECT r.partition, r.user_versions, r.bytes INTO previous FROM ${s}.staged_writes r
    WHERE r.ctid = row_ids[cardinality(row_ids)];
  RETURN json_build_object('storeId', (SELECT store FROM ${s}.meta),
    'incarnation', (SELECT i.id ${fromValidIncarnation(s)}),
    'isolation', current_setting('transaction_isolation'), 'version', (SELECT last_value::text FROM ${s}.version),
    'userVersions', COALESCE(previous.user_versions, 0), 'bytes', COALESCE(previous.bytes, 0),
    'isRemoved', ${s}.is_removed(decode(a_partition, 'hex')), 'previousPartition', encode(previous.partition, 'hex'));
END $$`

/** Builds the reads of a request, which is a JSON array of `[begin, end, limit, direction]`. */
const readsOf = (
  request: string
): string => `(SELECT b, e, e = b || decode('00', 'hex') is_point, (j->>2)::bigint l, (j->>3)::int direction
    FROM json_array_elements(${request}) q (j), decode(j->>0, 'hex') b, decode(j->>1, 'hex') e)`

/**
 * Defines `read_in_snapshot`, which the cursor calls so that it sees the cursor's snapshot. A FETCH cannot pass
 * arguments, so they are in `READS_SETTING`. `isUnwritten` there means that all keys are already known to be absent.
 * The result has:
 *
 * - `rows`: the stored rows, as `[number of the read, key, value]`.
 * - `digests`: the digest of each read of a single key, and of each read with limit 0, which asks only for that.
 * - `pending` and `staged`: the writes of pending commits and of earlier calls that overlap any read.
 * - `isUnconfirmed`: whether a result may come from a commit that is visible but not yet durable. If so, a call that
 *   writes nothing waits until it is durable. `conflict_log` has the tenant's recent commits.
 *
 * Each statement serves all reads, because one per read would pass over the request or the writes each time.
 */
const readInSnapshotFunction = (s: string): string => {
  const isPending = isPendingIn(s, "a_partition")
  const overlaps = `r.partition = a_partition AND r.keys && coarse_keys AND read_keys && ${writtenRange(s)}`
  const toJson = (writes: string) => `(SELECT COALESCE(json_agg(json_build_array(w.op, encode(w.key, 'hex'),
      CASE WHEN w.op <> 'versionstampedKey' THEN encode(w.value, 'hex') END, w.stamp)), '[]')
    FROM unnest(${s}.merge_writes(${writes})) w)`
  return `
CREATE FUNCTION ${s}.read_in_snapshot() RETURNS json LANGUAGE plpgsql STABLE AS $$
DECLARE
  request json := current_setting(${READS_SETTING});
  a_partition bytea := decode(request->>'partition', 'hex');
  row_ids tid[] := ${stagedRowIds(s)};
  begins bytea[];
  ends bytea[];
  limits bigint[];
  directions int[];
  read_keys ${s}.key_multirange;
  coarse_keys ${s}.key_multirange;
  pending_keys ${s}.key_multirange;
  is_unconfirmed boolean := false;
  found_rows json;
  digests json;
  pending ${s}.mutation[] := '{}';
  staged ${s}.mutation[];
BEGIN
  SELECT array_agg(q.b), array_agg(q.e), array_agg(q.l), array_agg(q.direction), range_agg(${s}.key_range(q.b, q.e)),
      range_agg(${coarseRange(s, "q.b", "q.e")})
    INTO begins, ends, limits, directions, read_keys, coarse_keys FROM ${readsOf("request->'reads'")} q;
  IF request->>'isUnwritten' = 'true' THEN
    digests := to_json(array_fill(''::text, ARRAY[cardinality(begins)]));
  ELSE
    SELECT json_agg(json_build_array(r.i, r.k, r.v)) INTO found_rows FROM ${s}.read(a_partition, NULL::uuid, NULL::bytea[],
      begins, ends, limits, directions, NULL::bytea[], NULL::bigint[], NULL::bytea[], false) r WHERE r.k IS NOT NULL;
    pending_keys := ${pendingKeys(s, "a_partition")};
    IF pending_keys && coarse_keys THEN
      pending := ${collectWrites(s, `${s}.pending_commits`, `${isPending} AND ${overlaps}`, "r.ids")};
      is_unconfirmed := cardinality(pending) > 0
        AND EXISTS (SELECT FROM ${s}.pending_commits r WHERE ${isPending} AND NOT r.is_durable);
    END IF;
    SELECT json_agg(CASE WHEN q.e = q.b || decode('00', 'hex') OR q.l = 0
        THEN encode(${s}.range_digest(a_partition, q.b, q.e, pending_keys), 'hex') END)
      INTO digests FROM unnest(begins, ends, limits) q (b, e, l);
  END IF;
  IF NOT is_unconfirmed AND NOT (SELECT g.is_durable FROM ${s}.conflict_log g WHERE g.partition = a_partition
      ORDER BY g.version DESC LIMIT 1) THEN
    is_unconfirmed := COALESCE(cardinality(${s}.unconfirmed_reads(a_partition, NULL::bytea[], begins, ends)), 0) > 0;
  END IF;
  staged := ${collectWrites(s, `${s}.staged_writes`, `r.ctid = ANY (row_ids) AND ${overlaps}`, "r.call")};
  RETURN json_build_object('rows', COALESCE(found_rows, '[]'), 'digests', digests, 'isUnconfirmed', is_unconfirmed,
    'pending', ${toJson("pending")}, 'staged', ${toJson("staged")});
END $$`
}

/**
 * Defines `read_for_call`, which fetches one row from the cursor. At SERIALIZABLE, reading an absent key would lock an
 * index page, and concurrent transactions that add different jobs would abort each other. `is_unwritten` avoids that
 * read: it proves that the keys are absent by inserting them and rolling back.
 */
const readForCallFunction = (s: string): string => `
CREATE FUNCTION ${s}.read_for_call(a_call varchar, a_lock varchar, a_partition varchar, a_reads varchar)
RETURNS json LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
DECLARE
  snapshot refcursor := '${CURSOR}';
  is_unwritten boolean := false;
  result json;
BEGIN
  ${CHECK_CALL}
  IF current_setting('transaction_isolation') = 'serializable' THEN
    SELECT CASE WHEN bool_and(q.is_point AND length(q.b) <= ${MAX_INDEXED_KEY_BYTES}) THEN ${s}.is_unwritten(a_lock::bigint,
        decode(a_partition, 'hex'), array_agg(q.b), range_agg(${
          coarseRange(s, "q.b", "q.b")
        }), 0::bigint) ELSE false END
      INTO is_unwritten FROM ${readsOf("a_reads::json")} q;
  END IF;
  PERFORM set_config(${READS_SETTING},
    json_build_object('partition', a_partition, 'isUnwritten', is_unwritten, 'reads', a_reads::json)::text, true);
  FETCH snapshot INTO result;
  RETURN result;
END $$`

/**
 * Defines `stage_call`, which appends the call's row. `a_reads` is a JSON array of
 * `[begin, end, digest, is_existence]`, and `a_writes` one of `[op, key, value, stamp]`. `is_existence` means that the
 * call depends only on whether the key exists. `stamp` is the offset at which the commit fills in its versionstamp. The
 * trigger is deferred even if the application has made constraints immediate.
 */
const stageCallFunction = (s: string): string => `
CREATE FUNCTION ${s}.stage_call(a_call varchar, a_lock varchar, a_partition varchar, a_incarnation varchar,
  a_user_versions varchar, a_bytes varchar, a_summary varchar, a_reads varchar, a_writes varchar)
RETURNS json LANGUAGE plpgsql VOLATILE ${PLANNER_SETTINGS} AS $$
DECLARE
  snapshot refcursor := '${CURSOR}';
  row_ids tid[] := ${stagedRowIds(s)};
  row_id tid;
  mutations ${s}.mutation[] := ARRAY(SELECT (j->>0, decode(j->>1, 'hex'), decode(j->>2, 'hex'), (j->>3)::int)::${s}.mutation
    FROM json_array_elements(a_writes::json) j);
BEGIN
  ${CHECK_CALL}
  IF ${settingOrNull(finalizedSetting(s))} IS NOT NULL THEN ${refuse("finalized")}; END IF;
  CLOSE snapshot;
  SET CONSTRAINTS ${s}.commit_staged_writes DEFERRED;
  PERFORM set_config(${QUEUED_SETTING}, '', true);
  INSERT INTO ${s}.staged_writes (xact, call, partition, lock_id, incarnation, user_versions, bytes, summary, keys, reads,
      writes)
    VALUES (pg_current_xact_id(), COALESCE(cardinality(row_ids), 0), decode(a_partition, 'hex'), a_lock::bigint,
      a_incarnation::uuid, a_user_versions::int, a_bytes::int, a_summary, ${writtenKeys(s, "mutations")},
      ARRAY(SELECT (decode(j->>0, 'hex'), decode(j->>1, 'hex'), decode(j->>2, 'hex'), (j->>3)::boolean)::${s}.read_digest
        FROM json_array_elements(a_reads::json) j), mutations)
    RETURNING ctid INTO row_id;
  IF current_setting(${QUEUED_SETTING}) = '' THEN
    DELETE FROM ${s}.staged_writes r WHERE r.ctid = row_id;
    ${refuse("triggerDisabled")};
  END IF;
  PERFORM set_config(${storeSetting(s, "rows")}, (row_ids || row_id)::text, true);
  RETURN '{}';
END $$`

/** Returns the statements that create the table and its functions. */
export const stagedWritesStatements = (s: string): ReadonlyArray<string> => [
  `CREATE TYPE ${s}.read_digest AS (b bytea, e bytea, digest bytea, is_existence boolean)`,
  tableStatement(s),
  rangeDigestFunction(s),
  readInSnapshotFunction(s),
  beginCallFunction(s),
  readForCallFunction(s),
  stageCallFunction(s)
]
