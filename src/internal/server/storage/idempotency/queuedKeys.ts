/**
 * The idempotency keys of a server's queued messages, by which a sender recognizes that it is resending one of them. An
 * idempotency record exists only once a message is handled. Without these entries, the retries of one message could
 * fill a queue that has a limit.
 *
 * 1. Only senders to a queue with `maxQueueLength` write entries. In other queues a duplicate takes no capacity.
 * 2. An entry never outlives its message, because a sender that finds it enqueues nothing. The message records
 *    that it has an entry, so a process whose version of the definition has no limit also clears it on the dequeue.
 * 3. A missing entry is harmless: the duplicate is enqueued, and is dropped when it is handled.
 */
import * as Envelopes from "../../../queue/envelope.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { signalKey } from "../../../store/watches/watch.ts"

type Keys = Table.Instance<typeof ServerSpace>

export const QueuedKeys = Table.make(ServerSpace, "idemQueued", {
  key: [Key.string("idempotency key")],
  value: Value.bytes,
  about: "The fingerprints of queued messages, if the queue has a limit."
})

export const queuedKey = (keys: Keys, key: string): Uint8Array => QueuedKeys.of(keys).pack([key])

/** Clears the entry of a dequeued message. */
export const clearQueuedKey = (tx: Attempt, keys: Keys, { isKeyIndexed, key }: Envelopes.Envelope): void => {
  if (key === undefined || isKeyIndexed !== true) return
  const storeKey = queuedKey(keys, key)
  tx.clear(storeKey)
  signalKey(tx.keyspace, tx, storeKey)
}

/** Clears the entry of a dequeued message, or all entries if the message is damaged. */
export const clearQueuedMessage = (tx: Attempt, keys: Keys, message: Uint8Array): void => {
  const envelope = Envelopes.tryDecode(message)
  if (envelope !== undefined) return clearQueuedKey(tx, keys, envelope)
  QueuedKeys.of(keys).clear(tx, [])
}
