/**
 * Declares the admin operations on a whole tenant: `problems`, `search`, `pause` and `resume`. The functions of
 * `Admin`, the CLI commands and the dashboard's endpoints are derived from these declarations.
 */
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { setPaused } from "../../../store/tenant/workGate.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import * as Input from "../operation/input.ts"
import * as Operation from "../operation/operation.ts"
import { findProblems } from "../problems/tenantProblems.ts"
import { findMatches, findMatchesWithStates } from "../search/search.ts"
import { olderThan } from "../servers/operations.ts"

const searchSignature = {
  description: "Find a server, a job or a workflow execution by its id, or an execution by its idempotency key",
  arguments: [[
    "text",
    Input.fromValidator<string>(
      (text) =>
        typeof text === "string" && text.trim() !== ""
          ? undefined
          : `must be an id or its start, not ${formatArgument(text)}`,
      "text",
      "An id, an idempotency key or the start of one, such as ada, 7 or [\"cart\",7]"
    )
  ]] as const,
  options: { limit: Input.limit(20, 100, "Maximum number of matches") }
}

export const tenantOperations = {
  problems: Operation.query("tenants.problems", {
    description: "Show everything that needs attention, and what to do about it. Run this first",
    options: {
      olderThan,
      limit: Input.limit(100, 1_000, "Problems of each kind per definition, job type and workflow")
    },
    ownsTransactions: true,
    run: findProblems
  }),
  search: Operation.query("tenants.search", {
    ...searchSignature,
    ownsTransactions: true,
    run: findMatchesWithStates
  }),
  pause: Operation.mutation("tenants.pause", {
    description: "Stop all work of the tenant: no handler, timer, job, activity or projection starts",
    run: () => withAttempt((tx) => setPaused(tx, true)),
    report: () => "Paused the tenant.",
    details: () => "Work that is already running continues."
  }),
  resume: Operation.mutation("tenants.resume", {
    description: "Resume a paused tenant",
    run: () => withAttempt((tx) => setPaused(tx, false)),
    report: () => "Resumed the tenant."
  })
}

/** `Admin.search`, all of whose reads share the caller's transaction. */
export const searchInTransaction = Operation.query("tenants.search", {
  ...searchSignature,
  run: (input) => findMatches(input, (read) => read)
}).call
