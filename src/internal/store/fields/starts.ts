/**
 * The time at which each set of schemas first started in this process. The tenants of a `TenantMap` share these times. In
 * a tenant that is created during a deploy, the old release is then the earlier one even if the new release opens the
 * tenant first.
 */
import * as Context from "effect/Context"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import type { DeclaredFields } from "./declaredFields.ts"

export const CurrentReceiverStarts = optionalReference<WeakMap<DeclaredFields, number>>("ReceiverStarts")

export const getStartMillis = (tx: Attempt, declared: DeclaredFields): number => {
  const nowMillis = Math.floor(tx.timeMillis)
  const starts = Context.get(tx.keyspace.services, CurrentReceiverStarts)
  return starts === undefined ? nowMillis : getOrCreate(starts, declared, () => nowMillis)
}
