/**
 * The reads that precede an inline call's handler: the server's header and the head of its queue.
 *
 * 1. A hit is a call that finds the cached state version, no lock and an empty queue. After a streak of hits, the next
 *    call assumes the same result with a speculative read, if the backend supports it (`store/transaction/speculation.ts`).
 *    This saves a round trip.
 * 2. Any other result resets the streak. A wrong assumption costs an extra run of the handler, so a call speculates
 *    only after `MIN_HIT_STREAK` consecutive hits.
 * 3. A definition with transactional calls never speculates. Those calls change the state, so the assumption would often
 *    be wrong.
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../base/encoding/bytes.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Queue from "../../queue/queue.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { MIN_HIT_STREAK, speculate } from "../../store/transaction/speculation.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import * as Header from "../storage/header.ts"

type PrecheckResult = readonly [header: Uint8Array | undefined, queued: ReadonlyArray<Queue.Item>]

/** For each server, the number of consecutive hits and the header that the last hit read, without its state. */
const hitStreaks = new WeakMap<ServerInstance, { readonly hits: number; readonly header: Header.ServerHeader }>()

/** Reads a server's header and first queued message, speculatively if possible. */
export const readHeaderAndQueueHead = (server: ServerInstance, tx: Attempt): Effect.Effect<PrecheckResult> => {
  const { cache, definition, keys } = server
  const read = () => allReads([tx.get(keys.header), Queue.peek(tx, keys, 1)])
  if (tx.driver.speculativeReads === undefined || cache === undefined || definition.hasTransactionalCalls) return read()
  const streak = hitStreaks.get(server)
  if (streak !== undefined && streak.hits >= MIN_HIT_STREAK) {
    const { packedState, stored, version } = cache
    const header = { ...streak.header, version, stateSize: stored?.size, packedState }
    speculate(tx, Bytes.singleKeyRange(keys.header), Header.encode(header))
    speculate(tx, keys.allItems, undefined)
    speculate(tx, Bytes.singleKeyRange(keys.backoff), undefined)
  }
  return Effect.mapEager(read(), (result) => {
    const [headerBytes, queued] = result
    const header = Header.tryDecode(headerBytes)
    const isIdle = header?.lock === undefined && queued.length === 0
    const isHit = tx.maySpeculate && isIdle && header?.version === cache.version
    if (isHit) hitStreaks.set(server, { hits: (streak?.hits ?? 0) + 1, header: { ...header, packedState: undefined } })
    else hitStreaks.delete(server)
    return result
  })
}
