/**
 * Warns of the casts and timers of a hosted definition that no process hosts. Their senders wait for nothing, so unlike a
 * caller they get no timeout that would tell them. `store/processes/missingRole.ts` runs the checks.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { formatElement } from "../base/diagnostics/formatElement.ts"
import { CurrentLocalHosts } from "../store/messaging/localHosts.ts"
import { expectRole, type Finding } from "../store/processes/missingRole.ts"
import { isPausedIn } from "../store/tenant/workGate.ts"
import type { Attempt, Keyspace } from "../store/transaction/attempt/attempt.ts"
import { getIndexKeys, type IndexKeys, ReadyMarkers } from "./readyIndex.ts"

/** A kind of work that only a host runs. */
export interface HostWork {
  readonly noun: string
  /** Reads when the first such work of a definition is due, or `Infinity` if it has none. */
  readonly readDueMillis: (tx: Attempt, indexes: IndexKeys) => Effect.Effect<number>
}

export const MESSAGES: HostWork = {
  noun: "messages",
  readDueMillis: (tx, indexes) =>
    Effect.map(ReadyMarkers.of(indexes).range(tx, { limit: 1, snapshot: true }), (rows) => rows[0] ? 0 : Infinity)
}

const look = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  work: HostWork,
  hasHost: Effect.Effect<boolean>
): Effect.fn.Return<Finding> {
  const remainingMillis = (yield* work.readDueMillis(tx, getIndexKeys(tx.prefix, name))) - tx.timeMillis
  if (remainingMillis === Infinity) return "settled"
  // A killed host counts as alive for a while, so a backlog is looked at again.
  if (yield* hasHost) return remainingMillis > 0 ? "settled" : "unfinished"
  if (yield* isPausedIn(tx)) return "unfinished"
  return remainingMillis > 0 ? remainingMillis : "missing"
})

/** Arms the check of a hosted definition, unless this tenant layer is its host. */
export const expectHost = (keyspace: Keyspace, name: string, work: HostWork): void => {
  if (Context.get(keyspace.services, CurrentLocalHosts)?.has(name)) return
  expectRole(keyspace, `${work.noun} ${name}`, () => ({
    role: ["host", name],
    subject: `the ${work.noun} of the definition ${formatElement(name)}`,
    remedy: "Build its layerHost layer",
    look: (tx, hasHost) => look(tx, name, work, hasHost)
  }))
}
