/**
 * Reads a state for a client, a view or a subscription. A page that polls a view would otherwise fetch and decode all
 * rows of an unchanged state each time.
 *
 * 1. Every read fetches the header in its transaction, and uses a cached state (`stateCache.ts`) only if that has the
 *    header's version. So it returns what a read of the rows would return.
 * 2. A cached state is frozen and shared. Application code receives it only through `state/sharing.ts`.
 */
import * as Effect from "effect/Effect"
import type { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import { AS_REQUEST } from "../../../store/transaction/retries/transactionState.ts"
import { withAttempt } from "../../../store/transaction/service.ts"
import { freezeDeep } from "../../state/freeze.ts"
import { copyState } from "../../state/sharing.ts"
import type { ServerHeader } from "../../storage/header.ts"
import { readHeader, readState, withServerIdentity } from "../../storage/state.ts"
import type { ClientTarget, Recipient } from "../../storage/target.ts"
import { isWorthCaching, StateCache } from "./stateCache.ts"

/** Freezes a state that `tx` has read under `header`, and caches it once the transaction has proved that read right. */
export const keepRead = (tx: Attempt, server: Recipient, header: ServerHeader, state: unknown): unknown => {
  // All states that one commit writes have the same version, so one that is not yet committed may not be the last.
  const isCommitted = !tx.hasSet(server.keys.header) && tx.earlier === undefined
  if (isCommitted && isWorthCaching(header)) {
    tx.onCommit.push(() => StateCache.of(tx.keyspace as TenantRuntime).setRead(server, header, state))
  }
  return freezeDeep(state)
}

/**
 * What a reader needs:
 *
 * - `"shared"`: a frozen state, which must reach application code only through `shareState`
 * - `"own"`: a state that it may change
 * - `"scan"`: the same, as one of many states that are read once, and so are not added to the cache
 */
export type ReadMode = "shared" | "own" | "scan"

/** Reads the state of a server in the current transaction, or `undefined` if it has none. */
export const readThroughCache = (server: Recipient, mode: ReadMode): Effect.Effect<unknown, StateError, Transaction> =>
  withAttempt((tx) => {
    const { definition, keys } = server
    const cache = StateCache.of(tx.keyspace as TenantRuntime)
    const handOut = (state: unknown) => mode === "shared" ? state : copyState(definition.state, state)
    const read = Effect.flatMap(readHeader(keys), (header): Effect.Effect<unknown, StateError, Transaction> => {
      if (header === undefined) {
        cache.drop(keys)
        return Effect.undefined
      }
      const cached = cache.findWritten(server, header) ?? cache.findRead(server, header)
      if (cached !== undefined) return Effect.succeed(handOut(cached.state))
      const isKept = mode === "shared" || mode === "own" && isWorthCaching(header)
      return Effect.map(
        readState(definition, keys, header),
        ({ state }) => isKept ? handOut(keepRead(tx, server, header, state)) : state
      )
    })
    return withServerIdentity(server, read)
  })

/** Like `readThroughCache`, in a transaction of its own. */
export const readLatestState = (target: ClientTarget, mode: ReadMode) =>
  transact(target.tenant, readThroughCache(target, mode), AS_REQUEST)
