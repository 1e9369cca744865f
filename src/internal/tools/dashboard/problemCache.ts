/**
 * Shares the search for the tenant's problems among all viewers.
 *
 * Owner: the scope of the dashboard. A search runs in a fiber of that scope, so a request that times out does not
 * interrupt it.
 *
 * 1. Only a request starts a search. Requests that arrive during a search wait for its result.
 * 2. A result is reused for long enough that searching takes a fiftieth of the elapsed time. A failure is not reused.
 * 3. A request that follows `invalidate` receives the result of a search that started afterwards.
 */
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Scope from "effect/Scope"
import * as Admin from "../../../Admin.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { DashboardFailure } from "./api/errors.ts"
import { MAX_SUBJECTS } from "./api/rows.ts"
import { MIN_PAUSE_MILLIS, PAUSE_FACTOR } from "./sampler.ts"

export interface ProblemCache {
  readonly get: Effect.Effect<Admin.ProblemReport, DashboardFailure, Tenant>
  readonly invalidate: Effect.Effect<void>
}

interface Search {
  readonly result: Deferred.Deferred<Admin.ProblemReport, DashboardFailure>
  expiresAt: number
}

const run = Effect.fnUntraced(function*(search: Search, startedAt: number) {
  const exit = yield* Effect.exit(Admin.tenants.problems({ limit: MAX_SUBJECTS }))
  const now = yield* Clock.currentTimeMillis
  search.expiresAt = Exit.isSuccess(exit) ? now + Math.max(MIN_PAUSE_MILLIS, (now - startedAt) * PAUSE_FACTOR) : now
  yield* Deferred.done(search.result, exit)
})

export const make: Effect.Effect<ProblemCache, never, Scope.Scope> = Effect.map(Effect.scope, (scope) => {
  let latest: Search | undefined
  const current = Effect.flatMap(Clock.currentTimeMillis, (now) => {
    if (latest !== undefined && now < latest.expiresAt) return Effect.succeed(latest)
    latest = { result: Deferred.makeUnsafe(), expiresAt: Infinity }
    return Effect.as(Effect.forkIn(run(latest, now), scope), latest)
  })
  return {
    get: Effect.flatMap(Effect.uninterruptible(current), ({ result }) => Deferred.await(result)),
    invalidate: Effect.sync(() => {
      latest = undefined
    })
  }
})
