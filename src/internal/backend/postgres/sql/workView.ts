/**
 * The view `work`, from which an autoscaler learns that a deployment without processes must start one. It has a row for each
 * _source_ of work, such as a job type or the timers of a definition, so one query covers them all. Its cost depends on the
 * number of sources, and not on the number of servers or jobs.
 *
 * Each source is a `SELECT` over the store's binary keys. `names(space)` gives it a row for each tenant `t` and each
 * name `n` in one part of the tenant's keys. `children` lists the keys under a prefix, and `once(x)` computes `x` once
 * per row, as the column `v`.
 */
import { Code } from "../../../base/encoding/tuple/element.ts"
import { bytesSql, ZERO } from "./decodeFunctions.ts"
import { countsByState, IS_WORKFLOW, isTenantPaused, isTypePaused, nextStart, workflowName } from "./jobViewParts.ts"
import { hasPendingCommits } from "./readFunctions.ts"
import { key, makeBuilders, toNumber } from "./viewBuilders.ts"

/** The letters with which the keys of job types, of server definitions and of their events begin. */
const JOB_TYPES = "j"
const DEFINITIONS = "d"
const EVENTS = "e"

/** The SQL expressions of a source's columns, and the tables from which they select. */
interface Source {
  readonly kind: string
  readonly name?: string
  readonly detail?: string
  readonly dueAt?: string
  readonly isDue: string
  readonly running?: string
  readonly from: string
}

/**
 * `c` counts a type's jobs by state, `j` has the time of its next start, and `p.v` says whether it is paused. A row
 * under "outcome" is the end of a job that has not reached all jobs which depend on it.
 */
const jobs = (schema: string): Source => {
  const { exists, names, once } = makeBuilders(schema)
  return {
    kind: `CASE WHEN ${IS_WORKFLOW} THEN 'workflow' ELSE 'job' END`,
    name: `CASE WHEN ${IS_WORKFLOW} THEN ${workflowName(schema)} ELSE n.name END`,
    dueAt: "CASE WHEN NOT p.v THEN j.due_at END",
    isDue: `${exists(key("n.prefix", "outcome"))} OR NOT p.v AND (j.due_at <= now() OR j.has_more)`,
    running: "c.running",
    from: `${names(JOB_TYPES)}, ${countsByState(schema)} c, ${nextStart(schema)} j, ${once(isTypePaused(schema))} p`
  }
}

/** The positions in a schedule's row (`jobs/storage/scheduleRow.ts`), whose first field is its format. */
const SCHEDULE = { next: 7, heartbeat: 8, isPaused: 9, requestedRuns: 10, window: 16 }

/** MessagePack's code of an array without elements. */
const EMPTY_ARRAY = bytesSql([0x90])

/**
 * A schedule that no process has run for its whole catch-up window skips what it has missed, so it is also due after this
 * share of the window. A running process renews the row's heartbeat four times in a window.
 */
const WINDOW_SHARE = 0.75

/**
 * After a resume or a reset, a schedule has no next occurrence, and is due until a process has computed one. A requested run
 * does not count while its type is paused, because with `overlap: "skip"` it can wait for a job throughout the pause.
 *
 * `c` is a schedule's row, `f` has its decoded fields, and `d.v` is its due time.
 */
const schedules = (schema: string): Source => {
  const { children, fields, isTrue, names, once, time } = makeBuilders(schema)
  const field = (name: keyof typeof SCHEDULE) => `f.numbers[${SCHEDULE[name]}]`
  const next = `COALESCE(${field("next")}, ${field("heartbeat")})`
  // The limits keep the arithmetic on a damaged row from failing.
  const bounded = (name: keyof typeof SCHEDULE) => `GREATEST(1, LEAST(${field(name)}, 1e16))`
  const millis = `LEAST(${next}, ${bounded("heartbeat")} + ${WINDOW_SHARE} * ${bounded("window")})`
  const dueAt = `CASE WHEN NOT ${isTrue("c.value", SCHEDULE.isPaused)} THEN ${time(millis)} END`
  const hasRequest = `substr((${fields("c.value", SCHEDULE.requestedRuns)}).rest, 1, 1) <> ${EMPTY_ARRAY}`
  return {
    kind: "'schedule'",
    detail: "c.name",
    dueAt: "d.v",
    isDue: `d.v <= now() OR ${hasRequest} AND NOT ${isTypePaused(schema)}`,
    from: `${names(JOB_TYPES)}, ${children(key("n.prefix", "cron"))} c, ${fields("c.value", SCHEDULE.window)} f, ${
      once(dueAt)
    } d`
  }
}

/**
 * The index "alarm" lists hosted servers by the time of their next timer, as `[shard, due time, tuid]`. So only the
 * first entry `a` of each shard is read, and `d.v` is the earliest of them.
 */
const timers = (schema: string): Source => {
  const { children, names, once, time } = makeBuilders(schema)
  const firstOfShard = toNumber(`(${schema}.decode_element(a.key, length(a.prefix))).element`)
  const first = `(SELECT min(${firstOfShard}) FROM ${children(key("n.prefix", "alarm"))} a)`
  return {
    kind: "'timers'",
    dueAt: "d.v",
    isDue: "d.v <= now()",
    from: `${names(DEFINITIONS)}, ${once(time(first))} d`
  }
}

/** The index "ready" lists the hosted servers that have a queued message or a lock. */
const messages = (schema: string): Source => {
  const { exists, names } = makeBuilders(schema)
  return { kind: "'messages'", isDue: exists(key("n.prefix", "ready")), from: names(DEFINITIONS) }
}

/** A secondary index `c` has work during its backfill, and while servers are marked to be indexed. */
const indexes = (schema: string): Source => {
  const { children, exists, names } = makeBuilders(schema)
  return {
    kind: "'index'",
    detail: "c.name",
    isDue: ["backfill", "mark"].map((table) => exists(key("c.prefix", "pending", table))).join(" OR "),
    from: `${names(DEFINITIONS)}, ${children(key("n.prefix", "index"))} c`
  }
}

/** A projection `c` has work if the index "order" has an event after its position, or if a deletion waits for it. */
const projections = (schema: string): Source => {
  const { children, exists, fieldOfMap, names } = makeBuilders(schema)
  const order = key("n.prefix", "order")
  const after = `(${order} || ${bytesSql([Code.versionstamp])} || (${
    fieldOfMap("c.value", "position")
  }).rest || ${ZERO})`
  const deletions = `(${key("n.prefix", "projection", "deletion")} || c.packed)`
  return {
    kind: "'projection'",
    detail: "c.name",
    isDue: `${exists(order, after)} OR ${exists(deletions)}`,
    from: `${names(EVENTS)}, ${children(key("n.prefix", "projection", "row"))} c`
  }
}

/**
 * A `transactWith` above `READ COMMITTED` leaves its writes in `pending_commits`, where the other sources do not see them
 * until a process uses the tenant.
 */
const commits = (schema: string): Source => ({
  kind: "'commits'",
  name: "NULL::text",
  isDue: hasPendingCommits(schema, "t.directory"),
  from: makeBuilders(schema).tenants
})

export const workQuery = (schema: string): string =>
  [jobs, schedules, timers, messages, indexes, projections, commits].map((source) => {
    const { detail = "NULL", dueAt = "NULL", from, isDue, kind, name = "n.name", running = "0" } = source(schema)
    return `SELECT t.tenant, (${kind})::text AS kind, ${name} AS name, ${detail}::text AS detail,
        CASE WHEN NOT paused.v THEN (${dueAt})::timestamptz END AS due_at,
        NOT paused.v AND (${isDue}) IS TRUE AS is_due, ${running}::bigint AS running
      FROM ${from}, ${makeBuilders(schema).once(isTenantPaused(schema))} paused`
  }).join("\n      UNION ALL ")
