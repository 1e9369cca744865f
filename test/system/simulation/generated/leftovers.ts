/** Finds the rows that remain although every server has terminated and every retention has ended. */
import { Effect } from "effect"
import { Tenant, Tuple } from "effect-dgen"
import * as Ranges from "../../../../src/internal/base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../../src/internal/base/encoding/unpackOrEmpty.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { printElement } from "../../../../src/internal/tools/admin/display/tupleSyntax.ts"
import type { Plan } from "./plan.ts"

/**
 * The keys that may remain, as prefixes from `docs/internals/key-layout.md`. The number of these rows does not grow
 * with the number of servers, messages or processes.
 */
const PERMANENT = [
  "m",
  "r",
  "a * rows",
  "a * tag",
  "d * catalog",
  "d * count",
  "d * fields",
  "d * index * watch",
  "d * log",
  "d * manifest",
  "d * releases",
  "d * stateReleases",
  "d * watch",
  "e * projection receiver",
  "e * projection row",
  "e * projection signal",
  "e * projection version",
  "e * watch",
  "j * cancelled-count",
  "j * count",
  "j * executions",
  "j * deadRetention",
  "j * fields",
  "j * manifest",
  "j * releases",
  "j * retention",
  "j * watch"
]

/** A terminated server keeps these rows if a projection must be told of its purge. */
const keptForOnDelete = (name: string) => ["head", "terminated", "trimmed"].map((row) => `e ${name} log * ${row}`)

export const findLeftovers = ({ definitions }: Plan) => {
  const kept = definitions.flatMap(({ hasOnDelete, name }) => hasOnDelete ? keptForOnDelete(name) : [])
  const patterns = [...PERMANENT, ...kept].map((pattern) => pattern.split(" "))
  const mayRemain = (key: Tuple.Tuple) =>
    patterns.some((pattern) => pattern.every((part, index) => part === "*" || part === key[index]))
  return Tenant.transact(withAttempt((tx) => {
    const library = Tuple.pack([1], tx.prefix)
    return Effect.map(
      tx.getRange(library, Ranges.endOf(library)),
      (rows) =>
        rows.map(({ key }) => unpackOrEmpty(key, library))
          .flatMap((key) => mayRemain(key) ? [] : [`the row ${printElement(key)} is left over`])
    )
  }))
}
