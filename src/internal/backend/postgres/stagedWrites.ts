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
import type { Mutation } from "../../../Backend.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { type CommitInput, REQUEST_SIGNATURE, requestArguments, SPECULATION_SIGNATURE } from "./commitGroup.ts"
import { fromValidIncarnation } from "./incarnationFunctions.ts"
import { notifySql } from "./listener.ts"
import * as Literals from "./literals.ts"
import { byteaLiteral, declarations, names, toLiterals } from "./parameters.ts"
import { type Partition, partitionLockId } from "./partitions.ts"
import { summarize, type SummaryCodec } from "./writeSummary.ts"

const tableStatement = (s: string): string =>
  `CREATE TABLE ${s}.staged_writes (xact xid8 NOT NULL, partition bytea NOT NULL, lock_id bigint NOT NULL, ` +
  `incarnation uuid NOT NULL, user_versions int NOT NULL, summary text NOT NULL, ${
    declarations(REQUEST_SIGNATURE, "")
  }, PRIMARY KEY (xact, partition))`

/** Defines `transaction_info`, which returns the current transaction's settings, identity and staged writes as JSON. */
const transactionInfoFunction = (s: string): string => `
CREATE FUNCTION ${s}.transaction_info() RETURNS text LANGUAGE plpgsql VOLATILE SET bytea_output = 'hex' AS $$
BEGIN
  RETURN jsonb_build_object(
    'isolation', current_setting('transaction_isolation'),
    'readOnly', current_setting('transaction_read_only') = 'on',
    'storeId', (SELECT store FROM ${s}.meta),
    'incarnation', (SELECT i.id ${fromValidIncarnation(s)}),
    'backendPid', pg_backend_pid(),
    'startedAt', extract(epoch FROM transaction_timestamp())::text,
    'isFinalized', COALESCE(current_setting('effect_dgen.finalized', true) = pg_current_xact_id_if_assigned()::text, false),
    'staged', COALESCE((SELECT jsonb_agg(to_jsonb(h) || jsonb_build_object('versions', h.versions::text[]))
      FROM ${s}.staged_writes h WHERE h.xact = pg_current_xact_id_if_assigned()), '[]'))::text;
END $$`

/** Defines `stage_writes`, which replaces the current transaction's row for a partition (invariant 1). */
const stageWritesFunction = (s: string): string => `
CREATE FUNCTION ${s}.stage_writes(a_backend_pid int, a_started_at text, a_previous_count int, a_lock_id bigint,
  a_partition bytea, a_incarnation uuid, a_user_versions int, a_summary text,
  ${declarations(REQUEST_SIGNATURE)}) RETURNS text LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  previous_count int;
  previous_incarnation uuid;
BEGIN
  IF pg_backend_pid() <> a_backend_pid OR extract(epoch FROM transaction_timestamp())::text <> a_started_at THEN
    RAISE EXCEPTION 'effect-dgen: no transaction is open on this client, or the transaction changed during the call'
      USING ERRCODE = '25P01';
  END IF;
  DELETE FROM ${s}.staged_writes h WHERE h.xact = pg_current_xact_id() AND h.partition = a_partition
    RETURNING cardinality(h.versions), h.incarnation INTO previous_count, previous_incarnation;
  IF COALESCE(previous_count, 0) <> a_previous_count THEN
    RAISE EXCEPTION 'effect-dgen: concurrent transactWith calls in one transaction' USING ERRCODE = '55000';
  END IF;
  SET CONSTRAINTS ${s}.commit_staged_writes DEFERRED;
  INSERT INTO ${s}.staged_writes (xact, partition, lock_id, incarnation, user_versions, summary, ${
  names(REQUEST_SIGNATURE, "")
})
    VALUES (pg_current_xact_id(), a_partition, a_lock_id, COALESCE(previous_incarnation, a_incarnation),
      a_user_versions, a_summary, ${names(REQUEST_SIGNATURE)});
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
    result := ${s}.apply_commit(h.incarnation, ARRAY[h.lock_id], ARRAY[h.partition], h.partition, 0, h.summary,
      ${names(REQUEST_SIGNATURE, "h.")}, ${Object.keys(SPECULATION_SIGNATURE).map(() => "NULL").join(", ")});
    IF 0 <> ANY (result[3:]) THEN
      RAISE EXCEPTION 'effect-dgen: another transaction may have changed a key that this transaction read. Retry it'
        USING ERRCODE = '40001';
    END IF;
    PERFORM ${notifySql(s, "h.lock_id", "result[2]", "result[1]", "h.summary")};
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
  readonly mutations: ReadonlyArray<Mutation>
  /** Number of versionstamp user versions allocated so far. */
  readonly userVersions: number
}

/** Describes the transaction that is open on the application's client. */
export interface UserTransactionInfo {
  readonly isolation: string
  readonly readOnly: boolean
  readonly storeId: string
  /** `null` if no incarnation is valid. */
  readonly incarnation: string | null
  readonly backendPid: number
  readonly startedAt: string
  readonly isFinalized: boolean
  readonly staged: ReadonlyArray<StagedRow>
}

type StagedRow =
  & { readonly partition: string; readonly user_versions: number; readonly versions: ReadonlyArray<string | null> }
  & {
    readonly [Name in Exclude<keyof typeof REQUEST_SIGNATURE, "versions">]: ReadonlyArray<any>
  }

const decodeBytea = (hex: string): Uint8Array => new Uint8Array(Buffer.from(hex.slice(2), "hex"))

export const transactionInfoSql = (schema: string): string => `SELECT ${schema}.transaction_info()`

export const parseTransactionInfo = (json: string): UserTransactionInfo => JSON.parse(json)

/** Decodes the writes that a transaction has staged for a partition. */
export const decodeStagedWrites = ({ staged }: UserTransactionInfo, partition: Partition): StagedWrites => {
  const row = staged.find((candidate) => Bytes.toLatin1(decodeBytea(candidate.partition)) === partition)
  if (row === undefined) return { reads: [], mutations: [], userVersions: 0 }
  const reads = row.versions.map((version, index): CommitInput => {
    const forRequest = <A>(requestNumbers: ReadonlyArray<number>, values: ReadonlyArray<A>) =>
      values.filter((_, i) => requestNumbers[i] === index + 1)
    const ends = forRequest(row.range_requests, row.range_ends)
    return {
      rwSet: {
        clears: [],
        points: new Map(),
        versionstampedKeys: [],
        readKeys: forRequest(row.read_requests, row.read_keys).map((key) => Bytes.toLatin1(decodeBytea(key))),
        readRanges: forRequest(row.range_requests, row.range_begins).map((begin, i) => ({
          begin: decodeBytea(begin),
          end: decodeBytea(ends[i])
        })),
        partitions: [partition],
        bytes: 0
      },
      readVersion: version === null ? undefined : BigInt(version)
    }
  })
  return { reads, mutations: decodeMutations(row), userVersions: row.user_versions }
}

const decodeMutations = (row: StagedRow): ReadonlyArray<Mutation> => [
  ...row.clear_begins.map((begin, i): Mutation => ({
    op: "clearRange",
    begin: decodeBytea(begin),
    end: decodeBytea(row.clear_ends[i])
  })),
  ...row.add_keys.map((key, i): Mutation => ({
    op: "add",
    key: decodeBytea(key),
    operand: decodeBytea(row.add_operands[i])
  })),
  ...row.write_stamps.map((stamp, i): Mutation => {
    const key = decodeBytea(row.write_keys[i])
    if (row.write_values[i] === null) return { op: "clear", key }
    const value = decodeBytea(row.write_values[i])
    if (stamp === 0) return { op: "set", key, value }
    return { op: stamp > 0 ? "versionstampedKey" : "versionstampedValue", key, value, position: Math.abs(stamp) - 1 }
  })
]

/**
 * Builds the statement that stages all of a transaction's requests so far. The last request contains all the writes.
 */
export const stageWritesSql = (
  { incarnation, schema, storeId, summaries }: {
    readonly incarnation: string
    readonly schema: string
    readonly storeId: string
    readonly summaries: SummaryCodec
  },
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
    byteaLiteral(partition),
    Literals.text(incarnation),
    userVersions,
    Literals.text(summaries.encode(summarize(requests.map(({ rwSet }) => rwSet)))),
    ...toLiterals(REQUEST_SIGNATURE, requestArguments(requests))
  ]
  return `SELECT ${schema}.stage_writes(${args.join(",")})`
}
