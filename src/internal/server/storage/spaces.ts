/** The key spaces of servers and their definitions. The module of each feature declares its tables in them. */
import * as Key from "../../table/key.ts"
import * as Table from "../../table/table.ts"
import * as Value from "../../table/value.ts"

export const DefinitionSpace = Table.space(Table.Library, "d", [Key.string("name")], "A definition")

/** The tuid is packed as one nested tuple, so that no server's key range contains another's (rule R6). */
export const ServerSpace = Table.space(Table.Library, "s", [Key.string("name"), Key.tuid], "A server")

/** Returns a function that caches a value for each definition of a tenant layer, so that all its servers share it. */
export const cachePerDefinition = <A>(make: (tenantPrefix: Uint8Array, name: string) => A) => {
  const cache = new WeakMap<Uint8Array, Map<string, A>>()
  return (tenantPrefix: Uint8Array, name: string): A => {
    let byName = cache.get(tenantPrefix)
    if (byName === undefined) cache.set(tenantPrefix, byName = new Map())
    let value = byName.get(name)
    if (value === undefined) byName.set(name, value = make(tenantPrefix, name))
    return value
  }
}

export const DeadIndex = Table.make(DefinitionSpace, "dead", {
  key: [Key.tuid],
  value: Value.empty,
  about: "The servers that have dead letters."
})
