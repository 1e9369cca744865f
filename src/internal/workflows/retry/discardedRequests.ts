/**
 * Finds the `compensable` requests that an operator's retry would erase from an execution's history. Such a request is
 * a side effect at an external provider, such as a charge, with a compensation that undoes it, such as a refund. After
 * the retry, the function may not reach the charge again, and nothing would then refund it.
 *
 * A request that may have been sent has an entry with the time of its first attempt (`storage/firstAttempts.ts`), and a
 * step for each attempt that has ended (`activities/requests.ts`). A request that was never sent has neither.
 */
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { fitToKey } from "../../executions/fitToKey.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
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

/**
 * `keptEvents` is the number of events that the retry keeps, or `undefined` for all. A request is safe only if it has
 * steps and keeps all of them, because a replay must then reach it.
 */
export const listDiscardedRequests = (
  { id }: Layout.Address,
  history: Recorded,
  keptEvents: number | undefined
): ReadonlyArray<DiscardedRequest> => {
  if (keptEvents === undefined) return []
  const { entries } = history
  const stepsByName = new Map<unknown, Array<string>>()
  for (const key of entries.keys()) {
    const [kind, name] = Layout.fromEventKey(key)
    if (kind === "step") getOrCreate(stepsByName, name, () => []).push(key)
  }
  const isDiscarded = isDiscardedBy(history, keptEvents)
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
 * Lets discarded requests be sent again. A request may be repeated only for twelve hours after its first attempt,
 * because the provider may then forget its idempotency key. A refused request now counts as never sent. An unanswered
 * one starts its twelve hours again, and still counts as sent, because its discarded attempts may yet arrive.
 *
 * These writes must commit with the retry itself. A later transaction may no longer find the steps that show the
 * outcome.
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
