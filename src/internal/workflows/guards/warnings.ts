/** Warns of a mistake that passes. Every execution of a workflow makes the same mistakes, so its worker warns once of each. */
import type * as Effect from "effect/Effect"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { logDistinctWarning } from "../../base/telemetry/logging.ts"
import type { Run, RunOwner } from "../run/runState.ts"
import { formatAddress } from "../storage/layout.ts"
import type { Mistake } from "./policy.ts"

const warnedByOwner = new WeakMap<RunOwner, Set<Mistake>>()

/** Returns the effect that logs the warning, unless the run's worker has logged one for this mistake. */
export const warnOnce = (
  { address, owner }: Run,
  mistake: Mistake,
  problem: string
): Effect.Effect<void> | undefined => {
  const warned = getOrCreate(warnedByOwner, owner, () => new Set<Mistake>())
  if (warned.has(mistake)) return undefined
  warned.add(mistake)
  const text = `${formatAddress(address)}: ${problem}`
  return logDistinctWarning(text)
}
