/** Admin operations on jobs. They work without the definition of the job type. */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import type { Mask } from "../../encoding/redactionMask.ts"
import { type InvalidId, JobNotFound } from "../../jobs/definition/errors.ts"
import { type State, STATES } from "../../jobs/definition/layout.ts"
import { checkId, getJobKeys, type JobScope, type JobTypeModel, withJobScope } from "../../jobs/definition/model.ts"
import * as Bulk from "../../jobs/operations/bulk.ts"
import * as Listing from "../../jobs/operations/list.ts"
import * as Operations from "../../jobs/operations/operations.ts"
import { tryLoad } from "../../jobs/storage/indexes.ts"
import { readJobManifest } from "../../jobs/storage/manifest.ts"
import { hasEnded } from "../../jobs/storage/parents.ts"
import { decodeRow, readData, type StoredJobRow } from "../../jobs/storage/row.ts"
import * as Settings from "../../jobs/storage/settings.ts"
import { requeueAction } from "../../server/outbox/admin.ts"
import { parseActionJobType } from "../../server/outbox/storage.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { JOB_TYPE_PREFIX } from "../../workflows/executions.ts"
import { InvalidOption, type JobTypeLookupError } from "./errors.ts"
import { withExistingType, withModel } from "./jobTypes.ts"
import * as Pagination from "./pagination.ts"
import { type ElementRow, toElementRow } from "./problem.ts"
import { capLimit, type PageReader, type ScanPage, streamPages } from "./scan.ts"
import type { ReadOptions } from "./serverDetail.ts"
import { toTuidRow, type Tuid } from "./tupleSyntax.ts"
import { decodeDisplayValue, type Value } from "./values.ts"

/** Maximum number of jobs that `listAllJobs` reads per transaction. */
const STREAM_PAGE_SIZE = 100

/**
 * A job, as returned by `Admin.jobs.list` and `Admin.jobs.get`.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobRow extends Omit<Listing.ListedJob<unknown>, "id" | "data"> {
  readonly type: ElementRow
  readonly id: ElementRow
  readonly data: Value
  readonly concurrencyKey: ElementRow | undefined
  /** The server that requested the job, if it is a durable action. */
  readonly action?: { readonly server: string; readonly tuid: Tuid; readonly tag: string }
  /** The recipient of the job's continuation, if it has one. */
  readonly onEnd?: { readonly server: string; readonly tuid: ElementRow; readonly tag: string }
}

/**
 * Options of `Admin.jobs.list` and `Admin.jobs.listAll`.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobListOptions extends Listing.ListOptions, ReadOptions {}

/**
 * Returns the requeue function for the job type of a durable action, or `undefined` for other types. A requeued action
 * goes to the end of its outbox, so that two actions of one server never run concurrently.
 */
const outboxRequeueFor = (type: Tuple.Element): Bulk.RequeueJob | undefined => {
  const owner = parseActionJobType(type)
  return owner && ((jobScope, id, row) => requeueAction(jobScope, owner.name, owner.tag, String(id), row))
}

/** Checks that a job type exists, then runs an operation that makes its own transactions. */
const runBulkOperation = (
  type: Tuple.Element,
  use: (model: JobTypeModel) => Effect.Effect<number, InvalidOption | BackendError, Tenant>
): Effect.Effect<number, JobTypeLookupError | BackendError, Tenant> =>
  Effect.andThen(
    Effect.flatMap(CurrentTenant, (tenant) => transact(tenant, withExistingType(type, () => Effect.void))),
    withModel(type, use)
  )

const toAction = (type: Tuple.Element, { requester }: StoredJobRow): Pick<JobRow, "action"> => {
  const owner = parseActionJobType(type)
  return owner === undefined || requester === undefined
    ? {}
    : { action: { server: sanitizeText(owner.name), tuid: toTuidRow(requester), tag: sanitizeText(owner.tag) } }
}

const toJobRow = (type: Tuple.Element, id: Tuple.Element, row: StoredJobRow, data: Value): JobRow => ({
  type: toElementRow(type),
  id: toElementRow(id),
  data,
  ...Listing.toJobStatus(row),
  error: sanitizeText(row.error),
  concurrencyKey: row.concurrencyKey === undefined ? undefined : toElementRow(row.concurrencyKey),
  ...toAction(type, row),
  ...row.onEnd && {
    onEnd: {
      server: sanitizeText(row.onEnd.name),
      tuid: toElementRow(row.onEnd.tuid),
      tag: sanitizeText(row.onEnd.tag)
    }
  }
})

const toDisplayOptions = (mask: Mask | undefined, { values }: ReadOptions) => ({ mask, values: values === true })

export const listJobs = Effect.fnUntraced(function*(
  type: Tuple.Element,
  input?: JobListOptions
): Effect.fn.Return<ScanPage<JobRow>, JobTypeLookupError, Transaction> {
  const options = yield* Pagination.validateOptions(input)
  if (options.state !== undefined && !STATES.includes(options.state)) {
    return yield* Pagination.invalidOption("state", `must be one of ${STATES.join(", ")}`)
  }
  const tx = yield* CurrentAttempt
  const { cursor, limit } = options
  return yield* withExistingType(type, (model) =>
    Effect.gen(function*() {
      const mask = yield* readJobManifest(tx, type)
      const { scanned, cursor: next, rows } = yield* Listing.readPage(model, { state: options.state, limit, cursor })
      return {
        scanned,
        cursor: next,
        items: rows.map(({ data, id, row }) =>
          toJobRow(type, id, row, decodeDisplayValue(data, toDisplayOptions(mask, options)))
        )
      }
    }))
})

/** Adapts `listJobs` for a scan over several transactions. */
export const jobPageReader =
  (type: Tuple.Element, input?: JobListOptions): PageReader<JobRow, JobTypeLookupError> => (limit, cursor) =>
    listJobs(type, { ...input, limit: capLimit(input?.limit, limit), cursor: cursor ?? input?.cursor })

export const listAllJobs = (type: Tuple.Element, input?: JobListOptions) =>
  streamPages(STREAM_PAGE_SIZE, jobPageReader(type, input))

export const getJob = Effect.fnUntraced(function*(
  type: Tuple.Element,
  id: Tuple.Element,
  input?: ReadOptions
): Effect.fn.Return<JobRow, JobTypeLookupError | InvalidId | JobNotFound, Transaction> {
  const options = yield* Pagination.validateOptions(input)
  const tx = yield* CurrentAttempt
  return yield* withExistingType(type, (model) =>
    Effect.gen(function*() {
      yield* checkId(model, id)
      const keys = getJobKeys(tx.prefix, type)
      const bytes = yield* tx.get(keys.job(id), true)
      if (bytes === undefined) return yield* new JobNotFound({ type, id })
      const row = decodeRow(bytes)
      if (row === undefined) return yield* new InvalidOption({ option: "id", problem: DAMAGED_JOB_PROBLEM })
      const { data } = yield* readData(tx, keys, id, row)
      return toJobRow(
        type,
        id,
        row,
        decodeDisplayValue(data, toDisplayOptions(yield* readJobManifest(tx, type), options))
      )
    }))
})

const DAMAGED_JOB_PROBLEM = "refers to a job whose stored row is damaged. Remove the job"

/** Resubmits a job. A durable action that has ended is requeued through its outbox instead. */
const resubmit = (model: JobTypeModel, id: Tuple.Element) =>
  Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const jobScope: JobScope = { model, tx, keys: getJobKeys(tx.prefix, model.type) }
    yield* checkId(model, id)
    const row = yield* tryLoad(jobScope, id)
    if (typeof row !== "object") return yield* Operations.resubmit(model, id)
    const requeueInOutbox = outboxRequeueFor(model.type)
    if (requeueInOutbox !== undefined && hasEnded(row.state)) {
      yield* requeueInOutbox(jobScope, id, row)
      return "pending" as const
    }
    // Without a time, a pending job would keep its own. The engine alone decides when an execution's job is due.
    const isDelayed = row.state === "pending" && row.scheduledAt > tx.timeMillis && !isWorkflowType(model.type)
    return yield* Operations.resubmit(model, id, isDelayed ? { scheduledAt: tx.timeMillis } : {})
  })

export const requeueJob = (
  type: Tuple.Element,
  id: Tuple.Element
): Effect.Effect<State, JobTypeLookupError | InvalidId | JobNotFound, Transaction> =>
  withExistingType(type, (model) =>
    Effect.catchTags(resubmit(model, id), {
      // These errors cannot occur, because no data is passed.
      InvalidData: Effect.die,
      JobTooLarge: Effect.die
    }))

const isWorkflowType = (type: Tuple.Element): boolean => Array.isArray(type) && type[0] === JOB_TYPE_PREFIX

/** An execution without its job would never run again or expire. `Admin.workflows.resume` replaces a damaged job. */
const rejectWorkflowType = (type: Tuple.Element): Effect.Effect<void, InvalidOption> =>
  isWorkflowType(type)
    ? Pagination.invalidOption("type", WORKFLOW_JOB_PROBLEM)
    : Effect.void

const WORKFLOW_JOB_PROBLEM = "belongs to a workflow, whose executions need their jobs. " +
  "Interrupt or remove an execution with `effect-dgen workflows interrupt` or Admin.workflows"

export const removeJob = (
  type: Tuple.Element,
  id: Tuple.Element
): Effect.Effect<void, JobTypeLookupError | InvalidId | JobNotFound, Transaction> =>
  withExistingType(type, (model) =>
    Effect.gen(function*() {
      yield* checkId(model, id)
      const row = yield* withJobScope(model, (jobScope) => tryLoad(jobScope, id))
      if (typeof row === "object") yield* rejectWorkflowType(type)
      yield* Operations.remove(model, id)
    }))

/**
 * Options of `Admin.jobs.requeueAll` and `Admin.jobs.removeAll`.
 *
 * @since 0.1.0
 * @category models
 */
export interface BulkJobOptions {
  /**
   * Selects only jobs in this state. Default: dead jobs for `requeueAll`, all jobs for `removeAll`. An explicit
   * `undefined` fails with `InvalidOption`.
   */
  readonly state?: State
  /** Called after each transaction with the number of jobs changed so far. */
  readonly onProgress?: ((count: number) => void) | undefined
}

export const requeueJobs = (
  type: Tuple.Element,
  options: BulkJobOptions = {}
): Effect.Effect<number, JobTypeLookupError | BackendError, Tenant> =>
  runBulkOperation(type, (model) => Bulk.requeueAll(model, options, outboxRequeueFor(type)))

export const removeJobs = (
  type: Tuple.Element,
  options: BulkJobOptions = {}
): Effect.Effect<number, JobTypeLookupError | BackendError, Tenant> =>
  runBulkOperation(type, (model) => Effect.andThen(rejectWorkflowType(type), Bulk.removeAll(model, options)))

export const pause = (type: Tuple.Element): Effect.Effect<void, JobTypeLookupError, Transaction> =>
  withExistingType(type, Settings.pause)

export const resume = (type: Tuple.Element): Effect.Effect<void, JobTypeLookupError, Transaction> =>
  withExistingType(type, Settings.resume)
