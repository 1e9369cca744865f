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
import { jobPageReader } from "../admin/jobs.ts"
import { formatElement } from "../admin/tupleSyntax.ts"
import * as Arguments from "./arguments.ts"
import { confirmed } from "./confirmation.ts"
import { usage, type UsageError } from "./errors.ts"
import { ageText, type Column, confirm, progress, say, timeText, write, writeJson, writeRows } from "./output.ts"
import { done, listed, wanted } from "./servers.ts"
import { inTenant } from "./stores.ts"
import { longValue, shortValue } from "./values.ts"

const STATES = ["pending", "running", "finished", "dead"] as const

const PAGE_DEFAULT = 100
const JOBS_PAGE = 500

const state = Flag.Literals("state", STATES).pipe(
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
  ["OVERDUE", ({ oldestDueAt }) => oldestDueAt === undefined || oldestDueAt.epochMilliseconds > now ? "" : ageText(oldestDueAt, now)],
  ["SCHEDULES", ({ schedules }) => schedules],
  ["", ({ isPaused }) => isPaused ? "paused" : ""]
]

const jobColumns = (now: number): ReadonlyArray<Column<Admin.JobRow>> => [
  ["ID", ({ id }) => id.text],
  ["STATE", ({ state }) => state],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["DUE", ({ scheduledAt }) => timeText(scheduledAt)],
  ["ENDED", ({ endedAt }) => endedAt === undefined ? "" : `${ageText(endedAt, now)} ago`],
  ["ERROR", ({ error }) => error.split("\n")[0]],
  ["DATA", ({ data }) => shortValue(data)]
]

const optionalType = Argument.String("type").pipe(
  Argument.withDescription("Job type, such as mail, 7 or [\"mail\",\"de\"]"),
  Argument.optional
)

const jobs = Command.make(
  "jobs",
  { ...Arguments.where, ...Arguments.paging, state, values: Arguments.values, type: optionalType },
  Effect.fnUntraced(function*(options) {
    const { cursor, json, state, values } = options
    const now = yield* Clock.currentTimeMillis
    const limit = yield* wanted(options, PAGE_DEFAULT)
    if (Option.isNone(options.type)) {
      return yield* inTenant(
        options,
        listed({
          json,
          limit,
          cursor,
          columns: typeColumns(now),
          pageLimit: PAGE_DEFAULT,
          page: (limit, cursor) =>
            Effect.map(
              Admin.jobs.types({ limit, cursor }),
              (page) => ({ ...page, scanned: page.items.length })
            )
        })
      )
    }
    const type = Arguments.elementOf(options.type.value)
    yield* inTenant(
      options,
      listed({
        json,
        limit,
        cursor,
        columns: jobColumns(now),
        pageLimit: JOBS_PAGE,
        page: jobPageReader(type, { state, values })
      })
    )
  })
).pipe(Command.withDescription("List job types, or the jobs of one type"))

const job = Command.make(
  "job",
  { ...Arguments.where, type: Arguments.type, id: Arguments.id("a job"), values: Arguments.values },
  Effect.fnUntraced(function*(options) {
    const { values } = options
    const found = yield* inTenant(
      options,
      Tenant.transact(Admin.jobs.get(Arguments.elementOf(options.type), Arguments.elementOf(options.id), { values }))
    )
    if (options.json) return yield* writeJson(found)
    const lines: ReadonlyArray<readonly [string, string]> = [
      ["type", found.type.text],
      ["id", found.id.text],
      ["state", `${found.state}${found.isResubmitted ? ", resubmitted" : ""}`],
      ["attempts", String(found.attempts)],
      ["priority", String(found.priority)],
      ["key", found.concurrencyKey?.text ?? ""],
      ["added", timeText(found.addedAt)],
      ["due", timeText(found.scheduledAt)],
      ["ended", timeText(found.endedAt)],
      ["parents", String(found.remainingParents)],
      ["error", found.error]
    ]
    for (const [title, text] of lines) yield* say(`${title.padEnd(10)} ${text}`)
    yield* write(`${longValue(found.data)}\n`)
  })
).pipe(Command.withDescription("Show one job"))

const many = {
  ...Arguments.where,
  type: Arguments.type,
  id: Argument.String("id").pipe(Argument.withDescription("Id of a job"), Argument.optional),
  all: Arguments.flag("all", "All jobs of the type"),
  state
}

/** Returns the id of the selected job, or `undefined` if `--all` or `--state` selects many jobs. */
const chosen = (options: {
  readonly id: Option.Option<string>
  readonly all: boolean
  readonly state: string | undefined
}): Effect.Effect<Tuple.Element | undefined, UsageError> => {
  const isMany = options.all || options.state !== undefined
  return Option.isSome(options.id) === isMany
    ? usage("pass either a job id, or --all or --state")
    : Effect.succeed(Option.isSome(options.id) ? Arguments.elementOf(options.id.value) : undefined)
}

const stateFilter = ({ state }: { readonly state: (typeof STATES)[number] | undefined }) =>
  state === undefined ? {} : { state }

const requeueJob = Command.make(
  "requeue-job",
  many,
  Effect.fnUntraced(function*(options) {
    const id = yield* chosen(options)
    const type = Arguments.elementOf(options.type)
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
    yield* done(options.json, `${count} requeued`, { requeued: count })
  })
).pipe(Command.withDescription("Requeue dead or finished jobs"))

const removeJob = Command.make(
  "remove-job",
  { ...many, yes: Arguments.yes },
  Effect.fnUntraced(function*(options) {
    const id = yield* chosen(options)
    const type = Arguments.elementOf(options.type)
    const bar = yield* progress
    const onProgress = (count: number) => bar.show(`${count.toLocaleString("en")} jobs removed`)
    const what = id === undefined ? `all ${options.state ?? ""} jobs`.replace("  ", " ") : `job ${formatElement(id)}`
    const question = `Permanently remove ${what} of type ${formatElement(type)}?`
    const removal = Effect.gen(function*() {
      if (id !== undefined) return yield* Effect.as(confirmed(question, options.yes, Admin.jobs.remove(type, id)), 1)
      // Fails for a misspelt job type before the prompt.
      yield* Tenant.transact(Admin.jobs.list(type, { limit: 1 }))
      yield* confirm(question, options.yes)
      return yield* Admin.jobs.removeAll(type, { ...stateFilter(options), onProgress })
    })
    const count = yield* Effect.ensuring(inTenant(options, removal), bar.end)
    yield* done(options.json, `${count} removed`, { removed: count })
  })
).pipe(Command.withDescription("Remove jobs in any state, including running jobs"))

const scheduleColumns: ReadonlyArray<Column<Admin.ScheduleRow>> = [
  ["TYPE", ({ type }) => type.text],
  ["NAME", ({ name }) => name],
  ["CRON", ({ cron }) => cron],
  ["ZONE", ({ timeZone }) => timeZone],
  ["LAST", ({ lastOccurrence }) => timeText(lastOccurrence)],
  ["NEXT", ({ isPaused, nextOccurrence }) => isPaused ? "paused" : timeText(nextOccurrence)]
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
        if (schedules > 0) rows.push(...(yield* schedulesOfType(Arguments.elementOf(type.text))))
      }
      cursor = page.cursor
    } while (cursor !== undefined)
    return rows
  })

const CHANGES = {
  reset: Admin.schedules.reset,
  pause: Admin.schedules.pause,
  resume: Admin.schedules.resume,
  run: Admin.schedules.run,
  remove: Admin.schedules.remove
} as const

const isChange = (word: string): word is keyof typeof CHANGES => Object.hasOwn(CHANGES, word)

const schedules = Command.make(
  "schedules",
  {
    ...Arguments.where,
    yes: Arguments.yes,
    words: Argument.String("arguments").pipe(
      Argument.withDescription("[list] [TYPE], or reset, pause, resume, run or remove with TYPE and NAME"),
      Argument.variadic()
    )
  },
  Effect.fnUntraced(function*(options) {
    const [word = "list", type, name, ...more] = options.words
    if (isChange(word) && options.words.length > 1) {
      if (type === undefined || name === undefined || more.length > 0) {
        return yield* usage(`schedules ${word} requires a job type and a schedule name`)
      }
      const change = Effect.asVoid<unknown, Effect.Error<ReturnType<typeof Admin.schedules.reset>>, Transaction>(
        CHANGES[word](Arguments.elementOf(type), name)
      )
      const schedule = `schedule ${name} of job type ${type}`
      const question = word === "remove"
        ? `Remove ${schedule}?`
        : `Reset ${schedule}, and drop its missed occurrences and requested runs?`
      const deletes = word === "remove" || word === "reset"
      yield* inTenant(options, deletes ? confirmed(question, options.yes, change) : Tenant.transact(change))
      return yield* done(options.json, `${word}: ${name}`, { [word]: name })
    }
    const of = word === "list" ? type : word
    if (options.words.length > (word === "list" ? 2 : 1)) return yield* usage("schedules takes at most one job type")
    const found = yield* inTenant(options, allSchedules(of === undefined ? undefined : Arguments.elementOf(of)))
    yield* writeRows(found, scheduleColumns, options.json)
  })
).pipe(Command.withDescription("List schedules, or reset, pause, resume, run or remove a schedule"))

const ofType = <const Name extends string>(
  name: Name,
  description: string,
  change: typeof Admin.jobs.pause
) =>
  Command.make(
    name,
    { ...Arguments.where, type: Arguments.type },
    Effect.fnUntraced(function*(options) {
      yield* inTenant(options, Tenant.transact(change(Arguments.elementOf(options.type))))
      yield* done(options.json, `${name}d`, { [`${name}d`]: options.type })
    })
  ).pipe(Command.withDescription(description))

export const jobCommands = [
  jobs,
  job,
  requeueJob,
  removeJob,
  schedules,
  ofType("pause", "Pause a job type, so that workers claim none of its jobs", Admin.jobs.pause),
  ofType("resume", "Resume a paused job type", Admin.jobs.resume)
] as const
