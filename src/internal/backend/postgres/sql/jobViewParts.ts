/**
 * The SQL that computes a job type's counts, its pause and its next due time, for the views that operators and
 * autoscalers query without a process of the application. The store has only binary keys and values, so this SQL must
 * decode the keys of `jobs/storage/` itself, and must change whenever they do.
 *
 * A key is a packed tuple, and is read like a path through folders. `children(prefix)` lists the elements that follow a
 * prefix. Each of its rows has the `element` as text, its `packed` bytes, the longer `prefix` that ends with it, and
 * the first `key` and `value` under that prefix.
 *
 * The enclosing query provides the aliases `t` for the tenant and `n` for the job type's name, each with the `prefix`
 * of its keys. `n.packed` is the packed name. `schema` is the quoted name of the store's PostgreSQL schema. `OFFSET 0`
 * keeps PostgreSQL from merging a subquery into its caller, which would repeat its work.
 */
import * as Tuple from "../../../../Tuple.ts"
import { bytesSql, ZERO } from "./decodeFunctions.ts"
import { key, makeBuilders, toNumber } from "./viewBuilders.ts"

export const JOB_STATES = ["pending", "running", "finished", "dead"]

/**
 * Workflows and _durable actions_ (side effects that a server's handler has requested) run as jobs. The names of their
 * job types are nested tuples that start with these bytes.
 */
const WORKFLOW_TYPE = Tuple.pack([["effect-dgen/workflow"]]).subarray(0, -1)
export const ACTION_TYPE = Tuple.pack([["effect-dgen/durable"]]).subarray(0, -1)

/** Conditions on the job type `n`. */
export const IS_WORKFLOW = `substr(n.packed, 1, ${WORKFLOW_TYPE.length}) = ${bytesSql(WORKFLOW_TYPE)}`
export const IS_ACTION = `substr(n.packed, 1, ${ACTION_TYPE.length}) = ${bytesSql(ACTION_TYPE)}`

export const workflowName = (schema: string): string =>
  `${schema}.to_name((${schema}.decode_element(n.packed, ${WORKFLOW_TYPE.length})).element)`

/**
 * Builds a subquery with a column for each state. The jobs in a state are those that entered it minus those that left it.
 * `c` is a stored counter of state changes, and `r` is that counter with its decoded path `[group, from, to]`. Inside
 * `children`, `w` is the previous row, and continuing just after `w.key` lists every counter.
 */
export const countsByState = (schema: string): string => {
  const enteredMinusLeft = (state: string) =>
    `COALESCE(sum(${schema}.decode_counter(r.value) * ((r.path->>2 = '${state}')::int - (r.path->>1 = '${state}')::int)), 0)::bigint`
  const counts = JOB_STATES.map((state) => `${enteredMinusLeft(state)} AS ${state}`).join(", ")
  const prefix = key("n.prefix", "count")
  const path = `${schema}.decode_tuple(substr(c.key, length(${prefix}) + 1))`
  return `LATERAL (SELECT ${counts} FROM (SELECT c.value,
          substring(${path} FROM '^[[](?:"[a-z]+",){2}"[a-z]+"]$')::json AS path
        FROM ${makeBuilders(schema).children(prefix, `(w.key || ${ZERO})`)} c OFFSET 0) r)`
}

/**
 * Builds the number of cancelled jobs, which the counters of the states include among the dead ones. An older release
 * leaves that number too high when it requeues or removes such a job. So each job that has left the state `dead` without
 * being accounted for is subtracted, until a worker has repaired the number (`jobs/storage/cancelHints.ts`).
 */
export const cancelledCount = (schema: string): string => {
  const read = (...path: Array<string>) => `COALESCE(${makeBuilders(schema).counter(key("n.prefix", ...path))}, 0)`
  const exits = ["pending", "none"].map((to) => read("count", "other", "dead", to)).join(" + ")
  const unchecked = `${exits} - ${read("cancelled-count", "exits")} - ${read("cancelled-count", "checked")}`
  return `GREATEST(0, ${read("cancelled-count", "entries")} - GREATEST(0, ${unchecked}))`
}

export const isTenantPaused = (schema: string): string =>
  `(${makeBuilders(schema).get(key("t.prefix", "pause"))} IS NOT NULL)`

/** Field 2 of the type's settings is its own pause (`jobs/storage/settings.ts`). */
export const isTypePaused = (schema: string): string => {
  const { get, isTrue } = makeBuilders(schema)
  return `(${isTenantPaused(schema)} OR ${isTrue(get(key("n.prefix", "settings")), 2)})`
}

/** How many concurrency keys `oldestDue` reads from each index. A job type can have millions of such keys. */
const SAMPLED_KEYS = 8

/** The size of a versionstamp in a key, with its type code. */
const VERSIONSTAMP_BYTES = 13

/** Stands for the concurrency key in the queue that all jobs without one share. */
const NO_KEY = bytesSql(Tuple.pack([null]))

/**
 * Builds the earliest due time in the queue of the concurrency key `packedKey`, or in the shared one if `hasKey` is
 * 0. A queue is divided into _lanes_ `l` (new jobs, retries and so on) and these into priorities `p`, so the first
 * job of each is read. The index "pending" has the scheduled jobs. "now" has those that were due when they were
 * added, with a versionstamp (their commit order) before the due time.
 */
const earliestDueInQueue = (schema: string, hasKey: number, packedKey: string): string => {
  const { children } = makeBuilders(schema)
  const firstDue = (index: string, offset: number) => {
    const due = toNumber(`(${schema}.decode_element(p.key, length(p.prefix) + ${offset})).element`)
    const queue = `(${key("n.prefix", index, hasKey)} || ${packedKey})`
    return `(SELECT min(${due}) FROM ${children(queue)} l, ${children("l.prefix")} p)`
  }
  return `LEAST(${firstDue("pending", 0)}, ${firstDue("now", VERSIONSTAMP_BYTES)})`
}

/**
 * Builds an estimate of the earliest due time among the pending jobs of the type `n`, or NULL during a pause.
 *
 * A job can have a _concurrency key_, such as a customer id, by which running jobs are limited. Each concurrency key
 * has its own queue, and the jobs without one share a queue. There can be too many queues to read, so the result is the
 * earliest time in the shared queue and in three indexes (`jobs/storage/readyKeys.ts`):
 *
 * - "ready" lists the concurrency keys that may have due jobs. The queues of a sample are read.
 * - "hold-end" lists those that are _held_ (paused or at a limit), by the time at which the hold ends. The queues of a
 *   sample whose time has passed are read.
 * - "due" lists the times at which scheduled jobs with a concurrency key become due. `nextWake` is the first.
 */
export const oldestDue = (schema: string): string => {
  const { children, once, time } = makeBuilders(schema)
  const entriesOf = (name: string) => children(key("n.prefix", "next", name))
  const sample = (source: string, since = "NULL::float8", condition = "true") =>
    `(SELECT k.packed, ${since} AS since FROM ${source}, ${
      children("c.prefix")
    } k WHERE ${condition} LIMIT ${SAMPLED_KEYS})`
  // An entry of "ready" is `[lane a, priority b, hash c, concurrency key k]`.
  const ready = sample(`${entriesOf("ready")} a, ${children("a.prefix")} b, ${children("b.prefix")} c`)
  // An entry of "hold-end" is `[hash of the limits a, end time c, concurrency key k]`.
  const firstHoldEnds = `${entriesOf("hold-end")} a, LATERAL (SELECT e.* FROM ${children("a.prefix")} e LIMIT 1) c`
  const resumed = sample(firstHoldEnds, toNumber("c.element"), `${time(toNumber("c.element"))} <= now()`)
  // `q` is a sampled concurrency key, and `j.v` the earliest due time in its queue. The jobs of a key that was held count as
  // due only from the end of the hold, `q.since`.
  const earliestOfSampledKeys = `(SELECT min(GREATEST(j.v, q.since)) FROM (${ready} UNION ALL ${resumed}) q,
    ${once(earliestDueInQueue(schema, 1, "q.packed"))} j WHERE j.v IS NOT NULL)`
  // `d` is the first entry of "due", whose element is a time.
  const nextWake = `(SELECT ${toNumber("d.element")} FROM ${entriesOf("due")} d LIMIT 1)`
  return `CASE WHEN NOT ${isTypePaused(schema)} THEN ${
    time(`LEAST(${earliestDueInQueue(schema, 0, NO_KEY)}, ${earliestOfSampledKeys}, ${nextWake})`)
  } END`
}

/**
 * Builds a subquery with one row. `due_at` is the time at which a worker can next start a job of the type. Unlike `oldestDue`, it
 * includes the ends of holds and of a concurrency key's pause, so it says when a process is needed and not how long jobs have waited.
 *
 * The indexes are only hints, so a few entries whose jobs were removed could hide one that has a job. `has_more` says that the
 * sample has not covered all entries that are due. A worker must then run, and deletes the stale ones.
 */
export const nextStart = (schema: string): string => {
  const { children, fields, get, time } = makeBuilders(schema)
  const entriesOf = (name: string) => children(key("n.prefix", "next", name))
  const sample = (source: string, since: string) =>
    `(SELECT k.packed, ${since} AS since FROM ${source} c, ${children("c.prefix")} k LIMIT ${SAMPLED_KEYS + 1})`
  // The aliases `a`, `b`, `c` and `k` are the parts of an index entry, as in `oldestDue`. Each sampled concurrency key
  // becomes a row `q`, whose `since` is the time from which its jobs may start. For a ready key, that time is 1 ms, long past.
  const keys = [
    sample(`${entriesOf("ready")} a, ${children("a.prefix")} b, ${children("b.prefix")}`, "1::float8"),
    `SELECT h.* FROM ${entriesOf("hold-end")} a, LATERAL ${sample(children("a.prefix"), toNumber("c.element"))} h`,
    sample(entriesOf("due"), toNumber("c.element"))
  ].join(" UNION ALL ")
  // Field 3 of a key's limits is the end of its pause (`jobs/storage/limits.ts`).
  const pausedUntil = `(${fields(get(`(${key("n.prefix", "key-limits")} || q.packed)`), 3)}).numbers[3]`
  // A key without jobs is never due.
  const startOfKey = `GREATEST(COALESCE(${
    earliestDueInQueue(schema, 1, "q.packed")
  }, 'Infinity'), q.since, ${pausedUntil})`
  // The last condition is always true. It lowers the planner's estimate of rows, so that PostgreSQL does not spend seconds on
  // compiling the query.
  return `LATERAL (SELECT ${time(`LEAST(${earliestDueInQueue(schema, 0, NO_KEY)}, min(${startOfKey}))`)} AS due_at,
          count(*) FILTER (WHERE ${time("q.since")} <= now()) > ${SAMPLED_KEYS} AS has_more
        FROM (${keys} OFFSET 0) q WHERE length(q.packed) = octet_length(q.packed) OFFSET 0)`
}
