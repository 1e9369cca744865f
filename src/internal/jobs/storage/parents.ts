/**
 * A dependent's records of its parents. Each parent row holds the parent's outcome, and small results are copied next
 * to it. The results are therefore available when the dependent runs, even if the parents have since changed or been
 * removed.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackZeroCopy } from "../../encoding/codec.ts"
import type { DependentsId, State } from "../definition/layout.ts"
import { elementToMapKey, genericModel, getJobKeys, type JobScope } from "../definition/model.ts"
import { tryLoad } from "./indexes.ts"
import { isDependentsId, isIntegerAtLeast, type JobBody, readData, type StoredJobRow } from "./row.ts"

/**
 * Maximum size, in bytes, of a result that is copied to each dependent. The limit is low because copies multiply: a job
 * can have 1,000 parents, or 10,000 dependents.
 */
const MAX_COPIED_RESULT_BYTES = 60_000

/** The outcome of a job. `"removed"` means that the job was removed before it ended. */
export interface JobOutcome {
  readonly state: "finished" | "dead" | "removed"
  readonly error: string
  /** The job's final data, or `undefined` if the job did not finish or the data is too large to copy. */
  readonly data: Uint8Array | undefined
}

/** A dependent's record of one parent. */
export interface ParentRow {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  /**
   * The id of the set that lists this job as a dependent of the parent. It is `undefined` once the parent's
   * outcome is recorded.
   */
  readonly dependentsId: DependentsId | undefined
  readonly state: "waiting" | JobOutcome["state"]
  readonly error: string
}

/** Returns a `JobScope` for a job type whose definition is not available. */
export const genericJobScope = (tx: JobScope["tx"], type: Tuple.Element): JobScope => ({
  tx,
  model: genericModel(type),
  keys: getJobKeys(tx.prefix, type)
})

export const sameElement = (a: Tuple.Element, b: Tuple.Element): boolean =>
  a === b || elementToMapKey(a) === elementToMapKey(b)

/** Returns whether two concurrency keys are equal or both absent. */
export const sameConcurrencyKey = (a: Tuple.Element | undefined, b: Tuple.Element | undefined): boolean =>
  a === undefined || b === undefined ? a === b : sameElement(a, b)

/** Builds the outcome of an ended job, including its final data if that is small enough to copy. */
export const loadOutcome = (
  { keys, tx }: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  outcome: { readonly state: JobOutcome["state"]; readonly error: string; readonly body: JobBody }
): Effect.Effect<JobOutcome> => {
  const shouldCopy = outcome.state === "finished" && outcome.body.dataBytes <= MAX_COPIED_RESULT_BYTES
  return Effect.map(
    shouldCopy ? readData(tx, keys, id, { ...row, body: outcome.body }) : Effect.undefined,
    (stored) => ({ state: outcome.state, error: outcome.error, data: stored?.data })
  )
}

export const writeParent = ({ keys, tx }: JobScope, id: Tuple.Element, index: number, row: ParentRow): void =>
  tx.set(
    keys.parent(id, index),
    packValue([Tuple.pack([row.type, row.id]), row.dependentsId ?? null, row.state, row.error])
  )

/** Records a parent's outcome in a dependent. Also stores a copy of the parent's result, if the outcome includes it. */
export const writeParentOutcome = (
  jobScope: JobScope,
  id: Tuple.Element,
  index: number,
  row: ParentRow,
  outcome: JobOutcome
): void => {
  writeParent(jobScope, id, index, { ...row, dependentsId: undefined, state: outcome.state, error: outcome.error })
  if (outcome.data !== undefined) jobScope.tx.set(jobScope.keys.parentData(id, index), outcome.data)
}

const OUTCOME_STATES: ReadonlySet<unknown> = new Set(["finished", "dead", "removed"])

/** Returns whether untrusted decoded values are a valid outcome state and error. */
export const isValidOutcome = (state: unknown, error: unknown): state is JobOutcome["state"] =>
  OUTCOME_STATES.has(state) && typeof error === "string"

/** Decodes a parent row. Returns `undefined` if it is malformed. */
const decodeParent = (bytes: Uint8Array): ParentRow | undefined => {
  const unpacked = Result.getOrUndefined(unpackZeroCopy(bytes))
  if (!Array.isArray(unpacked) || !(unpacked[0] instanceof Uint8Array)) return undefined
  const typeAndId = Result.getOrUndefined(Tuple.unpackResult(unpacked[0]))
  const [, dependentsId, state, error] = unpacked
  if (typeAndId?.length !== 2 || (dependentsId !== null && !isDependentsId(dependentsId))) return undefined
  if (state === "waiting" ? dependentsId === null : !isValidOutcome(state, error)) return undefined
  return { type: typeAndId[0]!, id: typeAndId[1]!, dependentsId: dependentsId ?? undefined, state, error }
}

/** Reads one parent row of a job. Returns `undefined` if it does not exist. */
export const readParent = (
  { keys, tx }: JobScope,
  id: Tuple.Element,
  index: number
): Effect.Effect<ParentRow | "damaged" | undefined> =>
  Effect.map(
    tx.get(keys.parent(id, index)),
    (bytes) => bytes === undefined ? undefined : decodeParent(bytes) ?? "damaged"
  )

/** Reads all parent rows of a job, in `dependsOn` order. Damaged rows are omitted. */
export const readParents = (
  { keys, tx }: JobScope,
  id: Tuple.Element
): Effect.Effect<ReadonlyArray<ParentRow & { readonly index: number }>> => {
  const { begin, end } = keys.parentRange(id)
  return Effect.map(tx.getRange(begin, end), (rows) =>
    rows.flatMap(({ key, value }) => {
      const row = decodeParent(value)
      const index = keys.lastElement(key, keys.prefix)
      return row === undefined || !isIntegerAtLeast(index, 0) ? [] : [{ ...row, index }]
    }))
}

/**
 * Reads a parent's result. Returns the copy made when the parent finished or, if the result was too large to copy, the
 * parent's current data. Returns `undefined` if neither is available.
 */
export const readResult = (
  { keys, tx }: JobScope,
  id: Tuple.Element,
  parent: ParentRow & { readonly index: number }
): Effect.Effect<Uint8Array | undefined> =>
  Effect.flatMap(tx.get(keys.parentData(id, parent.index)), (copy) => {
    if (copy !== undefined) return Effect.succeed(copy)
    const jobScope = genericJobScope(tx, parent.type)
    return Effect.flatMap(tryLoad(jobScope, parent.id), (row) =>
      row === undefined || row === "unreadable"
        ? Effect.undefined
        : Effect.map(readData(tx, jobScope.keys, parent.id, row), ({ data }) => data))
  })

export const hasEnded = (state: State): state is "finished" | "dead" => state === "finished" || state === "dead"
