/**
 * What is done to many jobs at once: in passes, each a transaction of its own that does a bounded share. A pass does what
 * it does to the jobs as they are then; what comes meanwhile can be met or not. What comes behind the last job of the
 * beginning is not met: a job that is run again and dies again at once comes there, and there would be no end.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { problemOfOptions } from "../../encoding/filterOptions.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { InvalidOption } from "../definition/errors.ts"
import { type State, STATES } from "../definition/layout.ts"
import { type JobScope, type JobTypeModel, withJobScope } from "../definition/model.ts"
import { Share } from "../storage/batchLimits.ts"
import { tryLoad } from "../storage/indexes.ts"
import { removeJob } from "../storage/removal.ts"
import type { Row } from "../storage/row.ts"
import { askAgain } from "../storage/stateMachine.ts"
import { encodeCursor, lastCursor, type ListedJob, toListedJob, readPage } from "./list.ts"

/** Jobs that one pass looks at. */
const MAX_JOBS_PER_PASS = 200

/**
 * Which jobs are meant: those of a state, if one is given, that `where` says yes to, if it is given. A filter that is
 * present and `undefined` fails with `InvalidOption`, so that a missing value never selects every job.
 *
 * @since 0.1.0
 * @category models
 */
export interface BulkOptions<in A> {
  readonly state?: State
  /** Gets a job as a list shows it. It can be asked more than once about a job. */
  readonly where?: (job: ListedJob<A>) => boolean
}

/** For those who show how far it has come. */
interface ProgressOptions {
  /** Is told after each pass how many there have been so far. */
  readonly onProgress?: ((count: number) => void) | undefined
}

const OPTION_NAMES = ["state", "where", "onProgress"]

type BulkError = InvalidOption | BackendError

/** One pass over a page, or the first part of one: succeeds with how many jobs it changed, and where the next one begins. */
const runPass = (
  model: JobTypeModel,
  { state, where }: { readonly state: State | undefined; readonly where: BulkOptions<any>["where"] },
  bounds: { readonly cursor: string | undefined; readonly upTo: string },
  apply: (jobScope: JobScope, id: Tuple.Element, row: Row) => Effect.Effect<unknown>
) =>
  Effect.flatMap(
    readPage(model, { state, limit: MAX_JOBS_PER_PASS, ...bounds }),
    ({ cursor, rows }) =>
      withJobScope(model, (jobScope) =>
        Effect.gen(function*() {
          const budget = new Share(jobScope.tx)
          let count = 0
          for (const [index, job] of rows.entries()) {
            if (budget.isDone) return { count, next: encodeCursor(jobScope, rows[index - 1]!.key) }
            const matches: unknown = where === undefined || where(toListedJob(model, job))
            if (!matches) continue
            if (matches !== true) {
              const problem = "must return a boolean, not a promise, an effect or another value"
              return yield* new InvalidOption({ type: model.type, option: "where", problem })
            }
            const row = yield* tryLoad(jobScope, job.id)
            // the page looks by snapshot, and one that went can have ended others of it: what counts is the row
            if (
              row === undefined || row === "unreadable" || (state !== undefined && row.state !== job.row.state)
            ) continue
            yield* apply(jobScope, job.id, row)
            budget.did(row.parents?.count ?? 0)
            count++
          }
          return { count, next: cursor }
        }))
  )

const applyToAll = Effect.fnUntraced(function*(
  model: JobTypeModel,
  input: BulkOptions<any> & ProgressOptions,
  defaultState: State | undefined,
  allowedStates: ReadonlyArray<State>,
  apply: (jobScope: JobScope, id: Tuple.Element, row: Row) => Effect.Effect<unknown>
): Effect.fn.Return<number, BulkError, Tenant> {
  const tenant = yield* CurrentTenant
  const invalid = problemOfOptions(input, OPTION_NAMES)
  if (invalid !== undefined) return yield* new InvalidOption({ type: model.type, ...invalid })
  if ("where" in input && typeof input.where !== "function") {
    return yield* new InvalidOption({
      type: model.type,
      option: "where",
      problem: "must be a function, or be left out"
    })
  }
  if ("state" in input && !allowedStates.includes(input.state)) {
    const problem = `must be one of ${allowedStates.join(", ")}, or be left out`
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

/** Removes all that are meant. */
export const removeAll = (
  model: JobTypeModel,
  options: BulkOptions<any> & ProgressOptions = {}
): Effect.Effect<number, BulkError, Tenant> => applyToAll(model, options, undefined, STATES, removeJob)

/** What is done to a job that has ended, so that it runs again. */
export type RequeueJob = (jobScope: JobScope, id: Tuple.Element, row: Row) => Effect.Effect<unknown>

const requeueNow: RequeueJob = (jobScope, id, row) => askAgain(jobScope, id, row, { scheduledAt: undefined, data: undefined })

/** Runs all again that are meant: dead ones, unless finished ones are asked for. */
export const requeueAll = (
  model: JobTypeModel,
  options: BulkOptions<any> & ProgressOptions = {},
  requeueJob = requeueNow
): Effect.Effect<number, BulkError, Tenant> => applyToAll(model, options, "dead", ["dead", "finished"], requeueJob)
