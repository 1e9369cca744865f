/**
 * Bulk removal and requeueing. The work is split into passes, each a bounded transaction that sees the jobs as they are
 * at that time. Jobs that are added meanwhile may or may not be included.
 *
 * The scan stops at the entry that was last when the operation started. Otherwise a requeued job that fails again
 * immediately would reappear at the end, and the operation would never finish.
 *
 * The scan's order ignores dependencies, so a job's selected relatives are changed before it. For a requeue those are its
 * parents, because a requeued job does not wait for a parent that is still dead. For a removal they are its dependents,
 * which would otherwise die or run.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Cursor from "../../base/encoding/cursor.ts"
import { validateFilterOptions } from "../../base/encoding/filterOptions.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { transact } from "../../store/transaction/retryLoop.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { Ended, type State, STATES } from "../definition/layout.ts"
import { elementToMapKey, invalidOption, type JobScope, type JobTypeModel, withJobScope } from "../definition/model.ts"
import { BatchBudget } from "../storage/batchLimits.ts"
import { prefetchData, prefetchRows, tryLoad } from "../storage/indexes.ts"
import { Dependents, hasEnded, type ParentRef, readParents, sameElement } from "../storage/parents.ts"
import { removeJob } from "../storage/removal.ts"
import { readData, type StoredJobRow } from "../storage/row.ts"
import { resubmit } from "../storage/stateMachine.ts"
import { cursorAfter, lastCursor, type ListedJob, readPage, type StoredJob, toListedJob } from "./list.ts"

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

/** Admin tools also report progress. */
interface Selection extends BulkOptions<any> {
  /** Called after each pass with the number of jobs changed so far. */
  readonly onProgress?: ((count: number) => void) | undefined
}

/** Changes one job. A result of `false` means that the job was left unchanged. */
export type ChangeJob = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) => Effect.Effect<unknown>

/** Reads a page of the jobs that must be changed before a job. `next` is the key at which more may follow. */
type ReadRelatives = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  from: Uint8Array | undefined
) => Effect.Effect<{ readonly refs: ReadonlyArray<ParentRef>; readonly next?: Uint8Array | undefined }> | undefined

const readUnfinishedParents: ReadRelatives = (jobScope, id, row) =>
  row.parents &&
  Effect.map(readParents(jobScope, id), (all) => ({ refs: all.filter(({ state }) => state !== "finished") }))

const readDependents: ReadRelatives = ({ keys, tx }, _id, { dependentsId }, begin) =>
  dependentsId &&
  Effect.map(Dependents.of(keys).range(tx, { within: dependentsId, begin, limit: MAX_JOBS_PER_PASS }), (rows) => ({
    refs: rows.flatMap(({ key }) => key === undefined ? [] : [{ type: key[2], id: key[3] }]),
    next: rows.length < MAX_JOBS_PER_PASS ? undefined : Bytes.keyAfter(rows.at(-1)!.rawKey)
  }))

/** What all passes of an operation share. */
interface Operation {
  readonly where: Selection["where"]
  readonly state: State | undefined
  readonly upTo: string
  readonly apply: ChangeJob
  readonly readRelatives: ReadRelatives
}

/**
 * A job on the stack. A `"relative"` has not been compared with the filters yet. The relatives of an `"expanded"` job are
 * above it on the stack or have been visited, except those from the key `next` on.
 */
interface Visit {
  readonly id: Tuple.Element
  readonly stage: "relative" | "selected" | "expanded"
  readonly next?: Uint8Array | undefined
}

/** Where the next pass continues. The operation has ended if a pass leaves no cursor. */
interface Progress {
  readonly count: number
  readonly cursor: string | undefined
  readonly stack: ReadonlyArray<Visit>
}

const isSelected = (
  model: JobTypeModel,
  { where }: Operation,
  job: Omit<StoredJob, "key">
): Effect.Effect<boolean, InvalidOption> => {
  const matches: unknown = where === undefined || where(toListedJob(model, job))
  return !matches || matches === true
    ? Effect.succeed(matches === true)
    : invalidOption(model, "where", "must return a boolean, not a promise, an effect or another value")
}

/** Returns whether the scan would select a job. One that was requeued and has ended again lies beyond the scan's end. */
const isInScan = Effect.fnUntraced(
  function*(
    { keys, model, tx }: JobScope,
    operation: Operation,
    id: Tuple.Element,
    row: StoredJobRow,
    budget: BatchBudget
  ) {
    if (hasEnded(row.state) && row.state === operation.state) {
      const { end } = Cursor.narrow(Ended.of(keys).bounds(), keys.prefix, operation.upTo, true)
      if (Tuple.compareBytes(Ended.of(keys).pack([row.state, row.endedAt, id]), end) >= 0) return false
    }
    if (operation.where === undefined) return true
    budget.recordData(row.body.dataBytes)
    return yield* isSelected(model, operation, { id, row, data: (yield* readData(tx, keys, id, row)).data })
  }
)

/** Changes the jobs on the stack, or else those of the next page. Stops early if the transaction's budget is used up. */
const runPass = Effect.fnUntraced(function*(
  model: JobTypeModel,
  operation: Operation,
  progress: Progress
): Effect.fn.Return<Progress, InvalidOption, Transaction> {
  const jobScope = yield* withJobScope(model, Effect.succeed)
  const { apply, readRelatives, state, upTo, where } = operation
  const budget = new BatchBudget(jobScope.tx)
  const stack = [...progress.stack]
  // A removed parent's id can be used again, so the recorded parents can form a cycle.
  const expanded = new Set(stack.flatMap(({ id, stage }) => stage === "expanded" ? [elementToMapKey(id)] : []))
  let { count } = progress
  /** Returns the number of further jobs that it has read. */
  const visit = Effect.fnUntraced(function*({ id, next, stage }: Visit) {
    const row = yield* tryLoad(jobScope, id)
    // Check the row again. The page came from a snapshot read, and changing an earlier job may have changed this one.
    if (typeof row !== "object" || (state !== undefined && row.state !== state)) return 0
    if (stage === "relative") {
      if (expanded.has(elementToMapKey(id)) || !(yield* isInScan(jobScope, operation, id, row, budget))) return 0
    }
    const read = stage === "expanded" && next === undefined ? undefined : readRelatives(jobScope, id, row, next)
    if (read === undefined) {
      if ((yield* apply(jobScope, id, row)) !== false) count++
      return row.parents?.count ?? 0
    }
    const page = yield* read
    const ids = page.refs.filter(({ type }) => sameElement(type, model.type)).map(({ id }) => id)
    yield* where === undefined ? prefetchRows(jobScope, () => ids, false) : prefetchData(jobScope, () => ids)
    expanded.add(elementToMapKey(id))
    stack.push({ id, stage: "expanded", next: page.next }, ...ids.map((id) => ({ id, stage: "relative" as const })))
    return page.refs.length
  })
  const drain = Effect.whileLoop({
    while: () => stack.length > 0 && !budget.isExhausted,
    body: () => visit(stack.pop()!),
    step: (others) => budget.recordJob(others)
  })
  if (stack.length > 0) return yield* Effect.map(drain, () => ({ count, cursor: progress.cursor, stack }))
  const page = yield* readPage(model, { state, cursor: progress.cursor, upTo, limit: MAX_JOBS_PER_PASS })
  for (const job of page.rows) {
    if (yield* isSelected(model, operation, job)) stack.push({ id: job.id, stage: "selected" })
    yield* drain
    if (budget.isExhausted) return { count, cursor: cursorAfter(jobScope, job.key), stack }
  }
  return { count, cursor: page.cursor, stack }
})

const applyToAll = Effect.fnUntraced(function*(
  model: JobTypeModel,
  input: Selection,
  defaultState: State | undefined,
  allowedStates: ReadonlyArray<State>,
  change: Pick<Operation, "apply" | "readRelatives">
) {
  const tenant = yield* CurrentTenant
  const invalid = validateFilterOptions(input, ["state", "where", "onProgress"])
  if (invalid !== undefined) return yield* invalidOption(model, invalid.option, invalid.problem)
  if ("where" in input && typeof input.where !== "function") {
    return yield* invalidOption(model, "where", "must be a function, or be omitted")
  }
  if ("state" in input && !allowedStates.includes(input.state)) {
    return yield* invalidOption(model, "state", `must be one of ${allowedStates.join(", ")}, or be omitted`)
  }
  const state = input.state ?? defaultState
  const upTo = yield* transact(tenant, lastCursor(model, state))
  if (upTo === undefined) return 0
  const operation = { ...change, where: input.where, state, upTo }
  let progress: Progress = { count: 0, cursor: undefined, stack: [] }
  do {
    progress = yield* transact(tenant, runPass(model, operation, progress))
    input.onProgress?.(progress.count)
  } while (progress.cursor !== undefined)
  return progress.count
})

/** Removes all matching jobs and returns their number. */
export const removeAll = (model: JobTypeModel, options: Selection = {}) =>
  applyToAll(model, options, undefined, STATES, { apply: removeJob, readRelatives: readDependents })

/** Requeues all matching jobs and returns their number. The default `state` is `"dead"`. */
export const requeueAll = (model: JobTypeModel, options: Selection = {}, requeueJob: ChangeJob = resubmit) =>
  applyToAll(model, options, "dead", ["dead", "finished"], { apply: requeueJob, readRelatives: readUnfinishedParents })
