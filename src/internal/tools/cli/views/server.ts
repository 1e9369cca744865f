/**
 * Replaces the default behaviour of three CLI commands. `servers get` begins with what is wrong and the commands that
 * repair it. `servers kill` also waits until the server's events are deleted, and `servers cast` says if its message
 * becomes a dead letter at once.
 */
import * as Effect from "effect/Effect"
import { quoteArgument, sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { readLastId } from "../../../queue/deadLetters.ts"
import { cleanKilledEvents } from "../../../server/features/events/maintenance.ts"
import { CurrentTenant } from "../../../store/tenant/service.ts"
import { summarizeError } from "../../admin/display/errorSummary.ts"
import { formatAge, formatAgo, formatCount, formatTime, plural } from "../../admin/display/format.ts"
import { formatLiveness } from "../../admin/display/status.ts"
import { runTransaction } from "../../admin/operation/scan.ts"
import { awaitDeadLetter } from "../../admin/servers/castOutcome.ts"
import type { ServerDetail } from "../../admin/servers/detail.ts"
import { serverOperations } from "../../admin/servers/operations.ts"
import { detailView, printMutation, view } from "../commands/adminOperations.ts"
import { type Field, toLines, write, writeFields, writeNote } from "../terminal/output.ts"
import { formatValueBlock, formatValueInline } from "../terminal/values.ts"
import { writeProblem } from "./problem.ts"

const MAX_ERROR_LINES = 30

/** The first lines for a server with a failing message: its error and the repair commands. */
const failingMessageFields = (
  { definition, failingMessage, tuid }: ServerDetail,
  now: number
): ReadonlyArray<Field> => {
  if (failingMessage === undefined) return []
  const { attempts, id, lastError, nextRetryAt, tag = "?" } = failingMessage
  const address = [definition, tuid.text, id].map(quoteArgument).join(" ")
  return [
    ...toLines("error", lastError?.stack),
    [
      "failing",
      `${tag} ${id}, ${plural(attempts, "failed attempt")}${lastError ? `, last ${formatAgo(lastError.at, now)}` : ""}`
    ],
    ["next retry", nextRetryAt && formatTime(nextRetryAt)],
    ["repair", `effect-dgen messages retry ${address}`],
    ["", `effect-dgen messages dead-letter ${address}`],
    ["", `effect-dgen messages remove ${address}`]
  ]
}

const formatDefinition = ({ definition, hosted }: ServerDetail): string => {
  if (hosted === undefined) return `${definition} (no manifest)`
  return hosted ? `${definition} (hosted)` : definition
}

const formatCalls = ({ waitingCalls, workflowCalls }: ServerDetail): string =>
  workflowCalls.count === 0
    ? `${waitingCalls} waiting for a reply`
    : `${waitingCalls} of processes and ${formatCount(workflowCalls)} of workflows waiting: see \`workflows callers\``

const detailFields = (detail: ServerDetail, now: number): ReadonlyArray<Field> => {
  const { alarmAt, lock, lockedMessage: locked, oldestAt, stateVersion } = detail
  const held = lock && `${lock.tag} (${lock.kind}), for ${formatAge(lock.acquiredAt, now)}`
  const [size, maxSize] = [detail.stateSize, detail.stateSizeLimit].map((bytes) => bytes?.toLocaleString("en"))
  return [
    ["tuid", detail.tuid.text],
    ["server", formatDefinition(detail)],
    ["queued", `${detail.queueLength}${oldestAt ? `, oldest sent ${formatAgo(oldestAt, now)}` : ""}`],
    ["lock", lock ? `${held}, ${plural(lock.attempts ?? 0, "failed attempt")}` : "free"],
    ["locked", locked && `${locked.tag} ${locked.id} ${formatValueInline(locked.payload)}`],
    [
      "held by",
      lock?.process &&
      `${lock.process.name}${lock.process.isAlive && !lock.process.isLate ? "" : ` (${formatLiveness(lock.process)})`}`
    ],
    ["actions", `${detail.pendingActions} pending`],
    ["dead letters", detail.deadLetters],
    ["timers", `${detail.timers}${alarmAt ? `, next alarm at ${formatTime(alarmAt)}` : ""}`],
    ["calls", formatCalls(detail)],
    ["state", stateVersion === undefined ? "none" : `version ${stateVersion}, ${size} of at most ${maxSize} bytes`]
  ]
}

const get = detailView(
  serverOperations.get,
  Effect.fnUntraced(function*(detail, now) {
    yield* writeFields(12, [...failingMessageFields(detail, now), ["stuck", detail.stuck.join(", ") || "no"]])
    // The error of a message has been printed above.
    for (const problem of detail.problems) yield* writeProblem(problem, now, problem.messageId ? 0 : MAX_ERROR_LINES)
    yield* writeFields(12, detailFields(detail, now))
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

const cast = view(
  serverOperations.cast,
  Effect.fnUntraced(function*(input, flags) {
    const lastId = yield* runTransaction(readLastId)
    yield* printMutation(serverOperations.cast, input, flags)
    // The message is sent. If the command failed now, the operator would send it again.
    const letter = yield* Effect.catchCause(awaitDeadLetter(input, lastId), () => Effect.undefined)
    if (letter === undefined) return
    yield* writeNote(
      `The message has become the dead letter ${letter.id}: ${summarizeError(sanitizeText(letter.cause))}`
    )
  })
)

export const serverViews = [get, kill, cast]
