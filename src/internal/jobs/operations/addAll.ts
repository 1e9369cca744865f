/** Adds a list of jobs: one round trip reads their rows, and a savepoint makes the list all or nothing. */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatArgument } from "../../base/diagnostics/formatValue.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { oneAtATime } from "../../store/transaction/operations/oneAtATime.ts"
import {
  ADD_OPTIONS,
  getJobKeys,
  getModel,
  invalidOption,
  type JobTypeModel,
  requireOptions,
  validateElement,
  withJobScope
} from "../definition/model.ts"
import { refuseIfCounted } from "./countedTypes.ts"
import type { ParentInput } from "./dependencies.ts"
import { type AddError, addInScope, type AddOptions, type AddResult } from "./operations.ts"

/**
 * A job for `addAll`: its id and data, and any options of `add`.
 *
 * @since 0.1.0
 * @category models
 */
export interface NewJob<in out A> extends AddOptions<A> {
  readonly id: Tuple.Element
  readonly data: A
}

const JOB_FIELDS = ["id", "data", ...ADD_OPTIONS]

/**
 * Remembers the items of an iterator, such as a generator, which would be empty when the transaction's next attempt
 * reads it again.
 */
const drain = memoize((iterator: Iterable<unknown>) => Array.from(iterator))

const toArray = (jobs: Iterable<unknown>): ReadonlyArray<unknown> =>
  Predicate.hasProperty(jobs, "next") ? drain(jobs) : Array.from(jobs)

interface JobToAdd {
  readonly id: Tuple.Element
  readonly data: unknown
  /** It is `undefined` if there are none, which lets `addInScope` skip their validation. */
  readonly options: AddOptions | undefined
}

/** A job's own due time replaces that of the defaults, whichever of the two options each of them uses. */
const withDefaults = ({ data, id, ...own }: NewJob<unknown>, defaults: AddOptions | undefined): JobToAdd => {
  if (defaults === undefined && Object.keys(own).length === 0) return { id, data, options: undefined }
  const given = Record.filter(own as Record<string, unknown>, Predicate.isNotUndefined)
  const { delay, scheduledAt } = "delay" in given || "scheduledAt" in given ? own : defaults ?? {}
  return { id, data, options: { ...defaults, ...given, delay, scheduledAt } }
}

/** Returns the keys of the rows of the jobs and of their parents. `add` reports the invalid ones. */
const rowKeys = (tx: Attempt, model: JobTypeModel, jobs: ReadonlyArray<JobToAdd>): Array<Uint8Array> => {
  const keyOf = (model: JobTypeModel | undefined, id: Tuple.Element) =>
    model === undefined || validateElement(id) !== undefined ? [] : [getJobKeys(tx.prefix, model.type).job(id)]
  const parentKey = (parent: ParentInput | undefined) => parent ? keyOf(getModel(parent.job), parent.id) : []
  return jobs.flatMap(({ id, options }) =>
    options?.dependsOn === undefined
      ? keyOf(model, id)
      : [...keyOf(model, id), ...[options.dependsOn].flat().flatMap(parentKey)]
  )
}

export const addAll = Effect.fnUntraced(function*(
  model: JobTypeModel,
  input: Iterable<NewJob<any>>,
  defaultsInput?: AddOptions
): Effect.fn.Return<ReadonlyArray<AddResult>, AddError, Transaction> {
  const defaults = defaultsInput === undefined ? undefined : yield* requireOptions(model, ADD_OPTIONS, defaultsInput)
  const expected = "must be an iterable of { id, data }"
  if (!Predicate.isIterable(input)) {
    return yield* invalidOption(model, "jobs", `${expected}, not ${formatArgument(input)}`)
  }
  const items = toArray(input)
  for (const [index, item] of items.entries()) {
    if (Predicate.isObject(item)) yield* requireOptions(model, JOB_FIELDS, item)
    if (Predicate.hasProperty(item, "id")) continue
    return yield* invalidOption(model, "jobs", `${expected}, but the item at ${index} has no id`)
  }
  const jobs = items.map((item) => withDefaults(item as NewJob<unknown>, defaults))
  const addEach = withJobScope(model, (jobScope, context) => {
    const rollback = jobScope.tx.savepoint()
    return refuseIfCounted(jobScope) ?? Effect.onError(
      Effect.forEach(jobs, ({ data, id, options }) => addInScope(jobScope, id, data, options, context)),
      () => Effect.sync(rollback)
    )
  })
  return yield* oneAtATime(addEach, (tx) => tx.prefetch(() => rowKeys(tx, model, jobs)))
})
