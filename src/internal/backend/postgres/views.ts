/**
 * The read-only views for operators (rule S1, `docs/decisions/0028-administration.md`). The library never queries them.
 *
 * 1. A view reads only key ranges below a tenant's prefix, and the directory. It finds the names, tuids or ids of a range
 *    with one index probe each, which skips their other keys.
 * 2. No view shows a payload, a state, an error or a key other than an object's name, tuid or id.
 * 3. The keys below repeat declarations of higher layers. `test/backend/postgres/views.integration.test.ts` compares each view with `Admin`.
 */
import * as Tuple from "../../../Tuple.ts"
import { bytesSql, decodeStatements, FF, ZERO } from "./decodeFunctions.ts"
import { entries } from "./hotValues.ts"
import * as Literals from "./literals.ts"
import { longKeysBetween } from "./readFunctions.ts"

/** Builds the key that extends the expression `prefix` by constant elements. */
const key = (prefix: string, ...elements: Tuple.Tuple): string => `(${prefix} || ${bytesSql(Tuple.pack(elements))})`

/** Builds a query for the rows from `begin` to `end`, in both tables. */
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
   * Builds a subquery with a row for each element that follows `prefix` (invariant 1): its text, its bytes, the prefix that
   * ends with it, and its first key and value. `after` is the key from which the row after `w` is searched.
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
  const paths = bytesSql(Tuple.pack(["path"], Uint8Array.of(0xfe)))
  return {
    children,
    get,
    subtree,
    counter: (key: string) => `${s}.decode_counter(${get(key)})`,
    /** A subquery that is evaluated once for each row, and only if its column `v` is used. */
    once: (expression: string) => `LATERAL (SELECT ${expression} AS v OFFSET 0)`,
    /** The tenants `t`, named as for `--tenant`. `prefix` is that of the library's keys. */
    tenants: `(SELECT CASE WHEN p.path ~ '/|"[[]' OR strpos(p.path, chr(92)) > 0 THEN p.path
          ELSE replace(left(substr(p.path, 3), -2), '","', '/') END AS tenant, p.path, ${key("p.value", 1)} AS prefix
        FROM (SELECT ${s}.decode_tuple(substr(c.key, length(${paths}) + 1)) AS path, c.value
          FROM ${children(paths, `(w.key || ${ZERO})`)} c OFFSET 0) p WHERE p.path IS NOT NULL OFFSET 0) t`
  }
}

/** Builds an expression that converts a formatted element to a number, or to NULL. */
const toNumber = (element: string): string => `substring(${element} FROM '^[0-9]{1,16}(?:[.][0-9]+)?$')::float8`

const JOB_STATES = ["pending", "running", "finished", "dead"]

/** Returns the comment and the query of each view. */
const defineViews = (s: string): Record<string, readonly [comment: string, query: string]> => {
  const { children, counter, get, once, subtree, tenants } = makeBuilders(s)
  const names = (space: string) => `${tenants}, ${children(key("t.prefix", space))} n`
  const fields = (value: string, count: number) => `${s}.decode_fields(substr(${value}, 1), ${count})`
  const time = (millis: string) => `${s}.to_time(${millis})`
  const count = (number: string) => `${s}.to_count(${number})`
  const head = `(SELECT ${s}.decode_message((SELECT string_agg(r.value, '' ORDER BY r.key) FROM ${subtree("i.prefix")}))
    FROM ${children(key("c.prefix", "item"))} i LIMIT 1)`
  // One byte of the agenda counts its packed timers (`server/agenda/row.ts`).
  const packedTimers = `COALESCE(get_byte(substr(${get(key("c.prefix", "agenda"))}, 34, 1) || ${ZERO}, 0), 0)`
  const net = (state: string) =>
    `COALESCE(sum(${s}.decode_counter(r.value) * ((r.path->>2 = '${state}')::int - (r.path->>1 = '${state}')::int)), 0)::bigint`
  // The due time is the element after the lane and the priority, or after the read version that follows them.
  const firstDue = (index: string, offset: string) =>
    `(SELECT min(${toNumber(`(${s}.decode_element(p.key, ${offset})).element`)}) FROM ${
      children(key("n.prefix", index))
    } l, ${children("l.prefix")} p)`
  const oldestDue = time(
    `LEAST(${firstDue("pending", "length(p.prefix)")}, ${
      firstDue("now", `(${s}.decode_element(p.key, length(p.prefix))).next`)
    })`
  )
  const workflow = Tuple.pack([["effect-dgen/workflow"]]).subarray(0, -1)
  const isWorkflow = `substr(n.packed, 1, ${workflow.length}) = ${bytesSql(workflow)}`
  const action = Tuple.pack([["effect-dgen/durable"]]).subarray(0, -1)
  return {
    tenants: [
      "One row for each tenant.",
      `SELECT t.tenant, t.path FROM ${tenants}`
    ],
    servers: [
      "One row for each server, with its queue and its sizes in bytes.",
      `SELECT t.tenant, n.name AS definition, c.element AS tuid,
        ${counter(key("c.prefix", "push"))} - ${
        counter(key("c.prefix", "pop"))
      } + (l.v[5] IS NOT NULL)::int AS queue_length,
        ${time("m.v[2]")} AS oldest_at, COALESCE(m.v[1], 0)::bigint AS attempts, ${time("l.v[2]")} AS locked_at,
        ${counter(key("c.prefix", "deadCount"))} AS dead_letters, ${
        counter(key("c.prefix", "timerCount"))
      } + ${packedTimers} AS timers,
        ${count(`(${fields("h.v", 4)}).numbers[4]`)} AS state_bytes, (SELECT sum(${ROW_BYTES}) FROM ${
        subtree("c.prefix")
      }) AS size_bytes
      FROM ${names("s")}, ${children("n.prefix")} c, ${once(`substr(${get(key("c.prefix", "header"))}, 23)`)} h,
        ${once(`(${fields(`(${fields("h.v", 3)}).rest`, 5)}).numbers`)} l,
        ${once(head)} m`
    ],
    dead_letters: [
      "One row for each dead letter, without its payload and its error.",
      `SELECT t.tenant, n.name AS definition, c.element AS tuid, encode(substr(l.packed, 2), 'hex') AS id,
        ${s}.to_name((${s}.decode_element(${bytesSql([2])} || (${
        fields("f.rest", 2)
      }).rest || ${ZERO}, 0)).element) AS tag,
        ${count("f.numbers[2]")} AS attempts, ${time("f.numbers[3]")} AS dead_lettered_at
      FROM ${names("d")}, ${children(key("n.prefix", "dead"))} c,
        ${children(key(`${key("t.prefix", "s")} || n.packed || c.packed`, "dead"))} l, ${fields("l.value", 5)} f`
    ],
    jobs: [
      "One row for each job, without its data and its error.",
      `SELECT t.tenant, n.name AS type, c.name AS id, f.state, ${count("f.n[4]")} AS priority, ${
        count("f.n[8]")
      } AS attempts,
        ${time("f.n[10]")} AS added_at, ${time("f.n[5]")} AS scheduled_at,
        CASE WHEN f.state IN ('finished', 'dead') THEN ${time("f.n[11]")} END AS ended_at, ${
        count("f.n[14]")
      } AS data_bytes
      FROM ${names("j")}, ${children(key("n.prefix", "job"))} c, LATERAL (SELECT g.numbers AS n,
        CASE g.numbers[2] ${JOB_STATES.map((state, n) => `WHEN ${n} THEN '${state}'`).join(" ")} END AS state FROM ${
        fields("c.value", 14)
      } g) f WHERE NOT ${isWorkflow}`
    ],
    job_counts: [
      "One row for each job type, with its numbers of jobs by state. It reads counters, not jobs.",
      `SELECT t.tenant, n.name AS type, c.pending + GREATEST(0, (SELECT ${
        counter(key(`${key("t.prefix", "a")} || a.name`, "tag") + " || a.tag")
      }
          FROM ${s}.decode_element(n.packed, ${action.length}) e, LATERAL (SELECT substr(n.packed, ${
        action.length + 1
      }, e.next - ${action.length}) AS name,
            substr(n.packed, e.next + 1, GREATEST(0, length(n.packed) - e.next - 1)) AS tag) a
          WHERE substr(n.packed, 1, ${action.length}) = ${bytesSql(action)})) AS pending, c.running, c.finished, c.dead,
        ${oldestDue} AS oldest_due_at
      FROM ${names("j")}, LATERAL (SELECT ${
        JOB_STATES.map((state) => `${net(state)} AS ${state}`).join(", ")
      } FROM (SELECT c.value,
          substring(${s}.decode_tuple(substr(c.key, length(${
        key("n.prefix", "count")
      }) + 1)) FROM '^[[](?:"[a-z]+",){2}"[a-z]+"]$')::json AS path
        FROM ${children(key("n.prefix", "count"), `(w.key || ${ZERO})`)} c OFFSET 0) r) c
      WHERE NOT ${isWorkflow}`
    ],
    workflows: [
      "One row for each workflow, with the time at which its next execution is due for a run.",
      `SELECT t.tenant, ${s}.to_name((${s}.decode_element(n.packed, ${workflow.length})).element) AS workflow,
        ${oldestDue} AS oldest_due_at
      FROM ${names("j")} WHERE ${isWorkflow}`
    ],
    workflow_executions: [
      "One row for each execution of a workflow, without its payload, its idempotency key and its result.",
      `SELECT t.tenant, n.name AS workflow, c.name AS id, u.name AS status, ${
        time(toNumber("b.element"))
      } AS started_at,
        ${
        time(`(${fields(`${bytesSql([0x91])} || substr(h.v, position('updatedAt'::bytea IN h.v) + 9)`, 1)}).numbers[1]`)
      } AS updated_at
      FROM ${names("f")}, ${children(key("n.prefix", "status"))} u, ${children("u.prefix")} b, ${
        children("b.prefix")
      } c,
        ${once(get(`(${key("n.prefix", "state")} || c.packed)`))} h`
    ]
  }
}

const TABLE_COMMENTS = {
  meta: "The format version and the id of the store.",
  data: "The keys and values of all tenants. Query the views instead, and never change a row.",
  hot_values: "The values of often rewritten keys, whose value in data is NULL.",
  long_keys: "The keys that are too long for the index of data, with their values.",
  conflict_log: "The keys that the commits of the last seconds wrote, for detecting conflicts.",
  incarnation: "Identifies the period since the last restart, failover or restore.",
  staged_writes: "The writes of open SQL transactions that used transactWith.",
  pending_commits: "Committed writes of transactWith that the next commit of their tenant applies."
}

export const VIEW_NAMES = [
  "tenants",
  "servers",
  "dead_letters",
  "jobs",
  "job_counts",
  "workflows",
  "workflow_executions"
]

/** Returns the statements that create or replace the views, their functions and all comments. */
export const viewStatements = (s: string): ReadonlyArray<string> => [
  ...decodeStatements(s),
  ...Object.entries(defineViews(s)).flatMap(([name, [comment, query]]) => [
    `CREATE OR REPLACE VIEW ${s}.${name} AS ${query}`,
    `COMMENT ON VIEW ${s}.${name} IS ${Literals.text(comment)}`
  ]),
  ...Object.entries(TABLE_COMMENTS).map(([name, text]) =>
    `COMMENT ON TABLE ${s}.${name} IS ${Literals.text(`effect-dgen: ${text}`)}`
  )
]
