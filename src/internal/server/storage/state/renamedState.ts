/**
 * Refuses a stored state in which a field was renamed, because the application would read the field as absent
 * (`store/fields/renamedFields.ts`). No handler then runs on that state, so it stays whole until the schema is repaired.
 */
import * as Effect from "effect/Effect"
import { StateError } from "../../../../StateCodec.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import {
  findRenamedField,
  listReplacements,
  mayHaveRenamedField,
  type Past,
  readReleases
} from "../../../store/fields/renamedFields.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Definition } from "../../definition/model/model.ts"
import { Manifests } from "../manifest/manifest.ts"
import { fieldsOfStateMasks, getStateFields, StateReleases } from "../manifest/stateFields.ts"

/** Its text names only fields of the schemas, and nothing that is stored, so any caller may see it. */
export class RenamedStateField extends StateError {}

/** Reads what the earlier releases of a definition have declared for its state. */
export const readStatePast = (tx: Attempt, { name }: Definition): Effect.Effect<Past> =>
  Effect.map(
    allReads([
      readReleases(tx, StateReleases.in(tx.prefix, [name])),
      Manifests.in(tx.prefix, [name]).get(tx, [], "snapshot")
    ]),
    ([releases, manifest]) => ({ releases, elsewhere: fieldsOfStateMasks(manifest?.states) })
  )

/** Checks the stored JSON of a state. It reads nothing unless the state has an undeclared field with an empty sibling. */
export const refuseRenamedField = (
  tx: Attempt,
  definition: Definition,
  stateVersion: number,
  json: unknown
): Effect.Effect<void, StateError> => {
  const declared = getStateFields(definition)
  const value = { name: String(stateVersion), json }
  if (!mayHaveRenamedField(declared, value)) return Effect.void
  return Effect.flatMap(readStatePast(tx, definition), (past) => {
    // To a look-ahead, the rows that are not yet fetched appear to be absent. It must not pass the state, and cache it.
    if (tx.isLookAhead) return Effect.interrupt
    const problem = findRenamedField(declared, listReplacements(past, declared), value)
    if (problem === undefined) return Effect.void
    return Effect.fail(new RenamedStateField({ operation: "decode", reason: "SchemaMismatch", field: "", problem }))
  })
}
