/**
 * The rule of `Admin.tenants.check` for processes. A process writes commit markers, keys from which it can tell after a
 * lost connection whether a commit was applied. Other processes delete them when its record expires, so each marker
 * needs that record. Replies need none, because they can be written after the process has closed.
 */
import { CommitMarkers, Records } from "../../../store/keys/processTables.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { rule } from "./rule.ts"

export const PROCESS_RULES = [
  rule(CommitMarkers, (tx, { expect, path }) =>
    expect(
      Records.in(tx.prefix, path).has(tx, [], "snapshot"),
      "orphan",
      `process ${printElement(path[0])} is not registered, but has left a row that tracks its commits. ` +
        "That row is never deleted, and holds no application data"
    ))
]
