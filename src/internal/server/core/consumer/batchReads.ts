/**
 * The reads of a batch of queued messages (`batch.ts`). They are grouped to save round trips: first those whose keys are
 * known in advance, then those whose keys depend on the messages.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { allReads } from "../../../base/runtime/eager.ts"
import type * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { firstWaitingMarkers } from "../client/replyDelivery.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { likelyStateReads } from "../instance/record.ts"
import { idempotencyPrefetchKeys } from "../steps/deduplicate.ts"
import { prefetchHistory } from "../steps/reads.ts"
import type { ConsumerState } from "./consumerState.ts"
import type { DecodedEnvelope } from "./undecodable.ts"

/** Reads the header, the head of the queue and its length. Prefetches, in the same round trip, what later steps read. */
export const readHeaderAndQueue = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  isTimerCheckDue: boolean
) => {
  const { runsOnHostOrGuest, keys } = server
  const likelyReads = () => [
    keys.backoff,
    firstWaitingMarkers(keys, consumer.batchLimit),
    // A host runs a server only when it has work. The consumer of a started server also reads an empty queue.
    ...runsOnHostOrGuest ? likelyStateReads(server, tx) : [],
    ...runsOnHostOrGuest && (isTimerCheckDue || consumer.mayClearMarker) ? [keys.agenda] : []
  ]
  return allReads([
    tx.get(keys.header),
    Queue.peekBatch(tx, keys, consumer.batchLimit),
    server.occupancy === undefined ? Effect.succeed(0) : Queue.length(tx, keys),
    prefetchHistory(tx, server),
    tx.prefetch(likelyReads)
  ])
}

/** Returns the keys of the batch's waiting markers and idempotency records, up to the first message that may lock. */
export const keysToPrefetch = (
  server: ServerInstance,
  count: number,
  envelopeAt: (index: number) => DecodedEnvelope
): ReadonlyArray<Uint8Array> => {
  const keys: Array<Uint8Array> = []
  const envelopes: Array<Envelopes.Envelope> = []
  for (let index = 0; index < count; index++) {
    const envelope = envelopeAt(index)
    if (Result.isFailure(envelope)) break
    envelopes.push(envelope.success)
    const { caller, tag } = envelope.success
    if (caller !== undefined) keys.push(server.keys.waitingKey(caller.millis, caller.instance, caller.id))
    if (server.definition.messages.get(tag)?.locks !== false) break
  }
  return [...keys, ...idempotencyPrefetchKeys(server, envelopes.map(({ key }) => ({ key })))]
}
