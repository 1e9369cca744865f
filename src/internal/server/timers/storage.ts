/**
 * The tables of a server's timers.
 *
 * 1. `version` is the read version of the transaction that set the timer, and `index` is a user version of that
 *    transaction. Timers with the same due time therefore sort in the order in which they were set, regardless of
 *    clocks. The generation distinguishes timers of transactions with the same read version.
 * 2. Each time a timer is set, its id record gets a unique generation. The timer's message carries that generation and
 *    is valid only while the id record still has it (rule T3). After a timer's last firing, the id record stays until
 *    the message is handled.
 */
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import type { CronSource } from "../../base/recurrence/cronExpression.ts"
import type { MissedPolicy } from "../../base/recurrence/missed.ts"
import { ServerSpace } from "../../queue/spaces.ts"
import type { TimerPosition } from "../../queue/timerIds.ts"
import * as Key from "../../store/table/key.ts"
import { isTime } from "../../store/table/limits.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import type { ServerKeys } from "../storage/layout.ts"
import * as TimerMessages from "./messages.ts"

const FORMAT = 1

/** The stored schedule of a repeating timer. */
export type TimerRecurrence =
  & ({ readonly every: number; readonly first: number } | CronSource)
  & { readonly missed: MissedPolicy }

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

/** Checks a stored schedule. The rest of a cron schedule is checked when the expression is parsed. */
const isRecurrence = (data: any): data is TimerRecurrence =>
  Predicate.isObject(data) && (data.missed === "latest" || data.missed === "skip") &&
  ("every" in data
    ? typeof data.every === "number" && data.every > 0 && isTime(data.first)
    : typeof data.cron === "string" && typeof data.timeZone === "string")

const TimerValue = Value.fields({
  id: Schema.String,
  generation: Schema.Uint8Array,
  recurrence: Schema.UndefinedOr(Schema.declare(isRecurrence)),
  message: Schema.Uint8Array
}, { format: FORMAT })

const version = Key.kind<number | bigint>((element) => typeof element === "number" || typeof element === "bigint")

export const Timers = Table.make(ServerSpace, "timer", {
  key: [Key.number("due time"), version("version"), Key.number("index"), Key.bytes("generation")],
  value: Value.chunked(TimerValue),
  about: "Timers, in order of due time."
})

export const TimerCount = Table.make(ServerSpace, "timerCount", {
  key: [],
  value: Value.counter,
  about: "The number of timers."
})

export const write = (tx: Attempt, keys: ServerKeys, timer: StoredTimer): void =>
  Timers.of(keys).set(tx, [timer.due, timer.version, timer.index, timer.generation], timer)

/** Deletes all chunks of a timer. */
export const clear = (
  tx: Attempt,
  keys: ServerKeys,
  { due, index, version }: TimerPosition,
  generation: Uint8Array
): void => Timers.of(keys).clear(tx, [due, version, index, generation])

/** Deletes a timer that will not be written again. */
export const remove = (tx: Attempt, keys: ServerKeys, position: TimerPosition, generation: Uint8Array): void => {
  clear(tx, keys, position, generation)
  TimerMessages.clear(tx, keys, generation)
}

type TimerKey = readonly [due: number, version: number | bigint, index: number, generation: Uint8Array]

export const toTimerRow = ({ chunkKeys, key, value }: Table.Row<TimerKey, Value.Of<typeof TimerValue>>): TimerRow => {
  const [due = -Infinity, version = 0, index = 0] = key ?? []
  return { timer: value && isTime(due) ? { due, version, index, ...value } : undefined, due, keys: chunkKeys! }
}
