/**
 * The stored row of a cron schedule, through which the processes that run it agree on which occurrences still need a
 * job. It also holds an operator's pause and requested runs. A schedule's jobs have the ids `[name, time]`, so the row
 * refers to a job by its time. Times are in milliseconds since the epoch.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type * as Tuple from "../../../Tuple.ts"
import * as Key from "../../store/table/key.ts"
import { isTime } from "../../store/table/limits.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { JobType } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"

/**
 * The progress of a cron expression that a deploy has replaced. During a rolling deploy, old processes still run that
 * expression, and must not lose or repeat its occurrences. The other fields mean the same as in `Schedules`.
 */
const Displaced = Schema.Struct({
  identity: Schema.String,
  sinceMillis: Value.Time,
  watermarkMillis: Value.Time,
  /**
   * The expression counts as retired once the row's `heartbeatMillis` reaches this time. A process that runs it
   * afterwards adds no jobs for the occurrences that it has missed.
   */
  overdueMillis: Value.Time
})

export const Schedules = Table.make(JobType, "cron", {
  key: [Key.string("name")],
  value: Value.fields(
    {
      /** The normalized cron expression for which the row was written. */
      identity: Schema.String,
      expression: Schema.String,
      timeZone: Schema.String,
      /** All occurrences up to this time have been handled. */
      watermarkMillis: Value.Time,
      /** The last handled occurrence. It is `undefined` before the first. */
      lastMillis: Schema.UndefinedOr(Value.Time),
      /** The first occurrence after `watermarkMillis`, once a process that runs the schedule has computed it. */
      nextMillis: Schema.UndefinedOr(Value.Time),
      /** The last heartbeat of a process that runs the schedule. It is written at least every 12 hours. */
      heartbeatMillis: Value.Time,
      isPaused: Schema.Boolean,
      /**
       * The runs that an operator requested. Each entry is the time that will be part of the id of the run's job: that of the
       * request, or of a past occurrence.
       */
      requestedRuns: Schema.Array(Value.Time),
      /** The time in the id of the latest job, whether it is that of an occurrence or of a requested run. */
      lastJobMillis: Schema.UndefinedOr(Value.Time),
      /** The schedule's earlier expressions, latest first. */
      displaced: Schema.UndefinedOr(Schema.Array(Displaced)),
      /** When the expression started or restarted. It has handled only the occurrences after this time. */
      sinceMillis: Value.Time,
      /** The times in the ids of the jobs that were requeued after their end, and may not have ended again. */
      requeuedJobs: Schema.Array(Value.Time),
      /**
       * Makes the idempotency keys of the jobs differ from those of a schedule with this name in another tenant or store.
       */
      salt: Schema.String,
      /** The longest absence of all processes after which the schedule still catches up. */
      windowMillis: Schema.Finite,
      /** Copies of the options `missed` and `missedLimit`, so that tools know which missed occurrences will get a job. */
      missed: Schema.Literals(["latest", "skip", "all"]),
      missedLimit: Schema.Int
    },
    { format: 1 }
  ),
  about: "Schedules."
})

export type Row = Value.Of<typeof Schedules.value>

/** Maximum length of `requeuedJobs`. The jobs that were requeued last are kept, because they run last. */
const MAX_REQUEUED_JOBS = 100

const mayBeScheduled = (id: Tuple.Element): id is [name: string, millis: number] =>
  Array.isArray(id) && id.length === 2 && typeof id[0] === "string" && isTime(id[1])

/** Prefetches what `recordRequeue` reads for these jobs. */
export const prefetchSchedules = ({ keys, tx }: JobScope, ids: ReadonlyArray<Tuple.Element>): Effect.Effect<void> =>
  tx.prefetch(() => {
    const names = new Set(ids.filter(mayBeScheduled).map(([name]) => name))
    return Array.from(names, (name) => Schedules.of(keys).pack([name]))
  })

/** Records that an ended job of a schedule is pending again, so that `overlap: "skip"` adds no job beside it. */
export const recordRequeue = Effect.fnUntraced(function*({ keys, tx }: JobScope, id: Tuple.Element) {
  if (!mayBeScheduled(id)) return
  const [name, millis] = id
  const schedules = Schedules.of(keys)
  const stored = yield* schedules.read(tx, [name])
  // Another fiber of this transaction may have changed the row during the read.
  const current = tx.hasSet(schedules.pack([name])) ? yield* schedules.read(tx, [name]) : stored
  const row = current?.value
  if (row === undefined) return
  const others = row.requeuedJobs.filter((other) => other !== millis)
  schedules.set(tx, [name], { ...row, requeuedJobs: [...others, millis].slice(-MAX_REQUEUED_JOBS) })
})
