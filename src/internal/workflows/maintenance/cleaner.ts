/**
 * Removes finished executions after their retention, and likewise signals whose execution never started. A workflow's
 * worker does that with `expiryOptions`. The loop here covers the workflows that this engine does not run. It needs no
 * definition, so a workflow that no process registers still expires.
 *
 * Owner: the engine's scope.
 *
 * 1. The stored retention of a workflow applies. The engine's own applies only if no process has ever registered it.
 * 2. Registering a workflow stores the engine's retention, and each pass only raises the stored value to it. A process of
 *    the earlier version therefore cannot undo a deployment that has raised the retention.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import type * as Scope from "effect/Scope"
import { allReads } from "../../base/runtime/eager.ts"
import { genericModel, getJobKeys, type JobTypeModel } from "../../jobs/definition/model.ts"
import { nextRemovalTime, removeExpired } from "../../jobs/maintenance/cleaner.ts"
import { extendRetention, readRetention } from "../../jobs/storage/manifest.ts"
import { listTypeNames } from "../../jobs/storage/typeFamilies.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { startSweeper } from "../../store/tenant/sweeper.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { type Address, isUnfinished, keyOf, readState, type State } from "../storage/layout.ts"
import { clearRows, JOB_TYPE_PREFIX, jobTypeOf, readParents, readParentState } from "../storage/stateMachine.ts"

/** The shortest and the longest time between two passes. A short retention reduces both, down to `FLOOR_MILLIS`. */
const MIN_DELAY_MILLIS = 60_000
const MAX_DELAY_MILLIS = 3_600_000
const FLOOR_MILLIS = 1_000

/**
 * Whether a parent may still read the result of a child. A parent that failed before the child ended has no copy of the
 * result, and needs it if an operator retries it. The comparison is strict, so two finished executions cannot keep each
 * other forever.
 */
const needsResult = (parent: State | undefined, child: State | undefined): boolean =>
  parent?.status === "failed" ? parent.updatedAt < (child?.updatedAt ?? 0) : isUnfinished(parent)

/**
 * Removes the rows of an execution whose retention has ended, unless a parent needs its result. `"again"` means that
 * more parents remain to be checked.
 */
const expire = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address
): Effect.fn.Return<"remove" | "keep" | "again"> {
  const [state, { next, parents }] = yield* allReads([readState(tx, address), readParents(tx, address)])
  if (isUnfinished(state)) return "keep"
  const states = yield* allReads(parents.map((parent) => readParentState(tx, parent, address)))
  const ended = parents.filter((_, index) => !needsResult(states[index], state))
  if (next !== undefined || ended.length < parents.length) {
    // A shared child may never be without an unfinished parent, so the other links must not accumulate.
    for (const { id, workflow } of ended) tx.clear(keyOf(tx, address, "parent", [workflow, id]))
    return next !== undefined && ended.length > 0 ? "again" : "keep"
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

/** Runs the cleaner until the scope closes. */
export const startCleaner = (
  tenant: TenantRuntime,
  retentionMillis: number,
  isRegistered: (workflow: string) => boolean
): Effect.Effect<void, never, Scope.Scope> => {
  const limit = (delayMillis: number) => Math.min(delayMillis, Math.max(FLOOR_MILLIS, retentionMillis))
  const inspect = Effect.fnUntraced(function*(tx: Attempt, workflow: string) {
    const type = jobTypeOf(workflow)
    const stored = yield* readRetention(tx, type)
    const model = { ...genericModel(type), ...expiryOptions(workflow, stored ?? retentionMillis) }
    // The removal excludes the millisecond in which the retention ends.
    return { model, dueAt: 1 + (yield* nextRemovalTime(tx, getJobKeys(tx.prefix, type), model, "finished")) }
  })
  /** Returns the time at which the workflow needs the next pass. */
  const clean = Effect.fnUntraced(function*(workflow: string) {
    if (isRegistered(workflow)) {
      yield* runTransaction(tenant, (tx) => extendRetention(tx, jobTypeOf(workflow), retentionMillis))
      return Infinity
    }
    const { dueAt, model } = yield* runTransaction(tenant, (tx) => inspect(tx, workflow))
    if (dueAt <= (yield* Clock.currentTimeMillis)) yield* removeExpired(tenant, model)
    return dueAt
  })
  const pass = Effect.gen(function*() {
    const workflows = (yield* listTypeNames(tenant, JOB_TYPE_PREFIX)).filter(Predicate.isString)
    const dueAt = (yield* Effect.forEach(workflows, clean)).reduce((a, b) => Math.min(a, b), Infinity)
    // An execution that cannot be removed stays due, and must not start the next pass at once.
    return Math.max(dueAt, (yield* Clock.currentTimeMillis) + limit(MIN_DELAY_MILLIS))
  })
  const name = "the removal of expired workflow executions"
  const polls = { firstPollMillis: limit(MIN_DELAY_MILLIS), pollMillis: limit(MAX_DELAY_MILLIS) }
  return startSweeper(tenant, { component: "jobs", name, ...polls, pass: () => pass })
}
