/**
 * The SQL that establishes and records which commits are durable (`docs/decisions/0039-commit-lock.md`).
 *
 * Without it, a reader could see a commit and report its data, and a crash or a failover then lose that commit. Each
 * commit has a row in the _conflict log_ of its _partition_ (normally one tenant). A reader whose data is not covered
 * by a row with `is_durable` calls `confirm` before it returns a result.
 *
 * 1. A commit can be visible before it is durable. It may have released the partition's lock before its WAL flush, or
 *    its wait for a synchronous standby may have ended without an answer.
 * 2. If a visible conflict log row has `is_durable` set, that commit and all earlier ones of its partition are durable.
 * 3. Without synchronous standbys, a synchronous transaction becomes visible only after its WAL flush. It may therefore
 *    set `is_durable` itself.
 * 4. PostgreSQL reports a cancelled wait for a standby only to the client. With synchronous standbys, `is_durable` is
 *    therefore set only by `publish`, which a client calls after a wait that was not cancelled.
 */
import * as Literals from "./literals.ts"
import { notifyCommitFunction } from "./notifyFunctions.ts"
import { PLANNER_SETTINGS } from "./readFunctions.ts"
import { PIN_PATH, settingIs } from "./searchPath.ts"

export const HAS_STANDBYS = `(NOT ${settingIs("synchronous_standby_names", "")})`

/** A condition that is true if the current transaction will be durable when it becomes visible. */
export const IS_DURABLE_WHEN_VISIBLE = `(current_setting('synchronous_commit') <> 'off' AND NOT ${HAS_STANDBYS})`

/** The first statement of a procedure that writes. It overrides the session's transaction defaults. */
export const BEGIN_READ_COMMITTED = `
  IF NOT ${settingIs("transaction_isolation", "read committed")} OR ${settingIs("transaction_read_only", "on")} THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED READ WRITE;
  END IF;`

/** Statements that make the current transaction wait until it is durable, and report a cancelled wait to the client. */
export const MAKE_SYNCHRONOUS = `
  IF ${settingIs("synchronous_commit", "off", "local")} THEN SET LOCAL synchronous_commit = on; END IF;
  IF ${HAS_STANDBYS} THEN SET LOCAL client_min_messages = warning; END IF;`

/** Defines `mark_durable`. It never waits: a locked row is being marked or deleted by another transaction. */
const markDurableFunction = (s: string): string => `
CREATE FUNCTION ${s}.mark_durable(a_partitions bytea[], a_version bigint) RETURNS void LANGUAGE plpgsql
${PLANNER_SETTINGS} AS $$
BEGIN
  FOR n IN 1..cardinality(a_partitions) LOOP
    UPDATE ${s}.conflict_log g SET is_durable = true WHERE g.partition = a_partitions[n] AND g.version =
      (SELECT u.version FROM ${s}.conflict_log u WHERE u.partition = a_partitions[n] AND u.version = a_version
        AND NOT u.is_durable FOR UPDATE SKIP LOCKED);
  END LOOP;
END $$`

/**
 * Defines `force_flush`, after which the current transaction's COMMIT waits until all visible commits are durable.
 * PostgreSQL waits only for a transaction that has written WAL. `setval` always does, and it locks no row.
 */
const forceFlushFunction = (s: string): string => `
CREATE FUNCTION ${s}.force_flush(a_partitions bytea[], a_version bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN ${MAKE_SYNCHRONOUS}
  PERFORM setval(${Literals.text(`${s}.flush`)}, 1);
  IF ${IS_DURABLE_WHEN_VISIBLE} THEN PERFORM ${s}.mark_durable(a_partitions, a_version); END IF;
END $$`

/**
 * Defines `confirm`, which waits until the visible commits of a partition up to `a_version` are durable. If `result` is
 * not NULL, the client must call `publish` with that version, because only the client learns of a cancelled wait.
 *
 * It fails if `a_incarnation` has ended: the period without a restart, failover or restore in which the client read.
 */
const confirmProcedure = (s: string): string => `
CREATE PROCEDURE ${s}.confirm(INOUT result bigint, a_incarnation uuid, a_partitions bytea[], a_version bigint)
LANGUAGE plpgsql AS $$
DECLARE
  newest bigint;
BEGIN ${BEGIN_READ_COMMITTED}
  ${PIN_PATH};
  PERFORM ${s}.verify_incarnation(a_incarnation);
  IF ${s}.durable_version(a_partitions[1]) >= a_version THEN RETURN; END IF;
  newest := (SELECT g.version FROM ${s}.conflict_log g WHERE g.partition = a_partitions[1] ORDER BY g.version DESC LIMIT 1);
  PERFORM ${s}.force_flush(a_partitions, newest);
  IF ${HAS_STANDBYS} THEN result := newest; END IF;
  COMMIT;
END $$`

/**
 * Defines `publish`, which records that a version is durable and sends the commit's notifications, if there are
 * `a_locks`. It waits for no flush: if the record is lost, a reader confirms the version again.
 */
const publishProcedure = (s: string): string => `
CREATE PROCEDURE ${s}.publish(a_incarnation uuid, a_partitions bytea[], a_version bigint, a_locks bigint[] = NULL,
  a_previous_versions bigint[] = NULL, a_summary text = NULL)
LANGUAGE plpgsql AS $$
BEGIN ${BEGIN_READ_COMMITTED}
  ${PIN_PATH};
  PERFORM ${s}.verify_incarnation(a_incarnation), set_config('synchronous_commit', 'off', true);
  PERFORM ${s}.mark_durable(a_partitions, a_version);
  PERFORM ${s}.notify_commit(a_locks, a_previous_versions, a_version, a_summary) WHERE a_locks IS NOT NULL;
  COMMIT;
END $$`

/** Returns the statements that create the sequence and the routines. */
export const durabilityStatements = (s: string): ReadonlyArray<string> => [
  `CREATE SEQUENCE ${s}.flush`,
  markDurableFunction(s),
  forceFlushFunction(s),
  notifyCommitFunction(s),
  confirmProcedure(s),
  publishProcedure(s)
]
