/**
 * The tables of a PostgreSQL store, and the scripts that create them and install their _routines_ (functions and
 * procedures). In all modules that build SQL, `s` is the name of the schema, quoted as an identifier.
 *
 * The store is a key-value table, `data`, with optimistic transactions. `conflict_log` lists the keys that the recent
 * commits of each _partition_ (normally one tenant) wrote, so that a new commit can be checked against them.
 *
 * 1. The version of a snapshot is the version of the newest conflict log row that it sees for the partition. Rows are
 *    deleted oldest first, under the partition's lock, so if a row exists then all later rows exist.
 * 2. An index entry is limited to 2,704 bytes. Keys longer than `MAX_INDEXED_KEY_BYTES` are stored in `long_keys`,
 *    which is indexed by the key's prefix and hash.
 * 3. Every table has a primary key. If a publication includes a table without one, PostgreSQL refuses to delete its rows.
 * 4. A _special_ key is one whose value is not in `data`, but in `long_keys` or `hot_values`. If a partition has one in a
 *    snapshot, then its newest conflict log row has `has_special_keys`, or it has no log. The commit that makes the first
 *    sets the column, and later commits copy it. Until then, reads and commits skip those tables.
 * 5. Each routine has its revision in its body, so no dump, restore or script can separate the two. The routines are
 *    replaced in one transaction, under the creation lock, and never by an older revision.
 */
import { FORMAT_VERSION } from "../../shared/format.ts"
import { hmacFunction } from "../common/hmac.ts"
import { commitStatements } from "../sql/commitFunctions.ts"
import { durabilityStatements } from "../sql/durabilityFunctions.ts"
import { hotValueStatements } from "../sql/hotValues.ts"
import { incarnationStatements } from "../sql/incarnationFunctions.ts"
import * as Literals from "../sql/literals.ts"
import { mutationStatements } from "../sql/mutationFunctions.ts"
import { readStatements } from "../sql/readFunctions.ts"
import { PIN_PATH, pinFunction } from "../sql/searchPath.ts"
import { tableComments, VIEW_NAMES, viewStatements } from "../sql/views.ts"
import { pendingStatements } from "../userTransaction/pendingFunctions.ts"
import { stagedCommitStatements } from "../userTransaction/stagedCommit.ts"
import { stagedWritesStatements } from "../userTransaction/stagedWrites.ts"

/**
 * Raise this when a released routine's body or a released view changes. The set of routines, their signatures and their
 * meanings belong to the format: a library must work with every revision of its format, also when a call that began in
 * one continues in the next (`docs/decisions/0033-format-version.md`).
 */
export const ROUTINES_REVISION = 3

/** Every release finds the revision by this text. */
const REVISION_LABEL = "effect-dgen revision"

/** Key of the advisory lock that is held while a store is created or its routines are replaced. The value is arbitrary. */
const CREATION_LOCK = 0x6566_6667_656e_0001n

/** A replacement gives up instead of keeping a process from starting, or the readers of a view waiting behind it. */
export const LIMIT_LOCK_WAITS = "SET LOCAL lock_timeout = '2s'"

const AUTOVACUUM_SETTINGS =
  "autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0"

/**
 * Size up to which a conflict log row stays in one page. PostgreSQL allows 8,160, but its estimate of a row's size can
 * be a few bytes too low, and it then rejects the row.
 */
const MAX_LOG_ROW_BYTES = 8_000

/** These values exist for only a few seconds, so compressing them would be wasted work under the partition's lock. */
const DISABLE_LOG_COMPRESSION = ["summary", "keys", "begins", "ends", "tombstones"]
  .map((column) => `ALTER ${column} SET STORAGE EXTERNAL`)
  .join(", ")

/**
 * `hot_keys` and `hot_values` hold often rewritten keys, whose value in `data` is NULL (`hotValues.ts`).
 *
 * A row of `conflict_log` is one commit. It has the written `keys`, the cleared ranges (`begins`, `ends`), the cleared
 * hot keys (`tombstones`), a `summary` of the writes for watches, and the `oldest_version` that the log then retained.
 */
const tableStatements = (s: string): ReadonlyArray<string> => [
  `CREATE TABLE ${s}.meta (format int NOT NULL, store uuid PRIMARY KEY)`,
  `CREATE SEQUENCE ${s}.version`,
  `CREATE TABLE ${s}.data (key bytea PRIMARY KEY, value bytea) WITH (fillfactor = 80, ${AUTOVACUUM_SETTINGS})`,
  `CREATE TABLE ${s}.hot_keys (key bytea PRIMARY KEY)`,
  `CREATE TABLE ${s}.hot_values (generation bigint, writes smallint NOT NULL, key bytea, value bytea, PRIMARY KEY (key, generation)) ` +
  `WITH (fillfactor = 25, ${AUTOVACUUM_SETTINGS})`,
  `CREATE TABLE ${s}.long_keys (prefix bytea NOT NULL, digest bytea NOT NULL, key bytea NOT NULL, ` +
  "value bytea NOT NULL, PRIMARY KEY (prefix, digest))",
  `CREATE TABLE ${s}.conflict_log (partition bytea NOT NULL, version bigint NOT NULL, ` +
  `committed_at timestamptz NOT NULL, oldest_version bigint NOT NULL DEFAULT 0, summary text NOT NULL DEFAULT '', ` +
  `is_durable boolean NOT NULL DEFAULT true, keys bytea[], begins bytea[], ends bytea[], tombstones bytea[], ` +
  "has_special_keys boolean NOT NULL DEFAULT true, " +
  `PRIMARY KEY (partition, version)) WITH (toast_tuple_target = ${MAX_LOG_ROW_BYTES}, ${AUTOVACUUM_SETTINGS})`,
  `ALTER TABLE ${s}.conflict_log ${DISABLE_LOG_COMPRESSION}`
]

/**
 * Builds a SQL condition that is true if a schema contains a store. It queries the catalog tables instead of resolving
 * the table's name. The session's name cache could miss a store that was created while the session waited for the
 * creation lock.
 */
export const storeExistsSql = (schema: string): string =>
  "EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace " +
  `WHERE n.nspname = ${Literals.text(schema)} AND c.relname = 'meta')`

/** Records the revision in the body of the routine that a statement creates. Any other statement has no body. */
const withRevision = (statement: string): string =>
  statement.trim().replace(/AS \$\$/, (opening) => `${opening} /* ${REVISION_LABEL} ${ROUTINES_REVISION} */`)

/** Returns the statements that create everything but the views. */
const storeStatements = (s: string): ReadonlyArray<string> =>
  [
    ...tableStatements(s),
    ...incarnationStatements(s),
    ...readStatements(s),
    hmacFunction(s),
    ...durabilityStatements(s),
    ...hotValueStatements(s),
    ...commitStatements(s),
    ...mutationStatements(s),
    ...pendingStatements(s),
    ...stagedWritesStatements(s),
    ...stagedCommitStatements(s),
    ...tableComments(s),
    `INSERT INTO ${s}.meta (format, store) VALUES (${FORMAT_VERSION}, gen_random_uuid())`
  ].map(withRevision)

/** Returns the statements that replace the routines. They keep owners and grants, and wait for no running call. */
const replaceStatements = (s: string): ReadonlyArray<string> =>
  storeStatements(s)
    .filter((statement) => /^CREATE (?:FUNCTION|PROCEDURE) /.test(statement))
    .map((statement) => statement.replace("CREATE", "CREATE OR REPLACE"))

/**
 * Builds a query for the `oldest` and the `newest` revision of a store's routines. Unlike the column `prosrc`,
 * `pg_get_functiondef` shows a replacement that has committed after the transaction's snapshot was taken.
 */
const revisionsSql = (
  schema: string
): string => `SELECT coalesce(min(revision), 0) AS oldest, coalesce(max(revision), 0) AS newest FROM (
    SELECT substring(pg_get_functiondef(p.oid) FROM '/[*] ${REVISION_LABEL} ([0-9]{1,9}) ')::int AS revision
    FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
    WHERE n.nspname = ${Literals.text(schema)} AND strpos(p.prosrc, '${REVISION_LABEL}') > 0) r`

/** Builds a query that returns the store's revision if it is older than this library's, and otherwise no row. */
export const outdatedRevisionSql = (schema: string): string =>
  `SELECT oldest FROM (${
    revisionsSql(schema)
  }) r WHERE oldest < ${ROUTINES_REVISION} AND newest <= ${ROUTINES_REVISION}`

const requireFormat = (schema: string): string => {
  const meta = `${Literals.identifier(schema)}.meta`
  return `IF NOT EXISTS (SELECT FROM ${meta} WHERE format = ${FORMAT_VERSION}) THEN ` +
    `RAISE 'The store in schema % has format version %, but this script requires format version ${FORMAT_VERSION}. ` +
    `It was not changed', ${
      Literals.text(schema)
    }, coalesce((SELECT min(format)::text FROM ${meta}), 'unknown'); END IF`
}

/**
 * Builds the statements that create a store, apart from the queries of its views. They check for the schema first,
 * because even `CREATE SCHEMA IF NOT EXISTS` requires the privilege to create schemas.
 */
const createStatements = (schema: string): ReadonlyArray<string> => {
  const s = Literals.identifier(schema)
  return [
    `IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = ${Literals.text(schema)}) THEN ` +
    `CREATE SCHEMA IF NOT EXISTS ${s}; END IF`,
    // These fail if the application has a view of the same name, which would otherwise be replaced.
    ...VIEW_NAMES.map((name) => `CREATE VIEW ${s}.${name} AS SELECT`),
    ...storeStatements(s)
  ]
}

const toText = (statements: ReadonlyArray<string>): string =>
  statements.map((statement) => `\n\n${pinFunction(statement.trim())};`).join("")

const when = (condition: string, then: ReadonlyArray<string>, otherwise: ReadonlyArray<string> = []): string =>
  `IF ${condition} THEN${toText(then)}${otherwise.length > 0 ? `\n\nELSE${toText(otherwise)}` : ""}\n\nEND IF`

/**
 * Builds a single statement that runs others under the creation lock. It restores the settings that they change, because
 * it can be part of an application's migration, whose later statements need their own.
 */
const underCreationLock = (...statements: ReadonlyArray<string>): string =>
  "DO $create$ DECLARE caller_path pg_catalog.text := pg_catalog.current_setting('search_path'); " +
  "caller_timeout pg_catalog.text := pg_catalog.current_setting('lock_timeout'); BEGIN" +
  toText([
    PIN_PATH,
    `PERFORM pg_advisory_xact_lock(${CREATION_LOCK})`,
    ...statements,
    "PERFORM set_config('lock_timeout', caller_timeout, true), set_config('search_path', caller_path, true)"
  ]) + "\n\nEND $create$"

/** Builds a statement that creates a store in a schema, unless it has one. */
export const creationScript = (schema: string): string =>
  underCreationLock(
    when(`NOT ${storeExistsSql(schema)}`, [...createStatements(schema), ...viewStatements(Literals.identifier(schema))])
  )

/** Builds a statement that replaces the routines of a store if they are older than this library's. */
export const replacementScript = (schema: string): string =>
  underCreationLock(
    requireFormat(schema),
    when(`EXISTS (${outdatedRevisionSql(schema)})`, replaceStatements(Literals.identifier(schema)))
  )

/**
 * Builds the statement of `PostgresBackend.sql`, which creates a store, or renews its routines and views. It also
 * replaces routines of its own revision, which repairs one that was edited or dropped. The script of an older release
 * changes nothing, and does not fail, because a rollback of the application may run it.
 */
export const ownerScript = (schema: string): string => {
  const s = Literals.identifier(schema)
  const isNewer = `(SELECT newest > ${ROUTINES_REVISION} FROM (${revisionsSql(schema)}) r)`
  const warn = `RAISE WARNING 'The store in schema % has the routines of a newer effect-dgen. It was not changed. ` +
    `To renew its views, run the script of that release', ${Literals.text(schema)}`
  const renew = [requireFormat(schema), LIMIT_LOCK_WAITS, when(`NOT ${isNewer}`, replaceStatements(s))]
  return underCreationLock(
    when(storeExistsSql(schema), renew, createStatements(schema)),
    when(isNewer, [warn], viewStatements(s))
  )
}
