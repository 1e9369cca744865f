/**
 * Checks that the names passed to an admin operation exist. An operation on an unknown name fails before it writes, and
 * the error for a definition or a type suggests similar names. All reads are snapshot reads, and the scan for suggestions is bounded.
 * Without this check, pausing a misspelt job type would report success while the real one keeps running.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { similarNames } from "../../../base/diagnostics/closestNames.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackLeading } from "../../../base/encoding/tuple/reader.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { DeadActions, JobType } from "../../../jobs/definition/layout.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import { eventsPrefix, getEventLogKeys } from "../../../server/features/events/layout.ts"
import { readLog } from "../../../server/features/events/log.ts"
import { outboxTuidPrefixes } from "../../../server/features/outbox/purge.ts"
import { type Address, serversPrefix } from "../../../server/storage/layout/layout.ts"
import { Manifests, type ServerManifest } from "../../../server/storage/manifest/manifest.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { NameNotFound } from "./errors.ts"

/**
 * Limits of the scan for suggestions. The scan runs in both directions from the missing name, and finds up to 512 names
 * in each.
 */
const MAX_SCAN_READS = 64
const ROWS_PER_READ = 8
const MAX_SCAN_BYTES = 4_000_000

/** Returns the key prefix of the manifests and indexes of all definitions in a tenant. */
export const definitionsPrefix = (tenant: Uint8Array): Uint8Array => DefinitionSpace.prefix(tenant, [])

const MANIFEST_CACHE = Symbol.for("effect-dgen/admin/manifests")

/** Reads a definition's manifest, its stored description for tools. It is cached for the transaction attempt. */
export const readManifest = (
  tx: Attempt,
  name: string
): Effect.Effect<ServerManifest | undefined> => {
  const cache = tx.getOrCreateLocal(MANIFEST_CACHE, () => new Map<string, ServerManifest | undefined>())
  if (cache.has(name)) return Effect.succeed(cache.get(name))
  return Effect.map(Manifests.in(tx.prefix, [name]).get(tx, [], "snapshot"), (manifest) => {
    cache.set(name, manifest)
    return manifest
  })
}

/**
 * Collects the names in a key range, starting at one end. A name is the first key element after `prefix`. Each read
 * skips the remaining keys of the last name found.
 */
const scanNames = Effect.fnUntraced(function*(
  tx: Attempt,
  prefix: Uint8Array,
  { begin, end }: Tuple.KeyRange,
  direction: "forward" | "backward"
): Effect.fn.Return<ReadonlyArray<string>> {
  const reverse = direction === "backward"
  const names = new Set<string>()
  for (let reads = 0, bytes = 0; reads < MAX_SCAN_READS && bytes < MAX_SCAN_BYTES; reads++) {
    const rows = yield* tx.getRange(begin, end, { limit: ROWS_PER_READ, reverse, snapshot: true })
    for (const { key, value } of rows) {
      bytes += key.length + value.length
      const name = unpackLeading(key, prefix.length, 1)?.elements[0]
      if (name !== undefined) names.add(printElement(name))
      const visited = name === undefined ? singleKeyRange(key) : Ranges.subtree(Tuple.pack([name], prefix))
      if (reverse) end = visited.begin
      else begin = visited.end
    }
    if (rows.length < ROWS_PER_READ) break
  }
  return [...names]
})

/**
 * Returns the existing names that are most similar to `missing`. The candidates are the names that sort near `missing`
 * under each prefix.
 */
export const suggestNames = Effect.fnUntraced(function*(
  tx: Attempt,
  missing: Tuple.Element,
  ...prefixes: ReadonlyArray<Uint8Array>
): Effect.fn.Return<ReadonlyArray<string>> {
  // A look-ahead is a trial run of a transaction's body that only finds the keys to prefetch. Names that it has not
  // fetched yet seem missing, and scans for their suggestions would use up its limited reads.
  if (tx.isLookAhead) return []
  const scans = prefixes.flatMap((prefix) => {
    const { begin, end } = Ranges.descendants(prefix)
    const pivot = Tuple.pack([missing], prefix)
    return [
      scanNames(tx, prefix, { begin, end: pivot }, "backward"),
      scanNames(tx, prefix, { begin: pivot, end }, "forward")
    ]
  })
  return similarNames(printElement(missing), (yield* allReads(scans)).flat())
})

const isStored = (tx: Attempt, name: Tuple.Element, prefix: Uint8Array): Effect.Effect<boolean> => {
  const { begin, end } = Ranges.subtree(Tuple.pack([name], prefix))
  return Effect.map(tx.getRange(begin, end, { limit: 1, snapshot: true }), (rows) => rows.length > 0)
}

/** Fails unless a row is stored for the name under one of the prefixes. */
const requireName = Effect.fnUntraced(function*(
  tx: Attempt,
  kind: NameNotFound["kind"],
  name: Tuple.Element,
  ...prefixes: ReadonlyArray<Uint8Array>
): Effect.fn.Return<void, NameNotFound> {
  for (const prefix of prefixes) if (yield* isStored(tx, name, prefix)) return
  const suggestions = yield* suggestNames(tx, name, ...prefixes)
  return yield* new NameNotFound({ kind, missing: printElement(name), suggestions })
})

/** Fails for a name that is not among the existing `names`, with the similar ones. */
export const failNotAmong = (kind: NameNotFound["kind"], name: Tuple.Element, names: Iterable<Tuple.Element>) => {
  const missing = printElement(name)
  const suggestions = similarNames(missing, Array.from(names, (other) => printElement(other)))
  return Effect.fail(new NameNotFound({ kind, missing, suggestions }))
}

export const isJobTypeStored = (tx: Attempt, type: Tuple.Element): Effect.Effect<boolean> =>
  isStored(tx, type, JobType.prefix(tx.prefix, []))

/** Fails unless the job type exists: a job was added, a worker or a schedule was started, or a setting was changed. */
export const requireJobType = (tx: Attempt, type: Tuple.Element): Effect.Effect<void, NameNotFound> =>
  requireName(tx, "job type", type, JobType.prefix(tx.prefix, []))

/** Fails unless the definition exists: one of its servers was started, hosted or sent a message, or it has events or a projection. */
export const requireDefinition = (tx: Attempt, name: string): Effect.Effect<void, NameNotFound> =>
  requireName(tx, "definition", name, definitionsPrefix(tx.prefix), serversPrefix(tx.prefix), eventsPrefix(tx.prefix))

/** Returns whether at least one row of the server, of its outbox or of its event log is stored. */
export const isServerStored = Effect.fnUntraced(function*(tx: Attempt, { name, tuid }: Address) {
  if (yield* isStored(tx, tuid, Tuple.pack([name], serversPrefix(tx.prefix)))) return true
  for (const prefix of yield* outboxTuidPrefixes(tx, name, DeadActions)) {
    if (yield* isStored(tx, tuid, prefix)) return true
  }
  const log = yield* Effect.orDie(readLog(tx, getEventLogKeys(tx.prefix, name, tuid), { after: undefined, limit: 0 }))
  // With a limit of 0, `hasMore` says that the log has an event. `trimmed` is set if retention has deleted one.
  return log.hasMore || log.trimmed !== undefined
})

/** Fails unless the server is stored. */
export const requireServer = Effect.fnUntraced(function*(
  tx: Attempt,
  { name, tuid }: Address,
  canCreate = false
): Effect.fn.Return<void, NameNotFound> {
  if (yield* isServerStored(tx, { name, tuid })) return
  yield* requireDefinition(tx, name)
  return yield* new NameNotFound({
    kind: "server",
    definition: sanitizeText(name),
    missing: printElement(tuid),
    canCreate
  })
})
