/** The commands that inspect and repair jobs and schedules. */
import * as Argument from "effect/cli/Argument"
import * as Command from "effect/cli/Command"
import * as Flag from "effect/cli/Flag"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Admin from "../../../Admin.ts"
import * as Tenant from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { STATES } from "../../jobs/definition/layout.ts"
import { parseActionJobType } from "../../server/outbox/storage.ts"
import { formatAge, formatTime } from "../admin/format.ts"
import { jobPageReader } from "../admin/jobs.ts"
import { formatElement } from "../admin/tupleSyntax.ts"
import * as Arguments from "./arguments.ts"
import { deleteWithConfirmation } from "./confirmation.ts"
import { failUsage, type UsageError } from "./errors.ts"
import { type Column, confirm, printResult, progress, write, writeJson, writeLine, writeRows } from "./output.ts"
import { printPages } from "./pages.ts"
import { inTenant } from "./stores.ts"
import { formatValueBlock, formatValueInline } from "./values.ts"

const DEFAULT_LIMIT = 100
const JOB_PAGE_SIZE = 500

export const jobState = Flag.Literals("state", STATES).pipe(
  Flag.withDescription("Only jobs in this state"),
  Flag.optional,
  Flag.map(Option.getOrUndefined)
)

const typeColumns = (now: number): ReadonlyArray<Column<Admin.JobTypeRow>> => [
  ["TYPE", ({ type }) => type.text],
  ["PENDING", ({ counts }) => counts.pending],
  ["RUNNING", ({ counts }) => counts.running],
  ["FINISHED", ({ counts }) => counts.finished],
  ["DEAD", ({ counts }) => counts.dead],
  [
    "OVERDUE",
    ({ oldestDueAt }) =>
      oldestDueAt === undefined || oldestDueAt.epochMilliseconds > now ? "" : formatAge(oldestDueAt, now)
  ],
  ["SCHEDULES", ({ schedules }) => schedules],
  ["", ({ isPaused }) => isPaused ? "paused" : ""]
]

const formatServer = ({ action }: Admin.JobRow): string =>
  action === undefined ? "" : `${action.server} ${action.tuid.text}`

const jobColumns = (now: number, type: Tuple.Element): ReadonlyArray<Column<Admin.JobRow>> => [
  ["ID", ({ id }) => id.text],
  ...parseActionJobType(type) === undefined ? [] : [["SERVER", formatServer] as const],
  ["STATE", ({ state }) => state],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["DUE", ({ scheduledAt }) => formatTime(scheduledAt)],
  ["ENDED", ({ endedAt }) => endedAt === undefined ? "" : `${formatAge(endedAt, now)} ago`],
  ["ERROR", ({ error }) => error.split("\n")[0]],
  ["DATA", ({ data }) => formatValueInline(data)]
]

const optionalType = Argument.String("type").pipe(
  Argument.withDescription("Job type, such as mail, 7 or [\"mail\",\"de\"]"),
  Argument.optional
)

const jobs = Command.make(
  "jobs",
  {
    ...Arguments.tenantFlags,
    ...Arguments.paginationFlags,
    state: jobState,
    values: Arguments.values,
    type: optionalType
  },
  Effect.fnUntraced(function*(options) {
    const now = yield* Clock.currentTimeMillis
    if (Option.isNone(options.type)) {
      return yield* printPages(options, {
        columns: typeColumns(now),
        page: (limit, cursor) => Admin.jobs.types({ limit, cursor }),
        defaultLimit: DEFAULT_LIMIT,
        pageLimit: DEFAULT_LIMIT
      })
    }
    const type = Arguments.parseTypeOrId(options.type.value)
    yield* printPages(options, {
      columns: jobColumns(now, type),
      page: jobPageReader(type, { state: options.state, values: options.values }),
      defaultLimit: DEFAULT_LIMIT,
      pageLimit: JOB_PAGE_SIZE
    })
  })
).pipe(Command.withDescription("List job types, or the jobs of one type"))

const job = Command.make(
  "job",
  { ...Arguments.tenantFlags, type: Arguments.type, id: Arguments.id("a job"), values: Arguments.values },
  Effect.fnUntraced(function*(options) {
    const { values } = options
    const detail = yield* inTenant(
      options,
      Tenant.transact(
        Admin.jobs.get(Arguments.parseTypeOrId(options.type), Arguments.parseTypeOrId(options.id), { values })
      )
    )
    if (options.json) return yield* writeJson(detail)
    const lines: ReadonlyArray<readonly [string, string]> = [
      ["type", detail.type.text],
      ["id", detail.id.text],
      ["state", `${detail.state}${detail.isResubmitted ? ", resubmitted" : ""}`],
      ...detail.action === undefined ? [] : [["action", `${detail.action.tag} of ${formatServer(detail)}`] as const],
      ["attempts", String(detail.attempts)],
      ["priority", String(detail.priority)],
      ["concurrency key", detail.concurrencyKey?.text ?? ""],
      ["on end", detail.onEnd ? `${detail.onEnd.tag} to ${detail.onEnd.server} ${detail.onEnd.tuid.text}` : ""],
      ["added", formatTime(detail.addedAt)],
      ["due", formatTime(detail.scheduledAt)],
      ["ended", formatTime(detail.endedAt)],
      ["parents", String(detail.remainingParents)],
      ["error", detail.error]
    ]
    for (const [title, text] of lines) yield* writeLine(`${title.padEnd(15)} ${text}`)
    yield* write(`${formatValueBlock(detail.data)}\n`)
  })
).pipe(Command.withDescription("Show one job"))

const jobSelection = {
  ...Arguments.tenantFlags,
  type: Arguments.type,
  id: Argument.String("id").pipe(Argument.withDescription("Id of a job"), Argument.optional),
  all: Arguments.flag("all", "Select all dead jobs (requeue-job) or all jobs (remove-job) of the type"),
  state: jobState
}

/** Returns the id of the selected job, or `undefined` if `--all` or `--state` selects many jobs. */
const selectedJobId = (options: {
  readonly id: Option.Option<string>
  readonly all: boolean
  readonly state: string | undefined
}): Effect.Effect<Tuple.Element | undefined, UsageError> => {
  const isMany = options.all || options.state !== undefined
  return Option.isSome(options.id) === isMany
    ? failUsage("pass either a job id, or --all or --state")
    : Effect.succeed(Option.isSome(options.id) ? Arguments.parseTypeOrId(options.id.value) : undefined)
}

const stateFilter = ({ state }: { readonly state: (typeof STATES)[number] | undefined }) =>
  state === undefined ? {} : { state }

const requeueJob = Command.make(
  "requeue-job",
  jobSelection,
  Effect.fnUntraced(function*(options) {
    const id = yield* selectedJobId(options)
    const type = Arguments.parseTypeOrId(options.type)
    const bar = yield* progress
    const onProgress = (count: number) => bar.show(`${count.toLocaleString("en")} jobs requeued`)
    const count = yield* Effect.ensuring(
      inTenant(
        options,
        id === undefined
          ? Admin.jobs.requeueAll(type, { ...stateFilter(options), onProgress })
          : Effect.as(Tenant.transact(Admin.jobs.requeue(type, id)), 1)
      ),
      bar.end
    )
    yield* printResult(options.json, `${count} requeued`, { requeued: count })
  })
).pipe(Command.withDescription("Requeue dead or finished jobs"))

const removeJob = Command.make(
  "remove-job",
  { ...jobSelection, yes: Arguments.yes },
  Effect.fnUntraced(function*(options) {
    const id = yield* selectedJobId(options)
    const type = Arguments.parseTypeOrId(options.type)
    const bar = yield* progress
    const onProgress = (count: number) => bar.show(`${count.toLocaleString("en")} jobs removed`)
    const target = id === undefined ? `all ${options.state ?? ""} jobs`.replace("  ", " ") : `job ${formatElement(id)}`
    const question = `Permanently remove ${target} of type ${formatElement(type)}?`
    const removal = Effect.gen(function*() {
      if (id !== undefined) {
        return yield* Effect.as(deleteWithConfirmation(question, options.yes, Admin.jobs.remove(type, id)), 1)
      }
      // Fails for a misspelt job type before the prompt.
      yield* Tenant.transact(Admin.jobs.list(type, { limit: 1 }))
      yield* confirm(question, options.yes)
      return yield* Admin.jobs.removeAll(type, { ...stateFilter(options), onProgress })
    })
    const count = yield* Effect.ensuring(inTenant(options, removal), bar.end)
    yield* printResult(options.json, `${count} removed`, { removed: count })
  })
).pipe(Command.withDescription("Remove jobs in any state, including running jobs"))

const scheduleColumns: ReadonlyArray<Column<Admin.ScheduleRow>> = [
  ["TYPE", ({ type }) => type.text],
  ["NAME", ({ name }) => name],
  ["CRON", ({ cron }) => cron],
  ["ZONE", ({ timeZone }) => timeZone],
  ["LAST", ({ lastOccurrence }) => formatTime(lastOccurrence)],
  ["NEXT", ({ isPaused, nextOccurrence }) => isPaused ? "paused" : formatTime(nextOccurrence)]
]

/** Reads all pages of a job type's schedules. */
const schedulesOfType = Effect.fnUntraced(function*(type: Tuple.Element) {
  const rows: Array<Admin.ScheduleRow> = []
  let cursor: string | undefined
  do {
    const page: Admin.Page<Admin.ScheduleRow> = yield* Tenant.transact(Admin.schedules.list(type, { cursor }))
    rows.push(...page.items)
    cursor = page.cursor
  } while (cursor !== undefined)
  return rows
})

/** Reads the schedules of one job type, or of all types. */
const allSchedules = (type: Tuple.Element | undefined) =>
  Effect.gen(function*() {
    if (type !== undefined) return yield* schedulesOfType(type)
    const rows: Array<Admin.ScheduleRow> = []
    let cursor: string | undefined
    do {
      const page: Admin.Page<Admin.JobTypeRow> = yield* Tenant.transact(Admin.jobs.types({ cursor }))
      for (const { schedules, type } of page.items) {
        if (schedules > 0) rows.push(...(yield* schedulesOfType(Arguments.parseTypeOrId(type.text))))
      }
      cursor = page.cursor
    } while (cursor !== undefined)
    return rows
  })

const SCHEDULE_OPERATIONS = {
  reset: Admin.schedules.reset,
  pause: Admin.schedules.pause,
  resume: Admin.schedules.resume,
  run: Admin.schedules.run,
  remove: Admin.schedules.remove
} as const

const SCHEDULE_RESULTS = { reset: "reset", pause: "paused", resume: "resumed", run: "run requested", remove: "removed" }

const isScheduleOperation = (word: string): word is keyof typeof SCHEDULE_OPERATIONS =>
  Object.hasOwn(SCHEDULE_OPERATIONS, word)

const schedules = Command.make(
  "schedules",
  {
    ...Arguments.tenantFlags,
    yes: Arguments.yes,
    words: Argument.String("arguments").pipe(
      Argument.withDescription("[list] [TYPE], or reset, pause, resume, run or remove with TYPE and NAME"),
      Argument.variadic()
    )
  },
  Effect.fnUntraced(function*(options) {
    const [word = "list", type, name, ...extra] = options.words
    if (isScheduleOperation(word) && options.words.length > 1) {
      if (type === undefined || name === undefined || extra.length > 0) {
        return yield* failUsage(`schedules ${word} requires a job type and a schedule name`)
      }
      const change = Effect.asVoid<unknown, Effect.Error<ReturnType<typeof Admin.schedules.reset>>, Transaction>(
        SCHEDULE_OPERATIONS[word](Arguments.parseTypeOrId(type), name)
      )
      const schedule = `schedule ${name} of job type ${type}`
      const question = word === "remove"
        ? `Remove ${schedule}?`
        : `Reset ${schedule}, and drop its missed occurrences and requested runs?`
      const deletes = word === "remove" || word === "reset"
      yield* inTenant(
        options,
        deletes ? deleteWithConfirmation(question, options.yes, change) : Tenant.transact(change)
      )
      return yield* printResult(options.json, `${schedule}: ${SCHEDULE_RESULTS[word]}`, { [word]: name })
    }
    const typeFilter = word === "list" ? type : word
    if (options.words.length > (word === "list" ? 2 : 1)) {
      return yield* failUsage("schedules takes at most one job type")
    }
    const rows = yield* inTenant(
      options,
      allSchedules(typeFilter === undefined ? undefined : Arguments.parseTypeOrId(typeFilter))
    )
    yield* writeRows(rows, scheduleColumns, options.json)
  })
).pipe(Command.withDescription("List schedules, or reset, pause, resume, run or remove a schedule"))

const jobTypeCommand = <const Name extends string>(
  name: Name,
  description: string,
  change: typeof Admin.jobs.pause
) =>
  Command.make(
    name,
    { ...Arguments.tenantFlags, type: Arguments.type },
    Effect.fnUntraced(function*(options) {
      yield* inTenant(options, Tenant.transact(change(Arguments.parseTypeOrId(options.type))))
      yield* printResult(options.json, `${name}d`, { [`${name}d`]: options.type })
    })
  ).pipe(Command.withDescription(description))

export const jobCommands = [
  jobs,
  job,
  requeueJob,
  removeJob,
  schedules,
  jobTypeCommand("pause", "Pause a job type, so that workers claim none of its jobs", Admin.jobs.pause),
  jobTypeCommand("resume", "Resume a paused job type", Admin.jobs.resume)
] as const
