/** The dashboard's queries. They convert the results of `Admin` to bounded pages in which stored values are strings. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Admin from "../../../Admin.ts"
import { type Tenant, transact } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { readJobTypeRow } from "../admin/jobs.ts"
import { AdaptivePageSize, collectPages, type ScanBounds, type ScanPage } from "../admin/scan.ts"
import { serverPageReader } from "../admin/serverList.ts"
import type { StuckReason } from "../admin/serverList.ts"
import type {
  DeadLetter,
  IndexRow,
  JobRow,
  JobsPage,
  JobTypeRow,
  Message,
  ProjectionRow,
  SchedulesPage,
  ServerList,
  ServerPage,
  ServerRow,
  ServersPage
} from "./apiTypes.ts"
import type { DashboardFailure } from "./errors.ts"
import type { JobsQuery, ServerQuery, ServersQuery } from "./requests.ts"

/** Size limits of the dashboard's lists. */
const SERVER_PAGE_BOUNDS = { limit: 50, scanLimit: 1_000, timeLimitMillis: 2_000 }
const MAX_MESSAGES = 25
const MAX_EVENTS = 25
const MAX_TIMERS = 100
const MAX_JOBS = 50
const MAX_JOB_TYPES = 200

/** `values` also shows values that have no redaction mask. */
export interface DisplayOptions {
  readonly values: boolean
}

const STUCK_LABELS: { readonly [reason in StuckReason]: string } = {
  oldMessage: "old messages",
  longLock: "long-held lock",
  crashing: "crashing",
  undecodable: "undecodable message",
  deadLetters: "dead letters",
  damaged: "damaged"
}

export const toServerRow = (row: Admin.ServerRow): ServerRow => ({
  tuid: row.tuid.text,
  definition: row.server,
  waiting: row.queueLength,
  oldestAt: row.oldestAt?.epochMilliseconds,
  attempts: row.attempts,
  lockedAt: row.lock?.since.epochMilliseconds,
  dead: row.deadLetters,
  timers: row.timers,
  problems: row.stuck.map((reason) => STUCK_LABELS[reason])
})

const formatJson = (value: unknown): string =>
  JSON.stringify(value, (_key, item) => typeof item === "bigint" ? String(item) : item, 2) ?? "undefined"

/** Formats a stored value, or the reason why it is not shown. */
const formatValue = (value: Admin.Value): string => {
  switch (value._tag) {
    case "Shown":
      return `${formatJson(value.value)}${value.isTruncated ? `\n… truncated from ${value.bytes} bytes` : ""}`
    case "Hidden":
      return `hidden, ${value.bytes} bytes: ${value.reason}`
    case "Unreadable":
      return `unreadable, ${value.bytes} bytes: ${value.problem}`
    case "TooLarge":
      return `too large to show: ${value.bytes} bytes`
  }
}

const toMessage = (row: Admin.MessageRow): Message => ({
  id: row.id,
  tag: row.tag,
  attempts: row.attempts,
  at: row.sentAt?.epochMilliseconds,
  payload: formatValue(row.payload)
})

const toDeadLetter = (row: Admin.DeadLetterRow): DeadLetter => ({
  ...toMessage(row),
  at: row.deadLetteredAt?.epochMilliseconds,
  cause: row.cause
})

const SECOND_MILLIS = 1000

const formatRecurrence = (recurrence: Admin.TimerRow["recurrence"]): string =>
  recurrence === undefined
    ? ""
    : "cron" in recurrence
    ? `${recurrence.cron} ${recurrence.timeZone}`
    : `every ${recurrence.everyMillis / SECOND_MILLIS} s`

/** Parses a tuid prefix from the search field: a tuple, one element, or an unquoted string. */
const parsePrefix = (text: string | undefined): Tuple.Tuple | undefined => {
  if (text === undefined || text.trim() === "") return undefined
  // Also accept an array without its closing bracket.
  const parsed = [text, `${text}]`].map(Admin.parseElement).find(Result.isSuccess)
  if (parsed === undefined) return [text]
  return Array.isArray(parsed.success) ? parsed.success : [parsed.success]
}

/** Reads a page of servers. The number of servers per transaction adapts to the store's load. */
export const scanServers = Effect.fnUntraced(function*(
  options: Admin.ServerListOptions,
  bounds: ScanBounds,
  pageSize = new AdaptivePageSize(MAX_SERVERS_PER_TRANSACTION)
): Effect.fn.Return<ScanPage<Admin.ServerRow>, DashboardFailure, Tenant> {
  const tenant = yield* CurrentTenant
  return yield* collectPages(tenant, pageSize, serverPageReader(options), { ...bounds, cursor: options.cursor })
})

/** Maximum number of servers that one transaction scans. It is reached when there are no concurrent writers. */
export const MAX_SERVERS_PER_TRANSACTION = 50

/** Reads a page of the server list. */
export const servers = (
  { cursor, definition, prefix, stuck }: ServersQuery,
  definitions: ReadonlyArray<string>
): Effect.Effect<ServersPage, DashboardFailure, Tenant> =>
  Effect.gen(function*() {
    const page = yield* scanServers(
      { server: definition, prefix: parsePrefix(prefix), stuck, cursor },
      SERVER_PAGE_BOUNDS
    )
    return {
      now: yield* Clock.currentTimeMillis,
      rows: page.items.map(toServerRow),
      cursor: page.cursor,
      scanned: page.scanned,
      definitions
    }
  })

const NO_MANIFEST_HINT =
  "Values are hidden, and cast, requeue and unlock are unavailable, because this definition has no manifest in the " +
  "tenant yet. The application writes the manifest when it starts or hosts a server of this definition."

/** Reads the details of one server, with a page of each of its lists. */
export const server = (
  { parsedTuid: tuid, cursors, definition: name }: ServerQuery,
  display: DisplayOptions
): Effect.Effect<ServerPage, DashboardFailure, Tenant> =>
  Effect.gen(function*() {
    const page = (list: ServerList, limit: number) => ({ ...display, limit, cursor: cursors[list] })
    // A read without a cursor has none that could expire.
    const latestEvents = Admin.servers.events(name, tuid, { ...display, limit: MAX_EVENTS, reverse: true }).pipe(
      Effect.catchTag("CursorExpired", (error) => Effect.die(error))
    )
    const [detail, queue, deadLetters, timers, events] = yield* transact(Effect.all([
      Admin.servers.get(name, tuid, display),
      Admin.servers.queue(name, tuid, page("queue", MAX_MESSAGES)),
      Admin.deadLetters.list(name, tuid, page("dead", MAX_MESSAGES)),
      Admin.servers.timers(name, tuid, page("timers", MAX_TIMERS)),
      latestEvents
    ]))
    const { definition, lock, lockedMessage, state } = detail
    return {
      now: yield* Clock.currentTimeMillis,
      server: toServerRow(detail),
      problems: detail.problems,
      exists: detail.hasState,
      hosted: detail.hosted,
      hint: definition === undefined ? NO_MANIFEST_HINT : undefined,
      state: state && formatValue(state),
      stateVersion: detail.stateVersion,
      lock: lock &&
        {
          at: lock.since.epochMilliseconds,
          tag: lock.tag,
          kind: lock.kind,
          message: lockedMessage && toMessage(lockedMessage)
        },
      idempotencyKeys: detail.idempotencyKeys,
      waitingCalls: detail.waitingCalls,
      alarmAt: detail.alarmAt?.epochMilliseconds,
      queue: queue.items.map(toMessage),
      deadLetters: deadLetters.items.map(toDeadLetter),
      timers: timers.items.map(({ due, id, recurrence, tag }) => ({
        id,
        tag,
        at: due.epochMilliseconds,
        recurrence: formatRecurrence(recurrence)
      })),
      events: events.items.map(({ cursor, event, time }) => ({
        cursor,
        at: time.epochMilliseconds,
        event: formatValue(event)
      })),
      cursor: { queue: queue.cursor, dead: deadLetters.cursor, timers: timers.cursor },
      casts: definition?.messages.filter(({ kind }) => kind === "cast").map(({ tag }) => tag) ?? []
    }
  })

/** Reads the first page of projections. */
export const projections: Effect.Effect<ReadonlyArray<ProjectionRow>, DashboardFailure, Tenant> = Effect.map(
  transact(Admin.projections.list()),
  ({ items }) =>
    items.map(({ definition, lastError, name, oldestPendingAt, pending }) => ({
      definition,
      name,
      pending,
      oldestAt: oldestPendingAt?.epochMilliseconds,
      error: lastError && { message: lastError.message, attempts: lastError.attempts }
    }))
)

/** Reads the indexes of a definition. */
export const indexes = (definition: string): Effect.Effect<ReadonlyArray<IndexRow>, DashboardFailure, Tenant> =>
  Effect.map(
    transact(Admin.indexes.list(definition)),
    (rows) =>
      rows.map(({ name, problems, status, unindexed, version }) => ({
        definition,
        name,
        version,
        status,
        unindexed,
        problems
      }))
  )

export const toJobTypeRow = ({ counts, isPaused, oldestDueAt, type }: Admin.JobTypeRow): JobTypeRow => ({
  type: type.text,
  counts,
  isPaused,
  oldestDueAt: oldestDueAt?.epochMilliseconds
})

const toJobRow = (row: Admin.JobRow): JobRow => ({
  id: row.id.text,
  state: row.state,
  data: formatValue(row.data),
  attempts: row.attempts,
  priority: row.priority,
  scheduledAt: row.scheduledAt.epochMilliseconds,
  addedAt: row.addedAt.epochMilliseconds,
  endedAt: row.endedAt?.epochMilliseconds,
  error: row.error,
  remainingParents: row.remainingParents
})

/** Reads all job types, or one type with a page of its jobs. The requester may be authorized for that type only. */
export const jobs = (
  { cursor, jobType: type, state }: JobsQuery,
  { values }: DisplayOptions
): Effect.Effect<JobsPage, DashboardFailure, Tenant> =>
  Effect.gen(function*() {
    const now = yield* Clock.currentTimeMillis
    if (type === undefined) {
      const { items } = yield* transact(Admin.jobs.types({ limit: MAX_JOB_TYPES }))
      return { now, types: items.map(toJobTypeRow), jobs: [], cursor: undefined }
    }
    const options = { values, state: state as Admin.JobListOptions["state"], limit: MAX_JOBS, cursor }
    const page = yield* transact(Admin.jobs.list(type, options))
    const row = yield* transact(Effect.flatMap(CurrentAttempt, (transaction) => readJobTypeRow(transaction, type)))
    return { now, types: [toJobTypeRow(row)], jobs: page.items.map(toJobRow), cursor: page.cursor }
  })

/** Reads the schedules of all job types. */
export const schedules: Effect.Effect<SchedulesPage, DashboardFailure, Tenant> = Effect.gen(function*() {
  const { items } = yield* transact(Admin.jobs.types({ limit: MAX_JOB_TYPES }))
  const pages = yield* Effect.forEach(items.filter((row) => row.schedules > 0), ({ type }) =>
    Effect.flatMap(
      Effect.fromResult(Admin.parseElement(type.text)),
      (element) => transact(Admin.schedules.list(element))
    ))
  return {
    now: yield* Clock.currentTimeMillis,
    schedules: pages.flatMap(({ items }) => items).map((row) => ({
      type: row.type.text,
      name: row.name,
      cron: row.cron,
      timeZone: row.timeZone,
      isPaused: row.isPaused,
      lastAt: row.lastOccurrence?.epochMilliseconds,
      nextAt: row.nextOccurrence?.epochMilliseconds
    }))
  }
})
