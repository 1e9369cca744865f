/** The dashboard's queries. They convert the results of `Admin` to bounded pages in which stored values are strings. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Admin from "../../../Admin.ts"
import { type Tenant, transact } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { readJobTypeRow } from "../admin/jobs.ts"
import { type ScanBounds, collectPages, AdaptivePageSize, type ScanPage } from "../admin/scan.ts"
import { serverPageReader } from "../admin/serverList.ts"
import type {
  DeadLetter,
  JobRow,
  JobsPage,
  JobTypeRow,
  Message,
  SchedulesPage,
  ServerList,
  ServerPage,
  ServerRow,
  ServersPage
} from "./apiTypes.ts"
import type { StuckReason } from "../admin/serverList.ts"
import type { Failure } from "./errors.ts"
import type { JobsQuery, ServerQuery, ServersQuery } from "./requests.ts"

/** Size limits of the dashboard's lists. */
const PAGE = { limit: 50, scanLimit: 1_000, timeLimitMillis: 2_000 }
const MESSAGES_LIMIT = 25
const TIMERS_LIMIT = 100
const JOBS_LIMIT = 50
const TYPES_LIMIT = 200

/** `values` also shows values that have no redaction mask. */
export interface Showing {
  readonly values: boolean
}

const WORDS: { readonly [reason in StuckReason]: string } = {
  oldMessage: "old messages",
  longLock: "long-held lock",
  crashing: "crashing",
  undecodable: "undecodable message",
  deadLetters: "dead letters",
  damaged: "damaged"
}

export const rowOf = (row: Admin.ServerRow): ServerRow => ({
  tuid: row.tuid.text,
  definition: row.server,
  waiting: row.queueLength,
  oldestAt: row.oldestAt?.epochMilliseconds,
  attempts: row.attempts,
  lockedAt: row.lock?.since.epochMilliseconds,
  dead: row.deadLetters,
  timers: row.timers,
  problems: row.stuck.map((reason) => WORDS[reason])
})

const jsonOf = (value: unknown): string =>
  JSON.stringify(value, (_key, one) => typeof one === "bigint" ? String(one) : one, 2) ?? "undefined"

/** Formats a stored value, or the reason why it is not shown. */
const textOf = (value: Admin.Value): string => {
  switch (value._tag) {
    case "Shown":
      return `${jsonOf(value.value)}${value.isTruncated ? `\n… truncated from ${value.bytes} bytes` : ""}`
    case "Hidden":
      return `hidden, ${value.bytes} bytes: ${value.reason}`
    case "Unreadable":
      return `unreadable, ${value.bytes} bytes: ${value.problem}`
    case "TooLarge":
      return `too large to show: ${value.bytes} bytes`
  }
}

const messageOf = (row: Admin.MessageRow): Message => ({
  id: row.id,
  tag: row.tag,
  attempts: row.attempts,
  at: row.sentAt?.epochMilliseconds,
  payload: textOf(row.payload)
})

const letterOf = (row: Admin.DeadLetterRow): DeadLetter => ({ ...messageOf(row), at: row.deadLetteredAt?.epochMilliseconds, cause: row.cause })

const SECOND_MILLIS = 1000

const againOf = (recurrence: Admin.TimerRow["recurrence"]): string =>
  recurrence === undefined
    ? ""
    : "cron" in recurrence
    ? `${recurrence.cron} ${recurrence.timeZone}`
    : `every ${recurrence.everyMillis / SECOND_MILLIS} s`

/** Parses a tuid prefix from the search field: a tuple, one element, or an unquoted string. */
const prefixOf = (text: string | undefined): Tuple.Tuple | undefined => {
  if (text === undefined || text.trim() === "") return undefined
  // Also accept an array without its closing bracket.
  const parsed = [text, `${text}]`].map(Admin.parseElement).find(Result.isSuccess)
  if (parsed === undefined) return [text]
  return Array.isArray(parsed.success) ? parsed.success : [parsed.success]
}

/** Reads a page of servers. The number of servers per transaction adapts to the store's load. */
export const serversIn = Effect.fnUntraced(function*(
  options: Admin.ServerListOptions,
  bounds: ScanBounds,
  pace = new AdaptivePageSize(TOGETHER)
): Effect.fn.Return<ScanPage<Admin.ServerRow>, Failure, Tenant> {
  const tenant = yield* CurrentTenant
  return yield* collectPages(tenant, pace, serverPageReader(options), { ...bounds, cursor: options.cursor })
})

/** Maximum number of servers that one transaction scans. It is reached when there are no concurrent writers. */
export const TOGETHER = 50

/** Reads a page of the server list. */
export const servers = (
  { cursor, definition, prefix, stuck }: ServersQuery,
  definitions: ReadonlyArray<string>
): Effect.Effect<ServersPage, Failure, Tenant> =>
  Effect.gen(function*() {
    const page = yield* serversIn({ server: definition, prefix: prefixOf(prefix), stuck, cursor }, PAGE)
    return {
      now: yield* Clock.currentTimeMillis,
      rows: page.items.map(rowOf),
      cursor: page.cursor,
      looked: page.scanned,
      definitions
    }
  })

const NO_RECORD =
  "Values are hidden, and cast, requeue and unlock are unavailable, because this definition has no manifest in the " +
  "tenant yet. The application writes the manifest when it starts or hosts a server of this definition."

/** Reads the details of one server, with a page of each of its lists. */
export const server = (
  { at: tuid, cursors, definition: name }: ServerQuery,
  showing: Showing
): Effect.Effect<ServerPage, Failure, Tenant> =>
  Effect.gen(function*() {
    const page = (list: ServerList, limit: number) => ({ ...showing, limit, cursor: cursors[list] })
    const [one, queue, letters, timers] = yield* transact(Effect.all([
      Admin.servers.get(name, tuid, showing),
      Admin.servers.queue(name, tuid, page("queue", MESSAGES_LIMIT)),
      Admin.deadLetters.list(name, tuid, page("dead", MESSAGES_LIMIT)),
      Admin.servers.timers(name, tuid, page("timers", TIMERS_LIMIT))
    ]))
    const { definition, lock, lockedMessage, state } = one
    return {
      now: yield* Clock.currentTimeMillis,
      server: rowOf(one),
      problems: one.problems,
      exists: one.hasState,
      hosted: one.hosted,
      hint: definition === undefined ? NO_RECORD : undefined,
      state: state && textOf(state),
      stateVersion: one.stateVersion,
      lock: lock && { at: lock.since.epochMilliseconds, tag: lock.tag, kind: lock.kind, message: lockedMessage && messageOf(lockedMessage) },
      keys: one.idempotencyKeys,
      waitingCalls: one.waitingCalls,
      wakeAt: one.alarmAt?.epochMilliseconds,
      queue: queue.items.map(messageOf),
      deadLetters: letters.items.map(letterOf),
      timers: timers.items.map(({ due, id, recurrence, tag }) => ({ id, tag, at: due.epochMilliseconds, again: againOf(recurrence) })),
      cursor: { queue: queue.cursor, dead: letters.cursor, timers: timers.cursor },
      casts: definition?.messages.filter(({ kind }) => kind === "cast").map(({ tag }) => tag) ?? []
    }
  })

export const typeOf = ({ counts, isPaused, oldestDueAt, type }: Admin.JobTypeRow): JobTypeRow => ({
  type: type.text,
  counts,
  isPaused,
  oldestDueAt: oldestDueAt?.epochMilliseconds
})

const jobOf = (row: Admin.JobRow): JobRow => ({
  id: row.id.text,
  state: row.state,
  data: textOf(row.data),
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
  { cursor, of: type, state }: JobsQuery,
  { values }: Showing
): Effect.Effect<JobsPage, Failure, Tenant> =>
  Effect.gen(function*() {
    const now = yield* Clock.currentTimeMillis
    if (type === undefined) {
      const { items } = yield* transact(Admin.jobs.types({ limit: TYPES_LIMIT }))
      return { now, types: items.map(typeOf), jobs: [], cursor: undefined }
    }
    const options = { values, state: state as Admin.JobListOptions["state"], limit: JOBS_LIMIT, cursor }
    const page = yield* transact(Admin.jobs.list(type, options))
    const row = yield* transact(Effect.flatMap(CurrentAttempt, (transaction) => readJobTypeRow(transaction, type)))
    return { now, types: [typeOf(row)], jobs: page.items.map(jobOf), cursor: page.cursor }
  })

/** Reads the schedules of all job types. */
export const schedules: Effect.Effect<SchedulesPage, Failure, Tenant> = Effect.gen(function*() {
  const { items } = yield* transact(Admin.jobs.types({ limit: TYPES_LIMIT }))
  const found = yield* Effect.forEach(items.filter((row) => row.schedules > 0), ({ type }) =>
    Effect.flatMap(
      Effect.fromResult(Admin.parseElement(type.text)),
      (element) => transact(Admin.schedules.list(element))
    ))
  return {
    now: yield* Clock.currentTimeMillis,
    schedules: found.flatMap(({ items }) => items).map((row) => ({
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
