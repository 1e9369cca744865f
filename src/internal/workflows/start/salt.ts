/**
 * Chooses the _salt_ of an execution that is not a child: the identity from which its idempotency keys and random
 * numbers derive (decision 78). If a job, an activity or an action starts it, the salt follows from that work. When a
 * restore makes the job start the execution again, it thus has the same keys, and a provider does not charge twice.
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
import { identitiesOf, SideEffectIdentities } from "../../store/transaction/identities.ts"
import type { Call } from "../run/calls.ts"
import { CurrentFrame } from "../run/runState.ts"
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

const callIdentities = sharedWeakMap<Call, IdentitySource>("workflowCallIdentities")

/** Returns the source of the activity, job's handler, locked handler or action that a fiber runs, if any. */
const findSideEffect = (context: Context.Context<never>): IdentitySource | undefined => {
  const { call, run } = Context.get(context, CurrentFrame) ?? {}
  if (call === undefined || run === undefined) return Context.get(context, SideEffectIdentities)
  const { id, workflow } = run.address
  const make = () => new IdentitySource(run.salt, JSON.stringify([workflow, id, call.wait.key]))
  return getOrCreate(callIdentities, call, make)
}

/** One side effect can start executions in several tenants. */
const inTenant = ({ path }: TenantRuntime, start: Creation): Creation => ({
  ...start,
  subject: [...start.subject, ...path]
})

/** Returns the salt for a call of `execute`. `context` is that of the calling fiber. */
export const chooseSalt = (tenant: TenantRuntime, context: Context.Context<never>, start: Creation): string =>
  findSideEffect(context)?.next(inTenant(tenant, start)) ?? newIdentity(tenant.backend)

/** Like `chooseSalt`, for a start in a transaction. */
export const chooseSaltTx = (tx: Attempt, context: Context.Context<never>, start: Creation): string => {
  const own = identitiesOf(tx)
  const outer = own.isStored ? undefined : findSideEffect(context)
  if (outer === undefined) return own.next(start)
  const first = outer.first(inTenant(tx.keyspace as TenantRuntime, start))
  // The side effect counts the start only once, however often the transaction runs.
  const hooks = tx.isCallerManaged ? tx.onResult : tx.onCommit
  hooks.push(() => outer.add(first, 1))
  return nthIdentity(first, outer.add(first, 0) + own.add(first, 1))
}
