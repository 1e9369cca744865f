/**
 * Removes the waiting durable actions of one kind (`tag`), such as "SendEmail", from all servers of a definition.
 *
 * A server's durable actions run in order, so only the first is a job, and the others wait in a table. Removing only
 * the jobs would therefore leave the waiting actions, and start the next one of each server.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { sendRemoval } from "../../../jobs/storage/continuations.ts"
import { isIntact } from "../../../store/table/table.ts"
import { CurrentTenant } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { MAX_CHUNKS_PER_PAGE } from "./admin.ts"
import { Tags, WaitingActions } from "./layout.ts"
import { actionJobScope, countWaiting } from "./storage.ts"

const removePage = Effect.fnUntraced(
  function*(tx: Attempt, definition: string, tag: string, cursor: string | undefined) {
    const waitingCount = (yield* Tags.in(tx.prefix, [definition]).get(tx, [tag], "snapshot")) ?? 0
    if (waitingCount <= 0) return { count: 0, cursor: undefined }
    const waiting = WaitingActions.in(tx.prefix, [definition])
    const page = yield* waiting.page(tx, { cursor, limit: MAX_CHUNKS_PER_PAGE })
    const selected = page.items.filter(isIntact).filter(({ value }) => value.tag === tag)
    // The page is a snapshot read. These reads conflict with a transaction that makes one of the actions a job.
    yield* allReads(selected.map(({ key }) => waiting.read(tx, key)))
    for (const row of selected) {
      const { earlierEnds = 0, id, onEnd, trace } = row.value
      waiting.remove(tx, row)
      countWaiting(tx, definition, tag, -1)
      const action = { identity: id, earlierEnds, onEnd, requester: row.key[0], trace }
      // If the action has an `onEnd` message, its recipient learns that the action was removed.
      yield* sendRemoval(actionJobScope(tx, definition, tag), id, action)
    }
    return { count: selected.length, cursor: page.cursor }
  }
)

/** Runs one transaction for each page of the definition's waiting actions, and returns the number that it has removed. */
export const removeWaitingActions = Effect.fnUntraced(function*(
  definition: string,
  tag: string,
  onProgress?: (total: number) => void
) {
  const tenant = yield* CurrentTenant
  let total = 0
  let cursor: string | undefined
  do {
    const page = yield* runTransaction(tenant, (tx) => removePage(tx, definition, tag, cursor))
    total += page.count
    cursor = page.cursor
    onProgress?.(total)
  } while (cursor !== undefined)
  return total
})
