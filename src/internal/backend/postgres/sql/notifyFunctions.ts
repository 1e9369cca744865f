/**
 * The SQL that tells other processes of a commit. The commit sends its notification from inside PostgreSQL, which saves
 * a round trip. `notifications/listener.ts` receives it, and describes the payloads.
 */
import { hmacSql } from "../common/hmac.ts"

/**
 * Number of notification channels. Partitions share channels, so a process also receives notifications for partitions
 * that it does not watch. The number is a power of two.
 */
export const CHANNEL_COUNT = 64n

export const CHANNEL_PREFIX = "effect_dgen_"

/** Maximum length of a summary in a payload. A payload must be under 8,000 bytes, and its other parts take up to 126. */
const MAX_SUMMARY_LENGTH = 7_850

/**
 * Defines `notify_commit`, which sends a commit's notification for each partition. `s` is the schema, and `a_locks` has
 * the partitions' lock ids. It returns true, because an assignment costs PostgreSQL less than a `PERFORM`.
 */
export const notifyCommitFunction = (s: string): string => `
CREATE FUNCTION ${s}.notify_commit(a_locks bigint[], a_previous_versions bigint[], a_version bigint, a_summary text)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  store_id uuid;
  body text;
  is_sent boolean;
BEGIN
  SELECT m.store INTO store_id FROM ${s}.meta m;
  FOR n IN 1..cardinality(a_locks) LOOP
    body := concat_ws(' ', a_locks[n], a_previous_versions[n], a_version,
      CASE WHEN octet_length(a_summary) <= ${MAX_SUMMARY_LENGTH} THEN a_summary END);
    is_sent := pg_notify(concat('${CHANNEL_PREFIX}', a_locks[n] & ${CHANNEL_COUNT - 1n}),
      concat_ws(' ', body, encode(${hmacSql(s, "store_id::text", "notification", "body")}, 'hex'))) IS NOT NULL;
  END LOOP;
  RETURN is_sent;
END $$`

/** Builds an expression that asks the listeners of a partition to poll. */
export const pollSql = (lockId: string): string =>
  `pg_notify('${CHANNEL_PREFIX}' || (${lockId} & ${CHANNEL_COUNT - 1n}), ${lockId}::text)`
