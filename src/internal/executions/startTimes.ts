/**
 * Gives each execution of one id a different start time. An id can be removed and started again, and only the start
 * time then keeps the new execution from receiving a `DurableQueue` result of the old one (`elementOwnership.ts`).
 *
 * The clock is enough, unless both start in the same millisecond, as under a `TestClock`. A process therefore remembers
 * the start times of the executions that it has removed (_retired_) in this millisecond, and adds a fraction to the
 * next.
 */
import { memoizeAcrossCopies } from "../base/platform/acrossCopies.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import { type Address, toAddressKey } from "./layout.ts"

/** A fraction of a millisecond that a floating-point time can still represent. */
const STEP_MILLIS = 2 ** -10

const retiredBy = memoizeAcrossCopies(
  "retiredStartTimes",
  (_processId: Uint8Array) => ({ atMillis: NaN, startTimes: new Map<string, number>() })
)

/** Records the start time of an execution that `tx` removes. If `tx` does not commit, the record is just not needed. */
export const retireStartTime = ({ keyspace, timeMillis }: Attempt, address: Address, startedAt: number): void => {
  if (Math.floor(startedAt) !== Math.floor(timeMillis)) return
  const retired = retiredBy(keyspace.backend.processId)
  if (retired.atMillis !== Math.floor(timeMillis)) retired.startTimes.clear()
  retired.atMillis = Math.floor(timeMillis)
  // Another tenant can have an execution with this address and a later start time.
  const name = toAddressKey(address)
  retired.startTimes.set(name, Math.max(startedAt, retired.startTimes.get(name) ?? startedAt))
}

export const nextStartTime = ({ keyspace, timeMillis }: Attempt, address: Address): number => {
  const { atMillis, startTimes } = retiredBy(keyspace.backend.processId)
  const previous = atMillis === Math.floor(timeMillis) ? startTimes.get(toAddressKey(address)) : undefined
  return previous === undefined ? timeMillis : previous + STEP_MILLIS
}
