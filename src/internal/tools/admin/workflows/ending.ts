/**
 * Shows that an execution waits for interrupted work to end. No time limit ends that wait, and the execution's
 * compensations wait too, so an operator must be able to see which child or activity holds it up.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { describeAwaitedEnd, remedyOfAwaitedEnd } from "../../../workflows/run/endingAdvice.ts"
import { readAwaitedEnd } from "../../../workflows/storage/awaitedEnd.ts"
import type { Address } from "../../../workflows/storage/layout.ts"
import { command, join, type Wording } from "../display/wording.ts"
import { readExecutionRows } from "./list.ts"

/**
 * The interrupted work for which an execution has waited longest.
 *
 * @stability unstable
 */
export interface EndingRow {
  /** An `activity` was cancelled, and a `child` interrupted. Uninterruptible code awaits a `protectedChild`. */
  readonly kind: "activity" | "child" | "protectedChild"
  /** The name of the activity, or of the child's workflow. */
  readonly name: string
  /** The execution id of a child. */
  readonly childId: string | undefined
  /** The idempotency key of a child, unless its payload has redacted fields. */
  readonly childIdempotencyKey?: string
  readonly startedAt: DateTime.Utc
  /** What the execution waits for, in one sentence. */
  readonly description: string
  /** How to end the wait. */
  readonly remedy: string
}

export const readEnding = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address
): Effect.fn.Return<(Omit<EndingRow, "remedy"> & { readonly remedy: Wording }) | undefined> {
  const found = yield* readAwaitedEnd(tx, address)
  if (found === undefined) return undefined
  const { end, state } = found
  const [child] = end.id === undefined ? [] : yield* readExecutionRows(tx, [{ workflow: end.name, id: end.id }])
  const key = child?.idempotencyKey
  const remedy = remedyOfAwaitedEnd(end, state).map((part) =>
    typeof part === "string" ? part : command(`workflows.${part.verb}`, part.flags)
  )
  return {
    kind: end.kind,
    name: end.name,
    childId: end.id,
    ...key && { childIdempotencyKey: key },
    startedAt: toDateTime(end.since),
    description: sanitizeText(`The execution waits for ${describeAwaitedEnd(end, key)}.`),
    remedy: join(remedy, "")
  }
})
