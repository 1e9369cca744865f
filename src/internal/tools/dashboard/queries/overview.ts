/**
 * The endpoints of the dashboard's overview: the tenant's problems, its statistics and whether it is paused. Problems
 * and statistics are costly to read, so all viewers share cached results (`context.samples`).
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import { runTransaction } from "../../admin/operation/scan.ts"
import { type Endpoint, query, type RunContext } from "../api/endpoint.ts"
import type { Json } from "../api/types.ts"

export type ProblemsPage = Json<Effect.Success<ReturnType<typeof readProblems>>>

/** Each list has the time at which its read began, and says whether it is cut off. */
export type Overview = Json<Effect.Success<ReturnType<typeof readOverview>>>

const readProblems = Effect.fnUntraced(function*(context: RunContext) {
  const { at, hasEndedEarly, isTruncated, items, totals } = yield* context.samples.problems
  return { now: yield* Clock.currentTimeMillis, at, items, totals, isTruncated, hasEndedEarly }
})

const readOverview = Effect.fnUntraced(function*({ samples }: RunContext) {
  const shared = yield* Effect.all([samples.definitions, samples.jobTypes, samples.workflows], { concurrency: 3 })
  const [definitions, jobs, workflows] = shared
  return {
    now: yield* Clock.currentTimeMillis,
    definitions: definitions.items,
    definitionsAt: definitions.sampledAt,
    hasMoreDefinitions: definitions.cursor !== undefined,
    jobs: jobs.items,
    jobsAt: jobs.sampledAt,
    hasMoreJobs: jobs.cursor !== undefined,
    workflows: workflows.items,
    workflowsAt: workflows.sampledAt,
    hasMoreWorkflows: workflows.cursor !== undefined
  }
})

const readPause = () => Effect.map(runTransaction(isPausedIn), (isPaused) => ({ isPaused }))

export type PauseStatus = Effect.Success<ReturnType<typeof readPause>>

export const endpoints: ReadonlyArray<Endpoint> = [
  query("pause", () => Effect.succeed(readPause)),
  query("overview", () => Effect.succeed(readOverview)),
  query("problems", () => Effect.succeed(readProblems))
]
