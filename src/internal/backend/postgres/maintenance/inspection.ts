/**
 * What the admin tools ask PostgreSQL itself: the sizes of key ranges, and what blocks vacuum.
 *
 * A _blocker_ is a session, standby, prepared transaction or replication slot that keeps vacuum from removing dead
 * rows. Queues produce such rows constantly, so a blocker makes the tables grow. It is reported with a remedy, and also
 * logged.
 */
import type { Inspection, StoreProblem } from "../../../../Backend.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import type { DriverLog } from "../../shared/driverLog.ts"
import { toServerError, tryRead } from "../common/errors.ts"
import type { ConnectionPool } from "../connections/pool.ts"
import { array } from "../sql/parameters.ts"
import { IDLE_TRANSACTION_LIMIT_MILLIS } from "../sql/readFunctions.ts"
import { ROW_BYTES, rowsSql } from "../sql/viewBuilders.ts"

/** A range with fewer rows is measured exactly. For a larger one, `SAMPLE_PAGES` random pages of the table are read. */
const MAX_EXACT_ROWS = 2_000
const SAMPLE_PAGES = 2_000

/**
 * Builds the query for the size in bytes of each range from `$1[n]` to `$2[n]`. `head` measures the first rows of a
 * range, and `share.f` is the sampled fraction of the table. The sample is summed once between all neighbouring bounds,
 * so its cost does not grow with the number of ranges.
 */
const sizesSql = (s: string): string => `
WITH share AS (SELECT LEAST(1, ${SAMPLE_PAGES} * current_setting('block_size')::float8 / GREATEST(1, pg_relation_size($3))) AS f),
  bounds AS (SELECT ARRAY(SELECT unnest($1::bytea[] || $2::bytea[]) ORDER BY 1) AS keys),
  sample AS MATERIALIZED (SELECT width_bucket(r.key, (SELECT keys FROM bounds)) AS n, sum(${ROW_BYTES}) AS bytes
    FROM ${s}.data r TABLESAMPLE SYSTEM ((SELECT 100 * f FROM share)) GROUP BY 1)
SELECT CASE WHEN head.count < ${MAX_EXACT_ROWS} THEN head.bytes ELSE GREATEST(head.bytes,
    (SELECT round(sum(bytes) / (SELECT f FROM share)) FROM sample, bounds WHERE keys[sample.n] >= q.b AND keys[sample.n] < q.e)) END
  FROM unnest($1::bytea[], $2::bytea[]) WITH ORDINALITY q (b, e, n), LATERAL (SELECT count(*), COALESCE(sum(${ROW_BYTES}), 0) AS bytes
    FROM ${rowsSql(s, "q.b", "q.e", MAX_EXACT_ROWS)} r) head ORDER BY q.n`

/**
 * Converts the number of transactions since a blocker began into an age: 6,000 transactions count as one minute.
 * PostgreSQL knows no start time for a standby or a slot, and hides that of another role's session. On a busy server,
 * it is also the number of transactions that does the harm.
 */
const MILLIS_PER_TRANSACTION = 10

/**
 * Lists the ten oldest holders of a transaction id or a snapshot. A snapshot in another database has no effect, but a
 * transaction id has, because every snapshot of the server includes it. Vacuum ignores the snapshots of other vacuums. The
 * last column is true for a running statement and for a session of the application, which are normal while they are young.
 * Only a physical standby has no database. `pg_stat_replication` would also list the consumers of logical slots.
 */
const BLOCKERS_SQL = `
SELECT * FROM (
  SELECT CASE WHEN a.datid IS NOT NULL THEN 'session' ELSE 'standby' END, a.pid::text,
      concat('pid ', a.pid, ', role ', a.usename, ', application "', a.application_name, '"', ', address ' || host(a.client_addr)),
      COALESCE(a.backend_xid, a.backend_xmin)::text, GREATEST(age(a.backend_xmin), age(a.backend_xid)) AS age,
      1000 * extract(epoch FROM now() - a.xact_start),
      a.state = 'active' AND a.datid IS NOT NULL OR a.application_name = current_setting('application_name')
    FROM pg_stat_activity a
    WHERE (a.datname = current_database() OR a.datid IS NULL OR a.backend_xid IS NOT NULL) AND a.usesysid IS NOT NULL
      AND a.pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
  UNION ALL SELECT 'prepared transaction', quote_literal(gid), concat(quote_literal(gid), ' in database ', database),
    transaction::text, age(transaction), 1000 * extract(epoch FROM now() - prepared), false FROM pg_prepared_xacts
  UNION ALL SELECT 'replication slot', quote_literal(slot_name), slot_name, xmin::text, age(xmin), NULL, false
    FROM pg_replication_slots
) b WHERE b.age > 0 AND NOT pg_is_in_recovery() ORDER BY b.age DESC LIMIT 10`

const REMEDIES: Readonly<Record<string, (id: string) => string>> = {
  "session": (pid) => `Let its transaction end, or end it with SELECT pg_terminate_backend(${pid}).`,
  "standby": () => "End the long query on the standby, or turn off its hot_standby_feedback.",
  "prepared transaction": (gid) => `Have its coordinator run COMMIT PREPARED ${gid} or ROLLBACK PREPARED ${gid}.`,
  "replication slot": (name) =>
    `End the long query on its standby. If the standby is gone, run SELECT pg_drop_replication_slot(${name}).`
}

const CHECK_INTERVAL_MILLIS = 30_000

/** The age at which a blocker is logged. It is the default of the admin tools. */
const LOGGED_AGE_MILLIS = 60_000

const INSUFFICIENT_PRIVILEGE = "42501"

/** Owner: the backend layer. */
export class PostgresInspection implements Inspection {
  readonly isReadOnly: boolean
  readonly #schema: string
  readonly #pool: ConnectionPool
  readonly #log: DriverLog
  /** When each blocker of the previous search was first seen with its transaction id. */
  #firstSeen = new Map<string, number>()
  #checkedMillis = performance.now()

  constructor(schema: string, pool: ConnectionPool, log: DriverLog, isReadOnly: boolean) {
    this.isReadOnly = isReadOnly
    this.#schema = schema
    this.#pool = pool
    this.#log = log
  }

  /** A server may hide its system views from the role, which must not hide the tenant's own problems. */
  readonly problems: Inspection["problems"] = (olderThanMillis) =>
    tryRead(() =>
      this.#findBlockers(olderThanMillis).catch((cause) => {
        if (toServerError(cause)?.code !== INSUFFICIENT_PRIVILEGE) throw cause
        this.#log.warn("the role may not look for what blocks vacuum. Grant it SELECT on this system view", cause)
        return []
      })
    )

  /** It uses a connection for commits, because the caller's transaction may hold the only one for reads. */
  readonly sizes: Inspection["sizes"] = (ranges) => {
    const bounds = (bound: "begin" | "end") => array("bytea", ranges.map((range) => Bytes.toLatin1(range[bound])))
    const statements = [
      // The planner cannot know that the sample is small or unused, and would compile the query.
      { text: "SELECT set_config('jit', 'off', true)", values: [] },
      { text: sizesSql(this.#schema), values: [bounds("begin"), bounds("end"), `${this.#schema}.data`] }
    ]
    return tryRead(async () => {
      const [, ...sizeRows] = await this.#pool.commits.execute(statements)
      return sizeRows.map(([bytes]) => Number(bytes))
    })
  }

  /** Logs the oldest blocker that is known to have lasted. Only commits cause a search, so an idle layer sends no query. */
  onCommit(): void {
    if (performance.now() - this.#checkedMillis < CHECK_INTERVAL_MILLIS) return
    this.#checkedMillis = performance.now()
    // Commits report an unavailable server, and a later one repeats the search.
    void this.#findBlockers(LOGGED_AGE_MILLIS).then((blockers) => {
      const oldest = blockers.find(({ ageMillis = 0 }) => ageMillis >= IDLE_TRANSACTION_LIMIT_MILLIS)
      if (oldest !== undefined) this.#log.warn(`${oldest.description} ${oldest.remedy}`)
    }, () => {})
  }

  async #findBlockers(olderThanMillis: number): Promise<ReadonlyArray<StoreProblem>> {
    const rows = await this.#pool.reads.execute([{ text: BLOCKERS_SQL, values: [] }])
    const previous = this.#firstSeen
    const now = performance.now()
    this.#firstSeen = new Map()
    return rows.flatMap(([kind, id, name, xid, laterTransactions, knownAgeMillis, isNormal]) => {
      const seenMillis = previous.get(`${id} ${xid}`) ?? now
      this.#firstSeen.set(`${id} ${xid}`, seenMillis)
      const ageMillis = knownAgeMillis === null ? now - seenMillis : Number(knownAgeMillis)
      const weightedMillis = Math.max(ageMillis, Number(laterTransactions) * MILLIS_PER_TRANSACTION)
      const estimatedAgeMillis = knownAgeMillis === null ? weightedMillis : ageMillis
      const isYoung = estimatedAgeMillis < IDLE_TRANSACTION_LIMIT_MILLIS
      if (isYoung && isNormal === "t") return []
      // A young blocker is judged by its real age alone, however many transactions have followed it.
      const countedMillis = isYoung ? ageMillis : weightedMillis
      if (countedMillis < olderThanMillis) return []
      return [{
        description: sanitizeText(
          `Vacuum cannot remove the dead rows of the last ${laterTransactions} transactions, ` +
            `because the ${kind} (${name}) blocks it.`
        ),
        remedy: sanitizeText(REMEDIES[kind!]!(id!)),
        ageMillis: ageMillis === 0 ? undefined : ageMillis
      }]
    })
  }
}
