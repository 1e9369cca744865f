/**
 * Reads jobs as the tools show them, without the fields of their data that the type's manifest marks as secret.
 *
 * A *durable action* is a side effect that a server has requested, and runs as a job. A *continuation* (`onEnd`) is the
 * message that tells a server how a job has ended.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { JobNotFound } from "../../../jobs/definition/errors.ts"
import type { JobScope } from "../../../jobs/definition/model.ts"
import { forbiddingAdd } from "../../../jobs/operations/countedTypes.ts"
import * as Listing from "../../../jobs/operations/list.ts"
import { readJobManifest } from "../../../jobs/storage/manifest.ts"
import { JobRows, readData, type StoredJobRow } from "../../../jobs/storage/row.ts"
import { parseActionJobType } from "../../../server/features/outbox/storage.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { displayKey } from "../concurrencyKeys/keyList.ts"
import { type ElementRow, toElementRow, toTuidRow, type Tuid } from "../display/tupleSyntax.ts"
import {
  decodeActionPayload,
  decodeDisplayValue,
  type Display,
  type ReadOptions,
  type Value
} from "../display/values.ts"
import { requireJobType } from "../operation/nameLookup.ts"
import { refuseDamaged } from "../operation/refusals.ts"
import { type OfType, workflowOf } from "../shared/jobTypeNames.ts"
import { mayShowKeys } from "../shared/workflowLookup.ts"
import { makeAdminModel } from "./jobTypes.ts"
import { DAMAGED_JOB_PROBLEM, type Job, onJob } from "./oneJob.ts"
import { type JobWait, readJobWait } from "./waits.ts"

/**
 * A job, as returned by `Admin.jobs.list`.
 *
 * @stability unstable
 */
export interface JobRow extends Omit<Listing.ListedJob<unknown>, "id" | "data" | "concurrencyKey"> {
  readonly type: ElementRow
  readonly id: ElementRow
  /** For a durable action, this is its payload. */
  readonly data: Value
  readonly concurrencyKey: ElementRow | undefined
  /** The server that requested the job, if it is a durable action. */
  readonly action?: { readonly definition: string; readonly tuid: Tuid; readonly tag: string }
  /** The recipient of the job's continuation, if it has one. */
  readonly onEnd?: { readonly definition: string; readonly tuid: Tuid; readonly tag: string }
}

/**
 * A job, as returned by `Admin.jobs.get`.
 *
 * @stability unstable
 */
export interface JobDetail extends JobRow {
  /** Why the job does not start. It is `undefined` unless the job is pending. */
  readonly waitsFor: JobWait | undefined
}

/**
 * Options of `Admin.jobs.list` and `Admin.jobs.listAll`.
 *
 * @stability unstable
 */
export interface JobListOptions extends Omit<Listing.ListOptions, "snapshot">, ReadOptions {
  /** Reverses the order. Without a filter on ids, dead and finished jobs are then listed newest first. Default: `false`. */
  readonly reverse?: boolean | undefined
  /** Leaves out the cancelled jobs, so a page can be short or empty and still have a `cursor`. Default: `false`. */
  readonly withoutCancelled?: boolean | undefined
  /**
   * Leaves out all other jobs in the same way. Pass it with the `state` `"dead"`, so that fewer are read. Default: `false`.
   *
   * @since 0.2.0
   */
  readonly onlyCancelled?: boolean | undefined
}

/** Describes a server together with the tag of one of its messages or actions. */
export const toTaggedServer = ({ name, tag }: { readonly name: string; readonly tag: string }, tuid: Tuple.Tuple) => ({
  definition: sanitizeText(name),
  tuid: toTuidRow(tuid),
  tag: sanitizeText(tag)
})

/** Returns the server that requested a job, and the server that receives its outcome. */
export const toJobServers = (type: Tuple.Element, { onEnd, requester }: StoredJobRow): JobServers => {
  const owner = parseActionJobType(type)
  return {
    ...owner && requester && { action: toTaggedServer(owner, requester) },
    ...onEnd && { onEnd: toTaggedServer(onEnd, onEnd.tuid) }
  }
}

type JobServers = Pick<JobRow, "action" | "onEnd">

/** Reads what is secret in the jobs of a type, and returns a function that describes a job without it. */
const makeToJobRow = Effect.fnUntraced(function*(tx: Attempt, type: Tuple.Element, display: Display) {
  const mask = yield* readJobManifest(tx, type)
  const decode = parseActionJobType(type) === undefined ? decodeDisplayValue : decodeActionPayload
  const workflow = workflowOf(type)
  const showsKeys = workflow === undefined || (yield* mayShowKeys(tx, workflow))
  return ({ data, id, row }: Omit<Listing.StoredJob, "key">): JobRow => ({
    type: toElementRow(type),
    id: toElementRow(id),
    data: decode(data, { ...display, mask }),
    ...Listing.toJobStatus(row),
    error: sanitizeText(row.error),
    concurrencyKey: row.concurrencyKey === undefined ? undefined : displayKey(row.concurrencyKey, showsKeys),
    ...toJobServers(type, row)
  })
})

export const listJobs = Effect.fnUntraced(
  function*({ full, type, values, ...options }: OfType & JobListOptions & Display) {
    const tx = yield* CurrentAttempt
    yield* requireJobType(tx, type)
    const toJobRow = yield* makeToJobRow(tx, type, { values, full })
    const model = makeAdminModel(type)
    const { cursor, rows, scanned } = yield* forbiddingAdd(model, "list", Listing.readPage(model, options))
    return { scanned, cursor, items: rows.map(toJobRow) }
  }
)

export const getJob = onJob(
  Effect.fnUntraced(function*(jobScope: JobScope, { full, id, type, values }: Job & Display) {
    const { keys, tx } = jobScope
    const stored = yield* JobRows.of(keys).read(tx, [id], "snapshot")
    if (stored === undefined) return yield* new JobNotFound({ type, id })
    if (stored.damage) return yield* refuseDamaged("id", DAMAGED_JOB_PROBLEM)
    const { data } = yield* readData(tx, keys, id, stored.value)
    const toJobRow = yield* makeToJobRow(tx, type, { values, full })
    const waitsFor = yield* readJobWait(jobScope, stored.value)
    return { ...toJobRow({ id, row: stored.value, data }), waitsFor }
  })
)
