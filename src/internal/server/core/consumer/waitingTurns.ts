/**
 * Keeps calls fast when many started servers wait for a busy store. A consumer's _turn_, the transaction for its next
 * batch, then waits for a slot with one of two priorities: `call` if a caller awaits a reply, and otherwise
 * `background`. The consumer must guess which, because a watch does not say what was enqueued. A call could therefore
 * wait behind the casts of all other servers.
 *
 * This module corrects the guess while the turn waits. Each caller who awaits a reply has stored a key in
 * `WaitingMarkers`, so a server with such a key gets the higher priority. A host does not need this, because its
 * notifications say whether a caller waits.
 *
 * Owner: the tenant layer. One transaction reads the keys of many servers, and none runs unless turns wait.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import { Coalescer } from "../../../base/background/coalescer.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { StoreSlot } from "../../../store/transaction/overload/storeLoad.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { WaitingMarkers } from "../../storage/layout/layout.ts"
import type { ServerInstance } from "../instance/instance.ts"

const SERVERS_PER_READ = 512

const correctPriorities = Effect.fnUntraced(function*(tenant: TenantRuntime, servers: ReadonlyArray<ServerInstance>) {
  const turns = servers.flatMap(({ keys, waitingTurn: slot }) => slot?.isWaiting === true ? [{ keys, slot }] : [])
  if (turns.length === 0) return
  const read = (tx: Attempt) =>
    allReads(turns.map(({ keys }) => WaitingMarkers.of(keys).range(tx, { limit: 1, snapshot: true })))
  // The turns themselves report a store that fails.
  const waitingMarkers = yield* Effect.orElseSucceed(
    runTransaction(tenant, read, { maxAttempts: 1, workClass: "delivery" }),
    () => []
  )
  for (const [index, rows] of waitingMarkers.entries()) {
    const { slot } = turns[index]!
    if (rows.length > 0) slot.raise()
    else slot.lower()
  }
})

const correctionsOf = memoize((tenant: TenantRuntime) =>
  new Coalescer<ServerInstance>({
    component: "replies",
    name: "finding the servers for which callers wait",
    context: tenant.context,
    scope: tenant.scope,
    batchSize: SERVERS_PER_READ,
    isDelayed: true,
    run: (servers) => correctPriorities(tenant, servers)
  })
)

/** Records that a server's turn waits for its slot on the store, and requests a check of its priority. */
export const recordWaitingTurn = (server: ServerInstance, slot: StoreSlot): void => {
  server.waitingTurn = slot
  if (!server.runsOnHostOrGuest && slot.workClass !== "retry") correctionsOf(server.tenant).add(server)
}
