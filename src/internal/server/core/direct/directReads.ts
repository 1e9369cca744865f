/**
 * The first reads of a batch of messages that bypass the queue (`directBatch.ts`): the server's header, which has its
 * lock and the version of its state, the head of its queue, and whatever the messages probably need. They take one
 * round trip, and the later steps find their rows in the attempt's cache.
 *
 * 1. A hit is a batch that finds the cached state version, no lock and an empty queue. After `MIN_HIT_STREAK` hits in a
 *    row, the next batch assumes the same result with speculative reads (`store/transaction/reads/speculation.ts`), which saves
 *    the round trip. A wrong assumption costs an extra run of the handlers.
 * 2. A batch with an idempotency key does not speculate, because it must read that key's record anyway.
 * 3. Nor does a definition with transactional calls. Those calls change the state, so the assumption would often be wrong.
 */
import * as Effect from "effect/Effect"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../../store/transaction/reads/reads.ts"
import { MIN_HIT_STREAK, speculate } from "../../../store/transaction/reads/speculation.ts"
import { ServerKilled } from "../../definition/errors/errors.ts"
import * as Header from "../../storage/header.ts"
import { serverIdentity } from "../../storage/layout.ts"
import type { ServerInstance, UnreadableState } from "../instance/instance.ts"
import { outboxReads, prefetchHistory } from "../instance/reads.ts"
import { decodeHeaderOrUnreadable } from "../instance/record.ts"
import { idempotencyPrefetchKeys } from "../pipeline/deduplicate.ts"
import type { Delivery } from "../pipeline/model.ts"

export interface ServerStatus {
  /** `undefined` for a new hosted server. */
  readonly header: Header.ServerHeader | undefined
  /** The first key of the queue, unless the queue is empty or was not read. */
  readonly queueHead: Uint8Array | undefined
}

/** What the policy of a batch reads. */
export interface ReadPolicy {
  readonly server: ServerInstance
  /** Whether the messages keep the order of the queue, and can therefore fall back to it. */
  readonly keepsQueueOrder: boolean
  /** Returns the reads that loading the state will probably make. */
  stateReads(tx: Attempt): ReadonlyArray<Read>
}

const QUEUE_HEAD = { limit: 1, snapshot: true }

const QUEUE_NOT_READ = Effect.succeed([])

/** Makes the first reads of a batch. Fails if a started server has no header, because it has been killed. */
export const readServer = (
  policy: ReadPolicy,
  tx: Attempt,
  batch: ReadonlyArray<Delivery>
): Effect.Effect<ServerStatus, UnreadableState | ServerKilled> => {
  const { keepsQueueOrder, server } = policy
  const { keys } = server
  const { begin, end } = keys.allItems
  const maySpeculate = keepsQueueOrder && canSpeculate(server, tx, batch)
  if (maySpeculate) assumeUnchanged(server, tx)
  const rows = tx.prefetch(() => [
    keys.header,
    // Set if a transaction that keeps conflicting has asked the server's other writers to wait.
    keys.backoff,
    ...keepsQueueOrder ? [{ begin, end, limit: 1, reverse: false }] : [],
    ...policy.stateReads(tx),
    // A batch that speculates may need no read at all, so a guess could add a round trip.
    ...maySpeculate ? [] : outboxReads(tx, server.definition, keys),
    ...idempotencyPrefetchKeys(server, batch.map(({ input }) => input))
  ])
  const fetched = server.definition.history === 0 ? rows : allReads([rows, prefetchHistory(tx, server)])
  const read = Effect.flatMapEager(
    fetched as Effect.Effect<unknown>,
    () => allReads([tx.get(keys.header), keepsQueueOrder ? tx.getRange(begin, end, QUEUE_HEAD) : QUEUE_NOT_READ])
  )
  return Effect.flatMapEager(read, ([bytes, queued]) =>
    Effect.mapEager(decodeHeader(server, bytes), (header) => {
      const queueHead = queued[0]?.key
      if (!isHit(server, tx, header, queueHead)) server.hitStreak = 0
      else if (maySpeculate) server.hitStreak++
      return { header, queueHead }
    }))
}

const decodeHeader = (
  server: ServerInstance,
  bytes: Uint8Array | undefined
): Effect.Effect<Header.ServerHeader | undefined, UnreadableState | ServerKilled> => {
  if (bytes !== undefined) return decodeHeaderOrUnreadable(bytes)
  return server.runsOnHostOrGuest ? Effect.undefined : Effect.fail(new ServerKilled(serverIdentity(server)))
}

const isHit = (
  { cache }: ServerInstance,
  tx: Attempt,
  header: Header.ServerHeader | undefined,
  queueHead: Uint8Array | undefined
): boolean => {
  if (header === undefined || header.lock !== undefined || queueHead !== undefined) return false
  // A speculative read assumes the header's exact bytes, which the cache lacks if a later release has added fields.
  return tx.maySpeculate && !header.hasUnknownFields && header.version === cache.record?.header.version
}

const canSpeculate = ({ definition }: ServerInstance, tx: Attempt, batch: ReadonlyArray<Delivery>): boolean => {
  if (tx.driver.speculativeReads === undefined || definition.hasTransactionalCalls) return false
  return batch.every(({ input }) => input.key === undefined)
}

const assumeUnchanged = ({ cache, hitStreak, keys }: ServerInstance, tx: Attempt): void => {
  if (hitStreak < MIN_HIT_STREAK || cache.record === undefined) return
  speculate(tx, singleKeyRange(keys.header), Header.encode(cache.record.header))
  speculate(tx, keys.allItems, undefined)
  speculate(tx, singleKeyRange(keys.backoff), undefined)
}
