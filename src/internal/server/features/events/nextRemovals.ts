/**
 * Reads when the oldest event of each definition expires, for monitoring. The same pass reads its oldest idempotency
 * record, so that a sample lists the definitions only once.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import { type NextRemoval, REMOVAL_DELAY_MILLIS, type RemovalSource } from "../../../store/monitoring/removalGauge.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { nextRecordRemoval } from "../../storage/agenda/expiry.ts"
import { Manifests } from "../../storage/manifest.ts"
import { decodeTime } from "./entry.ts"
import { getEventKeys, type Position } from "./layout.ts"
import { orderRangeAfter } from "./log.ts"
import { lowestProjectionPosition } from "./projectionRows.ts"

const nextEventRemoval = Effect.fnUntraced(function*(tx: Attempt, name: string) {
  const retentionMillis = (yield* Manifests.in(tx.prefix, [name]).get(tx, [], "snapshot"))?.eventRetentionMillis
  if (retentionMillis === undefined || retentionMillis === Infinity) return Infinity
  const keys = getEventKeys(tx.prefix, name)
  const expiryAfter = (position?: Position) => {
    const { begin, end } = orderRangeAfter(keys, position)
    const first = tx.getRange(begin, end, { limit: 1, snapshot: true })
    return Effect.map(first, ([row]) => row ? (decodeTime(row.value) ?? 0) + retentionMillis : Infinity)
  }
  const [oldestMillis, consumed] = yield* allReads([expiryAfter(), lowestProjectionPosition(tx, keys)])
  if (consumed === undefined || oldestMillis > tx.timeMillis) return oldestMillis
  // Retention waits for the projections, and follows a slow one at a short distance.
  return (yield* expiryAfter(consumed)) - oldestMillis < REMOVAL_DELAY_MILLIS ? Infinity : oldestMillis
})

export const serverRemovals: RemovalSource = {
  data: ["idempotencyKeys", "events"],
  read: Effect.fnUntraced(function*(tx, page) {
    const { cursor, items } = yield* DefinitionSpace.children(tx, [], page)
    const removals: Array<NextRemoval> = []
    for (const owner of items.flatMap(({ key }) => key ?? [])) {
      removals.push({ data: "idempotencyKeys", owner, dueMillis: yield* nextRecordRemoval(tx, owner) })
      removals.push({ data: "events", owner, dueMillis: yield* nextEventRemoval(tx, owner) })
    }
    return { cursor, items: removals }
  })
}
