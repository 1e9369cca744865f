/**
 * What an inline call looks at before its handler runs: the server's head, and the front of its queue.
 *
 * 1. Where call after call has found the state that this process left, no lock and nothing in the queue, the next one guesses
 *    so, if the store takes guesses (`transaction/speculation.ts`): it is spared a way there and back.
 * 2. Whatever else a call finds ends that. So a wrong guess, which costs a run of the handler, is one of many right ones.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Bytes from "../../encoding/bytes.ts"
import * as Queue from "../../queue/queue.ts"
import { allReads } from "../../runtime/eager.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { speculate, MIN_HIT_STREAK } from "../../transaction/speculation.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import * as Header from "../storage/header.ts"

type PrecheckResult = readonly [head: Uint8Array | undefined, queued: ReadonlyArray<Queue.Item>]

/** Of servers whose last calls found what they would have guessed: how many did, and the last one's head. */
const hitStreaks = new WeakMap<ServerInstance, { readonly hits: number; readonly header: Header.ServerHeader }>()

/** Reads a server's head and first message, or guesses them (1). */
export const readHeaderAndQueueHead = (server: ServerInstance, tx: Attempt): Effect.Effect<PrecheckResult> => {
  const { cache, keys } = server
  const read = () => allReads([tx.get(keys.header), Queue.peek(tx, keys, 1)])
  if (tx.driver.speculativeReads === undefined || cache === undefined) return read()
  const streak = hitStreaks.get(server)
  if (streak !== undefined && streak.hits >= MIN_HIT_STREAK) {
    speculate(tx, Bytes.single(keys.header), Header.encode({ ...streak.header, version: cache.version }))
    speculate(tx, keys.allItems, undefined)
  }
  return Effect.mapEager(read(), (result) => {
    const header = result[0] && Result.getOrUndefined(Header.decode(result[0]))
    const isHit = tx.maySpeculate && header?.version === cache.version && header.lock === undefined && result[1].length === 0
    if (isHit) hitStreaks.set(server, { hits: (streak?.hits ?? 0) + 1, header })
    else hitStreaks.delete(server)
    return result
  })
}
