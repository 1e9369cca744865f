/**
 * The state transitions of an execution. Each runs within a transaction, and needs no definition of the workflow.
 *
 * 1. A running execution has a job that is due or leased. A suspended one has a job that is due at its earliest
 *    deadline, or no job if it has no deadline. A finished one has a finished job, whose retention removes its rows. So
 *    do the deferreds of an execution that does not exist.
 * 2. `suspend` reads everything that the run waits for, and every transaction that completes one of those reads the
 *    state row. One of the two therefore sees the other's write (rule W2).
 * 3. Only `scheduleWake` sets a due time in the future, and only for a leased job. A wake-up is therefore never postponed.
 * 4. A step, a deferred and a clock are written once. The first value stays.
 * 5. A transaction handles at most `PAGE_ROWS` parents. If an execution finishes with more, its job stays due,
 *    and the next run wakes them.
 * 6. A run with more than `PAGE_ROWS` waits marks the execution as suspended first, and keeps its lease while it reads the
 *    other waits. A completion before that commit is found by those reads, and a later one wakes the execution.
 */
import * as Effect from "effect/Effect"
import type * as Workflow from "effect/workflow/Workflow"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import { packValue } from "../encoding/codec.ts"
import * as Counters from "../encoding/counters.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { genericJobScope, type JobScope, MAX_TIME_MILLIS } from "../jobs/definition/model.ts"
import { deferredWrites } from "../jobs/storage/deferredWrites.ts"
import * as Indexes from "../jobs/storage/indexes.ts"
import { declareSecrets } from "../jobs/storage/manifest.ts"
import { recordJobActivity } from "../jobs/storage/metrics.ts"
import type { StoredJobRow } from "../jobs/storage/row.ts"
import { newRow } from "../jobs/storage/stateMachine.ts"
import { allReads } from "../runtime/eager.ts"
import { decodeTraceContext, encodeTraceContext, type TraceContext } from "../telemetry/traceContext.ts"
import { notifySubscribers } from "../tenant/keyWatcher.ts"
import type { Attempt } from "../transaction/attempt.ts"
import * as Chunks from "../transaction/chunks.ts"
import {
  type Address,
  type Entry,
  isFinished,
  keyOf,
  type Path,
  readEntry,
  readState,
  type State,
  statusKey,
  writeEntry
} from "./layout.ts"
import { recordMetric } from "./metrics.ts"
import { maskOfWorkflow, type StoredExit, type StoredPayload } from "./values.ts"

const EMPTY = new Uint8Array(0)

/** The job has no data. The payload is in the history, because a suspended execution may have no job. */
const NO_DATA = packValue(null)

/** Maximum number of waits that are stored for tools. */
const MAX_STORED_WAITS = 100

/** Maximum number of parents, children or waits that one transaction handles. */
export const PAGE_ROWS = 256

export const JOB_TYPE_PREFIX = "effect-dgen/workflow"

export const jobTypeOf = (workflow: string): Tuple.Element => [JOB_TYPE_PREFIX, workflow]

export const jobScopeOf = (tx: Attempt, { workflow }: Address): JobScope => genericJobScope(tx, jobTypeOf(workflow))

/** Adds the secrets of a workflow to its manifest. A process that starts executions may be newer than every worker. */
export const declareWorkflowSecrets = (tx: Attempt, workflow: Workflow.Any): Effect.Effect<void> =>
  declareSecrets(tx, { type: jobTypeOf(workflow._tag), mask: maskOfWorkflow(workflow) })

/** What the job of an execution becomes: due now, due at a time, finished, or removed (invariant 1). */
type JobTarget = "due" | number | "finished" | "none"

/** Returns the row of a job that is due now. */
export const newJobRow = (tx: Attempt, trace: TraceContext | undefined): StoredJobRow =>
  newRow({
    data: NO_DATA,
    priority: 0,
    concurrencyKey: undefined,
    scheduledAt: tx.timeMillis,
    addedAt: tx.timeMillis,
    order: undefined,
    trace
  })

/** Replaces the job of an execution. This ends its lease, if it has one. */
const setJob = Effect.fnUntraced(function*(tx: Attempt, address: Address, target: JobTarget, trace?: TraceContext) {
  const jobScope = jobScopeOf(tx, address)
  const before = yield* Indexes.load(jobScope, address.id)
  const row: StoredJobRow = {
    ...newJobRow(tx, trace ?? before?.trace),
    scheduledAt: typeof target === "number" ? target : tx.timeMillis,
    addedAt: before?.addedAt ?? tx.timeMillis,
    order: target === "due" ? yield* Indexes.currentOrder(jobScope) : undefined,
    revision: before === undefined ? 0 : before.revision + 1
  }
  const after = target === "finished" ? { ...row, state: target, endedAt: tx.timeMillis } : row
  Indexes.writeJob(jobScope, address.id, before, target === "none" ? undefined : after)
  // The cleaner may be idle, and a new job does not notify it.
  if (target === "finished") deferredWrites(tx).notify(jobScope.keys.changedWatchKey)
})

const writeState = (tx: Attempt, address: Address, before: State | undefined, change: Partial<State>): State => {
  const after: State = {
    ...before ?? { status: "running", startedAt: tx.timeMillis, interrupt: "none", isResumed: false },
    ...change,
    updatedAt: tx.timeMillis,
    revision: (before?.revision ?? 0) + 1
  }
  const key = keyOf(tx, address, "state")
  tx.set(key, packValue(after))
  notifySubscribers(tx, key)
  if (before?.status === after.status) return after
  if (before !== undefined) tx.clear(statusKey(tx, address, before))
  tx.set(statusKey(tx, address, after), EMPTY)
  return after
}

/** Tells the current run that a deferred is complete or that it must be interrupted. */
const signal = (tx: Attempt, address: Address): void => {
  const key = keyOf(tx, address, "signal")
  tx.add(key, Counters.PLUS_ONE)
  notifySubscribers(tx, key)
}

/** Marks a suspended or stopped execution as running. */
export const markRunning = (tx: Attempt, address: Address, state: State, change?: Partial<State>): void => {
  writeState(tx, address, state, { ...change, status: "running" })
  Chunks.clear(tx, keyOf(tx, address, "waits"))
  Chunks.clear(tx, keyOf(tx, address, "result"))
}

const wake = (tx: Attempt, address: Address, state: State, change?: Partial<State>): Effect.Effect<void> =>
  Effect.map(setJob(tx, address, "due", decodeTraceContext(state.trace)), () => markRunning(tx, address, state, change))

/** Writes the rows of a new execution, whose job the caller adds. */
export const create = (
  tx: Attempt,
  address: Address,
  payload: StoredPayload,
  trace: TraceContext | undefined
): Effect.Effect<State> => {
  writeEntry(tx, keyOf(tx, address, "history", ["payload"]), { at: tx.timeMillis, ...payload })
  const state = writeState(tx, address, undefined, trace === undefined ? {} : { trace: encodeTraceContext(trace) })
  return Effect.as(recordMetric(tx, address.workflow, "started"), state)
}

/** Starts an execution unless it exists, and returns its state. */
export const start = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  payload: StoredPayload,
  trace: TraceContext | undefined
) {
  const [state] = yield* allReads([
    readState(tx, address),
    Indexes.prefetchRows(jobScopeOf(tx, address), () => [address.id], false)
  ])
  if (state !== undefined) return state
  yield* setJob(tx, address, "due", trace)
  return yield* create(tx, address, payload, trace)
})

/** A parent's history can name a child without a link, if the child was removed while the parent had failed. */
export const isLinked = (tx: Attempt, parent: Address, child: Address): Effect.Effect<boolean> =>
  Effect.mapEager(tx.get(keyOf(tx, child, "parent", [parent.workflow, parent.id])), (link) => link !== undefined)

/** Records a child of `parent`, with its exit if it has finished. */
export const linkChild = (tx: Attempt, parent: Address, child: Address, link: Omit<Entry, "at">): Entry => {
  tx.set(keyOf(tx, child, "parent", [parent.workflow, parent.id]), EMPTY)
  const key = keyOf(tx, parent, "history", ["child", child.workflow, child.id])
  Chunks.clear(tx, key)
  return writeEntry(tx, key, { at: tx.timeMillis, ...link })
}

/**
 * Writes a deferred or a clock unless it exists, wakes the execution, and returns the entry that stays (invariant 4).
 * Returns `undefined` if the execution has finished. With `isOwn`, the writer is the execution's run, which needs no signal.
 */
export const writeOnce = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  path: Path,
  value: unknown,
  isOwn = false
) {
  const [state, existing] = yield* allReads([readState(tx, address), readEntry(tx, address, "history", path)])
  if (existing !== undefined || (state !== undefined && isFinished(state))) return existing
  if (state === undefined) yield* setJob(tx, address, "finished")
  else if (state.status === "suspended") yield* wake(tx, address, state)
  else if (state.status === "running" && !isOwn) signal(tx, address)
  return writeEntry(tx, keyOf(tx, address, "history", path), { at: tx.timeMillis, value })
})

export const interrupt = Effect.fnUntraced(function*(tx: Attempt, address: Address, mode: "safe" | "unsafe") {
  const state = yield* readState(tx, address)
  if (state === undefined || isFinished(state) || state.interrupt === "unsafe" || state.interrupt === mode) return
  if (state.status !== "running") return yield* wake(tx, address, state, { interrupt: mode })
  writeState(tx, address, state, { interrupt: mode })
  if (mode === "safe") return signal(tx, address)
  // The replay applies the interrupt.
  yield* replay(tx, address, state)
})

/** Makes a running or suspended execution load its history again. A run in progress is abandoned, in any process. */
export const replay = (tx: Attempt, address: Address, state: State): Effect.Effect<void> =>
  state.status !== "running" ? wake(tx, address, state) : Effect.map(
    setJob(tx, address, "due"),
    () => deferredWrites(tx).notify(jobScopeOf(tx, address).keys.revokedWatchKey)
  )

/** Runs an execution now. Returns `false` if it does not exist, or has finished for good. */
export const resume = Effect.fnUntraced(function*(tx: Attempt, address: Address) {
  const state = yield* readState(tx, address)
  if (state === undefined || (isFinished(state) && state.canRunAgain !== true)) return false
  if (state.status !== "running") return yield* Effect.as(wake(tx, address, state, { canRunAgain: false }), true)
  const job = yield* Indexes.load(jobScopeOf(tx, address), address.id)
  if (job?.state === "running") writeState(tx, address, state, { isResumed: true })
  // The job may be waiting for a retry, or an operator may have removed it.
  else if (job?.state !== "pending" || job.order === undefined) yield* setJob(tx, address, "due")
  return true
})

/** Returns the time at which a wait ends: `-Infinity` if it has ended, and `Infinity` if it has no deadline. */
const readWakeTime = (tx: Attempt, address: Address, path: Path): Effect.Effect<number> =>
  path[0] === "child"
    ? Effect.map(
      readState(tx, { workflow: path[1], id: path[2] }),
      (child) => child === undefined || isFinished(child) ? -Infinity : Infinity
    )
    : Effect.map(
      allReads([readEntry(tx, address, "history", path), readEntry(tx, address, "history", ["clock", path[1]!])]),
      ([deferred, clock]) => deferred !== undefined ? -Infinity : clock?.value as number | undefined ?? Infinity
    )

export const readEarliestWakeTime = (
  tx: Attempt,
  address: Address,
  waits: ReadonlyArray<Path>
): Effect.Effect<number> =>
  Effect.mapEager(allReads(waits.map((path) => readWakeTime(tx, address, path))), (times) => Math.min(...times))

/** Ends the lease of a suspended execution. */
export const scheduleWake = (tx: Attempt, address: Address, wakeAt: number): Effect.Effect<void> =>
  setJob(tx, address, wakeAt <= tx.timeMillis ? "due" : wakeAt < MAX_TIME_MILLIS ? wakeAt : "none")

/** Reads the state row, and prefetches the job for the transaction that ends a run. */
export const readToEndRun = (tx: Attempt, address: Address): Effect.Effect<State> =>
  Effect.mapEager(
    allReads([readState(tx, address), Indexes.prefetchRows(jobScopeOf(tx, address), () => [address.id], true)]),
    // A leased job has an execution.
    ([state]) => state!
  )

export interface Suspension {
  readonly waits: ReadonlyArray<Path>
  /** Whether `SuspendOnFailure` has stopped the execution. */
  readonly isStopped: boolean
  readonly cause: StoredExit | undefined
  /** Whether a finalizer has suspended the run. An interrupt is then no reason to run again. */
  readonly isExitFinal: boolean
}

/**
 * Ends a run that must wait. If the wait is already over, the execution runs again (invariant 2). If waits remain to be
 * read, the run keeps its lease, and the result is the earliest wake time of the first page (invariant 6).
 */
export const suspend = Effect.fnUntraced(function*(tx: Attempt, address: Address, state: State, run: Suspension) {
  const waits = run.isStopped ? [] : run.waits
  const wakeAt = yield* readEarliestWakeTime(tx, address, waits.slice(0, PAGE_ROWS))
  if (wakeAt <= tx.timeMillis || state.isResumed || (state.interrupt !== "none" && !run.isExitFinal)) {
    if (state.isResumed) writeState(tx, address, state, { isResumed: false })
    return yield* Effect.as(setJob(tx, address, "due"), undefined)
  }
  const hasMore = waits.length > PAGE_ROWS
  if (!hasMore) yield* scheduleWake(tx, address, wakeAt)
  writeState(tx, address, state, { status: run.isStopped ? "stopped" : "suspended" })
  writeEntry(tx, keyOf(tx, address, "waits"), { at: tx.timeMillis, value: run.waits.slice(0, MAX_STORED_WAITS) })
  if (run.cause !== undefined) writeEntry(tx, keyOf(tx, address, "result"), { at: tx.timeMillis, value: run.cause })
  return hasMore ? wakeAt : undefined
})

/** Some parents of an execution, and the key at which more may follow (invariant 5). */
interface ParentPage {
  readonly parents: ReadonlyArray<Address>
  readonly next: Uint8Array | undefined
}

export const readParents = (
  tx: Attempt,
  address: Address,
  from?: Uint8Array,
  limit = PAGE_ROWS
): Effect.Effect<ParentPage> => {
  const prefix = keyOf(tx, address, "parent")
  return Effect.mapEager(tx.getRange(from ?? prefix, Ranges.endOf(prefix), { limit }), (rows) => ({
    parents: rows.map(({ key }): Address => {
      const [workflow, id] = Tuple.unpack(key, prefix.length) as [string, string]
      return { workflow, id }
    }),
    next: rows.length < limit ? undefined : Bytes.keyAfter(rows.at(-1)!.key)
  }))
}

export const wakeParents = (tx: Attempt, { parents }: ParentPage): Effect.Effect<unknown> =>
  allReads(parents.map((parent) =>
    Effect.flatMap(
      readState(tx, parent),
      (state) => state?.status === "suspended" ? wake(tx, parent, state) : Effect.void
    )
  ))

/** Records the exit of an execution, and wakes its parents. Returns the new state. */
export const finish = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  state: State,
  page: ParentPage,
  exit: StoredExit,
  capturesDefects: boolean
) {
  yield* setJob(tx, address, page.next === undefined ? "finished" : "due")
  if (page.next === undefined) yield* wakeParents(tx, page)
  const isInterrupted = exit._tag === "Failure" && exit.cause.every(({ _tag }) => _tag === "Interrupt")
  const status = exit._tag === "Success" ? "succeeded" : isInterrupted ? "interrupted" : "failed"
  const field = status === "succeeded" ? "workflowsSucceeded" : "workflowsFailed"
  tx.onCommit.push(() => recordJobActivity(tx.keyspace, jobTypeOf(address.workflow), field, 1))
  writeEntry(tx, keyOf(tx, address, "result"), { at: tx.timeMillis, value: exit })
  yield* recordMetric(tx, address.workflow, status)
  yield* recordMetric(tx, address.workflow, "durationMillis", Math.max(0, tx.timeMillis - state.startedAt))
  const canRunAgain = !capturesDefects && exit._tag === "Failure" && exit.cause.some(({ _tag }) => _tag === "Die")
  return writeState(tx, address, state, canRunAgain ? { status, canRunAgain } : { status })
})

/** Clears the rows of an execution, but not its job. */
export const clearRows = (tx: Attempt, address: Address, state: State | undefined): void => {
  for (const kind of ["signal", "parent", "result", "waits", "history"] as const) {
    Chunks.clear(tx, keyOf(tx, address, kind))
  }
  tx.clear(keyOf(tx, address, "state"))
  if (state !== undefined) tx.clear(statusKey(tx, address, state))
  notifySubscribers(tx, keyOf(tx, address, "state"))
}

/** Removes the rows of an execution whose retention has ended, unless a parent is unfinished (rule W5). */
export const expire = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address
): Effect.fn.Return<"remove" | "keep" | "again"> {
  const [state, { next, parents }] = yield* allReads([readState(tx, address), readParents(tx, address)])
  if (state !== undefined && !isFinished(state)) return "keep"
  const states = yield* allReads(parents.map((parent) => readState(tx, parent)))
  const ended = parents.filter((_, index) => states[index] === undefined || isFinished(states[index]))
  if (next !== undefined || ended.length < parents.length) {
    // A shared child may never be without an unfinished parent, so the other links must not accumulate.
    for (const { id, workflow } of ended) tx.clear(keyOf(tx, address, "parent", [workflow, id]))
    return next !== undefined && ended.length > 0 ? "again" : "keep"
  }
  clearRows(tx, address, state)
  return "remove"
})
