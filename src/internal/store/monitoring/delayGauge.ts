/**
 * The signal for autoscalers: how long the oldest work of a process has waited to start. The queues are read only when
 * metrics are collected, so the gauge needs no timer, and is 0 as soon as they are empty.
 *
 * Owner: each source is reported until the scope of its tenant layer or its host closes.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { getScheduler } from "../../base/scheduling/scheduler.ts"
import { SHARED_CLASSES } from "../../base/scheduling/workClass.ts"
import { CombinedGauge } from "../../base/telemetry/combinedGauge.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import { getStoreLoad } from "../transaction/overload/storeLoad.ts"

const gauge = new CombinedGauge(
  "effect_dgen_delay_millis",
  "Time for which the oldest waiting work has waited for admission, a host, the CPU or the store, in milliseconds",
  "max"
)

/** The queues in which calls of a tenant layer wait for admission at the moment. */
export const admissionQueuesOf = memoizeAcrossCopies(
  "admissionQueues",
  (_tenant: TenantRuntime) => new Set<{ readonly delayMillis: number }>()
)

export const reportDelay = (delayMillis: () => number): Effect.Effect<void, never, Scope.Scope> =>
  gauge.report({}, () => Math.floor(delayMillis()))

/** Reports the waits for the admission of a tenant layer's calls, for its store, and for the CPU. */
export const reportTenantDelay = Effect.fnUntraced(function*(tenant: TenantRuntime) {
  const scheduler = getScheduler(yield* Clock.Clock)
  // Cleanup waits by design, which is no reason to add processes.
  const classes = SHARED_CLASSES.filter((workClass) => workClass !== "cleanup")
  const load = scheduler && getStoreLoad(scheduler, tenant.backend)
  const pools = classes.flatMap((workClass) => load?.pools[workClass] ?? [])
  yield* reportDelay(() =>
    Math.max(
      ...classes.map((workClass) => scheduler?.delayMillis(workClass) ?? 0),
      ...[...pools, tenant.enqueueBatcher, ...admissionQueuesOf(tenant)].map((queue) => queue.delayMillis)
    )
  )
})
