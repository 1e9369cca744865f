/**
 * The key prefixes under which each server and each definition stores its rows. The module of each feature declares its
 * tables in them. They are in this layer because the queue's tables need them too, and it cannot import the server
 * layer.
 */
import { memoize } from "effect/Function"
import { memoizeByName } from "../base/collections/memoizeByName.ts"
import * as Key from "../store/table/key.ts"
import * as Table from "../store/table/table.ts"
import * as Value from "../store/table/value.ts"

export const DefinitionSpace = Table.space(Table.Library, "d", [Key.string("name")], "A definition")

/** The tuid is packed as one nested tuple, so that no server's key range contains another's. */
export const ServerSpace = Table.space(Table.Library, "s", [Key.string("name"), Key.tuid], "A server")

/** Returns a function that caches a value for each definition of a tenant layer, so that all its servers share it. */
export const cachePerDefinition = <A extends object>(make: (tenantPrefix: Uint8Array, name: string) => A) => {
  const cacheOf = memoize((tenantPrefix: Uint8Array) => memoizeByName((name) => make(tenantPrefix, name)))
  return (tenantPrefix: Uint8Array, name: string): A => cacheOf(tenantPrefix)(name)
}

export const DeadIndex = Table.make(DefinitionSpace, "dead", {
  key: [Key.tuid],
  value: Value.empty,
  about: "The servers that have dead letters."
})
