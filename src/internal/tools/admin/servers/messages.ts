/**
 * Admin operations on one queued message, or on the message that holds the lock. A failing message blocks all messages
 * behind it, so an operator can retry it at once, dead-letter it or remove it.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { NameNotFound } from "../../../base/diagnostics/nameNotFound.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { tryDecode } from "../../../queue/envelope.ts"
import * as Messages from "../../../server/api/messageAdmin.ts"
import { ServerKeys } from "../../../server/storage/layout/layout.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { dieIfAborted } from "../../../store/transaction/failures/failures.ts"
import { describeCallerFate } from "../display/deadCalls.ts"
import { formatAddress, printElement } from "../display/tupleSyntax.ts"
import { join } from "../display/wording.ts"
import type { LookupError } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import { readManifest, requireServer } from "../operation/nameLookup.ts"
import * as Operation from "../operation/operation.ts"
import { describeMessage } from "./whichMessage.ts"

type MessageOperation<A> = (
  definition: string,
  tuid: Tuple.Tuple,
  id: string
) => Effect.Effect<A, LookupError, Transaction>

/** The operations of `Admin.messages`. */
export interface MessageAdmin {
  /**
   * Ends the restart delay of a failing or blocked message in every process, so that it is retried now. Its attempts
   * and its place in the queue do not change. Returns `false` if the message is not failing or holds the lock.
   */
  readonly retry: MessageOperation<boolean>

  /**
   * Moves a message to the dead letters, with its last error as part of the cause. A waiting caller fails with
   * `DeadLettered`, but a workflow's execution goes on waiting. The application's dead-letter handler does not run.
   */
  readonly deadLetter: MessageOperation<void>

  /** Permanently deletes a message. A waiting caller fails with `MessageRemoved`. */
  readonly remove: MessageOperation<void>
}

const message = [...Input.server, [
  "id",
  Input.text("Id of a message, as shown by `servers get` or `servers queue`")
]] as const

type Message = Input.Decoded<Input.ByName<typeof message>>

const onMessage = <A>(run: (tx: Attempt, keys: ServerKeys, found: Messages.FoundMessage) => Effect.Effect<A>) =>
  Effect.fnUntraced(function*({ definition: name, id, tuid }: Message) {
    const tx = yield* CurrentAttempt
    yield* requireServer(tx, { name, tuid })
    // A host stores the manifest, the description of a definition, when it starts. Without one, there is no host to
    // wake.
    const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: (yield* readManifest(tx, name))?.hosted === true })
    const found = yield* Messages.findMessage(tx, keys, id)
    if (found !== undefined) return yield* Effect.tap(run(tx, keys, found), () => dieIfAborted(tx))
    const missing = printElement(sanitizeText(id, 100))
    return yield* new NameNotFound({
      kind: "message",
      definition: sanitizeText(name),
      tuid: printElement(tuid),
      missing
    })
  })

const retry = onMessage(Messages.retryMessage)

/** Says which message leaves the queue, and what that does to its handler and its caller. */
const warnOfMessage = (operation: "deadLetter" | "remove") => Effect.fnUntraced(function*(input: Message) {
  const { item, message } = yield* onMessage((_tx, _keys, found) => Effect.succeed(found))(input)
  const caller = tryDecode(message)?.caller
  return String(join([
    yield* describeMessage(input, message),
    item === undefined && "Its locked handler has started and will be interrupted, which undoes no side effect.",
    describeCallerFate({ isCall: caller !== undefined, isFromWorkflow: caller?.openCall !== undefined }, operation)
  ]))
})

export const messageOperations = {
  retry: Operation.mutation("messages.retry", {
    arguments: message,
    description: "Retry a failing message now",
    run: retry,
    report: (wasFailing, { definition, tuid }) =>
      wasFailing
        ? `Requested a retry from ${formatAddress(definition, tuid)}.`
        : `The message of ${formatAddress(definition, tuid)} is not waiting for a retry.`
  }),
  deadLetter: Operation.mutation("messages.deadLetter", {
    arguments: message,
    description: "Move a queued message to the dead letters",
    warn: warnOfMessage("deadLetter"),
    run: onMessage(Messages.deadLetterMessage),
    report: (_, { definition, tuid }) => `Dead-lettered a message of ${formatAddress(definition, tuid)}.`
  }),
  remove: Operation.mutation("messages.remove", {
    arguments: message,
    description: "Permanently remove a queued message",
    warn: warnOfMessage("remove"),
    confirm: ({ definition, id, tuid }) => `Permanently remove message ${id} of ${formatAddress(definition, tuid)}?`,
    run: onMessage(Messages.removeMessage),
    report: (_, { definition, tuid }) => `Deleted a message of ${formatAddress(definition, tuid)}.`
  })
}
