/**
 * What a guest reads before it runs a call, and which states it may run. A guest is a process that has a server's
 * behaviour but is not its host. `guestCalls.ts` runs the call.
 *
 * 1. A guest never migrates a state, and creates one only in a version that a host has published in the manifest. It
 *    therefore writes no version that the hosts do not know.
 * 2. A guest neither decodes nor keeps a large state, because every guest would load it again after each change.
 * 3. Other processes change the state all the time. A guest therefore reads it together with the header, unless the
 *    transaction assumes the cached header without a round trip (`hasSpeculated`).
 */
import * as Effect from "effect/Effect"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../store/transaction/reads/reads.ts"
import type { ServerInstance } from "../core/instance/instance.ts"
import { LARGE_STATE_BYTES } from "../core/instance/largeStates.ts"
import { storedStateReads } from "../core/instance/record.ts"
import { latestStateVersion, type ServerHeader } from "../storage/header.ts"
import {
  declareSecrets,
  isKnownPublished,
  isPublished,
  manifestKey,
  undeclaredManifestKeys
} from "../storage/manifest.ts"
import { ReadHint } from "../storage/readHint.ts"

/** The servers whose state was large when this process last saw it. */
const largeServers = new WeakSet<ServerInstance>()

/** Records the size of a state, and returns whether it is too large for a guest, which then drops it unless `callTx` can use it. */
export const recordStateSize = (server: ServerInstance, size = 0): boolean => {
  largeServers.delete(server)
  if (size < LARGE_STATE_BYTES) return false
  largeServers.add(server)
  if (!server.definition.hasTransactionalCalls) server.cache.drop()
  return true
}

/** Whether the servers that this guest has lately called were new. */
const newServers = new ReadHint()

/** Returns the key of the manifest if `admitGuest` is likely to read it. */
const likelyManifestKeys = ({ cache, definition }: ServerInstance, tx: Attempt): ReadonlyArray<Uint8Array> => {
  const mayBeNew = cache.record === undefined && newServers.isLikely(tx, definition)
  return mayBeNew && !isKnownPublished(tx, definition)
    ? [manifestKey(tx.prefix, definition.name)]
    : undeclaredManifestKeys(tx, definition)
}

/** Returns the reads of the state, which another process has probably changed, and of the manifest if it will be needed. */
export const guestReads = (server: ServerInstance, tx: Attempt): ReadonlyArray<Read> =>
  tx.hasSpeculated || largeServers.has(server)
    ? []
    : [...storedStateReads(server, tx), ...likelyManifestKeys(server, tx)]

/** A guest may create a state of a published version, and may run a small one that needs no migration. */
const mayRunState = (server: ServerInstance, tx: Attempt, header: ServerHeader | undefined) => {
  if (header === undefined) return isPublished(tx, server.definition)
  const isLarge = recordStateSize(server, header.stateSize)
  return Effect.succeed(!isLarge && header.stateVersion === latestStateVersion(server.definition))
}

/** Returns whether a guest may run a state. If so, it records in the manifest which fields the tools must redact. */
export const admitGuest = (server: ServerInstance, tx: Attempt, header: ServerHeader | undefined) => {
  const { definition } = server
  if (server.cache.record === undefined) newServers.record(tx, definition, header === undefined ? "needed" : "unneeded")
  return Effect.flatMapEager(mayRunState(server, tx, header), (mayRun) => {
    if (!mayRun) return Effect.succeed(false)
    return Effect.mapEager(declareSecrets(tx, definition), () => true)
  })
}
