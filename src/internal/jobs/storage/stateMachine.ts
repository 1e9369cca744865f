/**
 * The states of a job and the changes between them, as steps of a transaction. An operation that fails has written nothing,
 * so that a transaction may go on after it.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { isSameDecoded } from "../../encoding/canonical.ts"
import type { TraceContext } from "../../telemetry/traceContext.ts"
import type { State } from "../definition/layout.ts"
import { decodeData, type JobScope } from "../definition/model.ts"
import { deferredWrites } from "./deferredWrites.ts"
import { clearParentLinks, relinkParents, propagateOutcome } from "./dependents.ts"
import { reportFailure } from "./failureEvents.ts"
import { writeJob, writeJobAndUnpark, currentOrder } from "./indexes.ts"
import { sameConcurrencyKey } from "./parents.ts"
import { makeBody, type ParentSummary, readData, type StoredJobRow } from "./row.ts"

/** A row in which nobody holds the job. */
const withoutLease = (row: StoredJobRow, state: State): StoredJobRow => ({
  ...row,
  revision: row.revision + 1,
  state,
  token: undefined,
  isParked: false
})

/** What a new job's row says. */
export const newRow = (options: {
  readonly data: Uint8Array
  readonly priority: number
  readonly scheduledAt: number
  readonly concurrencyKey: Tuple.Element | undefined
  readonly addedAt: number
  readonly order: number | undefined
  readonly trace: TraceContext | undefined
}): StoredJobRow => ({
  state: "pending",
  token: undefined,
  priority: options.priority,
  scheduledAt: options.scheduledAt,
  isParked: false,
  resubmit: undefined,
  attempts: 0,
  concurrencyKey: options.concurrencyKey,
  addedAt: options.addedAt,
  endedAt: 0,
  revision: 0,
  error: "",
  order: options.order,
  trace: options.trace,
  undecodableSince: undefined,
  expiredLeases: 0,
  hasSlot: false,
  parents: undefined,
  dependentsId: undefined,
  body: makeBody(options.data)
})

/** A job begins to run. */
export const start = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, token: Uint8Array): StoredJobRow => {
  const attempts = row.attempts + 1
  const running: StoredJobRow = {
    ...row,
    revision: row.revision + 1,
    state: "running",
    token,
    attempts,
    undecodableSince: undefined,
    hasSlot: false
  }
  writeJob(jobScope, id, row, running)
  return running
}

/** A sign of life, with or without new data for this run. */
export const renew = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  data: Uint8Array | undefined
): Effect.Effect<StoredJobRow> => {
  deferredWrites(jobScope.tx).updateLease(jobScope.keys, id, true)
  if (data === undefined) return Effect.succeed(row)
  return Effect.map(row.body.nextBytes === -1 ? NO_NEXT_DATA : readData(jobScope.tx, jobScope.keys, id, row), (stored) => {
    const after = { ...row, revision: row.revision + 1, body: makeBody(data, stored.next) }
    writeJob(jobScope, id, row, after)
    return after
  })
}

const NO_NEXT_DATA = Effect.succeed({ next: undefined as Uint8Array | undefined })

/** The run that a resubmission asked for while the job ran, with its data and its time. */
const resubmittedRow = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, data: Uint8Array | undefined): Effect.Effect<StoredJobRow> =>
  Effect.zipWith(
    data !== undefined && row.body.nextBytes === -1 ? NO_NEXT_DATA : readData(jobScope.tx, jobScope.keys, id, row),
    row.resubmit?.scheduledAt === undefined ? currentOrder(jobScope) : Effect.undefined,
    (stored, order) => ({
      ...withoutLease(row, "pending"),
      scheduledAt: row.resubmit?.scheduledAt ?? row.scheduledAt,
      order,
      resubmit: undefined,
      attempts: 0,
      error: "",
      expiredLeases: 0,
      body: stored.next !== undefined ? makeBody(stored.next) : data !== undefined ? makeBody(data) : row.body
    })
  )

/** A run has ended well. Whoever says so counts it as finished. */
export const finish = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  data: Uint8Array | undefined
): Effect.Effect<void> => {
  const { model, tx } = jobScope
  if (row.resubmit !== undefined) {
    return Effect.flatMap(
      resubmittedRow(jobScope, id, row, data),
      (after) => writeJobAndUnpark(jobScope, id, row, after)
    )
  }
  const body = data === undefined ? row.body : makeBody(data)
  const after: StoredJobRow | undefined = model.retentionMillis === 0 ? undefined : {
    ...withoutLease(row, "finished"),
    order: undefined,
    endedAt: tx.timeMillis,
    error: "",
    expiredLeases: 0,
    dependentsId: undefined,
    body
  }
  const propagate = propagateOutcome(jobScope, id, row, { state: "finished", error: "", body })
  const clearLinks = after === undefined && row.parents !== undefined ? clearParentLinks(jobScope, id) : Effect.void
  const write = writeJobAndUnpark(jobScope, id, row, after)
  return Effect.flatMapEager(propagate, () => Effect.flatMapEager(clearLinks, () => write))
}

/** How a run ended that did not end well. */
export interface AttemptFailure {
  readonly error: string
  /** When the next attempt is; there is none without it. */
  readonly retryAt: number | undefined
  /** Nobody ended the run: its holder went silent. */
  readonly isLeaseExpired?: boolean
}

/** A run has failed: the job waits for its next attempt, or is dead when there is none. */
export const failAttempt = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, failure: AttemptFailure): Effect.Effect<State> => {
  const { error, isLeaseExpired = false, retryAt } = failure
  const expiredLeases = isLeaseExpired ? row.expiredLeases + 1 : 0
  const nextRow: Effect.Effect<StoredJobRow> = retryAt !== undefined
    ? Effect.map(
      // a silent end leaves the job where it stood
      isLeaseExpired ? Effect.succeed(row.order) : retryAt <= jobScope.tx.timeMillis ? currentOrder(jobScope) : Effect.undefined,
      (order) => ({ ...withoutLease(row, "pending"), scheduledAt: retryAt, order, error, expiredLeases })
    )
    // whoever resubmitted it asked for another run, however this one ended
    : row.resubmit !== undefined
    ? resubmittedRow(jobScope, id, row, undefined)
    : Effect.succeed({
      ...withoutLease(row, "dead"),
      order: undefined,
      endedAt: jobScope.tx.timeMillis,
      error,
      expiredLeases,
      dependentsId: undefined
    })
  return Effect.flatMap(nextRow, (after) =>
    Effect.as(
      Effect.andThen(
        Effect.andThen(reportFailure(jobScope, id, row, after, error), writeJobAndUnpark(jobScope, id, row, after)),
        after.state === "dead" ? propagateOutcome(jobScope, id, row, { state: "dead", error, body: row.body }) : Effect.void
      ),
      after.state
    ))
}

/** The first and the longest pause before a job with data that could not be read is looked at again. */
const MIN_UNDECODABLE_DELAY_MILLIS = 1_000
const MAX_UNDECODABLE_DELAY_MILLIS = 30_000

/**
 * The data of a pending job cannot be read by the version at hand. Another one may be able to: the job waits for it, with
 * growing pauses, until the grace of its type is over since the first meeting, and is dead then.
 */
export const postponeUndecodable = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, error: string): Effect.Effect<unknown> => {
  const { model, tx: { timeMillis } } = jobScope
  const since = row.undecodableSince ?? timeMillis
  const waited = timeMillis - since
  if (waited >= model.undecodableGraceMillis) {
    return failAttempt(jobScope, id, { ...row, undecodableSince: undefined }, { error, retryAt: undefined })
  }
  const delay = Math.min(MAX_UNDECODABLE_DELAY_MILLIS, Math.max(MIN_UNDECODABLE_DELAY_MILLIS, waited))
  const scheduledAt = timeMillis + Math.min(delay, Math.ceil(model.undecodableGraceMillis - waited))
  writeJob(jobScope, id, row, { ...row, scheduledAt, order: undefined, undecodableSince: since, error })
  return Effect.void
}

/** A holder gives its job back: it is pending at once, where it stood, and the attempt does not count. */
export const release = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow): Effect.Effect<void> =>
  writeJobAndUnpark(jobScope, id, row, {
    ...withoutLease(row, "pending"),
    attempts: Math.max(0, row.attempts - 1),
    hasSlot: row.concurrencyKey !== undefined && jobScope.model.rateLimitPerConcurrencyKey !== undefined
  })

/** A holder was silent for too long: the attempt counts, the job is pending at once if it has another one. */
export const expire = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, canRetry: boolean): Effect.Effect<State> => {
  deferredWrites(jobScope.tx).notify(jobScope.keys.revokedWatchKey)
  const error = `its holder gave no sign of life for the type's timeout (attempt ${row.attempts})`
  return failAttempt(jobScope, id, row, { error, retryAt: canRetry ? row.scheduledAt : undefined, isLeaseExpired: true })
}

/** A pending job has another priority or key, and its place in the queue follows. */
export const reposition = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  target: Pick<StoredJobRow, "priority" | "concurrencyKey">
): Effect.Effect<void> => {
  const isSameKey = sameConcurrencyKey(target.concurrencyKey, row.concurrencyKey)
  const after: StoredJobRow = {
    ...row,
    revision: row.revision + 1,
    ...target,
    isParked: row.isParked && isSameKey,
    hasSlot: row.hasSlot && isSameKey
  }
  // it may have been the one of its old key whose turn had come
  return writeJobAndUnpark(jobScope, id, row, after)
}

interface ResubmitOptions {
  readonly scheduledAt: number | undefined
  readonly data: Uint8Array | undefined
}

/** Whether all that is asked for has been asked for before. */
const isAlreadyRequested = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  { data, scheduledAt }: ResubmitOptions
): Effect.Effect<boolean> => {
  const isRunning = row.state === "running"
  const existing = isRunning ? row.resubmit : row.state === "pending" ? row : undefined
  if (existing === undefined || (scheduledAt !== undefined && existing.scheduledAt !== scheduledAt)) {
    return Effect.succeed(false)
  }
  if (data === undefined) return Effect.succeed(true)
  if ((isRunning ? row.body.nextBytes : row.body.dataBytes) !== data.length) return Effect.succeed(false)
  return Effect.map(readData(jobScope.tx, jobScope.keys, id, row), (stored) => {
    const before = isRunning ? stored.next : stored.data
    return before !== undefined && (Tuple.equalsBytes(before, data) || isSameData(jobScope, id, before, data))
  })
}

/** Whether two encodings of a job's data decode to equal values. */
const isSameData = ({ model }: JobScope, id: Tuple.Element, a: Uint8Array, b: Uint8Array): boolean => {
  const [first, second] = [decodeData(model, id, a), decodeData(model, id, b)]
  return Result.isSuccess(first) && Result.isSuccess(second) &&
    isSameDecoded(model.schema, first.success, second.success)
}

/** Another run is asked for: at once or at its time if the job does not run, after this run if it does (rule J5). */
export const resubmit = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, options: ResubmitOptions): Effect.Effect<StoredJobRow> =>
  Effect.flatMap(
    isAlreadyRequested(jobScope, id, row, options),
    (isDuplicate) => isDuplicate ? Effect.succeed(row) : applyResubmit(jobScope, id, row, options)
  )

const applyResubmit = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, options: ResubmitOptions): Effect.Effect<StoredJobRow> => {
  const { data, scheduledAt } = options
  if (row.state === "running") {
    return Effect.map(
      data === undefined ? Effect.undefined : readData(jobScope.tx, jobScope.keys, id, row),
      (stored) => {
        const after: StoredJobRow = {
          ...row,
          resubmit: { scheduledAt: scheduledAt ?? row.resubmit?.scheduledAt },
          body: stored === undefined ? row.body : makeBody(stored.data, data)
        }
        writeJob(jobScope, id, row, after)
        return after
      }
    )
  }
  const isPending = row.state === "pending"
  // with other data there is no reason any more to wait for who can read it
  const replacesUndecodable = data !== undefined && row.undecodableSince !== undefined
  const keepsTime = isPending && !replacesUndecodable && (scheduledAt ?? row.scheduledAt) === row.scheduledAt
  const order = keepsTime
    ? Effect.succeed(row.order)
    : scheduledAt === undefined
    ? currentOrder(jobScope)
    : Effect.undefined
  const parents = isPending || row.parents === undefined
    ? Effect.succeed(row.parents)
    : relinkParents(jobScope, id, row.parents)
  const makePendingRow = (order: number | undefined, parents: ParentSummary | undefined): StoredJobRow => ({
    ...withoutLease(row, "pending"),
    order,
    isParked: keepsTime && row.isParked,
    scheduledAt: scheduledAt ?? (isPending && !replacesUndecodable ? row.scheduledAt : jobScope.tx.timeMillis),
    attempts: isPending ? row.attempts : 0,
    endedAt: 0,
    error: isPending && !replacesUndecodable ? row.error : "",
    undecodableSince: isPending && !replacesUndecodable ? row.undecodableSince : undefined,
    expiredLeases: isPending ? row.expiredLeases : 0,
    hasSlot: isPending && row.hasSlot && scheduledAt === undefined,
    parents,
    body: data === undefined ? row.body : makeBody(data)
  })
  return Effect.flatMap(Effect.zip(order, parents), ([order, parents]) => {
    const after = makePendingRow(order, parents)
    return Effect.as(writeJobAndUnpark(jobScope, id, row, after), after)
  })
}
