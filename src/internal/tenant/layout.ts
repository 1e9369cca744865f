/**
 * The key layout of a tenant. The application's keys and the library's keys are in disjoint keyspaces (rule R6): every
 * key that the application writes begins with `USER`.
 *
 * ```
 * (the prefix itself)               format version (FoundationDB only)  backend/shared/formatMarker.ts
 * USER    <tuple>                   the application's keys
 * LIBRARY "p" ...                   tenant layers and their roles       processTables.ts
 * LIBRARY "copy"                    progress of an unfinished copy      tools/cli/copy.ts
 * LIBRARY "h" <layer>               heartbeat of a host                 server/host/membership.ts
 * LIBRARY "m"                       membership version                  server/host/membership.ts
 * LIBRARY "w" <bucket>              shared watch keys (FoundationDB)    keyWatcher.ts
 * LIBRARY "r" ...                   roll-ups of the activity            activityRows.ts
 * LIBRARY "v" ...                   values, caches and rate limits      persistence/layout.ts
 * LIBRARY "d" <name> ...            indexes of a definition's servers   server/storage/readyIndex.ts
 * LIBRARY "s" <name> (<tuid>) ...   servers                             server/storage/layout.ts
 * LIBRARY "e" <name> ...            event logs                          server/storage/eventLayout.ts
 * LIBRARY "j" <type> ...            jobs                                jobs/definition/layout.ts
 * LIBRARY "f" <workflow> ...        workflow executions                 workflows/layout.ts
 * LIBRARY "a" <name> ...            outboxes of durable actions         server/outbox/storage.ts
 * ```
 */
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Key from "../table/key.ts"
import * as Table from "../table/table.ts"
import * as Value from "../table/value.ts"

const USER = Tuple.pack([0])
const LIBRARY = Tuple.pack([1])

/** Returns the prefix of the application's keys. */
export const userPrefix = (tenant: Uint8Array): Uint8Array => Bytes.concat(tenant, USER)

/** Returns the prefix of the library's keys. */
export const libraryPrefix = (tenant: Uint8Array): Uint8Array => Bytes.concat(tenant, LIBRARY)

/** Returns the prefix of the per-process keys of all tenant layers. */
export const processesPrefix = (tenant: Uint8Array): Uint8Array => Tuple.pack(["p"], libraryPrefix(tenant))

/** Returns the prefix of the process registry. It sorts after the keys of all tenant layers. */
export const registryPrefix = (tenant: Uint8Array): Uint8Array => Tuple.pack(["p", "registry"], libraryPrefix(tenant))

export const CopyProgress = Table.make(Table.Library, "copy", {
  key: [],
  value: Value.bytes,
  about: "The progress of an unfinished copy into the tenant."
})

export const copyKey = (tenant: Uint8Array): Uint8Array => CopyProgress.in(tenant, []).prefix

export const WatchBuckets = Table.make(Table.Library, "w", {
  key: [Key.integer("bucket")],
  value: Value.counter,
  about: "The counters whose watches subscriptions share if the backend limits its watches, as FoundationDB does."
})

/**
 * Returns whether a value is a valid element of a tenant path. Lone surrogates are invalid because UTF-8 encodes them
 * all alike.
 */
export const isPathName = (name: unknown): name is string =>
  typeof name === "string" && name !== "" && name.isWellFormed()
