/**
 * The endpoints of the dashboard's overview: the tenant's problems, its statistics and whether it is paused. Problems
 * and statistics are costly to read, so all viewers share cached results (`context.samples`).
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import { runTransaction } from "../../admin/operation/scan.ts"
import { type Endpoint, query, type RunContext } from "../api/endpoint.ts"
import { filterLimits } from "../api/overlaps.ts"
import type { Json } from "../api/types.ts"

export type ProblemsPage = Json<Effect.Success<ReturnType<typeof readProblems>>>

/** Each list has the time at which its read began, and says whether it is cut off. A denied list is empty. */
export type Overview = Json<Effect.Success<ReturnType<typeof readOverview>>>

const readProblems = Effect.fnUntraced(function*(context: RunContext) {
  const { at, isTruncated, items } = yield* context.samples.problems
  return { now: yield* Clock.currentTimeMillis, at, items, isTruncated }
})

const readOverview = Effect.fnUntraced(function*(context: RunContext) {
  const { samples } = context
  const shows = yield* Effect.all({ jobs: context.mayRun("jobs.types"), workflows: context.mayRun("workflows.types") })
  const shared = yield* Effect.all([samples.definitions, samples.jobTypes, samples.workflows], { concurrency: 3 })
  const [definitions, jobTypes, workflowTypes] = shared
  const jobs = yield* filterLimits("jobs.getLimits")(jobTypes, context.mayRun)
  const workflows = yield* filterLimits("workflows.getLimits")(workflowTypes, context.mayRun)
  return {
    now: yield* Clock.currentTimeMillis,
    definitions: definitions.items,
    definitionsAt: definitions.sampledAt,
    hasMoreDefinitions: definitions.cursor !== undefined,
    shows,
    jobs: shows.jobs ? jobs.items : [],
    jobsAt: jobs.sampledAt,
    hasMoreJobs: jobs.cursor !== undefined,
    workflows: shows.workflows ? workflows.items : [],
    workflowsAt: workflows.sampledAt,
    hasMoreWorkflows: workflows.cursor !== undefined
  }
})

/** Every page shows a pause, so whoever may load the page may read it. */
const readPause = () => Effect.map(runTransaction(isPausedIn), (isPaused) => ({ isPaused }))

export type PauseStatus = Effect.Success<ReturnType<typeof readPause>>

export const endpoints: ReadonlyArray<Endpoint> = [
  query("pause", "page", () => Effect.succeed(readPause)),
  query("overview", "overview", () => Effect.succeed(readOverview)),
  query("problems", "tenants.problems", () => Effect.succeed(readProblems))
]
