/**
 * The timer operations of clients and transactions: `castLater`, `cancelTimer` and `timers`. A timer is a stored cast
 * that is enqueued later. All arguments are validated before anything is written.
 */
import * as DateTime from "effect/DateTime"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import { formatArgument } from "../../base/diagnostics/formatValue.ts"
import { readAllPages } from "../../base/encoding/page.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { runTransaction, transact } from "../../store/transaction/retries/retryLoop.ts"
import { AS_REQUEST } from "../../store/transaction/retries/transactionState.ts"
import { checkMessage, encodeMessage, identifyMessage, metadataInTransaction } from "../core/client/outgoingMessage.ts"
import { checkSendOptions } from "../core/client/sendOptions.ts"
import { inSendSpan } from "../core/client/sendSpan.ts"
import type { InvalidOption, InvalidPayload, PayloadTooLarge, TooManyTimers } from "../definition/errors/errors.ts"
import type { Definition } from "../definition/model/model.ts"
import type { Address } from "../definition/options/options.ts"
import { invalidOption } from "../definition/options/parse.ts"
import type { TimerInfo } from "../definition/types/api.ts"
import type { TimerRecurrence, TimerRow } from "../storage/agenda/timerRows.ts"
import { type ServerAccess, withServer } from "../storage/layout/serverAccess.ts"
import type { ClientTarget } from "../storage/layout/target.ts"
import { declarePayloadSecrets } from "../storage/manifest/manifest.ts"
import { isTimerId, parseTimerOptions } from "../storage/timers/options.ts"
import { readTimerPage } from "../storage/timers/read.ts"
import { cancelTimer, setTimer } from "../storage/timers/set.ts"

/**
 * Sets a timer that casts a message, and returns the timer's id. The payload can be omitted if the message has none.
 */
export const castLaterTx = (
  { context, server, tx }: ServerAccess,
  operation: string,
  tag: string,
  args: ReadonlyArray<unknown>
): Effect.Effect<string, CastLaterFailure> => {
  const { definition } = server
  const [payload, options] = splitCastArguments(definition, tag, args)
  const terms = checkSendOptions(definition.name, options, tx.timeMillis)
  const checked = checkMessage(server, ["cast"], operation, tag, payload, Result.getOrUndefined(terms))
  if (Result.isFailure(checked)) return Effect.fail(checked.failure)
  const timing = parseTimerOptions(definition.name, options, tx.timeMillis)
  if (Result.isFailure(timing)) return Effect.fail(timing.failure)
  if (Result.isFailure(terms)) return Effect.fail(terms.failure)
  if (operation !== "castLaterTx" && (options as Address).tuid !== undefined) {
    return invalidOption(definition.name, "tuid", `is not a known option of ${operation}. Set tuid in castLaterTx`)
  }
  const identity = identifyMessage(tx, server, checked.success, timing.success)
  const message = encodeMessage(server, identity, checked.success, undefined, metadataInTransaction(tx, context))
  if (Result.isFailure(message)) return Effect.fail(message.failure)
  return Effect.flatMapEager(
    declarePayloadSecrets(tx, definition),
    () => setTimer(tx, server, { identity, message: message.success, tag }, timing.success)
  )
}

type CastLaterFailure = InvalidOption | InvalidPayload | PayloadTooLarge | TooManyTimers

/**
 * Splits the arguments into payload and options. For a message without a payload, the options may be the only argument.
 */
export const splitCastArguments = (
  definition: Definition,
  tag: string,
  args: ReadonlyArray<unknown>
): readonly [payload: unknown, options: unknown] => {
  const hasNoPayload = definition.messages.get(tag)?.payload === undefined
  return args.length === 1 && hasNoPayload ? [undefined, args[0]] : [args[0], args[1]]
}

export const cancelTimerTx = ({ server, tx }: ServerAccess, id: unknown): Effect.Effect<boolean, InvalidOption> =>
  isTimerId(id)
    ? cancelTimer(tx, server.keys, id)
    : invalidOption(server.definition.name, "id", `must be a timer's id, not ${formatArgument(id)}`)

const toPeriod = (recurrence: TimerRecurrence) =>
  "every" in recurrence ? Duration.millis(recurrence.every) : { cron: recurrence.cron, timeZone: recurrence.timeZone }

/** Converts a row to its public form. Returns an empty array if the row is damaged. */
const toTimerInfo = ({ timer }: TimerRow) => {
  if (timer === undefined) return []
  const { due, id, message, recurrence } = timer
  return [{
    id,
    tag: Envelopes.tryDecode(message)?.tag ?? "",
    due: DateTime.makeUnsafe(due),
    period: recurrence && toPeriod(recurrence)
  }]
}

/** Maximum number of rows per page. */
const PAGE_ROWS = 500

/** Lists all timers of a server in order of due time, reading one page per transaction. */
export const listTimers = ({ keys, tenant }: ClientTarget): Effect.Effect<ReadonlyArray<TimerInfo>, BackendError> =>
  readAllPages((cursor) =>
    Effect.map(
      runTransaction(tenant, (tx) => readTimerPage(tx, keys, { cursor, limit: PAGE_ROWS }), {
        isRequest: cursor === undefined
      }),
      (page) => ({ items: page.items.flatMap(toTimerInfo), cursor: page.cursor })
    )
  )

/** Sets a timer in a transaction of its own. */
export const castLater = (target: ClientTarget, tag: string, args: ReadonlyArray<unknown>) => {
  const body = withServer(target.definition, target.keys.tuid, (access) => castLaterTx(access, "castLater", tag, args))
  return inSendSpan(transact(target.tenant, body, AS_REQUEST), target, "castLater", tag)
}
