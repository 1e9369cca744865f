/** The idle check of a host (`tenant/idleChecks.ts`). */
import * as Effect from "effect/Effect"
import type { IdleCheck } from "../../tenant/idleChecks.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import { describeStoredWork, RUNNING_WORK } from "../consumer/pendingWork.ts"
import type { Definition } from "../definition/model.ts"
import { Alarms, dueMillisOf } from "../storage/alarmIndex.ts"
import { formatTuid, ServerKeys } from "../storage/layout.ts"
import { getIndexKeys, ReadyMarkers } from "../storage/readyIndex.ts"
import type { Host } from "./host.ts"

/** Number of lines after which a check reads no further servers. */
const MAX_LINES = 20

/** Describes the work of the definition's ready servers, whichever host they are placed on, and a due alarm. */
const describeReadyServers = Effect.fnUntraced(function*(tx: Attempt, definition: Definition) {
  const indexes = getIndexKeys(tx.prefix, definition.name)
  const lines: Array<string> = []
  // A ready marker alone is not work, because a busy server keeps its marker for some time.
  for (const { key } of yield* ReadyMarkers.of(indexes).range(tx, { snapshot: true })) {
    const tuid = key?.[1]
    if (tuid === undefined) continue
    const keys = new ServerKeys(tx.prefix, tuid, definition)
    if (lines.push(...yield* describeStoredWork(tx, keys, `${definition.name} ${formatTuid(tuid)}`)) >= MAX_LINES) break
  }
  const [alarm] = yield* Alarms.of(indexes).range(tx, { limit: 1, snapshot: true })
  const isDue = alarm !== undefined && dueMillisOf(alarm) <= tx.timeMillis
  return isDue ? [...lines, `${definition.name}: a timer is due`] : lines
})

export const checkHost = (host: Host): IdleCheck =>
  Effect.map(
    transact(host.tenant, withAttempt((tx) => describeReadyServers(tx, host.definition))),
    (stored) => [
      ...stored,
      ...host.servers.filter(({ inFlight, name }) =>
        !inFlight.isIdle && !stored.some((line) => line.startsWith(`${name}:`))
      ).map(({ name }) => `${name}: ${RUNNING_WORK}`)
    ]
  )
