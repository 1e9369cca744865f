/**
 * The row of a job: everything about it that a later operation of the same transaction must read, so it holds no
 * versionstamp (rule R4). Data lies in the row where it is short, in pieces beside it where it is long; then a change
 * that leaves the data alone does not write it again.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackOwn } from "../../encoding/codec.ts"
import { encodeTraceContext, decodeTraceContext, type TraceContext } from "../../telemetry/traceContext.ts"
import { CHUNK_BYTES } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { type DependentsId, type JobKeys, type State, STATES } from "../definition/layout.ts"
import { ID_LIMIT_BYTES } from "../definition/model.ts"

/** The first field of every row. */
const FORMAT = 1

/** Data up to here lies in the row: the rest of the row needs room below a value's limit, its last error above all. */
const MAX_INLINE_BYTES = 60_000

/** The last error of a job is kept so far: enough for a stack. */
const MAX_ERROR_LENGTH = 4_000

/** An error as it is kept: half a character, by the error itself or by the cut, has no stored form. */
export const truncateError = (error: string): string => error.slice(0, MAX_ERROR_LENGTH).toWellFormed()

/** Data of this run, and of the next one if a running job was resubmitted with other data; both packed. */
export interface JobBody {
  readonly dataBytes: number
  /** -1 when there is no data for the next run. */
  readonly nextBytes: number
  /** The one behind the other; `undefined` when they lie in pieces and were not read. */
  readonly bytes: Uint8Array | undefined
}

/** What a running job's creator asked for: another run after this one. */
export interface ResubmitRequest {
  readonly scheduledAt: number | undefined
}

/** The jobs that a job waits for. */
export interface ParentSummary {
  /** How many were named. */
  readonly count: number
  /** How many of them have not ended; 0 for a job that waits for none any more. */
  readonly remaining: number
  /** Whether the job dies when one of them does. */
  readonly failsWithParent: boolean
}

export interface StoredJobRow {
  readonly state: State
  /** Who holds the job: the fencing token. */
  readonly token: Uint8Array | undefined
  readonly priority: number
  readonly scheduledAt: number
  /** The job waits for a place of its key, outside the pending queue. */
  readonly isParked: boolean
  readonly resubmit: ResubmitRequest | undefined
  /** Runs that began since the job was added, resubmitted or requeued, but for those handed back. */
  readonly attempts: number
  /** What the limit of jobs that run together counts by. */
  readonly concurrencyKey: Tuple.Element | undefined
  readonly addedAt: number
  readonly endedAt: number
  /** Grows with each change of state or data. */
  readonly revision: number
  readonly error: string
  /** Where a job that was due at once stands among the others; `undefined` for one that is due at a time. */
  readonly order: number | undefined
  /** The span that the job was added in. */
  readonly trace: TraceContext | undefined
  /** When somebody first met data that he could not read; `undefined` once it was read, or is other data. */
  readonly undecodableSince: number | undefined
  /** How many runs in a row, up to the last one, ended by the silence of their holder. */
  readonly expiredLeases: number
  /** The job waits for a slot of its key, which is its time: it was due before. */
  readonly hasSlot: boolean
  readonly parents: ParentSummary | undefined
  /** Those who wait for this job; `undefined` when nobody does. */
  readonly dependentsId: DependentsId | undefined
  readonly body: JobBody
}

/** The body of new data. */
export const makeBody = (data: Uint8Array, next?: Uint8Array): JobBody => ({
  dataBytes: data.length,
  nextBytes: next === undefined ? -1 : next.length,
  bytes: next === undefined ? data : Bytes.concat(data, next)
})

const isInline = (body: JobBody): boolean => body.dataBytes + Math.max(0, body.nextBytes) <= MAX_INLINE_BYTES

const isNumber = (value: unknown): value is number => typeof value === "number" && !Number.isNaN(value)

/** What few rows have, by name: how it is written where a row has it, and read. */
const OPTIONAL_FIELDS: {
  readonly [name: string]: {
    readonly encode: (row: StoredJobRow) => unknown
    readonly isValid: (value: unknown) => boolean
  }
} = {
  order: {
    encode: ({ order }) => order,
    isValid: (value) => isIntegerAtLeast(value, 0)
  },
  trace: {
    encode: ({ trace }) => trace === undefined ? undefined : encodeTraceContext(trace),
    isValid: (value) => decodeTraceContext(value) !== undefined
  },
  undecodableSince: {
    encode: ({ undecodableSince }) => undecodableSince,
    isValid: isNumber
  },
  expiredLeases: {
    encode: ({ expiredLeases }) => expiredLeases === 0 ? undefined : expiredLeases,
    isValid: (value) => isIntegerAtLeast(value, 1)
  },
  hasSlot: {
    encode: ({ hasSlot }) => hasSlot ? true : undefined,
    isValid: (value) => value === true
  },
  parents: {
    encode: ({ parents }) => parents === undefined ? undefined : [parents.count, parents.remaining, parents.failsWithParent],
    isValid: (value) =>
      Array.isArray(value) && value.length === 3 && isIntegerAtLeast(value[0], 1) && isIntegerAtLeast(value[1], 0) &&
      typeof value[2] === "boolean"
  },
  dependentsId: {
    encode: ({ dependentsId }) => dependentsId,
    isValid: (value) => isDependentsId(value)
  }
}

/** Whether bytes that may come from anywhere name those who wait for a job. */
export const isDependentsId = (value: unknown): value is DependentsId =>
  Array.isArray(value) && value.length === 2 && value.every((part) => isIntegerAtLeast(part, 0))

const decodeParentSummary = (value: readonly [number, number, boolean] | undefined): ParentSummary | undefined =>
  value === undefined ? undefined : { count: value[0], remaining: value[1], failsWithParent: value[2] }

const OPTIONAL_FIELD_ENCODERS = Object.entries(OPTIONAL_FIELDS).map(([name, { encode }]) => ({ name, encode }))

/** Names and values, one after the other. */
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
    row.isParked,
    row.resubmit === undefined ? null : [row.resubmit.scheduledAt ?? null],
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

const isBytes = (value: unknown): value is Uint8Array => value instanceof Uint8Array
export const isIntegerAtLeast = (value: unknown, min: number): value is number =>
  Number.isSafeInteger(value) && (value as number) >= min
const isTime = (value: unknown): boolean => value === null || isNumber(value)

/** What the fields of a row are, in their order. */
const FIELD_VALIDATORS: ReadonlyArray<(value: any) => boolean> = [
  (format) => format === FORMAT,
  (state) => isIntegerAtLeast(state, 0) && state < STATES.length,
  (token) => token === null || isBytes(token),
  (priority) => Number.isSafeInteger(priority),
  isNumber,
  (isParked) => typeof isParked === "boolean",
  (resubmit) => resubmit === null || (Array.isArray(resubmit) && resubmit.length === 1 && isTime(resubmit[0])),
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

const CONCURRENCY_KEY_INDEX = 8
const RUNNING = STATES.indexOf("running")

/** What a row has besides: `undefined` where that is damaged. */
const decodeOptionalFields = (fields: ReadonlyArray<unknown>): Record<string, any> | undefined => {
  const optional: Record<string, any> = {}
  const pairs = fields[FIELD_VALIDATORS.length]
  if (fields.length !== FIELD_VALIDATORS.length + 1 || !Array.isArray(pairs) || pairs.length % 2 === 1) return undefined
  for (let i = 0; i < pairs.length; i += 2) {
    const name: unknown = pairs[i]
    if (typeof name !== "string" || !Object.hasOwn(OPTIONAL_FIELDS, name) || !OPTIONAL_FIELDS[name]!.isValid(pairs[i + 1])) return undefined
    optional[name] = pairs[i + 1]
  }
  return optional
}

const isRow = (fields: unknown): fields is ReadonlyArray<any> =>
  Array.isArray(fields) && FIELD_VALIDATORS.every((isValid, i) => isValid(fields[i])) &&
  (fields[1] === RUNNING) === (fields[2] !== null) && (!fields[5] || fields[8] !== null) &&
  (fields[15] === null || fields[15].length === fields[13] + Math.max(0, fields[14]))

/** The key that `maxRunningPerConcurrencyKey` counts by; `undefined` for bytes that are none, or that no key of the store could hold. */
const decodeConcurrencyKey = (packed: Uint8Array): Tuple.Element | undefined => {
  if (packed.length > ID_LIMIT_BYTES) return undefined
  const key = Tuple.unpackResult(packed)
  return Result.isSuccess(key) && key.success.length === 1 ? key.success[0] : undefined
}

/** A row, or `undefined` for damaged bytes. */
export const decodeRow = (bytes: Uint8Array): StoredJobRow | undefined => {
  const unpacked = unpackOwn(bytes)
  const fields = Result.isSuccess(unpacked) ? unpacked.success : undefined
  if (!isRow(fields)) return undefined
  const optional = decodeOptionalFields(fields)
  if (optional === undefined) return undefined
  return {
    state: STATES[fields[1] as number]!,
    token: fields[2] ?? undefined,
    priority: fields[3],
    scheduledAt: fields[4],
    isParked: fields[5],
    resubmit: fields[6] === null ? undefined : { scheduledAt: fields[6][0] ?? undefined },
    attempts: fields[7],
    concurrencyKey: fields[8] === null ? undefined : decodeConcurrencyKey(fields[8]),
    addedAt: fields[9],
    endedAt: fields[10],
    revision: fields[11],
    error: fields[12],
    order: optional.order,
    trace: decodeTraceContext(optional.trace),
    undecodableSince: optional.undecodableSince,
    expiredLeases: optional.expiredLeases ?? 0,
    hasSlot: optional.hasSlot ?? false,
    parents: decodeParentSummary(optional.parents),
    dependentsId: optional.dependentsId,
    body: { dataBytes: fields[13], nextBytes: fields[14], bytes: fields[15] ?? undefined }
  }
}

/** The concurrency key of a damaged row, if that much can still be read. */
export const salvageConcurrencyKey = (bytes: Uint8Array): Tuple.Element | undefined => {
  const fields = Result.getOrUndefined(unpackOwn(bytes))
  return Array.isArray(fields) && fields[0] === FORMAT && isBytes(fields[CONCURRENCY_KEY_INDEX])
    ? decodeConcurrencyKey(fields[CONCURRENCY_KEY_INDEX])
    : undefined
}

/** Writes a row, and its data where that changed; clears both without a row. */
export const writeRow = (
  tx: Attempt,
  keys: JobKeys,
  id: Tuple.Element,
  before: StoredJobRow | undefined,
  after: StoredJobRow | undefined
): void => {
  if (before !== undefined && before.body !== after?.body && !isInline(before.body)) {
    const { begin, end } = keys.chunkRange(id)
    tx.clearRange(begin, end)
  }
  if (after === undefined) return tx.clear(keys.job(id))
  tx.set(keys.job(id), encodeRow(after))
  if (before?.body === after.body || isInline(after.body)) return
  const bytes = after.body.bytes!
  for (let i = 0; i * CHUNK_BYTES < bytes.length; i++) {
    tx.set(keys.chunk(id, i), Bytes.part(bytes, i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES))
  }
}

/** The packed data of a job, and that of its next run if there is some. */
export interface JobData {
  readonly data: Uint8Array
  readonly next: Uint8Array | undefined
}

/** Reads the data of a row that this transaction has read. */
export const readData = (
  tx: Attempt,
  keys: JobKeys,
  id: Tuple.Element,
  row: StoredJobRow
): Effect.Effect<JobData> => {
  const { bytes, dataBytes, nextBytes } = row.body
  const split = (combined: Uint8Array): JobData => ({
    data: Bytes.part(combined, 0, dataBytes),
    next: nextBytes === -1 ? undefined : Bytes.part(combined, dataBytes, dataBytes + nextBytes)
  })
  if (bytes !== undefined) return Effect.succeed(split(bytes))
  const { begin, end } = keys.chunkRange(id)
  return Effect.map(tx.getRange(begin, end), (rows) => split(Bytes.concatAll(rows.map((row) => row.value))))
}
