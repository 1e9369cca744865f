/**
 * Delivers a _signal_, such as a completed `DurableDeferred`, to a workflow execution: writes it to the history, tells a
 * run of it, and wakes an execution that is suspended. This needs neither the engine nor the workflow's definition.
 *
 * An execution has a state row, which says what it is doing, and a job, which makes a worker run it. If the two disagreed,
 * it could sleep forever or run after its end. So the functions that write them are here too.
 *
 * No signal may be missed. Suppose that a run decides to suspend, a signal finds the execution still running and so
 * wakes nothing, and the suspension then commits. The _inbox_, a list of the unread signals, prevents that.
 *
 * 1. Whatever ends a wait is added to the execution's inbox, by a transaction that reads the state row. The transaction
 *    that suspends a run reads the inbox and writes the state row. One of the two therefore sees the other.
 * 2. A deferred's exit and a timer's deadline are written once. The first value stays.
 * 3. Several fibers of one transaction can change the same execution. After it has waited for the store, a function
 *    therefore reads a row again just before it writes that row. The attempt's cache answers the second read.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import * as Tuple from "../../Tuple.ts"
import { getOrCreate } from "../base/collections/getOrCreate.ts"
import * as Bytes from "../base/encoding/bytes.ts"
import { packValue } from "../base/encoding/codec.ts"
import * as Counters from "../base/encoding/counters.ts"
import { allReads, isResolved } from "../base/runtime/eager.ts"
import { decodeTraceContext, type TraceContext } from "../base/telemetry/traceContext.ts"
import type { Lane } from "../jobs/definition/lanes.ts"
import { genericJobScope, type JobScope } from "../jobs/definition/model.ts"
import { TYPE_PREFIXES } from "../jobs/definition/typeNames.ts"
import { currentOrder } from "../jobs/storage/commitOrder.ts"
import { deferredWrites } from "../jobs/storage/deferredWrites.ts"
import * as Indexes from "../jobs/storage/indexes.ts"
import { load } from "../jobs/storage/load.ts"
import { type StoredJobRow } from "../jobs/storage/row.ts"
import { newRow } from "../jobs/storage/stateMachine.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import * as Chunks from "../store/transaction/operations/chunks.ts"
import { notifySubscribers } from "../store/watches/keyWatcher.ts"
import type { CompleteResult } from "./completeResult.ts"
import { countChange } from "./counts.ts"
import { fitToKey } from "./fitToKey.ts"
import {
  type Address,
  decodeState,
  type Entry,
  isUnfinished,
  keyOf,
  type Path,
  readEntry,
  readState,
  type State,
  statusKey,
  writeEntry
} from "./layout.ts"
import { findReserved } from "./reservedDeferreds.ts"
import { nextStartTime } from "./startTimes.ts"

const EMPTY = new Uint8Array(0)

/** The job has no data. The payload is in the history, because a suspended execution may have no job. */
const NO_DATA = packValue(null)

export const jobTypeOf = (workflow: string): Tuple.Element => [TYPE_PREFIXES.workflow, workflow]

const JOB_SCOPES = Symbol.for("effect-dgen/workflows/jobScopes")

/** An attempt keeps the scope of each workflow, because finding the keys of a job type packs that type. */
export const jobScopeOf = (tx: Attempt, { workflow }: Address): JobScope => {
  const scopes = tx.getOrCreateLocal(JOB_SCOPES, () => new Map<string, JobScope>())
  return getOrCreate(scopes, workflow, () => genericJobScope(tx, jobTypeOf(workflow)))
}

/** What the job of an execution becomes: due now, due at a time, finished, or removed. */
export type JobTarget = "due" | number | "finished" | "none"

/** Returns the row of a job that is due now. */
export const newJobRow = (
  tx: Attempt,
  trace: TraceContext | undefined,
  { concurrencyKey, priority = 0 }: Pick<State, "concurrencyKey" | "priority">,
  lane: Lane = "new"
): StoredJobRow =>
  newRow({
    data: NO_DATA,
    lane,
    priority,
    concurrencyKey: concurrencyKey && Tuple.unpack(concurrencyKey)[0],
    scheduledAt: tx.timeMillis,
    addedAt: tx.timeMillis,
    order: undefined,
    sequence: tx.nextUserVersion(),
    trace
  })

/** Replaces the job of an execution. This ends its lease, if it has one, and frees its slot. */
export const setJob = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  target: JobTarget,
  state: State | undefined,
  lane: Lane = "woken"
) {
  const jobScope = jobScopeOf(tx, address)
  const loaded = load(jobScope, address.id)
  yield* loaded
  const order = target === "due" ? yield* currentOrder(tx) : undefined
  // Another fiber of this transaction may have changed the job during the reads.
  const hasWaited = !isResolved(loaded) || target === "due"
  const before = yield* hasWaited ? load(jobScope, address.id) : loaded
  const row: StoredJobRow = {
    ...newJobRow(tx, before?.trace ?? decodeTraceContext(state?.trace), state ?? {}, lane),
    scheduledAt: typeof target === "number" ? target : tx.timeMillis,
    addedAt: before?.addedAt ?? tx.timeMillis,
    order,
    revision: before === undefined ? 0 : before.revision + 1
  }
  let after: StoredJobRow | undefined = row
  if (target === "none") after = undefined
  else if (target === "finished") {
    after = { ...row, state: "finished", lane: "new", endedAt: tx.timeMillis, concurrencyKey: undefined }
  }
  yield* Indexes.writeJobAndResumeKey(jobScope, address.id, before, after)
  // Wakes the loop that removes expired jobs. It may be idle, and writing a new job does not notify it.
  if (target === "finished") deferredWrites(tx).notify(jobScope.keys.changedWatchKey)
})

/**
 * Moves an execution in the status index and in the counts, before its state row is written or cleared. `before` is the
 * row as the caller has read it. A later write by this transaction takes precedence, so that no change counts twice.
 */
export const changeStatus = (
  tx: Attempt,
  address: Address,
  key: Uint8Array,
  before: State | undefined,
  after?: State
): void => {
  const written = tx.applyWrites(key, EMPTY)
  const current = written === EMPTY ? before : written && decodeState(written)
  if (current?.status === after?.status) return
  if (current !== undefined) tx.clear(statusKey(tx, address, current))
  if (after !== undefined) tx.set(statusKey(tx, address, after), EMPTY)
  countChange(jobScopeOf(tx, address), current?.status, after?.status)
}

export const writeState = (tx: Attempt, address: Address, before: State | undefined, change: Partial<State>): State => {
  const after = Record.filter({
    ...before ?? { status: "running", startedAt: nextStartTime(tx, address), interrupt: "none", isResumed: false },
    ...change,
    updatedAt: tx.timeMillis,
    revision: (before?.revision ?? 0) + 1
  } as Record<string, unknown>, Predicate.isNotUndefined) as State
  const key = Bytes.intern(keyOf(tx, address, "state"))
  changeStatus(tx, address, key, before, after)
  tx.set(key, packValue(after))
  notifySubscribers(tx, key)
  return after
}

/**
 * Reads the number of signals so far. The next signal stores it as its `ordinal`, which orders signals that have the
 * same time. Concurrent signals get the same number.
 */
export const readOrdinal = (tx: Attempt, address: Address): Effect.Effect<number> =>
  Effect.mapEager(tx.get(keyOf(tx, address, "signal"), "snapshot"), Counters.decode)

/** Counts a signal, and tells the current run of it. */
export const countSignal = (tx: Attempt, address: Address, state: State | undefined): void => {
  const key = keyOf(tx, address, "signal")
  tx.add(key, Counters.PLUS_ONE)
  if (state?.status === "running") notifySubscribers(tx, key)
}

/**
 * Returns the part of the stored problem that stays when a run begins. A failed finalizer stays, so that an operator
 * can give it up while it is retried.
 */
export const lastingProblem = ({ problem }: State): State["problem"] =>
  problem?.kind === "finalizer" ? problem : undefined

/** Marks a suspended or stopped execution as running. */
export const markRunning = (tx: Attempt, address: Address, state: State, change?: Partial<State>): State => {
  Chunks.clear(tx, keyOf(tx, address, "waits"))
  Chunks.clear(tx, keyOf(tx, address, "result"))
  return writeState(tx, address, state, { problem: lastingProblem(state), ...change, status: "running" })
}

export const wake = (tx: Attempt, address: Address, state: State, change?: Partial<State>, lane: Lane = "woken") =>
  setJob(tx, address, "due", markRunning(tx, address, state, change), lane)

/** Adds the history entry at `path` to the inbox, so that a run reads it. Unlike `addToInbox`, it wakes nothing. */
export const announce = (tx: Attempt, address: Address, path: Path, ordinal: number): void =>
  tx.set(keyOf(tx, address, "inbox", [ordinal, Tuple.pack(path.map(fitToKey))]), EMPTY)

/** Records the end of a wait. A run reads the inbox when it suspends, so one of the two transactions sees the other. */
export const addToInbox = (
  tx: Attempt,
  address: Address,
  state: State,
  path: Path,
  ordinal: number
): Effect.Effect<void> => {
  announce(tx, address, path, ordinal)
  countSignal(tx, address, state)
  return state.status === "suspended" ? wake(tx, address, state) : Effect.void
}

/**
 * Writes a deferred or a clock unless it exists, and wakes the execution. `entry` is the one that stays, or `undefined`
 * if the execution has finished for good. A failed one keeps the entry, because it may be retried.
 * The execution's own run needs no signal.
 */
export const writeOnce = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  path: Path,
  value: unknown,
  writer: "client" | "ownRun" = "client"
): Effect.fn.Return<{ readonly entry: Entry | undefined; readonly result: CompleteResult }> {
  const isOwn = writer === "ownRun"
  const [storedState, storedEntry, ordinal] = yield* allReads([
    tx.get(keyOf(tx, address, "state"), "snapshot"),
    readEntry(tx, address, "history", path),
    readOrdinal(tx, address)
  ])
  // A repeated write does not depend on the state, and so does not conflict with the execution's runs.
  if (storedEntry !== undefined) return { entry: storedEntry, result: "alreadyCompleted" }
  if (storedState === undefined) yield* load(jobScopeOf(tx, address), address.id)
  // Another fiber of this transaction may have changed the execution during the reads.
  const existing = yield* readEntry(tx, address, "history", path)
  const state = yield* readState(tx, address)
  if (existing !== undefined) return { entry: existing, result: "alreadyCompleted" }
  // The execution has started the work whose result this is, so if it is missing now, it was removed.
  const isRemoved = state === undefined && findReserved(String(path[1]))?.role === "result"
  const isOver = isRemoved || state?.status === "succeeded" || state?.status === "interrupted"
  if (isOver) return { entry: undefined, result: "afterEnd" }
  const entry: Entry = { at: tx.timeMillis, ordinal, value, ...isOwn && { isOwn } }
  writeEntry(tx, keyOf(tx, address, "history", path), entry)
  // An execution that has not started needs no inbox row, because its first run reads the whole history.
  if (state === undefined) {
    countSignal(tx, address, state)
    yield* setJob(tx, address, "finished", state)
    return { entry, result: "storedBeforeStart" }
  }
  if (!isOwn) yield* addToInbox(tx, address, state, path, ordinal)
  return { entry, result: isUnfinished(state) ? "stored" : "afterEnd" }
})
