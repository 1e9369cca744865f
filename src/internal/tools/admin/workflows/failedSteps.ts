/**
 * Shows the activities that have failed under `SuspendOnFailure`. Such an activity stores no result, so that a resume repeats it,
 * and its execution would seem to have only steps that succeeded. The engine only adds a _note_ to the marks of the history, which
 * are its record of the order of events.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { readJobManifest } from "../../../jobs/storage/manifest.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import type { Mark } from "../../../workflows/replay/marks.ts"
import { decodeEntry, fromEventKey, isFinished, isStep, keyOf, type State } from "../../../workflows/storage/layout.ts"
import { jobTypeOf } from "../../../workflows/storage/stateMachine.ts"
import {
  compareSteps,
  type ExitRow,
  makeStep,
  type Reader,
  readSteps,
  readStored,
  type StepRow,
  toExitRow
} from "./steps.ts"

/** A failure ends the run, so its note is among the last marks. Only steps that were running beside it can follow. */
const MAX_MARK_ROWS = 500

const MAX_FAILED_STEPS = 50

const FAILED: ExitRow = { outcome: "failed", value: undefined, defect: undefined }

/** Returns the latest notes about activities. `enclosing` is the key of the activity inside which one has run. */
const readNotes = Effect.fnUntraced(function*({ address, tx }: Reader) {
  const { begin, end } = Tuple.range([], keyOf(tx, address, "history", ["turn"]))
  const rows = yield* tx.getRange(begin, end, { limit: tx.pageSize(MAX_MARK_ROWS), reverse: true, snapshot: true })
  const notes = Chunks.assemble(rows.toReversed()).flatMap((value) => {
    const { at = 0, value: marks } = decodeEntry(value) ?? {}
    return (Array.isArray(marks) ? marks as ReadonlyArray<Mark> : [])
      .filter(([key, fact]) => fact === "noted" && isStep(key))
      .map(([key, , enclosing]) => ({ key, enclosing, at }))
  })
  return notes.slice(-MAX_FAILED_STEPS)
})

const readFailedSteps = Effect.fnUntraced(function*(
  reader: Reader,
  state: State | undefined
): Effect.fn.Return<ReadonlyArray<StepRow>> {
  // In any other status, the activity is being repeated, or has succeeded.
  if (state === undefined || state.status === "succeeded") return []
  if (state.status !== "stopped" && !isFinished(state)) return []
  const notes = yield* readNotes(reader)
  if (notes.length === 0) return []
  const [manifest, result, entries] = yield* allReads([
    readJobManifest(reader.tx, jobTypeOf(reader.address.workflow)),
    readStored(reader, "result"),
    allReads(notes.map(({ key }) => readStored(reader, "history", fromEventKey(key))))
  ])
  const failed = notes.filter((_, index) => entries[index] === undefined)
  const innermost = failed.filter(({ key }) => !failed.some(({ enclosing }) => enclosing === key))
  // The execution stores one cause. If several activities have failed, it is not known whose that is.
  const hasCause = state.status === "stopped" && state.problem === undefined && innermost.length === 1
  const exit = hasCause && result ? { ...toExitRow(reader, result, manifest), outcome: FAILED.outcome } : FAILED
  return failed.map(({ at, key }) => {
    const [, name, attempt] = fromEventKey(key)
    return makeStep("activity", String(name), at, { attempt: Number(attempt), endedAt: toDateTime(at), exit })
  })
})

/** Reads a page of an execution's steps. The first page includes the failed ones that have no result. */
export const readStepsWithFailed = Effect.fnUntraced(function*(
  reader: Reader,
  state: State | undefined,
  limit: number,
  cursor: string | undefined
) {
  const failed = cursor === undefined ? (yield* readFailedSteps(reader, state)).slice(-limit) : []
  const page = yield* readSteps(reader, limit - failed.length, cursor)
  return { ...page, items: [...page.items, ...failed].sort(compareSteps) }
})
