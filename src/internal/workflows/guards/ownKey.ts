/**
 * Warns of an execution that awaits another of its own workflow and concurrency key, if a key has only one place. The
 * other execution then cannot begin. This is no refusal, because `setLimits` may have given the key more places.
 */
import * as Effect from "effect/Effect"
import { sameValue } from "../../backend/shared/values.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { concurrencyKeyOf, limitsOf } from "../definition/limitsAndOptions.ts"
import type { Run, RunOwner } from "../run/runState.ts"
import type { Start } from "../run/watchers.ts"
import { formatAddress } from "../storage/layout.ts"

const warnedWorkers = new WeakSet<RunOwner>()

export const warnOfOwnKey = (
  run: Run,
  { isDiscarded, isInOwnTenant, payload, workflow }: Start
): Effect.Effect<void> => {
  const { address, owner } = run
  const awaitsOwnWorkflow = !isDiscarded && isInOwnTenant && workflow._tag === address.workflow
  if (!awaitsOwnWorkflow || owner.isReadOnly || limitsOf(owner.workflow).placeLimit !== 1) return Effect.void
  const key = concurrencyKeyOf(owner.workflow, payload)
  if (key === undefined || !sameValue(key, run.lease.state?.concurrencyKey) || warnedWorkers.has(owner)) {
    return Effect.void
  }
  warnedWorkers.add(owner)
  return logWarning(
    `${formatAddress(address)}: the execution keeps its place while it awaits another with the same concurrency key. ` +
      "With maxInProgressPerConcurrencyKey: 1, both wait forever. Give the other execution another key, or start it " +
      "with { discard: true }"
  )
}
