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
import { allReads } from "../../base/runtime/eager.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../store/transaction/reads/reads.ts"
import type { ServerInstance } from "../core/instance/instance.ts"
import { LARGE_STATE_BYTES } from "../core/instance/largeStates.ts"
import { storedStateReads } from "../core/instance/record.ts"
import { catalogKey } from "../core/steps/reads.ts"
import { latestStateVersion, type ServerHeader } from "../storage/header.ts"
import { declareSecrets, isPublished, manifestKey, undeclaredManifestKeys } from "../storage/manifest.ts"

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

/**
 * Returns the key of the manifest if `admitGuest` may read it. From version 2 of the state, it does so for every new server,
 * and one that is not cached may be new. On a sharded store, all those reads would go to one shard, so they wait for the header.
 */
const likelyManifestKeys = ({ cache, definition }: ServerInstance, tx: Attempt): ReadonlyArray<Uint8Array> =>
  cache.record === undefined && latestStateVersion(definition) > 1 && tx.keyspace.backend.isSharded !== true
    ? [manifestKey(tx.prefix, definition.name)]
    : undeclaredManifestKeys(tx, definition)

/** Returns the reads of the state, which another process has probably changed, and of the manifest if it will be needed. */
export const guestReads = (server: ServerInstance, tx: Attempt): ReadonlyArray<Read> =>
  tx.hasSpeculated || largeServers.has(server)
    ? []
    : [...storedStateReads(server, tx), ...likelyManifestKeys(server, tx)]

/** A guest may create a state of a published version, and may run a small one that needs no migration. */
const mayRunState = (server: ServerInstance, tx: Attempt, header: ServerHeader | undefined) => {
  if (header === undefined) {
    // A new server also needs the catalog of indexes, which can share the round trip.
    const reads = allReads([isPublished(tx, server.definition), tx.prefetch(() => [catalogKey(server.keys)])])
    return Effect.mapEager(reads, ([mayCreate]) => mayCreate)
  }
  const isLarge = recordStateSize(server, header.stateSize)
  return Effect.succeed(!isLarge && header.stateVersion === latestStateVersion(server.definition))
}

/** Returns whether a guest may run a state. If so, it records in the manifest which fields the tools must redact. */
export const admitGuest = (server: ServerInstance, tx: Attempt, header: ServerHeader | undefined) =>
  Effect.flatMapEager(mayRunState(server, tx, header), (mayRun) => {
    if (!mayRun) return Effect.succeed(false)
    return Effect.mapEager(declareSecrets(tx, server.definition), () => true)
  })
