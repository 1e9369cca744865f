/**
 * The stored row of a job, and its codec. The row is the source of truth, from which the job's index entries are
 * derived. Decoding validates every field and returns `undefined` for a damaged row, so that a scan can skip that job.
 *
 * Small data is stored inline. Large data is stored in separate chunks, which are rewritten only when the data changes.
 *
 * A _run_ is all attempts at one piece of work, and a resubmit asks for another run. A job's _parents_ are the jobs
 * that it waits for, and its _dependents_ wait for it. Its _continuation_ (`onEnd`) is a message that tells a server of
 * its end.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { escapeSurrogates, prefixOf } from "../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue, unpackZeroCopy } from "../../base/encoding/codec.ts"
import { isBytes } from "../../base/platform/realms.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { decodeTraceContext, encodeTraceContext, type TraceContext } from "../../base/telemetry/traceContext.ts"
import { isTime } from "../../store/table/limits.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import { removeRow } from "../../store/transaction/reads/existence.ts"
import { type ContinuationTarget, decodeTarget, encodeTarget } from "../definition/continuation.ts"
import { type Lane, LANES } from "../definition/lanes.ts"
import { type DependentsId, ID, JOB_ROWS, type JobKeys, JobType, type State, STATES } from "../definition/layout.ts"
import { ID_LIMIT_BYTES } from "../definition/model.ts"
import { isPlaceholder, ORDER_BYTES, stampRow } from "./commitOrder.ts"

/** The row format version, stored as the first field. */
const FORMAT = 1

/**
 * Maximum size of inline data, in bytes. Every change of state writes the row again, so larger data is kept out of it.
 */
export const MAX_INLINE_BYTES = 1_000

/** Maximum length of a stored error, in characters. It is enough for a stack trace. */
const MAX_ERROR_LENGTH = 4_000

/** Truncates an error for storage, and escapes its lone surrogates. */
export const truncateError = (error: string): string =>
  prefixOf(escapeSurrogates(prefixOf(error, MAX_ERROR_LENGTH)), MAX_ERROR_LENGTH)

/** The encoded data of the current run and, if the running job was resubmitted with new data, of the next run. */
export interface JobBody {
  readonly dataBytes: number
  /** Size of the next run's data, or -1 if there is none. */
  readonly nextBytes: number
  /**
   * The current data followed by the next run's data. It is `undefined` if the data is in chunks that were not read.
   */
  readonly bytes: Uint8Array | undefined
}

/** A request to run a job again after its current run. */
export interface ResubmitRequest {
  readonly scheduledAt: number | undefined
  /** The identity of that run. */
  readonly identity: string
}

/** A summary of a job's parents. */
export interface ParentSummary {
  /** Total number of parents. */
  readonly count: number
  /** Number of parents that the job is still waiting for. */
  readonly remaining: number
  /** Whether the job becomes dead when a parent is dead or removed. */
  readonly failsWithParent: boolean
}

export interface StoredJobRow {
  /** The `idempotencyKey` of the current run. It is empty for the job of a workflow's execution. */
  readonly identity: string
  /** Number of times that the job has ended with this identity, and has then become pending again. */
  readonly earlierEnds: number
  readonly state: State
  /** The fencing token of the current lease. Only a running job has one. */
  readonly token: Uint8Array | undefined
  /** The part of the queue in which the job waits or last waited, such as that of new or of retried jobs. */
  readonly lane: Lane
  readonly priority: number
  readonly scheduledAt: number
  /** Orders the jobs that one transaction has queued. */
  readonly sequence: number
  readonly resubmit: ResubmitRequest | undefined
  /**
   * Number of attempts since the job was added, resubmitted or requeued. An attempt that a worker gives back, as at a
   * shutdown, is not counted.
   */
  readonly attempts: number
  /** The history of those attempts, if the job has its own retry schedule (`definition/failureHistory.ts`). */
  readonly failures: Uint8Array | undefined
  /** Hashes of the data that its failed attempts have left, which show whether it makes progress (`failingJobs.ts`). */
  readonly failedData: Uint8Array | undefined
  readonly concurrencyKey: Tuple.Element | undefined
  readonly addedAt: number
  readonly endedAt: number
  /** The store version at which a durable action became dead. Unlike `endedAt`, it orders deaths without a clock. */
  readonly deathVersion: number | undefined
  /** When the attempt began or last reported progress. Only a running job has this time. */
  readonly progressAt: number | undefined
  /** Incremented on every change of state or data. */
  readonly revision: number
  readonly error: string
  /** The store version at which a job without a delay was queued, which sorts it. A scheduled job has none. */
  readonly order: Uint8Array | undefined
  /** The span in which the job was added. */
  readonly trace: TraceContext | undefined
  /**
   * The time at which a claim first failed to decode the data. The field is cleared when the data is decoded or
   * replaced.
   */
  readonly undecodableSince: number | undefined
  /**
   * Number of the job's most recent attempts that ended in a lease expiry, counted back to the last attempt that did
   * not, or to the job's last progress.
   */
  readonly expiredLeases: number
  /**
   * What was cancelled. A dead job with `"job"` has ended that way, and a running one will, unless it succeeds. `"run"`
   * means that a running job was resubmitted after the cancel, so its current run stops and its next run follows.
   */
  readonly cancel: "job" | "run" | undefined
  readonly parents: ParentSummary | undefined
  /** Identifies the job's dependents. It is `undefined` if the job has none. */
  readonly dependentsId: DependentsId | undefined
  /**
   * The tuid of the server that requested the job, if the job is a durable action: a side effect of that server's
   * handler.
   */
  readonly requester: Tuple.Tuple | undefined
  /** The recipient of the message that reports each end of the job. */
  readonly onEnd: ContinuationTarget | undefined
  readonly body: JobBody
}

/** Builds a body from encoded data. */
export const makeBody = (data: Uint8Array, next?: Uint8Array): JobBody => ({
  dataBytes: data.length,
  nextBytes: next === undefined ? -1 : next.length,
  bytes: next === undefined ? data : Bytes.concat(data, next)
})

export const sizeOf = (body: JobBody): number => body.dataBytes + Math.max(0, body.nextBytes)

const isInline = (body: JobBody): boolean => sizeOf(body) <= MAX_INLINE_BYTES

const isNumber = (value: unknown): value is number => typeof value === "number" && !Number.isNaN(value)

/** The fields that not every row has, by stored name. `encode` returns `undefined` to omit the field. */
const OPTIONAL_FIELDS: {
  readonly [name: string]: {
    readonly encode: (row: StoredJobRow) => unknown
    readonly isValid: (value: unknown) => boolean
  }
} = {
  identity: {
    encode: ({ identity }) => identity === "" ? undefined : identity,
    isValid: (value) => typeof value === "string"
  },
  earlierEnds: {
    encode: ({ earlierEnds }) => earlierEnds === 0 ? undefined : earlierEnds,
    isValid: (value) => isIntegerAtLeast(value, 1)
  },
  lane: {
    encode: ({ lane }) => lane === "new" ? undefined : lane,
    isValid: (value) => LANES.includes(value as Lane)
  },
  trace: {
    encode: ({ trace }) => trace === undefined ? undefined : encodeTraceContext(trace),
    isValid: (value) => decodeTraceContext(value) !== undefined
  },
  undecodableSince: {
    encode: ({ undecodableSince }) => undecodableSince,
    isValid: isNumber
  },
  progressAt: {
    encode: ({ progressAt }) => progressAt,
    isValid: isTime
  },
  expiredLeases: {
    encode: ({ expiredLeases }) => expiredLeases === 0 ? undefined : expiredLeases,
    isValid: (value) => isIntegerAtLeast(value, 1)
  },
  cancel: {
    encode: ({ cancel }) => cancel,
    isValid: (value) => value === "job" || value === "run"
  },
  failures: {
    encode: ({ failures }) => failures,
    isValid: isBytes
  },
  failedData: {
    encode: ({ failedData }) => failedData,
    isValid: isBytes
  },
  parents: {
    encode: ({ parents }) =>
      parents === undefined ? undefined : [parents.count, parents.remaining, parents.failsWithParent],
    isValid: (value) => {
      if (!Array.isArray(value) || value.length !== 3) return false
      const [count, remaining, failsWithParent] = value
      return isIntegerAtLeast(count, 1) && isIntegerAtLeast(remaining, 0) && typeof failsWithParent === "boolean"
    }
  },
  dependentsId: {
    encode: ({ dependentsId }) => dependentsId,
    isValid: (value) => isDependentsId(value)
  },
  requester: {
    encode: ({ requester }) => requester && Tuple.pack(requester),
    isValid: (value) => isBytes(value) && Result.isSuccess(Tuple.unpackResult(value))
  },
  onEnd: {
    encode: ({ onEnd }) => onEnd && encodeTarget(onEnd),
    isValid: (value) => decodeTarget(value) !== undefined
  },
  deathVersion: {
    encode: ({ deathVersion }) => deathVersion,
    isValid: isNumber
  },
  // `order` can be a placeholder that the commit replaces with its version. It must be last, because the commit looks
  // for it at the end of the row (`commitOrder.ts`).
  order: {
    encode: ({ order }) => order,
    isValid: (value) => isBytes(value) && value.length === ORDER_BYTES && value.some((byte) => byte !== 0xff)
  }
}

/** Returns whether an untrusted decoded value is a `DependentsId`. */
const isDependentsId = (value: unknown): value is DependentsId =>
  Array.isArray(value) && value.length === 2 && value.every((part) => isIntegerAtLeast(part, 0))

const decodeParentSummary = (value: readonly [number, number, boolean] | undefined): ParentSummary | undefined =>
  value === undefined ? undefined : { count: value[0], remaining: value[1], failsWithParent: value[2] }

const OPTIONAL_FIELD_ENCODERS = Object.entries(OPTIONAL_FIELDS).map(([name, { encode }]) => ({ name, encode }))

/** Returns the optional fields as a flat list of alternating names and values. */
const encodeOptionalFields = (row: StoredJobRow): ReadonlyArray<unknown> => {
  const optional: Array<unknown> = []
  for (const { name, encode } of OPTIONAL_FIELD_ENCODERS) {
    const value = encode(row)
    if (value !== undefined) optional.push(name, value)
  }
  return optional
}

const encodeRow = (row: StoredJobRow): Uint8Array =>
  packValue([
    FORMAT,
    STATES.indexOf(row.state),
    row.token ?? null,
    row.priority,
    row.scheduledAt,
    row.sequence,
    row.resubmit === undefined ? null : [row.resubmit.scheduledAt ?? null, row.resubmit.identity],
    row.attempts,
    row.concurrencyKey === undefined ? null : Tuple.pack([row.concurrencyKey]),
    row.addedAt,
    row.endedAt,
    row.revision,
    truncateError(row.error),
    row.body.dataBytes,
    row.body.nextBytes,
    isInline(row.body) ? row.body.bytes : null,
    encodeOptionalFields(row)
  ])

const isIntegerAtLeast = (value: unknown, min: number): value is number =>
  Number.isSafeInteger(value) && (value as number) >= min
const isNumberOrNull = (value: unknown): boolean => value === null || isNumber(value)
const isResubmitRequest = (value: unknown): boolean =>
  Array.isArray(value) && value.length === 2 && isNumberOrNull(value[0]) && typeof value[1] === "string"

/** Validators for the fixed fields of a row, in stored order. `FIELD` names the positions. */
const FIELD_VALIDATORS: ReadonlyArray<(value: any) => boolean> = [
  (format) => format === FORMAT,
  (state) => isIntegerAtLeast(state, 0) && state < STATES.length,
  (token) => token === null || isBytes(token),
  (priority) => Number.isSafeInteger(priority),
  isNumber,
  (sequence) => isIntegerAtLeast(sequence, 0),
  (resubmit) => resubmit === null || isResubmitRequest(resubmit),
  (attempts) => isIntegerAtLeast(attempts, 0),
  (key) => key === null || (isBytes(key) && decodeConcurrencyKey(key) !== undefined),
  isNumber,
  isNumber,
  (revision) => isIntegerAtLeast(revision, 0),
  (error) => typeof error === "string",
  (dataBytes) => isIntegerAtLeast(dataBytes, 0),
  (nextBytes) => isIntegerAtLeast(nextBytes, -1),
  (bytes) => bytes === null || isBytes(bytes)
]

/** The position of each fixed field in a stored row. */
const FIELD = {
  format: 0,
  state: 1,
  token: 2,
  priority: 3,
  scheduledAt: 4,
  sequence: 5,
  resubmit: 6,
  attempts: 7,
  concurrencyKey: 8,
  addedAt: 9,
  endedAt: 10,
  revision: 11,
  error: 12,
  dataBytes: 13,
  nextBytes: 14,
  bytes: 15
} as const

const RUNNING = STATES.indexOf("running")

/**
 * Decodes the optional fields, or returns `undefined` if they are malformed. It ignores what a later release may add:
 * fields with other names, and fields after the list.
 */
const decodeOptionalFields = (fields: ReadonlyArray<unknown>): Record<string, any> | undefined => {
  const optional: Record<string, any> = {}
  const pairs = fields[FIELD_VALIDATORS.length]
  if (!Array.isArray(pairs) || pairs.length % 2 === 1) return undefined
  for (let i = 0; i < pairs.length; i += 2) {
    const name: unknown = pairs[i]
    if (typeof name !== "string") return undefined
    if (!Object.hasOwn(OPTIONAL_FIELDS, name)) continue
    if (!OPTIONAL_FIELDS[name]!.isValid(pairs[i + 1])) return undefined
    optional[name] = pairs[i + 1]
  }
  return optional
}

const isRow = (fields: unknown): fields is ReadonlyArray<any> => {
  if (!Array.isArray(fields) || !FIELD_VALIDATORS.every((isValid, i) => isValid(fields[i]))) return false
  const isRunning = fields[FIELD.state] === RUNNING
  const hasToken = fields[FIELD.token] !== null
  if (isRunning !== hasToken) return false
  const inline = fields[FIELD.bytes]
  return inline === null || inline.length === fields[FIELD.dataBytes] + Math.max(0, fields[FIELD.nextBytes])
}

/** Decodes a concurrency key. Returns `undefined` if it is malformed or too long to be part of a store key. */
const decodeConcurrencyKey = (packed: Uint8Array): Tuple.Element | undefined => {
  if (packed.length > ID_LIMIT_BYTES) return undefined
  const key = Tuple.unpackResult(packed)
  return Result.isSuccess(key) && key.success.length === 1 ? key.success[0] : undefined
}

/** Decodes a row. Returns `undefined` if it is damaged. */
export const decodeRow = (bytes: Uint8Array): StoredJobRow | undefined => {
  const unpacked = unpackZeroCopy(bytes)
  const fields = Result.isSuccess(unpacked) ? unpacked.success : undefined
  if (!isRow(fields)) return undefined
  const optional = decodeOptionalFields(fields)
  if (optional === undefined) return undefined
  const resubmit = fields[FIELD.resubmit]
  return {
    identity: optional.identity ?? "",
    earlierEnds: optional.earlierEnds ?? 0,
    state: STATES[fields[FIELD.state] as number]!,
    token: fields[FIELD.token] ?? undefined,
    lane: optional.lane ?? "new",
    priority: fields[FIELD.priority],
    scheduledAt: fields[FIELD.scheduledAt],
    sequence: fields[FIELD.sequence],
    resubmit: resubmit === null ? undefined : { scheduledAt: resubmit[0] ?? undefined, identity: resubmit[1] },
    attempts: fields[FIELD.attempts],
    failures: optional.failures,
    failedData: optional.failedData,
    concurrencyKey: fields[FIELD.concurrencyKey] === null
      ? undefined
      : decodeConcurrencyKey(fields[FIELD.concurrencyKey]),
    addedAt: fields[FIELD.addedAt],
    endedAt: fields[FIELD.endedAt],
    deathVersion: optional.deathVersion,
    revision: fields[FIELD.revision],
    error: fields[FIELD.error],
    order: optional.order,
    trace: decodeTraceContext(optional.trace),
    undecodableSince: optional.undecodableSince,
    progressAt: optional.progressAt,
    expiredLeases: optional.expiredLeases ?? 0,
    cancel: optional.cancel,
    parents: decodeParentSummary(optional.parents),
    dependentsId: optional.dependentsId,
    requester: optional.requester && Tuple.unpack(optional.requester),
    onEnd: decodeTarget(optional.onEnd),
    body: {
      dataBytes: fields[FIELD.dataBytes],
      nextBytes: fields[FIELD.nextBytes],
      bytes: fields[FIELD.bytes] ?? undefined
    }
  }
}

export const JobRows = Table.make(JobType, JOB_ROWS, {
  key: [ID],
  value: Value.custom(encodeRow, decodeRow),
  about: "The job row: state, attempts, fencing token, data and the recipient of its continuation."
})

export const JobChunks = Table.make(JobType, "chunk", {
  key: [ID],
  value: Value.chunked(Value.bytes),
  about: "Data of more than 1,000 bytes."
})

/**
 * Returns the keys of a job's chunks. Reading and clearing them one by one avoids a key range, because a transaction
 * that is part of the application's own SQL transaction may not be able to depend on a range.
 */
export const chunkKeys = (keys: JobKeys, id: Tuple.Element, body: JobBody): ReadonlyArray<Uint8Array> => {
  if (isInline(body)) return []
  const key = JobChunks.of(keys).pack([id])
  const count = Chunks.countChunks(sizeOf(body))
  return Array.from({ length: count }, (_, index) => Chunks.chunkKey(key, index + 1, count))
}

/** Returns the concurrency key of a damaged row, if that field can still be decoded. */
export const salvageConcurrencyKey = (bytes: Uint8Array): Tuple.Element | undefined => {
  const fields = Result.getOrUndefined(unpackZeroCopy(bytes))
  return Array.isArray(fields) && fields[FIELD.format] === FORMAT && isBytes(fields[FIELD.concurrencyKey])
    ? decodeConcurrencyKey(fields[FIELD.concurrencyKey])
    : undefined
}

/** Returns the continuation of a damaged row, if the row still shows its recipient and that the job has not ended. */
export const salvageContinuation = (bytes: Uint8Array): Pick<StoredJobRow, "onEnd" | "requester" | "trace"> => {
  const fields = Result.getOrUndefined(unpackZeroCopy(bytes))
  const isActive = Array.isArray(fields) &&
    (fields[FIELD.state] === RUNNING || fields[FIELD.state] === STATES.indexOf("pending"))
  const pairs: unknown = isActive ? fields[FIELD_VALIDATORS.length] : undefined
  const field = (name: string): unknown =>
    Array.isArray(pairs) && pairs.includes(name) ? pairs[pairs.indexOf(name) + 1] : undefined
  const onEnd = decodeTarget(field("onEnd"))
  return { onEnd, requester: field("requester") === undefined ? undefined : onEnd?.tuid, trace: undefined }
}

/** Writes a row, and its chunks if the data changed. If `after` is `undefined`, clears the row and its chunks. */
export const writeRow = (
  tx: Attempt,
  keys: JobKeys,
  id: Tuple.Element,
  before: StoredJobRow | undefined,
  after: StoredJobRow | undefined
): void => {
  if (before !== undefined && before.body !== after?.body) {
    for (const key of chunkKeys(keys, id, before.body)) tx.clear(key)
  }
  if (after === undefined) return removeRow(tx, keys.job(id))
  tx.set(keys.job(id), JobRows.value.encode(after))
  if (isPlaceholder(after.order)) stampRow(tx, keys.job(id))
  if (before?.body !== after.body && !isInline(after.body)) JobChunks.of(keys).set(tx, [id], after.body.bytes!)
}

/** The encoded data of a job and, if present, of its next run. */
export interface JobData {
  readonly data: Uint8Array
  readonly next: Uint8Array | undefined
}

/** Returns a job's data, reading its chunks if necessary. `row` must have been read in the same transaction. */
export const readData = (
  tx: Attempt,
  keys: JobKeys,
  id: Tuple.Element,
  row: StoredJobRow
): Effect.Effect<JobData> => {
  const { bytes, dataBytes, nextBytes } = row.body
  const split = (combined: Uint8Array): JobData => ({
    data: Bytes.readonlySlice(combined, 0, dataBytes),
    next: nextBytes === -1 ? undefined : Bytes.readonlySlice(combined, dataBytes, dataBytes + nextBytes)
  })
  if (bytes !== undefined) return Effect.succeed(split(bytes))
  // The chunks change only together with the row, so they need no read conflict of their own.
  const chunks = allReads(chunkKeys(keys, id, row.body).map((key) => tx.get(key, "snapshot")))
  return Effect.map(chunks, (all) => split(Bytes.concatAll(all.every(isBytes) ? all : [])))
}
