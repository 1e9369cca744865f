/**
 * The endpoint behind the dashboard's page of one server. It combines several admin queries, so that the page shows the
 * state, queue, dead letters and timers of the same moment. Each part is authorized separately, and a denied list is
 * empty.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Record from "effect/Record"
import * as Admin from "../../../../Admin.ts"
import { transact } from "../../../../Tenant.ts"
import type { Page } from "../../../base/encoding/page.ts"
import type * as Input from "../../admin/operation/input.ts"
import { serverActions } from "../../admin/servers/durableActions.ts"
import { type Endpoint, type Params, parseAddress, query, type RunContext } from "../api/endpoint.ts"
import { readListPage } from "../api/operations.ts"
import { filterServer } from "../api/overlaps.ts"
import type { Json } from "../api/types.ts"

/** The paginated lists of a server. Each name is also the query parameter for that list's cursor. */
export type ServerList = "queue" | "dead" | "timers" | "history" | "actions"

/** The details of a server, a page of each of its lists, and its latest events. */
export type ServerPage = Json<Effect.Success<ReturnType<typeof readPage>>>

const MAX_MESSAGES = 25
const MAX_HISTORY = 10
const MAX_EVENTS = 25
const MAX_TIMERS = 100

/** The operation that authorizes each part of the page. */
const PARTS = {
  state: "servers.state",
  queue: "servers.queue",
  dead: "deadLetters.list",
  timers: "servers.timers",
  events: "servers.events",
  history: "servers.history",
  actions: "servers.durableActions"
} as const

const readPage = Effect.fnUntraced(function*({ definition, tuid }: Input.Server, cursors: Params, context: RunContext) {
  const display = { values: context.values }
  const page = (list: ServerList, limit: number) => ({ ...display, limit, cursor: cursors[list] })
  const shows = yield* Effect.all(Record.map(PARTS, (operation) => context.mayRun(operation)))
  const ifShown = <Row, E, R>(part: keyof typeof PARTS, read: Effect.Effect<Page<Row>, E, R>): typeof read =>
    shows[part] ? read : Effect.succeed({ items: [], cursor: undefined })
  // A read without a cursor has none that could expire.
  const events = Admin.servers.events(definition, tuid, { ...display, limit: MAX_EVENTS, reverse: true }).pipe(
    Effect.catchTag("CursorExpired", (error) => Effect.die(error))
  )
  const parts = yield* transact(Effect.all({
    server: Admin.servers.get(definition, tuid, display),
    queue: ifShown("queue", Admin.servers.queue(definition, tuid, page("queue", MAX_MESSAGES))),
    dead: ifShown("dead", Admin.deadLetters.list(definition, tuid, page("dead", MAX_MESSAGES))),
    timers: ifShown("timers", Admin.servers.timers(definition, tuid, page("timers", MAX_TIMERS))),
    events: ifShown("events", events),
    history: ifShown("history", Admin.servers.history(definition, tuid, page("history", MAX_HISTORY)))
  }))
  const input = { ...display, full: false, definition, tuid }
  const { cursor, items } = yield* ifShown(
    "actions",
    readListPage(serverActions, input, page("actions", MAX_MESSAGES), context)
  )
  const now = yield* Clock.currentTimeMillis
  const server = yield* filterServer(parts.server, context.mayRun)
  return { ...parts, server, now, shows, actions: { cursor, items } }
})

export const endpoints: ReadonlyArray<Endpoint> = [
  query(
    "server",
    "servers.get",
    (params) =>
      Effect.map(parseAddress(params), (address) => (context: RunContext) => readPage(address, params, context))
  )
]
