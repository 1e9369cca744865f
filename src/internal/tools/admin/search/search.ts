/**
 * Finds servers, jobs and workflow executions by id, and executions also by idempotency key. Both are ordered in each
 * definition, job type and workflow, so the search reads a few short ranges of each, however many objects they have.
 * Only the later elements of tuids need a scan (`tuidSearch.ts`).
 *
 * This is `Admin.search` and the dashboard's search box, for an operator who has an id but does not know what it
 * belongs to.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tenant from "../../../../Tenant.ts"
import * as Tuple from "../../../../Tuple.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { JobRows } from "../../../jobs/storage/row.ts"
import { readTypes } from "../../../jobs/storage/typeFamilies.ts"
import { Heads } from "../../../server/features/outbox/layout.ts"
import { type Address, serversPrefix } from "../../../server/storage/layout/layout.ts"
import { childAfter, readAhead } from "../../../store/table/readAhead.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt, withAttempt } from "../../../store/transaction/attempt/service.ts"
import { startOfKey, toStoredKey } from "../../../workflows/storage/executionKeys.ts"
import { Keys, peekState, States } from "../../../workflows/storage/layout.ts"
import { type ElementRow, parseElement, parseElementArgument, toElementRow, toTuidRow } from "../display/tupleSyntax.ts"
import { ROWS_AT_A_TIME, runTransaction, transactionsAtATime } from "../operation/scan.ts"
import { readDefinitionNames } from "../servers/addressScan.ts"
import { readServerSummary } from "../servers/list.ts"
import { workflowOf } from "../shared/jobTypeNames.ts"
import { formatSubject, type Subject } from "../shared/problem.ts"
import { mayShowKeys } from "../shared/workflowLookup.ts"
import { findByElement, MAX_ID_BYTES, prefixRange, type Transact, tuidRanges } from "./tuidSearch.ts"

/**
 * The result of `Admin.search`. Exact matches are first.
 *
 * @stability unstable
 */
export interface SearchResult {
  readonly items: ReadonlyArray<Extract<Subject, { readonly _tag: "Server" | "Job" | "Execution" }>>
  /**
   * Whether there may be more matches, because the search reached `limit`, or the tenant has over 500 definitions or job
   * types, or more tuids than the search reads.
   */
  readonly isTruncated: boolean
  /**
   * The lists in which to look for the jobs that `limit` has cut off. Unlike a search, a list has pages and can select a
   * state. The list selects ids that are arrays with `prefix`, and ids that are strings with `startsWith`.
   */
  readonly jobLists: ReadonlyArray<
    { readonly type: ElementRow; readonly prefix: ElementRow | undefined; readonly startsWith?: string }
  >
}

type Match = SearchResult["items"][number]

type JobList = SearchResult["jobLists"][number]

const MAX_NAMES = 500

/** The number of ranges with a match that are read together, so that they share their round trips. */
const RANGES_AT_A_TIME = 8

/** A table to search, of one definition, job type or workflow. Its store keys are the prefix `parent`, then an id. */
interface Source {
  readonly parent: Uint8Array
  /** The ids to look for, each as a whole and as a prefix. */
  readonly ids: ReadonlyArray<Tuple.Element>
  /** `next` is the element of the key that follows the id. */
  readonly toMatch: (id: Tuple.Element, next: Tuple.Element | undefined) => Match | undefined
}

/** Returns the ids that a text can mean: the element that it spells, and the text itself. */
const parseIds = (text: string): ReadonlyArray<Tuple.Element> => {
  const element = parseElementArgument(text)
  // An array that is still being typed, such as `["cart","a`, is a prefix.
  const completed = text.startsWith("[") ? ["]", "\"]"].map((end) => parseElement(text.replace(/,$/, "") + end)) : []
  const prefixes = completed.filter(Result.isSuccess).map(({ success }) => success)
  return [...new Set([element, text]), ...prefixes].filter(fitsInKey)
}

const fitsInKey = (id: Tuple.Element): boolean => {
  const packed = Tuple.packResult([id])
  return Result.isSuccess(packed) && packed.success.length <= MAX_ID_BYTES
}

interface Found {
  readonly match: Match
  readonly element: Tuple.Element
  readonly isExact: boolean
}

/** Reads up to `limit` ids that start with `id`, and skips the other keys of each. */
const readMatches = Effect.fnUntraced(
  function*(tx: Attempt, { parent, toMatch }: Source, id: Tuple.Element, limit: number) {
    const exact = Tuple.pack([id], parent)
    const { begin, end } = prefixRange(id, parent)
    const found: Array<Found> = []
    let position = begin
    yield* readAhead(tx, { range: { begin, end }, limit, childOf: childAfter(parent, 1) })
    for (let step = 0; step < limit; step++) {
      const [row] = yield* tx.getRange(position, end, { limit: 1, snapshot: true })
      if (row === undefined) break
      const [element, next] = unpackOrEmpty(row.key, parent)
      const match = element === undefined ? undefined : toMatch(element, next)
      if (match !== undefined) found.push({ match, element: element!, isExact: Ranges.inSubtree(row.key, exact) })
      position = element === undefined ? keyAfter(row.key) : Ranges.endOf(Tuple.pack([element], parent))
    }
    return found
  }
)

/** Returns the tables in which to look for a server. `text` can also be a printed address, such as `Cart ["ada"]`. */
const serverSources = (tx: Attempt, definition: string, text: string): ReadonlyArray<Source> => {
  const texts = text.startsWith(`${definition} `) ? [text, text.slice(definition.length + 1)] : [text]
  const ids = texts.flatMap(parseIds).map((id) => Array.isArray(id) ? id : [id])
  const toMatch = (tuid: Tuple.Element): Match | undefined =>
    Array.isArray(tuid) ? { _tag: "Server", definition, tuid: toTuidRow(tuid) } : undefined
  // `Heads` has each server's first unfinished durable action, which can outlive the server's own rows.
  const parents = [Tuple.pack([definition], serversPrefix(tx.prefix)), Heads.in(tx.prefix, [definition]).prefix]
  return parents.map((parent) => ({ parent, ids, toMatch }))
}

const jobSource = (tx: Attempt, type: Tuple.Element, ids: ReadonlyArray<Tuple.Element>): Source => {
  const workflow = workflowOf(type)
  return workflow === undefined
    ? {
      parent: JobRows.in(tx.prefix, [type]).prefix,
      // `acme` is also the start of the id `["acme", 7]`.
      ids: ids.flatMap((id) => Array.isArray(id) ? [id] : [id, [id]]),
      toMatch: (id) => ({ _tag: "Job", type: toElementRow(type), id: toElementRow(id) })
    }
    : {
      parent: States.in(tx.prefix, [workflow]).prefix,
      ids,
      toMatch: (id) => ({ _tag: "Execution", workflow, id: String(id) })
    }
}

/** Finds executions by idempotency key. A long key is stored shortened, so this also looks for its stored start. */
const keySource = (tx: Attempt, workflow: string, text: string): Source => {
  const keys = [text, text.trim(), parseElementArgument(text.trim())].filter((key) => typeof key === "string")
  return {
    parent: Keys.in(tx.prefix, [workflow]).prefix,
    ids: [...new Set(keys.flatMap((key) => [toStoredKey(workflow, key), startOfKey(key)]))],
    toMatch: (key, id) => ({ _tag: "Execution", workflow, id: String(id), idempotencyKey: String(key) })
  }
}

/** Returns the ranges that have a match. An exact match is the first id of its range. */
const findRanges = Effect.fnUntraced(function*(untrimmed: string) {
  const tx = yield* CurrentAttempt
  const text = untrimmed.trim()
  const [definitions, { cursor: next, items: types }] = yield* allReads([
    readDefinitionNames(tx, MAX_NAMES),
    readTypes(tx, { limit: MAX_NAMES })
  ])
  const ids = parseIds(text)
  const workflows = types.flatMap((type) => workflowOf(type) ?? [])
  // An idempotency key derives from the payload, so it is not searched if the payload has secret fields.
  const withKeys = yield* Effect.filter(workflows, (workflow) => mayShowKeys(tx, workflow), {
    concurrency: ROWS_AT_A_TIME
  })
  const sources = [
    ...definitions.names.flatMap((name) => serverSources(tx, name, text)),
    // Idempotency keys go first, because the id of an execution is a digest, which a short text can match by chance.
    ...withKeys.map((workflow) => keySource(tx, workflow, untrimmed)),
    ...types.map((type) => jobSource(tx, type, ids))
  ]
  const queries = sources.flatMap((source) => source.ids.map((id) => ({ source, id })))
  const firsts = yield* Effect.forEach(queries, ({ id, source }) => readMatches(tx, source, id, 1), {
    concurrency: MAX_NAMES
  })
  return {
    tuids: definitions.names.flatMap((name) => tuidRanges(tx.prefix, name)),
    ranges: queries.flatMap((query, index) => firsts[index]!.map((first) => ({ ...query, first }))),
    exact: firsts.flat().filter(({ isExact }) => isExact),
    isTruncated: definitions.isTruncated || next !== undefined
  }
})

/** Returns the list that has a job which was found for `id`. The prefix is the job's own, because `id` can end within an element. */
const toJobLists = (id: Tuple.Element, { element, match }: Found): SearchResult["jobLists"] => {
  if (match._tag !== "Job") return []
  if (typeof id === "string" && id !== "") return [{ type: match.type, prefix: undefined, startsWith: id }]
  const hasPrefix = Array.isArray(id) && id.length > 0 && Array.isArray(element)
  return [{ type: match.type, prefix: hasPrefix ? toElementRow(element.slice(0, id.length)) : undefined }]
}

const isSameList = (a: JobList, b: JobList): boolean =>
  a.type.text === b.type.text && a.prefix?.text === b.prefix?.text && a.startsWith === b.startsWith

/** `transact` runs each read, in the caller's transaction or in one of its own. */
export const findMatches = Effect.fnUntraced(function*<E, R>(
  { limit, text }: { readonly text: string; readonly limit: number },
  transact: Transact<E, R>
): Effect.fn.Return<SearchResult, E, R> {
  const { exact, isTruncated, ranges, tuids } = yield* transact(findRanges(text))
  // An array is the start of a tuid, which needs no scan.
  const ids = parseIds(text.trim())
  const byElement = yield* findByElement(ids.some(Array.isArray) ? [] : tuids, ids, transact)
  const matches = new Map<string, Match>()
  const add = (match: Match) => matches.set(formatSubject(match), match)
  const isDone = () => matches.size > limit
  const addServers = (addresses: ReadonlyArray<Address>) => {
    for (const { name, tuid } of addresses) {
      if (isDone()) return
      add({ _tag: "Server", definition: name, tuid: toTuidRow(tuid) })
    }
  }
  for (const { match } of exact) add(match)
  addServers(byElement.equal)
  const jobLists: Array<JobList> = []
  const readRange = ({ id, source }: typeof ranges[number]) =>
    transact(withAttempt((tx) => readMatches(tx, source, id, limit + 1)))
  for (const chunk of Arr.chunksOf(ranges, RANGES_AT_A_TIME)) {
    const results = isDone() ? [] : yield* Effect.forEach(chunk, readRange, { concurrency: "unbounded" })
    for (const [index, { first, id }] of chunk.entries()) {
      if (isDone()) {
        jobLists.push(...toJobLists(id, first))
        continue
      }
      const found = results[index]!
      for (const { match } of found) add(match)
      const shown = new Set([...matches.keys()].slice(0, limit))
      const firstCutOff = found.find(({ match }) => !shown.has(formatSubject(match)))
      if (firstCutOff !== undefined) jobLists.push(...toJobLists(id, firstCutOff))
    }
  }
  addServers(byElement.partial)
  const items = [...matches.values()].slice(0, limit)
  return {
    items,
    isTruncated: isTruncated || !byElement.isComplete || isDone(),
    jobLists: Arr.dedupeWith(jobLists, isSameList)
  }
})

/**
 * Adds the state of a job, the status of an execution, or the reasons why a server is stuck. The state is `undefined` if
 * the row is damaged, or has been removed since the search.
 */
const withState = Effect.fnUntraced(function*(tx: Attempt, match: Match) {
  const parse = ({ text }: { readonly text: string }) => Result.getOrThrow(parseElement(text))
  switch (match._tag) {
    case "Server": {
      const { row } = yield* readServerSummary(tx, { name: match.definition, tuid: parse(match.tuid) as Tuple.Tuple })
      return { ...match, stuck: row.stuck }
    }
    case "Job": {
      const row = yield* JobRows.in(tx.prefix, [parse(match.type)]).get(tx, [parse(match.id)], "snapshot")
      return { ...match, state: row?.state, ...row?.cancel === "job" && { isCancelled: true as const } }
    }
    case "Execution":
      return { ...match, status: (yield* peekState(tx, match))?.status }
  }
})

/** The search of the CLI and the dashboard. A server's summary reads a whole message, so each match has its own transaction. */
export const findMatchesWithStates = Effect.fnUntraced(function*(
  input: { readonly text: string; readonly limit: number }
) {
  const { items, ...result } = yield* findMatches(input, (read) => Tenant.transact(read))
  const read = (match: Match) => runTransaction((tx) => withState(tx, match))
  return { ...result, items: yield* Effect.forEach(items, read, { concurrency: yield* transactionsAtATime }) }
})
