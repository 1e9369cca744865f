/** The rules of `DgenPersistence`. Outdated rows of the expiry index are valid. */
import { expiryKey } from "../../../adapters/persistence/entries.ts"
import { Entries, Expiries, Keys, Values } from "../../../adapters/persistence/layout.ts"
import { rule } from "./rule.ts"

export const PERSISTENCE_RULES = [
  rule(
    Keys,
    (tx, { expect, key }) =>
      expect(Values.in(tx.prefix, []).has(tx, key, true), "missing", "a key of the KeyValueStore has no value")
  ),
  rule(
    Values,
    (tx, { expect, key }) =>
      expect(Keys.in(tx.prefix, []).has(tx, key, true), "orphan", "a value of the KeyValueStore has no key")
  ),
  rule(Entries, (tx, { expect, key, value }) => {
    const expiry = expiryKey(key, value)
    return expiry &&
      expect(Expiries.in(tx.prefix, []).has(tx, expiry, true), "missing", "a cache entry is not in the expiry index")
  })
]
