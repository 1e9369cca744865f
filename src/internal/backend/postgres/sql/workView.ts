/**
 * The view `work`, from which an autoscaler learns that a deployment without processes must start one. It has a row for each
 * _source_ of work, such as a job type or the timers of a definition, so one query covers them all. Its cost depends on the
 * number of sources, and not on the number of servers or jobs.
 *
 * In each source, `t` is the tenant and `n` the job type or the definition. `s` is the quoted schema name.
 */
import { Code } from "../../../base/encoding/tuple/element.ts"
import { bytesSql, ZERO } from "./decodeFunctions.ts"
import { countsByState, IS_WORKFLOW, isTenantPaused, isTypePaused, nextStart, workflowName } from "./jobViewParts.ts"
import { hasPendingCommits } from "./readFunctions.ts"
import { key, makeBuilders, toNumber } from "./viewBuilders.ts"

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

/** An "outcome" is the end of a job that has not reached all jobs which depend on it. */
const jobs = (s: string): Source => {
  const { exists, names, once } = makeBuilders(s)
  return {
    kind: `CASE WHEN ${IS_WORKFLOW} THEN 'workflow' ELSE 'job' END`,
    name: `CASE WHEN ${IS_WORKFLOW} THEN ${workflowName(s)} ELSE n.name END`,
    dueAt: "CASE WHEN NOT p.v THEN j.due_at END",
    isDue: `${exists(key("n.prefix", "outcome"))} OR NOT p.v AND (j.due_at <= now() OR j.has_more)`,
    running: "c.running",
    from: `${names("j")}, ${countsByState(s)} c, ${nextStart(s)} j, ${once(isTypePaused(s))} p`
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
 */
const schedules = (s: string): Source => {
  const { children, fields, isTrue, names, once, time } = makeBuilders(s)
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
    isDue: `d.v <= now() OR ${hasRequest} AND NOT ${isTypePaused(s)}`,
    from: `${names("j")}, ${children(key("n.prefix", "cron"))} c, ${fields("c.value", SCHEDULE.window)} f, ${
      once(dueAt)
    } d`
  }
}

/** An entry of the index "alarm" is `[shard a, due time e, tuid]`, so only the first of each shard is read. */
const timers = (s: string): Source => {
  const { children, names, once, time } = makeBuilders(s)
  const firstOfShard = toNumber(`(${s}.decode_element(a.key, length(a.prefix))).element`)
  const first = `(SELECT min(${firstOfShard}) FROM ${children(key("n.prefix", "alarm"))} a)`
  return { kind: "'timers'", dueAt: "d.v", isDue: "d.v <= now()", from: `${names("d")}, ${once(time(first))} d` }
}

/** The index "ready" lists the hosted servers that have a queued message or a lock. */
const messages = (s: string): Source => {
  const { exists, names } = makeBuilders(s)
  return { kind: "'messages'", isDue: exists(key("n.prefix", "ready")), from: names("d") }
}

/** A secondary index `c` has work during its backfill, and while servers are marked to be indexed. */
const indexes = (s: string): Source => {
  const { children, exists, names } = makeBuilders(s)
  return {
    kind: "'index'",
    detail: "c.name",
    isDue: ["backfill", "mark"].map((table) => exists(key("c.prefix", "pending", table))).join(" OR "),
    from: `${names("d")}, ${children(key("n.prefix", "index"))} c`
  }
}

/** A projection `c` has work if the index "order" has an event after its position, or if a deletion waits for it. */
const projections = (s: string): Source => {
  const { children, exists, fieldOfMap, names } = makeBuilders(s)
  const order = key("n.prefix", "order")
  const after = `(${order} || ${bytesSql([Code.versionstamp])} || (${
    fieldOfMap("c.value", "position")
  }).rest || ${ZERO})`
  const deletions = `(${key("n.prefix", "projection", "deletion")} || c.packed)`
  return {
    kind: "'projection'",
    detail: "c.name",
    isDue: `${exists(order, after)} OR ${exists(deletions)}`,
    from: `${names("e")}, ${children(key("n.prefix", "projection", "row"))} c`
  }
}

/**
 * A `transactWith` above `READ COMMITTED` leaves its writes in `pending_commits`, where the other sources do not see them
 * until a process uses the tenant.
 */
const commits = (s: string): Source => ({
  kind: "'commits'",
  name: "NULL::text",
  isDue: hasPendingCommits(s, "t.directory"),
  from: makeBuilders(s).tenants
})

export const workQuery = (s: string): string =>
  [jobs, schedules, timers, messages, indexes, projections, commits].map((source) => {
    const { detail = "NULL", dueAt = "NULL", from, isDue, kind, name = "n.name", running = "0" } = source(s)
    return `SELECT t.tenant, (${kind})::text AS kind, ${name} AS name, ${detail}::text AS detail,
        CASE WHEN NOT paused.v THEN (${dueAt})::timestamptz END AS due_at,
        NOT paused.v AND (${isDue}) IS TRUE AS is_due, ${running}::bigint AS running
      FROM ${from}, ${makeBuilders(s).once(isTenantPaused(s))} paused`
  }).join("\n      UNION ALL ")
