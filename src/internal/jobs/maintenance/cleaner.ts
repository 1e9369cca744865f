/**
 * The cleaner removes finished and dead jobs after their retention, so that the store does not grow without bound. If
 * the cleaners of all processes simply took the oldest jobs, they would read the same ones, and all but one would
 * conflict. They therefore divide the work. It skips the cancelled ones among the dead jobs, which `cancelledJobs.ts`
 * removes.
 *
 * Owner: its caller, which is usually a task that a type's maintenance loop starts (`rescuer.ts`). Every process may run
 * one. Its transactions have the work class `cleanup`, which yields to other work.
 *
 * 1. A cleaner takes a range of the expired jobs by moving a stored cursor past it, and then removes these jobs.
 *    Cleaners therefore work in parallel, and do not read each other's jobs.
 * 2. A cleaner that conflicts over the cursor takes what is left of the range that it has read, or backs off if nothing
 *    is. Ranges start small and grow only with success, so that processes which start together read little in vain.
 * 3. A cleaner that starts returns the cursor to the oldest job, unless that was done within `PASS_MILLIS`. In this way
 *    it finds the jobs that a process had taken but not removed before it died. A wrong clock only makes cleaners take
 *    the same jobs, and their removals conflict.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { constVoid } from "effect/Function"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import { jitteredMillis, retryUntilSuccess } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { CurrentWorkClass, MAX_CLEANUP_ITEMS } from "../../base/scheduling/workClass.ts"
import { sleepAfterContention } from "../../base/time/clock.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { lookAheadOnMiss } from "../../store/transaction/reads/lookAhead.ts"
import { transactReportingFailures } from "../../store/transaction/retries/retryLoop.ts"
import { Ended, type JobKeys, JobType } from "../definition/layout.ts"
import { type JobScope, type JobTypeModel, loopOptions } from "../definition/model.ts"
import { hasEndedCancelled } from "../storage/cancelHints.ts"
import { findOldestDead, type IndexEntry, isCurrentIndexKey, readEnded } from "../storage/indexes.ts"
import { prefetchRows, tryLoad } from "../storage/load.ts"
import { readRetention } from "../storage/manifest.ts"
import { removeEnded } from "../storage/removal.ts"
import { cleanCancelled } from "./cancelledJobs.ts"
import { processEntries, sweep, type SweepBatch } from "./sweep.ts"
import { JobTypeRuntime } from "./typeRuntime.ts"

/** Minimum time between the starts of two _passes_. A pass is one walk of the cursor from the oldest job onwards. */
const PASS_MILLIS = 10_000

/** The number of jobs in a cleaner's first range, the factor by which its ranges grow, and their largest size. */
const FIRST_RANGE_JOBS = 16
const RANGE_GROWTH = 4
const MAX_RANGE_JOBS = 2_000

/** The backoff of a cleaner that has lost a range to another. It doubles with each loss in a row. */
const FIRST_DELAY_MILLIS = 100
const MAX_DELAY_MILLIS = 1_000

export const ENDED_STATES = ["finished", "dead"] as const
type EndedState = (typeof ENDED_STATES)[number]

export const CleanerCursor = Table.make(JobType, "cleaner", {
  key: [Key.oneOf("state", ENDED_STATES)],
  value: Value.fields({ position: Schema.Uint8Array, passStartMillis: Schema.Finite }),
  about: "The position in the index of ended jobs up to which processes are removing them, and when this pass began."
})

const getRetentionMillis = (model: JobTypeModel, state: EndedState): number =>
  state === "dead" ? model.deadRetentionMillis : model.retentionMillis

/** Returns the time at which the retention of the oldest job in `state` expires, or `Infinity` if there is none. */
export const nextRemovalTime = (
  tx: Attempt,
  keys: JobKeys,
  model: JobTypeModel,
  state: EndedState
): Effect.Effect<number> => {
  const retentionMillis = getRetentionMillis(model, state)
  if (retentionMillis === Infinity) return Effect.succeed(Infinity)
  // Cancelled jobs are retained like finished ones, so they can outlast the dead jobs around them.
  const readOldest = state === "dead" && retentionMillis < model.retentionMillis
    ? findOldestDead({ keys, tx })
    : Effect.map(readEnded({ keys, tx }, state, { limit: 1, snapshot: true }), ([oldest]) => oldest)
  return Effect.map(readOldest, (oldest) => (oldest?.endedAt ?? Infinity) + retentionMillis)
}

interface RangeRequest {
  /** Only jobs that ended before this time are taken. */
  upTo: number
  readonly limit: number
  /** Whether the cursor may return to the oldest job (invariant 3). */
  readonly mayRestart: boolean
  /** The end of the range that an earlier attempt of the transaction has read. */
  end?: Uint8Array
}

/** Takes the next jobs, and returns their index keys. Returns `"lost"` if other cleaners have just taken them all. */
const takeRange = Effect.fnUntraced(function*(
  { keys, tx }: Pick<JobScope, "keys" | "tx">,
  state: EndedState,
  request: RangeRequest
): Effect.fn.Return<Tuple.KeyRange | "lost" | undefined> {
  const cursors = CleanerCursor.of(keys)
  const expired = Ended.of(keys).bounds({ within: [state], before: [state, request.upTo] })
  const prefix = Ended.of(keys).pack([state])
  const stored = yield* cursors.read(tx, [state])
  const isOld = Math.abs(tx.timeMillis - (stored?.value?.passStartMillis ?? 0)) >= PASS_MILLIS
  const pass = request.mayRestart && isOld ? undefined : stored?.value
  // The position has no prefix, so that it stays valid in a copy of the tenant.
  const begin = pass === undefined ? expired.begin : Bytes.concat(prefix, pass.position)
  const read = (begin: Uint8Array, limit: number) =>
    Tuple.compareBytes(begin, expired.end) < 0
      ? readEnded({ keys, tx }, state, { begin, end: expired.end, limit, snapshot: true })
      : Effect.succeed([])
  if (request.end === undefined) {
    const last = (yield* read(begin, tx.pageSize(request.limit))).at(-1)
    if (last === undefined) {
      if (stored !== undefined && (yield* read(expired.begin, 1)).length === 0) cursors.clear(tx, [state])
      return undefined
    }
    request.end = keyAfter(last.key)
  }
  const { end } = request
  if (Tuple.compareBytes(begin, end) >= 0) return "lost"
  const passStartMillis = pass?.passStartMillis ?? tx.timeMillis
  cursors.set(tx, [state], { position: end.slice(prefix.length), passStartMillis })
  return { begin, end }
})

/** Removes ended jobs, and skips damaged ones. Unlike `processEntries`, it records no report of those, so a look-ahead can use it. */
export const removeEach = Effect.fnUntraced(
  function*(jobScope: JobScope, entries: ReadonlyArray<IndexEntry>, state: EndedState) {
    for (const { id, key } of entries) {
      const row = yield* tryLoad(jobScope, id)
      if (row !== "unreadable") yield* removeEnded(jobScope, id, row, key, state)
    }
  }
)

const cleanBatch = (runtime: JobTypeRuntime, state: EndedState, range: Tuple.KeyRange): SweepBatch =>
  Effect.fnUntraced(function*(jobScope, limit, skip) {
    const options = { ...range, limit: skip + Math.min(limit, MAX_CLEANUP_ITEMS), snapshot: true }
    const entries = (yield* readEnded(jobScope, state, options)).slice(skip)
    yield* prefetchRows(jobScope, () => entries.map(({ id }) => id))
    // The removal of a job with parents, or of an execution, reads more than its row, which would cost a round trip each.
    lookAheadOnMiss(
      jobScope.tx,
      jobScope.model,
      () => () => withAttempt((tx) => removeEach({ ...jobScope, tx }, entries, state))
    )
    return yield* processEntries(
      runtime,
      jobScope,
      entries,
      skip,
      (id, row, entry) =>
        row !== undefined && hasEndedCancelled(row) && isCurrentIndexKey(jobScope.keys, id, row, entry)
          ? Effect.succeed("skip")
          : removeEnded(jobScope, id, row, entry, state)
    )
  })

/**
 * Removes the jobs in `state` whose retention has ended by now, except for those that other processes have taken. It
 * ends in the first transaction in which `mayRemove` is false.
 */
export const clean = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  state: EndedState,
  onStoreFailure: () => void = constVoid,
  mayRemove: (tx: Attempt) => Effect.Effect<boolean> = () => Effect.succeed(true)
) {
  const { keys, tenant } = runtime
  const upTo = Math.floor((yield* Clock.currentTimeMillis) - getRetentionMillis(model, state))
  if (!Number.isSafeInteger(upTo)) return
  let limit = FIRST_RANGE_JOBS
  // Only the first range may return the cursor to the oldest job. Otherwise, jobs whose removal fails slowly could keep
  // a cleaner from ever getting past them.
  let mayRestart = true
  let delayMillis = FIRST_DELAY_MILLIS
  const take = retryUntilSuccess(
    loopOptions(model.type, "the cleaner"),
    Effect.suspend(() => {
      const request = { upTo, limit, mayRestart }
      const body = withAttempt((tx) => {
        // The clock may have been wrong when the cleaner began.
        request.upTo = Math.min(request.upTo, Math.floor(tx.timeMillis - getRetentionMillis(model, state)))
        return Effect.flatMapEager(
          allReads([tenant.gate.isOpenIn(tx), mayRemove(tx)]),
          ([isOpen, isAllowed]) => isOpen && isAllowed ? takeRange({ keys, tx }, state, request) : Effect.undefined
        )
      })
      return transactReportingFailures(tenant, body, onStoreFailure)
    })
  )
  for (let range = yield* take; range !== undefined; range = yield* take) {
    if (range === "lost") {
      yield* Effect.flatMap(jitteredMillis(delayMillis), sleepAfterContention)
      delayMillis = Math.min(MAX_DELAY_MILLIS, 2 * delayMillis)
      limit = Math.max(FIRST_RANGE_JOBS, Math.floor(limit / RANGE_GROWTH))
    } else {
      const remove = cleanBatch(runtime, state, range)
      const batch: SweepBatch = (scope, ...page) =>
        Effect.flatMapEager(mayRemove(scope.tx), (isAllowed) => isAllowed ? remove(scope, ...page) : Effect.undefined)
      yield* sweep(runtime, model, batch, onStoreFailure)
      mayRestart = false
      delayMillis = FIRST_DELAY_MILLIS
      limit = Math.min(MAX_RANGE_JOBS, RANGE_GROWTH * limit)
    }
  }
}, Effect.provideService(CurrentWorkClass, "cleanup"))

/**
 * Removes the finished and cancelled jobs whose retention has ended, for code without the type's definition. It does not share the
 * type's runtime, whose maintenance loop could otherwise adopt the default options of `model`. A backlog can take hours,
 * so the removal ends as soon as a worker has stored a longer retention.
 */
export const removeExpired = Effect.fnUntraced(function*(tenant: TenantRuntime, model: JobTypeModel) {
  const mayRemove = (tx: Attempt) =>
    Effect.map(readRetention(tx, model.type), (storedMillis = 0) => storedMillis <= model.retentionMillis)
  yield* clean(new JobTypeRuntime(tenant, yield* Effect.scope, model), model, "finished", constVoid, mayRemove)
  yield* cleanCancelled(tenant, model, mayRemove)
}, Effect.scoped)
