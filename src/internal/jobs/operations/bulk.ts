/**
 * Bulk removal and requeueing. The work is split into passes, each a bounded transaction that sees the jobs as they are
 * at that time. Jobs that are added meanwhile may or may not be included.
 *
 * The scan stops at the entry that was last when the operation started. Otherwise a requeued job that fails again
 * immediately would reappear at the end, and the operation would never finish.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { validateFilterOptions } from "../../encoding/filterOptions.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { InvalidOption } from "../definition/errors.ts"
import { type State, STATES } from "../definition/layout.ts"
import { type JobScope, type JobTypeModel, withJobScope } from "../definition/model.ts"
import { BatchBudget } from "../storage/batchLimits.ts"
import { tryLoad } from "../storage/indexes.ts"
import { removeJob } from "../storage/removal.ts"
import type { StoredJobRow } from "../storage/row.ts"
import { resubmit } from "../storage/stateMachine.ts"
import { cursorAfter, lastCursor, type ListedJob, readPage, toListedJob } from "./list.ts"

/** Maximum number of jobs that one pass scans. */
const MAX_JOBS_PER_PASS = 200

/**
 * The filters of `removeAll` and `requeueAll`. A job must match all given filters. A filter that is present but
 * `undefined` fails with `InvalidOption`, so that a missing value never selects every job.
 *
 * @since 0.1.0
 * @category models
 */
export interface BulkOptions<in A> {
  readonly state?: State
  /** Returns `true` to select a job. It can be called more than once for the same job. */
  readonly where?: (job: ListedJob<A>) => boolean
}

/** Progress reporting for admin tools. */
interface ProgressOptions {
  /** Called after each pass with the number of jobs changed so far. */
  readonly onProgress?: ((count: number) => void) | undefined
}

const OPTION_NAMES = ["state", "where", "onProgress"]

type BulkError = InvalidOption | BackendError

/**
 * Runs one pass over a page of jobs, stopping early if the transaction's budget is used up. Returns the number of
 * changed jobs and the cursor of the next pass.
 */
const runPass = (
  model: JobTypeModel,
  { state, where }: { readonly state: State | undefined; readonly where: BulkOptions<any>["where"] },
  bounds: { readonly cursor: string | undefined; readonly upTo: string },
  apply: (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) => Effect.Effect<unknown>
) =>
  Effect.flatMap(
    readPage(model, { state, limit: MAX_JOBS_PER_PASS, ...bounds }),
    ({ cursor, rows }) =>
      withJobScope(model, (jobScope) =>
        Effect.gen(function*() {
          const budget = new BatchBudget(jobScope.tx)
          let count = 0
          for (const [index, job] of rows.entries()) {
            if (budget.isExhausted) return { count, next: cursorAfter(jobScope, rows[index - 1]!.key) }
            const matches: unknown = where === undefined || where(toListedJob(model, job))
            if (!matches) continue
            if (matches !== true) {
              const problem = "must return a boolean, not a promise, an effect or another value"
              return yield* new InvalidOption({ type: model.type, option: "where", problem })
            }
            const row = yield* tryLoad(jobScope, job.id)
            // Check the row again. The page came from a snapshot read, and removing an earlier job in this pass may
            // have changed the state of its dependents.
            if (
              row === undefined || row === "unreadable" || (state !== undefined && row.state !== job.row.state)
            ) continue
            const result = yield* apply(jobScope, job.id, row)
            budget.recordJob(row.parents?.count ?? 0)
            if (result !== false) count++
          }
          return { count, next: cursor }
        }))
  )

const applyToAll = Effect.fnUntraced(function*(
  model: JobTypeModel,
  input: BulkOptions<any> & ProgressOptions,
  defaultState: State | undefined,
  allowedStates: ReadonlyArray<State>,
  apply: (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) => Effect.Effect<unknown>
): Effect.fn.Return<number, BulkError, Tenant> {
  const tenant = yield* CurrentTenant
  const invalid = validateFilterOptions(input, OPTION_NAMES)
  if (invalid !== undefined) return yield* new InvalidOption({ type: model.type, ...invalid })
  if ("where" in input && typeof input.where !== "function") {
    return yield* new InvalidOption({
      type: model.type,
      option: "where",
      problem: "must be a function, or be omitted"
    })
  }
  if ("state" in input && !allowedStates.includes(input.state)) {
    const problem = `must be one of ${allowedStates.join(", ")}, or be omitted`
    return yield* new InvalidOption({ type: model.type, option: "state", problem })
  }
  const options = { state: input.state ?? defaultState, where: input.where }
  const upTo = yield* transact(tenant, lastCursor(model, options.state))
  if (upTo === undefined) return 0
  let total = 0
  let cursor: string | undefined
  do {
    const { count, next } = yield* transact(tenant, runPass(model, options, { cursor, upTo }, apply))
    total += count
    input.onProgress?.(total)
    cursor = next
  } while (cursor !== undefined)
  return total
})

/** Removes all matching jobs and returns their number. */
export const removeAll = (
  model: JobTypeModel,
  options: BulkOptions<any> & ProgressOptions = {}
): Effect.Effect<number, BulkError, Tenant> => applyToAll(model, options, undefined, STATES, removeJob)

/** Returns a finished or dead job to pending. A result of `false` means that the job was left unchanged. */
export type RequeueJob = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) => Effect.Effect<unknown>

const requeueNow: RequeueJob = (jobScope, id, row) =>
  resubmit(jobScope, id, row, { scheduledAt: undefined, data: undefined })

/** Requeues all matching jobs and returns their number. The default `state` is `"dead"`. */
export const requeueAll = (
  model: JobTypeModel,
  options: BulkOptions<any> & ProgressOptions = {},
  requeueJob = requeueNow
): Effect.Effect<number, BulkError, Tenant> => applyToAll(model, options, "dead", ["dead", "finished"], requeueJob)
