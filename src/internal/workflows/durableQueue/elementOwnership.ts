/**
 * Keeps an execution from receiving the result of a `DurableQueue` element that belongs to an earlier execution with
 * the same id. Suppose that an execution is removed while a worker handles its element, and is started again with
 * another payload. The new execution's element has the same id and the same token, so it would get the old element's
 * result.
 *
 * An element's `addedAt` is therefore the start time of the execution that has added it, and must equal that of the
 * receiver. Only equality is tested, so clock skew has no effect. The exception is an execution whose history says that
 * it has added ("offered") the element: it does not replace the stored element, and so accepts that element's result.
 */
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import type * as Redacted from "effect/Redacted"
import { equalsBytes } from "../../../Tuple.ts"
import { sharedWeakMap } from "../../base/platform/acrossCopies.ts"
import { genericJobScope } from "../../jobs/definition/model.ts"
import { load } from "../../jobs/storage/load.ts"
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
  /** The queue's store does not get the element's schema, so any part of the element can be a secret. */
  readonly element: Redacted.Redacted<unknown>
}

/**
 * The element that each worker fiber has taken last. Effect's worker reports a result from that same fiber, but passes
 * only the token, so the element's `addedAt` must be looked up here.
 */
export const takenElements = sharedWeakMap<Fiber.Fiber<unknown, unknown>, TakenElement>("takenElements")

/** Returns whether the history records the offer of the element whose result goes to the deferred `name`. */
export const readHasOffered = (tx: Attempt, address: Address, name: string): Effect.Effect<boolean> =>
  Effect.map(
    readEntry(tx, address, "history", offerOf(name)),
    (offer) => (offer?.value as StoredExit)?._tag === "Success"
  )

/**
 * Returns whether the execution at `address` may receive the result of an element. An element of another tenant cannot
 * be checked, and is accepted.
 */
export const acceptsResult = Effect.fnUntraced(function*(tx: Attempt, address: Address, taken: TakenElement) {
  const { addedAt, name, tenant } = taken
  if (tenant.backend !== tx.keyspace.backend || !equalsBytes(tenant.prefix, tx.prefix)) return true
  if ((yield* readState(tx, address))?.startedAt === addedAt) return true
  const job = toQueueJob(name)
  const row = job && (yield* load(genericJobScope(tx, job.type), job.id))
  return row?.addedAt === addedAt && (yield* readHasOffered(tx, address, name))
})
