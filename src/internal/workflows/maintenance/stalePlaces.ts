/**
 * Frees the places that release 0.2 has left behind. That release knows no places, so it keeps those of the executions
 * that it ends or removes. Under `maxInProgressPerConcurrencyKey`, the others of their keys would then wait forever.
 *
 * Owner: the scope of a workflow's worker.
 *
 * Every worker makes one pass at its start, which follows a rollback. A worker with the limit makes further passes.
 * They are frequent at first, because the old processes of a rolling deploy soon end. They never stop, because an old
 * CLI can act at any time.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { sameValue } from "../../backend/shared/values.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { genericJobScope, type JobScope } from "../../jobs/definition/model.ts"
import { writeJob } from "../../jobs/storage/indexes.ts"
import { clearCount, freePlace, PlaceCounts, Places } from "../../jobs/storage/places.ts"
import { decodeRow } from "../../jobs/storage/row.ts"
import { isIntact } from "../../store/table/table.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { startSweeper } from "../../store/tenant/sweeper.ts"
import type { Attempt, ReadMode } from "../../store/transaction/attempt/attempt.ts"
import { type Address, decodeState, isUnfinished, keyOf } from "../storage/layout.ts"
import { hasBegun } from "../storage/places.ts"
import { jobTypeOf } from "../storage/stateMachine.ts"

const FIRST_DELAY_MILLIS = 10_000
const POLL_MILLIS = 12 * 60_000

/** Returns what a place needs, if anything. A damaged state row may belong to an execution in progress. */
const findRepair = Effect.fnUntraced(
  function*(jobScope: JobScope, key: Tuple.Element, address: Address, mode: ReadMode) {
    const { keys, tx } = jobScope
    const [stateRow, jobRow] = yield* allReads([
      tx.get(keyOf(tx, address, "state"), mode),
      tx.get(keys.job(address.id), mode)
    ])
    const [state, job] = [stateRow && decodeState(stateRow), jobRow && decodeRow(jobRow)]
    if (stateRow !== undefined && state === undefined) return undefined
    if (!isUnfinished(state) || !sameValue(state.concurrencyKey, Tuple.pack([key]))) return "free"
    if (job?.state !== "pending" || job.lane !== "new") return undefined
    // The execution waits for its own place. An old CLI has retried it, or has removed an earlier one with the same id.
    return (yield* hasBegun(tx, address)) ? job : "free"
  }
)

/** Looks without conflicts first, because the executions that rightly have a place keep changing. */
const repairPlace = Effect.fnUntraced(function*(jobScope: JobScope, key: Tuple.Element, address: Address) {
  if ((yield* findRepair(jobScope, key, address, "snapshot")) === undefined) return
  const repair = yield* findRepair(jobScope, key, address, "conflict")
  if (repair === "free") yield* freePlace(jobScope, key, address.id)
  else if (repair !== undefined) writeJob(jobScope, address.id, repair, { ...repair, lane: "woken" })
})

/** Handles up to `limit` rows from `begin` on, and returns them. */
type Step = (
  tx: Attempt,
  workflow: string,
  page: { readonly begin: Uint8Array | undefined; readonly limit: number; readonly snapshot: true }
) => Effect.Effect<ReadonlyArray<{ readonly rawKey: Uint8Array }>>

const repairPlaces: Step = Effect.fnUntraced(function*(tx, workflow, page) {
  const jobScope = genericJobScope(tx, jobTypeOf(workflow))
  const rows = yield* Places.of(jobScope.keys).range(tx, page)
  yield* allReads(
    rows.filter(isIntact).map(({ key: [key, id] }) => repairPlace(jobScope, key, { workflow, id: String(id) }))
  )
  return rows
})

/** A count of zero remains if the last places of a key are freed by concurrent transactions. */
const clearZeroCounts: Step = Effect.fnUntraced(function*(tx, workflow, page) {
  const jobScope = genericJobScope(tx, jobTypeOf(workflow))
  const rows = yield* PlaceCounts.of(jobScope.keys).range(tx, page)
  for (const { key, value } of rows.filter(isIntact)) if (value === 0) clearCount(jobScope, key[0])
  return rows
})

type RunBatch<E> = <A>(step: (tx: Attempt, limit: number) => Effect.Effect<A>) => Effect.Effect<A, E>

/** Makes one pass over the places of a workflow. */
export const sweepPlaces = Effect.fnUntraced(function*<E>(workflow: string, batch: RunBatch<E>) {
  let steps = [repairPlaces, clearZeroCounts].map((step) => ({ step, begin: undefined as Uint8Array | undefined }))
  while (steps.length > 0) {
    const unfinished = yield* batch((tx, limit) =>
      allReads(steps.map(({ begin, step }) =>
        Effect.map(
          step(tx, workflow, { begin, limit, snapshot: true }),
          (rows) => rows.length < limit ? [] : [{ step, begin: keyAfter(rows.at(-1)!.rawKey) }]
        )
      ))
    )
    steps = unfinished.flat()
  }
})

/** Makes the further passes of a worker that has the limit, until the scope closes. */
export const startPlaceSweeper = (tenant: TenantRuntime, workflow: string): Effect.Effect<void, never, Scope.Scope> =>
  Effect.suspend(() => {
    let delayMillis = FIRST_DELAY_MILLIS
    const pass = Effect.fnUntraced(function*(batch: RunBatch<BackendError>) {
      yield* sweepPlaces(workflow, batch)
      delayMillis *= 2
      return delayMillis < POLL_MILLIS ? (yield* Clock.currentTimeMillis) + delayMillis : Infinity
    })
    return startSweeper(tenant, {
      component: "jobs",
      name: "the search for places that no execution uses",
      pass,
      firstPollMillis: FIRST_DELAY_MILLIS,
      pollMillis: POLL_MILLIS
    })
  })
