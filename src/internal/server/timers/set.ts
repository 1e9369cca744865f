/**
 * Sets, cancels and lists timers inside a transaction.
 *
 * 1. There is at most one timer per id. Setting an id again deletes the earlier timer and invalidates any of its
 *    messages that are still in the queue (rule T3). With `ifExists: "ignore"`, both are kept instead.
 * 2. The transaction that sets a timer notifies the server if the new timer is due before the server would otherwise
 *    wake up. For a hosted server, the transaction moves the alarm. For a started server, it changes the watch key.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Queue from "../../queue/queue.ts"
import { TimerIds } from "../../queue/timerIds.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { CurrentAttempt } from "../../store/transaction/service.ts"
import { signalKey } from "../../store/transaction/watch.ts"
import { checkPayloadSize } from "../client/payloadErrors.ts"
import type { PayloadTooLarge } from "../definition/errors.ts"
import { TooManyTimers } from "../definition/errors.ts"
import type { Definition } from "../definition/model.ts"
import { setAlarmToNextExpiry } from "../idempotency/records.ts"
import { ensureAlarmDueBy } from "../storage/alarmIndex.ts"
import { serverIdentity, type ServerKeys } from "../storage/layout.ts"
import { readFirstTimer } from "./fire.ts"
import type { TimerSpec } from "./options.ts"
import * as TimerStorage from "./storage.ts"
import { TimerCount } from "./storage.ts"

/**
 * Maximum size of the message of a repeating timer. The transaction that fires it writes the message twice, after the
 * messages of other timers (`fire.ts`).
 */
const MAX_REPEATING_MESSAGE_BYTES = 3_000_000

/** Sets a timer and returns its id. */
export const setTimer = Effect.fnUntraced(function*(
  definition: Definition,
  keys: ServerKeys,
  { message, tag }: { readonly message: Uint8Array; readonly tag: string },
  spec: TimerSpec
): Effect.fn.Return<string, TooManyTimers | PayloadTooLarge, Transaction> {
  const tx = yield* CurrentAttempt
  const { due, recurrence } = spec.resolve(tx.timeMillis)
  if (recurrence !== undefined) {
    yield* Effect.fromResult(checkPayloadSize({ definition, keys }, tag, message, MAX_REPEATING_MESSAGE_BYTES))
  }
  // User versions, unlike the state of an attempt, continue across the calls of a caller-managed transaction.
  const index = tx.nextUserVersion()
  const generation = Bytes.concat(tx.attemptId, Uint8Array.of(index >>> 24, index >>> 16, index >>> 8, index))
  const id = spec.id ?? Bytes.toHex(generation)
  const [ids, count] = [TimerIds.of(keys), TimerCount.of(keys)]
  const [idRecord, stored = 0] = yield* allReads([
    spec.id === undefined ? Effect.undefined : ids.get(tx, [id]),
    count.get(tx, [], true),
    tx.prefetch(() => definition.hosted ? [keys.alarm] : [])
  ])
  if (idRecord !== undefined && spec.ifExists === "ignore") return id
  if (idRecord?.position !== undefined) TimerStorage.remove(tx, keys, idRecord.position, idRecord.generation)
  else {
    if (stored >= definition.maxTimers) {
      return yield* new TooManyTimers({ ...serverIdentity({ definition, keys }), limit: definition.maxTimers })
    }
    count.add(tx, [], 1)
  }
  const position = { due, version: yield* tx.readVersion, index }
  TimerStorage.write(tx, keys, { ...position, id, generation, recurrence, message })
  ids.set(tx, [id], { generation, position })
  yield* notifyTimerDue(tx, keys, due)
  return id
})

/** Notifies the server's consumers or hosts that a timer is due at `due` (invariant 2). */
const notifyTimerDue = (tx: Attempt, keys: ServerKeys, due: number): Effect.Effect<void> => {
  if (keys.isHosted) return ensureAlarmDueBy(tx, keys, due)
  // Consumers watch the push counter. Incrementing both counters wakes them without changing the queue length.
  tx.add(keys.push, Counters.PLUS_ONE)
  tx.add(keys.pop, Counters.PLUS_ONE)
  signalKey(tx.keyspace, tx, keys.push)
  return Effect.void
}

/** Cancels a timer. Returns `true` if that prevented a message from being handled. */
export const cancelTimer = Effect.fnUntraced(function*(
  keys: ServerKeys,
  id: string
): Effect.fn.Return<boolean, never, Transaction> {
  const tx = yield* CurrentAttempt
  const [ids, count] = [TimerIds.of(keys), TimerCount.of(keys)]
  // A snapshot read of the header suffices: a concurrent termination conflicts on the timer's id record.
  const [idRecord, header] = yield* allReads([ids.get(tx, [id]), tx.get(keys.header, true)])
  if (idRecord === undefined) return false
  ids.clear(tx, [id])
  if (idRecord.position === undefined) return true
  TimerStorage.remove(tx, keys, idRecord.position, idRecord.generation)
  count.add(tx, [], -1)
  // A server without a state may never run, so nothing else would clean up after its last timer. Delete the counters
  // and the alarm that `setTimer` wrote, unless they are still needed.
  if (header === undefined && (yield* readFirstTimer(tx, keys)) === undefined) {
    count.clear(tx, [])
    yield* Queue.clearCountersIfEmpty(tx, keys)
    yield* setAlarmToNextExpiry(tx, keys)
  }
  return true
})
