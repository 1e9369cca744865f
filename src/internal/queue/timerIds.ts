/** The id records of timers, which decide whether a timer's message is valid (`server/timers/storage.ts`, invariant 2). */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../Tuple.ts"
import { packValue, unpackValue } from "../base/encoding/codec.ts"
import { isBytes } from "../base/runtime/realms.ts"
import * as Key from "../store/table/key.ts"
import { isTime } from "../store/table/limits.ts"
import * as Table from "../store/table/table.ts"
import * as Value from "../store/table/value.ts"
import type { Attempt } from "../store/transaction/attempt.ts"
import type { Envelope } from "./envelope.ts"
import type { QueueKeys } from "./layout.ts"
import { ServerSpace } from "./spaces.ts"

const FORMAT = 1

/** The sort position of a timer among its server's timers. */
export interface TimerPosition {
  readonly due: number
  readonly version: number | bigint
  readonly index: number
}

/** The record stored under a timer's id. `position` is `undefined` once the timer has fired for the last time. */
export interface TimerIdRecord {
  readonly generation: Uint8Array
  readonly position: TimerPosition | undefined
}

const encodeIdRecord = ({ generation, position }: TimerIdRecord): Uint8Array =>
  packValue([
    FORMAT,
    generation,
    // A 64-bit version does not fit in a number.
    position === undefined ? null : [position.due, String(position.version), position.index]
  ])

const decodeIdRecord = (bytes: Uint8Array): TimerIdRecord | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !isBytes(data[1])) return undefined
  const [, generation, position] = data as [unknown, Uint8Array, unknown]
  if (!Array.isArray(position)) return { generation, position: undefined }
  const [due, version, index] = position as Array<unknown>
  const isValid = isTime(due) && typeof index === "number" && typeof version === "string" && /^\d{1,20}$/.test(version)
  return { generation, position: isValid ? { due, version: BigInt(version), index } : undefined }
}

/** A missing or damaged id record means that there is no timer. */
export const TimerIds = Table.make(ServerSpace, "timerId", {
  key: [Key.string("id")],
  value: Value.custom(encodeIdRecord, decodeIdRecord),
  about: "The id record of a timer: its generation and its position."
})

/**
 * Returns whether a timer's message is still valid, which means that the timer has not been set again or cancelled
 * since it fired (rule T3). Deletes the id record if the timer has fired for the last time.
 */
export const acceptTimerMessage = (
  tx: Attempt,
  keys: QueueKeys,
  { id, generation, isDetached }: NonNullable<Envelope["timer"]>
): Effect.Effect<boolean> => {
  // The message passed this check earlier, then acquired the lock and was requeued. It stays valid.
  if (isDetached) return Effect.succeed(true)
  return Effect.map(TimerIds.of(keys).get(tx, [id]), (idRecord) => {
    if (idRecord === undefined || !Tuple.equalsBytes(idRecord.generation, generation)) return false
    if (idRecord.position === undefined) TimerIds.of(keys).clear(tx, [id])
    return true
  })
}
