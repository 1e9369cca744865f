/**
 * Removes finished executions after their retention, and likewise signals whose execution never started. The store
 * would otherwise grow forever. A workflow's worker does that itself, with `expiryOptions`. `startCleaner` runs a loop
 * for the workflows that have no worker. It needs no definition, so a workflow that no process registers still expires.
 *
 * Owner: the engine's scope.
 *
 * A process that registers a workflow stores its retention (`jobs/maintenance/retention.ts`), and the loop obeys that.
 * The engine's default applies only if none is stored.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import type * as Scope from "effect/Scope"
import { allReads } from "../../base/runtime/eager.ts"
import type { JobTypeModel } from "../../jobs/definition/model.ts"
import { TYPE_PREFIXES } from "../../jobs/definition/typeNames.ts"
import { startRetentionSweeper } from "../../jobs/maintenance/retention.ts"
import { listTypeNames } from "../../jobs/storage/typeFamilies.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { withWarmUp } from "../../store/transaction/reads/warmUp.ts"
import { type Address, isUnfinished, keyOf, readState, type State } from "../storage/layout.ts"
import { clearRows, jobTypeOf, readParents, readParentState } from "../storage/stateMachine.ts"
import { isUnsettled } from "../storage/unsettled.ts"

/** A short retention makes the passes more frequent, down to this time between them. */
const MIN_DELAY_MILLIS = 1_000

/**
 * Whether a parent may still read the result of a child. A parent that failed before the child ended has no copy of the
 * result, and needs it if an operator retries it. The comparison is strict, so two finished executions cannot keep each
 * other forever.
 */
const needsResult = (parent: State | undefined, child: State | undefined): boolean =>
  parent?.status === "failed" ? parent.updatedAt < (child?.updatedAt ?? 0) : isUnfinished(parent)

/** Returns keys next to the rows that a removal clears without reading them. No row has these keys, so a read costs little. */
const neighbourKeys = (tx: Attempt, address: Address): ReadonlyArray<Uint8Array> => [
  keyOf(tx, address, "history"),
  keyOf(tx, address, "result")
]

/**
 * Removes the rows of an execution whose retention has ended, unless a parent needs its result or an operator has yet
 * to settle it. `"again"` means that more parents remain to be checked.
 */
const expire = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address
): Effect.fn.Return<"remove" | "keep" | "again"> {
  const [state, { next: nextPage, parents }] = yield* allReads([
    withWarmUp(tx, readState(tx, address), () => neighbourKeys(tx, address)),
    readParents(tx, address)
  ])
  if (isUnfinished(state) || (yield* isUnsettled(tx, address, state))) return "keep"
  const states = yield* allReads(parents.map((parent) => readParentState(tx, parent, address)))
  const released = parents.filter((_, index) => !needsResult(states[index], state))
  if (nextPage !== undefined || released.length < parents.length) {
    // Each parent has a row under the child. New parents can keep joining a child, so that it is never removed. The
    // rows of the parents that no longer need it are therefore deleted now.
    for (const { id, workflow } of released) tx.clear(keyOf(tx, address, "parent", [workflow, id]))
    return nextPage !== undefined && released.length > 0 ? "again" : "keep"
  }
  clearRows(tx, address, state)
  return "remove"
})

/** Returns the options of a workflow's job type that remove its executions. */
export const expiryOptions = (
  workflow: string,
  retentionMillis: number
): Pick<JobTypeModel, "retentionMillis" | "onExpired"> => ({
  retentionMillis,
  onExpired: ({ tx }, id) => expire(tx, { workflow, id: String(id) })
})

/** Runs the sweeper until the scope closes. */
export const startCleaner = (tenant: TenantRuntime, retentionMillis: number): Effect.Effect<void, never, Scope.Scope> =>
  startRetentionSweeper(tenant, {
    name: "the removal of expired workflow executions",
    maxDelayMillis: Math.max(MIN_DELAY_MILLIS, retentionMillis),
    types: Effect.map(
      listTypeNames(tenant, TYPE_PREFIXES.workflow),
      (names) => names.filter(Predicate.isString).map(jobTypeOf)
    ),
    optionsOf: (type, storedMillis = retentionMillis) => expiryOptions((type as [string, string])[1], storedMillis)
  })
