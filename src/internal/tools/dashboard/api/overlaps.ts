/**
 * Withholds the data of a denied operation from the results of other operations that include it. The result of
 * `servers.get`, for example, includes the state, which a viewer may see only with `servers.state`.
 */
import * as Effect from "effect/Effect"
import type { Page } from "../../../base/encoding/page.ts"
import { TYPE_PREFIXES } from "../../../jobs/definition/typeNames.ts"
import type { Value } from "../../admin/display/values.ts"
import type { JobRow } from "../../admin/jobs/operations.ts"
import type { ServerDetail } from "../../admin/servers/detail.ts"
import type { ExecutionDetail } from "../../admin/workflows/detail.ts"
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

const FILTERS: Partial<Record<QueryOperation, Filter<any>>> = {
  "servers.get": filterServer,
  "workflows.get": filterExecution,
  "jobs.get": (job: JobRow, mayRun) => Effect.map(filterJobs([job], mayRun), ([filtered]) => filtered),
  "jobs.list": (page: Page<JobRow>, mayRun) =>
    Effect.map(filterJobs(page.items, mayRun), (items) => ({ ...page, items }))
}

/** Returns the result of an operation without what the requester may not see. */
export const withholdDenied = <A>(operation: string, result: A, mayRun: RunContext["mayRun"]): Effect.Effect<A> =>
  FILTERS[operation as QueryOperation]?.(result, mayRun) ?? Effect.succeed(result)
