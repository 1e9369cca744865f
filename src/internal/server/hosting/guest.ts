/**
 * Decides whether a _guest_ may run a server's state, and what it reads for that. A guest is a process that has a
 * server's handlers but is not its host. It runs its own calls, which saves the trip through the queue
 * (`guestCalls.ts`). During a deploy, a guest can have newer code than the hosts, and could write a state that they
 * cannot read.
 *
 * 1. A guest therefore never migrates a state. It creates one only in a schema version that a host has _published_:
 *    listed in the _manifest_, the stored description of the definition.
 * 2. A guest neither decodes nor keeps a large state, because every guest would load it again after each change.
 * 3. Other processes change the state all the time. A guest therefore reads it together with the header, unless the
 *    transaction saves that round trip by assuming that the cached header is current (`hasSpeculated`).
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../base/runtime/eager.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../store/transaction/cache/reads.ts"
import type { ServerInstance } from "../core/instance/instance.ts"
import { LARGE_STATE_BYTES } from "../core/instance/largeStates.ts"
import { catalogKey } from "../core/instance/reads.ts"
import { storedStateReads } from "../core/instance/record.ts"
import { declareSecrets, isPublished, manifestKey, undeclaredManifestKeys } from "../storage/manifest/manifest.ts"
import { latestStateVersion, type ServerHeader } from "../storage/rows/header.ts"

/** The servers whose state was large when this process last saw it. */
const largeServers = new WeakSet<ServerInstance>()

/**
 * Records whether a state is too large for a guest, and returns `true` if so. A large state leaves the cache, unless
 * `callTx`, which shares that cache, can use it.
 */
export const recordStateSize = (server: ServerInstance, size = 0): boolean => {
  largeServers.delete(server)
  if (size < LARGE_STATE_BYTES) return false
  largeServers.add(server)
  if (!server.definition.hasTransactionalCalls) server.cache.drop()
  return true
}

/** Returns the key of the manifest if `admitGuest` will probably read it, so that it can be fetched with the header. */
const likelyManifestKeys = ({ cache, definition }: ServerInstance, tx: Attempt): ReadonlyArray<Uint8Array> => {
  const mayBeNewServer = cache.record === undefined
  // Version 1 stays published, so a process checks it once. A later version is checked for every new server.
  const checksEveryCreation = latestStateVersion(definition) > 1
  // On a sharded store, all these reads would go to one shard, so they wait until the header shows a new server.
  return mayBeNewServer && checksEveryCreation && tx.keyspace.backend.isSharded !== true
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
