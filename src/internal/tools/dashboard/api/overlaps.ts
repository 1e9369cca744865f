/**
 * Withholds the data of a denied operation from the results of other operations that include it. The result of
 * `servers.get`, for example, includes the state, which a viewer may see only with `servers.state`.
 */
import * as Effect from "effect/Effect"
import type { Page } from "../../../base/encoding/page.ts"
import { TYPE_PREFIXES } from "../../../jobs/definition/typeNames.ts"
import type { Value } from "../../admin/display/values.ts"
import { type OfType, workflowOf } from "../../admin/jobs/jobTypes.ts"
import type { JobRow } from "../../admin/jobs/operations.ts"
import type { ServerDetail } from "../../admin/servers/detail.ts"
import type { ExecutionDetail } from "../../admin/workflows/detail.ts"
import { DENIED, type RequestError } from "./authorization.ts"
import type { RunContext } from "./endpoint.ts"
import type { QueryOperation } from "./types.ts"

type Filter<A> = (result: A, mayRun: RunContext["mayRun"]) => Effect.Effect<A>

const hide = (operation: QueryOperation): Value => ({
  _tag: "Hidden",
  reason: `it needs the operation ${operation}`,
  bytes: 0
})

export const filterServer: Filter<ServerDetail> = Effect.fnUntraced(function*(server, mayRun) {
  return {
    ...server,
    ...!(yield* mayRun("servers.state")) && { state: server.state && hide("servers.state") },
    ...!(yield* mayRun("servers.queue")) && { failingMessage: undefined, lockedMessage: undefined }
  }
})

const filterExecution: Filter<ExecutionDetail> = Effect.fnUntraced(function*(execution, mayRun) {
  return {
    ...execution,
    ...!(yield* mayRun("workflows.steps")) && { steps: { items: [], cursor: undefined }, activities: [], waits: [] },
    ...!(yield* mayRun("workflows.list")) && { parents: [] }
  }
})

/** The operations that show durable actions, which are stored as jobs. */
const ACTION_OPERATIONS = ["durableActions.list", "servers.durableActions"] as const

const isActionType = ({ json }: JobRow["type"]): boolean => Array.isArray(json) && json[0] === TYPE_PREFIXES.action

const filterJobs: Filter<ReadonlyArray<JobRow>> = Effect.fnUntraced(function*(jobs, mayRun) {
  if (!jobs.some(({ type }) => isActionType(type))) return jobs
  for (const operation of ACTION_OPERATIONS) {
    if (!(yield* mayRun(operation))) return jobs.map((job) => ({ ...job, data: hide(operation) }))
  }
  return jobs
})

/** Returns a filter for a page of job types or workflows, whose rows include their stored limits. */
export const filterLimits =
  (operation: "jobs.getLimits" | "workflows.getLimits") =>
  <P extends Page<object>>(page: P, mayRun: RunContext["mayRun"]): Effect.Effect<P> =>
    Effect.map(
      mayRun(operation),
      (isAllowed) => isAllowed ? page : { ...page, items: page.items.map((row) => ({ ...row, limits: undefined })) }
    )

const FILTERS: Partial<Record<QueryOperation, Filter<any>>> = {
  "servers.get": filterServer,
  "workflows.get": filterExecution,
  "workflows.types": filterLimits("workflows.getLimits"),
  "jobs.types": filterLimits("jobs.getLimits"),
  "jobs.get": (job: JobRow, mayRun) => Effect.map(filterJobs([job], mayRun), ([filtered]) => filtered),
  "jobs.list": (page: Page<JobRow>, mayRun) =>
    Effect.map(filterJobs(page.items, mayRun), (items) => ({ ...page, items }))
}

/** Returns the result of an operation without what the requester may not see. */
export const withholdDenied = <A>(operation: string, result: A, mayRun: RunContext["mayRun"]): Effect.Effect<A> =>
  FILTERS[operation as QueryOperation]?.(result, mayRun) ?? Effect.succeed(result)

/** Executions run as jobs, so these operations on a workflow's job type show what the ones for workflows do. */
const FOR_WORKFLOWS: Partial<Record<QueryOperation, QueryOperation>> = {
  "jobs.list": "workflows.list",
  "jobs.get": "workflows.get",
  "jobs.keys": "workflows.keys",
  "jobs.getLimits": "workflows.getLimits"
}

/** Fails if the whole result of an operation would be that of a denied one. */
export const refuseDenied = Effect.fnUntraced(function*(
  operation: string,
  input: unknown,
  mayRun: RunContext["mayRun"]
): Effect.fn.Return<void, RequestError> {
  const needed = FOR_WORKFLOWS[operation as QueryOperation]
  if (needed === undefined || workflowOf((input as OfType).type) === undefined) return
  if (!(yield* mayRun(needed))) return yield* DENIED
})
