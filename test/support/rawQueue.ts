/** Changes a server's queue directly, so that a test can store a damaged message, or lose one. */
import { Effect } from "effect"
import type { DgenQueue } from "effect-dgen"
import { releaseSender } from "../../src/internal/queue/discard.ts"
import { formatStamp } from "../../src/internal/queue/ids.ts"
import { queueKeys } from "../../src/internal/queue/layout.ts"
import * as Queue from "../../src/internal/queue/queue.ts"
import type { ServerKeys } from "../../src/internal/server/storage/layout/layout.ts"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"

export const pushRaw = Effect.fnUntraced(function*(queue: DgenQueue.DgenQueue, items: ReadonlyArray<Uint8Array>) {
  const tx = yield* CurrentAttempt
  const keys = queueKeys(queue, tx.prefix)
  for (const item of items) Queue.push(tx, keys, item)
  keys.notify(tx)
})

/** Removes and returns the first messages, with the rows that refer to them. */
export const takeRaw = Effect.fnUntraced(function*(queue: DgenQueue.DgenQueue, limit: number) {
  const tx = yield* CurrentAttempt
  const keys = queueKeys(queue, tx.prefix) as ServerKeys
  const items = yield* Queue.peek(tx, keys, limit)
  Queue.take(tx, keys, items)
  for (const { message } of items) {
    keys.onRemove(tx, message)
    yield* releaseSender(tx, keys, message)
  }
  if (items.length > 0) yield* keys.clearUnusedRows(tx)
  return items.map(({ attempts, message, stamp }) => ({
    id: formatStamp(stamp),
    attempts,
    bytes: new Uint8Array(message)
  }))
})
