/**
 * The row of a server's agenda (`agenda.ts`): a head of fixed length, followed by the packed timers as MessagePack.
 *
 * The head begins with little-endian counters, so that a caller-managed transaction can change them by atomic addition, without a read
 * conflict. An addition pads or cuts the row to the length of its operand, and makes zeros of a missing row. Zeros are
 * therefore an empty agenda, and bytes after the timers are ignored.
 */
import * as Result from "effect/Result"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue, unpackZeroCopy } from "../../base/encoding/codec.ts"
import { isBytes } from "../../base/platform/realms.ts"
import { ServerSpace } from "../../queue/spaces.ts"
import { isTime } from "../../store/table/limits.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { RowEncoder } from "../../store/transaction/attempt/overlay.ts"
import { decodePosition, encodePosition, isRecurrence, type StoredTimer } from "../timers/storage.ts"

/** The fields that can be changed by atomic addition. */
export interface Requests {
  /** Above zero if the agenda is split, or a split was requested. */
  readonly splits: number
  /** Above zero if the alarm counts as overdue, so that the server's next turn checks its timers and sets it again. */
  readonly rechecks: number
}

/** A timer that has fired for the last time, and whose message has not been handled. */
export type FiredTimer = Pick<StoredTimer, "id" | "generation">

export interface AgendaRow extends Requests {
  /** The time of the server's entry in the alarm index. */
  readonly indexedMillis: number | undefined
  /** The time until which a split agenda stays split. It is zero until the contents of this row have moved out. */
  readonly splitUntilMillis: number
  /** The number of open and done idempotency records. */
  readonly recordCount: number
  /** In the order in which they fire. */
  readonly timers: ReadonlyArray<StoredTimer>
  readonly fired: ReadonlyArray<FiredTimer>
}

export const EMPTY: AgendaRow = {
  splits: 0,
  rechecks: 0,
  indexedMillis: undefined,
  splitUntilMillis: 0,
  recordCount: 0,
  timers: [],
  fired: []
}

/** The positions in the row. `timerCount` is for the SQL view of the servers (`backend/postgres/sql/views.ts`). */
const OFFSET = {
  splits: 0,
  rechecks: 4,
  hasAlarm: 8,
  indexedMillis: 9,
  splitUntilMillis: 17,
  recordCount: 25,
  timerCount: 29,
  bodyLength: 30,
  body: 34
}

/** Maximum size of the row without its key. It is part of the format, because a request cuts a longer row. */
export const MAX_VALUE_BYTES = 1_200

/** Maximum number of packed timers, including the fired ones. Every change of the row writes them all. */
export const MAX_PACKED_TIMERS = 4

/** Above about this size, with its key, PostgreSQL compresses a row or stores it out of line. */
const MAX_ROW_BYTES = 1_800

const LITTLE_ENDIAN = true

const NO_BYTES = new Uint8Array(0)

/** A scratch buffer for the head that is being encoded or decoded. */
const headBytes = new Uint8Array(OFFSET.body)
const head = new DataView(headBytes.buffer)

const encodeTimer = (timer: StoredTimer) => {
  const { generation, id, message, recurrence = null } = timer
  return [id, generation, encodePosition(timer), recurrence, message]
}

const encodeBody = ({ fired, timers }: AgendaRow): Uint8Array => {
  if (timers.length + fired.length === 0) return NO_BYTES
  return packValue([...timers.map(encodeTimer), ...fired.map(({ generation, id }) => [id, generation])])
}

const decodeBody = (body: Uint8Array): Pick<AgendaRow, "timers" | "fired"> | undefined => {
  if (body.length === 0) return EMPTY
  const entries = Result.getOrUndefined(unpackZeroCopy(body))
  if (!Array.isArray(entries) || !entries.every(Array.isArray)) return undefined
  const timers: Array<StoredTimer> = []
  const fired: Array<FiredTimer> = []
  for (const [id, generation, storedPosition, recurrence, message] of entries) {
    if (typeof id !== "string" || !id.isWellFormed() || !isBytes(generation)) return undefined
    if (storedPosition === undefined) {
      fired.push({ id, generation })
      continue
    }
    const position = decodePosition(storedPosition)
    if (position === undefined || !isBytes(message)) return undefined
    if (recurrence !== null && !isRecurrence(recurrence)) return undefined
    const { due, index, version } = position
    timers.push({ due, version, index, id, generation, recurrence: recurrence ?? undefined, message })
  }
  return { timers, fired }
}

const encode = (row: AgendaRow): Uint8Array => {
  const body = encodeBody(row)
  head.setUint32(OFFSET.splits, row.splits, LITTLE_ENDIAN)
  head.setUint32(OFFSET.rechecks, row.rechecks, LITTLE_ENDIAN)
  head.setUint8(OFFSET.hasAlarm, row.indexedMillis === undefined ? 0 : 1)
  head.setFloat64(OFFSET.indexedMillis, row.indexedMillis ?? 0)
  head.setFloat64(OFFSET.splitUntilMillis, row.splitUntilMillis)
  head.setUint32(OFFSET.recordCount, row.recordCount)
  head.setUint8(OFFSET.timerCount, row.timers.length)
  head.setUint32(OFFSET.bodyLength, body.length)
  return Bytes.concat(headBytes, body)
}

/** The most that a timer's position and the MessagePack headers add to its other fields. */
const TIMER_OVERHEAD_BYTES = 56

const maxTimerBytes = ({ generation, id, message, recurrence }: FiredTimer & Partial<StoredTimer>): number => {
  const recurrenceBytes = recurrence === undefined ? 0 : packValue(recurrence).length
  return TIMER_OVERHEAD_BYTES + Buffer.byteLength(id) + generation.length + (message?.length ?? 0) + recurrenceBytes
}

const maxBytes = ({ fired, timers }: AgendaRow): number => {
  let bytes = OFFSET.body
  for (const timer of timers) bytes += maxTimerBytes(timer)
  for (const timer of fired) bytes += maxTimerBytes(timer)
  return bytes
}

export const ENCODER: RowEncoder<AgendaRow> = { encode, maxBytes }

const decode = (bytes: Uint8Array): AgendaRow | undefined => {
  if (bytes.length < OFFSET.body && bytes.length !== KEEP_ONLY_ALARM.length) return undefined
  for (let index = 0; index < OFFSET.body; index++) headBytes[index] = bytes[index] ?? 0
  const bodyLength = head.getUint32(OFFSET.bodyLength)
  const body = Bytes.readonlySlice(bytes, OFFSET.body, OFFSET.body + bodyLength)
  const contents = body.length === bodyLength ? decodeBody(body) : undefined
  const indexedMillis = head.getFloat64(OFFSET.indexedMillis)
  const splitUntilMillis = head.getFloat64(OFFSET.splitUntilMillis)
  if (contents === undefined || !isTime(indexedMillis) || !isTime(splitUntilMillis)) return undefined
  return {
    splits: head.getUint32(OFFSET.splits, LITTLE_ENDIAN),
    rechecks: head.getUint32(OFFSET.rechecks, LITTLE_ENDIAN),
    indexedMillis: head.getUint8(OFFSET.hasAlarm) === 0 ? undefined : indexedMillis,
    splitUntilMillis,
    recordCount: head.getUint32(OFFSET.recordCount),
    timers: contents.timers,
    fired: contents.fired
  }
}

export const Agendas = Table.make(ServerSpace, "agenda", {
  key: [],
  value: Value.custom(encode, decode),
  about:
    "The due time of the server's alarm. Unless the agenda is split, also the timers and the number of idempotency records.",
  isHot: true
})

export const RecordCount = Table.make(ServerSpace, "idemCount", {
  key: [],
  value: Value.counter,
  about: "The number of open and done idempotency records, if the agenda is split."
})

/** A damaged row counts as split, so that it hides no timer that has rows of its own. */
export const DAMAGED: AgendaRow = { ...EMPTY, splits: 1 }

export const toRow = (bytes: Uint8Array | undefined): AgendaRow =>
  bytes === undefined ? EMPTY : decode(bytes) ?? DAMAGED

/** Returns the time at which a server's alarm is due. Time 0 is overdue on any clock. */
export const alarmOf = (row: AgendaRow): number | undefined => row.rechecks > 0 ? 0 : row.indexedMillis

export const decodeAlarm = (bytes: Uint8Array | undefined): number | undefined => alarmOf(toRow(bytes))

/** Returns whether an agenda is split, and nothing has to move out of its row. */
export const isSplitComplete = (row: AgendaRow): boolean => row.splits > 0 && row.splitUntilMillis !== 0

/** Returns whether a row is an empty agenda, which need not be stored. */
export const isEmpty = ({ fired, indexedMillis, rechecks, recordCount, splits, timers }: AgendaRow): boolean =>
  indexedMillis === undefined && splits + rechecks + recordCount + timers.length + fired.length === 0

/** Returns the size that a row with timers may have under a key. */
const maxValueBytes = (key: Uint8Array): number => Math.min(MAX_VALUE_BYTES, MAX_ROW_BYTES - 1 - key.length)

/** Returns whether a row can hold its timers. */
export const fits = (row: AgendaRow, key: Uint8Array): boolean => {
  const count = row.timers.length + row.fired.length
  if (count === 0) return true
  const limit = maxValueBytes(key)
  return count <= MAX_PACKED_TIMERS && (maxBytes(row) <= limit || encode(row).length <= limit)
}

/**
 * Returns the operand that adds requests to a row. It must cut nothing off, so it covers any row that a concurrent
 * transaction can write, and the `stored` one, which can have been copied from a tenant with a shorter prefix.
 */
export const toOperand = (requests: Partial<Requests>, key: Uint8Array, stored: Uint8Array | undefined): Uint8Array => {
  const operand = new Uint8Array(Math.max(OFFSET.body, maxValueBytes(key), stored?.length ?? 0))
  operand.set(encode({ ...EMPTY, ...requests }))
  return operand
}

/** The operand that cuts a row off after its alarm. */
export const KEEP_ONLY_ALARM = new Uint8Array(OFFSET.splitUntilMillis)
