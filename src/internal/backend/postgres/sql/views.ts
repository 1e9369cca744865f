/**
 * The read-only views for operators (`docs/decisions/0028-administration.md`). The library never queries them.
 *
 * The store's tables hold only binary keys and values. The views decode them into rows such as `servers` and `jobs`, so
 * that a store can be inspected with any SQL client.
 *
 * A stored key is a packed tuple: a tenant's prefix, a letter for the kind of object, a name, and further _elements_. A
 * _server_ is a durable actor, addressed by the name of its definition and its _tuid_. In all builders, `s` is the
 * quoted schema name. Positions in SQL arrays and in `substr` start at 1.
 *
 * 1. A view reads only key ranges below a tenant's prefix, and the table of tenant paths. It finds the names, tuids or
 *    ids of a range with one index probe each, which skips their other keys.
 * 2. No view shows a payload, a server's state or an error. The only identifiers shown are names, tuids and ids.
 * 3. The key layouts and field positions below repeat those of the modules that write the rows.
 *    `test/backend/postgres/views.integration.test.ts` compares each view with `Admin`.
 */
import * as Tuple from "../../../../Tuple.ts"
import { packValue } from "../../../base/encoding/codec.ts"
import { Code } from "../../../base/encoding/tuple/element.ts"
import { pathKey } from "../../shared/directory.ts"
import { bytesSql, decodeStatements, FF, ZERO } from "./decodeFunctions.ts"
import { entries } from "./hotValues.ts"
import * as Literals from "./literals.ts"
import { longKeysBetween } from "./readFunctions.ts"

/** Builds the key that extends the expression `prefix` by constant elements. */
const key = (prefix: string, ...elements: Tuple.Tuple): string => `(${prefix} || ${bytesSql(Tuple.pack(elements))})`

/** Builds a query for the rows from `begin` to `end`, in `data` and in `long_keys` (keys too long for an index). */
export const rowsSql = (s: string, begin: string, end: string, limit: string | number = "ALL"): string =>
  `((SELECT d.key, d.value FROM ${entries(s)} d WHERE d.key >= ${begin} AND d.key < ${end}
    ORDER BY d.key LIMIT ${limit}) UNION ALL
  (SELECT d.key, d.value FROM ${s}.long_keys d WHERE ${
    longKeysBetween(begin, end)
  } ORDER BY d.prefix, d.key LIMIT ${limit}))`

/** The size of the row `r`. PostgreSQL knows the length of a large value without reading it. */
export const ROW_BYTES = "length(r.key) + COALESCE(length(r.value), 0)"

const makeBuilders = (s: string) => {
  const first = (begin: string, end: string) => `(SELECT * FROM ${rowsSql(s, begin, end, 1)} r ORDER BY r.key LIMIT 1)`
  const subtree = (prefix: string) => `${rowsSql(s, prefix, `(${prefix} || ${FF})`)} r`
  const get = (key: string) => `(SELECT r.value FROM ${rowsSql(s, key, `(${key} || ${ZERO})`, 1)} r LIMIT 1)`
  /**
   * Builds a subquery with a row for each distinct element that follows `prefix`, like a listing of a folder. Its
   * columns are the element as text (`element`, or `name` without quotes), its bytes (`packed`), the `prefix` that ends
   * with it, and the first `key` and `value` under that prefix. `after` is where the search continues after the row
   * `w`. By default, it skips all other keys with the same element.
   *
   * The last condition is always true. It lowers the planner's estimate to one row. The estimates of nested subqueries
   * multiply, and PostgreSQL would otherwise spend seconds on compiling the query.
   */
  const children = (prefix: string, after = `(substr(w.key, 1, w.next) || ${FF})`) => {
    const step = (from: string, begin: string) =>
      `SELECT f.key, f.value, e.next, e.element FROM ${from} ${first(begin, `(${prefix} || ${FF})`)} f,
        ${s}.decode_element(f.key, length(${prefix})) e`
    return `LATERAL (WITH RECURSIVE w AS (${step("", `(${prefix} || ${ZERO})`)} UNION ALL ${step("w, LATERAL", after)})
      SELECT w.key, w.value, w.element, ${s}.to_name(w.element) AS name, substr(w.key, 1, w.next) AS prefix,
        substr(w.key, length(${prefix}) + 1, w.next - length(${prefix})) AS packed
      FROM w WHERE w.element IS NOT NULL AND substr(w.key, 1, length(${prefix})) = ${prefix} OFFSET 0)`
  }
  const paths = bytesSql(pathKey([]))
  /** The tenants `t`, named as in the CLI's `--tenant`. The library's own keys in a tenant start with `t.prefix`. */
  const tenants = `(SELECT CASE WHEN p.path ~ '/|"[[]' OR strpos(p.path, chr(92)) > 0 THEN p.path
          ELSE replace(left(substr(p.path, 3), -2), '","', '/') END AS tenant, p.path, ${key("p.value", 1)} AS prefix
        FROM (SELECT ${s}.decode_tuple(substr(c.key, length(${paths}) + 1)) AS path, c.value
          FROM ${children(paths, `(w.key || ${ZERO})`)} c OFFSET 0) p WHERE p.path IS NOT NULL OFFSET 0) t`
  return {
    children,
    get,
    subtree,
    /**
     * The tenants `t`, each with the names `n` under one letter: "s" for servers (by definition), "d" for the
     * definitions' own rows, "j" for job types and "f" for workflows.
     */
    names: (space: string) => `${tenants}, ${children(key("t.prefix", space))} n`,
    /**
     * Decodes the first `count` fields of a MessagePack array. `numbers[i]` is field `i` if that is a number, and
     * `rest` has the bytes of field `count`, for further decoding.
     */
    fields: (value: string, count: number) => `${s}.decode_fields(substr(${value}, 1), ${count})`,
    time: (millis: string) => `${s}.to_time(${millis})`,
    count: (number: string) => `${s}.to_count(${number})`,
    counter: (key: string) => `${s}.decode_counter(${get(key)})`,
    /** A subquery that is evaluated once for each row, and only if its column `v` is used. */
    once: (expression: string) => `LATERAL (SELECT ${expression} AS v OFFSET 0)`,
    tenants
  }
}

/** Builds an expression that converts a formatted element to a number, or to NULL. */
const toNumber = (element: string): string => `substring(${element} FROM '^[0-9]{1,16}(?:[.][0-9]+)?$')::float8`

const JOB_STATES = ["pending", "running", "finished", "dead"]

/**
 * Workflows and _durable actions_ (side effects that a server's handler has requested) run as jobs. The names of their
 * job types are nested tuples that start with these bytes.
 */
const WORKFLOW_TYPE = Tuple.pack([["effect-dgen/workflow"]]).subarray(0, -1)
const ACTION_TYPE = Tuple.pack([["effect-dgen/durable"]]).subarray(0, -1)

/** Conditions on the job type `n`. */
const IS_WORKFLOW = `substr(n.packed, 1, ${WORKFLOW_TYPE.length}) = ${bytesSql(WORKFLOW_TYPE)}`
const IS_ACTION = `substr(n.packed, 1, ${ACTION_TYPE.length}) = ${bytesSql(ACTION_TYPE)}`

/** The MessagePack header of an array with one element. */
const ARRAY_OF_ONE = bytesSql([0x91])

/** The name of a field with its length, so that it is not found in a longer name or value. */
const UPDATED_AT = packValue("updatedAt")

const tenantsQuery = (s: string): string => `SELECT t.tenant, t.path FROM ${makeBuilders(s).tenants}`

/**
 * Builds the view `servers`, with a row for each server `c`.
 *
 * - `h.v` is the server's header row without its 22-byte version. Field 2 is the lock, and field 3 the state's size.
 * - `l.v` has the fields of the lock, which a message holds while its handler runs outside a transaction. `l.v[2]` is
 *   the time of locking. `l.v[5]`, the message's failed attempts, is set only if the message came from the queue. That
 *   message still counts in `queue_length`, which is otherwise the messages enqueued ("push") minus those dequeued
 *   ("pop").
 * - `m.v` is `[attempts, sending time]` of the oldest queued message.
 */
const serversQuery = (s: string): string => {
  const { children, count, counter, fields, get, names, once, subtree, time } = makeBuilders(s)
  const counterOf = (name: string) => counter(key("c.prefix", name))
  const head = `(SELECT ${s}.decode_message((SELECT string_agg(r.value, '' ORDER BY r.key) FROM ${subtree("i.prefix")}))
    FROM ${children(key("c.prefix", "item"))} i LIMIT 1)`
  // A server's first few timers share its row "agenda", whose byte 30 counts them (`server/storage/agenda/row.ts`).
  // "timerCount" counts the timers that have rows of their own.
  const packedTimers = `COALESCE(get_byte(substr(${get(key("c.prefix", "agenda"))}, 30, 1) || ${ZERO}, 0), 0)`
  const header = `substr(${get(key("c.prefix", "header"))}, 23)`
  const lock = `(${fields("h.v", 2)}).rest`
  const stateBytes = count(`(${fields("h.v", 3)}).numbers[3]`)
  return `SELECT t.tenant, n.name AS definition, c.element AS tuid,
        ${counterOf("push")} - ${counterOf("pop")} + (l.v[5] IS NOT NULL)::int AS queue_length,
        ${time("m.v[2]")} AS oldest_at, COALESCE(m.v[1], 0)::bigint AS attempts, ${time("l.v[2]")} AS locked_at,
        ${counterOf("deadCount")} AS dead_letters, ${counterOf("timerCount")} + ${packedTimers} AS timers,
        ${stateBytes} AS state_bytes, (SELECT sum(${ROW_BYTES}) FROM ${subtree("c.prefix")}) AS size_bytes
      FROM ${names("s")}, ${children("n.prefix")} c, ${once(header)} h,
        ${once(`(${fields(lock, 5)}).numbers`)} l,
        ${once(head)} m`
}

/**
 * Builds the view `dead_letters`: the messages that servers have given up on. `c` is a server that has some, `l` is one
 * of them, and `f` has its fields `[format, attempts, time, cause, message]`. Field 2 of the message is its tag.
 */
const deadLettersQuery = (s: string): string => {
  const { children, count, fields, names, time } = makeBuilders(s)
  const tagElement = `${bytesSql([Code.string])} || (${fields("f.rest", 2)}).rest || ${ZERO}`
  const serverPrefix = `${key("t.prefix", "s")} || n.packed || c.packed`
  return `SELECT t.tenant, n.name AS definition, c.element AS tuid, encode(substr(l.packed, 2), 'hex') AS id,
        ${s}.to_name((${s}.decode_element(${tagElement}, 0)).element) AS tag,
        ${count("f.numbers[2]")} AS attempts, ${time("f.numbers[3]")} AS dead_lettered_at
      FROM ${names("d")}, ${children(key("n.prefix", "dead"))} c,
        ${children(key(serverPrefix, "dead"))} l, ${fields("l.value", 5)} f`
}

/**
 * Builds the view `jobs`. `c` is the job, and `f.n` has the fields of its row (`jobs/storage/row.ts`): 2 is the state,
 * 4 the priority, 5 the due time, 8 the attempts, 10 and 11 when it was added and ended, and 14 the size of its data.
 */
const jobsQuery = (s: string): string => {
  const { children, count, fields, names, time } = makeBuilders(s)
  const priority = count("f.n[4]")
  const endedAt = `CASE WHEN f.state IN ('finished', 'dead') THEN ${time("f.n[11]")} END`
  const stateNames = JOB_STATES.map((state, n) => `WHEN ${n} THEN '${state}'`).join(" ")
  return `SELECT t.tenant, n.name AS type, c.name AS id, f.state, ${priority} AS priority, ` +
    `${count("f.n[8]")} AS attempts,
        ${time("f.n[10]")} AS added_at, ${time("f.n[5]")} AS scheduled_at,
        ${endedAt} AS ended_at, ${count("f.n[14]")} AS data_bytes
      FROM ${names("j")}, ${children(key("n.prefix", "job"))} c, LATERAL (SELECT g.numbers AS n,
        CASE g.numbers[2] ${stateNames} END AS state FROM ${fields("c.value", 14)} g) f WHERE NOT ${IS_WORKFLOW}`
}

/** How many concurrency keys `oldestDue` reads from "ready", and from "hold-end". A job type can have millions. */
const SAMPLED_KEYS = 8

/** The size of a versionstamp in a key, with its type code. */
const VERSIONSTAMP_BYTES = 13

/**
 * Builds an estimate of the earliest due time among the pending jobs of the type `n`.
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
const oldestDue = (s: string): string => {
  const { children, once, time } = makeBuilders(s)
  /**
   * Builds the earliest due time in the queue of the concurrency key `packedKey`, or in the shared one if `hasKey` is
   * 0. A queue is divided into _lanes_ `l` (new jobs, retries and so on) and these into priorities `p`, so the first
   * job of each is read. The index "pending" has the scheduled jobs. "now" has those that were due when they were
   * added, with a versionstamp (their commit order) before the due time.
   */
  const dueOf = (hasKey: number, packedKey: string) => {
    const firstDue = (index: string, offset: number) => {
      const due = toNumber(`(${s}.decode_element(p.key, length(p.prefix) + ${offset})).element`)
      const queue = `(${key("n.prefix", index, hasKey)} || ${packedKey})`
      return `(SELECT min(${due}) FROM ${children(queue)} l, ${children("l.prefix")} p)`
    }
    return `LEAST(${firstDue("pending", 0)}, ${firstDue("now", VERSIONSTAMP_BYTES)})`
  }
  const table = (name: string) => children(key("n.prefix", "next", name))
  const sample = (source: string, since = "NULL::float8", condition = "true") =>
    `(SELECT k.packed, ${since} AS since FROM ${source}, ${
      children("c.prefix")
    } k WHERE ${condition} LIMIT ${SAMPLED_KEYS})`
  // An entry of "ready" is `[lane a, priority b, hash c, concurrency key k]`.
  const ready = sample(`${table("ready")} a, ${children("a.prefix")} b, ${children("b.prefix")} c`)
  // An entry of "hold-end" is `[hash of the limits a, end time c, concurrency key k]`.
  const firstEnds = `${table("hold-end")} a, LATERAL (SELECT e.* FROM ${children("a.prefix")} e LIMIT 1) c`
  const resumed = sample(firstEnds, toNumber("c.element"), `${time(toNumber("c.element"))} <= now()`)
  // The jobs of a concurrency key that was held count as due only from the end of the hold (`q.since`).
  const ofKeys = `(SELECT min(GREATEST(j.v, q.since)) FROM (${ready} UNION ALL ${resumed}) q,
    ${once(dueOf(1, "q.packed"))} j WHERE j.v IS NOT NULL)`
  const nextWake = `(SELECT ${toNumber("d.element")} FROM ${table("due")} d LIMIT 1)`
  return time(`LEAST(${dueOf(0, bytesSql(Tuple.pack([null])))}, ${ofKeys}, ${nextWake})`)
}

/**
 * Builds the view `job_counts`. Each row `r` is a counter of state changes, with the path `[group, from, to]`. The jobs
 * in a state are those that entered it minus those that left it. Durable actions that have no job yet count as pending.
 * Their counter is under the letter "a", by the definition and the action's tag, which both are in the job type's name.
 */
const jobCountsQuery = (s: string): string => {
  const { children, counter, names } = makeBuilders(s)
  const enteredMinusLeft = (state: string) =>
    `COALESCE(sum(${s}.decode_counter(r.value) * ((r.path->>2 = '${state}')::int - (r.path->>1 = '${state}')::int)), 0)::bigint`
  const counts = JOB_STATES.map((state) => `${enteredMinusLeft(state)} AS ${state}`).join(", ")
  const countersPrefix = key("n.prefix", "count")
  const counterPath = `${s}.decode_tuple(substr(c.key, length(${countersPrefix}) + 1))`
  const actionsPrefix = `${key("t.prefix", "a")} || a.name`
  const waitingActions = counter(`${key(actionsPrefix, "tag")} || a.tag`)
  const definition = `substr(n.packed, ${ACTION_TYPE.length + 1}, e.next - ${ACTION_TYPE.length})`
  return `SELECT t.tenant, n.name AS type, c.pending + GREATEST(0, (SELECT ${waitingActions}
          FROM ${s}.decode_element(n.packed, ${ACTION_TYPE.length}) e, LATERAL (SELECT ${definition} AS name,
            substr(n.packed, e.next + 1, GREATEST(0, length(n.packed) - e.next - 1)) AS tag) a
          WHERE ${IS_ACTION})) AS pending, c.running, c.finished, c.dead,
        ${oldestDue(s)} AS oldest_due_at
      FROM ${names("j")}, LATERAL (SELECT ${counts} FROM (SELECT c.value,
          substring(${counterPath} FROM '^[[](?:"[a-z]+",){2}"[a-z]+"]$')::json AS path
        FROM ${children(countersPrefix, `(w.key || ${ZERO})`)} c OFFSET 0) r) c
      WHERE NOT ${IS_WORKFLOW}`
}

const workflowsQuery = (s: string): string =>
  `SELECT t.tenant, ${s}.to_name((${s}.decode_element(n.packed, ${WORKFLOW_TYPE.length})).element) AS workflow,
        ${oldestDue(s)} AS oldest_due_at
      FROM ${makeBuilders(s).names("j")} WHERE ${IS_WORKFLOW}`

/**
 * Builds the view `workflow_executions`. An _execution_ is one started instance of a workflow. An entry of the index
 * "status" is `[status u, start time b, execution id c]`, and `h.v` is the execution's state row, a MessagePack map.
 */
const workflowExecutionsQuery = (s: string): string => {
  const { children, fields, get, names, once, time } = makeBuilders(s)
  const startedAt = time(toNumber("b.element"))
  // The value follows the name of its field. `decode_fields` reads only arrays, so it gets the header of one.
  const updatedAt = `${ARRAY_OF_ONE} || substr(h.v, position(${bytesSql(UPDATED_AT)} IN h.v) + ${UPDATED_AT.length})`
  const statuses = children(key("n.prefix", "status"))
  return `SELECT t.tenant, n.name AS workflow, c.name AS id, u.name AS status, ${startedAt} AS started_at,
        ${time(`(${fields(updatedAt, 1)}).numbers[1]`)} AS updated_at
      FROM ${names("f")}, ${statuses} u, ${children("u.prefix")} b, ${children("b.prefix")} c,
        ${once(get(`(${key("n.prefix", "state")} || c.packed)`))} h`
}

const VIEWS: Record<string, readonly [comment: string, query: (s: string) => string]> = {
  tenants: ["One row for each tenant.", tenantsQuery],
  servers: ["One row for each server, with its queue and its sizes in bytes.", serversQuery],
  dead_letters: ["One row for each dead letter, without its payload and its error.", deadLettersQuery],
  jobs: ["One row for each job, without its data and its error.", jobsQuery],
  job_counts: [
    "One row for each job type, with its numbers of jobs by state. It reads counters, not jobs.",
    jobCountsQuery
  ],
  workflows: ["One row for each workflow, with the time at which its next execution is due for a run.", workflowsQuery],
  workflow_executions: [
    "One row for each execution of a workflow, without its payload, its idempotency key and its result.",
    workflowExecutionsQuery
  ]
}

const TABLE_COMMENTS = {
  meta: "The format version and the id of the store.",
  data: "The keys and values of all tenants. Query the views instead, and never change a row.",
  hot_keys: "The keys of hot_values, each once.",
  hot_values: "The values of often rewritten keys, whose value in data is NULL.",
  long_keys: "The keys that are too long for the index of data, with their values.",
  conflict_log: "The keys that the commits of the last seconds wrote, for detecting conflicts.",
  incarnation: "Identifies the period since the last restart, failover or restore.",
  staged_writes: "The writes of open SQL transactions that used transactWith.",
  pending_commits: "Committed writes of transactWith that the next commit of their tenant applies."
}

export const VIEW_NAMES = Object.keys(VIEWS)

/** These run only in a new store. In a running one they would wait for a VACUUM or a REINDEX of their table. */
export const tableComments = (s: string): ReadonlyArray<string> =>
  Object.entries(TABLE_COMMENTS).map(([name, text]) =>
    `COMMENT ON TABLE ${s}.${name} IS ${Literals.text(`effect-dgen: ${text}`)}`
  )

/** Returns the statements that create or replace the views, their functions and their comments. */
export const viewStatements = (s: string): ReadonlyArray<string> => [
  ...decodeStatements(s),
  ...Object.entries(VIEWS).flatMap(([name, [comment, query]]) => [
    `CREATE OR REPLACE VIEW ${s}.${name} AS ${query(s)}`,
    `COMMENT ON VIEW ${s}.${name} IS ${Literals.text(comment)}`
  ])
]
