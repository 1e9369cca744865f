/**
 * Tells the `DurableQueue` elements of an execution from those of an earlier one with its id, which have the same ids and
 * tokens. An element's `addedAt` is the start time of its execution. The two are only compared for equality, so
 * clock skew has no effect. An execution also owns the stored element once it has recorded its offer.
 *
 * This prevents the following: an execution is removed while a worker handles its element, it is started again with
 * another payload, and the new execution receives the result of the old element.
 */
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import { equalsBytes } from "../../../Tuple.ts"
import { sharedWeakMap } from "../../base/platform/acrossCopies.ts"
import { genericJobScope } from "../../jobs/definition/model.ts"
import { load } from "../../jobs/storage/indexes.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { StoredExit } from "../storage/exits.ts"
import { type Address, offerOf, readEntry, readState } from "../storage/layout.ts"
import { toQueueJob } from "./jobNames.ts"

interface TakenElement {
  readonly tenant: TenantRuntime
  /** The name of the deferred that receives the result. */
  readonly name: string
  readonly addedAt: number
}

/** The latest element of each worker. Effect's worker stores a result in the fiber that took the element, and passes only its token. */
export const takenElements = sharedWeakMap<Fiber.Fiber<unknown, unknown>, TakenElement>("takenElements")

export const readHasOffered = (tx: Attempt, address: Address, name: string): Effect.Effect<boolean> =>
  Effect.map(
    readEntry(tx, address, "history", offerOf(name)),
    (offer) => (offer?.value as StoredExit)?._tag === "Success"
  )

/** Returns whether the execution at `address` may receive the result of an element. Another tenant's cannot be checked. */
export const acceptsResult = Effect.fnUntraced(function*(tx: Attempt, address: Address, taken: TakenElement) {
  const { addedAt, name, tenant } = taken
  if (tenant.backend !== tx.keyspace.backend || !equalsBytes(tenant.prefix, tx.prefix)) return true
  if ((yield* readState(tx, address))?.startedAt === addedAt) return true
  const job = toQueueJob(name)
  const row = job && (yield* load(genericJobScope(tx, job.type), job.id))
  return row?.addedAt === addedAt && (yield* readHasOffered(tx, address, name))
})
