/**
 * Setting, cancelling and looking at timers, within a transaction.
 *
 * 1. An id has one timer: setting it again takes the earlier one away, and what that has sent and nobody has handled counts
 *    no more (rule T3).
 * 2. Who sets a timer rings the server where it is earlier than what the server waits for: a hosted one by its wake-up in
 *    the index of its definition, one that was started by its bell.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import * as Queue from "../../queue/queue.ts"
import { allReads } from "../../runtime/eager.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { signalKey } from "../../transaction/watch.ts"
import { TooManyTimers } from "../definition/errors.ts"
import type { Definition } from "../definition/model.ts"
import { setAlarmToNextExpiry } from "../storage/idempotencyRecords.ts"
import { serverIdentity, type ServerKeys } from "../storage/layout.ts"
import { decodeAlarm, moveAlarm } from "../storage/alarmIndex.ts"
import { firstTimer } from "./fire.ts"
import type { Timing } from "./options.ts"
import * as Rows from "./storage.ts"

const SETTINGS = Symbol("effect-dgen/server/timerSettings")

/** The number of a setting within its transaction. */
const nextIndex = (tx: Attempt): number => {
  const index = tx.getLocal<number>(SETTINGS) ?? 0
  tx.setLocal(SETTINGS, index + 1)
  return index
}

/** Sets a timer. Succeeds with its id. */
export const set = Effect.fnUntraced(function*(
  definition: Definition,
  keys: ServerKeys,
  message: Uint8Array,
  timing: Timing
): Effect.fn.Return<string, TooManyTimers, Transaction> {
  const tx = yield* CurrentAttempt
  const index = nextIndex(tx)
  const mark = Bytes.concat(tx.attemptId, Uint8Array.of(index >>> 24, index >>> 16, index >>> 8, index))
  const id = timing.id ?? Buffer.from(mark).toString("hex")
  const idKey = Rows.idKey(keys, id)
  const held = timing.id === undefined ? undefined : Rows.decodeHeld(yield* tx.get(idKey))
  if (held?.place !== undefined) Rows.clear(tx, keys, held.place, held.mark)
  else {
    if ((yield* Queue.count(tx, keys.timerCount)) >= definition.maxTimers) {
      return yield* new TooManyTimers({ ...serverIdentity({ definition, keys }), limit: definition.maxTimers })
    }
    tx.add(keys.timerCount, Counters.PLUS_ONE)
  }
  const { due, recurrence } = timing.at(tx.timeMillis)
  const place = { due, version: yield* tx.readVersion, index }
  Rows.write(tx, keys, { ...place, id, mark, recurrence, message })
  tx.set(idKey, Rows.encodeHeld({ mark, place }))
  yield* announce(definition, tx, keys, due)
  return id
})

/** Lets whoever runs the server know that a timer is due at a time (2). */
export const announce = (
  definition: Definition,
  tx: Attempt,
  keys: ServerKeys,
  due: number
): Effect.Effect<void> => {
  if (!definition.hosted) {
    // a consumer waits for this counter to change, and the queue is as long as before
    tx.add(keys.push, Counters.PLUS_ONE)
    tx.add(keys.pop, Counters.PLUS_ONE)
    signalKey(tx.keyspace, tx, keys.push)
    return Effect.void
  }
  return Effect.map(tx.get(keys.alarm), (bytes) => {
    const known = decodeAlarm(bytes)
    if (known === undefined || due < known) moveAlarm(tx, keys, known, due)
  })
}

/** Cancels the timer of an id. Succeeds with whether that prevented a message. */
export const cancel = Effect.fnUntraced(function*(
  keys: ServerKeys,
  id: string
): Effect.fn.Return<boolean, never, Transaction> {
  const tx = yield* CurrentAttempt
  const idKey = Rows.idKey(keys, id)
  // The head is read by snapshot: a concurrent termination conflicts on the timer's id.
  const [bytes, head] = yield* allReads([tx.get(idKey), tx.get(keys.header, true)])
  const held = Rows.decodeHeld(bytes)
  if (held === undefined) return false
  tx.clear(idKey)
  if (held.place === undefined) return true
  Rows.clear(tx, keys, held.place, held.mark)
  tx.add(keys.timerCount, Counters.MINUS_ONE)
  // The last timer of a server without a state takes the rows with it that `set` wrote.
  if (head === undefined && (yield* firstTimer(tx, keys)) === undefined) {
    tx.clear(keys.timerCount)
    yield* Queue.clearCountersIfEmpty(tx, keys)
    yield* setAlarmToNextExpiry(tx, keys)
  }
  return true
})

/** Timers that one look reads. */
const PAGE_ROWS = 500

/** A page of timers, by snapshot, and where the next one begins, if there may be one. */
export const page = (
  keys: ServerKeys,
  from: Uint8Array | undefined
): Effect.Effect<
  { readonly rows: ReadonlyArray<Rows.Row>; readonly next: Uint8Array | undefined },
  never,
  Transaction
> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const { begin, end } = Tuple.range([], keys.timers)
    return Effect.map(tx.getRange(from ?? begin, end, { limit: PAGE_ROWS, snapshot: true }), (found) => {
      const isEnd = found.length < PAGE_ROWS
      const rows = Rows.assemble(keys, found, isEnd)
      const last = rows.at(-1)?.keys.at(-1)
      return { rows, next: isEnd || last === undefined ? undefined : Bytes.keyAfter(last) }
    })
  })
