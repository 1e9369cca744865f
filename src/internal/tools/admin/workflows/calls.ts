/** Shows an operator where a workflow's call to a server is, and why it has no reply. All reads are bounded snapshot reads. */
import * as Effect from "effect/Effect"
import { formatElement } from "../../../base/diagnostics/formatElement.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { rangeForId } from "../../../queue/ids.ts"
import { DeadLetterRows } from "../../../queue/layout.ts"
import type { ServerKeys } from "../../../server/storage/layout/layout.ts"
import * as OpenCalls from "../../../server/storage/rows/openCalls.ts"
import { type Messages, readMessages } from "../../../server/storage/rows/strandedCalls.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type CallTarget, type Receipt, serverKeysOf } from "../../../workflows/storage/serverCalls.ts"
import { CALL_WAITS } from "../display/callWaits.ts"
import { publish } from "../display/publish.ts"
import { toTuidRow, type Tuid } from "../display/tupleSyntax.ts"
import { command, say } from "../display/wording.ts"

/** A lost message is recognized only in a queue of at most this length, because an execution can call many servers. */
const MAX_QUEUED = 20

/**
 * A `DgenWorkflow.call`: its name, its server and the tag of its message.
 *
 * @stability unstable
 */
export interface CallRow {
  readonly name: string
  readonly definition: string
  readonly tuid: Tuid
  readonly tag: string
  /**
   * What the call waits for. It is `undefined` once the call has its reply.
   *
   * - `room`: the server's queue is full, so the message is not sent yet.
   * - `handler`: the message is queued.
   * - `lock`: the handler has taken the lock, and the locked handler has not ended.
   * - `replyTo`: the handler has deferred its reply.
   * - `requeue`: the message is a dead letter.
   * - `nothing`: no reply can come, because the call is damaged, or release 0.2 has removed its message or its server.
   */
  readonly waitsFor: "room" | "handler" | "lock" | "replyTo" | "requeue" | "nothing" | undefined
  /** The id of the dead letter, if that is among the server's oldest 100. */
  readonly deadLetterId: string | undefined
  /** Present with `deadLetterId`: why the message was dead-lettered, and the cursor of `deadLetters.list` that begins with it. */
  readonly deadLetter?: { readonly cause: string; readonly cursor: string }
}

export const toCallRow = (tx: Attempt, name: string, target: CallTarget, waitsFor?: CallRow["waitsFor"]): CallRow => ({
  name,
  definition: target.server,
  tuid: toTuidRow(serverKeysOf(tx.prefix, target).tuid),
  tag: target.message,
  waitsFor,
  deadLetterId: undefined
})

const MESSAGES = Symbol.for("effect-dgen/admin/messagesOfCalls")

/** Hundreds of calls can have one server, so the transaction reads its messages once. */
const readMessagesOnce = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys): Effect.fn.Return<Messages> {
  const reads = tx.getOrCreateLocal(MESSAGES, () => new Map<string, Effect.Effect<Messages>>())
  if (!reads.has(keys.prefixString)) {
    reads.set(keys.prefixString, yield* Effect.cached(readMessages(tx, keys, MAX_QUEUED)))
  }
  return yield* reads.get(keys.prefixString)!
})

const waitOf = (call: OpenCalls.OpenCall | undefined): CallRow["waitsFor"] => {
  if (call === undefined) return "nothing"
  if (call.isHeld) return "replyTo"
  if (call.isDead === true) return "requeue"
  return call.hasLocked === true ? "lock" : "handler"
}

/** Reads a call that was sent, and has no reply. */
export const readOpenCall = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  receipt: Receipt
): Effect.fn.Return<CallRow> {
  const keys = serverKeysOf(tx.prefix, receipt)
  const [call, header, loss, { intact, letters }] = yield* allReads([
    OpenCalls.read(tx, keys, receipt.id, "snapshot"),
    tx.get(keys.header, "snapshot"),
    OpenCalls.Losses.in(tx.prefix, []).get(tx, [receipt.server, keys.tuid], "snapshot"),
    readMessagesOnce(tx, keys)
  ])
  // The open call alone would not do, because release 0.2 dead-letters or removes a message without telling it.
  const letter = letters.get(receipt.id)
  // A server that holds a call is always stored.
  const isGone = call?.isHeld === true ? header === undefined : intact?.has(receipt.id) === false
  // After a kill or a termination, the call is about to fail, which needs no operator.
  if (letter === undefined) return toCallRow(tx, name, receipt, isGone && loss === undefined ? "nothing" : waitOf(call))
  const prefix = DeadLetterRows.prefixOf(keys)
  const cursor = Cursor.encode(rangeForId(prefix, letter.id)!.begin, prefix)
  const deadLetter = { cause: sanitizeText(letter.cause), cursor }
  return { ...toCallRow(tx, name, receipt, "requeue"), deadLetterId: letter.id, deadLetter }
})

const formatTarget = ({ definition, tag, tuid }: CallRow): string =>
  `${formatElement(tag)} to ${definition} ${tuid.text}`

/** Returns a text such as `"Take" to Seats ["hamlet"], queued`. */
export const formatCall = (call: CallRow): string => {
  const { deadLetterId, waitsFor } = call
  const wait = waitsFor === undefined ? "" : `, ${CALL_WAITS[waitsFor]}`
  return formatTarget(call) + wait + (deadLetterId === undefined ? "" : ` ${deadLetterId}`)
}

/** Returns the problem of an execution that waits for a call, if only an operator can end that wait. */
export const findCallProblem = (
  call: CallRow | undefined
): { readonly kind: "call"; readonly message: string } | undefined => {
  if (call?.waitsFor !== "requeue" && call?.waitsFor !== "nothing") return undefined
  const subject = `The message ${formatTarget(call)} of the call ${formatElement(call.name)}`
  const letter = call.deadLetterId === undefined ? "a dead letter" : `the dead letter ${call.deadLetterId}`
  const message = call.waitsFor === "requeue"
    ? say`${subject} is ${letter}. Fix its cause and requeue it with ${command("deadLetters.requeue")}, or fail the call
      with ${command("deadLetters.remove")}.`
    : say`${subject} is lost or damaged, or was deleted with its server by release 0.2, so no reply can come. Unless the
      call has a timeout, end the execution with ${command("workflows.interrupt")}.`
  return publish({ kind: "call", message })
}
