/**
 * Logs a warning if casts or timers wait for hosted servers, but no process hosts their definition, as when someone has
 * forgotten `layerHost`. A call would time out, but the sender of a cast waits for nothing, so the mistake would go
 * unnoticed. `store/roles/missingRole.ts` repeats the check in the background, and logs the warning.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { formatElement } from "../base/diagnostics/formatElement.ts"
import { CurrentLocalHosts } from "../store/messaging/localHosts.ts"
import { expectRole, type Finding } from "../store/roles/missingRole.ts"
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

/**
 * Returns `"missing"` if work is due and has no host, `"settled"` if the checks can stop, and `"unfinished"` if they
 * must go on. A number is the time in milliseconds until work without a host becomes due.
 */
const checkForHost = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  work: HostWork,
  hasHost: Effect.Effect<boolean>
): Effect.fn.Return<Finding> {
  const remainingMillis = (yield* work.readDueMillis(tx, getIndexKeys(tx.prefix, name))) - tx.timeMillis
  if (remainingMillis === Infinity) return "settled"
  // A killed host counts as alive for a while, so work that is due must be checked again.
  if (yield* hasHost) return remainingMillis > 0 ? "settled" : "unfinished"
  if (yield* isPausedIn(tx)) return "unfinished"
  return remainingMillis > 0 ? remainingMillis : "missing"
})

/** Starts checking that a definition's work has a host, unless this tenant layer is one. */
export const expectHost = (keyspace: Keyspace, name: string, work: HostWork): void => {
  if (Context.get(keyspace.services, CurrentLocalHosts)?.has(name)) return
  expectRole(keyspace, `${work.noun} ${name}`, () => ({
    role: ["host", name],
    subject: `the ${work.noun} of the definition ${formatElement(name)}`,
    remedy: "Build its layerHost layer",
    look: (tx, hasHost) => checkForHost(tx, name, work, hasHost)
  }))
}
