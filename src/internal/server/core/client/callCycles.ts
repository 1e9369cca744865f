/**
 * Detects cycles of calls between servers, in which each server's action or locked handler waits for the next server.
 *
 * For example, an action of A calls B while an action of B calls A. Both queues are blocked until a call times out, and
 * nothing else would tell the user why.
 *
 * Each queued call has a waiting marker, a key under the server that it calls. If the call blocks the queue of the
 * server that makes it, the marker names that server as its origin. The markers thus form a wait-for graph across all
 * processes. A slow call of this kind searches the graph backwards, starting at its own server.
 *
 * Owner: the call, which interrupts its monitor when it ends.
 *
 * 1. Detection writes nothing, and a call that ends before its first check reads nothing.
 * 2. A search reads one snapshot and is bounded. It can therefore miss a cycle through servers with very many callers.
 * 3. A cycle is only logged. The waiting marker of a process that was killed can outlive its call, so a cycle is not a
 *    proof.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { doublingIntervals } from "../../../base/background/backgroundLoop.ts"
import { formatValue } from "../../../base/diagnostics/formatValue.ts"
import { toLatin1 } from "../../../base/encoding/bytes.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { type Address, formatTuid, ServerKeys, WaitingMarkers } from "../../storage/layout/layout.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"
import type { ServerExecution } from "../instance/reentrancy.ts"
import { callOriginOf } from "../replies/replyDelivery.ts"

/** The delay of the first check. A call with a short timeout checks after a quarter of that timeout. */
const FIRST_CHECK_MILLIS = 250

/** The bounds of a search. */
const MAX_SERVERS = 100
const MAX_WAITING_MARKERS_PER_SERVER = 200

/** Returns the origin of a call, or `undefined` if the call blocks no other server of the target's tenant. */
export const encodeOrigin = (
  { blocksQueue, isFinished, server }: ServerExecution,
  target: ClientTarget,
  tag: string
): Uint8Array | undefined => {
  if (!blocksQueue || isFinished) return undefined
  const isSameTenant = server.tenant.backend === target.tenant.backend &&
    Tuple.equalsBytes(server.tenant.prefix, target.tenant.prefix)
  if (!isSameTenant || Tuple.equalsBytes(server.keys.prefix, target.keys.prefix)) return undefined
  return Tuple.pack([server.definition.name, server.keys.tuid, tag.toWellFormed()])
}

/** A server, and the chain of calls through which it waits for the server at which the search began. */
interface Waiter extends Address {
  readonly calls: ReadonlyArray<string>
}

const formatAddress = ({ name, tuid }: Address): string => `${name} ${formatTuid(tuid)}`

/** Reads the servers that wait for a call to `callee`. */
const readWaiters = (tx: Attempt, callee: Waiter): Effect.Effect<ReadonlyArray<Waiter>> => {
  const keys = new ServerKeys(tx.prefix, callee.tuid, { name: callee.name, hosted: false })
  // The newest waiting markers come first, because the oldest are the most likely to be stale.
  const waitingMarkers = WaitingMarkers.of(keys).range(tx, {
    limit: MAX_WAITING_MARKERS_PER_SERVER,
    reverse: true,
    snapshot: true
  })
  return Effect.map(waitingMarkers, (rows) =>
    rows.filter(Table.isIntact).flatMap(({ value }) => {
      const [name, tuid, tag] = unpackOrEmpty(callOriginOf(value))
      if (typeof name !== "string" || !Array.isArray(tuid)) return []
      const call = `"${formatValue(tag)}" on ${formatAddress(callee)}`
      return [{ name, tuid, calls: [call, ...callee.calls] }]
    }))
}

/** Returns the calls of the shortest cycle through a server, or `undefined` if it finds none. */
const findCycle = Effect.fnUntraced(function*(tx: Attempt, start: Address) {
  const idOf = ({ name, tuid }: Address) => toLatin1(Tuple.pack([name, tuid]))
  const seen = new Set<string>()
  let level: Array<Waiter> = [{ ...start, calls: [] }]
  while (level.length > 0) {
    const waiters = (yield* allReads(level.map((callee) => readWaiters(tx, callee)))).flat()
    const cycle = waiters.find((waiter) => idOf(waiter) === idOf(start))
    if (cycle !== undefined) return cycle.calls
    level = []
    for (const waiter of waiters) {
      if (seen.size >= MAX_SERVERS || seen.has(idOf(waiter))) continue
      seen.add(idOf(waiter))
      level.push(waiter)
    }
  }
})

/** Searches at growing intervals for a cycle through the calling server, and logs the first that it finds. */
export const monitorCall = ({ definition, keys, tenant }: ClientTarget, timeoutMillis: number): Effect.Effect<void> => {
  const firstMillis = Math.min(FIRST_CHECK_MILLIS, Math.max(1, Math.ceil(timeoutMillis / 4)))
  const schedule = doublingIntervals(firstMillis, "1 minute")
  const start = { name: definition.name, tuid: keys.tuid }
  // The call itself reports a failure of the store.
  const search = Effect.orElseSucceed(runTransaction(tenant, (tx) => findCycle(tx, start)), () => undefined)
  return Effect.gen(function*() {
    yield* Effect.sleep(firstMillis)
    const calls = yield* Effect.repeat(search, { schedule, until: (calls) => calls !== undefined })
    yield* logWarning(
      `call cycle: ${formatAddress(start)} calls ${calls!.join(", which calls ")}. Each server waits in an action or ` +
        "a locked handler, so none can reply until a call times out. Replace one of these calls with a cast, " +
        "or make it from a durable action"
    )
  })
}
