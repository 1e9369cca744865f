/**
 * Implements `counts` and `list`. They use snapshot reads, so that inspecting a busy job type does not conflict with
 * its workers. The module also removes the oldest dead jobs.
 */
import * as Arr from "effect/Array"
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Cursor from "../../base/encoding/cursor.ts"
import { validateFilterOptions } from "../../base/options/filterOptions.ts"
import * as Options from "../../base/options/options.ts"
import type * as Table from "../../store/table/table.ts"
import type { UndecodableData } from "../definition/errors.ts"
import { type State, STATES, Transitions } from "../definition/layout.ts"
import {
  applyRules,
  decodeData,
  invalidOption,
  jobOperation,
  type JobScope,
  type JobTypeModel,
  requireOptions,
  toDateTime,
  withJobScope
} from "../definition/model.ts"
import { BatchBudget } from "../storage/batchLimits.ts"
import { sumTransitions } from "../storage/counts.ts"
import { countDelayed } from "../storage/delayCounts.ts"
import { indexesOf, isCurrentIndexKey, isWaiting, prefetchData, readEnded, tryLoad } from "../storage/indexes.ts"
import { readLeases } from "../storage/leaseRecords.ts"
import { removeEnded } from "../storage/removal.ts"
import { JobRows, readData, type StoredJobRow } from "../storage/row.ts"

/**
 * Maximum number of jobs in one page.
 *
 * @since 0.1.0
 * @category limits
 */
export const PAGE_LIMIT = 1_000

const DEFAULT_PAGE_SIZE = 100

/**
 * Size of job data, in bytes, at which a page ends early. A transaction must complete its reads within five seconds.
 */
const MAX_PAGE_BYTES = 5_000_000

/**
 * The number of jobs in each state. Each pending job is also either `due` or `delayed`.
 *
 * @since 0.1.0
 * @category models
 */
export type Counts = { readonly [S in State]: number } & {
  /** The pending jobs that wait only for a worker, a limit or the end of a pause. */
  readonly due: number
  /** The pending jobs that wait for their time, for the backoff of a retry, or for their parents. */
  readonly delayed: number
}

/**
 * Counts the jobs in each state from the stored counters of state changes: those that entered it minus those that left.
 */
export const countStates = jobOperation(Effect.fnUntraced(function*({ keys, tx }) {
  const rows = yield* Transitions.of(keys).range(tx, { snapshot: true })
  return Object.fromEntries(STATES.map((state) => {
    const { entered, left } = sumTransitions(rows, state)
    return [state, entered - left]
  })) as Record<State, number>
}))

export const counts = (model: JobTypeModel) =>
  Effect.zipWith(
    countStates(model),
    withJobScope(model, countDelayed),
    ({ pending, ...others }, count): Counts => {
      // Processes whose clocks differ disagree about the jobs that are about to be due.
      const delayed = Math.max(0, Math.min(count, pending))
      return { pending, due: pending - delayed, delayed, ...others }
    },
    { concurrent: true }
  )

/** Returns the total number of job attempts that have ever started for the type. */
export const runs = jobOperation(Effect.fnUntraced(function*({ keys, tx }) {
  return sumTransitions(yield* Transitions.of(keys).range(tx, { within: ["run"], snapshot: true }), "running").entered
}))

/**
 * A job as returned by `list`.
 *
 * @since 0.1.0
 * @category models
 */
export interface ListedJob<out A> {
  readonly id: Tuple.Element
  readonly state: State
  /** The decoded data, or the decoding error. */
  readonly data: Result.Result<A, UndecodableData>
  /** Number of attempts that started since the job was added, resubmitted or requeued. */
  readonly attempts: number
  readonly priority: number
  /** The time at which the job is or was due. */
  readonly scheduledAt: DateTime.Utc
  readonly addedAt: DateTime.Utc
  /** The time at which the job became finished or dead. It is `undefined` in the other states. */
  readonly endedAt: DateTime.Utc | undefined
  /** The error of the last attempt, or an empty string if that attempt did not fail. */
  readonly error: string
  /** Whether another run has been requested for after the current attempt. */
  readonly isResubmitted: boolean
  /** Number of parents that have not ended yet. */
  readonly remainingParents: number
}

/**
 * The options of `list`. Without `state`, jobs in all states are listed.
 *
 * @since 0.1.0
 * @category models
 */
export interface ListOptions {
  readonly state?: State | undefined
  /** Maximum number of jobs in the page, from 1 to 1,000. The default is 100. */
  readonly limit?: number | undefined
  /** The `cursor` of the previous page. */
  readonly cursor?: string | undefined
}

/** The options of every list of jobs or durable actions. */
export const LIST_RULES = {
  state: Options.optional(Options.oneOf(...STATES)),
  limit: Options.optional(Options.integer(1, PAGE_LIMIT), DEFAULT_PAGE_SIZE),
  cursor: Options.optional(Options.rule(Schema.declare(Cursor.isCursor), Cursor.EXPECTED))
}

/** Returns the cursor of the page that follows an index key. One list can span several indexes of the type. */
export const cursorAfter = ({ keys }: JobScope, key: Uint8Array): string =>
  Cursor.encode(Bytes.keyAfter(key), keys.prefix)

/** List options with a cursor at which the list ends, which lets a scan finish while jobs are being added. */
interface BoundedListOptions extends ListOptions {
  readonly upTo?: string | undefined
}

/**
 * Running jobs have no index, so this returns the row keys of the jobs that the stored leases name, in order. A lease
 * that several jobs share can still name some that have stopped running.
 */
const readLeasedEntries = (jobScope: JobScope) =>
  Effect.map(readLeases(jobScope), (records) => {
    const entries = records.flatMap(({ value }) => value.jobIds).map((id) => ({ key: jobScope.keys.job(id), id }))
    entries.sort((a, b) => Tuple.compareBytes(a.key, b.key))
    return Arr.dedupeAdjacentWith(entries, (a, b) => Tuple.equalsBytes(a.key, b.key))
  })

/** Returns the cursor after the last entry in a state, or in all states. Returns `undefined` if there are no entries. */
export const lastCursor = jobOperation(Effect.fnUntraced(function*(jobScope, state: State | undefined) {
  if (state === "running") {
    const last = (yield* readLeasedEntries(jobScope)).at(-1)
    return last && cursorAfter(jobScope, last.key)
  }
  for (const [index, range] of indexesOf(jobScope.keys, state).toReversed()) {
    const [last] = yield* index.range(jobScope.tx, { ...range, limit: 1, reverse: true, snapshot: true })
    if (last !== undefined) return cursorAfter(jobScope, last.rawKey)
  }
  return undefined
}))

/** Reads up to `limit + 1` index entries, across the indexes of the state. */
const readIndexEntries = Effect.fnUntraced(
  function*(jobScope: JobScope, options: BoundedListOptions, limit: number) {
    const { keys, tx } = jobScope
    const narrow = (all: Tuple.KeyRange) =>
      Cursor.narrow(Cursor.narrow(all, keys.prefix, options.cursor), keys.prefix, options.upTo, { reverse: true })
    if (options.state === "running") {
      const { begin, end } = narrow(JobRows.of(keys).bounds())
      const isInRange = (key: Uint8Array) => Tuple.compareBytes(key, begin) >= 0 && Tuple.compareBytes(key, end) < 0
      return (yield* readLeasedEntries(jobScope)).filter(({ key }) => isInRange(key)).slice(0, limit + 1)
    }
    const rows: Array<Table.Row<Tuple.Tuple, unknown>> = []
    for (const [index, all] of indexesOf(keys, options.state)) {
      const range = narrow(all)
      if (rows.length > limit || Tuple.equalsBytes(range.begin, range.end)) continue
      rows.push(...yield* index.range(tx, { ...range, limit: limit + 1 - rows.length, snapshot: true }))
    }
    // In every index, the last column is the job's id.
    return rows.map(({ key, rawKey }) => ({ key: rawKey, id: key?.at(-1) }))
  }
)

export const list = (model: JobTypeModel, input?: ListOptions) =>
  Effect.map(
    Effect.flatMap(requireOptions(model, Options.namesOf(LIST_RULES), input), (options) => readPage(model, options)),
    ({ cursor, rows }) => ({ cursor, items: rows.map((job) => toListedJob(model, job)) })
  )

export const toListedJob = (model: JobTypeModel, { data, id, row }: Omit<StoredJob, "key">): ListedJob<any> => ({
  id,
  data: decodeData(model, id, data),
  ...toJobStatus(row)
})

/** Returns the fields of a listed job that come from its row. */
export const toJobStatus = (row: StoredJobRow): Omit<ListedJob<never>, "id" | "data"> => ({
  state: row.state,
  attempts: row.attempts,
  priority: row.priority,
  scheduledAt: toDateTime(row.scheduledAt),
  addedAt: toDateTime(row.addedAt),
  endedAt: row.state === "finished" || row.state === "dead" ? toDateTime(row.endedAt) : undefined,
  error: row.error,
  isResubmitted: row.resubmit !== undefined,
  remainingParents: isWaiting(row) ? row.parents!.remaining : 0
})

/** An undecoded job and the index key under which it was found. */
export interface StoredJob {
  readonly key: Uint8Array
  readonly id: Tuple.Element
  readonly row: StoredJobRow
  readonly data: Uint8Array
}

/** Reads a page of undecoded jobs. `scanned` is the number of index entries read, including stale ones. */
export const readPage = jobOperation(Effect.fnUntraced(function*(jobScope, input?: BoundedListOptions) {
  const { keys, model, tx } = jobScope
  const options = { ...yield* applyRules(model, LIST_RULES, input), upTo: input?.upTo }
  const { state } = options
  const limit = tx.pageSize(options.limit)
  const entries = yield* readIndexEntries(jobScope, options, limit)
  yield* prefetchData(jobScope, () => entries.slice(0, limit).flatMap(({ id }) => id === undefined ? [] : [id]))
  const rows: Array<StoredJob> = []
  let bytes = 0
  let index = 0
  for (; index < Math.min(limit, entries.length) && bytes < MAX_PAGE_BYTES; index++) {
    const { id, key } = entries[index]!
    if (id === undefined) continue
    const row = yield* JobRows.of(keys).get(tx, [id], "snapshot")
    if (row === undefined) continue
    // A damaged row can leave stale entries behind.
    if (state !== undefined) {
      const isCurrent = state === "running" ? row.state === state : isCurrentIndexKey(keys, id, row, key)
      if (!isCurrent) continue
    }
    const { data } = yield* readData(tx, keys, id, row)
    bytes += data.length
    rows.push({ key, id, row, data })
  }
  const last = entries[index - 1]
  const cursor = index < entries.length && last !== undefined ? cursorAfter(jobScope, last.key) : undefined
  return { rows, scanned: index, cursor }
}))

/** Removes up to `limit` dead jobs (1,000 by default), oldest first, in one transaction. Returns their number. */
export const removeOldestDead = jobOperation(Effect.fnUntraced(function*(jobScope, options: ListOptions = {}) {
  const invalid = validateFilterOptions(options, ["limit"])
  if (invalid !== undefined) return yield* invalidOption(jobScope.model, invalid.option, invalid.problem)
  yield* applyRules(jobScope.model, LIST_RULES, options)
  let count = 0
  const budget = new BatchBudget(jobScope.tx)
  for (const { id, key } of yield* readEnded(jobScope, "dead", { limit: options.limit ?? PAGE_LIMIT })) {
    const row = yield* tryLoad(jobScope, id)
    if (row === "unreadable") continue
    yield* removeEnded(jobScope, id, row, key, "dead")
    count++
    budget.recordJob(row?.parents?.count ?? 0)
    if (budget.isExhausted) break
  }
  return count
}))
