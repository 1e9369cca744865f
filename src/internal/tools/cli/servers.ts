/** The commands that inspect servers. */
import * as Command from "effect/cli/Command"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Admin from "../../../Admin.ts"
import * as Tenant from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import type { ServerLookupError } from "../admin/errors.ts"
import { formatAge, formatDuration, formatTime } from "../admin/format.ts"
import { serverPageReader } from "../admin/serverList.ts"
import * as Arguments from "./arguments.ts"
import { failingMessageLines } from "./failingMessage.ts"
import { type Column, write, writeJson, writeLine } from "./output.ts"
import { printPages } from "./pages.ts"
import { writeProblem } from "./problemOutput.ts"
import { inTenant } from "./stores.ts"
import { formatValueBlock, formatValueInline } from "./values.ts"

const MAX_ERROR_LINES = 30

const serverColumns = (now: number): ReadonlyArray<Column<Admin.ServerRow>> => [
  ["DEFINITION", ({ server }) => server],
  ["TUID", ({ tuid }) => tuid.text],
  ["QUEUE", ({ queueLength }) => queueLength],
  ["OLDEST", ({ oldestAt }) => formatAge(oldestAt, now)],
  ["LOCK", ({ lock }) => lock === undefined ? "" : `${lock.tag} ${formatAge(lock.since, now)}`],
  ["DEAD", ({ deadLetters }) => deadLetters],
  ["TIMERS", ({ timers }) => timers],
  ["BYTES", ({ stateSize }) => stateSize ?? 0],
  ["STUCK", ({ stuck }) => stuck.join(", ")]
]

const servers = Command.make(
  "servers",
  {
    ...Arguments.tenantFlags,
    ...Arguments.paginationFlags,
    name: Arguments.optionalString("name", "NAME", "Only servers of this definition"),
    prefix: Arguments.optionalString(
      "prefix",
      "TUID",
      "Only servers whose tuid starts with this prefix, such as [\"cart\"]"
    ),
    stuck: Arguments.flag("stuck", "Only servers that have a problem"),
    olderThan: Arguments.olderThan
  },
  Effect.fnUntraced(function*(options) {
    const { name, olderThan, stuck } = options
    const prefix = options.prefix === undefined ? undefined : yield* Arguments.parseTuid(options.prefix)
    yield* printPages(options, {
      columns: serverColumns(yield* Clock.currentTimeMillis),
      page: serverPageReader({ server: name, prefix, stuck, olderThan: olderThan as never }),
      defaultLimit: 100,
      pageLimit: 200
    })
  })
).pipe(Command.withDescription("List servers with their queue lengths, locks, dead letters and timers"))

const detailLines = (detail: Admin.ServerDetail, now: number): ReadonlyArray<readonly [string, string]> => [
  ["tuid", detail.tuid.text],
  [
    "server",
    `${detail.server}${detail.hosted === undefined ? " (no manifest)" : detail.hosted ? " (hosted)" : ""}`
  ],
  [
    "queue",
    `${detail.queueLength}${
      detail.oldestAt === undefined ? "" : `, oldest sent ${formatAge(detail.oldestAt, now)} ago`
    }`
  ],
  [
    "lock",
    detail.lock === undefined
      ? "free"
      : `${detail.lock.tag} (${detail.lock.kind}), for ${formatAge(detail.lock.since, now)}, failed attempts: ${
        detail.lock.attempts ?? 0
      }`
  ],
  ...(detail.lockedMessage === undefined
    ? []
    : [
      [
        "locked",
        `${detail.lockedMessage.tag} ${detail.lockedMessage.id} ${formatValueInline(detail.lockedMessage.payload)}`
      ] as const
    ]),
  ...(detail.lock?.process === undefined
    ? []
    : [["held by", `${detail.lock.process.name}${detail.lock.process.isAlive ? "" : " (not alive)"}`] as const]),
  ["actions", `${detail.pendingActions} pending`],
  ["dead", String(detail.deadLetters)],
  ["timers", `${detail.timers}${detail.alarmAt === undefined ? "" : `, next alarm at ${formatTime(detail.alarmAt)}`}`],
  ["idempotency", `${detail.idempotencyKeys} keys`],
  ["calls", `${detail.waitingCalls} waiting for a reply`],
  ...(detail.stateVersion === undefined
    ? [["state", "none"] as const]
    : [
      [
        "state",
        `version ${detail.stateVersion}, ${detail.stateSize?.toLocaleString("en")} of at most ${
          detail.stateSizeLimit.toLocaleString("en")
        } bytes`
      ] as const
    ])
]

const server = Command.make(
  "server",
  { ...Arguments.tenantFlags, ...Arguments.address, values: Arguments.values },
  Effect.fnUntraced(function*(options) {
    const tuid = yield* Arguments.parseTuid(options.tuid)
    const detail = yield* inTenant(
      options,
      Tenant.transact(Admin.servers.get(options.definition, tuid, { values: options.values }))
    )
    if (options.json) return yield* writeJson(detail)
    const now = yield* Clock.currentTimeMillis
    const writeFields = (fields: ReadonlyArray<readonly [string, string]>) =>
      Effect.forEach(fields, ([title, text]) => writeLine(`${title.padEnd(11)} ${text}`))
    yield* writeFields([...failingMessageLines(detail, now), ["stuck", detail.stuck.join(", ") || "no"]])
    // The error of a message has been printed above.
    for (const problem of detail.problems) yield* writeProblem(problem, now, problem.messageId ? 0 : MAX_ERROR_LINES)
    yield* writeFields(detailLines(detail, now))
    // The formatted value is already escaped for the terminal.
    if (detail.state !== undefined) yield* write(`${formatValueBlock(detail.state)}\n`)
  })
).pipe(Command.withDescription("Show one server, including its queue length, lock and state"))

const messageColumns = (now: number): ReadonlyArray<Column<Admin.MessageRow>> => [
  ["ID", ({ id }) => id],
  ["MESSAGE", ({ tag }) => tag ?? "?"],
  ["SENT", ({ sentAt }) => sentAt === undefined ? "" : `${formatAge(sentAt, now)} ago`],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["KEY", ({ idempotencyKey }) => idempotencyKey],
  ["EXPIRES", ({ expiresAt }) => formatTime(expiresAt)],
  ["ERROR", ({ lastError }) => lastError?.message.split("\n")[0]],
  ["PAYLOAD", ({ payload }) => formatValueInline(payload)]
]

const deadColumns = (now: number): ReadonlyArray<Column<Admin.DeadLetterRow>> => [
  ["ID", ({ id }) => id],
  ["MESSAGE", ({ tag }) => tag ?? "?"],
  [
    "DEAD-LETTERED",
    ({ deadLetteredAt }) => deadLetteredAt === undefined ? "" : `${formatAge(deadLetteredAt, now)} ago`
  ],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["CAUSE", ({ cause }) => cause.split("\n")[0]],
  ["PAYLOAD", ({ payload }) => formatValueInline(payload)]
]

const timerColumns: ReadonlyArray<Column<Admin.TimerRow>> = [
  ["ID", ({ id, problem }) => id ?? problem],
  ["DUE", ({ due }) => formatTime(due)],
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
  ["PAYLOAD", ({ payload }) => formatValueInline(payload)]
]

const keyColumns: ReadonlyArray<Column<Admin.IdempotencyKeyRow>> = [
  ["KEY", ({ idempotencyKey }) => idempotencyKey],
  ["STATE", ({ state }) => state],
  ["MESSAGE", ({ tag }) => tag],
  ["EXPIRES", ({ expiresAt }) => formatTime(expiresAt)]
]

const historyColumns: ReadonlyArray<Column<Admin.HistoryRow>> = [
  ["TIME", ({ time }) => formatTime(time)],
  ["TAG", ({ tag }) => tag],
  ["OUTCOME", ({ outcome }) => outcome],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["DURATION", ({ durationMillis }) => durationMillis === undefined ? undefined : `${durationMillis.toFixed(1)} ms`],
  ["TRACE", ({ traceId }) => traceId],
  ["PAYLOAD", ({ payload }) => formatValueInline(payload)]
]

/** Creates a command that prints one of a server's lists, such as its queue. */
const serverListCommand = <const Name extends string, Row>(
  name: Name,
  description: string,
  columns: (now: number) => ReadonlyArray<Column<Row>>,
  page: (
    ...args: Parameters<typeof Admin.servers.queue>
  ) => Effect.Effect<Admin.Page<Row>, ServerLookupError, Transaction>
) =>
  Command.make(
    name,
    { ...Arguments.tenantFlags, ...Arguments.paginationFlags, ...Arguments.address, values: Arguments.values },
    Effect.fnUntraced(function*(options) {
      const tuid = yield* Arguments.parseTuid(options.tuid)
      yield* printPages(options, {
        columns: columns(yield* Clock.currentTimeMillis),
        page: (limit, cursor) => page(options.definition, tuid, { limit, cursor, values: options.values }),
        defaultLimit: 50,
        pageLimit: 200
      })
    })
  ).pipe(Command.withDescription(description))

const queue = serverListCommand("queue", "List the messages in a server's queue", messageColumns, Admin.servers.queue)

const dead = serverListCommand("dead", "List a server's dead letters", deadColumns, Admin.deadLetters.list)

const timers = serverListCommand("timers", "List a server's timers", () => timerColumns, Admin.servers.timers)

const keys = serverListCommand(
  "idempotency-keys",
  "List a server's idempotency keys",
  () => keyColumns,
  Admin.servers.idempotencyKeys
)

export const historyCommand = serverListCommand(
  "history",
  "List a server's latest handled messages, if its definition sets the history option",
  () => historyColumns,
  Admin.servers.history
)

export const serverCommands = [servers, server, queue, dead, timers, keys] as const
