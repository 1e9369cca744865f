/**
 * The read-only views for operators (`docs/decisions/0028-administration.md`). The library never queries them.
 *
 * The store's tables hold only binary keys and values. The views decode them into rows such as `servers` and `jobs`, so
 * that a store can be inspected with any SQL client.
 *
 * A stored key is a packed tuple: a tenant's prefix, a letter for the kind of object, a name, and further _elements_.
 * The queries walk these keys like folders, with the fragments of `viewBuilders.ts`:
 *
 * - `names("j")` gives each tenant `t` with each name `n` under a letter: "s" for servers, "d" for the rows of their
 *   definitions, "j" for job types and "f" for workflows.
 * - `children(prefix)` gives a row for each element that follows a prefix, such as each job's id.
 * - `fields(value, count)` decodes a stored array into `numbers`, from position 1, and the bytes of field `count`
 *   (`rest`).
 * - `once(expression)` names a value, as the column `v`.
 *
 * 1. A view reads only key ranges below a tenant's prefix, and the table of tenant paths. It finds the names, tuids or
 *    ids of a range with one index probe each, which skips their other keys.
 * 2. No view shows a payload, a server's state or an error. The only identifiers shown are names, tuids and ids.
 * 3. The key layouts and field positions below repeat those of the modules that write the rows.
 *    `test/backend/postgres/views.integration.test.ts` compares each view with `Admin`.
 */
import { packValue } from "../../../base/encoding/codec.ts"
import { Code } from "../../../base/encoding/tuple/element.ts"
import { bytesSql, decodeStatements, ZERO } from "./decodeFunctions.ts"
import {
  ACTION_TYPE,
  cancelledCount,
  countsByState,
  IS_ACTION,
  IS_WORKFLOW,
  JOB_STATES,
  oldestDue,
  workflowName
} from "./jobViewParts.ts"
import * as Literals from "./literals.ts"
import { key, makeBuilders, ROW_BYTES, toNumber } from "./viewBuilders.ts"
import { workQuery } from "./workView.ts"

const tenantsQuery = (schema: string): string => `SELECT t.tenant, t.path FROM ${makeBuilders(schema).tenants}`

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
const serversQuery = (schema: string): string => {
  const { children, count, counter, fields, get, names, once, subtree, time } = makeBuilders(schema)
  const counterOf = (name: string) => counter(key("c.prefix", name))
  const oldestMessage = `(SELECT ${schema}.decode_message((SELECT string_agg(r.value, '' ORDER BY r.key) FROM ${
    subtree("i.prefix")
  }))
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
        ${once(oldestMessage)} m`
}

/**
 * Builds the view `dead_letters`: the messages that servers have given up on. `c` is a server that has some, `l` is one
 * of them, and `f` has its fields `[format, attempts, time, cause, message]`. Field 2 of the message is its tag.
 */
const deadLettersQuery = (schema: string): string => {
  const { children, count, fields, names, time } = makeBuilders(schema)
  const tagElement = `${bytesSql([Code.string])} || (${fields("f.rest", 2)}).rest || ${ZERO}`
  const serverPrefix = `${key("t.prefix", "s")} || n.packed || c.packed`
  return `SELECT t.tenant, n.name AS definition, c.element AS tuid, encode(substr(l.packed, 2), 'hex') AS id,
        ${schema}.to_name((${schema}.decode_element(${tagElement}, 0)).element) AS tag,
        ${count("f.numbers[2]")} AS attempts, ${time("f.numbers[3]")} AS dead_lettered_at
      FROM ${names("d")}, ${children(key("n.prefix", "dead"))} c,
        ${children(key(serverPrefix, "dead"))} l, ${fields("l.value", 5)} f`
}

/**
 * Builds the view `jobs`. `c` is the job, and `f.n` has the fields of its row (`jobs/storage/row.ts`): 2 is the state,
 * 4 the priority, 5 the due time, 8 the attempts, 10 and 11 when it was added and ended, and 14 the size of its data.
 * `o.v` is field 17, which lists the names and values of the optional fields, among them `cancel`.
 */
const jobsQuery = (schema: string): string => {
  const { children, count, fields, names, once, time } = makeBuilders(schema)
  const priority = count("f.n[4]")
  const hasCancel = (value: string) => `position(${bytesSql([...packValue("cancel"), ...packValue(value)])} IN o.v) > 0`
  const endedAt = `CASE WHEN f.state IN ('finished', 'dead') THEN ${time("f.n[11]")} END`
  const stateNames = JOB_STATES.map((state, n) => `WHEN ${n} THEN '${state}'`).join(" ")
  return `SELECT t.tenant, n.name AS type, c.name AS id, f.state, ${priority} AS priority, ` +
    `${count("f.n[8]")} AS attempts,
        ${time("f.n[10]")} AS added_at, ${time("f.n[5]")} AS scheduled_at,
        ${endedAt} AS ended_at, ${count("f.n[14]")} AS data_bytes, (${hasCancel("job")} OR ${
          hasCancel("run")
        }) IS TRUE AS is_cancelled
      FROM ${names("j")}, ${children(key("n.prefix", "job"))} c, LATERAL (SELECT g.numbers AS n,
        CASE g.numbers[2] ${stateNames} END AS state FROM ${fields("c.value", 14)} g) f,
        ${once(`(${fields("c.value", 17)}).rest`)} o WHERE NOT ${IS_WORKFLOW}`
}

/**
 * Builds the view `job_counts`. Durable actions that have no job yet count as pending. Their counter is under the
 * letter "a", by the definition and the action's tag, which both are in the job type's name. `x.v` is the number of cancelled jobs.
 */
const jobCountsQuery = (schema: string): string => {
  const { counter, names, once } = makeBuilders(schema)
  const actionsPrefix = `${key("t.prefix", "a")} || a.name`
  const waitingActions = counter(`${key(actionsPrefix, "tag")} || a.tag`)
  const definition = `substr(n.packed, ${ACTION_TYPE.length + 1}, e.next - ${ACTION_TYPE.length})`
  return `SELECT t.tenant, n.name AS type, c.pending + GREATEST(0, (SELECT ${waitingActions}
          FROM ${schema}.decode_element(n.packed, ${ACTION_TYPE.length}) e, LATERAL (SELECT ${definition} AS name,
            substr(n.packed, e.next + 1, GREATEST(0, length(n.packed) - e.next - 1)) AS tag) a
          WHERE ${IS_ACTION})) AS pending, c.running, c.finished, c.dead - x.v AS dead,
        ${oldestDue(schema)} AS oldest_due_at, x.v AS cancelled
      FROM ${names("j")}, ${countsByState(schema)} c, ${once(cancelledCount(schema))} x
      WHERE NOT ${IS_WORKFLOW}`
}

const workflowsQuery = (schema: string): string => `SELECT t.tenant, ${workflowName(schema)} AS workflow,
        ${oldestDue(schema)} AS oldest_due_at
      FROM ${makeBuilders(schema).names("j")} WHERE ${IS_WORKFLOW}`

/**
 * Builds the view `workflow_executions`. An _execution_ is one started instance of a workflow. An entry of the index
 * "status" is `[status u, start time b, execution id c]`, and `h.v` is the execution's state row, a MessagePack map.
 */
const workflowExecutionsQuery = (schema: string): string => {
  const { children, fieldOfMap, get, names, once, time } = makeBuilders(schema)
  const startedAt = time(toNumber("b.element"))
  const statuses = children(key("n.prefix", "status"))
  return `SELECT t.tenant, n.name AS workflow, c.name AS id, u.name AS status, ${startedAt} AS started_at,
        ${time(`(${fieldOfMap("h.v", "updatedAt")}).numbers[1]`)} AS updated_at
      FROM ${names("f")}, ${statuses} u, ${children("u.prefix")} b, ${children("b.prefix")} c,
        ${once(get(`(${key("n.prefix", "state")} || c.packed)`))} h`
}

const VIEWS: Record<string, readonly [comment: string, query: (schema: string) => string]> = {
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
  ],
  work: [
    "One row for each source of work, with whether it needs a process. It reads indexes, not servers or jobs.",
    workQuery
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
export const tableComments = (schema: string): ReadonlyArray<string> =>
  Object.entries(TABLE_COMMENTS).map(([name, text]) =>
    `COMMENT ON TABLE ${schema}.${name} IS ${Literals.text(`effect-dgen: ${text}`)}`
  )

/** Returns the statements that create or replace the views, their functions and their comments. */
export const viewStatements = (schema: string): ReadonlyArray<string> => [
  ...decodeStatements(schema),
  ...Object.entries(VIEWS).flatMap(([name, [comment, query]]) => [
    `CREATE OR REPLACE VIEW ${schema}.${name} AS ${query(schema)}`,
    `COMMENT ON VIEW ${schema}.${name} IS ${Literals.text(comment)}`
  ])
]
