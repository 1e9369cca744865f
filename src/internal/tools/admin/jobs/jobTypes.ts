/**
 * The admin operations that list, pause and resume job types, and the lookup of a type that the other job operations
 * share. Tools do not have the application's definitions, so everything comes from stored rows. Durable actions and
 * workflow executions also run as jobs, and the name of such a type tells its owner.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import type { Page } from "../../../base/encoding/page.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { earliestDueTime } from "../../../jobs/claim/dueTime.ts"
import { JobType } from "../../../jobs/definition/layout.ts"
import { genericModel, type JobTypeModel, toDateTime, withJobScope } from "../../../jobs/definition/model.ts"
import { TYPE_PREFIXES } from "../../../jobs/definition/typeNames.ts"
import * as Listing from "../../../jobs/operations/list.ts"
import { countCancelled } from "../../../jobs/storage/cancelHints.ts"
import { getLimits } from "../../../jobs/storage/limits.ts"
import { readJobManifest } from "../../../jobs/storage/manifest.ts"
import { Schedules } from "../../../jobs/storage/scheduleRow.ts"
import * as Settings from "../../../jobs/storage/settings.ts"
import { readTypes } from "../../../jobs/storage/typeFamilies.ts"
import { Tags } from "../../../server/features/outbox/layout.ts"
import { advanceOutbox, parseActionJobType } from "../../../server/features/outbox/storage.ts"
import { isIntact } from "../../../store/table/table.ts"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt, withAttempt } from "../../../store/transaction/attempt/service.ts"
import { type LimitsRow, toLimitsRow } from "../concurrencyKeys/limitFormat.ts"
import { formatOverdue } from "../display/format.ts"
import { formatTypeStatus } from "../display/status.ts"
import { type ElementRow, toElementRow } from "../display/tupleSyntax.ts"
import * as Input from "../operation/input.ts"
import type { ListOptions } from "../operation/listOptions.ts"
import { requireJobType } from "../operation/nameLookup.ts"
import * as Operation from "../operation/operation.ts"
import { ROWS_AT_A_TIME } from "../operation/scan.ts"
import { describeType, JOB_TYPE, jobType, workflowOf } from "../shared/jobTypeNames.ts"
import { readRegistry } from "../shared/liveness.ts"
import { DEFAULT_OLDER_THAN_MILLIS } from "../shared/problem.ts"

/** Maximum and default number of schedules in one page. */
export const MAX_SCHEDULES_PER_PAGE = 1_000

/**
 * A job type, as returned by `Admin.jobs.types`.
 *
 * @stability unstable
 */
export interface JobTypeRow {
  readonly type: ElementRow
  /** For a durable action, `pending` and `delayed` include the actions that wait behind earlier ones and are not jobs yet. */
  readonly counts: Listing.Counts
  /** The number of cancelled jobs, if there are any. `counts` leaves them out. */
  readonly cancelled?: number
  /** The definition and the tag of a durable action, and the number of those waiting actions. */
  readonly action?: { readonly definition: string; readonly tag: string; readonly waiting: number }
  /** The total number of attempts ever started. Sample it twice to compute a rate. */
  readonly runs: number
  readonly isPaused: boolean
  /** Present while the tenant is paused. No job starts then, even if the type itself is not paused. */
  readonly isTenantPaused?: true
  /** Present if no live process has a worker, and either its workers have died while it has work, or a job is a minute overdue. */
  readonly hasNoWorker?: true
  /** The limits that `setLimits` has stored for the whole type, if there are any. */
  readonly limits?: LimitsRow
  /** The earliest due time among the first pending jobs of each priority, in a sample of the keys that no limit holds. */
  readonly oldestDueAt: DateTime.Utc | undefined
  /** The number of schedules, counted up to 1,000. */
  readonly schedules: number
  /** Whether the type has a manifest, which records the redacted parts of its data. */
  readonly hasManifest: boolean
}

/**
 * Builds the model (the settings and hooks) of a job type without its definition. A server's durable actions queue in
 * its outbox and run one at a time, so `onEnded` must still turn the next action into a job.
 */
export const makeAdminModel = (type: Tuple.Element): JobTypeModel => {
  const owner = parseActionJobType(type)
  const onEnded = owner && advanceOutbox(owner.name, owner.tag)
  return { ...genericModel(type), onEnded }
}

/** Runs an operation on a type that exists. */
export const withExistingType = <A, E>(
  type: Tuple.Element,
  use: (model: JobTypeModel) => Effect.Effect<A, E, Transaction>
) => withAttempt((tx) => Effect.flatMap(requireJobType(tx, type), () => use(makeAdminModel(type))))

/**
 * Like `withExistingType`, for an operation that fails unless its job exists. Only a failure checks the type, because that
 * reads the type's first row, which would cost a round trip after each removal.
 */
export const withTypeOfJob = <A, E>(
  type: Tuple.Element,
  use: (model: JobTypeModel) => Effect.Effect<A, E, Transaction>
) => Effect.catch(use(makeAdminModel(type)), (error) => withExistingType(type, () => Effect.fail(error)))

/** A process can run jobs without a worker, through `accept`, so it is not enough that the registry lists none. */
const lacksWorker = Effect.fnUntraced(
  function*(tx: Attempt, type: Tuple.Element, { due, running }: Listing.Counts, oldestDueMillis: number) {
    if (due + running === 0) return false
    const registry = yield* readRegistry(tx)
    const isOverdue = running === 0 && tx.timeMillis - oldestDueMillis >= DEFAULT_OLDER_THAN_MILLIS
    return isOverdue ? registry.lacks(["worker", type]) : registry.hasLost(["worker", type])
  }
)

/** Reads the counts and settings of one job type. */
export const readJobTypeRow = Effect.fnUntraced(function*(
  tx: Attempt,
  type: Tuple.Element
): Effect.fn.Return<JobTypeRow, never, Transaction> {
  const model = makeAdminModel(type)
  const [counts, cancelled, runs, isPaused, isTenantPaused, limits, schedules, mask, oldestDueAt] = yield* allReads([
    Listing.counts(model),
    withJobScope(model, countCancelled),
    Listing.runs(model),
    Settings.isPaused(model),
    isPausedIn(tx),
    Effect.map(Effect.orDie(getLimits(model)), toLimitsRow),
    Schedules.in(tx.prefix, [type]).range(tx, { limit: MAX_SCHEDULES_PER_PAGE, snapshot: true }),
    readJobManifest(tx, type),
    withJobScope(model, earliestDueTime)
  ])
  const owner = parseActionJobType(type)
  // `Tags` counts, for each kind of durable action, those that wait in outboxes and are not jobs yet.
  const waiting = owner === undefined
    ? 0
    : Math.max(0, (yield* Tags.in(tx.prefix, [owner.name]).get(tx, [owner.tag], "snapshot")) ?? 0)
  return {
    type: toElementRow(type),
    counts: { ...counts, pending: counts.pending + waiting, delayed: counts.delayed + waiting },
    ...cancelled > 0 && { cancelled },
    ...owner && { action: { definition: sanitizeText(owner.name), tag: sanitizeText(owner.tag), waiting } },
    runs,
    isPaused,
    ...isTenantPaused && { isTenantPaused },
    ...(yield* lacksWorker(tx, type, counts, oldestDueAt)) && { hasNoWorker: true },
    ...limits.text !== "" && { limits },
    oldestDueAt: oldestDueAt === Infinity ? undefined : toDateTime(oldestDueAt),
    schedules: schedules.filter(isIntact).length,
    hasManifest: mask !== undefined
  }
})

/**
 * Reads a page of job types, without those of workflows. A sleeping workflow execution has a pending job, which would
 * look like a backlog.
 */
const readOwnTypes = Effect.fnUntraced(function*(tx: Attempt, cursor: string | undefined, limit: number) {
  const items: Array<Tuple.Element> = []
  do {
    const page: Page<Tuple.Element> = yield* readTypes(tx, { cursor, limit: limit - items.length })
    items.push(...page.items.filter((type) => workflowOf(type) === undefined))
    cursor = page.cursor
    const endsAmongWorkflows = workflowOf(page.items.at(-1) ?? null) !== undefined
    if (endsAmongWorkflows && cursor !== undefined) {
      // The types of workflows are adjacent, so the next page can begin after all of them.
      const prefix = JobType.prefix(tx.prefix, [])
      cursor = Cursor.encode(Ranges.nestedSubtree([TYPE_PREFIXES.workflow], prefix).end, prefix)
    }
  } while (cursor !== undefined && items.length < limit)
  return { items, cursor }
})

const listJobTypes = Effect.fnUntraced(function*(
  { cursor, limit, type }: ListOptions & { readonly limit: number; readonly type: Tuple.Element | undefined }
) {
  const tx = yield* CurrentAttempt
  const page = type === undefined
    ? yield* readOwnTypes(tx, cursor, limit)
    : yield* Effect.as(requireJobType(tx, type), { items: [type], cursor: undefined })
  const items = yield* Effect.forEach(page.items, (type) => readJobTypeRow(tx, type), { concurrency: ROWS_AT_A_TIME })
  return { items, cursor: page.cursor }
})

export const jobTypeOperations = {
  types: Operation.list("jobs.types", {
    description: "List job types with their numbers of jobs by state",
    options: { type: Input.optional(Input.described(jobType, "Only this job type")) },
    limit: { default: 100, max: 1_000 },
    run: listJobTypes,
    columns: ({ cancelled, counts, limits, oldestDueAt, schedules, type, ...row }, now) => ({
      TYPE: type,
      DUE: counts.due,
      DELAYED: counts.delayed,
      RUNNING: counts.running,
      FINISHED: counts.finished,
      DEAD: counts.dead,
      ...cancelled !== undefined && { CANCELLED: cancelled },
      OVERDUE: formatOverdue(oldestDueAt, now),
      SCHEDULES: schedules,
      STATUS: formatTypeStatus(row),
      ...limits && { LIMITS: limits.text }
    })
  }),
  pause: Operation.mutation("jobs.pause", {
    arguments: JOB_TYPE,
    description: "Pause a job type, so that workers claim none of its jobs",
    run: ({ type }) => withExistingType(type, Settings.pause),
    report: (_, { type }) => `Paused ${describeType(type)}.`
  }),
  resume: Operation.mutation("jobs.resume", {
    arguments: JOB_TYPE,
    description: "Resume a paused job type",
    run: ({ type }) => withExistingType(type, Settings.resume),
    report: (_, { type }) => `Resumed ${describeType(type)}.`
  })
}
