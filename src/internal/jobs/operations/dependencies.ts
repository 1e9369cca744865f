/** The public side of job dependencies: validates `dependsOn`, and reads a job's parents and their results. */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { type InvalidId, JobNotFound, type UndecodableData } from "../definition/errors.ts"
import {
  checkId,
  decodeData,
  elementToMapKey,
  getModel,
  invalidOption,
  type JobScope,
  type JobTypeModel,
  validateElement,
  withJobScope
} from "../definition/model.ts"
import type { ParentRef } from "../storage/dependents.ts"
import { load } from "../storage/indexes.ts"
import { type ParentRow, readParents, readResult, sameElement } from "../storage/parents.ts"

/** Maximum number of parents of one job. A larger fan-in needs intermediate jobs. */
const MAX_PARENTS = 1_000

/**
 * A reference to a parent job: its definition, as returned by `Jobs.make`, and its id.
 *
 * @since 0.1.0
 * @category models
 */
export interface ParentInput {
  readonly job: { readonly type: Tuple.Element }
  readonly id: Tuple.Element
}

/**
 * The options of `add` that make a job depend on other jobs.
 *
 * @since 0.1.0
 * @category models
 */
export interface DependencyOptions {
  /**
   * The parents of the job: up to 1,000 jobs of any type in the same tenant. The job runs after all of them have ended.
   * They must exist and may have ended already. Cannot be combined with `ifExists: "resubmit"`.
   */
  readonly dependsOn?: ParentInput | ReadonlyArray<ParentInput> | undefined
  /**
   * The policy for a parent that becomes dead or is removed before it ends. `"fail"`, the default, marks the job dead
   * immediately, with the reason in its `error`. `"run"` runs the job once all parents have ended.
   */
  readonly onParentFailure?: "fail" | "run" | undefined
}

/**
 * A parent of a job. Its state is `"waiting"` until it ends, and `"removed"` if it was removed before it ended.
 *
 * @since 0.1.0
 * @category models
 */
export interface Parent {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  readonly state: "waiting" | "finished" | "dead" | "removed"
  /** The error of a dead parent. It is empty in all other states. */
  readonly error: string
}

/**
 * The outcome of a parent, with its final data if it finished.
 *
 * Data above 60,000 bytes is not copied to dependents, but is read from the parent itself. If such a parent has been
 * removed since it finished, its data is lost and its state is reported as `"removed"`.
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

/** The part of a definition from which the type of its data is inferred. */
export interface TypedDefinition<out A> {
  readonly type: Tuple.Element
  getData(id: Tuple.Element): Effect.Effect<A, unknown, Transaction>
}

/** Validates the dependency options and returns the parents without duplicates. */
export const checkDependencies = (
  model: JobTypeModel,
  { dependsOn, ifExists, onParentFailure = "fail" }: DependencyOptions & { readonly ifExists?: unknown }
): Effect.Effect<{ readonly parents: ReadonlyArray<ParentRef>; readonly failsWithParent: boolean }, InvalidOption> => {
  if (onParentFailure !== "fail" && onParentFailure !== "run") {
    return invalidOption(model, "onParentFailure", "must be \"fail\" or \"run\"")
  }
  const inputs: ReadonlyArray<unknown> = dependsOn === undefined
    ? NO_PARENTS
    : Array.isArray(dependsOn)
    ? dependsOn
    : [dependsOn]
  if (inputs.length > MAX_PARENTS) {
    return invalidOption(
      model,
      "dependsOn",
      `lists ${inputs.length} jobs, and the limit is ${MAX_PARENTS}. Group them under intermediate jobs`
    )
  }
  if (inputs.length > 0 && ifExists === "resubmit") {
    return invalidOption(
      model,
      "dependsOn",
      "cannot be combined with ifExists: \"resubmit\", because an existing job keeps its dependencies"
    )
  }
  const parents = new Map<string, ParentRef>()
  for (const input of inputs) {
    const { id, job } = (typeof input === "object" ? input : undefined) as ParentInput | null | undefined ?? {}
    const parent = getModel(job)
    if (parent === undefined) {
      return invalidOption(
        model,
        "dependsOn",
        "must be { job, id } or an array of them, where job is a definition from Jobs.make"
      )
    }
    const problem = validateElement(id!)
    if (problem !== undefined) return invalidOption(model, "dependsOn", `contains an invalid id: ${problem}`)
    parents.set(JSON.stringify([elementToMapKey(parent.type), elementToMapKey(id!)]), { type: parent.type, id: id! })
  }
  return Effect.succeed({ parents: [...parents.values()], failsWithParent: onParentFailure === "fail" })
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
      Effect.map(loadParents(jobScope, id), (rows) =>
        rows.map(({ error, id, state, type }) => ({ type, id, state, error })))
  )

export const results = <B>(
  model: JobTypeModel,
  id: Tuple.Element,
  parentType: TypedDefinition<B>
): Effect.Effect<ReadonlyArray<ParentResult<B>>, LookupError | UndecodableData, Transaction> =>
  withJobScope(model, (jobScope) =>
    Effect.gen(function*() {
      const parent = getModel(parentType)
      if (parent === undefined) {
        return yield* Effect.orDie(invalidOption(model, "parentType", "must be a definition from Jobs.make"))
      }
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
