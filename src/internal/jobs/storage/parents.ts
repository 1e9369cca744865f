/**
 * What a job knows of the jobs that it waits for: a row for each, which says how it ended, and what it left if that is
 * short. So results are there when the job runs, whatever became of the others since.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackOwn } from "../../encoding/codec.ts"
import type { DependentsId, State } from "../definition/layout.ts"
import { genericModel, elementToMapKey, type JobScope, getJobKeys } from "../definition/model.ts"
import { tryLoad } from "./indexes.ts"
import { type JobBody, isDependentsId, isIntegerAtLeast, readData, type StoredJobRow } from "./row.ts"

/** What a parent left is kept for its children up to here: a child can have 1,000 parents, and a parent 10,000 children. */
const MAX_COPIED_RESULT_BYTES = 60_000

/** How a job ended: one that was removed before it did ended so. */
export interface JobOutcome {
  readonly state: "finished" | "dead" | "removed"
  readonly error: string
  /** What it left; `undefined` when that is too long to be kept here, or when it left nothing. */
  readonly data: Uint8Array | undefined
}

/** A job that another one waits for, or waited for. */
export interface ParentRow {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  /** Which life of it. */
  readonly dependentsId: DependentsId | undefined
  readonly state: "waiting" | JobOutcome["state"]
  readonly error: string
}

/** The place of a job of any type, to whoever has no definition of it. */
export const genericJobScope = (tx: JobScope["tx"], type: Tuple.Element): JobScope => ({
  tx,
  model: genericModel(type),
  keys: getJobKeys(tx.prefix, type)
})

export const sameElement = (a: Tuple.Element, b: Tuple.Element): boolean => a === b || elementToMapKey(a) === elementToMapKey(b)

/** Whether two concurrency keys are the same, or both are absent. */
export const sameConcurrencyKey = (a: Tuple.Element | undefined, b: Tuple.Element | undefined): boolean =>
  a === undefined || b === undefined ? a === b : sameElement(a, b)

/** How a job ended that has a body. */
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

/** The end of what a job waited for. */
export const writeParentOutcome = (jobScope: JobScope, id: Tuple.Element, index: number, row: ParentRow, outcome: JobOutcome): void => {
  writeParent(jobScope, id, index, { ...row, dependentsId: undefined, state: outcome.state, error: outcome.error })
  if (outcome.data !== undefined) jobScope.tx.set(jobScope.keys.parentData(id, index), outcome.data)
}

const OUTCOME_STATES: ReadonlySet<unknown> = new Set(["finished", "dead", "removed"])

/** Whether bytes that may come from anywhere hold how a job ended. */
export const isValidOutcome = (state: unknown, error: unknown): state is JobOutcome["state"] =>
  OUTCOME_STATES.has(state) && typeof error === "string"

/** `undefined` for bytes that are no such row. */
const decodeParent = (bytes: Uint8Array): ParentRow | undefined => {
  const unpacked = Result.getOrUndefined(unpackOwn(bytes))
  if (!Array.isArray(unpacked) || !(unpacked[0] instanceof Uint8Array)) return undefined
  const typeAndId = Result.getOrUndefined(Tuple.unpackResult(unpacked[0]))
  const [, dependentsId, state, error] = unpacked
  if (typeAndId?.length !== 2 || (dependentsId !== null && !isDependentsId(dependentsId))) return undefined
  if (state === "waiting" ? dependentsId === null : !isValidOutcome(state, error)) return undefined
  return { type: typeAndId[0]!, id: typeAndId[1]!, dependentsId: dependentsId ?? undefined, state, error }
}

/** `undefined` when there is none. */
export const readParent = (
  { keys, tx }: JobScope,
  id: Tuple.Element,
  index: number
): Effect.Effect<ParentRow | "damaged" | undefined> =>
  Effect.map(
    tx.get(keys.parent(id, index)),
    (bytes) => bytes === undefined ? undefined : decodeParent(bytes) ?? "damaged"
  )

/** All of a job, in the order in which they were named. */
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
 * What a parent left: as it was at its end, or, if that is too long to be kept here, as the parent has it now.
 * `undefined` when it is gone.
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

/** Whether a job in a state has ended. */
export const hasEnded = (state: State): state is "finished" | "dead" => state === "finished" || state === "dead"
