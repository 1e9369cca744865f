/**
 * Declares the admin operations on a whole tenant: `problems`, `search`, `pause` and `resume`. The functions of
 * `Admin`, the CLI commands and the dashboard's endpoints are derived from these declarations. `reveals` lists the
 * objects in a result, which the viewer (the user of the dashboard) must be allowed to read.
 */
import * as Effect from "effect/Effect"
import * as Struct from "effect/Struct"
import { formatValue } from "../../../base/diagnostics/formatValue.ts"
import { setPaused } from "../../../store/tenant/workGate.ts"
import { withAttempt } from "../../../store/transaction/service.ts"
import { withoutDeniedParents } from "../jobs/operations.ts"
import * as Input from "../operation/input.ts"
import * as Operation from "../operation/operation.ts"
import { findProblems, type ProblemReport } from "../problems/tenantProblems.ts"
import { findMatches, findMatchesWithStates } from "../search/search.ts"
import { olderThan, redactProblem } from "../servers/operations.ts"

/** Removes the jobs and the errors that belong to an object which the viewer may not read. */
export const redactProblems = Effect.fnUntraced(function*(report: ProblemReport, mayRead: Operation.MayRead) {
  const visible = yield* Effect.filter(
    report.items,
    ({ subject }) => subject._tag === "Job" ? mayRead({ ...subject, _tag: "NamedJob" }) : Effect.succeed(true)
  )
  const items = yield* Effect.forEach(
    visible,
    Effect.fnUntraced(function*(problem) {
      const { error = "", errorSubjects } = problem
      if (errorSubjects === undefined) return yield* redactProblem(problem, mayRead)
      // The error of a projection can quote the event.
      const quoted = problem._tag === "failingProjection" ? errorSubjects.filter((one) => one._tag === "Server") : []
      const eventLogs = quoted.map((server) => Operation.serverPart("servers.events", server))
      if (!(yield* Operation.mayReadEach(mayRead, [...errorSubjects, ...eventLogs]))) {
        return Struct.omit(problem, ["error", "errorSubjects"])
      }
      return { ...problem, error: yield* withoutDeniedParents(error, mayRead) }
    })
  )
  return { ...report, items } as ProblemReport
})

const searchSignature = {
  arguments: {
    text: Input.fromValidator<string>(
      (text) =>
        typeof text === "string" && text.trim() !== ""
          ? undefined
          : `must be an id or its start, not ${formatValue(text)}`,
      "text",
      "An id, an idempotency key or the start of one, such as ada, 7 or [\"cart\",7]"
    )
  },
  options: { limit: Input.limit(20, 100, "Maximum number of matches") }
}

export const tenantOperations = {
  problems: Operation.query("tenants.problems", {
    description: "Show everything that needs attention, and what to do about it. Run this first",
    options: { olderThan, limit: Input.limit(100, 1_000, "Maximum number of stuck servers per definition") },
    target: () => ({}),
    ownsTransactions: true,
    run: findProblems,
    reveals: ({ items }) => items.map(({ subject }) => subject),
    redact: redactProblems
  }),
  search: Operation.query("tenants.search", {
    ...searchSignature,
    description: "Find a server, a job or a workflow execution by its id, or an execution by its idempotency key",
    target: () => ({}),
    ownsTransactions: true,
    run: findMatchesWithStates,
    reveals: ({ items }) => items
  }),
  pause: Operation.mutation("tenants.pause", {
    description: "Stop all work of the tenant: no handler, timer, job, activity or projection starts",
    target: () => ({}),
    run: () => withAttempt((tx) => setPaused(tx, true)),
    report: () => "Paused the tenant. Work that is already running continues."
  }),
  resume: Operation.mutation("tenants.resume", {
    description: "Resume a paused tenant",
    target: () => ({}),
    run: () => withAttempt((tx) => setPaused(tx, false)),
    report: () => "Resumed the tenant."
  })
}

/** `Admin.search`. It calls no `authorize`, so all of its reads can share the caller's transaction. */
export const searchInTransaction = (...parameters: ReadonlyArray<unknown>) =>
  Effect.flatMap(
    Input.decodeCall(searchSignature, parameters),
    (input) => findMatches(input, Operation.mayReadAll, (read) => read)
  )
