/**
 * The part of `Deployment.check` for jobs. Stored jobs outlive a deploy, so new code that drops a worker or changes a
 * schema could leave them waiting forever, or fail them.
 *
 * For each job that has not finished, it checks that the new code (`dryRun`) has a worker, can decode the data and
 * ignores none of its fields. It also checks that the server which is told of the job's end (`onEnd`) accepts that
 * message. Durable actions and the elements of persisted queues are jobs too, and so get the same checks. Each stored
 * schedule must still be in the code.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { atField } from "../../base/diagnostics/location.ts"
import { unpackValue } from "../../base/encoding/codec.ts"
import type { DryRun } from "../../base/runtime/dryRun.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { ContinuationTarget } from "../../jobs/definition/continuation.ts"
import { JobType, type State, STATES } from "../../jobs/definition/layout.ts"
import { decodeData, genericModel, getJobKeys, type JobTypeModel } from "../../jobs/definition/model.ts"
import { RegisteredSchedules, RegisteredWorkers } from "../../jobs/definition/registries.ts"
import * as Listing from "../../jobs/operations/list.ts"
import { JobRows, readData, sizeOf, type StoredJobRow } from "../../jobs/storage/row.ts"
import { Schedules } from "../../jobs/storage/scheduleRow.ts"
import { RegisteredOutboxes } from "../../server/definition/model/registries.ts"
import { getActionJobModel } from "../../server/features/outbox/jobs.ts"
import { Outboxes, WaitingActions } from "../../server/features/outbox/layout.ts"
import { actionJobType, parseActionJobType } from "../../server/features/outbox/storage.ts"
import * as Table from "../../store/table/table.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { workflowOf } from "../admin/shared/jobTypeNames.ts"
import { type Check, type Checking, forEachName, missingCode } from "./check.ts"
import { checkRecipient } from "./continuations.ts"
import { describeIgnored, toIgnoredProblems } from "./ignoredFields.ts"
import { RegisteredQueues } from "./queues.ts"
import type { Problem } from "./report.ts"

/** Maximum size of the data of a page, unless it has only one job. */
const MAX_PAGE_BYTES = 1_000_000

const UNFINISHED_STATES = STATES.filter((state) => state !== "finished")

interface StoredJob {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  readonly data: Uint8Array
  /** The data of the next run, if the job was resubmitted. */
  readonly next?: Uint8Array | undefined
  readonly onEnd?: ContinuationTarget | undefined
  readonly isDead?: boolean
}

const nameOf = (element: Tuple.Element): string => typeof element === "string" ? element : formatElement(element)

/** The new code for a job type. `name` is that of a finding, and `subject` names the type in a sentence. */
export interface JobCode {
  readonly name: string
  readonly subject: string
  /** Absent if the new code has no worker for the type. */
  readonly model: JobTypeModel | undefined
}

export const findJobCode = (dryRun: DryRun, type: Tuple.Element): JobCode => {
  const action = parseActionJobType(type)
  if (action === undefined) {
    return { name: nameOf(type), subject: "this job type", model: RegisteredWorkers.get(dryRun, type)[0] }
  }
  const [definition] = RegisteredOutboxes.get(dryRun, action.name)
  const model = definition && getActionJobModel(definition, action.tag)
  return { name: action.name, subject: `the durable action "${action.tag}"`, model }
}

/** Returns the problems that the new code would have with one job's data. */
const checkData = Effect.fnUntraced(
  function*(
    { dryRun }: Check,
    { data, id, isDead, next: nextData, type }: StoredJob
  ): Effect.fn.Return<Array<Problem>> {
    const action = parseActionJobType(type)
    const { model, name, subject } = findJobCode(dryRun, type)
    const example = nameOf(id)
    if (model === undefined) {
      const problem = missingCode(name, `worker for ${subject}`, example)
      return [isDead ? { ...problem, kind: "deadJob" } : problem]
    }
    const activeKind = action === undefined ? "job" : "durableAction"
    const kind = isDead ? "deadJob" : activeKind
    const [queue] = RegisteredQueues.get(dryRun, type)
    const ignoredFields: Array<string> = []
    for (const bytes of nextData === undefined ? [data] : [data, nextData]) {
      const decoded = decodeData(model, id, bytes)
      if (Result.isFailure(decoded)) {
        const { field, problem } = decoded.failure
        const cause = `the data of ${subject} cannot be decoded${atField(field)}: ${problem}`
        return [{ kind, name, cause, example }]
      }
      const cause = queue && (yield* queue.checkElement(decoded.success.element))
      if (cause !== undefined) return [{ kind, name, cause, example }]
      const json = Result.getOrUndefined(unpackValue(bytes))
      if (action !== undefined) {
        // The data of an action's job is a tuple, whose second element is the payload.
        ignoredFields.push(
          ...describeIgnored(`the payload of ${subject}`, model.payload.schema, (json as ReadonlyArray<unknown>)[1])
        )
      } else if (queue !== undefined) {
        ignoredFields.push(...describeIgnored("the element", queue.schema, decoded.success.element))
      } else {
        ignoredFields.push(...describeIgnored(`the data of ${subject}`, model.schema, json))
      }
    }
    return toIgnoredProblems({ kind, name, example }, ignoredFields)
  }
)

/** Checks that the recipient accepts the job's end. The value that a durable action will return is not known yet. */
const checkContinuation = (check: Check, { data, id, isDead, onEnd, type }: StoredJob): Array<Problem> => {
  if (onEnd === undefined || isDead) return []
  const outcome = parseActionJobType(type) === undefined
    ? { _tag: "Finished", data: Result.getOrUndefined(unpackValue(data)) }
    : { _tag: "Dead", error: "" }
  return checkRecipient(check, onEnd, formatElement(type), { id: nameOf(id), outcome })
}

const readJob = (tx: Attempt, type: Tuple.Element, id: Tuple.Element, row: StoredJobRow) =>
  Effect.map(
    readData(tx, getJobKeys(tx.prefix, type), id, row),
    (data): StoredJob => ({ ...data, type, id, onEnd: row.onEnd, isDead: row.state === "dead" })
  )

/** Reads a page of jobs in the order of their ids, so that a job whose state changes meanwhile is not missed. */
const readJobsById = Effect.fnUntraced(function*(tx: Attempt, type: Tuple.Element, limit: number, cursor?: string) {
  const keys = getJobKeys(tx.prefix, type)
  const page = yield* JobRows.of(keys).page(tx, { cursor, limit })
  const unfinished = page.items.filter(Table.isIntact).filter(({ value }) => value.state !== "finished")
  let bytes = 0
  const rows = Arr.takeWhile(unfinished, ({ value }, index) => {
    bytes += sizeOf(value.body)
    return index === 0 || bytes <= MAX_PAGE_BYTES
  })
  const jobs = yield* allReads(rows.map(({ key: [id], value: row }) => readJob(tx, type, id, row)))
  if (rows.length < unfinished.length) return { jobs, next: JobRows.of(keys).cursorAfter(rows.at(-1)!) }
  return { jobs, finished: page.items.length - rows.length, next: page.cursor }
})

/** Reads a page from the index of one state. That skips the finished jobs, but can miss a job whose state changes. */
const readJobsInState = (state: State) =>
  Effect.fnUntraced(function*(tx: Attempt, type: Tuple.Element, limit: number, cursor?: string) {
    const page = yield* Effect.orDie(Listing.readPage(genericModel(type), { state, limit, cursor }))
    return { jobs: yield* allReads(page.rows.map(({ id, row }) => readJob(tx, type, id, row))), next: page.cursor }
  })

/**
 * Reads the durable actions that are not jobs yet, because they wait behind an earlier one in their server's outbox.
 */
const readWaitingActions = (tx: Attempt, name: string, limit: number, cursor?: string) =>
  Effect.map(WaitingActions.in(tx.prefix, [name]).page(tx, { cursor, limit }), (page) => ({
    jobs: page.items.filter(Table.isIntact).map(({ value }) => ({ ...value, type: actionJobType(name, value.tag) })),
    next: page.cursor
  }))

interface JobPage {
  readonly jobs: ReadonlyArray<StoredJob>
  /** The number of finished jobs that were read and skipped. */
  readonly finished?: number
  /** The cursor of the next page. */
  readonly next: string | undefined
}

const scanJobs = <Name>(
  check: Check,
  name: Name,
  readPage: (tx: Attempt, name: Name, limit: number, cursor?: string) => Effect.Effect<JobPage, never, Transaction>
): Checking =>
  check.scan<string>(
    "jobs",
    Effect.fnUntraced(function*(read, cursor) {
      const { finished = 0, jobs, next } = yield* read((tx, limit) => readPage(tx, name, limit, cursor))
      const problems: Array<Problem> = []
      for (const job of jobs) problems.push(...yield* checkData(check, job), ...checkContinuation(check, job))
      return { counts: { jobs: jobs.length }, finished, problems, next }
    })
  )

const checkType = Effect.fnUntraced(function*(check: Check, type: Tuple.Element) {
  // The executions of workflows have their own check.
  if (workflowOf(type) !== undefined) return
  // A check that only samples the jobs uses the indexes if there are many finished ones.
  const readers = (yield* check.usesStateIndexes(type)) ? UNFINISHED_STATES.map(readJobsInState) : [readJobsById]
  for (const reader of readers) yield* scanJobs(check, type, reader)
  const schedules = new Set(RegisteredSchedules.get(check.dryRun, type))
  yield* check.scanRows(
    (tx) => Schedules.in(tx.prefix, [type]),
    ([name]) => schedules.has(name) ? [] : [missingCode(nameOf(type), `schedule "${name}"`, name)]
  )
})

/** A waiting action becomes a job, so reading the outboxes first misses no action that moves meanwhile. */
export const checkJobs = (check: Check): Checking =>
  Effect.andThen(
    forEachName(Outboxes, (name) => scanJobs(check, name, readWaitingActions)),
    forEachName(JobType, (type) => checkType(check, type))
  )
