/**
 * Divides a tenant's keys by prefix, and declares the few tables that concern the tenant as a whole. The application's
 * keys and the library's keys are disjoint: every key that the application writes begins with `USER`. Keys under a
 * third prefix are never stored, and serve only to make transactions conflict (`store/transaction/reads/existence.ts`).
 * `docs/internals/key-layout.md` lists the library's tables. On FoundationDB, the tenant's prefix itself holds the
 * format version (`backend/shared/formatMarker.ts`).
 */
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Key from "../table/key.ts"
import * as Table from "../table/table.ts"
import * as Value from "../table/value.ts"
import { Process, Roles } from "./processTables.ts"

const USER = Tuple.pack([0])

/** Returns the prefix of the application's keys. */
export const userPrefix = (tenant: Uint8Array): Uint8Array => Bytes.concat(tenant, USER)

/** Returns the prefix of the library's keys. */
export const libraryPrefix = (tenant: Uint8Array): Uint8Array => Table.Library.prefix(tenant, [])

/** Returns the prefix of the per-process keys of all tenant layers. */
export const processesPrefix = (tenant: Uint8Array): Uint8Array => Process.prefix(tenant, [])

/** Returns the prefix of the process registry. It sorts after the keys of all tenant layers. */
export const registryPrefix = (tenant: Uint8Array): Uint8Array => Roles.in(tenant, []).prefix

export const CopyProgress = Table.make(Table.Library, "copy", {
  key: [],
  value: Value.bytes,
  about: "The progress of an unfinished copy into the tenant."
})

export const copyKey = (tenant: Uint8Array): Uint8Array => CopyProgress.in(tenant, []).prefix

export const Pause = Table.make(Table.Library, "pause", {
  key: [],
  value: Value.schema(Schema.Struct({ sinceMillis: Value.Time })),
  about: "Exists while the tenant is paused, and says since when."
})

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
