/** Shows an operator where a workflow's call to a server is, and why it has no reply. All reads are bounded snapshot reads. */
import * as Effect from "effect/Effect"
import { formatElement } from "../../../base/diagnostics/formatElement.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import { openCallOf } from "../../../queue/envelope.ts"
import { rangeForId } from "../../../queue/ids.ts"
import { DeadLetterRows } from "../../../queue/layout.ts"
import type { ServerKeys } from "../../../server/storage/layout/layout.ts"
import * as OpenCalls from "../../../server/storage/rows/openCalls.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type CallTarget, type Receipt, serverKeysOf } from "../../../workflows/storage/serverCalls.ts"
import { CALL_WAITS } from "../display/callWaits.ts"
import { publish } from "../display/publish.ts"
import { toTuidRow, type Tuid } from "../display/tupleSyntax.ts"
import { command, say } from "../display/wording.ts"

/** Number of a server's oldest dead letters among which that of a call is looked for. */
const MAX_DEAD_LETTERS = 100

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
   * - `nothing`: release 0.2 has killed or terminated the server, so that no reply can come.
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

const LETTERS = Symbol.for("effect-dgen/admin/deadCalls")

/** Returns a server's dead letters by the ids of their open calls. */
const readLetters = (
  tx: Attempt,
  keys: ServerKeys
): Effect.Effect<ReadonlyMap<string | undefined, DeadLetters.DeadLetterRow>> =>
  Effect.map(
    DeadLetters.page(tx, keys, { limit: MAX_DEAD_LETTERS, cursor: undefined }),
    ({ items }) => new Map(items.map((letter) => [openCallOf(letter.message), letter]))
  )

/**
 * The open call alone would not do, because release 0.2 dead-letters a message without telling it. Hundreds of calls can
 * have one server, so the transaction reads its dead letters once.
 */
const findDeadLetter = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys, id: string) {
  const reads = tx.getOrCreateLocal(LETTERS, () => new Map<string, ReturnType<typeof readLetters>>())
  if (!reads.has(keys.prefixString)) reads.set(keys.prefixString, yield* Effect.cached(readLetters(tx, keys)))
  return (yield* reads.get(keys.prefixString)!).get(id)
})

const waitOf = (call: OpenCalls.OpenCall | undefined, isStored: boolean): CallRow["waitsFor"] => {
  // A server that holds a call is always stored.
  if (call === undefined || (call.isHeld && !isStored)) return "nothing"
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
  const [call, header, hasLoss, letter] = yield* allReads([
    OpenCalls.read(tx, keys, receipt.id, "snapshot"),
    tx.get(keys.header, "snapshot"),
    OpenCalls.Losses.in(tx.prefix, []).has(tx, [receipt.server, keys.tuid], "snapshot"),
    findDeadLetter(tx, keys, receipt.id)
  ])
  // A lost call is about to fail, which needs no operator.
  if (letter === undefined) return toCallRow(tx, name, receipt, waitOf(call, header !== undefined || hasLoss))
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
    : say`${subject} was deleted with its server by release 0.2, so no reply can come. Unless the call has a timeout, end
      the execution with ${command("workflows.interrupt")}.`
  return publish({ kind: "call", message })
}
