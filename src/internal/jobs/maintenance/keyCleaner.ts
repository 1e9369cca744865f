/**
 * Deletes the rows that concurrency keys no longer need: running counts that are zero, rate logs whose window has
 * passed, and pauses that have ended. Every job can have a different key, so they would otherwise accumulate. It also
 * prunes `DelayCounts`, a histogram of the jobs' due times, of the buckets that are past or empty. A type's maintenance
 * loop starts the cleaner (`rescuer.ts`).
 *
 * A deletion conflicts with a worker that claims a job of the same concurrency key. The cleaner then leaves that batch
 * to its next pass, in which the busy keys are a smaller part of what it finds. `runBatches` would instead repeat the
 * batch until it commits.
 *
 * A _rate log_ lists a key's recent starts, for its rate limit. An _expiry entry_, `[time, concurrency key, kind]` in
 * `KeyExpiries`, says when to check whether a rate log or a pause has run out.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import { keyAfter, singleKeyRange } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Table from "../../store/table/table.ts"
import { isConflict } from "../../store/transaction/failures/failures.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { RunningCounts } from "../definition/layout.ts"
import type { JobScope, JobTypeModel } from "../definition/model.ts"
import { clearEmptied, DelayCounts } from "../storage/delayCounts.ts"
import { KeyLimits, resetHasKeyLimits, writeKeyLimits } from "../storage/limits.ts"
import { KeyExpiries, KeyLogs } from "../storage/rateLimits.ts"
import type { JobTypeRuntime } from "./typeRuntime.ts"

const BATCH_ROWS = 200

/** What the cleaner has to do. */
export interface KeyWork {
  readonly hasCounts: boolean
  readonly hasPastDelayCounts: boolean
  /** The time of the first expiry entry, or `Infinity`. */
  readonly nextExpiryAt: number
}

const readPastDelayCounts = ({ keys, tx }: Pick<JobScope, "keys" | "tx">, limit: number, begin?: Uint8Array) =>
  DelayCounts.of(keys).range(tx, { begin, before: [Math.floor(tx.timeMillis) + 1], limit, snapshot: true })

export const readKeyWork = ({ keys, tx }: Pick<JobScope, "keys" | "tx">): Effect.Effect<KeyWork> =>
  Effect.map(
    allReads([
      RunningCounts.of(keys).has(tx, [], "snapshot"),
      KeyExpiries.of(keys).range(tx, { limit: 1, snapshot: true }),
      readPastDelayCounts({ keys, tx }, 1)
    ]),
    ([hasCounts, [first], past]) => ({
      hasCounts,
      hasPastDelayCounts: past.length > 0,
      nextExpiryAt: first === undefined ? Infinity : first.key?.[0] ?? 0
    })
  )

/**
 * Handles a page of rows from `begin` on. It passes them to `onPage` first, so that the next batch can begin after them
 * even if this one conflicts.
 */
type Batch = (
  jobScope: JobScope,
  begin: Uint8Array | undefined,
  onPage: (rows: ReadonlyArray<{ readonly rawKey: Uint8Array }>) => void
) => Effect.Effect<void>

const clearZeroCounts: Batch = ({ keys, tx }, begin, onPage) =>
  Effect.map(RunningCounts.of(keys).range(tx, { begin, limit: BATCH_ROWS, snapshot: true }), (rows) => {
    onPage(rows)
    for (const { rawKey, value = 0 } of rows) {
      if (value > 0) continue
      tx.addReadConflict(singleKeyRange(rawKey))
      tx.clear(rawKey)
    }
  })

const clearPastDelayCounts: Batch = (jobScope, begin, onPage) =>
  Effect.flatMap(readPastDelayCounts(jobScope, BATCH_ROWS, begin), (rows) => {
    onPage(rows)
    for (const { rawKey } of rows) jobScope.tx.clear(rawKey)
    return clearEmptied(jobScope, rows)
  })

const clearExpired: Batch = Effect.fnUntraced(function*(jobScope, begin, onPage) {
  const { keys, tx } = jobScope
  const [expiries, logs, limits] = [KeyExpiries.of(keys), KeyLogs.of(keys), KeyLimits.of(keys)]
  const rows = yield* expiries.range(tx, {
    begin,
    before: [Math.floor(tx.timeMillis) + 1],
    limit: BATCH_ROWS,
    snapshot: true
  })
  onPage(rows)
  for (const row of rows) expiries.remove(tx, row)
  const due = rows.filter(Table.isIntact).map(({ key }) => key)
  yield* tx.prefetch(() => due.map(([, key, kind]) => (kind === "rate" ? logs : limits).pack([key])))
  for (const [, key, kind] of due) {
    if (kind === "pause") {
      const own = yield* limits.get(tx, [key])
      // Writing the limits back drops a pause that has ended.
      if (own !== undefined) writeKeyLimits(jobScope, key, own)
      continue
    }
    // A key that is in use gets a later entry, which needs no conflict with its claims.
    const expiryMillis = (yield* logs.get(tx, [key], "snapshot"))?.expiryMillis ?? 0
    if (expiryMillis > tx.timeMillis) expiries.set(tx, [expiryMillis, key, kind], null)
    else {
      tx.addReadConflict(singleKeyRange(logs.pack([key])))
      logs.clear(tx, [key])
    }
  }
  if (due.some(([, , kind]) => kind === "pause")) yield* resetHasKeyLimits(jobScope)
})

/** Makes one pass, with one attempt for each batch. */
const runPass = Effect.fnUntraced(function*({ keys, tenant }: JobTypeRuntime, model: JobTypeModel, batch: Batch) {
  let begin: Uint8Array | undefined
  do {
    const from = begin
    begin = undefined
    const run = runTransaction(tenant, (tx) =>
      batch({ keys, model, tx }, from, (rows) => {
        begin = rows.length < BATCH_ROWS ? undefined : keyAfter(rows.at(-1)!.rawKey)
      }), { maxAttempts: 1, workClass: "cleanup" })
    yield* Effect.catchIf(run, isConflict, () => Effect.void)
  } while (begin !== undefined)
})

export const cleanKeys = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  { hasCounts, hasPastDelayCounts, nextExpiryAt }: KeyWork,
  nowMillis: number
): Effect.fn.Return<void, BackendError> {
  if (hasCounts) yield* runPass(runtime, model, clearZeroCounts)
  if (hasPastDelayCounts) yield* runPass(runtime, model, clearPastDelayCounts)
  if (nextExpiryAt <= nowMillis) yield* runPass(runtime, model, clearExpired)
})
