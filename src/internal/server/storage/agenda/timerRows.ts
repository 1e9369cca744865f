/**
 * The rows of a server's timers. A server keeps a few small timers in one row, its _agenda_ (`agenda/agenda.ts`). When
 * they no longer fit there, the agenda is _split_, and each timer gets two rows here: one in `Timers`, by due time, for
 * firing, and an _id record_ in `TimerIds`, by which it is replaced or cancelled. Only `TimerMessageKeys` is used
 * before a split too.
 *
 * A timer fires by adding a message to the queue. If it is cancelled or replaced while that message waits, the message
 * must not be handled. Each setting of a timer therefore has a unique token, its _generation_.
 *
 * 1. Timers with the same due time sort in the order in which they were set, regardless of clocks. For that, the key
 *    has a `version`, which is normally the read version of the transaction that set the timer, and a counter within
 *    that transaction, `index`. The generation distinguishes timers of transactions with the same version.
 * 2. A timer's message carries the generation, and is valid only while the id record still has it. After a timer's last
 *    firing, the id record therefore stays until the message is handled.
 */
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../../Tuple.ts"
import { packValue, unpackValue } from "../../../base/encoding/codec.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import type { CronSource } from "../../../base/recurrence/cronExpression.ts"
import type { MissedPolicy } from "../../../base/recurrence/missed.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import { isTime } from "../../../store/table/limits.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"

const FORMAT = 1

type Keys = Table.Instance<typeof ServerSpace>

/** The sort position of a timer among its server's timers. */
interface TimerPosition {
  readonly due: number
  readonly version: number | bigint
  readonly index: number
}

/** The record stored under a timer's id. `position` is `undefined` once the timer has fired for the last time. */
export interface TimerIdRecord {
  readonly generation: Uint8Array
  readonly position: TimerPosition & { readonly chunkCount: number; readonly repeats: boolean } | undefined
}

/**
 * The stored schedule of a repeating timer. An interval timer is due at `first` plus multiples of `every`. Its firings
 * are numbered from the time `start`.
 */
export type TimerRecurrence =
  & ({ readonly every: number; readonly first: number; readonly start: number } | CronSource)
  & { readonly missed: MissedPolicy }

export interface StoredTimer extends TimerPosition {
  readonly id: string
  readonly generation: Uint8Array
  readonly recurrence: TimerRecurrence | undefined
  /**
   * The message envelope, as encoded when the timer was set. The ids of the timer's messages derive from the envelope's
   * id.
   */
  readonly message: Uint8Array
}

/** A timer and the keys of its chunks. */
export interface TimerRow {
  /** `undefined` if the row cannot be decoded. Such a row is deleted with a warning when it is due. */
  readonly timer: StoredTimer | undefined
  readonly due: number
  readonly keys: ReadonlyArray<Uint8Array>
}

/** Checks a stored schedule. The rest of a cron schedule is checked when the expression is parsed. */
export const isRecurrence = (data: any): data is TimerRecurrence => {
  if (!Predicate.isObject(data)) return false
  if (data.missed !== "latest" && data.missed !== "skip") return false
  if ("every" in data) {
    return typeof data.every === "number" && data.every > 0 && isTime(data.first) && isTime(data.start)
  }
  return typeof data.cron === "string" && typeof data.timeZone === "string"
}

const TimerValue = Value.fields(
  {
    id: Schema.String,
    generation: Schema.Uint8Array,
    recurrence: Schema.UndefinedOr(Schema.declare(isRecurrence)),
    message: Schema.Uint8Array
  },
  { format: FORMAT }
)

const versionElement = Key.kind<number | bigint>((element) =>
  typeof element === "number" || typeof element === "bigint"
)

export const Timers = Table.make(ServerSpace, "timer", {
  key: [Key.number("due time"), versionElement("version"), Key.number("index"), Key.bytes("generation")],
  value: Value.chunked(TimerValue),
  about: "The timers of a split agenda, in order of due time."
})

export const TimerCount = Table.make(ServerSpace, "timerCount", {
  key: [],
  value: Value.counter,
  about: "The number of timers, if the agenda is split."
})

/** The version is a string, because 64 bits do not fit in a number. */
export const encodePosition = ({ due, index, version }: TimerPosition) => [due, String(version), index]

export const decodePosition = (data: unknown): TimerPosition | undefined => {
  if (!Array.isArray(data)) return undefined
  const [due, version, index] = data as Array<unknown>
  if (!isTime(due) || typeof index !== "number") return undefined
  if (typeof version !== "string" || !/^\d{1,20}$/.test(version)) return undefined
  return { due, version: BigInt(version), index }
}

const encodeIdRecord = ({ generation, position }: TimerIdRecord): Uint8Array =>
  packValue(
    position === undefined
      ? [FORMAT, generation]
      : [FORMAT, generation, encodePosition(position), position.chunkCount, position.repeats]
  )

const decodeIdRecord = (bytes: Uint8Array): TimerIdRecord | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !isBytes(data[1])) return undefined
  const [, generation, stored, chunkCount, repeats] = data
  const position = Chunks.isSuffix([1, chunkCount]) ? decodePosition(stored) : undefined
  return { generation, position: position && { ...position, chunkCount, repeats: repeats === true } }
}

/** A missing or damaged id record means that there is no timer. */
export const TimerIds = Table.make(ServerSpace, "timerId", {
  key: [Key.string("id")],
  value: Value.custom(encodeIdRecord, decodeIdRecord),
  about: "The id record of a timer in a split agenda: its generation and its position."
})

export const TimerMessageKeys = Table.make(ServerSpace, "timerMessage", {
  key: [Key.bytes("generation")],
  value: Value.bytes,
  about: "The key of a repeating timer's latest message, without the queue's prefix."
})

export const toIdRecord = (
  { due, generation, index, recurrence, version }: StoredTimer,
  chunkCount = 1
): TimerIdRecord => ({
  generation,
  position: { due, version, index, chunkCount, repeats: recurrence !== undefined }
})

export const toKey = ({ due, generation, index, version }: StoredTimer): TimerKey => [due, version, index, generation]

/** Orders timers like their keys. */
export const compare = (a: StoredTimer, b: StoredTimer): number =>
  a.due - b.due || Tuple.compareBytes(Tuple.pack(toKey(a)), Tuple.pack(toKey(b)))

const clearChunks = (tx: Attempt, keys: Keys, { generation, position }: TimerIdRecord): void => {
  if (position === undefined) return
  const { chunkCount, due, index, version } = position
  const key = Timers.of(keys).pack([due, version, index, generation])
  for (let number = 1; number <= chunkCount; number++) tx.clear(Chunks.chunkKey(key, number, chunkCount))
}

/** Writes the rows of a timer, in place of those of the previous timer with its id. */
export const write = (tx: Attempt, keys: Keys, timer: StoredTimer, previous: TimerIdRecord | undefined): void => {
  if (previous?.position === undefined) TimerCount.of(keys).add(tx, [], 1)
  else clearChunks(tx, keys, previous)
  const bytes = TimerValue.encode(timer)
  Chunks.write(tx, Timers.of(keys).pack(toKey(timer)), bytes)
  TimerIds.of(keys).set(tx, [timer.id], toIdRecord(timer, Chunks.countChunks(bytes.length)))
}

/**
 * Deletes the rows of a timer. With `keepsMessage`, its id record stays, so that its queued message is still valid (2).
 */
export const remove = (tx: Attempt, keys: Keys, id: string, record: TimerIdRecord, keepsMessage: boolean): void => {
  clearChunks(tx, keys, record)
  if (record.position !== undefined) TimerCount.of(keys).add(tx, [], -1)
  if (keepsMessage) TimerIds.of(keys).set(tx, [id], { generation: record.generation, position: undefined })
  else TimerIds.of(keys).clear(tx, [id])
}

/**
 * Forgets the latest message of a repeating timer (`timers/messages.ts`), unless the timer continues as generation
 * `next`.
 */
export const untrackMessage = (tx: Attempt, keys: Keys, record: TimerIdRecord | undefined, next?: Uint8Array): void => {
  if (record?.position?.repeats !== true) return
  const continues = next !== undefined && Tuple.equalsBytes(next, record.generation)
  if (!continues) TimerMessageKeys.of(keys).clear(tx, [record.generation])
}

type TimerKey = readonly [due: number, version: number | bigint, index: number, generation: Uint8Array]

export const toTimerRow = ({ chunkKeys, key, value }: Table.Row<TimerKey, Value.Of<typeof TimerValue>>): TimerRow => {
  const [due = -Infinity, version = 0, index = 0] = key ?? []
  return { timer: value && isTime(due) ? { due, version, index, ...value } : undefined, due, keys: chunkKeys! }
}
