/**
 * Jobs that wait for others, as programs see them: which ones, how they ended, and what they left.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { type InvalidId, InvalidOption, JobNotFound, type UndecodableData } from "../definition/errors.ts"
import {
  checkId,
  decodeData,
  validateElement,
  elementToMapKey,
  type JobScope,
  type JobTypeModel,
  getModel,
  withJobScope
} from "../definition/model.ts"
import type { Parent as ParentRef } from "../storage/dependents.ts"
import { load } from "../storage/indexes.ts"
import { type ParentRow, readParents, readResult, sameElement } from "../storage/parents.ts"

/** More than this are a mistake: a job of its own can gather what others left. */
const MAX_PARENTS = 1_000

/**
 * A job that another one waits for: its definition, as `Jobs.make` gave it, and its id.
 *
 * @since 0.1.0
 * @category models
 */
export interface ParentInput {
  readonly job: { readonly type: Tuple.Element }
  readonly id: Tuple.Element
}

/**
 * What makes a job wait for others.
 *
 * @since 0.1.0
 * @category models
 */
export interface DependencyOptions {
  /**
   * The job waits until these have ended, up to 1,000, of any type in the same tenant. They must be there, and can have
   * ended already. Not together with `ifExists: "resubmit"`.
   */
  readonly dependsOn?: ParentInput | ReadonlyArray<ParentInput> | undefined
  /**
   * What becomes of the job when one of them dies, or is removed before it has ended: `"fail"`, if absent, makes it dead
   * at once, with the reason in its `error`; `"run"` lets it run when all have ended.
   */
  readonly onParentFailure?: "fail" | "run" | undefined
}

/**
 * A job that another one waits for, or waited for. `removed` is one that was removed before it had ended.
 *
 * @since 0.1.0
 * @category models
 */
export interface Parent {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  readonly state: "waiting" | "finished" | "dead" | "removed"
  /** What a dead one failed with; empty for others. */
  readonly error: string
}

/**
 * How a job ended that another one waited for. A finished one whose data was too long to be kept for those who waited
 * (60,000 bytes) and that was removed since is `removed`, too.
 *
 * @since 0.1.0
 * @category models
 */
export type ParentResult<A> =
  & { readonly type: Tuple.Element; readonly id: Tuple.Element; readonly error: string }
  & (
    | { readonly state: "finished"; readonly data: A }
    | { readonly state: "waiting" | "dead" | "removed"; readonly data: undefined }
  )

/** A definition, as far as it tells what the data of its jobs is. */
export interface TypedDefinition<out A> {
  readonly type: Tuple.Element
  getData(id: Tuple.Element): Effect.Effect<A, unknown, Transaction>
}

const invalid = (model: JobTypeModel, option: string, problem: string) =>
  Effect.fail(new InvalidOption({ type: model.type, option, problem }))

/** What is asked for, checked: each job once. */
export const checkDependencies = (
  model: JobTypeModel,
  { dependsOn, ifExists, onParentFailure = "fail" }: DependencyOptions & { readonly ifExists?: unknown }
): Effect.Effect<{ readonly parents: ReadonlyArray<ParentRef>; readonly dies: boolean }, InvalidOption> => {
  if (onParentFailure !== "fail" && onParentFailure !== "run") {
    return invalid(model, "onParentFailure", "must be \"fail\" or \"run\"")
  }
  const inputs: ReadonlyArray<unknown> = dependsOn === undefined ? NO_PARENTS : Array.isArray(dependsOn) ? dependsOn : [dependsOn]
  if (inputs.length > MAX_PARENTS) {
    return invalid(
      model,
      "dependsOn",
      `names ${inputs.length} jobs, and at most ${MAX_PARENTS} fit: let another job gather some`
    )
  }
  if (inputs.length > 0 && ifExists === "resubmit") {
    return invalid(
      model,
      "dependsOn",
      "cannot be used together with ifExists: \"resubmit\": what is there keeps what it waits for"
    )
  }
  const parents = new Map<string, ParentRef>()
  for (const input of inputs) {
    const { id, job } = (typeof input === "object" ? input : undefined) as ParentInput | null | undefined ?? {}
    const parent = getModel(job)
    if (parent === undefined) {
      return invalid(model, "dependsOn", "must be { job, id }, with a job that Jobs.make gave, or several")
    }
    const problem = validateElement(id!)
    if (problem !== undefined) return invalid(model, "dependsOn", `names an id that cannot be used: ${problem}`)
    parents.set(JSON.stringify([elementToMapKey(parent.type), elementToMapKey(id!)]), { type: parent.type, id: id! })
  }
  return Effect.succeed({ parents: [...parents.values()], dies: onParentFailure === "fail" })
}

const NO_PARENTS: ReadonlyArray<unknown> = []

type LookupError = JobNotFound | InvalidId

const loadParents = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element
): Effect.fn.Return<ReadonlyArray<ParentRow & { readonly index: number }>, InvalidId | JobNotFound> {
  yield* checkId(jobScope.model, id)
  const row = yield* load(jobScope, id)
  if (row === undefined) return yield* new JobNotFound({ type: jobScope.model.type, id })
  return row.parents === undefined ? [] : yield* readParents(jobScope, id)
})

export const parents = (
  model: JobTypeModel,
  id: Tuple.Element
): Effect.Effect<ReadonlyArray<Parent>, LookupError, Transaction> =>
  withJobScope(
    model,
    (jobScope) =>
      Effect.map(loadParents(jobScope, id), (rows) => rows.map(({ error, id, state, type }) => ({ type, id, state, error })))
  )

export const results = <B>(
  model: JobTypeModel,
  id: Tuple.Element,
  parentType: TypedDefinition<B>
): Effect.Effect<ReadonlyArray<ParentResult<B>>, LookupError | InvalidOption | UndecodableData, Transaction> =>
  withJobScope(model, (jobScope) =>
    Effect.gen(function*() {
      const parent = getModel(parentType)
      if (parent === undefined) return yield* invalid(model, "of", "must be what Jobs.make gave")
      const rows = (yield* loadParents(jobScope, id)).filter(({ type }) => sameElement(type, parent.type))
      return yield* Effect.forEach(rows, (row) => readParentResult<B>(jobScope, id, parent, row))
    }))

const readParentResult = Effect.fnUntraced(function*<B>(
  jobScope: JobScope,
  id: Tuple.Element,
  parent: JobTypeModel,
  row: ParentRow & { readonly index: number }
): Effect.fn.Return<ParentResult<B>, UndecodableData> {
  const fields = { type: row.type, id: row.id, error: row.error }
  if (row.state !== "finished") return { ...fields, state: row.state, data: undefined }
  const bytes = yield* readResult(jobScope, id, row)
  if (bytes === undefined) return { ...fields, state: "removed", data: undefined }
  return { ...fields, state: "finished", data: yield* Effect.fromResult(decodeData(parent, row.id, bytes)) }
})
