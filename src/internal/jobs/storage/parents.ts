/**
 * The tables of job dependencies (`dependsOn`). A _dependent_ is a job that waits for other jobs, its _parents_.
 * `dependents.ts` has the logic. The relation is stored in both directions:
 *
 * - `Dependents` tells a parent that ends which jobs wait for it. It is keyed by a `DependentsId` and not by the
 *   parent's id, so that a later job with the same id does not inherit them. If there are too many for one transaction,
 *   the parent's outcome waits in `Outcomes` until all have it.
 * - `Parents` has a dependent's row for each parent, at the parent's `position` in `dependsOn`. The row receives the
 *   outcome, and a small result is copied to `ParentData`. Both are therefore available when the dependent runs, even
 *   if the parent has since changed or been removed.
 * - A large result stays in the parent. `ResultReaders` lists the dependents that need it (`largeResults.ts`).
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import { hash } from "node:crypto"
import * as Tuple from "../../../Tuple.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { type DependentsId, ID, JobType, type State } from "../definition/layout.ts"
import { genericJobScope, type JobScope } from "../definition/model.ts"
import type { JobEnding } from "./continuations.ts"
import { tryLoad } from "./load.ts"
import { readData, type StoredJobRow } from "./row.ts"

/**
 * Maximum size, in bytes, of a result that is copied to each dependent. The limit is low because copies multiply: a job
 * can have 1,000 parents, or 10,000 dependents.
 */
export const MAX_COPIED_RESULT_BYTES = 60_000

/** The outcome of a job. `"removed"` means that the job was removed before it ended. */
export interface JobOutcome {
  readonly state: "finished" | "dead" | "removed"
  readonly error: string
  /** The job's final data, or `undefined` if the job did not finish or the data is too large to copy. */
  readonly data: Uint8Array | undefined
}

/**
 * A stored outcome has no field for a cancel, so it has this value in place of an error. The value is part of the stored
 * format and must never change, even if the error of a cancelled job is reworded.
 */
const CANCEL_MARK = "the job was cancelled"

export const isCancel = ({ error }: JobOutcome): boolean => error === CANCEL_MARK

/** Returns the outcome of a dead job. A handler may have failed with the error of its cancelled parent. */
export const deadOutcome = (error: string, isCancelled = false): JobOutcome => {
  const failure = error === CANCEL_MARK ? `Error: ${error}` : error
  return { state: "dead", error: isCancelled ? CANCEL_MARK : failure, data: undefined }
}

/** Identifies a parent job. */
export interface ParentRef {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
}

/** A parent that a dependent has been linked to. */
interface LinkedParent extends ParentRef {
  /** Tells the parent from a later job with its id. It is `undefined` if the record was damaged. */
  readonly addedAt: number | undefined
}

/** A dependent's record of one parent. */
export interface ParentRow extends LinkedParent {
  /**
   * The id of the set that lists this job as a dependent of the parent. It is `undefined` once the parent's
   * outcome is recorded.
   */
  readonly dependentsId: DependentsId | undefined
  readonly state: "waiting" | JobOutcome["state"]
  readonly error: string
}

const OUTCOME_STATES = ["finished", "dead", "removed"] as const
/**
 * A `DependentsId` is the read version at which a parent got its first dependent, and a number that makes it unique.
 */
const DEPENDENTS_ID = [Key.integer("version"), Key.integer("nonce")] as const
const DependentsIdSchema = Schema.Tuple([Schema.Natural, Schema.Natural])

export const Parents = Table.make(JobType, "parent", {
  key: [ID, Key.integer("position")],
  value: Value.fields(
    {
      parent: Value.tuple(Key.element("type"), ID),
      dependentsId: Schema.UndefinedOr(DependentsIdSchema),
      state: Schema.Literals(["waiting", ...OUTCOME_STATES]),
      error: Schema.String,
      addedAt: Schema.UndefinedOr(Schema.Number)
    },
    { isValid: ({ dependentsId, state }) => state !== "waiting" || dependentsId !== undefined }
  ),
  about: "A job's parents and their outcomes."
})

export const ParentData = Table.make(JobType, "parent-data", {
  key: [ID, Key.integer("position")],
  value: Value.bytes,
  about: "A copy of a parent's final data, if it is small."
})

export const ResultReaders = Table.make(JobType, "result-reader", {
  key: [Key.element("digest of the job's id"), Key.element("type"), ID],
  value: Value.empty,
  about: "A hint that lists the dependents which read a job's large final data from the job itself."
})

/** Two types and two whole ids could exceed the size limit of a key. */
export const digestOfId = (id: Tuple.Element): string => hash("sha256", Tuple.pack([id]), "base64url")

export const DependentsIds = Table.make(JobType, "dependents-id", {
  key: [ID],
  value: Value.schema(DependentsIdSchema),
  about: "A copy of the id of a job's dependents, in case its row is damaged."
})

export const Dependents = Table.make(JobType, "dependents", {
  key: [...DEPENDENTS_ID, Key.element("type"), ID],
  value: Value.schema(Schema.Natural),
  about: "The dependents of a job, each with the job's position among its parents."
})

export const Outcomes = Table.make(JobType, "outcome", {
  key: DEPENDENTS_ID,
  value: Value.fields({
    parentId: Value.tuple(ID),
    state: Schema.Literals(OUTCOME_STATES),
    error: Schema.String,
    data: Schema.UndefinedOr(Schema.Uint8Array)
  }),
  about: "An outcome that has not reached all dependents yet."
})

/** Builds the outcome of an ended job, including its final data if that is small enough to copy. */
export const loadOutcome = (
  { keys, tx }: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  outcome: JobEnding
): Effect.Effect<JobOutcome> => {
  if (outcome.state === "dead") return Effect.succeed(deadOutcome(outcome.error, outcome.isCancelled))
  const shouldCopy = outcome.state === "finished" && outcome.body.dataBytes <= MAX_COPIED_RESULT_BYTES
  return Effect.map(
    shouldCopy ? readData(tx, keys, id, { ...row, body: outcome.body }) : Effect.undefined,
    (stored) => ({ state: outcome.state, error: outcome.error, data: stored?.data })
  )
}

export const writeParent = ({ keys, tx }: JobScope, id: Tuple.Element, index: number, row: ParentRow): void =>
  Parents.of(keys).set(tx, [id, index], { ...row, parent: [row.type, row.id] })

/** Records a parent's outcome in a dependent. Also stores a copy of the parent's result, if the outcome includes it. */
export const writeParentOutcome = (
  jobScope: JobScope,
  id: Tuple.Element,
  index: number,
  parent: LinkedParent,
  outcome: JobOutcome
): void => {
  writeParent(jobScope, id, index, { ...parent, dependentsId: undefined, state: outcome.state, error: outcome.error })
  if (outcome.data !== undefined) ParentData.of(jobScope.keys).set(jobScope.tx, [id, index], outcome.data)
  else if (outcome.state === "finished") {
    ResultReaders.in(jobScope.tx.prefix, [parent.type]).set(jobScope.tx, [
      digestOfId(parent.id),
      jobScope.model.type,
      id
    ], null)
  }
}

/** Reads all parent rows of a job, in `dependsOn` order. Damaged rows are omitted. */
export const readParents = (
  { keys, tx }: JobScope,
  id: Tuple.Element
): Effect.Effect<ReadonlyArray<ParentRow & { readonly index: number }>> =>
  Effect.map(
    Parents.of(keys).range(tx, { within: [id] }),
    (rows) =>
      rows.filter(Table.isIntact).map(({ key, value: { parent, ...row } }) => ({
        ...row,
        type: parent[0],
        id: parent[1],
        index: key[1]
      }))
  )

/**
 * Reads a parent's result. Returns the copy made when the parent finished or, if the result was too large to copy, the
 * parent's current data. Returns `undefined` if neither is available, also if another job has taken the parent's id, or
 * if the parent was resubmitted and has not finished again.
 */
export const readResult = Effect.fnUntraced(
  function*({ keys, tx }: JobScope, id: Tuple.Element, parent: LinkedParent & { readonly index: number }) {
    const copy = yield* ParentData.of(keys).get(tx, [id, parent.index])
    if (copy !== undefined) return copy
    const jobScope = genericJobScope(tx, parent.type)
    const row = yield* tryLoad(jobScope, parent.id)
    if (typeof row !== "object" || row.addedAt !== parent.addedAt || row.state !== "finished") return undefined
    return (yield* readData(tx, jobScope.keys, parent.id, row)).data
  }
)

/** Returns whether a job stays in this state until it is resubmitted, requeued or removed. */
export const hasEnded = (state: State): state is "finished" | "dead" => state === "finished" || state === "dead"
