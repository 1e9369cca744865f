/** The commands that inspect and repair servers. */
import * as Argument from "effect/cli/Argument"
import * as Command from "effect/cli/Command"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import type { BackendError } from "../../../BackendError.ts"
import * as Admin from "../../../Admin.ts"
import * as Tenant from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { collectPages, AdaptivePageSize, type ScanPage, type PageReader } from "../admin/scan.ts"
import { serverPageReader } from "../admin/serverList.ts"
import type { ServerLookupError } from "../admin/errors.ts"
import * as Arguments from "./arguments.ts"
import { confirmed } from "./confirmation.ts"
import { usage, UsageError } from "./errors.ts"
import {
  ageText,
  type Column,
  confirm,
  formatDuration,
  type Output,
  progress,
  remark,
  say,
  timeText,
  write,
  writeJson,
  writeRows
} from "./output.ts"
import { inTenant } from "./stores.ts"
import { longValue, shortValue } from "./values.ts"

const PAGE_DEFAULT = 100

/** Maximum time to scan before the rows found so far are printed, in milliseconds. */
const TABLE_MILLIS = 1_000

const MESSAGES_DEFAULT = 50
const MESSAGES_PAGE = 200

/** Prints up to `limit` rows, page by page, followed by the number of rows scanned and the next cursor. */
export const listed = Effect.fnUntraced(function*<Row, E>(options: {
  readonly limit: number
  readonly cursor: string | undefined
  readonly json: boolean
  readonly columns: ReadonlyArray<Column<Row>>
  readonly page: PageReader<Row, E>
  readonly pageLimit: number
}): Effect.fn.Return<void, E | BackendError, Tenant.Tenant | Output> {
  const tenant = yield* CurrentTenant
  const bar = yield* progress
  const pace = new AdaptivePageSize(options.pageLimit)
  let left = options.limit
  let cursor = options.cursor
  let looked = 0
  let shown = 0
  do {
    const bounds = { limit: Math.min(left, options.pageLimit), scanLimit: Infinity, timeLimitMillis: TABLE_MILLIS, cursor }
    const table: ScanPage<Row> = yield* collectPages(tenant, pace, options.page, bounds)
    looked += table.scanned
    left -= table.items.length
    cursor = table.cursor
    if (table.items.length > 0) yield* bar.end
    yield* writeRows(table.items, options.columns, options.json)
    shown += table.items.length
    bar.show(`scanned ${looked.toLocaleString("en")}, found ${shown.toLocaleString("en")}`)
  } while (cursor !== undefined && left > 0)
  yield* bar.end
  if (options.json) {
    yield* writeJson({ scanned: looked, cursor: cursor ?? null })
  } else {
    const more = cursor === undefined ? "" : ` There may be more: --cursor ${cursor}`
    yield* remark(`${shown.toLocaleString("en")} shown, ${looked.toLocaleString("en")} scanned.${more}`)
  }
})

/** Returns the maximum number of rows to print, from `--limit` and `--all`. */
export const wanted = (
  { all, limit }: { readonly all: boolean; readonly limit: number | undefined },
  fallback: number
): Effect.Effect<number, UsageError> =>
  limit !== undefined && limit < 1
    ? usage("--limit must be at least 1")
    : Effect.succeed(all ? Infinity : limit ?? fallback)

const serverColumns = (now: number): ReadonlyArray<Column<Admin.ServerRow>> => [
  ["DEFINITION", ({ server }) => server],
  ["TUID", ({ tuid }) => tuid.text],
  ["QUEUE", ({ queueLength }) => queueLength],
  ["OLDEST", ({ oldestAt }) => ageText(oldestAt, now)],
  ["LOCK", ({ lock }) => lock === undefined ? "" : `${lock.tag} ${ageText(lock.since, now)}`],
  ["DEAD", ({ deadLetters }) => deadLetters],
  ["TIMERS", ({ timers }) => timers],
  ["STUCK", ({ problems, stuck }) => [...stuck, ...problems].join(", ")]
]

const servers = Command.make(
  "servers",
  {
    ...Arguments.where,
    ...Arguments.paging,
    name: Arguments.text("name", "NAME", "Only servers of this definition"),
    prefix: Arguments.text("prefix", "TUID", "Only servers whose tuid starts with this prefix, such as [\"cart\"]"),
    stuck: Arguments.flag("stuck", "Only servers with old messages, long-held locks, crashes, dead letters or corrupt data"),
    olderThan: Arguments.text("older-than", "DURATION", "Age at which a message or lock counts as stuck, such as \"5 minutes\" (default: 1 minute)")
  },
  Effect.fnUntraced(function*(options) {
    const { json, name, olderThan, stuck } = options
    const prefix = options.prefix === undefined ? undefined : yield* Arguments.tuidOf(options.prefix)
    const columns = serverColumns(yield* Clock.currentTimeMillis)
    const limit = yield* wanted(options, PAGE_DEFAULT)
    yield* inTenant(
      options,
      listed({
        json,
        columns,
        limit,
        cursor: options.cursor,
        pageLimit: 200,
        page: serverPageReader({ server: name, prefix, stuck, olderThan: olderThan as never })
      })
    )
  })
).pipe(Command.withDescription("List servers with their queue lengths, locks, dead letters and timers"))

const lines = (found: Admin.ServerDetail, now: number): ReadonlyArray<readonly [string, string]> => [
  ["tuid", found.tuid.text],
  [
    "server",
    `${found.server}${found.hosted === undefined ? " (no manifest)" : found.hosted ? " (hosted)" : ""}`
  ],
  [
    "queue",
    `${found.queueLength}${
      found.oldestAt === undefined ? "" : `, oldest sent ${ageText(found.oldestAt, now)} ago`
    }`
  ],
  ...(found.attempts > 0 ? [["crashed", `the head of the queue failed ${found.attempts} times`] as const] : []),
  ...(found.undecodableSince === undefined
    ? []
    : [["undecodable", `the head of the queue, since ${timeText(found.undecodableSince)}`] as const]),
  [
    "lock",
    found.lock === undefined
      ? "free"
      : `${found.lock.tag} (${found.lock.kind}), for ${ageText(found.lock.since, now)}, failed attempts: ${found.lock.attempts ?? 0}`
  ],
  ...(found.lockedMessage === undefined
    ? []
    : [["locked", `${found.lockedMessage.tag} ${shortValue(found.lockedMessage.payload)}`] as const]),
  ["dead", String(found.deadLetters)],
  ["timers", `${found.timers}${found.alarmAt === undefined ? "" : `, next alarm at ${timeText(found.alarmAt)}`}`],
  ["keys", String(found.idempotencyKeys)],
  ["calls", `${found.waitingCalls} waiting for a reply`],
  ["stuck", found.stuck.join(", ") || "no"],
  ...found.problems.map((problem) => ["problem", problem] as const),
  ...(found.stateVersion === undefined
    ? [["state", "none"] as const]
    : [["state", `version ${found.stateVersion}`] as const])
]

const server = Command.make(
  "server",
  { ...Arguments.where, ...Arguments.address, values: Arguments.values },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.tuidOf(options.tuid)
    const found = yield* inTenant(
      options,
      Tenant.transact(Admin.servers.get(options.definition, tuid, { values: options.values }))
    )
    if (options.json) return yield* writeJson(found)
    for (const [title, text] of lines(found, yield* Clock.currentTimeMillis)) yield* say(`${title.padEnd(11)} ${text}`)
    // The formatted value is already escaped for the terminal.
    if (found.state !== undefined) yield* write(`${longValue(found.state)}\n`)
  })
).pipe(Command.withDescription("Show one server, including its queue length, lock and state"))

const messageColumns = (now: number): ReadonlyArray<Column<Admin.MessageRow>> => [
  ["ID", ({ id }) => id],
  ["MESSAGE", ({ tag }) => tag ?? "?"],
  ["SENT", ({ sentAt }) => sentAt === undefined ? "" : `${ageText(sentAt, now)} ago`],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["KEY", ({ idempotencyKey }) => idempotencyKey],
  ["PAYLOAD", ({ payload }) => shortValue(payload)]
]

const deadColumns = (now: number): ReadonlyArray<Column<Admin.DeadLetterRow>> => [
  ["ID", ({ id }) => id],
  ["MESSAGE", ({ tag }) => tag ?? "?"],
  ["DEAD-LETTERED", ({ deadLetteredAt }) => deadLetteredAt === undefined ? "" : `${ageText(deadLetteredAt, now)} ago`],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["CAUSE", ({ cause }) => cause.split("\n")[0]],
  ["PAYLOAD", ({ payload }) => shortValue(payload)]
]

const timerColumns: ReadonlyArray<Column<Admin.TimerRow>> = [
  ["ID", ({ id, problem }) => id ?? problem],
  ["DUE", ({ due }) => timeText(due)],
  ["MESSAGE", ({ tag }) => tag ?? "?"],
  [
    "REPEATS",
    ({ recurrence }) =>
      recurrence === undefined
        ? ""
        : "cron" in recurrence
        ? `${recurrence.cron} ${recurrence.timeZone}`
        : `every ${formatDuration(recurrence.everyMillis)}`
  ],
  ["PAYLOAD", ({ payload }) => shortValue(payload)]
]

const keyColumns: ReadonlyArray<Column<Admin.IdempotencyKeyRow>> = [
  ["KEY", ({ idempotencyKey }) => idempotencyKey],
  ["STATE", ({ state }) => state],
  ["MESSAGE", ({ tag }) => tag],
  ["EXPIRES", ({ expiresAt }) => timeText(expiresAt)]
]

/** Creates a command that prints one of a server's lists, such as its queue. */
const ofServer = <const Name extends string, Row>(
  name: Name,
  description: string,
  columns: (now: number) => ReadonlyArray<Column<Row>>,
  page: (
    ...args: Parameters<typeof Admin.servers.queue>
  ) => Effect.Effect<
    Admin.Page<Row>,
    ServerLookupError,
    Transaction
  >
) =>
  Command.make(
    name,
    { ...Arguments.where, ...Arguments.paging, ...Arguments.address, values: Arguments.values },
    Effect.fnUntraced(function*(options) {
      const tuid = yield* Arguments.tuidOf(options.tuid)
      const limit = yield* wanted(options, MESSAGES_DEFAULT)
      const { definition, values } = options
      yield* inTenant(
        options,
        listed({
          json: options.json,
          columns: columns(yield* Clock.currentTimeMillis),
          limit,
          cursor: options.cursor,
          pageLimit: MESSAGES_PAGE,
          page: (limit, cursor) =>
            Effect.map(
              page(definition, tuid, { limit, cursor, values }),
              (found) => ({ ...found, scanned: found.items.length })
            )
        })
      )
    })
  ).pipe(Command.withDescription(description))

const queue = ofServer(
  "queue",
  "List the messages in a server's queue",
  messageColumns,
  Admin.servers.queue
)

const dead = ofServer(
  "dead",
  "List a server's dead letters",
  deadColumns,
  Admin.deadLetters.list
)

const timers = ofServer(
  "timers",
  "List a server's timers",
  () => timerColumns,
  Admin.servers.timers
)

const keys = ofServer(
  "idempotency-keys",
  "List a server's idempotency keys",
  () => keyColumns,
  Admin.servers.idempotencyKeys
)

/** Prints the result of a change, as text or as JSON. */
export const done = (json: boolean, text: string, result: object): Effect.Effect<void, never, Output> =>
  json ? writeJson(result) : say(text)

const letterId = Argument.String("id").pipe(
  Argument.withDescription("Id of a dead letter, as listed by `dead`"),
  Argument.optional
)

const one = (id: Option.Option<string>, all: boolean): Effect.Effect<string | undefined, UsageError> =>
  Option.isSome(id) === all
    ? usage("pass either a dead letter id or --all")
    : Effect.succeed(Option.getOrUndefined(id))

const requeue = Command.make(
  "requeue",
  { ...Arguments.where, ...Arguments.address, id: letterId, all: Arguments.flag("all", "All dead letters of the server") },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.tuidOf(options.tuid)
    const id = yield* one(options.id, options.all)
    const count = yield* inTenant(
      options,
      id === undefined
        ? Admin.deadLetters.requeueAll(options.definition, tuid)
        : Effect.as(Tenant.transact(Admin.deadLetters.requeue(options.definition, tuid, id)), 1)
    )
    yield* done(options.json, `${count} requeued`, { requeued: count })
  })
).pipe(Command.withDescription("Move dead letters back to their server's queue"))

const remove = Command.make(
  "remove",
  {
    ...Arguments.where,
    ...Arguments.address,
    id: letterId,
    all: Arguments.flag("all", "All dead letters of the server"),
    yes: Arguments.yes
  },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.tuidOf(options.tuid)
    const id = yield* one(options.id, options.all)
    const what = id === undefined ? "all dead letters" : `dead letter ${id}`
    const count = yield* inTenant(
      options,
      confirmed(
        `Permanently remove ${what} of ${options.definition} ${options.tuid}?`,
        options.yes,
        id === undefined
          ? Admin.deadLetters.removeAll(options.definition, tuid)
          : Effect.as(Admin.deadLetters.remove(options.definition, tuid, id), 1)
      )
    )
    yield* done(options.json, `${count} removed`, { removed: count })
  })
).pipe(Command.withDescription("Permanently remove dead letters"))

const unlock = Command.make(
  "unlock",
  { ...Arguments.where, ...Arguments.address },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.tuidOf(options.tuid)
    const wasLocked = yield* inTenant(options, Tenant.transact(Admin.servers.unlock(options.definition, tuid)))
    yield* done(
      options.json,
      wasLocked ? "unlocked: the locked message was requeued" : "the server was not locked",
      { unlocked: wasLocked }
    )
  })
).pipe(Command.withDescription("Break a server's lock and requeue the locked message"))

const kill = Command.make(
  "kill",
  { ...Arguments.where, ...Arguments.address, yes: Arguments.yes },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.tuidOf(options.tuid)
    yield* inTenant(
      options,
      Effect.gen(function*() {
        const found = yield* Tenant.transact(Admin.servers.get(options.definition, tuid))
        const has = `${found.queueLength} messages, ${found.deadLetters} dead letters, ${found.timers} timers`
        yield* confirm(
          `Permanently delete ${found.server} ${found.tuid.text} with its state, ${has}?`,
          options.yes
        )
        yield* Admin.servers.kill(options.definition, tuid)
      })
    )
    yield* done(options.json, "killed", { killed: true })
  })
).pipe(Command.withDescription("Permanently delete a server and all its data"))

const cast = Command.make(
  "cast",
  {
    ...Arguments.where,
    ...Arguments.address,
    tag: Argument.String("message").pipe(Argument.withDescription("Message tag")),
    payload: Argument.String("payload").pipe(Argument.withDescription("Message payload, as JSON"), Argument.optional),
    idempotencyKey: Arguments.text("idempotency-key", "KEY", "Idempotency key of the message"),
    create: Arguments.flag("create", "Create the server if it does not exist and its definition is hosted")
  },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.tuidOf(options.tuid)
    const payload = yield* payloadOf(Option.getOrUndefined(options.payload))
    const { create, definition, idempotencyKey, tag } = options
    yield* inTenant(options, Tenant.transact(Admin.servers.cast(definition, tuid, tag, payload, { create, idempotencyKey })))
    yield* done(options.json, "sent", { sent: true })
  })
).pipe(Command.withDescription("Send a message to a server"))

const payloadOf = (text: string | undefined): Effect.Effect<unknown, UsageError> =>
  text === undefined
    ? Effect.undefined
    : Effect.try({
      try: () => JSON.parse(text) as unknown,
      // The parser's message is dropped because it quotes the input, which may contain a redacted value.
      catch: () => new UsageError({ message: `the payload must be JSON, such as '{"sku":"ink"}' or '"text"'` })
    })

const cancelTimer = Command.make(
  "cancel-timer",
  { ...Arguments.where, ...Arguments.address, id: Arguments.id("a timer"), yes: Arguments.yes },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.tuidOf(options.tuid)
    yield* inTenant(
      options,
      confirmed(
        `Cancel timer ${options.id} of ${options.definition} ${options.tuid}?`,
        options.yes,
        Admin.servers.cancelTimer(options.definition, tuid, options.id)
      )
    )
    yield* done(options.json, "cancelled", { cancelled: true })
  })
).pipe(Command.withDescription("Cancel a server's timer"))

export const serverCommands = [
  servers,
  server,
  queue,
  dead,
  timers,
  keys,
  requeue,
  remove,
  unlock,
  kill,
  cast,
  cancelTimer
] as const
