/**
 * The part of `Admin.tenants.problems` that finds the stuck servers of one definition.
 *
 * Several indexes list the *candidates*, the servers that can be stuck (`servers/addressScan.ts`). A few candidates are read in one
 * scan of all indexes. If there are many, each index is read on by itself, so that a million servers with a dead letter or a
 * failing durable action do not use up the time for finding one whose queue is blocked.
 */
import * as Effect from "effect/Effect"
import * as Record from "effect/Record"
import { wordingOf } from "../display/publish.ts"
import { MAX_COUNT } from "../operation/counts.ts"
import { adaptively, collect, runTransaction, type ScanBounds, transactionsAtATime } from "../operation/scan.ts"
import { CANDIDATE_INDEX_OF, type CandidateIndex, readDefinitionNames } from "../servers/addressScan.ts"
import { type ServerListOptions, serverPageReader, type ServerRow } from "../servers/list.ts"
import type { ProblemDraft, Subject } from "../shared/problem.ts"
import { Shares } from "./shares.ts"

/** Time for the search among the servers of one definition, or among the subjects of another kind. */
export const TIME_LIMIT_MILLIS = 5_000

/** Number of definitions after which a search of the tenant ends. */
export const MAX_DEFINITIONS = 1_000

/** Number of candidates after which the scan of one index ends. */
const MAX_CANDIDATES = 100_000

const KINDS_BY_INDEX = Map.groupBy(Record.keys(CANDIDATE_INDEX_OF), (kind) => CANDIDATE_INDEX_OF[kind])

type Selection = Pick<ServerListOptions, "prefix" | "startsWith" | "anyElement">

type ServerProblem = ProblemDraft & { readonly subject: Subject }

const toProblems = ({ definition, problems, tuid }: ServerRow): ReadonlyArray<ServerProblem> =>
  problems.map((problem) => ({
    ...problem,
    remedy: wordingOf(problem, "remedy"),
    subject: { _tag: "Server", definition, tuid }
  }))

export const searchStuckServers = Effect.fnUntraced(function*(
  filter: Selection & { readonly definition: string; readonly olderThan: number },
  limit: number
) {
  const shares = new Shares<ServerProblem>(limit)
  // A server can be in several indexes.
  const seen = new Set<string>()
  /** Returns the cursor at which the scan has ended. */
  const scan = (candidateIndex: CandidateIndex | undefined, bounds: ScanBounds) => {
    const read = adaptively(100, serverPageReader({ ...filter, stuck: true, candidateIndex }))
    const readAndAdd = (...page: Parameters<typeof read>) =>
      Effect.map(read(...page), (found) => {
        for (const row of found.items) {
          if (!seen.has(row.tuid.text)) shares.add(toProblems(row))
          seen.add(row.tuid.text)
        }
        // The scan only counts its items, so it need not keep their rows.
        return { ...found, items: found.items.map(({ tuid }) => tuid.text) }
      })
    return Effect.map(collect(readAndAdd, { ...bounds, timeLimitMillis: TIME_LIMIT_MILLIS }), ({ cursor }) => cursor)
  }
  const cursor = yield* scan(undefined, { scanLimit: MAX_COUNT })
  if (cursor === undefined) return shares.toList([])
  const unfinished = yield* Effect.forEach(KINDS_BY_INDEX, ([index, kinds]) => {
    // In an index of several kinds, any further server can be the first of its kind.
    const bounds = { cursor, scanLimit: MAX_CANDIDATES, limit: kinds.length === 1 ? MAX_COUNT : Infinity }
    return Effect.map(scan(index, bounds), (next) => next === undefined ? [] : kinds)
  }, { concurrency: "unbounded" })
  return shares.toList(unfinished.flat())
})

/** Counts the stuck servers by kind, in one definition or in all. */
export const countStuckServers = Effect.fnUntraced(function*(
  filter: Selection & { readonly definition: string | undefined; readonly olderThan: number }
) {
  const names = filter.definition === undefined
    ? (yield* runTransaction((tx) => readDefinitionNames(tx, MAX_DEFINITIONS))).names
    : [filter.definition]
  const lists = yield* Effect.forEach(names, (definition) => searchStuckServers({ ...filter, definition }, 0), {
    concurrency: yield* transactionsAtATime
  })
  return lists.flatMap(({ totals }) => totals)
})
