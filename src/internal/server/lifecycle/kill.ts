/**
 * The end of a durable server (rule R26): state, queue, dead letters, lock and waiting calls go in one commit, which costs
 * the same however many messages there are.
 *
 * 1. That commit clears all of the server's prefix, so it is gone for everybody at once, and tells all calls that wait:
 *    there is nothing left to do for which a process could die too early.
 * 2. A batch, an inline call or a locked handler that is under way has read the head: its commit conflicts, or finds no
 *    head, and writes nothing.
 * 3. The calls are read for conflict: one that begins to wait meanwhile is told too, or waits for the next server.
 * 4. So calls without end could hold that commit off. When it has lost often enough, a commit that reads nothing, and
 *    so cannot lose, takes the server away first: who calls finds it gone, and the commit of 1 ends the rest.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { yieldIfTimeSliceOver } from "../../runtime/timeSlice.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { signalKey } from "../../transaction/watch.ts"
import * as Replies from "../client/replyCodec.ts"
import { CallerSet } from "../client/replyDelivery.ts"
import { stopKilled, type ServerInstance } from "../dispatch/instance.ts"
import type { ServerKeys } from "../storage/layout.ts"

/** A server by where it lies. */
interface KillTarget {
  readonly definition: { readonly name: string; readonly hosted: boolean }
  readonly tenant: TenantRuntime
  readonly keys: ServerKeys
}

/** Waiting calls that are read at once. */
const PAGE_SIZE = 1_000

/** More often than calls of a few fibers win by chance, and milliseconds on every store. */
const MAX_ATTEMPTS = 16

/** Deletes a server that runs here, and ends its handle. */
export const kill = (server: ServerInstance): Effect.Effect<void, BackendError> =>
  Effect.andThen(remove(server), Effect.sync(() => stopKilled(server)))

/** Deletes a server. */
export const remove = (server: KillTarget): Effect.Effect<void, BackendError> =>
  Effect.catchTag(
    transact(server.tenant, deleteServer(server), { maxAttempts: MAX_ATTEMPTS }),
    "BackendError",
    (error) =>
      error.isRetryable
        ? Effect.andThen(transact(server.tenant, blindDelete(server)), transact(server.tenant, deleteServer(server)))
        : Effect.fail(error)
  )

/**
 * The transaction that leaves of the server nothing but the calls that wait and its wake-up, which `removal` has to read;
 * it reads nothing itself (invariant 4).
 */
const blindDelete = (server: KillTarget): Effect.Effect<void, never, Transaction> =>
  Effect.map(CurrentAttempt, (tx) => {
    const { keys } = server
    tx.clearRange(keys.prefix, keys.alarm)
    tx.clearRange(Bytes.next(keys.alarm), keys.waiting)
    tx.clearRange(Ranges.endOf(keys.waiting), Ranges.endOf(keys.prefix))
    notifyDeleted(server, tx)
  })

/** Wakes all who run the server, and all who send to it: it is gone. */
export const notifyDeleted = ({ keys, tenant }: KillTarget, tx: Attempt): void => {
  for (const key of [keys.header, keys.push]) signalKey(tenant, tx, key)
}

/** The transaction that removes the server. */
const deleteServer = Effect.fnUntraced(function*(server: KillTarget): Effect.fn.Return<void, never, Transaction> {
  const { definition, keys } = server
  const tx = yield* CurrentAttempt
  yield* keys.clearAlarm(tx)
  const callers = yield* readWaitingCallers(tx, keys.waiting)
  tx.clearRange(keys.prefix, Ranges.endOf(keys.prefix))
  callers.send(tx, Replies.killed)
  tx.clear(keys.ref.listKey)
  if (definition.hosted) tx.clear(keys.ref.readyKey)
  notifyDeleted(server, tx)
})

/** All calls that wait, page by page. */
const readWaitingCallers = Effect.fnUntraced(function*(
  tx: Attempt,
  prefix: Uint8Array
): Effect.fn.Return<CallerSet> {
  const callers = new CallerSet()
  const { begin, end } = Tuple.range([], prefix)
  for (let cursor = begin;;) {
    const rows = yield* tx.getRange(cursor, end, { limit: PAGE_SIZE })
    for (const { key } of rows) {
      const caller = decodeWaitingKey(key, prefix.length)
      if (caller !== undefined) callers.add(caller)
    }
    if (rows.length < PAGE_SIZE) return callers
    cursor = Bytes.next(rows.at(-1)!.key)
    yield* yieldIfTimeSliceOver
  }
})

/** The caller that the key of a waiting call names. */
export const decodeWaitingKey = (key: Uint8Array, offset: number) => {
  try {
    const [, instance, id] = Tuple.unpack(key, offset)
    return instance instanceof Uint8Array && typeof id === "number" ? { instance, id } : undefined
  } catch {
    return undefined
  }
}
