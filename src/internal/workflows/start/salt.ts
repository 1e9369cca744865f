/**
 * Chooses the _salt_ of an execution that is not a child: the unique id from which its idempotency keys and random
 * numbers derive (decision 78). A random salt would not always do. After a restore of the store, a job can start the
 * same execution again, and with new keys a provider would charge twice.
 *
 * So if a side effect, such as a job, an activity or an action, starts the execution, the salt derives from that side
 * effect's own id. Its `IdentitySource` does that, and numbers equal starts so that each gets another salt.
 */
import * as Context from "effect/Context"
import type * as Workflow from "effect/workflow/Workflow"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import {
  canonicalPayload,
  type Creation,
  IdentitySource,
  newIdentity,
  nthIdentity
} from "../../base/encoding/identity.ts"
import { sharedWeakMap } from "../../base/platform/acrossCopies.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { identitiesOf, SideEffectIdentities } from "../../store/transaction/operations/identities.ts"
import { CurrentFrame } from "../run/runState.ts"
import type { Task } from "../run/task.ts"
import { type Address, toAddressKey } from "../storage/layout.ts"

/** Describes the start of an execution. `encoded` is the stored form of `payload`. */
export const describeStart = (
  workflow: Workflow.Any,
  address: Address,
  payload: unknown,
  encoded: unknown
): Creation => ({
  subject: ["execution", toAddressKey(address)],
  payload: () => canonicalPayload(workflow.payloadSchema, encoded, () => payload)
})

const sourcesByActivity = sharedWeakMap<Task, IdentitySource>("workflowTaskIdentities")

/** Returns the `IdentitySource` of the activity, job's handler, locked handler or action that a fiber runs, if any. */
const sideEffectIdentities = (context: Context.Context<never>): IdentitySource | undefined => {
  // `task` is set if the fiber runs an activity of a workflow.
  const { task, run } = Context.get(context, CurrentFrame) ?? {}
  if (task === undefined || run === undefined) return Context.get(context, SideEffectIdentities)
  const { id, workflow } = run.address
  const make = () => new IdentitySource(run.salt, JSON.stringify([workflow, id, task.wait.key]))
  return getOrCreate(sourcesByActivity, task, make)
}

/** One side effect can start executions in several tenants. */
const inTenant = ({ path }: TenantRuntime, start: Creation): Creation => ({
  ...start,
  subject: [...start.subject, ...path]
})

/** Returns the salt for a call of `execute`. `context` is that of the calling fiber. */
export const chooseSalt = (tenant: TenantRuntime, context: Context.Context<never>, start: Creation): string =>
  sideEffectIdentities(context)?.next(inTenant(tenant, start)) ?? newIdentity(tenant.backend)

/** Like `chooseSalt`, for a start in a transaction. */
export const chooseSaltTx = (tx: Attempt, context: Context.Context<never>, start: Creation): string => {
  const attemptSource = identitiesOf(tx)
  // The transaction of a server's handler has a stored cause, its message. A restore repeats that message too, so the
  // salt can derive from it.
  const sideEffectSource = attemptSource.isStored ? undefined : sideEffectIdentities(context)
  if (sideEffectSource === undefined) return attemptSource.next(start)
  const firstSalt = sideEffectSource.first(inTenant(tx.keyspace as TenantRuntime, start))
  // Counts this start only at the transaction's end, so that every attempt gets the same salt.
  const hooks = tx.isCallerManaged ? tx.onResult : tx.onCommit
  hooks.push(() => sideEffectSource.add(firstSalt, 1))
  // Equal starts are numbered from `firstSalt`: those of the side effect's earlier transactions, and then those of this
  // attempt. `add` returns the count so far, so adding 0 only reads it.
  return nthIdentity(firstSalt, sideEffectSource.add(firstSalt, 0) + attemptSource.add(firstSalt, 1))
}
