/** Reports an index whose function has changed without a new version (`server/features/indexes/changedFunctions.ts`). */
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { makeIndexVersion } from "../../../server/definition/model/indexes.ts"
import { ChangedFunctions } from "../../../server/features/indexes/changedFunctions.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { toTuidRow } from "../display/tupleSyntax.ts"
import { run, say } from "../display/wording.ts"
import type { IndexRow } from "../servers/indexes.ts"
import type { ProblemDraft, Subject } from "../shared/problem.ts"

type ChangedIndex = ProblemDraft<"changedIndex"> & { readonly subject: Subject }

/**
 * Reads the problems of a definition's indexes. A version is left out once a later one has replaced it in all hosts, so
 * that raising the version ends the problem.
 */
export const readChangedIndexes = (
  tx: Attempt,
  indexes: ReadonlyArray<IndexRow>,
  hasNoHost: (index: IndexRow) => boolean
): Effect.Effect<Array<ChangedIndex>> => {
  const isReplaced = (index: IndexRow) =>
    hasNoHost(index) && indexes.some(({ name, version }) => name === index.name && version > index.version)
  const inUse = indexes.filter((index) => index.status !== "dropping" && !isReplaced(index))
  return Effect.map(Effect.forEach(inUse, (index) => readChangedIndex(tx, index)), (problems) => problems.flat())
}

const readChangedIndex = (tx: Attempt, { definition, name, unique, version }: IndexRow) => {
  const { id } = makeIndexVersion(name, version, unique)
  return Effect.map(
    ChangedFunctions.in(tx.prefix, [definition, id]).get(tx, [], "snapshot"),
    (row): Array<ChangedIndex> =>
      row === undefined ? [] : [{
        _tag: "changedIndex",
        subject: { _tag: "Index", definition, name, version },
        description:
          `The index function returns other keys for ${definition} ${toTuidRow(row[0]).text} than this version ` +
          `has stored, so queries can miss servers${unique ? ", and duplicates can arise" : ""}.`,
        startedAt: DateTime.makeUnsafe(row[1]),
        remedy: say`Raise the version of the index and deploy, so that the hosts build it again. If no code declares
          the index any more, ${run("indexes.drop")}.`
      }]
  )
}
