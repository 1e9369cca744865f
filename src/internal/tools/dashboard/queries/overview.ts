/**
 * The endpoints of the dashboard's overview: the tenant's problems, its statistics and whether it is paused. Problems
 * and statistics are costly to read, so all viewers share cached results (`context.samples`). Each request then removes
 * what its viewer may not read.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { Tenant } from "../../../../Tenant.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import type { MayRead } from "../../admin/operation/operation.ts"
import { collect, filterPages, runTransaction } from "../../admin/operation/scan.ts"
import { DEFAULT_OLDER_THAN_MILLIS } from "../../admin/problems/problem.ts"
import { findProblems } from "../../admin/problems/tenantProblems.ts"
import { redactProblems } from "../../admin/tenants/operations.ts"
import { type Endpoint, query, type RunContext } from "../api/endpoint.ts"
import { MAX_SUBJECTS } from "../api/samples.ts"
import { mayOpen } from "../api/subjects.ts"
import { readDefinitionTotals, readJobTypes, readWorkflows } from "../api/totals.ts"
import type { Json } from "../api/types.ts"

export type ProblemsPage = Json<Effect.Success<ReturnType<typeof readProblems>>>

/** Each list has the time at which its read began, and says whether it is cut off. */
export type Overview = Json<Effect.Success<ReturnType<typeof readOverview>>>

const readProblems = Effect.fnUntraced(function*(context: RunContext) {
  const mayRead: MayRead = (subject) => mayOpen(context, subject)
  const shared = yield* context.samples.problems
  const visible = yield* Effect.filter(shared.items, ({ subject }) => mayRead(subject))
  // Denied subjects may have used up the limit of the shared search, so this viewer needs a search of its own.
  const report = shared.isTruncated && visible.length < shared.items.length
    ? yield* findProblems({ limit: MAX_SUBJECTS, olderThan: DEFAULT_OLDER_THAN_MILLIS }, mayRead)
    : { ...shared, items: visible }
  const { at, isTruncated, items } = yield* redactProblems(report, mayRead)
  return { now: yield* Clock.currentTimeMillis, at, items, isTruncated }
})

/** Time in milliseconds for finding the rows that take the places of denied ones. */
const REFILL_MILLIS = 2_000

/** Returns the rows of a shared page that the viewer may see. Rows of later pages take the places of the denied ones. */
const visibleRows = <Row, E>(
  shared: Page<Row>,
  read: (cursor: string) => Effect.Effect<Page<Row>, E, Tenant>,
  isVisible: (row: Row) => Effect.Effect<boolean>
) =>
  collect<Row, E>(
    filterPages<Row, E>(
      (_, cursor) => cursor === undefined ? Effect.succeed(shared) : read(cursor),
      Effect.filter(isVisible)
    ),
    { limit: shared.items.length, timeLimitMillis: REFILL_MILLIS }
  )

const readOverview = Effect.fnUntraced(function*(context: RunContext) {
  const { samples } = context
  const shared = yield* Effect.all([samples.definitions, samples.jobTypes, samples.workflows], { concurrency: 3 })
  const [allDefinitions, allJobTypes, allWorkflows] = shared
  const definitions = yield* visibleRows(
    allDefinitions,
    (cursor) => readDefinitionTotals(cursor, new Map()),
    ({ name }) => mayOpen(context, { _tag: "Definition", definition: name })
  )
  const jobs = yield* visibleRows(allJobTypes, readJobTypes, ({ type }) => mayOpen(context, { _tag: "JobType", type }))
  const workflows = yield* visibleRows(
    allWorkflows,
    readWorkflows,
    ({ name }) => mayOpen(context, { _tag: "Workflow", workflow: name })
  )
  return {
    now: yield* Clock.currentTimeMillis,
    definitions: definitions.items,
    definitionsAt: allDefinitions.sampledAt,
    hasMoreDefinitions: definitions.cursor !== undefined,
    jobs: jobs.items,
    jobsAt: allJobTypes.sampledAt,
    hasMoreJobs: jobs.cursor !== undefined,
    workflows: workflows.items,
    workflowsAt: allWorkflows.sampledAt,
    hasMoreWorkflows: workflows.cursor !== undefined
  }
})

/** Every page shows a pause, so whoever may load the page may read it. */
const readPause = () => Effect.map(runTransaction(isPausedIn), (isPaused) => ({ isPaused }))

export type PauseStatus = Effect.Success<ReturnType<typeof readPause>>

export const endpoints: ReadonlyArray<Endpoint> = [
  query("pause", "page", () => Effect.succeed({ target: {}, run: readPause })),
  query("overview", "overview", () => Effect.succeed({ target: {}, run: readOverview })),
  query("problems", "tenants.problems", () => Effect.succeed({ target: {}, run: readProblems }))
]
