/**
 * Lets the tools find the executions that wait for interrupted work to end (`run/longEndings.ts`). They cannot replay a
 * history, so such an execution stores an `AwaitedEnd` in its history, and has an entry in `EndingIndex`.
 *
 * The index is only a hint, so a tool must confirm each entry with `readAwaitedEnd`. Release 0.1 can finish or remove an
 * execution without clearing its entry, and an operator's retry discards only the `AwaitedEnd`.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../base/runtime/eager.ts"
import { fitToKey } from "../../executions/fitToKey.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import * as Layout from "./layout.ts"

/** Where the history has the `AwaitedEnd`. No replay depends on it. */
export const AWAITED_END: Layout.Path = ["value", "awaitedEnd"]

/** The work whose end an execution has awaited longest. */
export interface AwaitedEnd {
  /** An `activity` was cancelled, and a `child` interrupted. Uninterruptible code awaits a `protectedChild`. */
  readonly kind: "activity" | "child" | "protectedChild"
  /** The name of the activity, or of the child's workflow. */
  readonly name: string
  /** The id of the child. */
  readonly id?: string
  /** When the wait began, in epoch milliseconds. */
  readonly since: number
  /** The number of activities and children for which the execution waits, including this one. */
  readonly count: number
  /** Whether a run has warned of this wait, so that no later run does. */
  readonly isLogged: boolean
}

/** Adds an execution to `EndingIndex`, or takes it out. */
export const updateEndingIndex = (tx: Attempt, { id, workflow }: Layout.Address, isWaiting: boolean): void => {
  const index = Layout.EndingIndex.in(tx.prefix, [workflow])
  const key = [fitToKey(id) as string] as const
  if (isWaiting) index.set(tx, key, null)
  else index.clear(tx, key)
}

/** Reads the `AwaitedEnd` of an execution that is running or suspended, for a tool. A damaged entry counts as missing. */
export const readAwaitedEnd = (
  tx: Attempt,
  address: Layout.Address
): Effect.Effect<{ readonly end: AwaitedEnd; readonly state: Layout.State } | undefined> =>
  Effect.map(
    allReads([
      Layout.peekState(tx, address),
      Chunks.read(tx, Layout.keyOf(tx, address, "history", AWAITED_END), "snapshot")
    ]),
    ([state, stored]) => {
      const end = stored && Layout.decodeEntry(stored)?.value as AwaitedEnd | undefined
      return end && (state?.status === "running" || state?.status === "suspended") ? { end, state } : undefined
    }
  )
