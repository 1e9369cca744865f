/** The page of one server. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Admin from "../../../../Admin.ts"
import { type Tenant, transact } from "../../../../Tenant.ts"
import { serverActions } from "../../admin/durableActions.ts"
import { disclose, type Failure, type MayRead, pages } from "../../admin/operation.ts"
import { filterPages } from "../../admin/pages.ts"
import { redactServer } from "../../admin/serverOperations.ts"
import { type Address, type Endpoint, type Params, parseAddress, query, type RunContext } from "../api/endpoint.ts"
import { readVisiblePage } from "../api/operations.ts"
import { formatValue, toJobRef, toProblem, toServerRow } from "../api/rows.ts"
import { mayOpen } from "../api/subjects.ts"
import type { JobRef, Problem, ProcessRef, ServerRow } from "../api/types.ts"

/** A stored message. Its payload is already formatted as a string. */
export interface Message {
  readonly id: string
  readonly tag: string | undefined
  readonly attempts: number
  readonly at: number | undefined
  readonly payload: string
  readonly isCall: boolean
  readonly failedAt: number | undefined
  readonly nextRetryAt: number | undefined
  readonly expiresAt: number | undefined
}

export interface HistoryRow extends Omit<Admin.HistoryRow, "endedAt" | "payload"> {
  readonly at: number
  readonly payload: string
}

export interface DurableAction extends Pick<Admin.DurableActionRow, "id" | "tag" | "state" | "attempts" | "error"> {
  readonly payload: string
  /** The time at which the action ended, or is due. */
  readonly at: number | undefined
  /** Absent while the action waits for an earlier one. */
  readonly job: JobRef | undefined
}

export interface DeadLetter extends Message {
  readonly cause: string
}

export interface Timer {
  readonly id: string | undefined
  readonly tag: string | undefined
  readonly at: number
  /** The timer's interval or cron expression. Empty for a one-shot timer. */
  readonly recurrence: string
}

export interface Lock {
  readonly at: number
  readonly expiresAt: number | undefined
  readonly tag: string
  readonly kind: string
  readonly process: ProcessRef | undefined
  readonly message: Message | undefined
}

/** The paginated lists of a server. Each name is also the query parameter for that list's cursor. */
export type ServerList = "queue" | "dead" | "timers" | "history" | "actions"

export interface ServerPage {
  readonly now: number
  readonly server: ServerRow
  readonly problems: ReadonlyArray<Problem>
  /** The message that a problem is about. */
  readonly failing: Message | undefined
  readonly history: ReadonlyArray<HistoryRow>
  readonly actions: ReadonlyArray<DurableAction>
  readonly hosted: boolean | undefined
  /** Explains why values are hidden or operations are unavailable. */
  readonly hint: string | undefined
  readonly state: string | undefined
  readonly stateVersion: number | undefined
  /** The size of the state and its limit, in bytes. */
  readonly stateSize: number | undefined
  readonly stateSizeLimit: number
  readonly lock: Lock | undefined
  readonly idempotencyKeys: number
  /** Number of calls that are waiting for a reply. */
  readonly waitingCalls: number
  readonly alarmAt: number | undefined
  readonly queue: ReadonlyArray<Message>
  readonly deadLetters: ReadonlyArray<DeadLetter>
  readonly timers: ReadonlyArray<Timer>
  /** The latest events, newest first. */
  readonly events: ReadonlyArray<{ readonly cursor: string; readonly at: number; readonly event: string }>
  /** Cursor of each list's next page. Absent on the last page. */
  readonly cursor: { readonly [L in ServerList]: string | undefined }
  /** Tags of the messages that can be cast. Empty if the definition has no manifest. */
  readonly casts: ReadonlyArray<string>
}

const MAX_MESSAGES = 25
const MAX_HISTORY = 10
const MAX_EVENTS = 25
const MAX_TIMERS = 100

const toMessage = (row: Admin.MessageRow): Message => ({
  id: row.id,
  tag: row.tag,
  attempts: row.attempts,
  at: row.sentAt?.epochMilliseconds,
  payload: formatValue(row.payload),
  isCall: row.isCall,
  failedAt: row.lastError?.at.epochMilliseconds,
  nextRetryAt: row.nextRetryAt?.epochMilliseconds,
  expiresAt: row.expiresAt?.epochMilliseconds
})

const toHistoryRow = ({ endedAt, payload, ...row }: Admin.HistoryRow): HistoryRow => ({
  ...row,
  at: endedAt.epochMilliseconds,
  payload: formatValue(payload)
})

const toDurableAction = (row: Admin.DurableActionRow): DurableAction => ({
  id: row.id,
  tag: row.tag,
  state: row.state,
  attempts: row.attempts,
  error: row.error,
  payload: formatValue(row.payload),
  at: (row.endedAt ?? row.scheduledAt)?.epochMilliseconds,
  job: row.job && toJobRef(row.job)
})

const toLock = (
  { expiresAt, kind, process, acquiredAt, tag }: Admin.LockInfo,
  message: Admin.MessageRow | undefined
): Lock => ({
  at: acquiredAt.epochMilliseconds,
  expiresAt: expiresAt?.epochMilliseconds,
  tag,
  kind,
  process,
  message: message && toMessage(message)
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

const NO_MANIFEST_HINT =
  "Values are hidden, and cast, requeue and unlock are unavailable, because this definition has no manifest in the " +
  "tenant yet. The application writes the manifest when it starts or hosts a server of this definition."

/** Reads the details of one server, with a page of each of its lists. */
const readPage = (
  { definition: name, tuid }: Address,
  cursors: Params,
  context: RunContext
): Effect.Effect<ServerPage, Failure, Tenant> =>
  Effect.gen(function*() {
    const display = { values: context.values }
    const mayRead: MayRead = (subject) => mayOpen(context, subject)
    const page = (list: ServerList, limit: number) => ({ ...display, limit, cursor: cursors[list] })
    // A read without a cursor has none that could expire.
    const latestEvents = Admin.servers.events(name, tuid, { ...display, limit: MAX_EVENTS, reverse: true }).pipe(
      Effect.catchTag("CursorExpired", (error) => Effect.die(error))
    )
    const [detail, queue, deadLetters, timers, events, history] = yield* transact(Effect.all([
      Admin.servers.get(name, tuid, display),
      Admin.servers.queue(name, tuid, page("queue", MAX_MESSAGES)),
      Admin.deadLetters.list(name, tuid, page("dead", MAX_MESSAGES)),
      Admin.servers.timers(name, tuid, page("timers", MAX_TIMERS)),
      latestEvents,
      Admin.servers.history(name, tuid, page("history", MAX_HISTORY))
    ]))
    // The job of an action can be denied. The rows and cursors of the other lists reveal only the server itself.
    const input = { ...display, definition: name, tuid }
    const actions = yield* readVisiblePage(
      filterPages(pages(serverActions, input), disclose(serverActions, input, mayRead)),
      page("actions", MAX_MESSAGES),
      context
    )
    const { failingMessage, lock, lockedMessage, manifest, state } = detail
    return {
      now: yield* Clock.currentTimeMillis,
      server: toServerRow(detail),
      problems: (yield* redactServer(detail, mayRead)).problems.map(toProblem),
      failing: failingMessage && toMessage(failingMessage),
      history: history.items.map(toHistoryRow),
      actions: actions.items.map(toDurableAction),
      hosted: detail.hosted,
      hint: manifest === undefined ? NO_MANIFEST_HINT : undefined,
      state: state && formatValue(state),
      stateVersion: detail.stateVersion,
      stateSize: detail.stateSize,
      stateSizeLimit: detail.stateSizeLimit,
      lock: lock && toLock(lock, lockedMessage),
      idempotencyKeys: detail.idempotencyKeys,
      waitingCalls: detail.waitingCalls,
      alarmAt: detail.alarmAt?.epochMilliseconds,
      queue: queue.items.map(toMessage),
      deadLetters: deadLetters.items.map(toDeadLetter),
      timers: timers.items.map(({ dueAt, id, recurrence, tag }) => ({
        id,
        tag,
        at: dueAt.epochMilliseconds,
        recurrence: formatRecurrence(recurrence)
      })),
      events: events.items.map(({ cursor, emittedAt, event }) => ({
        cursor,
        at: emittedAt.epochMilliseconds,
        event: formatValue(event)
      })),
      cursor: {
        queue: queue.cursor,
        dead: deadLetters.cursor,
        timers: timers.cursor,
        history: history.cursor,
        actions: actions.cursor
      },
      casts: manifest?.messages.filter(({ kind }) => kind === "cast").map(({ tag }) => tag) ?? []
    }
  })

export const endpoints: ReadonlyArray<Endpoint> = [
  query(
    "server",
    "servers.get",
    (params) =>
      Effect.map(
        parseAddress(params),
        (target) => ({
          target,
          run: (context) => readPage(target, params, context)
        })
      )
  )
]
