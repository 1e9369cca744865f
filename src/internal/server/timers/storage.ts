/**
 * Key layout and encoding of a server's timers.
 *
 * ```
 * <server> "timer" <due> <version> <index> <generation> <i> <n>   a timer, as a chunked value
 *          "timerId" <id>                                         the id record: generation and position of the timer
 *          "timerMessage" <generation>                            see `storage/timerMessages.ts`
 *          "timerCount"                                           the number of timers
 *          "alarm"                                                due time of a hosted server's alarm
 * ```
 *
 * 1. `version` is the read version of the transaction that set the timer, and `index` is a user version of that
 *    transaction. Timers with the same due time therefore sort in the order in which they were set, regardless of
 *    clocks. The generation distinguishes timers of transactions with the same read version.
 * 2. Each time a timer is set, its id record gets a unique generation. The timer's message carries that generation and
 *    is valid only while the id record still has it (rule T3). After a timer's last firing, the id record stays until
 *    the message is handled.
 */
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import type { CronSource } from "../../recurrence/cronExpression.ts"
import type { MissedPolicy } from "../../recurrence/missed.ts"
import { isTime } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import * as Chunks from "../../transaction/chunks.ts"
import type { ServerKeys } from "../storage/layout.ts"
import * as TimerMessages from "../storage/timerMessages.ts"

const FORMAT = 1

/** The stored schedule of a repeating timer. */
export type TimerRecurrence =
  & ({ readonly every: number; readonly first: number } | CronSource)
  & { readonly missed: MissedPolicy }

/** The sort position of a timer among its server's timers (invariant 1). */
export interface TimerPosition {
  readonly due: number
  readonly version: number | bigint
  readonly index: number
}

export interface StoredTimer extends TimerPosition {
  readonly id: string
  readonly generation: Uint8Array
  readonly recurrence: TimerRecurrence | undefined
  /** The message envelope, as encoded when the timer was set. */
  readonly message: Uint8Array
}

/** A timer and the keys of its chunks. */
export interface TimerRow {
  /** `undefined` if the row cannot be decoded. Such a row is deleted with a warning when it is due. */
  readonly timer: StoredTimer | undefined
  readonly due: number
  readonly keys: ReadonlyArray<Uint8Array>
}

const timerKey = (keys: ServerKeys, { due, index, version }: TimerPosition, generation: Uint8Array): Uint8Array =>
  Tuple.pack([due, version, index, generation], keys.timers)

/** Checks a stored schedule. The rest of a cron schedule is checked when the expression is parsed. */
const isRecurrence = (data: any): data is TimerRecurrence =>
  Predicate.isObject(data) && (data.missed === "latest" || data.missed === "skip") &&
  ("every" in data
    ? typeof data.every === "number" && data.every > 0 && isTime(data.first)
    : typeof data.cron === "string" && typeof data.timeZone === "string")

export const write = (tx: Attempt, keys: ServerKeys, timer: StoredTimer): void => {
  const { id, generation, message, recurrence } = timer
  const bytes = packValue([FORMAT, id, generation, recurrence ?? null, message])
  Chunks.write(tx, timerKey(keys, timer, generation), bytes)
}

/** Deletes all chunks of a timer. */
export const clear = (tx: Attempt, keys: ServerKeys, position: TimerPosition, generation: Uint8Array): void =>
  Chunks.clear(tx, timerKey(keys, position, generation))

/** Deletes a timer that will not be written again. */
export const remove = (tx: Attempt, keys: ServerKeys, position: TimerPosition, generation: Uint8Array): void => {
  clear(tx, keys, position, generation)
  TimerMessages.clear(tx, keys, generation)
}

/** Returns `undefined` for a malformed key. */
const decodePosition = (keys: ServerKeys, key: Uint8Array): TimerPosition | undefined => {
  const elements = Result.getOrUndefined(Tuple.unpackResult(key, keys.timers.length))
  if (elements?.length !== 4) return undefined
  const [due, version, index, generation] = elements
  if (typeof due !== "number" || typeof index !== "number" || !(generation instanceof Uint8Array)) return undefined
  return typeof version === "number" || typeof version === "bigint" ? { due, version, index } : undefined
}

/** Joins ordered chunks into timers. See `Chunks.assemble` for `isEnd`. */
export const assemble = (keys: ServerKeys, rows: ReadonlyArray<KeyValue>, isEnd: boolean): ReadonlyArray<TimerRow> =>
  Chunks.assemble(rows, isEnd).map((value) => {
    const position = decodePosition(keys, Chunks.keyOf(value))
    return {
      timer: position && decodeTimer(position, Chunks.bytesIfIntact(value)),
      due: position?.due ?? -Infinity,
      keys: value.keys
    }
  })

const decodeTimer = ({ due, index, version }: TimerPosition, bytes: Uint8Array): StoredTimer | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !isTime(due)) return undefined
  const [, id, generation, recurrence, message] = data as Array<unknown>
  if (typeof id !== "string" || !(generation instanceof Uint8Array) || !(message instanceof Uint8Array)) {
    return undefined
  }
  return recurrence === null || isRecurrence(recurrence)
    ? { due, version, index, id, generation, recurrence: recurrence ?? undefined, message }
    : undefined
}

/** The record stored under a timer's id. `position` is `undefined` once the timer has fired for the last time. */
export interface TimerIdRecord {
  readonly generation: Uint8Array
  readonly position: TimerPosition | undefined
}

export const idKey = (keys: ServerKeys, id: string): Uint8Array => Tuple.pack([id], keys.timerIds)

export const encodeIdRecord = ({ generation, position }: TimerIdRecord): Uint8Array =>
  packValue([
    FORMAT,
    generation,
    // A 64-bit version does not fit in a number.
    position === undefined ? null : [position.due, String(position.version), position.index]
  ])

/** Decodes an id record. A missing or damaged record gives `undefined`, which means that there is no timer. */
export const decodeIdRecord = (bytes: Uint8Array | undefined): TimerIdRecord | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !(data[1] instanceof Uint8Array)) return undefined
  const [, generation, position] = data as [unknown, Uint8Array, unknown]
  if (!Array.isArray(position)) return { generation, position: undefined }
  const [due, version, index] = position as Array<unknown>
  const isValid = isTime(due) && typeof index === "number" && typeof version === "string" && /^\d{1,20}$/.test(version)
  return { generation, position: isValid ? { due, version: BigInt(version), index } : undefined }
}
