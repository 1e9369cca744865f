/**
 * Caches the reads behind the dashboard's overview, and shares them among all viewers. They scan much of the tenant,
 * and every open tab polls them, so ten tabs would otherwise put ten times the load on the store.
 *
 * Owner: the scope of the dashboard. A read runs in a fiber of that scope, so a request that times out does not
 * interrupt it.
 *
 * 1. Only a request starts a read. Requests that arrive during a read wait for its result.
 * 2. A result is reused for at most `MAX_DELAY_MILLIS`. A failure is not reused.
 * 3. A request that follows `invalidate` receives the results of reads that started afterwards.
 */
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Admin from "../../../../Admin.ts"
import { type Tenant, transact } from "../../../../Tenant.ts"
import { withCleanContext } from "../../../base/platform/asyncContext.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import type { Failure } from "../../admin/operation/operation.ts"
import { readDefinitionNames } from "../../admin/servers/addressScan.ts"
import { readDefinitionTotals } from "./totals.ts"

const MIN_DELAY_MILLIS = 2_000
const MAX_DELAY_MILLIS = 30_000

/** A result is reused for this multiple of the time that reading takes. */
const DELAY_FACTOR = 50

/** The number of problems of each kind per definition, job type and workflow. */
const MAX_SUBJECTS = 25

/** Maximum number of definitions that the list of servers offers as a filter. */
const MAX_NAMES = 200

const MAX_JOB_TYPES = 200

/** A result, and the time at which its read began. */
type Sample<A> = A & { readonly sampledAt: number }

export const make = Effect.map(Effect.scope, (scope) => {
  let generation = 0
  const share = <A extends object>(read: Effect.Effect<A, Failure, Tenant>) => {
    let latest: { result: Deferred.Deferred<Sample<A>, Failure>; generation: number; expiresAt: number }
    let previousMillis = 0
    const run = Effect.fnUntraced(function*(entry: typeof latest, sampledAt: number) {
      const exit = yield* Effect.exit(Effect.map(read, (value) => ({ ...value, sampledAt })))
      const now = yield* Clock.currentTimeMillis
      const readMillis = now - sampledAt
      // The faster of the last two reads counts, so one stall of the store does not keep a result cached for longer.
      const delay = Math.max(MIN_DELAY_MILLIS, DELAY_FACTOR * Math.min(previousMillis, readMillis))
      previousMillis = readMillis
      entry.expiresAt = Exit.isSuccess(exit) ? now + Math.min(MAX_DELAY_MILLIS, delay) : now
      yield* Deferred.done(entry.result, exit)
    })
    const current = Effect.flatMap(Clock.currentTimeMillis, (now) => {
      if (latest?.generation === generation && now < latest.expiresAt) return Effect.succeed(latest)
      latest = { result: Deferred.makeUnsafe(), generation, expiresAt: Infinity }
      return Effect.as(withCleanContext(Effect.forkIn(run(latest, now), scope)), latest)
    })
    return Effect.flatMap(Effect.uninterruptible(current), ({ result }) => Deferred.await(result))
  }
  return {
    problems: share(Admin.tenants.problems({ limit: MAX_SUBJECTS })),
    jobTypes: share(transact(Admin.jobs.types({ limit: MAX_JOB_TYPES }))),
    workflows: share(transact(Admin.workflows.types())),
    definitions: share(readDefinitionTotals(new Map())),
    names: share(transact(withAttempt((tx) => readDefinitionNames(tx, MAX_NAMES)))),
    invalidate: Effect.sync(() => {
      generation++
    })
  }
})

export type Samples = Effect.Success<typeof make>
