/**
 * Drops queued messages whose `timeToLive` has ended, where the usual check before the handler (`core/pipeline/drop.ts`) would
 * not be reached: `init` may crash, the message cannot be decoded, or no consumer runs. In the last case the caller
 * withdraws its own message from the queue, and so gets `MessageExpired` instead of a timeout that leaves the result
 * open.
 *
 * Owner: a waiting call owns its withdrawal, and interrupts it when the call ends.
 *
 * 1. A drop has a read conflict on the message. Of a caller and a consumer that both take it, exactly one commits.
 * 2. A message that may be a duplicate is left to the pipeline, which replies with the outcome of the original, the
 *    earlier message with the same idempotency key.
 * 3. A caller withdraws its message some time after the deadline, so that a handler that began in time can commit.
 * 4. An expired message whose handler has already crashed is not retried, but is kept as a dead letter with its last
 *    error.
 */
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import * as DeadLetterCause from "../../../queue/deadLetterCause.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import { formatStamp } from "../../../queue/ids.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { storeTimeMillis } from "../../../store/transaction/time/storeTime.ts"
import { signalKey } from "../../../store/watches/watch.ts"
import { getServerMetrics, record } from "../../definition/telemetry/metrics.ts"
import * as IdempotencyRecords from "../../storage/idempotency/records.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"
import type { ServerHeader } from "../../storage/rows/header.ts"
import * as Replies from "../replies/replyCodec.ts"
import { replyIfWaiting } from "../replies/replyDelivery.ts"
import { describeDeadLetter, type NewDeadLetter, storeDeadLetter } from "./requeue.ts"
import { recordUnhandled } from "./unhandled.ts"

/**
 * How long after the deadline a caller withdraws its message, so that a handler that began in time can commit. The delay
 * is also at most half of the time from the deadline to the call's timeout.
 */
const MAX_WITHDRAWAL_DELAY_MILLIS = 2_000

/** Number of messages at the head of the queue among which a caller looks for its message's original. */
const MAX_ORIGINALS = 100

type ServerWithContext = ClientTarget & { readonly context: Context.Context<never> }

const envelopeOf = ({ message }: Queue.Item) => Envelopes.tryDecode(message)

/** Drops a message if it has expired and its idempotency key is unused. Returns `undefined` otherwise. */
export const dropIfExpired = Effect.fnUntraced(function*(
  server: ServerWithContext,
  tx: Attempt,
  item: Queue.Item
) {
  const { definition, keys } = server
  const envelope = envelopeOf(item)
  if (envelope === undefined || !Envelopes.isExpired(envelope, tx.timeMillis)) return undefined
  const original = envelope.key === undefined ? undefined : yield* IdempotencyRecords.read(tx, keys, envelope.key)
  if (original !== undefined && IdempotencyRecords.isLive(original, tx.timeMillis, envelope.millis)) return undefined
  Queue.take(tx, keys, [item])
  // A sender that resends the message's idempotency key must no longer find it queued.
  keys.onRemove(tx, item.message)
  const metrics = getServerMetrics(definition.name)
  tx.onCommit.push(() => record({ ...server, metrics }, metrics.outcomes.expired, 1))
  if (envelope.caller !== undefined) yield* replyIfWaiting(keys, tx, envelope.caller, Replies.expired)
  const id = envelope.id ?? formatStamp(item.stamp)
  yield* recordUnhandled(tx, keys, { ...item, id }, "expired")
  if (item.attempts === 0) return { deadLetter: undefined }
  const cause = sanitizeText(DeadLetterCause.expired(item.failure?.stack))
  const deadLetter = { id, message: item.message, attempts: item.attempts, cause }
  yield* storeDeadLetter(tx, keys, deadLetter)
  return { deadLetter }
})

/**
 * Returns whether the first message's expiry must be checked before the pipeline checks it. An expired message must not
 * run `init`, which may crash, and one that has crashed becomes a dead letter.
 */
export const mustCheckExpiry = (header: ServerHeader | undefined, head: Queue.QueueHead): boolean =>
  header === undefined || head.items[0]!.attempts > 0

/** Drops the expired messages at the start of `items`. Returns `undefined` if the first message has not expired. */
export const dropExpiredHead = Effect.fnUntracedEager(
  function*(server: ServerWithContext, tx: Attempt, items: ReadonlyArray<Queue.Item>) {
    const dropped = yield* dropIfExpired(server, tx, items[0]!)
    if (dropped === undefined) return undefined
    for (const item of items.slice(1)) {
      const alsoDropped = yield* dropIfExpired(server, tx, item)
      if (alsoDropped === undefined) break
    }
    return dropped
  }
)

const hasQueuedOriginal = (tx: Attempt, keys: ServerKeys, key: string | undefined): Effect.Effect<boolean> => {
  if (key === undefined) return Effect.succeed(false)
  const isOriginal = (item: Queue.Item) => {
    const envelope = envelopeOf(item)
    return envelope?.key === key && !Envelopes.isExpired(envelope, tx.timeMillis)
  }
  return Effect.map(Queue.peekBatch(tx, keys, MAX_ORIGINALS), ({ items }) => items.some(isOriginal))
}

/**
 * Logs and counts a dead letter that a caller has written. The caller has no dead-letter handler to run. This runs in a
 * commit hook, because the commit ends the call, which interrupts its withdrawal.
 */
const logWithdrawn = (server: ServerWithContext, deadLetter: NewDeadLetter): void => {
  const metrics = getServerMetrics(server.definition.name)
  record({ ...server, metrics }, metrics.deadLetters, 1)
  runForkClean(server.context)(logWarning(describeDeadLetter(server.keys, deadLetter).text, deadLetter.cause))
}

/**
 * Drops a call's queued message after its deadline, which replies to the call even if the server is blocked or not
 * running. `endMillis` is the time at which the call times out.
 */
export const withdrawAfterDeadline = Effect.fnUntraced(function*(
  { definition, keys: { tuid }, tenant }: ClientTarget,
  id: string,
  expiresMillis: number,
  endMillis: number
) {
  const delayMillis = Math.min(MAX_WITHDRAWAL_DELAY_MILLIS, Math.ceil((endMillis - expiresMillis) / 2))
  yield* Effect.sleep(expiresMillis + delayMillis - storeTimeMillis(tenant.backend, yield* Clock.Clock))
  // These keys omit the definition's `history` option, the number of messages that a server's history keeps. The stored
  // setting then applies, because the caller's version of the definition may differ.
  const keys = new ServerKeys(tenant.prefix, tuid, { name: definition.name, hosted: definition.hosted })
  const server = { definition, keys, tenant, context: yield* Effect.context<never>() }
  const withdraw = Effect.fnUntraced(function*(tx: Attempt) {
    const item = yield* Queue.find(tx, keys, id)
    if (item === undefined) return
    const mayBeDuplicate = yield* hasQueuedOriginal(tx, keys, envelopeOf(item)?.key)
    if (mayBeDuplicate) return
    const dropped = yield* dropIfExpired(server, tx, item)
    if (dropped === undefined) return
    const { deadLetter } = dropped
    if (deadLetter !== undefined) tx.onCommit.push(() => logWithdrawn(server, deadLetter))
    signalKey(tx.keyspace, tx, item.keys[0]!)
    yield* keys.clearUnusedRows(tx)
  })
  // After a failure, the server still drops the message when it reaches it.
  yield* Effect.ignore(runTransaction(tenant, withdraw))
})
