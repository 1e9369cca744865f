/**
 * Counts and finds the cancelled jobs of a type without reading its dead jobs. A cancelled job is stored as a dead one
 * with a mark in its row, so the counters of the states and the index `Ended` cannot tell the two apart.
 *
 * The index and the count here are only _hints_, and the job's row decides. An older release does not know them. When
 * it requeues or removes a cancelled job, the job's entry stays behind as a _stale_ one. If that entry were still
 * subtracted from the dead jobs, it would hide a job that has really failed.
 *
 * 1. Every release counts the _exits_ from the state `dead` in `Transitions`. Those that update the hints are also
 *    counted in `exits`. The rest are _foreign_, and each of them has left at most one stale entry.
 * 2. `checked` is a number of foreign exits that have no stale entry left. If there are more, the hints are in doubt
 *    until `maintenance/cancelledJobs.ts` has compared all entries with their rows.
 * 3. Hints in doubt can make a cancelled job count as dead, but never the reverse.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { ID, JobType, Transitions } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"
import { JobRows, type StoredJobRow } from "./row.ts"

/** Maximum number of entries that one count compares with their rows while the hints are in doubt. */
const MAX_COMPARED_ENTRIES = 1_000

export const CancelledJobs = Table.make(JobType, "cancelled", {
  key: [Key.number("end time"), ID],
  value: Value.empty,
  about: "The cancelled ones among the dead jobs, in order of end time. An entry is a hint, and the job's row decides."
})

export const CancelCounts = Table.make(JobType, "cancelled-count", {
  key: [Key.oneOf("name", ["entries", "exits", "checked"])],
  value: Value.counter,
  about:
    "The number of those entries, and two counts of jobs that have left the state dead, which reveal stale entries."
})

type Scope = Pick<JobScope, "keys" | "tx">

/** Returns whether a job has ended because of a cancel. */
export const hasEndedCancelled = (row: StoredJobRow): boolean => row.state === "dead" && row.cancel !== undefined

/** Updates the hints for a change of a job's row. */
export const updateCancelHints = (
  { keys, tx }: Scope,
  id: Tuple.Element,
  before: StoredJobRow | undefined,
  after: StoredJobRow | undefined
): void => {
  if (before?.state === "dead" && after?.state !== "dead") CancelCounts.of(keys).add(tx, ["exits"], 1)
  if (before !== undefined && hasEndedCancelled(before)) {
    CancelledJobs.of(keys).clear(tx, [before.endedAt, id])
    CancelCounts.of(keys).add(tx, ["entries"], -1)
  }
  if (after !== undefined && hasEndedCancelled(after)) {
    CancelledJobs.of(keys).set(tx, [after.endedAt, id], null)
    CancelCounts.of(keys).add(tx, ["entries"], 1)
  }
}

interface HintStatus {
  readonly entries: number
  readonly foreignExits: number
  /** The number of foreign exits that may have left a stale entry. */
  readonly unchecked: number
}

export const readHintStatus = ({ keys, tx }: Scope): Effect.Effect<HintStatus> =>
  Effect.map(
    allReads([
      CancelCounts.of(keys).get(tx, ["entries"], "snapshot"),
      CancelCounts.of(keys).get(tx, ["exits"], "snapshot"),
      CancelCounts.of(keys).get(tx, ["checked"], "snapshot"),
      Transitions.of(keys).get(tx, ["other", "dead", "pending"], "snapshot"),
      Transitions.of(keys).get(tx, ["other", "dead", "none"], "snapshot")
    ]),
    ([entries = 0, exits = 0, checked = 0, requeued = 0, removed = 0]) => {
      const foreignExits = requeued + removed - exits
      return { entries, foreignExits, unchecked: Math.max(0, foreignExits - checked) }
    }
  )

/** Records that no stale entry is left of this many foreign exits. */
export const markChecked = ({ keys, tx }: Scope, foreignExits: number): void =>
  CancelCounts.of(keys).set(tx, ["checked"], foreignExits)

/** Clears a stale entry. It is read first, so that only one of two transactions that clear it changes the count. */
export const clearStaleEntry = ({ keys, tx }: Scope, entry: Uint8Array): Effect.Effect<void> =>
  Effect.map(tx.get(entry), (found) => {
    if (found === undefined) return
    tx.clear(entry)
    CancelCounts.of(keys).add(tx, ["entries"], -1)
  })

/**
 * Prepares the hints for a job that this transaction ends as cancelled. The exits from before a type's first entry must
 * not put that entry in doubt, and a stale entry with the same key must not be counted twice.
 */
export const prepareHints = (scope: Scope, id: Tuple.Element): Effect.Effect<void> =>
  Effect.flatMap(readHintStatus(scope), ({ entries, foreignExits, unchecked }) => {
    if (unchecked === 0) return Effect.void
    return entries === 0
      ? Effect.sync(() => markChecked(scope, foreignExits))
      : clearStaleEntry(scope, CancelledJobs.of(scope.keys).pack([scope.tx.timeMillis, id]))
  })

/** Returns whether a job's row confirms an entry with this end time. */
export const confirmsEntry = (row: StoredJobRow | undefined, endedAt: number): row is StoredJobRow =>
  row !== undefined && hasEndedCancelled(row) && row.endedAt === endedAt

/** Returns the number of cancelled jobs. It can be too low while more than 1,000 entries are in doubt. */
export const countCancelled = Effect.fnUntraced(function*(scope: Scope) {
  const { keys, tx } = scope
  if (!(yield* CancelCounts.of(keys).get(tx, ["entries"], "snapshot"))) return 0
  const { entries, unchecked } = yield* readHintStatus(scope)
  if (unchecked === 0 || entries > MAX_COMPARED_ENTRIES) return Math.max(0, entries - unchecked)
  const page = yield* CancelledJobs.of(keys).range(tx, { limit: MAX_COMPARED_ENTRIES, snapshot: true })
  const confirmed = yield* allReads(
    page.filter(Table.isIntact).map(({ key: [endedAt, id] }) =>
      Effect.map(JobRows.of(keys).get(tx, [id], "snapshot"), (row) => confirmsEntry(row, endedAt))
    )
  )
  return confirmed.filter(Boolean).length
})
