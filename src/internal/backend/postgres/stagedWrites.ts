/**
 * Staged writes: the reads and writes of this library inside a caller-managed transaction. They are stored in the table
 * `staged_writes` until that transaction commits.
 *
 * 1. A transaction has one row per partition, and each `transactWith` call replaces that row. Rolling back to a
 *    savepoint therefore undoes the later calls. The read conflicts of each call are stored separately, with the
 *    version of that call's snapshot. The writes of all calls are merged.
 * 2. A deferred trigger commits the rows during the application's COMMIT. Only then are the partition locks acquired:
 *    all of them, in sorted order, before the first row is committed. Each `transactWith` call defers the trigger, even
 *    if the application has run `SET CONSTRAINTS ALL IMMEDIATE`. If the application later makes constraints immediate,
 *    the trigger runs and the staged writes become final. No further call is allowed after that.
 * 3. A conflict, or a snapshot that is too old, raises a serialization failure. The application must retry its
 *    transaction.
 * 4. The trigger sends the notification inside the transaction, because no library code runs after the commit.
 * 5. A row is never visible to other transactions, because one transaction both inserts and deletes it.
 */
import * as Bytes from "../../encoding/bytes.ts"
import { type CommitInput, requestArguments } from "./commitBatches.ts"
import { CHANNEL_COUNT, CHANNEL_PREFIX } from "./listener.ts"
import * as Literals from "./literals.ts"
import type { Partition } from "./partitions.ts"
import { partitionLockId } from "./partitions.ts"

/** The columns that describe the staged requests, in the order of the parameters of `commit`. */
const COLUMNS = [
  ["versions", "bigint[]"],
  ["read_requests", "int[]"],
  ["reads", "bytea[]"],
  ["range_requests", "int[]"],
  ["begins", "bytea[]"],
  ["ends", "bytea[]"],
  ["clear_requests", "int[]"],
  ["clear_begins", "bytea[]"],
  ["clear_ends", "bytea[]"],
  ["write_requests", "int[]"],
  ["write_keys", "bytea[]"],
  ["write_values", "bytea[]"],
  ["add_requests", "int[]"],
  ["add_keys", "bytea[]"],
  ["operands", "bytea[]"],
  ["stamp_requests", "int[]"],
  ["stamp_keys", "bytea[]"],
  ["stamp_values", "bytea[]"],
  ["key_offsets", "int[]"],
  ["value_offsets", "int[]"]
] as const

const COLUMN_NAMES = COLUMNS.map(([name]) => name)

const tableStatement = (s: string): string =>
  `CREATE TABLE ${s}.staged_writes (xact xid8 NOT NULL, partition bytea NOT NULL, lock_id bigint NOT NULL, ` +
  `user_versions int NOT NULL, ${
    COLUMNS.map(([name, type]) => `${name} ${type} NOT NULL`).join(", ")
  }, PRIMARY KEY (xact, partition))`

/** Defines `transaction_info`, which returns the current transaction's settings, identity and staged writes as JSON. */
const transactionInfoFunction = (s: string): string => `
CREATE FUNCTION ${s}.transaction_info() RETURNS text LANGUAGE plpgsql VOLATILE SET bytea_output = 'hex' AS $$
BEGIN
  RETURN jsonb_build_object(
    'isolation', current_setting('transaction_isolation'),
    'readOnly', current_setting('transaction_read_only') = 'on',
    'storeId', (SELECT store FROM ${s}.meta),
    'backendPid', pg_backend_pid(),
    'startedAt', extract(epoch FROM transaction_timestamp())::text,
    'isFinalized', COALESCE(current_setting('effect_dgen.finalized', true) = pg_current_xact_id_if_assigned()::text, false),
    'staged', COALESCE((SELECT jsonb_agg(to_jsonb(h) || jsonb_build_object('versions', h.versions::text[]))
      FROM ${s}.staged_writes h WHERE h.xact = pg_current_xact_id_if_assigned()), '[]'))::text;
END $$`

/** Defines `stage_writes`, which replaces the current transaction's row for a partition (invariant 1). */
const stageWritesFunction = (s: string): string => `
CREATE FUNCTION ${s}.stage_writes(a_backend_pid int, a_started_at text, a_previous_count int, a_lock_id bigint,
  a_partition bytea, a_user_versions int,
  ${COLUMNS.map(([name, type]) => `a_${name} ${type}`).join(", ")}) RETURNS text LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  previous_count int;
BEGIN
  IF pg_backend_pid() <> a_backend_pid OR extract(epoch FROM transaction_timestamp())::text <> a_started_at THEN
    RAISE EXCEPTION 'effect-dgen: no transaction is open on this client, or the transaction changed during the call'
      USING ERRCODE = '25P01';
  END IF;
  DELETE FROM ${s}.staged_writes h WHERE h.xact = pg_current_xact_id() AND h.partition = a_partition
    RETURNING cardinality(h.versions) INTO previous_count;
  IF COALESCE(previous_count, 0) <> a_previous_count THEN
    RAISE EXCEPTION 'effect-dgen: concurrent transactWith calls in one transaction' USING ERRCODE = '55000';
  END IF;
  SET CONSTRAINTS ${s}.commit_staged_writes DEFERRED;
  INSERT INTO ${s}.staged_writes (xact, partition, lock_id, user_versions, ${COLUMN_NAMES.join(", ")})
    VALUES (pg_current_xact_id(), a_partition, a_lock_id, a_user_versions,
      ${COLUMN_NAMES.map((name) => `a_${name}`).join(", ")});
  RETURN '';
END $$`

const commitStagedWritesFunction = (s: string): string => `
CREATE FUNCTION ${s}.commit_staged_writes() RETURNS trigger LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  h ${s}.staged_writes;
  l bigint;
  result bigint[];
BEGIN
  FOR l IN SELECT r.lock_id FROM ${s}.staged_writes r WHERE r.xact = pg_current_xact_id() ORDER BY r.lock_id LOOP
    PERFORM pg_advisory_xact_lock(l);
  END LOOP;
  FOR h IN SELECT * FROM ${s}.staged_writes r WHERE r.xact = pg_current_xact_id() ORDER BY r.lock_id LOOP
    result := ${s}.commit(ARRAY[h.lock_id], ARRAY[h.partition], 0, ${
  COLUMN_NAMES.map((name) => `h.${name}`).join(", ")
},
      NULL, NULL, NULL, NULL, false, NULL, NULL);
    IF 0 <> ANY (result[2:]) THEN
      RAISE EXCEPTION 'effect-dgen: another transaction may have changed a key that this transaction read. Retry it'
        USING ERRCODE = '40001';
    END IF;
    PERFORM pg_notify('${CHANNEL_PREFIX}' || ((h.lock_id % ${CHANNEL_COUNT} + ${CHANNEL_COUNT}) % ${CHANNEL_COUNT}),
      h.lock_id || ' 0');
  END LOOP;
  DELETE FROM ${s}.staged_writes r WHERE r.xact = pg_current_xact_id();
  PERFORM set_config('effect_dgen.finalized', pg_current_xact_id()::text, true);
  RETURN NULL;
END $$`

/** Returns the statements that create the table, functions and trigger for staged writes. */
export const stagedWritesStatements = (s: string): ReadonlyArray<string> => [
  tableStatement(s),
  transactionInfoFunction(s),
  stageWritesFunction(s),
  commitStagedWritesFunction(s),
  `CREATE CONSTRAINT TRIGGER commit_staged_writes AFTER INSERT ON ${s}.staged_writes DEFERRABLE INITIALLY DEFERRED ` +
  `FOR EACH ROW EXECUTE FUNCTION ${s}.commit_staged_writes()`
]

/** The reads and writes that earlier calls in a transaction have staged for one partition. */
export interface StagedWrites {
  /** The read conflicts of each call, with the version of its snapshot. These entries contain no writes. */
  readonly reads: ReadonlyArray<CommitInput>
  readonly clears: ReadonlyArray<{ readonly begin: Uint8Array; readonly end: Uint8Array }>
  /** An `undefined` value clears the key. */
  readonly writes: ReadonlyArray<{ readonly key: Uint8Array; readonly value: Uint8Array | undefined }>
  readonly adds: ReadonlyArray<{ readonly key: Uint8Array; readonly operand: Uint8Array }>
  /** A negative `keyOffset` means that the versionstamp is in the value, at `valueOffset`. */
  readonly versionstamped: ReadonlyArray<
    { readonly key: Uint8Array; readonly value: Uint8Array; readonly keyOffset: number; readonly valueOffset: number }
  >
  /** Number of versionstamp user versions allocated so far. */
  readonly userVersions: number
}

/** Describes the transaction that is open on the application's client. */
export interface UserTransactionInfo {
  readonly isolation: string
  readonly readOnly: boolean
  readonly storeId: string
  readonly backendPid: number
  readonly startedAt: string
  readonly isFinalized: boolean
  readonly staged: ReadonlyArray<StagedRow>
}

type StagedRow =
  & { readonly partition: string; readonly user_versions: number; readonly versions: ReadonlyArray<string | null> }
  & {
    readonly [Name in Exclude<typeof COLUMN_NAMES[number], "versions">]: ReadonlyArray<any>
  }

const NO_STAGED_WRITES: StagedWrites = {
  reads: [],
  clears: [],
  writes: [],
  adds: [],
  versionstamped: [],
  userVersions: 0
}

const decodeBytea = (hex: string): Uint8Array => new Uint8Array(Buffer.from(hex.slice(2), "hex"))

export const transactionInfoSql = (schema: string): string => `SELECT ${schema}.transaction_info()`

export const parseTransactionInfo = (json: string): UserTransactionInfo => JSON.parse(json)

/** Decodes the writes that a transaction has staged for a partition. */
export const decodeStagedWrites = ({ staged }: UserTransactionInfo, partition: Partition): StagedWrites => {
  const row = staged.find((candidate) => Bytes.toLatin1(decodeBytea(candidate.partition)) === partition)
  if (row === undefined) return NO_STAGED_WRITES
  const reads = row.versions.map((version, index): CommitInput => {
    const forRequest = <A>(requestNumbers: ReadonlyArray<number>, values: ReadonlyArray<A>) =>
      values.filter((_, i) => requestNumbers[i] === index + 1)
    const ends = forRequest(row.range_requests, row.ends)
    return {
      rwSet: {
        clears: [],
        points: new Map(),
        versionstamped: [],
        readKeys: forRequest(row.read_requests, row.reads).map((key) => Bytes.toLatin1(decodeBytea(key))),
        readRanges: forRequest(row.range_requests, row.begins).map((begin, i) => ({
          begin: decodeBytea(begin),
          end: decodeBytea(ends[i])
        })),
        partitions: [partition],
        estimatedSqlBytes: 0
      },
      readVersion: version === null ? undefined : BigInt(version)
    }
  })
  return {
    reads,
    clears: row.clear_begins.map((begin, i) => ({ begin: decodeBytea(begin), end: decodeBytea(row.clear_ends[i]) })),
    writes: row.write_keys.map((key, i) => ({
      key: decodeBytea(key),
      value: row.write_values[i] === null ? undefined : decodeBytea(row.write_values[i])
    })),
    adds: row.add_keys.map((key, i) => ({ key: decodeBytea(key), operand: decodeBytea(row.operands[i]) })),
    versionstamped: row.stamp_keys.map((key, i) => ({
      key: decodeBytea(key),
      value: decodeBytea(row.stamp_values[i]),
      keyOffset: row.key_offsets[i],
      valueOffset: row.value_offsets[i]
    })),
    userVersions: row.user_versions
  }
}

/**
 * Builds the statement that stages all of a transaction's requests so far. The last request contains all the writes.
 */
export const stageWritesSql = (
  { schema, storeId }: { readonly schema: string; readonly storeId: string },
  { backendPid, startedAt }: UserTransactionInfo,
  partition: Partition,
  userVersions: number,
  requests: ReadonlyArray<CommitInput>
): string => {
  const args = [
    backendPid,
    Literals.text(startedAt),
    requests.length - 1,
    `${partitionLockId(storeId, partition)}::bigint`,
    Literals.bytea(Bytes.fromLatin1(partition)),
    userVersions,
    ...requestArguments(requests)
  ]
  return `SELECT ${schema}.stage_writes(${args.join(",")})`
}
