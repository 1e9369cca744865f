/**
 * The endpoint behind the dashboard's page of one server. It combines several admin queries, so that the page shows the
 * state, queue, dead letters and timers of the same moment.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Admin from "../../../../Admin.ts"
import { transact } from "../../../../Tenant.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import { tryDecode } from "../../../queue/envelope.ts"
import { hasFailed, Records } from "../../../server/storage/idempotency/records.ts"
import { summarizeError } from "../../admin/display/errorSummary.ts"
import type * as Input from "../../admin/operation/input.ts"
import { readManifest } from "../../admin/operation/nameLookup.ts"
import { runTransaction } from "../../admin/operation/scan.ts"
import { MAX_DEAD_LETTER_ROWS } from "../../admin/servers/castOutcome.ts"
import { serverActions } from "../../admin/servers/durableActions.ts"
import { serverKeysFor } from "../../admin/servers/list.ts"
import { outlinePayload } from "../../admin/servers/payloadOutline.ts"
import { badRequest, type Endpoint, type Params, parseAddress, query, type RunContext } from "../api/endpoint.ts"
import { readListPage } from "../api/operations.ts"
import type { Json } from "../api/types.ts"

/** The paginated lists of a server. Each name is also the query parameter for that list's cursor. */
export type ServerList = "queue" | "dead" | "timers" | "history" | "actions" | "events"

/** The details of a server, and a page of each of its lists. */
export type ServerPage = Json<Effect.Success<ReturnType<typeof readPage>>>

const MAX_MESSAGES = 25
const MAX_HISTORY = 10
const MAX_EVENTS = 25
const MAX_TIMERS = 100

const readPage = Effect.fnUntraced(function*({ definition, tuid }: Input.Server, cursors: Params, context: RunContext) {
  const display = { values: context.values }
  const page = (list: ServerList, limit: number) => ({ ...display, limit, cursor: cursors[list] })
  // The events before an expired cursor have been deleted too.
  const events = Admin.servers.events(definition, tuid, { ...page("events", MAX_EVENTS), reverse: true }).pipe(
    Effect.catchTag("CursorExpired", () => Effect.succeed({ items: [], cursor: undefined }))
  )
  // Concurrent reads share their round trips.
  const readParts = transact(
    Effect.all(
      {
        server: Admin.servers.get(definition, tuid, display),
        queue: Admin.servers.queue(definition, tuid, page("queue", MAX_MESSAGES)),
        dead: Admin.deadLetters.list(definition, tuid, page("dead", MAX_MESSAGES)),
        timers: Admin.servers.timers(definition, tuid, page("timers", MAX_TIMERS)),
        events,
        history: Admin.servers.history(definition, tuid, page("history", MAX_HISTORY))
      },
      { concurrency: "unbounded" }
    )
  )
  const input = { ...display, full: false, definition, tuid }
  const readActions = readListPage(serverActions, input, page("actions", MAX_MESSAGES), context)
  const [parts, { cursor, items }] = yield* Effect.all([readParts, readActions], { concurrency: 2 })
  return { ...parts, now: yield* Clock.currentTimeMillis, actions: { cursor, items } }
})

/** The form of a message's payload. It is `undefined` if the manifest does not describe it. */
export type PayloadOutline = Effect.Success<ReturnType<typeof readOutline>>

const readOutline = ({ definition = "", tag }: Params) =>
  Effect.map(runTransaction((tx) => readManifest(tx, definition)), (manifest) => {
    const description = manifest?.messages.find((message) => message.tag === tag)?.description
    return { outline: description && outlinePayload(description) }
  })

/**
 * What has become of the cast with an idempotency key. If the server has handled it, `expiresAt` is the time until which it
 * remembers that key. If it is one of the latest dead letters, `deadLetterCause` says why.
 */
export type CastReceipt = Effect.Success<ReturnType<typeof readReceipt>>

const readReceipt = ({ definition: name, tuid }: Input.Server, idempotencyKey: string) =>
  runTransaction(Effect.fnUntraced(function*(tx) {
    const keys = serverKeysFor(tx, { name, tuid })
    const [record, letters] = yield* allReads([
      Records.of(keys).get(tx, [idempotencyKey], "snapshot"),
      DeadLetters.peekLast(tx, keys, MAX_DEAD_LETTER_ROWS)
    ])
    const letter = letters.findLast(({ message }) => tryDecode(message)?.key === idempotencyKey)
    return {
      expiresAt: record?._tag === "Done" && !hasFailed(record) ? record.expiryMillis : undefined,
      deadLetterCause: letter && summarizeError(sanitizeText(letter.cause))
    }
  }))

/** The keys that the page gives its casts. */
const CAST_KEY = /^dashboard-[\d-]{1,50}$/

export const endpoints: ReadonlyArray<Endpoint> = [
  query(
    "castReceipt",
    Effect.fnUntraced(function*(params) {
      const address = yield* parseAddress(params)
      const { idempotencyKey = "" } = params
      if (!CAST_KEY.test(idempotencyKey)) return yield* badRequest(`"idempotencyKey" must be a key of the dashboard.`)
      return () => readReceipt(address, idempotencyKey)
    })
  ),
  query("payload", (params) => Effect.succeed(() => readOutline(params))),
  query(
    "server",
    (params) =>
      Effect.map(parseAddress(params), (address) => (context: RunContext) => readPage(address, params, context))
  )
]
