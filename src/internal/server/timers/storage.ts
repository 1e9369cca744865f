/**
 * Where the timers of a server lie, and what a row says.
 *
 * ```
 * <server> "timer" <due> <version> <index> <mark> <piece>   a timer in the order of its time, in pieces where it is long
 *          "timerId" <id>                             where the timer of an id lies, or that its message is on its way
 *          "timerCount"                               how many there are
 *          "alarm"                                    of a hosted server: when its definition's index wakes it
 * ```
 *
 * 1. `version` is the read version of the transaction that set the timer, `index` its number there: of two timers with one
 *    time the one that was set first comes first, whatever clocks say. Transactions that read one version tell theirs
 *    apart by the mark.
 * 2. The row of an id has a mark that no other setting of it has. A timer's message carries the mark: it counts only while
 *    the row of its id has it (rule T3). The mark of a timer that has sent its only message stays until that is handled.
 */
import * as Result from "effect/Result"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { isTime, CHUNK_BYTES } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import type { ServerKeys } from "../storage/layout.ts"

const FORMAT = 1

/** When a timer comes again, as it is stored; `undefined` of one that comes once. */
export type TimerRecurrence =
  | { readonly every: number; readonly first: number; readonly missed: MissedOccurrencePolicy }
  | { readonly cron: string; readonly timeZone: string; readonly missed: MissedOccurrencePolicy }

/** What becomes of ticks that passed while nobody ran the server: the latest is made up for, or none. */
export type MissedOccurrencePolicy = "latest" | "skip"

/** Where a timer lies among those of its server (1). */
export interface TimerPosition {
  readonly due: number
  readonly version: number | bigint
  readonly index: number
}

/** A timer. */
export interface StoredTimer extends TimerPosition {
  readonly id: string
  readonly generation: Uint8Array
  readonly recurrence: TimerRecurrence | undefined
  /** Its message, as it was sent when the timer was set. */
  readonly message: Uint8Array
}

/** A timer, and the keys of its pieces. */
export interface TimerRow {
  /** Absent where the row cannot be read: it is cleared and told of. */
  readonly timer: StoredTimer | undefined
  readonly due: number
  readonly keys: ReadonlyArray<Uint8Array>
}

const timerPrefix = (keys: ServerKeys, { due, index, version }: TimerPosition, generation: Uint8Array): Uint8Array =>
  Tuple.pack([due, version, index, generation], keys.timers)

const encodeRecurrence = (recurrence: TimerRecurrence | undefined) =>
  recurrence === undefined
    ? null
    : "every" in recurrence
    ? ["every", recurrence.every, recurrence.first, recurrence.missed]
    : ["cron", recurrence.cron, recurrence.timeZone, recurrence.missed]

const decodeRecurrence = (data: unknown): TimerRecurrence | undefined | "unknown" => {
  if (data === null) return undefined
  if (!Array.isArray(data)) return "unknown"
  const [kind, a, b, missed] = data as Array<unknown>
  if (missed !== "latest" && missed !== "skip") return "unknown"
  if (kind === "every" && typeof a === "number" && a > 0 && isTime(b)) return { every: a, first: b, missed }
  if (kind === "cron" && typeof a === "string" && typeof b === "string") return { cron: a, timeZone: b, missed }
  return "unknown"
}

/** Writes a timer. */
export const write = (tx: Attempt, keys: ServerKeys, timer: StoredTimer): void => {
  const { id, generation, message, recurrence } = timer
  const bytes = packValue([FORMAT, id, generation, encodeRecurrence(recurrence), message])
  const prefix = timerPrefix(keys, timer, generation)
  for (let chunk = 0; chunk * CHUNK_BYTES < bytes.length; chunk++) {
    tx.set(Tuple.pack([chunk], prefix), Bytes.readonlySlice(bytes, chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES))
  }
}

/** Clears a timer's row, however many pieces it has. */
export const clear = (tx: Attempt, keys: ServerKeys, position: TimerPosition, generation: Uint8Array): void => {
  const begin = timerPrefix(keys, position, generation)
  tx.clearRange(begin, Ranges.endOf(begin))
}

/** What a key says of its timer. */
interface TimerKey extends TimerPosition {
  readonly generation: Uint8Array
}

/** The place that a key says; `undefined` for a key that is none of ours. */
const decodeTimerKey = (keys: ServerKeys, key: Uint8Array): TimerKey | undefined => {
  const elements = Result.getOrUndefined(Tuple.unpackResult(key, keys.timers.length))
  if (elements?.length !== 5) return undefined
  const [due, version, index, generation] = elements
  if (typeof due !== "number" || typeof index !== "number" || !(generation instanceof Uint8Array)) return undefined
  return typeof version === "number" || typeof version === "bigint" ? { due, version, index, generation } : undefined
}

const isSameTimer = (a: TimerKey, b: TimerKey | undefined): boolean =>
  b !== undefined && a.due === b.due && a.index === b.index && Tuple.equalsBytes(a.generation, b.generation)

/** The timers of rows in order; the last one, of which pieces may follow, only when `isEnd`. */
export const assemble = (keys: ServerKeys, rows: ReadonlyArray<KeyValue>, isEnd: boolean): ReadonlyArray<TimerRow> => {
  const timers: Array<TimerRow> = []
  for (let start = 0; start < rows.length;) {
    const position = decodeTimerKey(keys, rows[start]!.key)
    let end = start + 1
    if (position !== undefined) { while (end < rows.length && isSameTimer(position, decodeTimerKey(keys, rows[end]!.key))) end++ }
    if (end === rows.length && !isEnd && start > 0) break
    const chunks = rows.slice(start, end)
    timers.push({
      timer: position && decodeTimer(position, Bytes.concatAll(chunks.map((row) => row.value))),
      due: position?.due ?? -Infinity,
      keys: chunks.map((row) => row.key)
    })
    start = end
  }
  return timers
}

const decodeTimer = ({ due, index, version }: TimerPosition, bytes: Uint8Array): StoredTimer | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !isTime(due)) return undefined
  const [, id, generation, encodedRecurrence, message] = data as Array<unknown>
  const recurrence = decodeRecurrence(encodedRecurrence)
  if (typeof id !== "string" || !(generation instanceof Uint8Array) || !(message instanceof Uint8Array)) return undefined
  return recurrence === "unknown" ? undefined : { due, version, index, id, generation, recurrence, message }
}

/** What the store says of an id: the mark of its setting, and where its timer lies, if it has not sent its last message. */
export interface TimerIdRecord {
  readonly generation: Uint8Array
  readonly position: TimerPosition | undefined
}

export const idKey = (keys: ServerKeys, id: string): Uint8Array => Tuple.pack([id], keys.timerIds)

/** The bytes of an id's row. */
export const encodeIdRecord = ({ generation, position }: TimerIdRecord): Uint8Array =>
  packValue([
    FORMAT,
    generation,
    // a version of 64 bits is more than a number holds
    position === undefined ? null : [position.due, String(position.version), position.index]
  ])

/** What an id's row says; what cannot be read says that there is no timer. */
export const decodeIdRecord = (bytes: Uint8Array | undefined): TimerIdRecord | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !(data[1] instanceof Uint8Array)) return undefined
  const [, generation, position] = data as [unknown, Uint8Array, unknown]
  if (!Array.isArray(position)) return { generation, position: undefined }
  const [due, version, index] = position as Array<unknown>
  const isValid = isTime(due) && typeof index === "number" && typeof version === "string" && /^\d{1,20}$/.test(version)
  return { generation, position: isValid ? { due, version: BigInt(version), index } : undefined }
}
