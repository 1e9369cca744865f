/**
 * Encodes the row of a server's _agenda_ (`agenda.ts`), which says when the server needs attention although no message
 * arrives. The cost of a call grows with the number of its keys, so three things share this one row:
 *
 * - the _alarm_: the time at which a host must check the server's timers
 * - the _expiry alarm_: the time at which the stored record of a waiting caller can have expired
 * - the timers, if they are few and small. Otherwise the agenda is _split_, and they get rows of their own
 *
 * The row is a head of fixed length, followed by the timers as MessagePack.
 */
import * as Result from "effect/Result"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { packValue, unpackZeroCopy } from "../../../base/encoding/codec.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import { isTime } from "../../../store/table/limits.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { RowEncoder } from "../../../store/transaction/attempt/overlay.ts"
import { decodePosition, encodePosition, isRecurrence, type StoredTimer } from "./timerRows.ts"

/** A timer that has fired for the last time, and whose message has not been handled. */
export type FiredTimer = Pick<StoredTimer, "id" | "generation">

export interface AgendaRow {
  /** Whether the timers and their count have rows of their own. If so, this row holds none of them. */
  readonly isSplit: boolean
  /** Whether the alarm has fired, and the server has yet to check its timers and set the alarm again. */
  readonly hasAlarmFired: boolean
  /** The alarm, until it fires. Hosts find it in an index that lists a definition's servers by this time. */
  readonly indexedMillis: number | undefined
  /** The expiry alarm. It also has an entry in an index. */
  readonly expiryMillis: number | undefined
  /** The time until which a split agenda that is in use stays split, or 0. It keeps the form from changing often. */
  readonly splitUntilMillis: number
  /** In the order in which they fire. */
  readonly timers: ReadonlyArray<StoredTimer>
  readonly fired: ReadonlyArray<FiredTimer>
}

export const EMPTY: AgendaRow = {
  isSplit: false,
  hasAlarmFired: false,
  indexedMillis: undefined,
  expiryMillis: undefined,
  splitUntilMillis: 0,
  timers: [],
  fired: []
}

/** The positions in the row. `timerCount` is for the SQL view of the servers (`backend/postgres/sql/views.ts`). */
const OFFSET = {
  isSplit: 0,
  hasAlarmFired: 1,
  hasAlarm: 2,
  hasExpiry: 3,
  indexedMillis: 5,
  expiryMillis: 13,
  splitUntilMillis: 21,
  timerCount: 29,
  bodyLength: 30,
  body: 34
}

/** Maximum size of the row without its key. */
export const MAX_VALUE_BYTES = 1_200

/** Maximum number of timers in the row, including the fired ones. Every change of the row writes them all. */
export const MAX_PACKED_TIMERS = 4

/** Above about this size, with its key, PostgreSQL compresses a row or stores it out of line. */
const MAX_ROW_BYTES = 1_800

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
  headBytes.fill(0)
  head.setUint8(OFFSET.isSplit, row.isSplit ? 1 : 0)
  head.setUint8(OFFSET.hasAlarmFired, row.hasAlarmFired ? 1 : 0)
  head.setUint8(OFFSET.hasAlarm, row.indexedMillis === undefined ? 0 : 1)
  head.setFloat64(OFFSET.indexedMillis, row.indexedMillis ?? 0)
  head.setUint8(OFFSET.hasExpiry, row.expiryMillis === undefined ? 0 : 1)
  head.setFloat64(OFFSET.expiryMillis, row.expiryMillis ?? 0)
  head.setFloat64(OFFSET.splitUntilMillis, row.splitUntilMillis)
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
  const expiryMillis = head.getFloat64(OFFSET.expiryMillis)
  const splitUntilMillis = head.getFloat64(OFFSET.splitUntilMillis)
  if (contents === undefined || !isTime(indexedMillis) || !isTime(expiryMillis) || !isTime(splitUntilMillis)) {
    return undefined
  }
  const isSplit = head.getUint8(OFFSET.isSplit) !== 0
  if (isSplit && bodyLength > 0) return undefined
  return {
    isSplit,
    hasAlarmFired: head.getUint8(OFFSET.hasAlarmFired) !== 0,
    indexedMillis: head.getUint8(OFFSET.hasAlarm) === 0 ? undefined : indexedMillis,
    expiryMillis: head.getUint8(OFFSET.hasExpiry) === 0 ? undefined : expiryMillis,
    splitUntilMillis,
    timers: contents.timers,
    fired: contents.fired
  }
}

export const Agendas = Table.make(ServerSpace, "agenda", {
  key: [],
  value: Value.custom(encode, decode),
  about: "The due times of the server's alarms. Unless the agenda is split, also the timers.",
  isHot: true
})

/** A damaged row counts as split, so that it hides no timer that has rows of its own. */
export const DAMAGED: AgendaRow = { ...EMPTY, isSplit: true }

export const toRow = (bytes: Uint8Array | undefined): AgendaRow =>
  bytes === undefined ? EMPTY : decode(bytes) ?? DAMAGED

/** Returns the time at which a server's alarm is due. Time 0 is overdue on any clock. */
export const alarmOf = (row: AgendaRow): number | undefined => row.hasAlarmFired ? 0 : row.indexedMillis

/** Returns whether background work will visit the server. */
export const hasAnyAlarm = (row: AgendaRow): boolean => alarmOf(row) !== undefined || row.expiryMillis !== undefined

export const decodeAlarm = (bytes: Uint8Array | undefined): number | undefined => alarmOf(toRow(bytes))

/** Returns whether a row is an empty agenda, which need not be stored. */
export const isEmpty = (row: AgendaRow): boolean =>
  !row.isSplit && !hasAnyAlarm(row) && row.timers.length + row.fired.length === 0

/** Returns whether a row can hold its timers. */
export const fits = (row: AgendaRow, key: Uint8Array): boolean => {
  const count = row.timers.length + row.fired.length
  if (count === 0) return true
  const limit = Math.min(MAX_VALUE_BYTES, MAX_ROW_BYTES - 1 - key.length)
  return count <= MAX_PACKED_TIMERS && (maxBytes(row) <= limit || encode(row).length <= limit)
}

/**
 * Adding these zeros atomically to the row deletes everything after its alarms, because an atomic addition cuts or pads
 * a value to the length of its operand. `kill`, which deletes a server, thus drops the timers without reading the row.
 * The fields that were cut off decode as zeros.
 */
export const KEEP_ONLY_ALARM = new Uint8Array(OFFSET.splitUntilMillis)
