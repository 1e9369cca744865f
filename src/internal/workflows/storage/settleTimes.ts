/**
 * Stores the `settleTime` of `compensable` requests: how long a request can need to reach its provider. An operator who
 * looks for the request earlier may find nothing. The tools say how long to wait, and do not have the workflow's code.
 */
import * as Effect from "effect/Effect"
import { fitToKey } from "../../executions/fitToKey.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Layout from "./layout.ts"

export const DEFAULT_SETTLE_MILLIS = 300_000

const settleTimesOf = (tx: Attempt, { id, workflow }: Layout.Address) =>
  Layout.SettleTimes.in(tx.prefix, [workflow, fitToKey(id) as string])

export const writeSettleTime = (tx: Attempt, address: Layout.Address, request: string, millis: number): void =>
  settleTimesOf(tx, address).set(tx, [fitToKey(request) as string], millis)

/** A request without a stored time has the default. */
export const readSettleTime = (tx: Attempt, address: Layout.Address, request: string): Effect.Effect<number> =>
  Effect.map(
    settleTimesOf(tx, address).get(tx, [fitToKey(request) as string], "snapshot"),
    (millis) => millis ?? DEFAULT_SETTLE_MILLIS
  )
