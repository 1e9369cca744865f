/**
 * Reads, for each definition, when its oldest event and its oldest idempotency key are due for removal.
 * `store/monitoring/removalGauge.ts` turns these times into a metric of how late the cleanup is. Without it, a stuck
 * cleanup would fill the store unnoticed. Both times are read here, so that the definitions are listed only once.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import { type NextRemoval, REMOVAL_DELAY_MILLIS, type RemovalSource } from "../../../store/monitoring/removalGauge.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { nextRecordRemoval } from "../../storage/expiry/expiry.ts"
import { Manifests } from "../../storage/manifest/manifest.ts"
import { decodeTime } from "./entry.ts"
import { getEventKeys, type Position } from "./layout.ts"
import { orderRangeAfter } from "./log.ts"
import { lowestProjectionPosition } from "./projectionRows.ts"

/** Returns the time at which the definition's oldest event expires, or `Infinity` if no removal is expected. */
const nextEventRemoval = Effect.fnUntraced(function*(tx: Attempt, name: string) {
  const retentionMillis = (yield* Manifests.in(tx.prefix, [name]).get(tx, [], "snapshot"))?.eventRetentionMillis
  if (retentionMillis === undefined || retentionMillis === Infinity) return Infinity
  const keys = getEventKeys(tx.prefix, name)
  const expiryOfEventAfter = (position?: Position) => {
    const { begin, end } = orderRangeAfter(keys, position)
    const first = tx.getRange(begin, end, { limit: 1, snapshot: true })
    return Effect.map(first, ([row]) => row ? (decodeTime(row.value) ?? 0) + retentionMillis : Infinity)
  }
  const [oldestExpiryMillis, slowestProjection] = yield* allReads([
    expiryOfEventAfter(),
    lowestProjectionPosition(tx, keys)
  ])
  if (slowestProjection === undefined || oldestExpiryMillis > tx.timeMillis) return oldestExpiryMillis
  // An expired event stays until every projection has consumed it. So the removal is not late if it has nearly caught
  // up with the slowest projection.
  return (yield* expiryOfEventAfter(slowestProjection)) - oldestExpiryMillis < REMOVAL_DELAY_MILLIS
    ? Infinity
    : oldestExpiryMillis
})

export const serverRemovals: RemovalSource = {
  data: ["idempotencyKeys", "events"],
  read: Effect.fnUntraced(function*(tx, page) {
    const { cursor, items } = yield* DefinitionSpace.children(tx, [], { ...page, readsAhead: true })
    const readRemovals = (owner: string) =>
      Effect.map(
        allReads([nextRecordRemoval(tx, owner), nextEventRemoval(tx, owner)]),
        ([records, events]): ReadonlyArray<NextRemoval> => [
          { data: "idempotencyKeys", owner, dueMillis: records },
          { data: "events", owner, dueMillis: events }
        ]
      )
    const removals = (yield* allReads(items.flatMap(({ key }) => key ?? []).map(readRemovals))).flat()
    return { cursor, items: removals }
  })
}
