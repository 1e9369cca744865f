/**
 * Reads what a definition's tables say about some of its servers: their outboxes, load failures, dead actions and problems
 * in indexes. Most servers are in none of these tables, so looking up each server would waste half of a list's reads. One
 * range read of each table therefore first shows which of the servers it has.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { countBefore } from "../../../base/collections/binarySearch.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { DeadActions } from "../../../jobs/definition/layout.ts"
import { IndexProblems, readCatalog } from "../../../server/features/indexes/storage.ts"
import { Heads } from "../../../server/features/outbox/layout.ts"
import { readJobScopes } from "../../../server/features/outbox/purge.ts"
import type { Address } from "../../../server/storage/layout/layout.ts"
import { type LoadFailure, LoadFailures } from "../../../server/storage/state/loadFailure.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { readManifest } from "../operation/nameLookup.ts"
import type { ProblemDraft } from "../shared/problem.ts"
import { type OutboxSummary, readDeadAction, readIndexProblem, readOutbox } from "./problems.ts"

export interface Findings {
  /** `undefined` if the definition has no manifest. */
  readonly hosted: boolean | undefined
  readonly outbox: OutboxSummary | undefined
  readonly loadFailure: LoadFailure | undefined
  readonly otherProblems: ReadonlyArray<ProblemDraft>
}

/**
 * Returns the servers that may have a row in the table with this prefix, in whose keys the tuid follows the prefix. The
 * table can have any number of other rows among theirs. If the read therefore ends early, all later servers may have one.
 */
const findInTable = (
  tx: Attempt,
  prefix: Uint8Array,
  servers: ReadonlyArray<Address>
): Effect.Effect<ReadonlyArray<Address>> => {
  const keyOf = ({ tuid }: Address) => Tuple.pack([tuid], prefix)
  const limit = servers.length
  const read = tx.getRange(keyOf(servers[0]!), Ranges.endOf(keyOf(servers.at(-1)!)), { limit, snapshot: true })
  return Effect.mapEager(read, (rows) =>
    rows.length === 0 ? [] : servers.filter((server) => {
      const key = keyOf(server)
      const row = rows[countBefore(rows, (other) => Tuple.compareBytes(other.key, key) < 0)]
      return row === undefined ? rows.length === limit : Ranges.inSubtree(row.key, key)
    }))
}

/** `servers` belong to the definition `name`, and are in key order. */
const readOfDefinition = (
  tx: Attempt,
  name: string,
  servers: ReadonlyArray<Address>
): Effect.Effect<ReadonlyArray<Findings>> => {
  const readIfIn = Effect.fnUntraced(function*<A>(
    prefixes: ReadonlyArray<Uint8Array>,
    read: (tx: Attempt, server: Address) => Effect.Effect<A>
  ): Effect.fn.Return<ReadonlyMap<Address, A>> {
    const found = [...new Set((yield* allReads(prefixes.map((prefix) => findInTable(tx, prefix, servers)))).flat())]
    const values = yield* allReads(found.map((server) => read(tx, server)))
    return new Map(found.map((server, index) => [server, values[index]!]))
  })
  const loadFailures = LoadFailures.in(tx.prefix, [name])
  const reads = allReads([
    readManifest(tx, name),
    readIfIn([Heads.in(tx.prefix, [name]).prefix], readOutbox),
    readIfIn([loadFailures.prefix], (_, { tuid }) => loadFailures.get(tx, [tuid], "snapshot")),
    Effect.flatMap(
      readJobScopes(tx, name),
      (jobScopes) => readIfIn(jobScopes.map(({ keys }) => DeadActions.prefixOf(keys)), readDeadAction)
    ),
    Effect.flatMap(
      readCatalog(tx, name, "snapshot"),
      (catalog) => readIfIn(catalog.map(({ id }) => IndexProblems.in(tx.prefix, [name, id]).prefix), readIndexProblem)
    )
  ])
  return Effect.map(reads, ([manifest, outboxes, failures, deadActions, indexProblems]) =>
    servers.map((server) => ({
      hosted: manifest?.hosted,
      outbox: outboxes.get(server),
      loadFailure: failures.get(server),
      otherProblems: [deadActions.get(server), indexProblems.get(server)].filter((problem) => problem !== undefined)
    })))
}

/** Returns the findings of each server. The servers must be in key order, as a scan returns them. */
export const readFindings = (tx: Attempt, servers: ReadonlyArray<Address>): Effect.Effect<ReadonlyArray<Findings>> =>
  Effect.map(
    allReads([...Map.groupBy(servers, ({ name }) => name)].map(([name, group]) => readOfDefinition(tx, name, group))),
    (groups) => groups.flat()
  )
