/**
 * The alarm index of a definition: its servers, ordered by the time at which each next needs attention.
 *
 * A hosted server's alarm is due when its next timer fires, or its next idempotency record or waiting marker expires. A
 * started server's alarm covers only the expiries that its consumer does not handle (see lifecycle/expiry.ts).
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../base/encoding/bytes.ts"
import { notifyAlarm } from "../../queue/notificationLog.ts"
import { markReady, type ServerRef } from "../../queue/readyIndex.ts"
import { DefinitionSpace, ServerSpace } from "../../queue/spaces.ts"
import * as Key from "../../store/table/key.ts"
import { isTime } from "../../store/table/limits.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"

export const Alarms = Table.make(DefinitionSpace, "alarm", {
  key: [Key.number("due time"), Key.tuid],
  value: Value.bytes,
  about: "The alarm index."
})

/** Returns the key of a server's entry in the alarm index. */
export const alarmKey = ({ indexes, tuid }: ServerRef, millis: number): Uint8Array =>
  Alarms.of(indexes).pack([Math.floor(millis), tuid])

/** Returns the due time of an entry in the alarm index. A malformed entry is due at once, so that it is deleted. */
export const dueMillisOf = ({ key }: { readonly key: readonly [number, unknown] | undefined }): number => key?.[0] ?? 0

/** Decodes the due time stored in a server's alarm key. Returns `undefined` if it is missing or damaged. */
export const decodeAlarm = (bytes: Uint8Array | undefined): number | undefined => {
  if (bytes?.length !== 8) return undefined
  const millis = Bytes.viewAt(bytes, 0).getFloat64(0)
  return isTime(millis) ? millis : undefined
}

export const ServerAlarm = Table.make(ServerSpace, "alarm", {
  key: [],
  value: Value.custom(Bytes.encodeFloat64, decodeAlarm),
  about: "The due time of the server's alarm, used to find its entry in the alarm index."
})

interface AlarmKeys {
  readonly ref: ServerRef
  readonly alarm: Uint8Array
  readonly isHosted: boolean
}

/** Moves a server's alarm from `from` to `to`, or deletes the alarm if `to` is `undefined`. */
export const moveAlarm = (tx: Attempt, keys: AlarmKeys, from: number | undefined, to: number | undefined): void => {
  const { ref } = keys
  if (from !== undefined) tx.clear(alarmKey(ref, from))
  if (to === undefined) return tx.clear(keys.alarm)
  tx.set(alarmKey(ref, to), tx.attemptId)
  if (keys.isHosted) notifyAlarm(tx, ref, to)
  tx.set(keys.alarm, Bytes.encodeFloat64(to))
}

/** Ensures that a server's alarm is due no later than `dueMillis`. */
export const ensureAlarmDueBy = (tx: Attempt, keys: AlarmKeys, dueMillis: number): Effect.Effect<void> =>
  dueMillis === Infinity ? Effect.void : Effect.map(tx.get(keys.alarm), (bytes) => {
    const alarmMillis = decodeAlarm(bytes)
    if (alarmMillis === undefined || dueMillis < alarmMillis) moveAlarm(tx, keys, alarmMillis, dueMillis)
  })

/**
 * Replaces the alarm index entry of a hosted server with a ready marker. The server's alarm key is set to time 0, which
 * is overdue on any clock. The server's next turn therefore checks its timers and sets the next alarm.
 */
export const fireAlarm = (tx: Attempt, keys: AlarmKeys, indexKey: Uint8Array): void => {
  tx.clear(indexKey)
  tx.set(keys.alarm, Bytes.encodeFloat64(0))
  markReady(tx, keys.ref)
}
