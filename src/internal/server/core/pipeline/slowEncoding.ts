/**
 * Rejects a message whose new state takes longer to encode than a transaction may last. Each attempt would end with
 * `TransactionTooOld`, which looks like a slow store, so the message would be retried forever and block the queue. The
 * slow attempts are counted in memory, because they cannot commit anything.
 *
 * 1. A message is judged only if it runs alone, and not while a migration is pending.
 * 2. One slow attempt is not enough, because the process may have been suspended.
 */
import * as Cause from "effect/Cause"
import { TRANSACTION_LIMIT_MILLIS } from "../../../../Backend.ts"
import { preciseMonotonicMillis } from "../../../base/time/clock.ts"
import { OutdatedState } from "../../storage/state/state.ts"
import { rejectedState } from "../../storage/state/stateSize.ts"
import { HandlerCrash, type IncomingMessage } from "../handlers/invoke.ts"
import type { Batch } from "./model.ts"

const MAX_SLOW_ATTEMPTS = 2

/** Runs the synchronous `encode` for the state that a message returned, and counts the attempt if it is too slow. */
export const timeEncoding = <A>(
  { loaded, progress, invoker, server }: Batch,
  { id }: IncomingMessage,
  encode: () => A
): A => {
  const startMillis = preciseMonotonicMillis(invoker.clock)
  const result = encode()
  const isSlow = preciseMonotonicMillis(invoker.clock) - startMillis > TRANSACTION_LIMIT_MILLIS
  if (isSlow && progress.startedCount === 1 && !(loaded.stored instanceof OutdatedState)) {
    const earlierAttempts = server.slowEncoding?.id === id ? server.slowEncoding.attempts : 0
    server.slowEncoding = { id, attempts: earlierAttempts + 1 }
  }
  return result
}

/** Returns the rejection of a message whose earlier attempts were too slow. */
export const rejectIfSlow = ({ server }: Batch, { id, message }: IncomingMessage): HandlerCrash | undefined => {
  if (server.slowEncoding?.id !== id || server.slowEncoding.attempts < MAX_SLOW_ATTEMPTS) return undefined
  server.slowEncoding = undefined
  const problem = `encoding the changes takes more than the ${TRANSACTION_LIMIT_MILLIS} ms of a transaction. ` +
    "Split the message"
  return new HandlerCrash(message.tag, Cause.die(rejectedState(problem)))
}
