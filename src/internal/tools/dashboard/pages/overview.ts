/** The overview: the tenant's problems and statistics. All viewers share the reads behind both. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { MayRead } from "../../admin/operation.ts"
import { DEFAULT_OLDER_THAN_MILLIS } from "../../admin/problem.ts"
import { redactProblems } from "../../admin/tenantOperations.ts"
import { findProblems } from "../../admin/tenantProblems.ts"
import { type Endpoint, query, type RunContext } from "../api/endpoint.ts"
import { MAX_SUBJECTS, toProblem } from "../api/rows.ts"
import { mayOpen } from "../api/subjects.ts"
import type { Problem, Subject } from "../api/types.ts"

export interface TenantProblem extends Problem {
  readonly subject: Subject
}

export interface ProblemsPage {
  readonly now: number
  readonly checkedAt: number
  readonly problems: ReadonlyArray<TenantProblem>
  /** Whether the tenant may have more problems. */
  readonly isTruncated: boolean
}

const readProblems = Effect.fnUntraced(function*(context: RunContext) {
  const mayRead: MayRead = (subject) => mayOpen(context, subject)
  const shared = yield* context.problems
  const visible = yield* Effect.filter(shared.items, ({ subject }) => mayRead(subject))
  // Denied subjects may have used up the limit of the shared search, so this viewer needs a search of its own.
  const report = shared.isTruncated && visible.length < shared.items.length
    ? yield* findProblems({ limit: MAX_SUBJECTS, olderThan: DEFAULT_OLDER_THAN_MILLIS }, mayRead)
    : { ...shared, items: visible }
  const { at, isTruncated, items } = yield* redactProblems(report, mayRead)
  const problems = items.map((problem) => ({ ...toProblem(problem), subject: problem.subject }))
  return {
    now: yield* Clock.currentTimeMillis,
    checkedAt: at.epochMilliseconds,
    problems,
    isTruncated
  } satisfies ProblemsPage
})

export const endpoints: ReadonlyArray<Endpoint> = [
  query(
    "overview",
    "overview",
    () => Effect.succeed({ target: {}, run: (context) => context.overview((subject) => mayOpen(context, subject)) })
  ),
  query("problems", "overview", () => Effect.succeed({ target: {}, run: readProblems }))
]
