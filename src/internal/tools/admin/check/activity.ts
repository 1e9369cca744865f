/**
 * The part of `Admin.tenants.check` for roll-ups, the rows that sum up a tenant's activity for its charts. Old roll-ups
 * are deleted by the hour, following the list in `Hours`, so the rows of an unlisted hour would stay forever.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { Hour, Hours } from "../../../store/monitoring/activityRows.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type CheckPage, Findings } from "./finding.ts"

export const checkActivity = Effect.fnUntraced(function*(tx: Attempt): Effect.fn.Return<CheckPage> {
  const prefixOf = (hour: number) => Hour.prefix(tx.prefix, [hour])
  const findings = new Findings("tenant", "")
  const hours = (yield* Hours.in(tx.prefix, []).get(tx, [], "snapshot")) ?? []
  const known = hours.map(prefixOf).sort(Tuple.compareBytes)
  // No row of an hour may lie before, between or after the known ones.
  const gaps = [prefixOf(Number.MIN_SAFE_INTEGER), ...known.map(Ranges.endOf)].map((begin, index) =>
    tx.getRange(begin, known[index] ?? prefixOf(Number.MAX_SAFE_INTEGER), { limit: 1, snapshot: true })
  )
  if ((yield* allReads(gaps)).some((rows) => rows.length > 0)) {
    findings.add(
      "orphan",
      "the data of the activity charts includes an hour that is not in their list of hours, so it is never deleted"
    )
  }
  return { findings: findings.all, next: undefined }
})
