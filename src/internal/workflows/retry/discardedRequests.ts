/**
 * Finds the `compensable` requests that an operator's retry would discard. The function may not reach a discarded request
 * again, and nothing would then undo it. `cut` is the number of events that the retry keeps, or `undefined` for all.
 *
 * A request that may have been sent has an entry with the time of its first attempt (`storage/firstAttempts.ts`), and a
 * step for each attempt that has ended (`activities/requests.ts`). A request that was never sent has neither.
 */
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/chunks.ts"
import { fitToKey } from "../definition/fitToKey.ts"
import { toFunctionKey } from "../run/idempotencyKeys.ts"
import { firstAttemptOf } from "../storage/firstAttempts.ts"
import * as Layout from "../storage/layout.ts"
import { hasSucceeded, isDiscardedBy, isRefusal, type Recorded } from "./fromStep.ts"

export interface DiscardedRequest {
  readonly name: string
  /** The idempotency key that the provider has received. */
  readonly key: string
  /** A `refused` request has had no effect. An `unanswered` one may have had its effect. */
  readonly outcome: "succeeded" | "refused" | "unanswered"
}

/** A request that keeps all its steps stays, because a replay must reach them. One without a step need not be reached. */
export const listDiscardedRequests = (
  { id }: Layout.Address,
  history: Recorded,
  cut: number | undefined
): ReadonlyArray<DiscardedRequest> => {
  if (cut === undefined) return []
  const { entries } = history
  const stepsByName = new Map<unknown, Array<string>>()
  for (const key of entries.keys()) {
    const [kind, name] = Layout.fromEventKey(key)
    if (kind === "step") getOrCreate(stepsByName, name, () => []).push(key)
  }
  const isDiscarded = isDiscardedBy(history, cut)
  const salt = entries.get(Layout.START)?.salt ?? ""
  return [...entries.values()].flatMap(({ request: name }): ReadonlyArray<DiscardedRequest> => {
    if (name === undefined) return []
    const steps = stepsByName.get(fitToKey(name)) ?? []
    if (steps.length > 0 && !steps.some(isDiscarded)) return []
    const request = { name, key: toFunctionKey(salt, id, name) }
    const exits = steps.map((key) => entries.get(key))
    if (exits.some(hasSucceeded)) return [{ ...request, outcome: "succeeded" }]
    return [{ ...request, outcome: exits.some(isRefusal) ? "refused" : "unanswered" }]
  })
}

/**
 * Lets discarded requests be sent again. A refused one then counts as never sent. An unanswered one gets another twelve
 * hours, and still counts as sent, because its discarded attempts may yet arrive.
 *
 * These writes must commit with the retry itself. A later transaction may no longer find the steps that show the outcome.
 */
export const resetRequests = (
  tx: Attempt,
  address: Layout.Address,
  requests: ReadonlyArray<DiscardedRequest>
): void => {
  for (const { name, outcome } of requests) {
    const key = Layout.keyOf(tx, address, "history", firstAttemptOf(name))
    Chunks.clear(tx, key)
    if (outcome !== "refused") {
      Layout.writeEntry(tx, key, { at: tx.timeMillis, value: true, request: name, isRetried: true })
    }
  }
}
