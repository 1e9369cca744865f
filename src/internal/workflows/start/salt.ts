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

/** Returns the `IdentitySource` of the activity, job's handler, locked handler or action that a fiber runs, if any. */
const sideEffectIdentities = (context: Context.Context<never>): IdentitySource | undefined => {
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
  sideEffectIdentities(context)?.next(inTenant(tenant, start)) ?? newIdentity(tenant.backend)

/** Like `chooseSalt`, for a start in a transaction. */
export const chooseSaltTx = (tx: Attempt, context: Context.Context<never>, start: Creation): string => {
  const ofAttempt = identitiesOf(tx)
  // In a server's handler, the ids derive from the stored message, which a restore repeats too.
  const ofSideEffect = ofAttempt.isStored ? undefined : sideEffectIdentities(context)
  if (ofSideEffect === undefined) return ofAttempt.next(start)
  const firstSalt = ofSideEffect.first(inTenant(tx.keyspace as TenantRuntime, start))
  // The side effect counts the start only once, however often the transaction runs.
  const hooks = tx.isCallerManaged ? tx.onResult : tx.onCommit
  hooks.push(() => ofSideEffect.add(firstSalt, 1))
  // `add` returns the count of equal starts before it adds to that count.
  return nthIdentity(firstSalt, ofSideEffect.add(firstSalt, 0) + ofAttempt.add(firstSalt, 1))
}
