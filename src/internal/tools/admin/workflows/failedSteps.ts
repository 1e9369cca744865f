/**
 * Adds the activities without a result to an execution's steps: those that have failed under `SuspendOnFailure`, and those that were
 * cut off. A failed one stores no result, so that a resume repeats it, and its execution would seem to have only steps that succeeded.
 * The engine only adds a _note_ to the marks of the history, which are its record of the order of events.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { readJobManifest } from "../../../jobs/storage/manifest.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { keyOfId, type Mark } from "../../../workflows/replay/marks.ts"
import { unstartedOf } from "../../../workflows/storage/cutOffEntries.ts"
import { decodeEntry, fromEventKey, isFinished, isStep, keyOf, type State } from "../../../workflows/storage/layout.ts"
import { jobTypeOf } from "../../../workflows/storage/stateMachine.ts"
import * as Pagination from "../operation/listOptions.ts"
import { type CutOff, findCutOffs, type TimedMark } from "./cutOffSteps.ts"
import {
  compareSteps,
  type ExitRow,
  makeStep,
  type Reader,
  readSteps,
  readStored,
  type StepPaging,
  type StepRow,
  toExitRow
} from "./steps.ts"

/** A failure ends the run, so its note is among the last marks. Only steps that were running beside it can follow. */
const MAX_MARK_ROWS = 500

const MAX_FAILED_STEPS = 50

const FAILED: ExitRow = { outcome: "failed", value: undefined, defect: undefined }

const INTERRUPTED: ExitRow = { ...FAILED, outcome: "interrupted" }

const readLatestMarks = Effect.fnUntraced(function*({ address, tx }: Reader) {
  const { begin, end } = Tuple.range([], keyOf(tx, address, "history", ["turn"]))
  const limit = tx.pageSize(MAX_MARK_ROWS)
  const rows = yield* tx.getRange(begin, end, { limit, reverse: true, snapshot: true })
  const marks = Chunks.assemble(rows.toReversed()).flatMap((row): ReadonlyArray<TimedMark> => {
    const { at = 0, value } = decodeEntry(row) ?? {}
    return Array.isArray(value) ? value.map((mark: Mark) => ({ mark, at })) : []
  })
  return { marks, isComplete: rows.length < limit }
})

/** Returns the position at which the function has received each event, by the event's key. */
const rankEvents = (marks: ReadonlyArray<TimedMark>): ReadonlyMap<string, number> =>
  new Map(marks.flatMap(({ mark: [id, fact] }, rank) => typeof fact === "number" ? [[keyOfId(id), rank]] : []))

/** Returns the latest notes about activities. `enclosing` is the key of the activity inside which one has run. */
const listNotes = (marks: ReadonlyArray<TimedMark>) =>
  marks.filter(({ mark: [key, fact] }) => fact === "noted" && isStep(key))
    .map(({ at, mark: [key, , enclosing] }) => ({ key, enclosing, at }))
    .slice(-MAX_FAILED_STEPS)

const readFailedSteps = Effect.fnUntraced(function*(
  reader: Reader,
  state: State,
  notes: ReturnType<typeof listNotes>
): Effect.fn.Return<ReadonlyArray<StepRow>> {
  // In any other status, the activity is being repeated, or has succeeded.
  if (state.status === "succeeded") return []
  if (state.status !== "stopped" && !isFinished(state)) return []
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

/** Returns the failed activities that a resume repeats. */
export const readStepsToRepeat = (reader: Reader, state: State): Effect.Effect<ReadonlyArray<StepRow>> =>
  Effect.flatMap(readLatestMarks(reader), ({ marks }) => readFailedSteps(reader, state, listNotes(marks)))

/** A result that was stored without a mark, as during a shutdown, is a step of the history. */
const readCutOffStep = (
  reader: Reader,
  { endedAt, id, key, startedAt }: CutOff
): Effect.Effect<ReadonlyArray<StepRow>> => {
  const path = fromEventKey(key)
  const end = { attempt: Number(path[2]), endedAt: toDateTime(endedAt), exit: INTERRUPTED, isCutOff: true } as const
  return Effect.map(
    allReads([readStored(reader, "history", path), readStored(reader, "history", unstartedOf(id))]),
    ([result, unstarted]) => (result ?? unstarted) ? [] : [makeStep("activity", String(path[1]), startedAt, end)]
  )
}

/** Reads up to `limit` of the steps without a result, after the first `offset`. `next` is the offset of those that follow. */
const readStepsWithoutResult = Effect.fnUntraced(
  function*(reader: Reader, state: State, offset: number, limit: number) {
    const { isComplete, marks } = yield* readLatestMarks(reader)
    const notes = listNotes(marks)
    // A failed activity stays open, so the end of its execution cancels it.
    const cutOffs = findCutOffs(state, marks, isComplete).filter(({ key }) => !notes.some((note) => note.key === key))
    const reads = [
      ...(yield* readFailedSteps(reader, state, notes)).map((step) => () => Effect.succeed([step])),
      ...cutOffs.map((cutOff) => () => readCutOffStep(reader, cutOff))
    ]
    const end = offset + limit
    const items = (yield* allReads(reads.slice(offset, end).map((read) => read()))).flat()
    return { items, marks, next: end < reads.length ? end : undefined }
  }
)

/**
 * Reads a page of an execution's steps. Those without a result come first. A cursor among them is a number, whereas that of a
 * stored step begins with the name of its kind.
 */
export const readStepsWithFailed = Effect.fnUntraced(
  function*(reader: Reader, state: State | undefined, paging: StepPaging) {
    const { cursor, limit } = paging
    yield* Pagination.validateCursor(cursor)
    const [offset] = cursor === undefined ? [0] : Cursor.splitLabel(cursor)
    if (typeof offset !== "number" || state === undefined) return yield* readSteps(reader, paging)
    const { items, marks, next } = yield* readStepsWithoutResult(reader, state, Math.max(0, offset), limit)
    const page = next === undefined
      ? yield* readSteps(reader, { ...paging, limit: limit - items.length, cursor: undefined }, rankEvents(marks))
      : { items: [], cursor: Cursor.withLabel(next) }
    return { ...page, items: [...page.items, ...items].sort(compareSteps) }
  }
)
