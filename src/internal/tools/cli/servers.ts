/** The hand-written output of the commands on servers. */
import * as Effect from "effect/Effect"
import type * as Admin from "../../../Admin.ts"
import { cleanKilledEvents } from "../../server/events/maintenance.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { formatAge, formatTime } from "../admin/format.ts"
import { serverOperations } from "../admin/serverOperations.ts"
import { failingMessageLines } from "./failingMessage.ts"
import { detailView, printMutation, view } from "./operations.ts"
import { write, writeLine } from "./output.ts"
import { writeProblem } from "./problemOutput.ts"
import { formatValueBlock, formatValueInline } from "./values.ts"

const MAX_ERROR_LINES = 30

const detailLines = (detail: Admin.ServerDetail, now: number): ReadonlyArray<readonly [string, string]> => [
  ["tuid", detail.tuid.text],
  [
    "server",
    `${detail.definition}${detail.hosted === undefined ? " (no manifest)" : detail.hosted ? " (hosted)" : ""}`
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
      : `${detail.lock.tag} (${detail.lock.kind}), for ${formatAge(detail.lock.acquiredAt, now)}, failed attempts: ${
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

const get = detailView(
  serverOperations.get,
  Effect.fnUntraced(function*(detail, now) {
    const writeFields = (fields: ReadonlyArray<readonly [string, string]>) =>
      Effect.forEach(fields, ([title, text]) => writeLine(`${title.padEnd(11)} ${text}`))
    yield* writeFields([...failingMessageLines(detail, now), ["stuck", detail.stuck.join(", ") || "no"]])
    // The error of a message has been printed above.
    for (const problem of detail.problems) yield* writeProblem(problem, now, problem.messageId ? 0 : MAX_ERROR_LINES)
    yield* writeFields(detailLines(detail, now))
    // The formatted value is already escaped for the terminal.
    if (detail.state !== undefined) yield* write(`${formatValueBlock(detail.state)}\n`)
  })
)

const kill = view(
  serverOperations.kill,
  Effect.fnUntraced(function*(input, flags) {
    yield* printMutation(serverOperations.kill, input, flags)
    // The process is about to exit, which would end the deletion in the background.
    yield* cleanKilledEvents(yield* CurrentTenant, input.definition)
  })
)

export const serverViews = [get, kill]
