/**
 * Keeps a transaction from committing on the basis of data that the database has since lost. For example, a transaction
 * reads on the primary, a standby that lacks that data is promoted, and the transaction's commit arrives there.
 *
 * Each period without a restart, a failover or a restore therefore has a random id, and is called an _incarnation_
 * (`docs/decisions/0038-store-identity.md`). The only row of the table `incarnation` describes the latest one. The
 * commit above names an incarnation that the new primary does not have, so it is refused. This file has the SQL for
 * that.
 *
 * 1. Every event that can lose a commit invalidates the row. The table is unlogged, so it is empty after a crash, on a
 *    promoted standby and in a restored base backup. A copy of the data directory runs under another postmaster. A
 *    logical restore writes a new row version to `meta`, or gives `data` a new file. In a database that was created from
 *    a template, that file has another path.
 * 2. Every read and commit verifies its incarnation, in its own PostgreSQL transaction. It therefore checks the server
 *    that runs it, even if a pooler has replaced the server behind the connection.
 * 3. The version numbers of lost commits are not used again. An incarnation's `first_version` is above the server's
 *    clock in microseconds, the sequence of versions, and the highest version that the caller has seen. Versions grow
 *    more slowly than the clock, so it is also above all lost versions.
 * 4. No incarnation starts while a restore is incomplete. `pg_restore` adds a table's primary key after its rows.
 * 5. To stop all writers, a migration changes the format in `meta`, and then truncates `incarnation` (decision 33).
 *    That waits for every transaction that has verified its incarnation, and empties the table even for older
 *    snapshots. An incarnation is given only to a caller of the store's format.
 */
import * as Literals from "./literals.ts"

/** Key of the advisory lock that is held while an incarnation starts. The value is arbitrary. */
const INCARNATION_LOCK = 0x6566_6667_656e_0002n

const TABLES = ["meta", "incarnation", "data", "hot_keys", "hot_values", "long_keys", "conflict_log", "pending_commits"]

/**
 * A condition that is true if the server, database or role is configured as read-only, which is how a former primary is
 * kept from writing after a failover. A `SET` that another client left in a pooler's session does not count.
 */
export const IS_SET_READ_ONLY_SQL =
  "(SELECT reset_val = 'on' FROM pg_settings WHERE name = 'default_transaction_read_only')"

const dataFile = (schema: string): string => `pg_relation_filepath(${Literals.text(`${schema}.data`)})`

/**
 * Builds the clauses that select the row `i` of `incarnation` if no restart or restore has followed it. A join with
 * `meta` would build a hash table for one row.
 */
export const fromValidIncarnation = (schema: string): string => `FROM ${schema}.incarnation i
    WHERE i.started_at = pg_postmaster_start_time() AND i.data_file = ${dataFile(schema)}
      AND EXISTS (SELECT FROM ${schema}.meta m WHERE m.xmin = i.meta_xmin OFFSET 0)`

/**
 * Builds the clauses that select the row `i` only if `verify_incarnation` would accept `id`. Reads and commits call that
 * function only if they find no row.
 */
export const fromWritableIncarnation = (schema: string, id: string): string =>
  `${fromValidIncarnation(schema)} AND i.id = ${id} AND current_setting('default_transaction_read_only') = 'off'`

/**
 * Defines `verify_incarnation`, which returns the first version of an incarnation. It raises a serialization failure if
 * the incarnation has ended or the server is read-only. On a standby it fails because the table is unlogged.
 */
const verifyFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.verify_incarnation(a_id uuid) RETURNS bigint LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
  first bigint;
BEGIN
  SELECT i.first_version INTO first ${fromValidIncarnation(schema)} AND i.id = a_id;
  IF current_setting('default_transaction_read_only') = 'on' THEN
    IF ${IS_SET_READ_ONLY_SQL} THEN first := NULL; END IF;
  END IF;
  IF first IS NULL THEN
    RAISE EXCEPTION 'effect-dgen: the server was restarted, replaced or made read-only, or the store was restored'
      USING ERRCODE = '40001';
  END IF;
  RETURN first;
END $$`

/**
 * Defines `advance_version`, which allocates a version of at least `a_min`. Two callers that both set the sequence could
 * move it backwards, so they run one at a time.
 */
const advanceFunction = (schema: string): string => `
CREATE FUNCTION ${schema}.advance_version(a_min bigint) RETURNS bigint LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  version bigint;
BEGIN
  PERFORM pg_advisory_xact_lock(${INCARNATION_LOCK});
  version := nextval(${Literals.text(`${schema}.version`)});
  RETURN CASE WHEN version < a_min THEN setval(${Literals.text(`${schema}.version`)}, a_min) ELSE version END;
END $$`

/**
 * Defines `open_incarnation`, which returns the id of the current incarnation, or NULL during a restore. It starts a
 * new one if the row is invalid or is `a_ended`, an incarnation in which the caller saw a version go back, or if the
 * sequence of commit versions is below `a_highest`, the highest one that the caller has seen. It writes nothing to a
 * store other than `a_store`.
 *
 * `a_highest` is not compared with the first version. The previous incarnation can still commit while a new one starts,
 * so busy processes would keep replacing each other's incarnations.
 *
 * Every revision of this body must name the table `meta`, because a layer recognizes a renamed schema by its absence.
 */
const openFunction = (schema: string): string => {
  const sequence = `${schema}.version`
  const returnCurrent = `SELECT i.id INTO result ${fromValidIncarnation(schema)}
    AND EXISTS (SELECT FROM ${schema}.meta m WHERE m.xmin = i.meta_xmin AND m.format = a_format)
    AND i.id IS DISTINCT FROM a_ended AND (SELECT last_value FROM ${sequence}) >= a_highest;
  IF FOUND THEN RETURN result; END IF;`
  return `
CREATE FUNCTION ${schema}.open_incarnation(a_format int, a_store uuid, a_ended uuid, a_highest bigint)
RETURNS uuid LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  result uuid;
BEGIN
  ${returnCurrent}
  PERFORM pg_advisory_xact_lock(${INCARNATION_LOCK});
  ${returnCurrent}
  IF ${TABLES.length} > (SELECT count(*) FROM pg_index WHERE indisprimary AND indrelid IN (${
    TABLES.map((table) => `to_regclass(${Literals.text(`${schema}.${table}`)})`).join(", ")
  })) OR NOT EXISTS (SELECT FROM ${schema}.meta WHERE format = a_format AND store = a_store) THEN
    RETURN NULL;
  END IF;
  DELETE FROM ${schema}.incarnation;
  INSERT INTO ${schema}.incarnation (first_version, id, started_at, meta_xmin, data_file)
    SELECT ${schema}.advance_version(1 + GREATEST((extract(epoch FROM clock_timestamp()) * 1000000)::bigint, a_highest)),
      gen_random_uuid(), pg_postmaster_start_time(), m.xmin, ${dataFile(schema)} FROM ${schema}.meta m
    RETURNING id INTO result;
  RETURN result;
END $$`
}

/** Returns the statements that create the table and its functions. */
export const incarnationStatements = (schema: string): ReadonlyArray<string> => [
  `CREATE UNLOGGED TABLE ${schema}.incarnation (first_version bigint PRIMARY KEY, id uuid NOT NULL, ` +
  "started_at timestamptz NOT NULL, meta_xmin xid NOT NULL, data_file text NOT NULL)",
  verifyFunction(schema),
  advanceFunction(schema),
  openFunction(schema)
]
