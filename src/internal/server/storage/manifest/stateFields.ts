/** The fields that the releases of a definition have declared for its state (`store/fields/renamedFields.ts`). */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type { Mask } from "../../../base/redaction/mask.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import { DeclaredFields } from "../../../store/fields/declaredFields.ts"
import { FieldSet } from "../../../store/fields/fieldSet.ts"
import { noteRelease, readReleases, releasesTable } from "../../../store/fields/renamedFields.ts"
import * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Definition } from "../../definition/model/model.ts"

export const StateReleases = Table.make(DefinitionSpace, "stateReleases", releasesTable("the state"))

/** The name of each schema is the number of its version. */
const byVersion = <A>(versions: ReadonlyArray<A>) => versions.map((one, index) => [String(index + 1), one] as const)

export const getStateFields = memoize(({ previousVersions, state }: Definition): DeclaredFields =>
  new DeclaredFields(byVersion([...previousVersions.map(({ schema }) => schema), state]))
)

/** Returns the fields that a manifest's masks of the state show. */
export const fieldsOfStateMasks = (masks: ReadonlyArray<Mask> = []): FieldSet => FieldSet.ofManifest(byVersion(masks))

/** Notes the fields of a definition's state. `masks` are those of the stored manifest, before this process changes it. */
export const noteStateRelease = (
  tx: Attempt,
  definition: Definition,
  masks: ReadonlyArray<Mask> | undefined,
  isStart: boolean
): Effect.Effect<void> => {
  const rows = StateReleases.in(tx.prefix, [definition.name])
  return Effect.map(readReleases(tx, rows), (stored) => {
    noteRelease(tx, rows, stored, {
      declared: getStateFields(definition),
      elsewhere: fieldsOfStateMasks(masks),
      isStart
    })
  })
}
